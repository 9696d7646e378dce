//! Undo: restores the snapshots and files that a vault had at an earlier time, and keeps everything that is newer.
//!
//! A file that has changed stays as it is, unless the undo *reverts*. The file then gets its old contents back, and the
//! newer version is kept next to it under another name. A *file group* (a SQLite database with its journals, or a Git
//! repository) is treated as one file.
//!
//! Normally the writer starts from the newest state and adds the old entries. After a theft it starts from the old
//! state and adds the new entries instead. The reason is that a tree's id hashes its contents but not their locations
//! in stripes, so a thief's tree may look unchanged while its pointers lead nowhere.
//!
//! Past states come from the *commit log*, the earlier heads that the nodes keep. `run_undo` lists the steps.

mod after_theft;
mod availability;
mod groups;
mod snapshots;

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Serialize;

use self::after_theft::writer_from_old_state;
use self::availability::AvailabilityCache;
use self::groups::IfChanged;
use super::{Maintenance, pruning};
use crate::session::{
    CommitLog, Differences, ListedSnapshot, Progress, PrunePlan, Reader, Session, SessionError, State, Writer,
};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::merge::name_with_suffix;
use crate::vault::snapshot::SnapshotIdentity;
use crate::vault::tree::Difference;

/// The most alternative names that are tried for an entry whose own name is taken.
const MAX_NAME_ATTEMPTS: u32 = 1000;

/// Selects what an undo restores. Times are milliseconds since 1970. A time before the start of the history means its
/// start.
#[derive(Debug, Clone, Copy, Default)]
pub struct UndoOptions {
    /// The files that existed at this time are restored.
    pub(crate) restore_to_ms: u64,
    /// All snapshots and files that were deleted after this time are restored too. Defaults to `restore_to_ms`. With
    /// Monday here and Wednesday there, the undo restores Wednesday's files and those deleted from Monday on.
    pub deleted_since_ms: Option<u64>,
    /// Whether files that have changed since `restore_to_ms` get their old contents back.
    pub(crate) revert: bool,
    /// Whether to build on nothing that was written after `restore_to_ms`. This implies `revert`.
    pub distrust: bool,
}

impl UndoOptions {
    /// Returns the options that restore everything deleted after `restore_to_ms`.
    #[must_use]
    pub fn since(restore_to_ms: u64) -> Self {
        Self { restore_to_ms, ..Self::default() }
    }
}

/// Counts of what an undo has restored.
#[derive(Debug, Clone, Default, Serialize)]
pub struct UndoReport {
    /// The time of the state that the files come from, in milliseconds since 1970.
    pub state_ms: u64,
    /// Snapshots that were missing.
    pub snapshots: u64,
    /// Files that were missing.
    pub files: u64,
    /// Files that have their old contents again. The newer version is kept next to each.
    pub reverted: u64,
    /// Files that have changed, and were left as they are.
    pub changed: u64,
    /// Databases and repositories from which files have been deleted, and whose old state was restored next to them.
    pub older_copies: u64,
    /// Databases and repositories that cannot be read completely, and whose readable files were restored next to them.
    pub incomplete_copies: u64,
    /// Snapshots, files and subtrees that were left out, because they cannot be read now or no free name was found.
    pub unreadable: u64,
}

impl ListedSnapshot {
    pub(crate) fn identity(&self) -> SnapshotIdentity {
        self.snapshot.identity()
    }
}

/// How an undo combines the old state with the newest one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UndoMode {
    /// Adds what is missing to the newest state.
    RestoreMissing,
    /// Also gives changed files their old contents back.
    Revert,
    /// Has the same result as `Revert`, but starts from the old state and adds what is newer. This is for after a
    /// theft.
    RebuildFromOld,
}

impl UndoMode {
    fn choose(options: &UndoOptions, log: &CommitLog, old_state: &State) -> Self {
        // Starting from the old state is possible only if its data has not been pruned.
        let is_unpruned =
            log.commits().iter().any(|commit| commit.time_ms == old_state.committed_ms && !commit.is_pruned);
        if options.distrust && is_unpruned {
            Self::RebuildFromOld
        } else if options.distrust || options.revert {
            Self::Revert
        } else {
            Self::RestoreMissing
        }
    }
}

/// One run of an undo.
struct UndoRun<'a> {
    session: &'a Session,
    writer: Writer,
    availability: AvailabilityCache<'a>,
    mode: UndoMode,
    report: UndoReport,
}

impl Maintenance<'_> {
    /// Restores earlier snapshots and live files in one commit, keeping everything that is newer.
    pub async fn undo(self, log: &CommitLog, options: &UndoOptions) -> Result<UndoReport, SessionError> {
        Box::pin(run_undo(self.session, log, options)).await
    }
}

