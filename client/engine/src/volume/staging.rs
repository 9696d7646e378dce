//! The staging keeps a mount's changes on the local disk until the cluster has them.
//!
//! Every operation is one frame of the journal, so a crash leaves the folder as it was at one moment. A checkpoint
//! writes down the changes that still wait, and frees the rest of the journal. Nothing here needs a key or a network.
//! Syncs are handed back as jobs, which the caller runs outside its lock.

mod changes;
mod disk;
mod draft;
mod format;
mod groups;
mod journal;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use potluck_proto::encoding::DecodeError;
use serde::{Deserialize, Serialize};

pub(super) use self::changes::Change;
use self::changes::{Changes, Record};
use self::disk::{Disk, Locked};
pub(super) use self::draft::{Draft, Fill, Metadata, Origin, Version};
use self::format::Sent;
pub(super) use self::journal::Data;
use self::journal::{Journal, POSITION_LIMIT};
use crate::file_group::FileGroup;
use crate::human;
use crate::session::home::is_full;

const STATE: &str = "state";
const SENT: &str = "sent";

/// An empty file with this ending stands in for a `state` without changes, for which the disk had no room.
const DONE: &str = ".done";

/// Segments in a full staging. Each is an open file, and space is freed a segment at a time.
const SEGMENTS: u64 = 64;

/// Most memory for the changes, in bytes: about 180,000 files.
const MEMORY_LIMIT: usize = 128 << 20;

/// Bytes of the disk that writes leave free. An upload needs some room before it frees any.
const DISK_RESERVE: u64 = 32 << 20;

/// Up to so many staged bytes are a small save, if there are no more changes than these.
const SMALL_SAVE: (u64, usize) = (1 << 20, 1000);

/// Most paths in a [`Waiting`].
const PATHS_SHOWN: usize = 100;

/// Why a staging folder cannot be used. Its files stay as they are.
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    /// Another process has locked it.
    #[error("another process uses the staging folder {}: end that mount or upload first", .0.display())]
    Busy(PathBuf),
    /// Its files make no sense.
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

/// What the cluster does not have yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// Paths that changed.
    pub changes: u64,
    /// Bytes that were written to them.
    pub bytes: u64,
    /// When the oldest change was made, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// The first of the paths.
    pub paths: Vec<WaitingPath>,
    /// An upload is running.
    pub uploading: bool,
    /// About how many of the bytes this upload has sent.
    pub uploaded: u64,
    /// Why the last upload failed.
    pub why: Option<String>,
}

/// One path that waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingPath {
    /// Its name in the vault, safe to print.
    pub path: String,
    /// Bytes that were written to it.
    pub bytes: u64,
    /// When it began to wait, in milliseconds since 1970.
    pub since_ms: u64,
    /// It is to be removed.
    pub removed: bool,
}

/// A change to one draft.
pub(super) enum Edit<'a> {
    Describe(Metadata),
    Write(Fill, &'a [u8]),
    Zero(Fill),
}

impl<'a> Edit<'a> {
    fn split(self) -> (Record, &'a [u8]) {
        match self {
            Self::Describe(metadata) => (Record::Describe(metadata), &[]),
            Self::Write(fill, bytes) => (Record::Write(fill), bytes),
            Self::Zero(fill) => (Record::Zero(fill), &[]),
        }
    }
}

/// A key gets another draft, or none.
#[derive(Clone)]
pub(super) struct Put {
    pub(super) key: Bytes,
    /// What the mount showed there until now.
    pub(super) shown: Option<Version>,
    pub(super) draft: Option<Arc<Draft>>,
}

/// The changes at one moment, for one commit.
pub(super) struct Frozen {
    pub(super) changes: BTreeMap<Bytes, Change>,
    pub(super) position: u64,
    time_ms: u64,
    sent: Sent,
}

impl Frozen {
    /// Whether an earlier attempt of this staging put this version there.
    pub(super) fn has_sent(&self, key: &Bytes, version: Version) -> bool {
        self.sent.contains_key(&(key.clone(), version))
    }

