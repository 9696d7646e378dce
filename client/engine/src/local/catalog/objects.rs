//! The catalog's *objects* (tree nodes, chunk lists and commits) and *footprints* (the stripe ranges that a subtree
//! references). With a footprint, the subtree need not be walked again. It is found by the subtree's *fingerprint*, a
//! hash of the reference to it.
//!
//! An object is stored exactly as it is in its stripe, so its reader decrypts and verifies it like one from the
//! cluster.

use bytes::Bytes;
use potluck_proto::id::StripeId;
use rusqlite::{Connection, params};

use super::Catalog;
use super::stripes::{StripeHeaderFields, stripe_key, upsert_stripe};
use crate::vault::pointer::Pointer;

/// A stripe that this computer has uploaded, with the objects in it.
pub(crate) struct WrittenStripe {
    pub(crate) stripe: StripeId,
    pub(crate) facts: StripeHeaderFields,
    pub(crate) objects: Vec<(Pointer, Bytes)>,
}

fn insert(connection: &Connection, objects: &[(Pointer, Bytes)]) -> rusqlite::Result<()> {
    let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO objects VALUES (?, ?, ?)")?;
    for (at, stored) in objects {
        insert.execute(params![stripe_key(&at.stripe), at.offset, &stored[..]])?;
    }
    Ok(())
}

impl Catalog {
    /// Records an uploaded stripe's header fields and objects.
    pub(crate) fn store_written(&self, written: &WrittenStripe) {
        self.write_if_space(|connection| {
            self.upsert_with_header_fields(connection, &written.stripe, &written.facts)?;
            insert(connection, &written.objects)
        });
    }

    /// Returns the cached bytes of the object at this location. They are not verified.
    pub(crate) fn object(&self, at: &Pointer) -> Option<Bytes> {
        self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT stored FROM objects WHERE stripe = ? AND start = ?")?;
            query.query_row(params![stripe_key(&at.stripe), at.offset], |row| row.get::<_, Vec<u8>>(0).map(Bytes::from))
        })
    }

    pub(crate) fn has_object(&self, at: &Pointer) -> bool {
        let found = self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT 1 FROM objects WHERE stripe = ? AND start = ?")?;
            query.exists(params![stripe_key(&at.stripe), at.offset])
        });
        found == Some(true)
    }

    /// Stores objects that were fetched from the cluster and verified. Returns whether that succeeded.
    pub(crate) fn store_objects(&self, objects: &[(Pointer, Bytes)]) -> bool {
        let kept = self.write_if_space(|connection| {
            for same_stripe in objects.chunk_by(|(left, _), (right, _)| left.stripe == right.stripe) {
                let (at, _) = &same_stripe[0];
                // Make sure that the stripe has a row, without a live set number or header fields of its own.
                upsert_stripe(connection, &at.stripe, 0, None)?;
            }
            insert(connection, objects)
        });
        kept.is_some()
    }

    /// Returns up to `limit` stripes of which objects are cached, in the order of their database keys from `start`,
    /// wrapping around. A random `start` gives a random sample.
    pub(crate) fn stripes_with_objects(&self, start: i64, limit: usize) -> Vec<StripeId> {
        let found = self.read(|connection| {
            let mut query = connection.prepare(
                "SELECT id FROM stripes WHERE stripe IN
                    (SELECT DISTINCT stripe FROM objects WHERE stripe BETWEEN ? AND ? ORDER BY stripe LIMIT ?)",
            )?;
            let mut found = Vec::new();
            for (from, to) in [(start, i64::MAX), (i64::MIN, start.saturating_sub(1))] {
                for id in query.query_map(params![from, to, (limit - found.len()) as i64], |row| row.get(0))? {
                    found.push(StripeId(id?));
                }
            }
            Ok(found)
        });
        found.unwrap_or_default()
    }

    /// Returns the encoded footprint of the subtree with this fingerprint.
    pub(crate) fn footprint(&self, fingerprint: u128) -> Option<Vec<u8>> {
        let subject = fingerprint.to_le_bytes();
        let sealed: Vec<u8> = self.read(|connection| {
            let mut query = connection.prepare_cached("SELECT sealed FROM footprints WHERE name = ?")?;
            query.query_row([self.cipher.database_key(&[&subject])], |row| row.get(0))
        })?;
        self.cipher.open(&subject, &sealed)
    }

    /// Stores a footprint. It is deleted together with `stripe`, which holds the subtree's top node.
    pub(crate) fn store_footprint(&self, fingerprint: u128, stripe: &StripeId, footprint: &[u8]) {
        let subject = fingerprint.to_le_bytes();
        // The row's key is a keyed hash of the fingerprint, and the record decrypts only for that fingerprint.
        let name = self.cipher.database_key(&[&subject]);
        let sealed = self.cipher.seal(&subject, footprint);
        self.write_if_space(|connection| {
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO footprints VALUES (?, ?, ?)")?;
            insert.execute(params![name, stripe_key(stripe), sealed])
        });
    }
}
