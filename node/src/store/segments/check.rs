//! Finds damage in a stopped node's store without writing to it, for `potluck node fsck` and `store stats`.
//!
//! `check_store` replays the log as recovery does, but truncates, removes and creates nothing. A full check also
//! verifies every record that recovery knows only from a footer, and says whether each damaged one matters. It needs
//! memory for the table, one record, and one entry per damaged part. `repair` then fixes what needs no other node.

mod mend;
mod segment;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use potluck_proto::id::StripeId;

use self::segment::{Reading, read_one};
use super::disk::{Disk, Space};
use super::format::{FormatError, Kind, StoreId};
use super::log::segment_number;
use super::table::{Place, Table};
use super::{recovery, segment_bytes, space};
use crate::store::ShardKey;

pub use self::mend::{MendError, Mended, mend};

/// How thorough a check is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Like recovery: only the footer of a sealed segment is read.
    Listed,
    /// Every record is read.
    Whole,
}

/// What a damaged part of a segment contained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// The segment header. The file name and the records carry the same information.
    First,
    /// A record whose header is known.
    Record {
        /// Its kind.
        kind: Kind,
        /// Its key.
        key: [u8; 32],
        /// Which of the stripe's shards.
        index: u8,
        /// The put that it belongs to.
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
pub enum Standing {
    /// It is the current record, so this node has lost its contents.
    Counts,
    /// The consequence is unknown.
    Unknown,
    /// Harmless: its contents are also stored elsewhere.
    Repeated,
    /// Harmless: a newer record supersedes it. Compaction reclaims its space.
    Dead,
    /// The tail of an unsealed segment, as left by a crash during an unacknowledged write.
    Torn,
}

/// A damaged part of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// Where it begins, in bytes.
    pub offset: u64,
    /// Its length, in bytes.
    pub len: u64,
    /// What it is.
    pub what: What,
    /// What is wrong with it.
    pub why: String,
    /// Whether the read failed, in which case it may succeed later.
    pub unreadable: bool,
    /// Whether the damage matters.
    pub standing: Standing,
    /// An older, intact record with the same key.
    pub older: Option<Place>,
}

impl Part {
    /// Returns the shard's key, if this is a shard record.
    #[must_use]
    pub fn shard(&self) -> Option<ShardKey> {
        match self.what {
            What::Record { kind: Kind::Shard, key, index, .. } => {
                Some(ShardKey { stripe: StripeId(key), index: index.into() })
            }
            _ => None,
        }
    }
}

/// The state of a segment file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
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
    pub state: State,
    /// Its damaged parts, in order.
    pub parts: Vec<Part>,
}

/// The state of the file `store`, which holds the store's id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreFile {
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
pub struct Report {
    store: StoreId,
    /// The state of the file that holds the store's id.
    pub store_file: StoreFile,
    /// Its segments, by number.
    pub segments: Vec<SegmentReport>,
    /// The number of records of each kind.
    pub kinds: BTreeMap<Kind, u64>,
    /// The table that recovery would build.
    pub table: Table,
}

impl Report {
    /// Returns all damaged parts, each with its segment's number.
    pub fn parts(&self) -> impl Iterator<Item = (u64, &Part)> {
        self.segments.iter().flat_map(|segment| segment.parts.iter().map(|part| (segment.segment, part)))
    }

    /// Returns whether all damage is confined to dead records and writes torn by a crash.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let readable = |segment: &SegmentReport| matches!(segment.state, State::Sealed | State::Open | State::Empty);
        self.store_file == StoreFile::Sound
            && self.segments.iter().all(readable)
            && self.parts().all(|(_, part)| matches!(part.standing, Standing::Dead | Standing::Torn))
    }

    /// Returns the number of shards, including trashed and damaged ones.
    #[must_use]
    pub fn shards(&self) -> u64 {
        self.table.usage().shards + self.trashed()
    }

    /// Returns the number of shards in the trash.
    #[must_use]
    pub fn trashed(&self) -> u64 {
        self.table.trashed() as u64
    }
}

/// Checks a store without writing. `progress` receives the number of segments read and their total.
pub fn read(disk: &dyn Disk, depth: Depth, progress: &mut dyn FnMut(u64, u64)) -> Result<Report, CheckError> {
    let names = disk.list()?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    let (store, store_file) = find_store_id(disk, &numbers)?;

    let mut checker = Reading::new(store, depth);
    for (done, segment) in (1..).zip(&numbers) {
        read_one(&mut checker, disk, *segment);
        progress(done, numbers.len() as u64);
    }

    let Reading { mut segments, mut table, kinds, superseded, doubted, .. } = checker;
    if let Some(segment) = doubted {
        table.doubt_trash(segment);
    }
    table.settle();
    assess_impact(&mut segments, &table, &superseded);
    Ok(Report { store, store_file, segments, kinds, table })
}

/// Returns the bytes that puts leave free if the store may use the whole disk.
#[must_use]
pub fn reserve(space: Space) -> u64 {
    space::reserve(space.total, segment_bytes(space.total))
}

/// Returns the store id as recovery would find it, and the state of the file that should hold it.
fn find_store_id(disk: &dyn Disk, numbers: &[u64]) -> Result<(StoreId, StoreFile), CheckError> {
    let file = match recovery::name_file(disk) {
        Ok(Ok(store)) => return Ok((store, StoreFile::Sound)),
        Ok(Err(error @ FormatError::Version(_))) => return Err(CheckError::Newer(error)),
        Ok(Err(error)) => StoreFile::Damaged(error.to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => StoreFile::Missing,
        Err(error) => StoreFile::Unreadable(error.to_string()),
    };
    if numbers.is_empty() && file == StoreFile::Missing {
        return Err(CheckError::Empty);
    }
    let named = recovery::named_by_segments(disk, numbers);
    named.map(|store| (store, file)).ok_or(CheckError::Nameless)
}

/// Decides the impact of each damaged part. `superseded` lists damaged records that a newer record replaces.
fn assess_impact(segments: &mut [SegmentReport], table: &Table, superseded: &BTreeSet<Place>) {
    let damaged: BTreeSet<Place> = segments
        .iter()
        .flat_map(|segment| segment.parts.iter().map(|part| Place { segment: segment.segment, offset: part.offset }))
        .collect();
    for segment in segments {
        for part in &mut segment.parts {
            let place = Place { segment: segment.segment, offset: part.offset };
            part.older = part.older.filter(|older| !damaged.contains(older));
            let What::Record { kind, key, .. } = part.what else { continue };
            // The table knows a damaged record only if a footer lists it.
            let is_current = match (segment.state == State::Sealed, part.shard()) {
                (true, Some(shard)) => table.entry(&shard).is_some_and(|entry| entry.place == place),
                (true, None) => table.fact(kind, key).is_some_and(|fact| fact.place == place),
                (false, _) => !superseded.contains(&place),
            };
            if part.standing == Standing::Unknown {
                part.standing = if is_current { Standing::Counts } else { Standing::Dead };
            }
        }
    }
}

#[cfg(test)]
mod tests;
