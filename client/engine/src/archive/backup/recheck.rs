//! Compares files with their stored versions although their size and modification time are unchanged.
//!
//! Some programs preserve the modification time, some file systems have no change time, and disks corrupt data. So
//! scheduled backups work through the unchanged files in *rounds*. A round visits each file once, in path order, and
//! may take many days, since it gets only one *slice* of five minutes per day. A comparison hashes the local chunks,
//! and downloads only a chunk that differs. The *parent* is the last snapshot of the same paths.
//!
//! Every backup, scheduled or not, also compares such a file before storing it again: after a change of its other
//! metadata, after a move, and with `--reread`.

mod damage;
mod evidence;
mod moved;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::time_units::{DAY_MS, HOUR_MS};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::damage::KnownDamage;
use self::evidence::{WINDOW_LEN, WriteEvidence, classify_difference, is_amid_compressed_data};
use super::Backup;
use super::stat::{attributes_if_unchanged, ctime_and_inode, has_same_size_and_mtime, is_unmodified};
use crate::archive::local::{allocated_len, open};
use crate::archive::walk::WalkEntry;
use crate::disks::DiskKind;
use crate::known_paths::is_precious;
use crate::local::state_file::StateFile;
use crate::os::metadata::{has_reliable_ctime, lstat, renumbers};
use crate::os::{BAD_SECTOR, FileIdentity, FileMetadata, simulated};
use crate::session::{Reader, SessionError, is_loss};
use crate::vault::attributes::{Attributes, Provenance};
use crate::vault::chunker::CHUNK_MAX;
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::{GapKind, Gaps};
use crate::vault::snapshot::Snapshot;
use crate::vault::{path, seal};

/// How much time one backup may spend on each of the two rounds.
const SLICE_DURATION: Duration = Duration::from_secs(300);

/// The minimum time between two slices.
const SLICE_INTERVAL_MS: u64 = 20 * HOUR_MS;

/// The minimum time between the starts of two rounds over the files that are unlikely to differ.
const ROUND_INTERVAL_MS: u64 = 30 * DAY_MS;

/// The maximum number of differing files that are remembered. The next round finds the others again.
const MAX_SUSPECTS: usize = 10_000;

/// How long after its last modification a file counts as *settled*: from then on, any write changes its metadata. A
/// program that has memory-mapped a file can write to it without a trace until the kernel flushes the page, which Linux
/// does after about 30 seconds.
const SETTLE_TIME_MS: u64 = 120_000;

/// The maximum number of consecutive interrupted or manual backups whose unsettled files are remembered.
const MAX_UNSETTLED_PERIODS: usize = 64;

/// A sparse file with more bytes of holes than this is too costly to compare in one go.
const HOLES_LIMIT: u64 = 1 << 30;

/// This many bytes at the start of a file identify its format. No metadata editor changes them.
const MAGIC_LEN: u64 = 2;

/// The result of comparing a file with its stored version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecheckResult {
    /// No comparison was made, or it changes nothing. The metadata decides, as usual.
    Inconclusive,
    /// The content is the same, and only the metadata has changed.
    Same,
    /// A program has changed the content.
    Edited,
    /// The file may be edited or damaged, so both versions are kept.
    Altered,
    /// The content has changed without a write, or cannot be read.
    Damaged,
}

/// A position within the files of a backup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct RoundPosition {
    key: Vec<u8>,
    offset: u64,
}

/// One pass over a class of files, in the order of their keys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct RecheckRound {
    begun_ms: u64,
    /// Where the next slice continues, or `None` once the round has ended.
    next: Option<RoundPosition>,
    #[serde(skip)]
    time_left: Duration,
}

impl RecheckRound {
    /// Grants a new slice of time, and starts a new round if the last one has ended and is `interval_ms` old.
    fn begin_slice(&mut self, interval_ms: u64, now_ms: u64) {
        if self.next.is_none() && now_ms.abs_diff(self.begun_ms) >= interval_ms {
            *self = Self { begun_ms: now_ms, next: Some(RoundPosition::default()), ..Self::default() };
        }
        self.time_left = SLICE_DURATION;
    }

    /// Returns the offset from which a file should be compared now, or `None` if it is not due.
    fn due(&self, key: &[u8]) -> Option<u64> {
        let next = self.next.as_ref().filter(|next| !self.time_left.is_zero() && *next.key <= *key)?;
        Some(if next.key == key { next.offset } else { 0 })
    }

