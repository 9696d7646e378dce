//! The *staging* keeps a mount's changes on the local disk until they are committed to the cluster.
//!
//! It is a write-ahead log. Every operation is one *frame* of the *journal*, so after a crash the staging shows a
//! consistent point in time. The journal consists of *segment* files. A *position* is a byte offset in the journal, and
//! also serves as a logical clock. A *checkpoint* writes the pending changes to the file `state`, and deletes the
//! segments that no change refers to.
//!
//! A change applies to a *key*, a path in the vault. It removes the key or *puts* a *draft* there: a stored entry plus
//! the ranges written over it. The *base* is the vault's committed state that the changes were made on. An *unfinished*
//! file is new or truncated and still open for writing, and commits do not publish it yet.
//!
//! An upload *freezes* a copy of the changes, commits them, and then *settles* the staging, which drops what was
//! committed. A change that the commit has left out is *held*, and stays staged.
//!
//! Nothing here needs a secret key or the network. Slow disk work is returned as a closure (a *job*), so that the
//! caller can run it without holding the file system's lock.

mod changes;
mod disk;
mod draft;
mod folder_move;
mod format;
mod groups;
mod journal;
mod moves;
mod sent;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use potluck_proto::encoding::DecodeError;
use potluck_proto::sync::Mutex;
use serde::{Deserialize, Serialize};

pub(super) use self::changes::StagedChange;
use self::changes::{ChangeSet, JournalRecord};
use self::disk::{Disk, LockedFolder};
pub(super) use self::draft::{ContentVersion, Draft, DraftMetadata, DraftOrigin, RangeUpdate};
pub(super) use self::folder_move::FolderMove;
use self::format::SentVersions;
pub(super) use self::journal::JournalData;
use self::journal::{Journal, POSITION_LIMIT};
use self::moves::MoveAttempts;
pub(super) use self::sent::unpublished_key;
use crate::file_group::FileGroup;
use crate::human;
use crate::local::home::is_full;
use crate::vault::path;

/// The file with the last checkpoint.
const STATE: &str = "state";
/// The file with the content versions that commits have sent while their outcome is not yet recorded.
const SENT: &str = "sent";

/// An empty file `POSITION.done` replaces a `state` file without changes, if the disk is too full to write one.
const DONE_SUFFIX: &str = ".done";

/// The number of segments in a full staging. Each is an open file, and space is freed one segment at a time.
const SEGMENTS: u64 = 64;

/// Programs wait for the upload once the changes use this many bytes of memory: about 180,000 files.
const MEMORY_LIMIT: usize = 128 << 20;

/// Bytes of the disk that writes leave free. An upload needs some space before it frees any.
const DISK_RESERVE: u64 = 32 << 20;

/// The limits of a `SmallSave`.
const SMALL_SAVE_MAX_BYTES: u64 = 1 << 20;
const SMALL_SAVE_MAX_CHANGES: usize = 1000;

/// The maximum number of paths that `PendingChanges` lists.
const PATHS_SHOWN: usize = 100;

/// Why a staging folder cannot be used. Its files stay as they are.
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    /// Another process has locked it.
    #[error("another process uses the staging folder {}: end that mount or upload first", .0.display())]
    Busy(PathBuf),
    /// Its files are corrupt.
    #[error(
        "the staging folder {} cannot be read ({why}). It may hold changes that the vault lacks: keep it, and move it \
         elsewhere to mount again",
        path.display()
    )]
    Damaged {
        /// The folder.
        path: PathBuf,
        /// What is wrong.
        why: DecodeError,
    },
    /// The disk failed or is full.
    #[error("the staging folder {}: {error}. The changes in it are kept", path.display())]
    Io {
        /// The folder.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
}

/// A summary of the changes that are staged but not yet committed, for `potluck mount --status`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChanges {
    /// The number of changed paths.
    pub changes: u64,
    /// Bytes that were written to them.
    pub bytes: u64,
    /// When the oldest change was made, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// The first 100 changed paths.
    pub paths: Vec<PendingPath>,
    /// The first new or truncated files that are still open, and the file groups that they hold back.
    #[serde(default)]
    pub open_files: Vec<String>,
    /// An upload is running.
    pub uploading: bool,
    /// An estimate of how many of the bytes the running upload has sent.
    pub uploaded: u64,
    /// Why the last upload failed.
    pub why: Option<String>,
}

