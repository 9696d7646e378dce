//! Finds damage in a stopped node's store without writing to it, for `potluck node fsck` and `store stats`.
//!
//! The store's log consists of files called *segments*. A finished one is *sealed*: it ends with a *footer* that
//! repeats its records' headers, and a *seal* block that points to the footer. At startup, *recovery* replays the
//! records into the *log table*, which says which record is current for each key.
//!
//! `check_store` does the same, but truncates, removes and creates nothing. A full check also verifies every record
//! that recovery knows only from a footer, and says whether each damaged one matters. It needs memory for the log
//! table, one record, and one entry per damaged part. `repair` then fixes what needs no other node.

mod repair;
mod segment;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use potluck_proto::id::StripeId;

pub use self::repair::{RepairSummary, StoreRepairError, repair};
use self::segment::{Checker, check_segment};
use super::disk::{Disk, StoreSpace};
use super::format::{FormatError, RecordKind, StoreId};
use super::log::segment_number;
use super::table::{LogTable, RecordLocation};
use super::{recovery, segment_bytes, space};
use crate::store::ShardKey;

/// How thorough a check is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    /// Like recovery: only the footer of a sealed segment is read.
    FootersOnly,
    /// Every record is read.
    Full,
}

/// What a damaged part of a segment contained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartKind {
    /// The segment header. The file name and the records carry the same information.
    SegmentHeader,
    /// A record whose header is known.
    Record {
        /// Its kind.
        kind: RecordKind,
        /// Its key.
        key: [u8; 32],
        /// Which of the stripe's shards.
        index: u8,
        /// The sequence number of the put that stored the shard.
        generation: u64,
        /// Its sequence number.
        sequence: u64,
    },
    /// The last block, which says where the footer is.
    Seal,
    /// Records that cannot be identified.
    Unknown,
}

/// The consequence of a damaged part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DamageImpact {
    /// It is the current record, so this node has lost its contents.
    Current,
    /// The consequence is unknown.
    Unknown,
    /// Nothing is lost, as its contents are also stored elsewhere. The store still does not count as sound.
    Redundant,
    /// Harmless: a newer record supersedes it. Compaction reclaims its space.
    Dead,
    /// The tail of an unsealed segment, as left by a crash during an unacknowledged write.
    Torn,
}

/// A damaged part of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedPart {
    /// Where it begins, in bytes.
    pub offset: u64,
    /// Its length, in bytes.
    pub len: u64,
    /// What it is.
    pub kind: PartKind,
    /// What is wrong with it.
    pub why: String,
    /// Whether the read failed, in which case it may succeed later.
    pub unreadable: bool,
    /// Whether the damage matters.
    pub impact: DamageImpact,
    /// An older, intact record with the same key.
    pub previous_location: Option<RecordLocation>,
}

impl DamagedPart {
    /// Returns the shard's key, if this is a shard record.
    #[must_use]
    pub(crate) fn shard(&self) -> Option<ShardKey> {
        match self.kind {
            PartKind::Record { kind: RecordKind::Shard, key, index, .. } => {
                Some(ShardKey { stripe: StripeId(key), index: index.into() })
            }
            _ => None,
        }
    }
}

/// The state of a segment file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SegmentState {
    /// Sealed, and its footer is sound.
    Sealed,
    /// Not sealed, or its footer is damaged: its records were read one by one.
    Open,
    /// No record was ever written to it.
    Empty,
    /// Its header names another store or another segment.
    Foreign,
    /// A newer program wrote it.
    Newer(String),
    /// The disk cannot read it.
    Unreadable(String),
}

/// The findings for one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentReport {
    /// Its number.
    pub segment: u64,
    /// Length of its file, in bytes.
    pub bytes: u64,
    /// Records found or listed in the footer, including padding.
    pub records: u64,
    /// Records that the seal counts but that were not found.
    pub missing: u64,
    /// Its state.
    pub state: SegmentState,
    /// Its damaged parts, in order.
    pub parts: Vec<DamagedPart>,
}

/// The state of the file `store`, which holds the store's id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreFileState {
    /// Intact.
    Sound,
    /// Not there.
    Missing,
    /// Damaged.
    Damaged(String),
    /// The disk cannot read it.
    Unreadable(String),
}

/// Why a store could not be checked.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// There is neither a segment nor the file that names the store.
    #[error("there is no store here")]
    Empty,
    /// The file that names the store is lost, and no segment supplies the store id.
    #[error("neither a segment nor the file \"store\" says which store this is")]
    Nameless,
    /// A newer program wrote it.
    #[error("{0}")]
    Newer(FormatError),
    /// The folder cannot be listed.
    #[error("the files cannot be listed: {0}")]
    Disk(#[from] io::Error),
}

/// The findings for a whole store.
#[derive(Debug)]
pub struct StoreCheckReport {
    store: StoreId,
    /// The state of the file that holds the store's id.
    pub store_file: StoreFileState,
    /// Its segments, by number.
    pub segments: Vec<SegmentReport>,
    /// The number of records of each kind.
    pub kinds: BTreeMap<RecordKind, u64>,
    /// The table that recovery would build.
    pub table: LogTable,
}

