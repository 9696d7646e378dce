//! Builds the headers of the store's records, and appends records to its log.
//!
//! A *state record* changes a shard's flags, such as whether it is in the trash. A *tombstone* deletes a shard. A
//! *fact* is a head, member record or live set.

use std::io;

use potluck_proto::id::Digest;

use super::SegmentStore;
use super::format::{RecordHeader, RecordKind, TrashTime};
use super::log::{AppendError, PendingRecord};
use super::table::ShardEntry;
use crate::store::{ShardInfo, ShardKey, ShardState, StoreError};

/// Appends a record. On return it is durable, and in the store's in-memory table.
pub(super) fn append(store: &SegmentStore, record: PendingRecord<'_>) -> Result<(), StoreError> {
    store.log.append(record).map_err(|error| handle_append_error(store, error))?;
    Ok(())
}

/// Appends a state record or a tombstone, which have nothing but a header.
pub(super) fn append_header(store: &SegmentStore, header: RecordHeader) -> Result<(), StoreError> {
    append(store, PendingRecord::header_only(&*store.disk, header))
}

/// Converts the error of an append. Closes some files if the process has run out of descriptors.
pub(super) fn handle_append_error(store: &SegmentStore, error: AppendError) -> StoreError {
    match error {
        AppendError::Full => StoreError::Full,
        AppendError::Disk(..) if store.log.is_out_of_files() => {
            store.reader.files.close_some();
            StoreError::Io(crate::os::out_of_files_error())
        }
        other => StoreError::Io(io::Error::other(other)),
    }
}

/// Returns `header` with the state from `info`.
pub(super) fn with_state(header: RecordHeader, info: &ShardInfo) -> RecordHeader {
    RecordHeader {
        complete: info.complete,
        protected_through_live_set: info.protected_through_live_set,
        trashed: match info.state {
            ShardState::Live => None,
            ShardState::Trash { since_ms } => Some(TrashTime::Since(since_ms)),
        },
        ..header
    }
}

/// Returns a state record of this `kind`, which gives the shard in `entry` the state from `info`.
pub(super) fn state_record(kind: RecordKind, key: ShardKey, entry: &ShardEntry, info: &ShardInfo) -> RecordHeader {
    RecordHeader { generation: entry.generation, ..with_state(RecordHeader::about_shard(kind, key), info) }
}

/// Returns a tombstone, which deletes all earlier records of the shard, including any that a failed write has left.
pub(super) fn tombstone(key: ShardKey) -> RecordHeader {
    RecordHeader::about_shard(RecordKind::Delete, key)
}

/// Returns a tombstone that marks a shard as damaged and records its state. The shard then counts as missing, but its
/// bytes stay on disk.
pub(super) fn damaged_tombstone(key: ShardKey, info: &ShardInfo) -> RecordHeader {
    with_state(RecordHeader { damaged: true, ..tombstone(key) }, info)
}

/// Returns the header of a fact with this payload.
pub(super) fn fact_header(kind: RecordKind, key: [u8; 32], payload: &[u8]) -> RecordHeader {
    RecordHeader {
        payload_len: payload.len() as u32,
        payload_hash: Digest::of(payload),
        ..RecordHeader::bare(kind, key, 0)
    }
}