/// One path with a staged change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingPath {
    /// Its name in the vault, safe to print.
    pub path: String,
    /// Bytes that were written to it.
    pub bytes: u64,
    /// When the change was staged, in milliseconds since 1970.
    pub since_ms: u64,
    /// The change is a removal.
    pub removed: bool,
}

/// A change to one draft.
pub(super) enum DraftEdit<'a> {
    SetMetadata(DraftMetadata),
    Write(RangeUpdate, &'a [u8]),
    Zero(RangeUpdate),
    /// A truncation that begins an unfinished file.
    Replace(RangeUpdate),
}

impl<'a> DraftEdit<'a> {
    fn split(self) -> (JournalRecord, &'a [u8]) {
        match self {
            Self::SetMetadata(metadata) => (JournalRecord::SetMetadata(metadata), &[]),
            Self::Write(fill, bytes) => (JournalRecord::Write(fill), bytes),
            Self::Zero(fill) | Self::Replace(fill) => (JournalRecord::Zero(fill), &[]),
        }
    }
}

/// A request to stage a draft at a key, or the key's removal if there is no draft.
#[derive(Clone)]
pub(super) struct StagedPut {
    pub(super) key: Bytes,
    /// The version that the mount has shown at this key until now.
    pub(super) previous_version: Option<ContentVersion>,
    pub(super) draft: Option<Arc<Draft>>,
    /// See [`StagedChange::unfinished`].
    pub(super) unfinished: Option<Arc<Draft>>,
}

impl StagedPut {
    /// Creates a put without an unfinished file.
    pub(super) fn new(key: Bytes, previous_version: Option<ContentVersion>, draft: Option<Arc<Draft>>) -> Self {
        Self { key, previous_version, draft, unfinished: None }
    }
}

/// A copy of the staged changes at one journal position, which one commit uploads.
pub(super) struct FrozenChanges {
    pub(super) changes: BTreeMap<Bytes, StagedChange>,
    pub(super) moves: Vec<FolderMove>,
    pub(super) position: u64,
    time_ms: u64,
    sent: SentVersions,
}

/// Which changes an upload includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UploadScope {
    /// All changes that can be stored completely.
    All,
    /// Also the files whose stored parts are lost, with zeros in their place.
    AcceptLoss,
    /// Only those that store no data, such as removals.
    NoData,
}

/// The result of committing frozen changes.
#[derive(Default)]
pub(super) struct CommitOutcome {
    /// The version that the commit gave each key.
    pub(super) versions: BTreeMap<Bytes, Option<ContentVersion>>,
    /// The drafts as the vault now stores them, by their IDs in the staging.
    pub(super) drafts: HashMap<u64, Arc<Draft>>,
    /// The keys whose changes the commit has left out.
    pub(super) held: BTreeSet<Bytes>,
    /// The file groups whose changes were dropped in favour of another device's.
    pub(super) yielded: BTreeSet<FileGroup>,
    /// The keys in those groups that the view keeps showing, because their database is open.
    pub(super) retained: BTreeSet<Bytes>,
    /// The keys of this staging's unpublished uploads that the vault has now.
    pub(super) unpublished: BTreeSet<Bytes>,
}

impl CommitOutcome {
    /// Updates the keys for a folder move that was staged during the commit.
    pub(super) fn follow(&mut self, folder_move: &FolderMove) {
        folder_move.rekey(&mut self.versions);
        folder_move.rekey_set(&mut self.held);
        self.yielded = self.yielded.iter().map(|group| folder_move.moved_group(group)).collect();
    }
}

/// State that the staging shares with its checkpoint jobs.
#[derive(Default)]
struct Checkpoints {
    /// The position of the last checkpoint that this process has written, or 0.
    position: AtomicU64,
    lock: Mutex<()>,
}

/// The staged changes just before a new file grew large. They can be committed first, so that a saved document does
/// not wait for the upload of a large copy that started after it.
struct SmallSave {
    changes: BTreeMap<Bytes, StagedChange>,
    position: u64,
    /// The key of the growing file. `changes` has only its first part.
    growing: Bytes,
}