impl StoreCheckReport {
    /// Returns all damaged parts, each with its segment's number.
    pub fn parts(&self) -> impl Iterator<Item = (u64, &DamagedPart)> {
        self.segments.iter().flat_map(|segment| segment.parts.iter().map(|part| (segment.segment, part)))
    }

    /// Returns whether all damage is confined to dead records and writes torn by a crash.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let is_readable = |segment: &SegmentReport| {
            matches!(segment.state, SegmentState::Sealed | SegmentState::Open | SegmentState::Empty)
        };
        // A redundant part loses nothing, but it shows that the disk has damaged a write.
        self.store_file == StoreFileState::Sound
            && self.segments.iter().all(is_readable)
            && self.parts().all(|(_, part)| matches!(part.impact, DamageImpact::Dead | DamageImpact::Torn))
    }

    /// Returns the number of shards, including trashed and damaged ones.
    #[must_use]
    pub fn shards(&self) -> u64 {
        self.table.usage().shards + self.trashed()
    }

    /// Returns the number of shards in the trash.
    #[must_use]
    pub fn trashed(&self) -> u64 {
        self.table.trashed_count() as u64
    }
}

/// Checks a store without writing. `progress` receives the number of segments read and their total.
pub fn check_store(
    disk: &dyn Disk,
    depth: CheckDepth,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<StoreCheckReport, CheckError> {
    let names = disk.list()?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    let (store, store_file) = find_store_id(disk, &numbers)?;

    let mut checker = Checker::new(store, depth);
    for (done, segment) in (1..).zip(&numbers) {
        check_segment(&mut checker, disk, *segment);
        progress(done, numbers.len() as u64);
    }

    let Checker { mut segments, mut table, kinds, superseded, last_incomplete_segment, .. } = checker;
    // A lost record may have taken a shard out of the trash. So, like recovery, treat the shards that were trashed up
    // to the last segment with lost records as live. This changes only the table in memory.
    if let Some(segment) = last_incomplete_segment {
        table.revive_trash_up_to(segment);
    }
    table.drop_unneeded_tombstones();
    assess_impact(&mut segments, &table, &superseded);
    Ok(StoreCheckReport { store, store_file, segments, kinds, table })
}

/// Returns the bytes that puts leave free if the store may use the whole disk.
#[must_use]
pub fn disk_reserve(space: StoreSpace) -> u64 {
    space::reserve(space.total, segment_bytes(space.total))
}

/// Returns the store id as recovery would find it, and the state of the file that should hold it. `numbers` are the
/// segments' numbers.
fn find_store_id(disk: &dyn Disk, numbers: &[u64]) -> Result<(StoreId, StoreFileState), CheckError> {
    let file = match recovery::read_id_file(disk) {
        Ok(Ok(store)) => return Ok((store, StoreFileState::Sound)),
        Ok(Err(error @ FormatError::Version(_))) => return Err(CheckError::Newer(error)),
        Ok(Err(error)) => StoreFileState::Damaged(error.to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => StoreFileState::Missing,
        Err(error) => StoreFileState::Unreadable(error.to_string()),
    };
    if numbers.is_empty() && file == StoreFileState::Missing {
        return Err(CheckError::Empty);
    }
    let found_id = recovery::id_from_segments(disk, numbers);
    found_id.map(|store| (store, file)).ok_or(CheckError::Nameless)
}

/// Decides the impact of each damaged part. `superseded` lists damaged records that a newer record replaces.
fn assess_impact(segments: &mut [SegmentReport], table: &LogTable, superseded: &BTreeSet<RecordLocation>) {
    let damaged: BTreeSet<RecordLocation> = segments
        .iter()
        .flat_map(|segment| {
            segment.parts.iter().map(|part| RecordLocation { segment: segment.segment, offset: part.offset })
        })
        .collect();
    for segment in segments {
        for part in &mut segment.parts {
            let location = RecordLocation { segment: segment.segment, offset: part.offset };
            // An older record is no substitute if it is damaged too.
            part.previous_location = part.previous_location.filter(|older| !damaged.contains(older));
            let PartKind::Record { kind, key, .. } = part.kind else { continue };
            let is_current = if segment.state != SegmentState::Sealed {
                // The table knows a damaged record only if a footer lists it, so it cannot answer here.
                !superseded.contains(&location)
            } else if let Some(shard) = part.shard() {
                table.entry(&shard).is_some_and(|entry| entry.location == location)
            } else {
                // A *fact* is a head, member record or live set.
                table.fact(kind, key).is_some_and(|fact| fact.location == location)
            };
            if part.impact == DamageImpact::Unknown {
                part.impact = if is_current { DamageImpact::Current } else { DamageImpact::Dead };
            }
        }
    }
}

#[cfg(test)]
mod tests;
