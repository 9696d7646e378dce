//! Keeps the catalog (the local cache of a vault's metadata) consistent with prunes.
//!
//! Every cached record belongs to a stripe, which has a row in the table `stripes`. A prune publishes a numbered live
//! set, the list of stripes that are still needed. Applying that set to the catalog deletes the rows of the stripes
//! that it omits, and all records that belong to them.
//!
//! A stripe may be newer than a live set, so each row has the number of a set under which its stripe was alive. For
//! example, a stripe that was written while set 4 was the newest gets the number 4. Set 4 does not list it and yet does
//! not delete it, but set 5 does if it omits the stripe.
//!
//! The SQL says `sweep` for a live set: the column `stripes.sweep` has that number, and the table `sweep` has the last
//! applied set. The column `facts` has a stripe's header fields. `TABLES` in `catalog.rs` describes all tables.

use std::collections::BTreeSet;

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::{Scheme, StripeHeader};
use rusqlite::{Connection, params};

use super::Catalog;

/// Deletes the records whose stripe is no longer in the table. The objects of the stripes in the temporary table
/// `spared` stay. The packs must be deleted last, because `delete_orphans` counts the rows of the last statement.
const REMOVE_ORPHANS: &str = "
    DELETE FROM objects WHERE rowid IN (SELECT rowid FROM objects
        WHERE stripe NOT IN (SELECT stripe FROM stripes) AND stripe NOT IN (SELECT stripe FROM spared));
    DELETE FROM footprints WHERE stripe NOT IN (SELECT stripe FROM stripes);
    DELETE FROM covered WHERE stripe NOT IN (SELECT stripe FROM stripes);
    DELETE FROM uncommitted WHERE stripe NOT IN (SELECT stripe FROM stripes);
    DELETE FROM packs WHERE pack IN (SELECT pack FROM packs WHERE stripe NOT IN (SELECT stripe FROM stripes));";

/// The fields of a stripe's header that prune and recode need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StripeHeaderFields {
    pub(crate) scheme: Scheme,
    pub(crate) data_len: u32,
    pub(crate) shard_len: u32,
    /// The number of the newest live set when the stripe was written.
    pub(crate) live_set_at_write: u64,
}

