//! Compares files with their stored versions although their size and time have not changed.
//!
//! Some programs keep a file's time, some disks have no change time, and disks rot. Each day a scheduled backup reads a
//! slice of its unchanged files, and goes on there the next day. It hashes them, and downloads only what differs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Backup;
use super::stat::{if_unchanged, is_unmodified};
use crate::archive::local::open;
use crate::archive::walk::Found;
use crate::disks::DiskKind;
use crate::known_paths::is_precious;
use crate::os::metadata::renumbers;
use crate::os::{BAD_SECTOR, FileIdentity, FileMetadata, KNOWS_DISKS_WITHOUT_CTIME};
use crate::session::{Reader, StateFile, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::chunker::CHUNK_MAX;
use crate::vault::content::{Piece, Pieces};
use crate::vault::entry::{Entry, Kind};
use crate::vault::{path, seal};

/// What each of the two rounds may take of one backup.
const SLICE: Duration = Duration::from_secs(300);

/// The least time between two slices, and between the starts of two rounds of the files that are not likely to differ.
const SLICE_INTERVAL_MS: u64 = 20 * 3_600_000;
const ROUND_INTERVAL_MS: u64 = 30 * 86_400_000;

/// Most differing files that are remembered. The next round finds the others again.
const SUSPECTS: usize = 10_000;

/// So many bytes of compressed data have about 160 different values. Text and tags have fewer than `VARIED`.
const WINDOW: usize = 256;
const VARIED: usize = 130;

/// So many bytes at a file's start name its format. No tag editor changes them.
const MAGIC_LEN: u64 = 2;

/// What a file's bytes have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    /// Its metadata decides, as usual.
    Nothing,
    /// Only its metadata has changed.
    Same,
    Edited,
    Damaged,
}

/// A place in the files of a backup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Position {
    key: Vec<u8>,
    offset: u64,
}

/// One pass over a class of files, in the order of their keys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Round {
    begun_ms: u64,
    /// `None` once it has ended.
    next: Option<Position>,
    #[serde(skip)]
    time_left: Duration,
}

impl Round {
    fn begin_slice(&mut self, interval_ms: u64, now_ms: u64) {
        if self.next.is_none() && now_ms.abs_diff(self.begun_ms) >= interval_ms {
            *self = Self { begun_ms: now_ms, next: Some(Position::default()), ..Self::default() };
        }
        self.time_left = SLICE;
    }

    /// The offset from which a file is to be compared now.
    fn due(&self, key: &[u8]) -> Option<u64> {
        let next = self.next.as_ref().filter(|next| !self.time_left.is_zero() && *next.key <= *key)?;
        Some(if next.key == key { next.offset } else { 0 })
    }

    /// A walk that has reached its end with time to spare has ended the round.
    fn end_slice(&mut self, is_complete: bool) {
        let has_time = !std::mem::take(&mut self.time_left).is_zero();
        self.next.take_if(|_| is_complete && has_time);
    }
}

/// What a computer remembers between its backups. Losing it only begins the rounds anew.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct RecheckRecord {
    sliced_ms: Option<u64>,
    /// The files on disks without a change time, apart from photos, films and documents.
    likely: Round,
    others: Round,
    /// Each backup compares these keys at this offset, until they are as stored.
    suspects: BTreeMap<String, u64>,
}

impl StateFile for RecheckRecord {
    const NAME: &str = "rechecks.json";
    const IS_DECISION: bool = false;
}

/// How a comparison has ended. Offsets are those of a stored chunk.
enum Compared {
    SameUntil(u64),
    Differs { offset: u64, local: Vec<u8> },
    BadSector(u64),
}

pub(super) struct Rechecks<'a> {
    backup: &'a Backup<'a>,
    saved: RecheckRecord,
    record: RecheckRecord,
    /// By device: whether a write may leave no trace in the metadata.
    hides_writes: BTreeMap<u64, bool>,
}