    /// Ends the slice. If the walk reached its end with time to spare, that also ends the round.
    fn end_slice(&mut self, is_complete: bool) {
        let has_time = !std::mem::take(&mut self.time_left).is_zero();
        if is_complete && has_time {
            self.next = None;
        }
    }
}

/// The state that a computer keeps between its backups. Losing it only restarts the rounds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct RecheckRecord {
    /// When the last slice began.
    sliced_ms: Option<u64>,
    /// The round over the files that are likely to differ: those on disks without a change time, except photos,
    /// videos and documents.
    likely: RecheckRound,
    /// The round over all other files.
    others: RecheckRound,
    /// The path keys of the files that differed, each with the offset of the difference. Each backup compares them at
    /// that offset, until they match again.
    suspects: BTreeMap<String, u64>,
    /// The files that are known to be damaged, by their keys.
    #[serde(default)]
    damaged: BTreeMap<String, KnownDamage>,
    /// A file with a modification time in one of these ranges was not settled when a backup read it, and has not been
    /// compared since.
    #[serde(default)]
    #[serde(rename = "unrested_ms")]
    unsettled_ms: Vec<Range<u64>>,
}

impl StateFile for RecheckRecord {
    const NAME: &str = "rechecks.json";
    const IS_DECISION: bool = false;
}

/// How a comparison of chunks ended. All offsets are chunk boundaries of the stored version.
enum ChunkComparison {
    /// No difference was found before this offset.
    SameUntil(u64),
    /// The chunk at `offset` differs, and has the bytes `local` on the disk.
    Differs { offset: u64, local: Vec<u8> },
    /// The disk cannot read the chunk at this offset.
    BadSector(u64),
}

/// The stored bytes of a chunk that differs, with up to `WINDOW_LEN` bytes of context on either side.
struct StoredChunk {
    /// The chunk's offset in the file.
    offset: u64,
    bytes: Bytes,
    /// The chunk's offset in `bytes`.
    start: usize,
}

impl StoredChunk {
    async fn read(reader: &Reader, entry: &Entry, offset: u64, len: usize) -> Result<Self, SessionError> {
        let from = offset.saturating_sub(WINDOW_LEN as u64);
        let start = (offset - from) as usize;
        let bytes = reader.open(entry.clone()).read_at(from, start + len + WINDOW_LEN).await?;
        Ok(Self { offset, bytes, start })
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.get(self.start..).unwrap_or_default()
    }

    /// Returns whether the first difference is in a place where no metadata editor writes.
    fn looks_like_damage(&self, local: &[u8]) -> bool {
        let Some(at) = self.chunk().iter().zip(local).position(|(old, new)| old != new) else { return false };
        self.offset + (at as u64) < MAGIC_LEN || is_amid_compressed_data(&self.bytes, self.start + at)
    }
}

/// The comparisons of one backup pass.
pub(super) struct Rechecker<'a> {
    backup: &'a Backup<'a>,
    /// The record as it was loaded.
    saved: RecheckRecord,
    record: RecheckRecord,
    /// For each device number, whether a write can leave the metadata unchanged.
    hides_writes: BTreeMap<u64, bool>,
    /// The path keys that the parent's gaps list as damaged.
    damaged_in_parent: BTreeSet<String>,
}

impl<'a> Rechecker<'a> {
    /// Loads the saved state, and begins a slice if one is due.
    pub(super) fn load(backup: &'a Backup<'a>) -> Self {
        let saved: RecheckRecord = backup.session.folder().read_state().unwrap_or_default();
        let mut record = saved.clone();
        let now_ms = backup.session.now_ms();
        if backup.setup.is_some() && saved.sliced_ms.is_none_or(|ms| now_ms.abs_diff(ms) >= SLICE_INTERVAL_MS) {
            match record.sliced_ms.replace(now_ms) {
                // A first backup reads everything anyway.
                None => record.others.begun_ms = now_ms,
                Some(_) => {
                    // The round over the likely files restarts without a pause.
                    record.likely.begin_slice(0, now_ms);
                    record.others.begin_slice(ROUND_INTERVAL_MS, now_ms);
                }
            }
        }
        Self { backup, saved, record, hides_writes: BTreeMap::new(), damaged_in_parent: BTreeSet::new() }
    }

