//! The catalog's table of stripes. Everything else that the catalog caches belongs to a stripe, and is deleted with it.
//!
//! After a prune, the catalog *follows* the new live set: it saves the set, and deletes the records of the stripes that
//! the set omits. `sweep` is the SQL's name for a live set.
//!
//! | table | contents |
//! |---|---|
//! | `stripes` | `stripe` (the key), `id`, `sweep` (the number of a live set under which the stripe was alive) and `facts` (encrypted header fields) |
//! | `sweep` | one row, with the `number` and that live set, encrypted (`list`) of the live set that the catalog follows |
//! | `objects`, `footprints` | cached tree nodes, and the stripe ranges that each subtree references |
//! | `packs`, `covered`, `uncommitted` | the deduplication index (see `chunks.rs`) |
//! | `spared` | temporary: the stripes whose objects stay although the live set omits them |

use std::collections::BTreeSet;

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::{Scheme, StripeHeader};
use rusqlite::{Connection, params};

use super::Catalog;

/// Deletes the records whose stripe is no longer in the table. The objects of `spared` stripes stay.
const REMOVE_ORPHANS: &str = "
    DELETE FROM objects WHERE rowid IN (SELECT rowid FROM objects
        WHERE stripe NOT IN (SELECT stripe FROM stripes) AND stripe NOT IN (SELECT stripe FROM spared));
    DELETE FROM footprints WHERE stripe NOT IN (SELECT stripe FROM stripes);
    DELETE FROM covered WHERE stripe NOT IN (SELECT stripe FROM stripes);
    DELETE FROM uncommitted WHERE stripe NOT IN (SELECT stripe FROM stripes);
    DELETE FROM packs WHERE pack IN (SELECT pack FROM packs WHERE stripe NOT IN (SELECT stripe FROM stripes));";

/// The fields of a stripe's header that prune and recode need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StripeFacts {
    pub(crate) scheme: Scheme,
    pub(crate) data_len: u32,
    pub(crate) shard_len: u32,
    /// The number of the newest live set when the stripe was written.
    pub(crate) live_set_at_write: u64,
}

impl StripeFacts {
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

/// Inserts or updates a stripe's row. The row stays until it is omitted by a live set that is newer than both
/// `live_set_number` and the one that the catalog follows.
pub(crate) fn upsert_stripe(
    connection: &Connection,
    id: &StripeId,
    live_set_number: u64,
    facts: Option<&[u8]>,
) -> rusqlite::Result<()> {
    let mut insert = connection.prepare_cached(
        "INSERT INTO stripes (stripe, id, sweep, facts)
             VALUES (?, ?, max(?, coalesce((SELECT number FROM sweep), 0)), ?)
             ON CONFLICT DO UPDATE SET sweep = max(sweep, excluded.sweep), facts = coalesce(excluded.facts, facts)",
    )?;
    insert.execute(params![stripe_key(id), id.0, live_set_number.cast_signed(), facts]).map(drop)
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
    pub(crate) fn facts(&self, stripe: &StripeId) -> Option<StripeFacts> {
        let encrypted: Option<Vec<u8>> = self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT facts FROM stripes WHERE stripe = ?")?;
            query.query_row([stripe_key(stripe)], |row| row.get(0))
        })?;
        StripeFacts::decode(&self.cipher.open(&stripe.0, &encrypted?)?)
    }

    /// Inserts or updates a stripe's row, with its header fields encrypted.
    pub(crate) fn upsert_with_facts(
        &self,
        connection: &Connection,
        stripe: &StripeId,
        facts: &StripeFacts,
    ) -> rusqlite::Result<()> {
        upsert_stripe(connection, stripe, facts.live_set_at_write, Some(&self.cipher.seal(&stripe.0, &facts.encode())))
    }

    /// Caches the header fields of stripes, unless the disk is nearly full.
    pub(crate) fn store_facts(&self, stripes: &[(StripeId, StripeFacts)]) {
        self.write_if_space(|connection| {
            stripes.iter().try_for_each(|(stripe, facts)| self.upsert_with_facts(connection, stripe, facts))
        });
    }

    /// Returns the live set with this hash, if it is the one that the catalog follows.
    pub(crate) fn live_set(&self, live_set_hash: &Digest) -> Option<LiveSet> {
        let encrypted: Vec<u8> =
            self.read(|connection| connection.query_row("SELECT list FROM sweep", [], |row| row.get(0)))?;
        let encoded = self.cipher.for_family(&[b"sweep"]).open(&live_set_hash.0, &encrypted)?;
        LiveSet::decode(&encoded).ok()
    }

    /// Stores a live set, and deletes the records of the stripes that it omits.
    ///
    /// The tree nodes in the `spared` stripes stay, because offline mounts still read them. Those stripes lose their
    /// rows in `stripes` all the same, so nothing assumes that the cluster still has them.
    pub(crate) fn follow_live_set(&self, live_set_hash: &Digest, live_set: &LiveSet, spared: &BTreeSet<StripeId>) {
        let number = live_set.number().cast_signed();
        let encrypted = self.cipher.for_family(&[b"sweep"]).seal(&live_set_hash.0, &live_set.encode());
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