impl<'a> Rechecks<'a> {
    pub(super) fn of(backup: &'a Backup<'a>) -> Self {
        let saved: RecheckRecord = backup.session.folder().read_state().unwrap_or_default();
        let mut record = saved.clone();
        let now_ms = backup.session.now_ms();
        if backup.setup.is_some() && saved.sliced_ms.is_none_or(|ms| now_ms.abs_diff(ms) >= SLICE_INTERVAL_MS) {
            match record.sliced_ms.replace(now_ms) {
                // A first backup reads everything anyway.
                None => record.others.begun_ms = now_ms,
                Some(_) => {
                    record.likely.begin_slice(0, now_ms);
                    record.others.begin_slice(ROUND_INTERVAL_MS, now_ms);
                }
            }
        }
        Self { backup, saved, record, hides_writes: BTreeMap::new() }
    }

    pub(super) fn save(&mut self, is_complete: bool) {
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
    pub(super) async fn examine(&mut self, parent: &Reader, found: &Found, old: &Entry) -> Finding {
        let is_scheduled = self.backup.setup.is_some();
        if self.backup.options.reread || found.size() == 0 || (!is_scheduled && self.record.suspects.is_empty()) {
            return Finding::Nothing;
        }
        let name = String::from_utf8_lossy(&found.key);
        let suspect = self.record.suspects.remove(&*name);
        let looks_same =
            old.kind == Kind::File && old.size == found.size() && old.mtime_ns == found.metadata.mtime_ns();
        if !looks_same || Attributes::doubt(old).is_some() {
            return Finding::Nothing;
        }
        let is_untouched = if_unchanged(old, found).is_some();
        let is_precious = || is_precious(path::name(&found.key));
        let hides_writes = *self.hides_writes.entry(found.metadata.dev()).or_insert_with(|| renumbers(found.place()));
        let compared = match suspect {
            Some(offset) if is_untouched => Box::pin(self.compare(parent, found, old, offset, Duration::ZERO)).await,
            None if is_untouched => self.compare_if_due(parent, found, old, hides_writes && !is_precious()).await,
            // A `chmod` must not let rotten bytes in. The backup would have read this file anyway.
            _ if (is_scheduled || suspect.is_some()) && is_precious() => {
                Box::pin(self.compare(parent, found, old, 0, Duration::MAX)).await
            }
            _ => return Finding::Nothing,
        };
        let (offset, finding) = match (compared, suspect) {
            (Some(_), _) if !is_unmodified(found.place(), &found.metadata) => return Finding::Nothing,
            (Some(Compared::SameUntil(end)), _) if end == old.size && !is_untouched => return Finding::Same,
            (Some(Compared::SameUntil(_)), _) | (None, None) => return Finding::Nothing,
            (None, Some(offset)) => (offset, Finding::Nothing),
            (Some(Compared::BadSector(offset)), _) => (offset, Finding::Damaged),
            (Some(Compared::Differs { offset, .. }), _) if !is_precious() => (offset, Finding::Edited),
            // No program can write there without a new change time.
            (Some(Compared::Differs { offset, .. }), _)
                if is_untouched && !hides_writes && KNOWS_DISKS_WITHOUT_CTIME =>
            {
                (offset, Finding::Damaged)
            }
            (Some(Compared::Differs { offset, local }), _) => {
                (offset, Box::pin(judge(parent, old, offset, &local)).await)
            }
        };
        if self.record.suspects.len() < SUSPECTS {
            self.record.suspects.insert(name.into(), offset);
        }
        finding
    }

    fn round(&mut self, is_likely: bool) -> &mut Round {
        if is_likely { &mut self.record.likely } else { &mut self.record.others }
    }

    async fn compare_if_due(
        &mut self,
        parent: &Reader,
        found: &Found,
        old: &Entry,
        is_likely: bool,
    ) -> Option<Compared> {
        let from = self.round(is_likely).due(&found.key)?;
        if self.backup.source.filter.disks.kind_around(&found.path) == Some(DiskKind::Cloud) {
            return None;
        }
        let begun = Instant::now();
        let time_left = self.round(is_likely).time_left;
        let compared = Box::pin(self.compare(parent, found, old, from, time_left)).await;
        let offset = if let Some(Compared::SameUntil(end)) = compared { end } else { old.size };
        let round = self.round(is_likely);
        round.time_left = time_left.saturating_sub(begun.elapsed());
        round.next = Some(Position { key: found.key.clone(), offset });
        compared
    }

    /// Compares the chunk at an offset, and the next ones for so much `time`. `None` if either side cannot be read now.
    async fn compare(
        &self,
        parent: &Reader,
        found: &Found,
        old: &Entry,
        from: u64,
        time: Duration,
    ) -> Option<Compared> {
        let begun = Instant::now();
        let mut file = open(found.place()).ok()?;
        let mut offset = from.min(old.size);
        let mut pieces = Pieces::new(old, offset..old.size);
        let mut local = Vec::new();
        while let Some(piece) = pieces.next(parent, parent.keys()).await.ok()? {
            match &piece {
                Piece::Inline(bytes) => local.resize(bytes.len(), 0),
                Piece::Chunk { chunk, from, .. } => {
                    offset = offset.checked_sub(*from as u64)?;
                    local.resize(usize::try_from(chunk.size).ok().filter(|len| *len <= CHUNK_MAX)?, 0);
                }
            }
            if let Err(error) = file.seek_to(offset).and_then(|()| file.read_exact(&mut local)) {
                return is_bad_sector(&error).then_some(Compared::BadSector(offset));
            }
            let is_same = match &piece {
                Piece::Inline(bytes) => *bytes == local,
                Piece::Chunk { chunk, .. } => chunk.id == seal::chunk_id(parent.keys(), &local),
            };
            if !is_same {
                return Some(Compared::Differs { offset, local });
            }
            offset += local.len() as u64;
            if begun.elapsed() >= time || self.backup.stop.load(Ordering::Relaxed) {
                break;
            }
            tokio::task::yield_now().await;
        }
        Some(Compared::SameUntil(offset))
    }
}

fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(BAD_SECTOR)
}