    /// Whether that attempt already had all of this change's content.
    pub(super) fn has_sent_all(&self, key: &Bytes, change: &Change, version: Version) -> bool {
        self.sent.get(&(key.clone(), version)).is_some_and(|frozen| change.made < *frozen)
    }
}

/// Which changes a commit takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    All,
    /// Also the files whose stored parts are lost, with zeros in their place.
    AcceptLoss,
    /// Only those that store no data, such as removals.
    NoData,
}

/// What a commit made of frozen changes.
#[derive(Default)]
pub(super) struct Landed {
    /// The version that the commit gave each key.
    pub(super) versions: HashMap<Bytes, Option<Version>>,
    /// The drafts as the vault has them now, by the ids that they had.
    pub(super) drafts: HashMap<u64, Arc<Draft>>,
    /// The keys whose changes the commit has left out.
    pub(super) held: BTreeSet<Bytes>,
    /// The file groups whose changes it has dropped in favour of another writer's.
    pub(super) yielded: BTreeSet<FileGroup>,
    /// The keys in such groups that the view goes on showing, because their database is open.
    pub(super) retained: BTreeSet<Bytes>,
}

/// The changes at the moment before a new file made them more than a small save.
struct SmallSave {
    changes: BTreeMap<Bytes, Change>,
    position: u64,
    /// The key of that file. Only its first part is among the changes.
    growing: Bytes,
}

/// One locked staging folder.
pub struct Staging {
    pub(super) folder: PathBuf,
    journal: Journal,
    changes: Changes,
    sent: Sent,
    /// The journal has the base of the changes. Otherwise the next frame records it.
    has_base_record: bool,
    /// Any commit outdates it.
    small_save: Option<SmallSave>,
    limit: u64,
    torn: u64,
    /// The disk was too full to record the recovery. The replay would not reach a new frame, so none is written yet.
    is_unrecorded: Arc<AtomicBool>,
}

/// The files that end in [`DONE`], by their positions.
fn done_files(disk: &dyn Disk) -> io::Result<BTreeMap<u64, String>> {
    let position =
        |name: &str| u64::from_str_radix(name.strip_suffix(DONE)?, 16).ok().filter(|at| *at < POSITION_LIMIT);
    Ok(disk.names()?.into_iter().filter_map(|name| Some((position(&name)?, name))).collect())
}

impl Staging {
    /// Makes or recovers a staging folder, and locks it. Blocks on the disk.
    pub fn open(path: &Path) -> Result<Self, StagingError> {
        let locked = Locked::take(path).map_err(|error| StagingError::Io { path: path.into(), error })?;
        Self::recover(Arc::new(locked.ok_or_else(|| StagingError::Busy(path.into()))?), path)
    }

