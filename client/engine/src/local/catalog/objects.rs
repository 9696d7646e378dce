//! The catalog's tree nodes, chunk lists and commits, and the footprints of subtrees.
//!
//! An object is kept as it lies in its stripe, so its reader decrypts and verifies it like one from the cluster.

use bytes::Bytes;
use potluck_proto::id::StripeId;
use rusqlite::{Connection, params};

use super::Catalog;
use super::stripes::{Facts, enter, short};
use crate::vault::pointer::Pointer;

/// A stripe that this machine has stored.
pub(crate) struct Written {
    pub(crate) stripe: StripeId,
    pub(crate) facts: Facts,
    pub(crate) objects: Vec<(Pointer, Bytes)>,
}

fn insert(connection: &Connection, objects: &[(Pointer, Bytes)]) -> rusqlite::Result<()> {
    let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO objects VALUES (?, ?, ?)")?;
    objects
        .iter()
        .try_for_each(|(at, stored)| insert.execute(params![short(&at.stripe), at.offset, &stored[..]]).map(drop))
}

impl Catalog {
    pub(crate) fn keep_written(&self, written: &Written) {
        self.add(|connection| {
            self.enter_with(connection, &written.stripe, &written.facts)?;
            insert(connection, &written.objects)
        });
    }

    /// The bytes that were stored at this place. They are not verified.
    pub(crate) fn object(&self, at: &Pointer) -> Option<Bytes> {
        self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT stored FROM objects WHERE stripe = ? AND start = ?")?;
            query.query_row(params![short(&at.stripe), at.offset], |row| row.get::<_, Vec<u8>>(0).map(Bytes::from))
        })
    }

    pub(crate) fn has_object(&self, at: &Pointer) -> bool {
        let found = self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT 1 FROM objects WHERE stripe = ? AND start = ?")?;
            query.exists(params![short(&at.stripe), at.offset])
        });
        found == Some(true)
    }

    /// Keeps objects that came from the cluster and were verified. Returns whether that worked.
    pub(crate) fn keep_objects(&self, objects: &[(Pointer, Bytes)]) -> bool {
        let kept = self.add(|connection| {
            let mut stripes = objects.chunk_by(|(left, _), (right, _)| left.stripe == right.stripe);
            stripes.try_for_each(|same| enter(connection, &same[0].0.stripe, 0, None))?;
            insert(connection, objects)
        });
        kept.is_some()
    }

    /// Up to `most` of the stripes from which it has objects. They follow `start` in the order of their ids.
    pub(crate) fn stripes_with_objects(&self, start: i64, most: usize) -> Vec<StripeId> {
        let found = self.read(|connection| {
            let mut query = connection.prepare(
                "SELECT id FROM stripes WHERE stripe IN
                    (SELECT DISTINCT stripe FROM objects WHERE stripe BETWEEN ? AND ? ORDER BY stripe LIMIT ?)",
            )?;
            let mut found = Vec::new();
            for (from, to) in [(start, i64::MAX), (i64::MIN, start.saturating_sub(1))] {
                for id in query.query_map(params![from, to, (most - found.len()) as i64], |row| row.get(0))? {
                    found.push(StripeId(id?));
                }
            }
            Ok(found)
        });
        found.unwrap_or_default()
    }

    /// The encoded footprint of the subtree with this fingerprint.
    pub(crate) fn footprint(&self, mark: u128) -> Option<Vec<u8>> {
        let subject = mark.to_le_bytes();
        let sealed: Vec<u8> = self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT sealed FROM footprints WHERE name = ?")?;
            query.query_row([self.sealing.name(&[&subject])], |row| row.get(0))
        })?;
        self.sealing.open(&subject, &sealed)
    }

    /// Keeps it for as long as the `stripe` of the subtree's top node lives.
    pub(crate) fn keep_footprint(&self, mark: u128, stripe: &StripeId, footprint: &[u8]) {
        let subject = mark.to_le_bytes();
        let name = self.sealing.name(&[&subject]);
        let sealed = self.sealing.seal(&subject, footprint);
        self.add(|connection| {
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO footprints VALUES (?, ?, ?)")?;
            insert.execute(params![name, short(stripe), sealed])
        });
    }
}