/// Judges the first chunk that differs. While the stored one is only out of reach, it stays.
async fn judge(parent: &Reader, old: &Entry, offset: u64, local: &[u8]) -> Finding {
    let start = offset.saturating_sub(WINDOW as u64);
    let before = (offset - start) as usize;
    let stored = match parent.open(old.clone()).read_at(start, before + local.len() + WINDOW).await {
        Ok(stored) => stored,
        Err(error) => return if is_loss(&error) { Finding::Edited } else { Finding::Damaged },
    };
    let first = stored.iter().skip(before).zip(local).position(|(old, new)| old != new);
    match first {
        Some(at) if offset + (at as u64) < MAGIC_LEN || is_amid_compressed_data(&stored, before + at) => {
            Finding::Damaged
        }
        _ => Finding::Edited,
    }
}

/// A tag editor changes text, numbers and padding, and leaves the picture alone.
fn is_amid_compressed_data(bytes: &[u8], at: usize) -> bool {
    let (before, after) = bytes.split_at(at);
    let sides = [&before[at.saturating_sub(WINDOW)..], &after[..WINDOW.min(after.len())]];
    sides.into_iter().all(|side| BTreeSet::from_iter(side).len() >= VARIED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_goes_on_where_its_time_ran_out_and_then_rests() {
        let mut round = Round::default();
        round.begin_slice(ROUND_INTERVAL_MS, ROUND_INTERVAL_MS);
        assert_eq!(round.due(b"a"), Some(0));
        round.next = Some(Position { key: b"b".into(), offset: 7 });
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

    #[test]
    fn a_tag_is_no_compressed_data_even_right_beside_the_picture() {
        let mut picture = [0; 4000];
        blake3::Hasher::new().finalize_xof().fill(&mut picture);
        let file = [&picture[..], &b"<xmp:Rating>3</xmp:Rating>".repeat(10), &picture].concat();
        assert!((WINDOW..4000 - WINDOW).all(|at| is_amid_compressed_data(&file, at)));
        assert!(!(4000..4260).any(|at| is_amid_compressed_data(&file, at)));
    }
}