    fn recover(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, StagingError> {
        let failed = |error| StagingError::Io { path: path.into(), error };
        let damaged = |why| StagingError::Damaged { path: path.into(), why };
        let mut journal = Journal::open(disk.clone(), u64::MAX).map_err(failed)?;
        let state = disk.read(STATE).map_err(failed)?;
        let stated = state.as_deref().map(format::position_of_state).transpose().map_err(damaged)?;
        let done = done_files(&*disk).map_err(failed)?.into_keys().next_back().filter(|done| Some(*done) >= stated);
        let (mut position, mut changes) = match (done, state) {
            (Some(done), _) => (done, Changes::default()),
            (None, Some(bytes)) => format::state(&bytes, &journal).map_err(damaged)?,
            (None, None) if journal.bytes == 0 => (0, Changes::default()),
            (None, None) => return Err(damaged(DecodeError::Invalid { field: "the file 'state'", why: "missing" })),
        };
        while let Some(frame) = journal.frame(position).map_err(failed)? {
            format::replay(&frame, position, &journal, &mut changes).map_err(damaged)?;
            position = frame.end;
        }
        let sent = disk.read(SENT).map_err(failed)?.map(|bytes| format::sent(&bytes));
        let mut sent = sent.transpose().map_err(damaged)?.unwrap_or_default();
        let torn = journal.end.saturating_sub(position);
        journal.keep_rest(position).map_err(failed)?;
        journal.resume_after(sent.values().copied().fold(position, u64::max));
        // If damage has cut the journal short, later versions are unknown to it and must not be overwritten.
        sent.retain(|_, frozen| *frozen <= position);
        let is_unrecorded = Arc::new(true.into());
        let mut staging = Self {
            folder: path.into(),
            journal,
            changes,
            sent,
            has_base_record: false,
            small_save: None,
            limit: u64::MAX,
            torn,
            is_unrecorded,
        };
        match staging.record() {
            Err(error) if !is_full(&error) => Err(failed(error)),
            _ => Ok(staging),
        }
    }

    /// Writes the first checkpoint after a recovery, unless that is done.
    fn record(&mut self) -> io::Result<()> {
        if self.is_unrecorded.load(Ordering::Acquire) {
            let freed = self.checkpoint()()?;
            self.release(freed);
        }
        Ok(())
    }

    /// Bytes at the journal's end that a crash left incomplete, and that were not replayed.
    #[must_use]
    pub fn torn(&self) -> u64 {
        self.torn
    }

    /// What waits.
    #[must_use]
    pub fn waiting(&self) -> Waiting {
        let paths = self.changes().iter().take(PATHS_SHOWN).map(|(key, change)| WaitingPath {
            path: human::name(key),
            bytes: change.bytes(),
            since_ms: change.since_ms,
            removed: change.draft.is_none(),
        });
        Waiting {
            changes: self.changes().len() as u64,
            bytes: self.bytes(),
            since_ms: self.changes().values().map(|change| change.since_ms).min(),
            paths: paths.collect(),
            ..Waiting::default()
        }
    }

    /// Sets the most bytes on disk.
    pub(super) fn limit_to(&mut self, bytes: u64) {
        (self.limit, self.journal.segment_len) = (bytes, bytes / SEGMENTS);
    }

    pub(super) fn changes(&self) -> &BTreeMap<Bytes, Change> {
        &self.changes.by_key
    }

    /// The heads of the state that the changes were made on, if there are changes and those are known.
    pub(super) fn base(&self) -> Option<&Bytes> {
        self.changes.base.as_ref().filter(|_| !self.changes().is_empty())
    }

    /// Notes the heads of the state that further changes are made on.
    pub(super) fn set_base(&mut self, heads: Bytes) {
        self.has_base_record &= self.changes.base.as_ref() == Some(&heads);
        self.changes.base = Some(heads);
    }

    /// Bytes of files that wait.
    pub(super) fn bytes(&self) -> u64 {
        self.changes.bytes
    }

    /// Grows with every operation.
    pub(super) fn position(&self) -> u64 {
        self.journal.end
    }

    /// Bytes used, and the most that its limit, the disk and the memory allow.
    pub(super) fn usage(&self) -> io::Result<(u64, u64)> {
        let used = self.journal.bytes;
        let on_disk = self.journal.disk.free()?.saturating_add(used).saturating_sub(DISK_RESERVE);
        Ok((used, if self.is_crowded() { 0 } else { self.limit.min(on_disk) }))
    }

    /// Whether the changes take all the memory that they may.
    pub(super) fn is_crowded(&self) -> bool {
        self.changes.memory >= MEMORY_LIMIT
    }

    /// Ends the journal's current file, so that later writes do not keep it on the disk.
    pub(super) fn end_segment(&mut self) {
        self.journal.end_segment_from(0);
    }

    /// Whether a checkpoint would free space.
    pub(super) fn has_garbage(&self) -> bool {
        self.journal.unused().next().is_some()
    }

    /// Stages all of these, or none.
    pub(super) fn put(&mut self, puts: Vec<Put>, now_ms: u64) -> io::Result<()> {
        let records = puts.into_iter().zip(0..).map(|(put, number)| self.set(put, number, now_ms)).collect();
        self.append(records, &[])
    }

    /// Edits the draft that the mount shows at a key, and stages it first if it is not staged.
    pub(super) fn edit(&mut self, key: Bytes, shown: Arc<Draft>, edit: Edit<'_>, now_ms: u64) -> io::Result<()> {
        let put = Put { key: key.clone(), shown: Some(shown.version), draft: Some(shown) };
        let is_staged = self.changes().get(&key).is_some_and(|change| change.draft.is_some());
        // This also drops `shown`: a second reference would make the edit copy the draft.
        let first = Some(put).filter(|_| !is_staged).map(|put| self.set(put, 0, now_ms));
        let (record, bytes) = edit.split();
        if (self.bytes()..self.bytes() + bytes.len() as u64).contains(&SMALL_SAVE.0) {
            self.note_small_save(&key);
        }
        self.append(first.into_iter().chain([(key, record)]).collect(), bytes)
    }

    /// A file that replaces a stored one is never cut short for the sake of others.
    fn note_small_save(&mut self, growing: &Bytes) {
        let changes = self.changes();
        let is_new = changes.get(growing).is_some_and(|change| change.based.is_none());
        let has_other_file = changes.keys().any(|key| key != growing && !key.ends_with(b"/"));
        let is_worth_it = is_new && has_other_file && changes.len() <= SMALL_SAVE.1;
        let position = self.journal.end;
        self.small_save =
            is_worth_it.then(|| SmallSave { changes: changes.clone(), position, growing: growing.clone() });
    }

    /// Edits a draft that has no name any more. A crash forgets it.
    pub(super) fn edit_unnamed(&mut self, draft: &mut Draft, edit: Edit<'_>) -> io::Result<()> {
        let ((record, bytes), made) = (edit.split(), self.journal.end);
        record.edit(draft, made, &self.journal.scratch(bytes)?);
        Ok(())
    }

    /// The record for the put with this number in the next frame.
    fn set(&self, Put { key, shown, mut draft }: Put, number: u64, now_ms: u64) -> (Bytes, Record) {
        let made = self.journal.end;
        if let Some(draft) = draft.as_mut().filter(|draft| draft.id == 0) {
            // A frame has more bytes than records, so no id is given twice.
            Arc::make_mut(draft).id = made + number;
        }
        let (based, since_ms) = self.changes().get(&key).map_or((shown, now_ms), |old| (old.based, old.since_ms));
        (key, Record::Set(Change { based, draft, since_ms, made }))
    }

    fn append(&mut self, mut records: Vec<(Bytes, Record)>, bytes: &[u8]) -> io::Result<()> {
        self.record()?;
        if !self.has_base_record {
            records.extend(self.changes.base.clone().map(|heads| (Bytes::new(), Record::Base(heads))));
        }
        let made = self.journal.end;
        let data = self.journal.append(&format::put_records(&records), bytes)?;
        self.has_base_record = true;
        let applied = records.into_iter().try_for_each(|(key, record)| self.changes.apply(key, record, made, &data));
        applied.ok_or_else(|| io::Error::other("an edit names a file that is not staged"))
    }

    /// A job that makes all operations so far durable.
    pub(super) fn sync(&self) -> impl FnOnce() -> io::Result<()> + use<> {
        self.sync_without(&[])
    }

    fn sync_without(&self, starts: &[u64]) -> impl FnOnce() -> io::Result<()> + use<> {
        let (disk, segments) = (self.journal.disk.clone(), self.journal.segments_without(starts));
        move || segments.iter().try_for_each(|segment| segment.sync(&*disk))
    }

    /// Whether a small save came before a new file that has at least so many `bytes` by now.
    pub(super) fn has_small_save_before(&self, bytes: u64) -> bool {
        let growing = self.small_save.as_ref().and_then(|save| self.changes().get(&save.growing));
        growing.is_some_and(|change| change.bytes() >= bytes)
    }

    /// The moment after that save, or else the present one.
    pub(super) fn freeze_small_save(&mut self, time_ms: u64) -> Frozen {
        match self.small_save.take() {
            Some(SmallSave { changes, position, .. }) => Frozen { changes, position, time_ms, sent: self.sent.clone() },
            None => self.freeze(time_ms),
        }
    }

    pub(super) fn freeze(&mut self, time_ms: u64) -> Frozen {
        self.small_save = None;
        // Later writes should not keep much of the uploaded data on disk.
        self.journal.end_segment_from(self.journal.segment_len / 4);
        Frozen { changes: self.changes().clone(), position: self.journal.end, time_ms, sent: self.sent.clone() }
    }

    /// A job that records the versions about to be committed. After a crash they do not count as another device's.
    ///
    /// A full disk does not stop the commit. A crash right after it may then make needless conflict copies.
    pub(super) fn announce(
        &mut self,
        frozen: &Frozen,
        versions: Vec<(Bytes, Version)>,
    ) -> impl FnOnce() -> io::Result<()> + use<> {
        for what in versions {
            self.sent.entry(what).or_insert(frozen.position);
        }
        let (disk, bytes) = (self.journal.disk.clone(), format::put_sent(&self.sent));
        move || disk.replace(SENT, &bytes).or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })
    }

    /// Drops what was committed, and bases later changes on it. Returns the changes that are done.
    pub(super) fn settle(&mut self, frozen: Frozen, landed: &Landed) -> Vec<(Bytes, Change)> {
        self.small_save = None;
        let mut done = Vec::new();
        let Changes { by_key, base, .. } = std::mem::take(&mut self.changes);
        self.changes.base = base;
        for (key, mut change) in by_key {
            if landed.held.contains(&key) {
                self.changes.insert(key, change);
                continue;
            }
            if change.made < frozen.position {
                done.push((key, change));
                continue;
            }
            change.based = landed.versions.get(&key).copied().unwrap_or(change.based);
            change.since_ms = change.since_ms.max(frozen.time_ms);
            if let Some(draft) = &mut change.draft
                && let Some(stored) = landed.drafts.get(&draft.id)
            {
                Arc::make_mut(draft).rebase(stored.origin.clone(), frozen.position);
            }
            self.changes.insert(key, change);
        }
        self.sent.retain(|(key, _), _| landed.held.contains(key));
        done
    }

    /// A job that writes a checkpoint and deletes unused segments. Pass its result to [`Staging::release`]. No other
    /// checkpoint and no announcement may come in between.
    pub(super) fn checkpoint(&mut self) -> impl FnOnce() -> io::Result<Vec<u64>> + use<> {
        let unused = self.journal.retire();
        // A checkpoint without changes leaves the base out.
        self.has_base_record &= !self.changes().is_empty();
        let (sync, state) = (self.sync_without(&unused), format::put_state(self.journal.end, &self.changes));
        let (disk, is_settled) = (self.journal.disk.clone(), self.sent.is_empty());
        let done = self.changes().is_empty().then(|| format!("{:016x}{DONE}", self.journal.end));
        let (is_unrecorded, sent) = (self.is_unrecorded.clone(), format::put_sent(&self.sent));
        let was_cut = self.torn > 0;
        move || {
            sync()?;
            if was_cut && is_unrecorded.load(Ordering::Acquire) {
                // The file may name versions that the journal has lost.
                if is_settled { disk.remove(SENT).and_then(|()| disk.sync()) } else { disk.replace(SENT, &sent) }?;
            }
            let mut obsolete: Vec<String> = done_files(&*disk)?.into_values().collect();
            match (disk.replace(STATE, &state), done) {
                // Only deleting the segments makes room, and an empty file needs none.
                (Err(error), Some(done)) if is_full(&error) => {
                    disk.replace(&done, &[])?;
                    obsolete.retain(|name| *name < done);
                }
                (replaced, _) => replaced?,
            }
            is_unrecorded.store(false, Ordering::Release);
            obsolete.extend(unused.iter().copied().map(journal::name).chain(is_settled.then(|| SENT.into())));
            obsolete.iter().try_for_each(|name| disk.remove(name))?;
            Ok(unused)
        }
    }

    /// Forgets deleted segments. Dropping the result closes them, which can take a while.
    pub(super) fn release(&mut self, freed: Vec<u64>) -> impl Sized + use<> {
        freed.into_iter().map(|start| self.journal.take(start)).collect::<Vec<_>>()
    }
}

#[cfg(test)]
mod tests;