async fn run_undo(session: &Session, log: &CommitLog, options: &UndoOptions) -> Result<UndoReport, SessionError> {
    session.require_prune_right()?;
    let first_ms = log.begins_ms().ok_or(SessionError::NoHistory(None))?;
    let restore_to_ms = options.restore_to_ms.max(first_ms);
    let old_state = log.state_at(restore_to_ms).await?;
    let mut report = UndoReport { state_ms: old_state.committed_ms, ..UndoReport::default() };
    let mode = UndoMode::choose(options, log, &old_state);

    // Open the writer, on the old state or on the newest one.
    let (writer, newest_state) = if mode == UndoMode::RebuildFromOld {
        let (writer, newest_state) = writer_from_old_state(session, log, restore_to_ms).await?;
        // A newest state that cannot be read is reported, and treated as empty.
        report.unreadable += u64::from(newest_state.as_ref().is_none_or(State::lacks_commits));
        (writer, newest_state.unwrap_or_else(|| State { root: None, snapshots: None, ..old_state.clone() }))
    } else {
        let writer = session.writer().await?;
        let newest_state = writer.base().clone();
        (writer, newest_state)
    };

    // Restore the snapshots, then the old state's files, and then the files that only other past states have.
    let mut run = UndoRun { session, writer, availability: AvailabilityCache::new(session), mode, report };
    let deleted_since_ms = options.deleted_since_ms.unwrap_or(restore_to_ms).clamp(first_ms, restore_to_ms);
    let states = states_since(log, deleted_since_ms).await;
    run.restore_snapshots(log, &old_state, &states, &newest_state).await?;
    run.restore_files(&old_state, &newest_state).await?;
    run.restore_intermediate_files(&states, &newest_state).await?;
    run.commit().await
}

/// Returns the readable states from `time_ms` on, beginning with the one that was current at that time.
async fn states_since(log: &CommitLog, time_ms: u64) -> Vec<State> {
    let later_commits = log.commits().iter().filter(|commit| commit.time_ms > time_ms);
    let mut states = Vec::from_iter(log.state_at(time_ms).await);
    states.extend(log.states_of_commits(later_commits.collect()).await);
    states
}