    /// Takes over the parent's damaged files, and records the period whose files were not settled for that backup.
    pub(super) fn set_parent(&mut self, parent: &Snapshot, parent_gaps: &Gaps) {
        let damaged = parent_gaps.open().filter(|gap| gap.kind == GapKind::Damaged);
        self.damaged_in_parent = damaged.map(|gap| gap.path.trim_start_matches('/').into()).collect();
        if parent.files.is_some() {
            let spans = &mut self.record.unsettled_ms;
            spans.drain(..spans.len().saturating_sub(MAX_UNSETTLED_PERIODS));
            spans.push(parent.time_ms.saturating_sub(SETTLE_TIME_MS)..parent.time_ms.saturating_add(parent.took_ms));
        }
    }

    /// Ends the slice and saves the state. `gaps` are those of the new snapshot. A failure is only logged.
    pub(super) fn save(&mut self, is_complete: bool, gaps: &Gaps) {
        if is_complete && self.backup.setup.is_some() {
            self.record.unsettled_ms.clear();
            // A damaged file within these folders that no longer has a gap was deleted.
            let folders = Vec::from_iter(self.backup.source.paths.iter().flat_map(path::dir));
            self.record.damaged.retain(|key, _| {
                let is_inside = folders.iter().any(|folder| key.as_bytes().starts_with(folder));
                !is_inside || gaps.all().iter().any(|gap| gap.touches(&format!("/{key}")))
            });
        }
        self.record.likely.end_slice(is_complete);
        self.record.others.end_slice(is_complete);
        let write =
            || self.backup.session.folder().change_state(|saved: &mut RecheckRecord| saved.clone_from(&self.record));
        if self.record != self.saved
            && let Err(error) = write()
        {
            tracing::warn!(%error, "cannot note which files were compared: the next backup repeats that");
        }
    }

    /// Compares a file with its `old` entry in the `parent`, if that is due.
    pub(super) async fn examine(&mut self, parent: &Reader, found: &WalkEntry, old: &Entry) -> RecheckResult {
        if old.kind != EntryKind::File || old.size == 0 || Attributes::changed_while_read(old).is_some() {
            return RecheckResult::Inconclusive;
        }
        let name = String::from_utf8_lossy(&found.key);
        let suspect = self.record.suspects.remove(&*name);
        if let Some(offset) = self.damaged_offset(&name, old) {
            return Box::pin(self.examine_damaged(parent, found, old, offset)).await;
        }
        if !has_same_size_and_mtime(old, found) {
            return RecheckResult::Inconclusive;
        }
        let is_untouched = self.is_skipped_as_unchanged(found, old);
        // Only a scheduled backup spends time on the files that it would otherwise not open.
        if is_untouched && self.backup.setup.is_none() && suspect.is_none() {
            return RecheckResult::Inconclusive;
        }

        // Compare one chunk of a suspect, a part of a file that its round has reached, or else the whole file.
        let compared = match suspect {
            Some(offset) if is_untouched => Box::pin(self.compare(parent, found, old, offset, Duration::ZERO)).await,
            _ if is_untouched && self.was_settled(old) => self.compare_if_due(parent, found, old).await,
            _ if self.is_costly(found) => return RecheckResult::Inconclusive,
            // A `chmod` must not let corrupt bytes in, and a memory-mapped write must not later be taken for damage.
            _ => Box::pin(self.compare(parent, found, old, 0, Duration::MAX)).await,
        };
        let (offset, finding) = match (&compared, suspect) {
            // The file was written during the comparison.
            (Some(_), _) if !is_unmodified(found.read_path(), &found.metadata) => return RecheckResult::Inconclusive,
            (Some(ChunkComparison::SameUntil(end)), _) if *end == old.size && !is_untouched => {
                return RecheckResult::Same;
            }
            (Some(ChunkComparison::SameUntil(_)), _) | (None, None) => return RecheckResult::Inconclusive,
            // A suspect that could not be compared stays a suspect.
            (None, Some(offset)) => (offset, RecheckResult::Inconclusive),
            (Some(ChunkComparison::BadSector(offset)), _) => (*offset, RecheckResult::Damaged),
            (Some(ChunkComparison::Differs { offset, local }), _) => {
                (*offset, Box::pin(self.download_and_classify(parent, found, old, *offset, local)).await)
            }
        };
        if let (RecheckResult::Damaged, Some(compared)) = (finding, &compared) {
            self.record_damage(found, old, compared);
        } else if self.record.suspects.len() < MAX_SUSPECTS {
            self.record.suspects.insert(name.into(), offset);
        }
        finding
    }