/// An open and locked staging folder.
pub struct Staging {
    pub(super) folder: PathBuf,
    journal: Journal,
    changes: ChangeSet,
    sent: SentVersions,
    move_attempts: MoveAttempts,
    /// Changes were frozen, or recovered from the disk, and no commit has settled them since.
    has_unsettled_commit: bool,
    /// The memory used by the changes that the last commit has held back.
    held_memory: usize,
    /// Whether the journal records the current base. If not, the next frame does.
    has_base_record: bool,
    /// Cleared by every commit.
    small_save: Option<SmallSave>,
    /// The maximum size in bytes.
    limit: u64,
    /// The bytes at the journal's end that recovery could not replay.
    torn: u64,
    checkpoints: Arc<Checkpoints>,
    /// The journal has a gap before this position, at which a replay would stop. No frame may be written until a
    /// checkpoint has passed the gap.
    gap_end: u64,
}

/// Returns the names of the `.done` files, by their positions.
fn done_files(disk: &dyn Disk) -> io::Result<BTreeMap<u64, String>> {
    let position =
        |name: &str| u64::from_str_radix(name.strip_suffix(DONE_SUFFIX)?, 16).ok().filter(|at| *at < POSITION_LIMIT);
    Ok(disk.names()?.into_iter().filter_map(|name| Some((position(&name)?, name))).collect())
}

impl Staging {
    /// Creates or recovers a staging folder, and locks it. Blocks on disk I/O.
    pub fn open(path: &Path) -> Result<Self, StagingError> {
        let locked = LockedFolder::take(path).map_err(|error| StagingError::Io { path: path.into(), error })?;
        Self::recover(Arc::new(locked.ok_or_else(|| StagingError::Busy(path.into()))?), path)
    }