impl UndoRun<'_> {
    /// Restores the live files of `old_state` that `newest_state` lacks or, when reverting, has changed.
    async fn restore_files(&mut self, old_state: &State, newest_state: &State) -> Result<(), SessionError> {
        let old_reader = self.session.reader(old_state);
        let new_reader = self.session.reader(newest_state);
        // Query all stripes of the tree in one batch. The answers are cached for the checks of single files below.
        _ = self.availability.has_tree(&old_reader, &old_state.root).await;

        // Handle single files at once, and collect the file groups for afterwards.
        let mut differences = old_reader.differences(&new_reader);
        let mut groups = BTreeSet::new();
        while let Some(difference) = self.next_difference(&mut differences).await? {
            if let Some(group) = self.group_of(&difference, [&old_reader, &new_reader]).await {
                groups.insert(group);
                continue;
            }
            let Difference { key, left: old_entry, right: new_entry } = difference;
            match (old_entry, new_entry) {
                // The writer has the old entries, so it must add the new ones.
                (None, Some(new)) if self.mode == UndoMode::RebuildFromOld => {
                    _ = self.add_if_available(&new_reader, &key, new).await?
                }
                (Some(old), None) => self.restore_deleted_entry(&old_reader, &key, old).await?,
                (Some(old), Some(new)) if is_file(&key) && !self.session.snapshot_list().same_content(&old, &new) => {
                    self.revert_changed_file(&key, &old_reader, old, &new_reader, new).await?;
                }
                _ => {}
            }
        }
        for group in &groups {
            match self.mode {
                UndoMode::RestoreMissing => {
                    self.restore_group(group, &old_reader, IfChanged::CopyOldStateBeside).await?
                }
                UndoMode::Revert => self.restore_group(group, &old_reader, IfChanged::Revert).await?,
                UndoMode::RebuildFromOld => self.add_newer_group(group, &new_reader).await?,
            }
        }
        Ok(())
    }

    /// Restores an entry that only the old state has. After a theft the writer has it already, and only counts it.
    async fn restore_deleted_entry(
        &mut self,
        old_reader: &Reader,
        key: &Bytes,
        old: Entry,
    ) -> Result<(), SessionError> {
        let is_restored = self.mode == UndoMode::RebuildFromOld || self.add_if_available(old_reader, key, old).await?;
        if is_restored && is_file(key) {
            self.report.files += 1;
        }
        Ok(())
    }

    /// Gives a changed file its `old` contents back, and keeps the `new` version next to it. If the undo does not
    /// revert, it only counts the file.
    async fn revert_changed_file(
        &mut self,
        key: &Bytes,
        old_reader: &Reader,
        old: Entry,
        new_reader: &Reader,
        new: Entry,
    ) -> Result<(), SessionError> {
        if self.mode == UndoMode::RestoreMissing {
            self.report.changed += 1;
            return Ok(());
        }
        // Only the version that the writer lacks is checked. If the old one is unavailable, the file stays as it is. If
        // the new one is, it is left out.
        let writer_has_new = self.mode != UndoMode::RebuildFromOld;
        if writer_has_new && !self.check_available(old_reader, &old).await {
            return Ok(());
        }
        let keeps_new = writer_has_new || self.check_available(new_reader, &new).await;
        self.writer.put_entry(key.clone(), old).await?;
        self.report.reverted += 1;
        if keeps_new {
            self.put_under_free_name(key, new).await?;
        }
        Ok(())
    }

    /// Restores the last version of each file that one of the past `states` has, and that was deleted later. The states
    /// are given oldest first. They are visited newest first, and each is compared with the one after it.
    async fn restore_intermediate_files(&mut self, states: &[State], newest_state: &State) -> Result<(), SessionError> {
        let mut new_reader = self.session.reader(newest_state);
        for old_reader in
            states.iter().rev().filter(|state| state.root.is_some()).map(|state| self.session.reader(state))
        {
            let mut differences = old_reader.differences(&new_reader);
            let mut groups = BTreeSet::new();
            while let Some(difference) = self.next_difference(&mut differences).await? {
                let Difference { key, left: Some(old), right: None } = &difference else { continue };
                if self.writer.get(key).await?.is_some() {
                    continue;
                }
                if let Some(group) = self.group_of(&difference, [&old_reader, &new_reader]).await {
                    groups.insert(group);
                } else if self.add_if_available(&old_reader, key, old.clone()).await? {
                    self.report.files += u64::from(is_file(key));
                }
            }
            drop(differences);
            for group in &groups {
                self.restore_group(group, &old_reader, IfChanged::Ignore).await?;
            }
            new_reader = old_reader;
        }
        Ok(())
    }

    /// Returns the next difference. Unreadable parts are counted and skipped.
    async fn next_difference(&mut self, differences: &mut Differences<'_>) -> Result<Option<Difference>, SessionError> {
        loop {
            match differences.next().await {
                Err(_) if differences.skip().is_some() => self.report.unreadable += 1,
                next => return next,
            }
        }
    }

    /// Returns whether all data of an entry is available. If not, counts the entry as unreadable.
    async fn check_available(&mut self, reader: &Reader, entry: &Entry) -> bool {
        let is_available = entry.kind != EntryKind::Snapshot && self.availability.has_file(reader, entry).await;
        self.report.unreadable += u64::from(!is_available);
        is_available
    }

    /// Adds an entry if its data is available. Returns whether it was added.
    async fn add_if_available(&mut self, reader: &Reader, key: &Bytes, entry: Entry) -> Result<bool, SessionError> {
        Ok(self.check_available(reader, &entry).await && self.put_under_free_name(key, entry).await?)
    }

    /// Puts an entry under its name, or next to the file that already has that name. If a file and a folder would share
    /// a name, the entry goes below `undeleted/`. Returns false if the entry exists already or no name is free.
    async fn put_under_free_name(&mut self, key: &Bytes, entry: Entry) -> Result<bool, SessionError> {
        let mut name = key.clone();
        for number in 1..=MAX_NAME_ATTEMPTS {
            // Each arm either finishes, or yields the next name to try.
            let suffix = if number > 1 { format!(" {number}") } else { String::new() };
            name = match self.writer.get(&name).await? {
                Some(existing) if self.session.snapshot_list().same_content(&existing, &entry) => return Ok(false),
                Some(_) => name_with_suffix(key, &format!(" (newer{suffix})")),
                None => match self.writer.put_entry(name, entry.clone()).await {
                    Err(SessionError::WrongKind { .. }) => {
                        [format!("undeleted{suffix}/").as_bytes(), key].concat().into()
                    }
                    Err(SessionError::Path(_)) => break,
                    placed => return placed.map(|()| true),
                },
            };
        }
        // The report counts all that is left out as unreadable.
        self.report.unreadable += 1;
        Ok(false)
    }

    /// Commits the restored entries, and makes sure that no earlier prune deletes their data.
    async fn commit(mut self) -> Result<UndoReport, SessionError> {
        // The last live set may omit the restored stripes, so the commit must make the nodes keep them.
        self.writer.working.needs_holds = true;
        // If the vault has a grace period, that live set is also replaced, because a thief may have published it. That
        // takes a prune, which is unsafe if the state may lack commits.
        let has_grace_period = !self.session.access().lock_status().grace_period.is_zero();
        let may_lack_commits = self.writer.base.may_have_lost_commits || self.writer.base.lacks_commits();
        if !has_grace_period || may_lack_commits {
            self.writer.commit().await?;
        } else {
            // The last live set may omit even stripes that were never deleted, or be unreadable. So have the nodes keep
            // all needed stripes, and publish a new live set with a prune that repacks nothing.
            pruning::hold_all(&mut self.writer).await?;
            pruning::prune(self.writer, &PrunePlan::default(), &Progress::default()).await?;
        }
        Ok(self.report)
    }
}

/// Returns whether a key names a file or a link. A folder's key ends in `/`.
fn is_file(key: &[u8]) -> bool {
    !key.ends_with(b"/")
}