impl StripeHeaderFields {
    pub(crate) fn of(header: &StripeHeader) -> Self {
        Self {
            scheme: header.scheme,
            data_len: header.data_len,
            shard_len: header.shard_len,
            live_set_at_write: header.born,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u8(self.scheme.k() as u8).u8(self.scheme.m() as u8).u32(self.data_len).u32(self.shard_len);
        encoder.varint(self.live_set_at_write);
        encoder.into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(bytes);
        let scheme = Scheme::new(decoder.u8("k").ok()?.into(), decoder.u8("m").ok()?.into()).ok()?;
        let data_len = decoder.u32("data").ok()?;
        let shard_len = decoder.u32("shard").ok()?;
        Some(Self { scheme, data_len, shard_len, live_set_at_write: decoder.varint("born").ok()? })
    }
}

/// Returns a stripe's key in the tables: the first eight bytes of its id.
pub(crate) fn stripe_key(stripe: &StripeId) -> i64 {
    let [b0, b1, b2, b3, b4, b5, b6, b7, ..] = stripe.0;
    i64::from_be_bytes([b0, b1, b2, b3, b4, b5, b6, b7])
}

/// Inserts or updates a stripe's row.
///
/// The row's live set number never falls. It becomes the highest of `live_set_number`, its present value, and the
/// number of the last applied set. `encrypted_header_fields` replaces the column `facts`, unless it is `None`.
pub(crate) fn upsert_stripe(
    connection: &Connection,
    id: &StripeId,
    live_set_number: u64,
    encrypted_header_fields: Option<&[u8]>,
) -> rusqlite::Result<()> {
    let mut insert = connection.prepare_cached(
        "INSERT INTO stripes (stripe, id, sweep, facts)
             VALUES (?, ?, max(?, coalesce((SELECT number FROM sweep), 0)), ?)
             ON CONFLICT DO UPDATE SET sweep = max(sweep, excluded.sweep), facts = coalesce(excluded.facts, facts)",
    )?;
    insert.execute(params![stripe_key(id), id.0, live_set_number.cast_signed(), encrypted_header_fields]).map(drop)
}

/// Deletes the rows of the stripes that are older than `live_set` and not in it.
fn delete_omitted_stripes(connection: &Connection, live_set: &LiveSet) -> rusqlite::Result<()> {
    let mut omitted = Vec::new();
    let mut older_stripes = connection.prepare("SELECT id FROM stripes WHERE sweep < ?")?;
    for id in older_stripes.query_map([live_set.number().cast_signed()], |row| row.get(0))? {
        let id = StripeId(id?);
        if !live_set.contains(&id) {
            omitted.push(stripe_key(&id));
        }
    }
    let mut delete = connection.prepare("DELETE FROM stripes WHERE stripe = ?")?;
    for stripe in omitted {
        delete.execute([stripe])?;
    }
    Ok(())
}

/// Deletes the records whose stripes have no row, except for the objects in `spared` stripes. Returns how many packs of
/// the deduplication index it has deleted.
fn delete_orphans(connection: &Connection, spared: &BTreeSet<StripeId>) -> rusqlite::Result<u64> {
    connection.execute_batch("CREATE TEMP TABLE IF NOT EXISTS spared (stripe INTEGER); DELETE FROM spared")?;
    let mut insert = connection.prepare("INSERT INTO spared VALUES (?)")?;
    for stripe in spared {
        insert.execute([stripe_key(stripe)])?;
    }
    connection.execute_batch(REMOVE_ORPHANS)?;
    // This counts the rows of the last statement, which deletes the packs.
    Ok(connection.changes())
}

impl Catalog {
    /// Returns the cached header fields of a stripe.
    pub(crate) fn header_fields(&self, stripe: &StripeId) -> Option<StripeHeaderFields> {
        let encrypted: Option<Vec<u8>> = self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT facts FROM stripes WHERE stripe = ?")?;
            query.query_row([stripe_key(stripe)], |row| row.get(0))
        })?;
        StripeHeaderFields::decode(&self.cipher.open(&stripe.0, &encrypted?)?)
    }

    /// Inserts or updates a stripe's row, with its header fields encrypted.
    pub(crate) fn upsert_with_header_fields(
        &self,
        connection: &Connection,
        stripe: &StripeId,
        fields: &StripeHeaderFields,
    ) -> rusqlite::Result<()> {
        upsert_stripe(
            connection,
            stripe,
            fields.live_set_at_write,
            Some(&self.cipher.seal(&stripe.0, &fields.encode())),
        )
    }

    /// Caches the header fields of stripes, unless the disk is nearly full.
    pub(crate) fn store_header_fields(&self, stripes: &[(StripeId, StripeHeaderFields)]) {
        self.write_if_space(|connection| {
            stripes.iter().try_for_each(|(stripe, fields)| self.upsert_with_header_fields(connection, stripe, fields))
        });
    }

    /// Returns the live set with this hash, if it is the last one that was applied.
    pub(crate) fn live_set(&self, live_set_hash: &Digest) -> Option<LiveSet> {
        let encrypted: Vec<u8> =
            self.read(|connection| connection.query_row("SELECT list FROM sweep", [], |row| row.get(0)))?;
        let encoded = self.live_set_cipher().open(&live_set_hash.0, &encrypted)?;
        LiveSet::decode(&encoded).ok()
    }

    /// Returns the cipher for the stored live set, which has keys of its own.
    fn live_set_cipher(&self) -> super::RecordCipher {
        self.cipher.for_family(&[b"sweep"])
    }

    /// Stores a live set, and deletes the records of the stripes that it omits.
    ///
    /// The tree nodes in the `spared` stripes stay, because offline mounts still read them. Those stripes lose their
    /// rows in `stripes` all the same, so nothing assumes that the cluster still has them.
    pub(crate) fn apply_live_set(&self, live_set_hash: &Digest, live_set: &LiveSet, spared: &BTreeSet<StripeId>) {
        let number = live_set.number().cast_signed();
        let encrypted = self.live_set_cipher().seal(&live_set_hash.0, &live_set.encode());
        let deleted_packs = self.write(|connection| {
            delete_omitted_stripes(connection, live_set)?;
            connection.execute("INSERT OR REPLACE INTO sweep VALUES (1, ?, ?)", params![number, encrypted])?;
            delete_orphans(connection, spared)
        });
        if deleted_packs.is_some_and(|count| count > 0) {
            self.remove_orphaned_chunks();
        }
        // Return the freed pages to the file system. The pragma does its work as its rows are read.
        self.write(|connection| {
            connection.prepare("PRAGMA incremental_vacuum")?.query_map([], |_| Ok(()))?.try_for_each(|row| row)
        });
    }
}