    /// Compares a file that is about to be stored again because the cluster has lost its `old` version. A copy of the
    /// vault may still have that version, so a difference is reported as `Altered`, which makes retention keep both.
    pub(super) async fn examine_lost(&self, parent: &Reader, found: &WalkEntry, old: &Entry) -> RecheckResult {
        if Attributes::changed_while_read(old).is_some() || self.is_costly(found) {
            return RecheckResult::Inconclusive;
        }
        match self.compare(parent, found, old, 0, Duration::MAX).await {
            Some(ChunkComparison::Differs { .. }) => RecheckResult::Altered,
            _ => RecheckResult::Inconclusive,
        }
    }

    /// Returns whether the backup would keep the `old` entry, unless a comparison finds a difference.
    fn is_skipped_as_unchanged(&self, found: &WalkEntry, old: &Entry) -> bool {
        !self.backup.options.reread && attributes_if_unchanged(old, found).is_some()
    }

    /// Returns whether the file was settled when its `old` version was read.
    fn was_settled(&self, old: &Entry) -> bool {
        !u64::try_from(old.mtime_ns / 1_000_000)
            .is_ok_and(|ms| self.record.unsettled_ms.iter().any(|span| span.contains(&ms)))
    }

    fn is_in_cloud(&self, found: &WalkEntry) -> bool {
        self.backup.source.filter.disks.kind_containing(&found.path) == Some(DiskKind::Cloud)
    }

    /// Returns whether comparing the whole file would download it from a cloud, or would hash large holes.
    fn is_costly(&self, found: &WalkEntry) -> bool {
        self.is_in_cloud(found) || found.size().saturating_sub(allocated_len(&found.metadata)) > HOLES_LIMIT
    }

    /// Returns what the metadata reveals about writes since the `old` version was stored.
    fn write_trace(&self, found: &WalkEntry, old: &Entry) -> WriteEvidence {
        // A program that preserves the modification time may have written since the walk examined the file.
        let is_untouched = attributes_if_unchanged(old, found).is_some()
            && lstat(found.read_path()).is_ok_and(|now| ctime_and_inode(&now) == ctime_and_inode(&found.metadata));
        let old_owner = Attributes::of(old).ok().and_then(|attributes| attributes.owner);
        let has_new_owner = old_owner.is_some() && old_owner != found.metadata.owner();
        if has_new_owner || old.mode != found.metadata.mode() & 0o7777 {
            WriteEvidence::Unknown
        } else if !is_untouched || !self.was_settled(old) {
            WriteEvidence::Likely
        } else if simulated::has_reliable_ctime(found.read_path())
            .unwrap_or_else(|| has_reliable_ctime(found.read_path()))
            && !self.is_costly(found)
        {
            WriteEvidence::RuledOut
        } else {
            WriteEvidence::Unknown
        }
    }

    /// Downloads the first chunk that differs, and classifies the difference.
    async fn download_and_classify(
        &self,
        parent: &Reader,
        found: &WalkEntry,
        old: &Entry,
        offset: u64,
        local: &[u8],
    ) -> RecheckResult {
        match StoredChunk::read(parent, old, offset, local.len()).await {
            Ok(stored) => Self::classify_chunk(self.write_trace(found, old), found, old, &stored, local),
            // The stored chunk may only be on offline nodes. The file remains a suspect.
            Err(error) if !is_loss(&error) && self.is_skipped_as_unchanged(found, old) => RecheckResult::Inconclusive,
            Err(_) => RecheckResult::Altered,
        }
    }

    /// Classifies the difference between a `stored` chunk of the `old` version and the `local` bytes.
    fn classify_chunk(
        trace: WriteEvidence,
        found: &WalkEntry,
        old: &Entry,
        stored: &StoredChunk,
        local: &[u8],
    ) -> RecheckResult {
        // The stored version is marked as altered, so it may be the damaged one, and the user may have put the intact
        // one back.
        if trace != WriteEvidence::RuledOut && Provenance::of(old).altered_ns == Some(old.mtime_ns) {
            return RecheckResult::Altered;
        }
        classify_difference(trace, stored.looks_like_damage(local), &found.key)
    }

