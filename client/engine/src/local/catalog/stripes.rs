//! The catalog's table of stripes. The cached metadata and chunk locations each belong to a stripe.
//!
//! After a prune, the catalog *follows* the new live set: it saves it, and deletes the records of the stripes that it
//! omits. In the SQL, `sweep` is the stored name for a live set.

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
    pub(crate) born: u64,
}

impl StripeFacts {
    pub(crate) fn of(header: &StripeHeader) -> Self {
        Self { scheme: header.scheme, data_len: header.data_len, shard_len: header.shard_len, born: header.born }
    }

    fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u8(self.scheme.k() as u8).u8(self.scheme.m() as u8).u32(self.data_len).u32(self.shard_len);
        encoder.varint(self.born);
        encoder.into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(bytes);
        let scheme = Scheme::new(decoder.u8("k").ok()?.into(), decoder.u8("m").ok()?.into()).ok()?;
        let data_len = decoder.u32("data").ok()?;
        let shard_len = decoder.u32("shard").ok()?;
        Some(Self { scheme, data_len, shard_len, born: decoder.varint("born").ok()? })
    }
}

/// Returns a stripe's key in the tables: the first eight bytes of its id.
pub(crate) fn stripe_key(stripe: &StripeId) -> i64 {
    i64::from_be_bytes(stripe.0.as_chunks().0[0])
}

/// Inserts or updates a stripe's row. The row stays until it is omitted by a live set that is newer than both
/// `live_set` and the one that the catalog follows.
pub(crate) fn upsert_stripe(
    connection: &Connection,
    id: &StripeId,
    live_set: u64,
    facts: Option<&[u8]>,
) -> rusqlite::Result<()> {
    let mut insert = connection.prepare_cached(
        "INSERT INTO stripes VALUES (?, ?, max(?, coalesce((SELECT number FROM sweep), 0)), ?) ON CONFLICT DO
         UPDATE SET sweep = max(sweep, excluded.sweep), facts = coalesce(excluded.facts, facts)",
    )?;
    insert.execute(params![stripe_key(id), id.0, live_set.cast_signed(), facts]).map(drop)
}

impl Catalog {
    /// Returns the cached header fields of a stripe.
    pub(crate) fn facts(&self, stripe: &StripeId) -> Option<StripeFacts> {
        let sealed: Option<Vec<u8>> = self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT facts FROM stripes WHERE stripe = ?")?;
            query.query_row([stripe_key(stripe)], |row| row.get(0))
        })?;
        StripeFacts::decode(&self.sealing.open(&stripe.0, &sealed?)?)
    }

    pub(crate) fn upsert_with_facts(
        &self,
        connection: &Connection,
        stripe: &StripeId,
        facts: &StripeFacts,
    ) -> rusqlite::Result<()> {
        upsert_stripe(connection, stripe, facts.born, Some(&self.sealing.seal(&stripe.0, &facts.encode())))
    }

    pub(crate) fn store_facts(&self, all: &[(StripeId, StripeFacts)]) {
        self.add(|connection| {
            all.iter().try_for_each(|(stripe, facts)| self.upsert_with_facts(connection, stripe, facts))
        });
    }

    /// Returns the live set with this hash, if it is the one that the catalog follows.
    pub(crate) fn live_set(&self, list: &Digest) -> Option<LiveSet> {
        let sealed: Vec<u8> =
            self.read(|connection| connection.query_row("SELECT list FROM sweep", [], |row| row.get(0)))?;
        LiveSet::decode(&self.sealing.within(&[b"sweep"]).open(&list.0, &sealed)?).ok()
    }

    /// Stores a live set, whose hash is `list`, and deletes the records of the stripes that it omits. The tree nodes in
    /// the `spared` stripes stay, for offline mounts. They do not imply that the cluster has those stripes: only the
    /// table of stripes does.
    pub(crate) fn follow_live_set(&self, list: &Digest, live_set: &LiveSet, spared: &BTreeSet<StripeId>) {
        let number = live_set.number().cast_signed();
        let sealed = self.sealing.within(&[b"sweep"]).seal(&list.0, &live_set.encode());
        let deleted_packs = self.write(|connection| {
            let mut dead = Vec::new();
            for id in
                connection.prepare("SELECT id FROM stripes WHERE sweep < ?")?.query_map([number], |row| row.get(0))?
            {
                let id = StripeId(id?);
                if !live_set.contains(&id) {
                    dead.push(stripe_key(&id));
                }
            }
            let mut delete = connection.prepare("DELETE FROM stripes WHERE stripe = ?")?;
            for stripe in dead {
                delete.execute([stripe])?;
            }
            connection.execute("INSERT OR REPLACE INTO sweep VALUES (1, ?, ?)", params![number, sealed])?;
            connection.execute_batch("CREATE TEMP TABLE IF NOT EXISTS spared (stripe INTEGER); DELETE FROM spared")?;
            let mut insert = connection.prepare("INSERT INTO spared VALUES (?)")?;
            for stripe in spared {
                insert.execute([stripe_key(stripe)])?;
            }
            connection.execute_batch(REMOVE_ORPHANS)?;
            // This counts the rows of the last statement, which deletes the chunk index's records.
            Ok(connection.changes())
        });
        if deleted_packs > Some(0) {
            self.remove_orphaned_chunks();
        }
        self.write(|connection| {
            connection.prepare("PRAGMA incremental_vacuum")?.query_map([], |_| Ok(()))?.try_for_each(|it| it)
        });
    }
}