    /// Loads the last checkpoint and replays the journal from there.
    fn recover(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, StagingError> {
        let failed = |error| StagingError::Io { path: path.into(), error };
        let damaged = |why| StagingError::Damaged { path: path.into(), why };
        let mut journal = Journal::open(disk.clone(), u64::MAX).map_err(failed)?;
        let state = disk.read(STATE).map_err(failed)?;
        let state_position = state.as_deref().map(format::position_of_state).transpose().map_err(damaged)?;
        // A `.done` file overrides the `state` file unless it is older.
        let done =
            done_files(&*disk).map_err(failed)?.into_keys().next_back().filter(|done| Some(*done) >= state_position);
        let (mut position, mut changes) = match (done, state) {
            (Some(done), _) => (done, ChangeSet::default()),
            (None, Some(bytes)) => format::decode_state(&bytes, &journal).map_err(damaged)?,
            (None, None) if journal.bytes == 0 => (0, ChangeSet::default()),
            (None, None) => return Err(damaged(DecodeError::Invalid { field: "the file 'state'", why: "missing" })),
        };

        while let Some(frame) = journal.frame(position).map_err(failed)? {
            format::replay(&frame, position, &journal, &mut changes).map_err(damaged)?;
            position = frame.end;
        }

        let sent = disk.read(SENT).map_err(failed)?.map(|bytes| format::decode_sent(&bytes));
        let (keys_at, mut sent) = sent.transpose().map_err(damaged)?.unwrap_or_default();
        let move_attempts = MoveAttempts::read(&*disk).map_err(failed)?;
        let torn = journal.end.saturating_sub(position);
        journal.preserve_tail(position).map_err(failed)?;
        // Continue after every position that a commit has seen, so that no position is used twice.
        let frozen_positions = sent.values().flatten().map(|(_, frozen)| *frozen).chain(move_attempts.last_position());
        journal.resume_after(frozen_positions.fold(position, u64::max));
        // If damage has truncated the journal, forget the versions that were sent after its new end. They are newer
        // than the staged changes, so the next commit must treat them as another device's and not overwrite them.
        sent.retain(|_, versions| {
            versions.retain(|(_, frozen)| *frozen <= position);
            !versions.is_empty()
        });

        let mut staging = Self {
            folder: path.into(),
            gap_end: journal.end,
            has_unsettled_commit: !changes.by_key.is_empty(),
            journal,
            changes,
            sent,
            move_attempts,
            held_memory: 0,
            has_base_record: false,
            small_save: None,
            limit: u64::MAX,
            torn,
            checkpoints: Arc::default(),
        };
        staging.rekey_sent(keys_at);
        match staging.checkpoint_after_gap() {
            Err(error) if !is_full(&error) => Err(failed(error)),
            _ => Ok(staging),
        }
    }

    /// Writes a checkpoint if the journal has a gap that no checkpoint has passed yet.
    fn checkpoint_after_gap(&mut self) -> io::Result<()> {
        if self.checkpoints.position.load(Ordering::Acquire) < self.gap_end {
            let freed = self.checkpoint()()?;
            self.release(freed);
        }
        Ok(())
    }

    /// Returns how many bytes at the journal's end were incomplete after a crash, and were not replayed.
    #[must_use]
    pub fn torn(&self) -> u64 {
        self.torn
    }

    /// Summarizes the staged changes.
    #[must_use]
    pub fn pending_changes(&self) -> PendingChanges {
        let paths = self.changes().iter().take(PATHS_SHOWN).map(|(key, change)| PendingPath {
            path: human::name(key),
            bytes: change.bytes(),
            since_ms: change.since_ms,
            removed: change.visible_draft().is_none(),
        });
        PendingChanges {
            changes: self.changes().len() as u64,
            bytes: self.bytes(),
            since_ms: self.changes.since_ms,
            open_files: self.held_back().iter().take(PATHS_SHOWN).map(|key| human::name(key)).collect(),
            paths: paths.collect(),
            ..PendingChanges::default()
        }
    }

    /// Sets the maximum size in bytes.
    pub(super) fn set_limit(&mut self, bytes: u64) {
        self.limit = bytes;
        self.journal.segment_len = bytes / SEGMENTS;
    }

    pub(super) fn changes(&self) -> &BTreeMap<Bytes, StagedChange> {
        &self.changes.by_key
    }

    /// Returns the heads of the state that the changes were made on, if there are changes and the heads are known.
    pub(super) fn base(&self) -> Option<&Bytes> {
        self.changes.base_in_use()
    }

    /// Sets the heads of the state that further changes are made on.
    pub(super) fn set_base(&mut self, heads: Bytes) {
        self.has_base_record &= self.changes.base.as_ref() == Some(&heads);
        self.changes.base = Some(heads);
    }

    /// Returns the number of staged bytes of file content.
    pub(super) fn bytes(&self) -> u64 {
        self.changes.bytes
    }

    /// Returns the end of the journal, which grows with every operation.
    pub(super) fn position(&self) -> u64 {
        self.journal.end
    }

    /// Returns the bytes in use, and the maximum that the configured limit and the disk allow.
    pub(super) fn usage(&self) -> io::Result<(u64, u64)> {
        let used = self.journal.bytes;
        let on_disk = self.journal.disk.free()?.saturating_add(used).saturating_sub(DISK_RESERVE);
        // Changes without data take no disk space after a checkpoint. To bound them too, their memory above
        // `MEMORY_LIMIT` counts against the limit.
        let for_changes = self.changes.memory.saturating_sub(MEMORY_LIMIT) as u64;
        Ok((used, self.limit.saturating_sub(for_changes).min(on_disk)))
    }

    /// Whether the changes that an upload could commit have reached `MEMORY_LIMIT`.
    pub(super) fn is_over_memory_limit(&self) -> bool {
        self.changes.memory >= self.held_memory + MEMORY_LIMIT
    }

    /// Whether a file or folder is staged at a key or, for a folder's key, below it.
    pub(super) fn has_draft_at_or_below(&self, key: &Bytes) -> bool {
        if key.ends_with(b"/") {
            self.changes.visible.range(path::range_of(key)).next().is_some()
        } else {
            self.changes.visible.contains(key)
        }
    }

    /// Returns the keys of the unfinished files: new or truncated files that are still open for writing.
    pub(super) fn unfinished(&self) -> &BTreeSet<Bytes> {
        &self.changes.unfinished
    }

    /// Returns the unfinished files that have no previous version and were created before `time_ms`.
    pub(super) fn new_files_unfinished_since(&self, time_ms: u64) -> Vec<Bytes> {
        let is_due = |change: &StagedChange| !change.has_previous_version() && change.since_ms < time_ms;
        self.unfinished().iter().filter(|key| self.changes().get(*key).is_some_and(is_due)).cloned().collect()
    }

    /// Lets the next commit publish the unfinished file at `key`, if any. This takes effect even if an error is
    /// returned.
    pub(super) fn finish(&mut self, key: Bytes) -> io::Result<()> {
        if !self.unfinished().contains(&key) {
            return Ok(());
        }
        self.append_regardless(vec![(key, JournalRecord::Finish)])
    }

    /// Ends the current segment, so that later writes do not keep it on the disk.
    pub(super) fn end_segment(&mut self) {
        self.journal.end_segment_from(0);
    }

    /// Whether a checkpoint would free space.
    pub(super) fn has_garbage(&self) -> bool {
        self.journal.unused().next().is_some()
    }

    /// Stages all puts atomically.
    pub(super) fn put(&mut self, puts: Vec<StagedPut>, now_ms: u64) -> io::Result<()> {
        self.append(self.records_for_puts(puts, now_ms), &[])
    }

    /// Stages all puts, in memory only if the journal cannot be written.
    pub(super) fn put_regardless(&mut self, puts: Vec<StagedPut>, now_ms: u64) -> io::Result<()> {
        self.append_regardless(self.records_for_puts(puts, now_ms))
    }

    /// Edits `shown`, the draft that the mount shows at `key`. Stages the draft first if necessary.
    pub(super) fn edit(&mut self, key: Bytes, shown: Arc<Draft>, edit: DraftEdit<'_>, now_ms: u64) -> io::Result<()> {
        let mut puts = Vec::new();
        if matches!(edit, DraftEdit::Replace(_)) && !self.unfinished().contains(&key) {
            // Keep the old content as the draft that commits publish, and edit a copy. ID 0 makes the copy get a new
            // ID.
            let unfinished = Some(Arc::new(Draft { id: 0, ..Draft::clone(&shown) }));
            puts.push(StagedPut {
                key: key.clone(),
                previous_version: Some(shown.version),
                draft: Some(shown),
                unfinished,
            });
        } else if self.changes.visible.contains(&key) {
            // A second reference would make the edit copy the draft.
            drop(shown);
        } else {
            puts.push(StagedPut::new(key.clone(), Some(shown.version), Some(shown)));
        }
        let (record, bytes) = edit.split();
        // This write takes the staged bytes past `SMALL_SAVE_MAX_BYTES`.
        if (self.bytes()..self.bytes() + bytes.len() as u64).contains(&SMALL_SAVE_MAX_BYTES) {
            self.record_small_save(&key);
        }
        let mut records = self.records_for_puts(puts, now_ms);
        records.push((key, record));
        self.append(records, bytes)
    }

    /// Records the current changes as a small save. `growing` must be unfinished, or its first part would be published.
    fn record_small_save(&mut self, growing: &Bytes) {
        let changes = self.changes();
        let is_useful = self.unfinished().contains(growing)
            && changes.len() <= SMALL_SAVE_MAX_CHANGES
            && changes.keys().any(|key| key != growing && !key.ends_with(b"/"));
        let position = self.journal.end;
        self.small_save = is_useful.then(|| SmallSave { changes: changes.clone(), position, growing: growing.clone() });
    }

    /// Edits the draft of a file that was removed but is still open. The edit does not survive a crash.
    pub(super) fn edit_unnamed(&mut self, draft: &mut Draft, edit: DraftEdit<'_>) -> io::Result<()> {
        let (record, bytes) = edit.split();
        let frame_position = self.journal.end;
        record.edit(draft, frame_position, &self.journal.scratch(bytes)?);
        Ok(())
    }

    /// Converts puts into records, which must come first in the next frame.
    fn records_for_puts(&self, puts: Vec<StagedPut>, now_ms: u64) -> Vec<(Bytes, JournalRecord)> {
        let frame_position = self.journal.end;
        // IDs are journal positions. A frame has more bytes than drafts, so they are unique.
        let mut next_id = frame_position;
        let mut records = Vec::with_capacity(puts.len() + 1);
        for StagedPut { key, previous_version, mut draft, mut unfinished } in puts {
            let old = self.changes().get(&key);
            let since_ms = match &unfinished {
                Some(unfinished) => self.unfinished_since(unfinished),
                None => old.map(|old| old.since_ms),
            };
            for draft in draft.iter_mut().chain(&mut unfinished).filter(|draft| draft.id == 0) {
                Arc::make_mut(draft).id = next_id;
                next_id += 1;
            }
            let base_version = old.map_or(previous_version, |old| old.base_version);
            let since_ms = since_ms.unwrap_or(now_ms);
            records.push((
                key,
                JournalRecord::Set(StagedChange { base_version, draft, unfinished, since_ms, frame_position }),
            ));
        }
        records
    }

    /// Returns when an unfinished file was first staged, so that a rename preserves that time.
    fn unfinished_since(&self, file: &Draft) -> Option<u64> {
        if file.id == 0 {
            return None;
        }
        let mut unfinished = self.unfinished().iter().filter_map(|key| self.changes().get(key));
        unfinished
            .find(|change| change.visible_draft().is_some_and(|shown| shown.id == file.id))
            .map(|change| change.since_ms)
    }

    /// Applies records without data even if the journal cannot be written. The next checkpoint then persists them.
    fn append_regardless(&mut self, records: Vec<(Bytes, JournalRecord)>) -> io::Result<()> {
        self.append(records.clone(), &[]).inspect_err(|_| {
            let frame_position = self.journal.end;
            self.journal.resume_after(frame_position + records.len() as u64);
            self.gap_end = self.journal.end;
            for (key, record) in records {
                self.changes.apply(key, record, frame_position, None);
            }
        })
    }

    /// Writes one frame, and applies its records.
    fn append(&mut self, mut records: Vec<(Bytes, JournalRecord)>, bytes: &[u8]) -> io::Result<()> {
        self.checkpoint_after_gap()?;
        if !self.has_base_record {
            records.extend(self.changes.base.clone().map(|heads| (Bytes::new(), JournalRecord::Base(heads))));
        }
        let frame_position = self.journal.end;
        let data = self.journal.append(&format::encode_records(&records), bytes)?;
        self.has_base_record = true;
        let applied = records
            .into_iter()
            .try_for_each(|(key, record)| self.changes.apply(key, record, frame_position, Some(&data)));
        applied.ok_or_else(|| io::Error::other("an edit names a file that is not staged"))
    }

    /// Returns a job that makes all operations so far durable.
    pub(super) fn sync(&self) -> impl FnOnce() -> io::Result<()> + use<> {
        self.sync_without(&[])
    }

    /// Like `sync`, but skips the segments that begin at the positions `starts`.
    fn sync_without(&self, starts: &[u64]) -> impl FnOnce() -> io::Result<()> + use<> {
        let disk = self.journal.disk.clone();
        let segments = self.journal.segments_without(starts);
        move || segments.iter().try_for_each(|segment| segment.sync(&*disk))
    }

    /// Whether there is a small save, and the file after it has grown to at least `bytes`.
    pub(super) fn has_small_save_before(&self, bytes: u64) -> bool {
        let growing = self.small_save.as_ref().and_then(|save| self.changes().get(&save.growing));
        growing.is_some_and(|change| change.bytes() >= bytes)
    }

    /// Freezes only the changes of the `SmallSave`, or all changes if there is none.
    pub(super) fn freeze_small_save(&mut self, time_ms: u64) -> FrozenChanges {
        match self.small_save.take() {
            Some(SmallSave { changes, position, .. }) => self.frozen(changes, position, time_ms),
            None => self.freeze(time_ms),
        }
    }

    /// Freezes all changes for a commit.
    pub(super) fn freeze(&mut self, time_ms: u64) -> FrozenChanges {
        self.small_save = None;
        // Later writes should not keep much of the uploaded data on disk.
        self.journal.end_segment_from(self.journal.segment_len / 4);
        self.frozen(self.changes().clone(), self.journal.end, time_ms)
    }

    fn frozen(&mut self, changes: BTreeMap<Bytes, StagedChange>, position: u64, time_ms: u64) -> FrozenChanges {
        self.has_unsettled_commit = true;
        FrozenChanges { changes, moves: self.changes.moves.clone(), position, time_ms, sent: self.sent.clone() }
    }

    /// Drops the changes that were committed from `frozen`, and bases the remaining ones on the commit's result
    /// `landed`. Returns the dropped changes.
    pub(super) fn settle(&mut self, frozen: FrozenChanges, landed: &CommitOutcome) -> Vec<(Bytes, StagedChange)> {
        self.small_save = None;
        self.has_unsettled_commit = false;
        self.held_memory = 0;
        let mut done = Vec::new();
        let ChangeSet { by_key, base, mut moves, .. } = std::mem::take(&mut self.changes);
        moves.retain(|folder_move| folder_move.position >= frozen.position);
        self.changes = ChangeSet { base, moves, ..ChangeSet::default() };
        for (key, mut change) in by_key {
            if landed.held.contains(&key) {
                self.held_memory += change.memory();
            } else if !change.outlasts(&frozen) {
                done.push((key, change));
                continue;
            } else {
                change.base_version = landed.versions.get(&key).copied().unwrap_or(change.base_version);
                if change.unfinished.is_none() {
                    change.since_ms = change.since_ms.max(frozen.time_ms);
                }
            }
            for draft in change.draft.iter_mut().chain(&mut change.unfinished) {
                if let Some(stored) = landed.drafts.get(&draft.id) {
                    Arc::make_mut(draft).rebase(stored.origin.clone(), frozen.position);
                }
            }
            self.changes.insert(key, change);
        }
        self.settle_sent(&landed.held, &landed.unpublished);
        done
    }

    /// Returns a job that writes a checkpoint and deletes unused segments. Pass its result to [`Staging::release`].
    /// `record_sent` must not be called in between.
    pub(super) fn checkpoint(&mut self) -> impl FnOnce() -> io::Result<Vec<u64>> + use<> {
        let unused = self.journal.retire();
        // A checkpoint without changes omits the base.
        self.has_base_record &= !self.changes().is_empty();
        let sync = self.sync_without(&unused);
        let state = format::encode_state(self.journal.end, &self.changes);
        let disk = self.journal.disk.clone();
        let is_settled = self.sent.is_empty();
        let done = self.changes().is_empty().then(|| format!("{:016x}{DONE_SUFFIX}", self.journal.end));
        let checkpoints = self.checkpoints.clone();
        let position = self.journal.end;
        let sent = format::encode_sent(position, &self.sent);
        let attempts = self.move_attempts.retain_for(&self.changes.moves);
        let was_truncated = self.torn > 0;

        move || {
            let _guard = checkpoints.lock.lock();
            let recorded = checkpoints.position.load(Ordering::Acquire);
            // A checkpoint that closes a gap in the journal may have overtaken this one.
            if recorded > position {
                return Ok(Vec::new());
            }
            sync()?;
            if was_truncated && recorded == 0 {
                // The file `sent` may list versions that the truncated journal has lost, so rewrite it on the first
                // checkpoint.
                if is_settled {
                    disk.remove(SENT)?;
                    disk.sync()?;
                } else {
                    disk.replace(SENT, &sent)?;
                }
            }

            let mut obsolete: Vec<String> = done_files(&*disk)?.into_values().collect();
            match (disk.replace(STATE, &state), done) {
                // Space is only freed by deleting the segments, but an empty marker file needs none.
                (Err(error), Some(done)) if is_full(&error) => {
                    disk.replace(&done, &[])?;
                    obsolete.retain(|name| *name < done);
                }
                (replaced, _) => replaced?,
            }
            checkpoints.position.store(position, Ordering::Release);
            obsolete.extend(attempts);

            obsolete.extend(unused.iter().copied().map(journal::segment_name));
            if is_settled {
                obsolete.push(SENT.into());
            }
            obsolete.iter().try_for_each(|name| disk.remove(name))?;
            Ok(unused)
        }
    }

    /// Forgets the segments that a checkpoint has deleted. Dropping the result closes their files, which can be slow.
    pub(super) fn release(&mut self, freed: Vec<u64>) -> impl Sized + use<> {
        freed.into_iter().map(|start| self.journal.take(start)).collect::<Vec<_>>()
    }
}

#[cfg(test)]
mod tests;
