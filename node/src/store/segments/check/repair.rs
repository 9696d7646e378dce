//! The repairs of `fsck --repair`, which need no other node.
//!
//! Damaged shards get a *tombstone*, a log record that makes them count as missing, so that peers rebuild them. The
//! file with the store's id is rewritten if necessary. Nothing readable is removed: the node continues to serve a
//! damaged shard's intact blocks.

use std::sync::Arc;

use super::{CheckDepth, CheckError, DamageImpact, StoreCheckReport, StoreFileState};
use crate::store::segments::disk::Disk;
use crate::store::segments::log::Clock;
use crate::store::segments::table::RecordLocation;
use crate::store::segments::{SegmentStore, StoreOptions};
use crate::store::{ShardKey, StoreError};

/// The length of a new log file (segment) during a repair, in bytes. It fits many tombstones and preallocates little on
/// a full disk.
const SEGMENT_BYTES: u64 = 8 << 20;

/// The result of a repair.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RepairSummary {
    /// Damaged shards that now have a tombstone. They count as missing, and peers rebuild them.
    pub marked_damaged: u64,
    /// Damaged shards whose tombstone could not be written.
    pub failed: u64,
    /// Unreadable shards. They are kept, because a later read may succeed.
    pub unreadable: u64,
    /// Shards that were intact on a second read.
    pub sound: u64,
    /// Whether the file with the store's id was rewritten.
    pub id_file_rewritten: bool,
}

/// Why a repair failed. Completed steps are not undone.
#[derive(Debug, thiserror::Error)]
pub enum StoreRepairError {
    /// The store could not be opened or written to.
    #[error("{0}")]
    Store(#[from] StoreError),
    /// The check after the repair failed.
    #[error("{0}")]
    Check(#[from] CheckError),
}

/// Repairs as much as possible of the damage that a full check found.
pub fn repair(
    disk: &Arc<dyn Disk>,
    report: &StoreCheckReport,
    clock: Clock,
) -> Result<RepairSummary, StoreRepairError> {
    // Select the damaged shard records that no newer record has superseded.
    let damaged: Vec<(ShardKey, RecordLocation)> = report
        .parts()
        .filter(|(_, part)| part.impact == DamageImpact::Current)
        .filter_map(|(segment, part)| Some((part.shard()?, RecordLocation { segment, offset: part.offset })))
        .collect();
    let mut summary =
        RepairSummary { id_file_rewritten: report.store_file != StoreFileState::Sound, ..RepairSummary::default() };
    if damaged.is_empty() && !summary.id_file_rewritten {
        return Ok(summary);
    }

    // Opening the store rewrites its id file, and verifying a damaged shard writes its tombstone.
    let options = StoreOptions {
        capacity: u64::MAX,
        segment_bytes: SEGMENT_BYTES,
        new_id: report.store,
        trash_retention_ms: 0,
        clock,
        threaded: false,
        index: None,
        progress: Arc::default(),
    };
    let store = SegmentStore::open(disk.clone(), options)?;
    let mut corrupt_shards = Vec::new();
    for (key, location) in damaged {
        match store.verify(key) {
            Ok(_) => summary.sound += 1,
            Err(StoreError::Unreadable(_)) => summary.unreadable += 1,
            Err(StoreError::Corrupt(_)) => corrupt_shards.push((key, location)),
            // It counts as missing already.
            Err(StoreError::NotFound) => {}
            Err(error) => return Err(error.into()),
        }
    }
    drop(store);

    if !corrupt_shards.is_empty() {
        // Confirm that the next startup will see the tombstones.
        let after = super::check_store(&**disk, CheckDepth::FootersOnly, &mut |_, _| {})?;
        let is_still_current = |key, location| after.table.entry(key).is_some_and(|entry| entry.location == location);
        summary.failed =
            corrupt_shards.iter().filter(|(key, location)| is_still_current(key, *location)).count() as u64;
        summary.marked_damaged = corrupt_shards.len() as u64 - summary.failed;
    }
    Ok(summary)
}
