//! Stores and reads *facts*: the heads, member records and live sets that share the store's log with the shards.
//!
//! A fact is identified by its kind and a key, such as a vault's id. Only the newest record for each counts.

use std::io;

use bytes::Bytes;

use super::SegmentStore;
use super::appending::{append, fact_header};
use super::format::{FormatError, PAYLOAD_LIMIT, Record, RecordKind};
use super::log::{PendingRecord, lock};
use super::reading::{MAX_LOOKUPS, ReadError, corruption_reason};
use super::table::{FactEntry, RecordKey, RecordLocation};
use crate::store::StoreError;

impl SegmentStore {
    /// Stores a head, member record or live set, replacing the one with the same kind and key. Durable on return.
    pub fn put_fact(&self, kind: RecordKind, key: [u8; 32], payload: &[u8]) -> Result<(), StoreError> {
        if !kind.is_fact() || payload.len() > PAYLOAD_LIMIT {
            return Err(StoreError::Io(io::Error::other("a record of this kind or length cannot be stored")));
        }
        self.space.check_small_record(kind)?;
        let _key_lock = self.locks.lock(RecordKey::fact(kind, key));
        let header = fact_header(kind, key, payload);
        append(self, PendingRecord::new(&*self.disk, header, &[], &[], payload))
    }

    /// Reads the newest head, member record or live set with this key.
    pub fn read_fact(&self, kind: RecordKind, key: [u8; 32]) -> Result<Bytes, StoreError> {
        for _ in 0..MAX_LOOKUPS {
            let fact = lock(&self.table).fact(kind, key).ok_or(StoreError::NotFound)?;
            match read_payload(self, kind, key, &fact) {
                Ok(payload) => return Ok(payload),
                // Compaction has moved the record meanwhile.
                Err(_) if lock(&self.table).fact(kind, key) != Some(fact) => {}
                Err(ReadError::Damaged(why)) => return Err(StoreError::Corrupt(corruption_reason(&why))),
                Err(ReadError::Disk(error)) => return Err(StoreError::Unreadable(error.to_string())),
            }
        }
        Err(StoreError::Unreadable("it moved each time it was looked for".into()))
    }

    /// Returns the keys of all facts of this kind, in order.
    #[must_use]
    pub fn fact_keys(&self, kind: RecordKind) -> Vec<[u8; 32]> {
        lock(&self.table).fact_keys(kind)
    }
}

/// Reads and verifies the record that `fact` points to, which must have this kind and key.
fn read_payload(store: &SegmentStore, kind: RecordKind, key: [u8; 32], fact: &FactEntry) -> Result<Bytes, ReadError> {
    let RecordLocation { segment, offset } = fact.location;
    let bytes = store.reader.read_exact(segment, offset..offset + fact.record_len())?;
    let record = Record::decode(&bytes, store.id, segment, offset)?;
    if (record.header.kind, record.header.key) != (kind, key) {
        return Err(ReadError::Damaged(FormatError::Elsewhere));
    }
    Ok(bytes.slice_ref(record.payload))
}