    fn round(&mut self, is_likely: bool) -> &mut RecheckRound {
        if is_likely { &mut self.record.likely } else { &mut self.record.others }
    }

    /// Compares a file if its round has reached it and has time left.
    async fn compare_if_due(&mut self, parent: &Reader, found: &WalkEntry, old: &Entry) -> Option<ChunkComparison> {
        // File systems that renumber their inodes at each mount, such as FAT, have no usable change time either.
        let hides_writes =
            *self.hides_writes.entry(found.metadata.dev()).or_insert_with(|| renumbers(found.read_path()));
        let is_likely = hides_writes && !is_precious(path::name(&found.key));
        let from = self.round(is_likely).due(&found.key)?;
        if self.is_in_cloud(found) {
            return None;
        }
        let started_at = Instant::now();
        let time_left = self.round(is_likely).time_left;
        let compared = Box::pin(self.compare(parent, found, old, from, time_left)).await;
        let offset = if let Some(ChunkComparison::SameUntil(end)) = compared { end } else { old.size };
        let round = self.round(is_likely);
        round.time_left = time_left.saturating_sub(started_at.elapsed());
        round.next = Some(RoundPosition { key: found.key.clone(), offset });
        compared
    }

    /// Compares the chunk at the offset `from`, and the following ones for up to `time`. So `Duration::ZERO` compares
    /// one chunk, and `Duration::MAX` the rest of the file. Returns `None` if either side cannot be read now.
    async fn compare(
        &self,
        parent: &Reader,
        found: &WalkEntry,
        old: &Entry,
        from: u64,
        time: Duration,
    ) -> Option<ChunkComparison> {
        let started_at = Instant::now();
        let mut file = open(found.read_path()).ok()?;
        let mut offset = from.min(old.size);
        let mut pieces = FileParts::new(old, offset..old.size);
        let mut local = Vec::new();
        while let Some(piece) = pieces.next(parent, parent.keys()).await.ok()? {
            match &piece {
                FilePart::Inline(bytes) => local.resize(bytes.len(), 0),
                FilePart::Chunk { chunk, from, .. } => {
                    // Go back to the start of the chunk, since only whole chunks can be hashed.
                    offset = offset.checked_sub(*from as u64)?;
                    local.resize(usize::try_from(chunk.size).ok().filter(|len| *len <= CHUNK_MAX)?, 0);
                }
            }
            if let Err(error) = file.seek_to(offset).and_then(|()| file.read_exact(&mut local)) {
                return is_bad_sector(&error).then_some(ChunkComparison::BadSector(offset));
            }
            let is_same = match &piece {
                FilePart::Inline(bytes) => *bytes == local,
                FilePart::Chunk { chunk, .. } => chunk.id == seal::chunk_id(parent.keys(), &local),
            };
            if !is_same {
                return Some(ChunkComparison::Differs { offset, local });
            }
            offset += local.len() as u64;
            if started_at.elapsed() >= time || self.backup.stop.load(Ordering::Relaxed) {
                break;
            }
            tokio::task::yield_now().await;
        }
        Some(ChunkComparison::SameUntil(offset))
    }
}

fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(BAD_SECTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_resumes_where_its_time_ran_out_and_then_waits_for_its_interval() {
        let mut round = RecheckRound::default();
        round.begin_slice(ROUND_INTERVAL_MS, ROUND_INTERVAL_MS);
        assert_eq!(round.due(b"a"), Some(0));
        round.next = Some(RoundPosition { key: b"b".into(), offset: 7 });
        round.time_left = Duration::ZERO;
        assert_eq!(round.due(b"c"), None);
        round.end_slice(true);
        for is_complete in [false, true] {
            round.begin_slice(ROUND_INTERVAL_MS, ROUND_INTERVAL_MS + SLICE_INTERVAL_MS);
            assert_eq!([b"a", b"b", b"c"].map(|key| round.due(key)), [None, Some(7), Some(0)]);
            round.end_slice(is_complete);
        }
        for (early_ms, due) in [(1, None), (0, Some(0))] {
            round.begin_slice(ROUND_INTERVAL_MS, 2 * ROUND_INTERVAL_MS - early_ms);
            assert_eq!(round.due(b"a"), due);
        }
    }
}
