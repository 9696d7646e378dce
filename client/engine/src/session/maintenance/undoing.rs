//! Undo: restores the snapshots and files that a vault had at an earlier time, and keeps everything that is newer.
//!
//! A file that has changed stays as it is, unless the undo *reverts*. The file then gets its old contents back, and the
//! newer version is kept next to it under another name. A *file group* (a SQLite database with its journals, or a Git
//! repository) is treated as one file.
//!
//! Normally the old entries are added to the newest state. After a theft the undo is *rebased*: the new entries are
//! added to the old state instead. The reason is that a tree's id hashes its contents but not their locations in
//! stripes, so a thief's tree may look unchanged while its pointers lead nowhere.
//!
//! Past states come from the *commit log*, the earlier heads that the nodes keep. Each *moment* in it is one commit.
//! Throughout, `then` is the state at the chosen time, and `now` is the newest state. This file restores the live
//! files, `groups` the file groups, and `snapshots` the snapshots.

mod availability;
mod groups;
mod snapshots;

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Serialize;

use self::availability::AvailabilityCache;
use self::groups::IfChanged;
use super::{Maintenance, pruning};
use crate::local::home;
use crate::session::gifts::record;
use crate::session::gifts::record::GiftRecord;
use crate::session::history::merging::MergedState;
use crate::session::history::quorum::{QUORUM_TIMEOUT, read_quorum_heads};
use crate::session::write::writer;
use crate::session::{
    CommitLog, Differences, ListedSnapshot, LostState, Progress, PrunePlan, Reader, Session, SessionError, State,
    Writer,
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
    /// All snapshots and files that were deleted after this time are restored too. Defaults to `restore_to_ms`.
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
    /// Databases and repositories that have lost files, and whose old state was restored next to them.
    pub older_copies: u64,
    /// Databases and repositories that cannot be read completely, and whose readable files were restored next to them.
    pub incomplete_copies: u64,
    /// Snapshots, files and subtrees that were left out, because they cannot be read now.
    pub unreadable: u64,
}

impl ListedSnapshot {
    pub(crate) fn identity(&self) -> SnapshotIdentity {
        self.snapshot.identity()
    }
}

/// One run of an undo.
struct UndoRun<'a> {
    session: &'a Session,
    writer: Writer,
    availability: AvailabilityCache<'a>,
    /// The writer started from the old state instead of the newest one.
    is_rebased: bool,
    /// Changed files get their old contents back.
    reverts: bool,
    report: UndoReport,
}

impl Maintenance<'_> {
    /// Restores earlier snapshots and live files in one commit, keeping everything that is newer.
    pub async fn undo(self, log: &CommitLog, options: &UndoOptions) -> Result<UndoReport, SessionError> {
        Box::pin(run_undo(self.session, log, options)).await
    }
}

async fn run_undo(session: &Session, log: &CommitLog, options: &UndoOptions) -> Result<UndoReport, SessionError> {
    session.may_remove()?;
    let first_ms = log.begins_ms().ok_or(SessionError::NoHistory(None))?;
    let since_ms = options.restore_to_ms.max(first_ms);
    let then = log.state_at(since_ms).await?;
    let mut report = UndoReport::default();
    // Rebasing is possible only if the old state's data has not been pruned.
    let is_rebased =
        options.distrust && log.commits().iter().any(|moment| moment.time_ms == then.committed_ms && !moment.is_pruned);
    let (writer, now) = if is_rebased {
        let (writer, now) = rebased_writer(session, log, since_ms).await?;
        report.unreadable += u64::from(now.as_ref().is_none_or(State::lacks_commits));
        (writer, now.unwrap_or_else(|| State { root: None, snapshots: None, ..then.clone() }))
    } else {
        let writer = session.writer().await?;
        let now = writer.base().clone();
        (writer, now)
    };
    report.state_ms = then.committed_ms;
    let mut run = UndoRun {
        session,
        writer,
        availability: AvailabilityCache::new(session),
        is_rebased,
        reverts: options.revert || options.distrust,
        report,
    };
    let deleted_since_ms = options.deleted_since_ms.unwrap_or(since_ms).clamp(first_ms, since_ms);
    let states = states_since(log, deleted_since_ms).await;
    run.restore_snapshots(log, &then, &states, &now).await?;
    run.restore_files(&then, &now).await?;
    run.restore_intermediate_files(&states, &now).await?;
    run.commit().await
}

/// Returns the readable states from `time_ms` on, beginning with the one that was current at that time.
async fn states_since(log: &CommitLog, time_ms: u64) -> Vec<State> {
    let later_moments = log.commits().iter().filter(|moment| moment.time_ms > time_ms);
    let mut states = Vec::from_iter(log.state_at(time_ms).await);
    states.extend(log.states_of_commits(later_moments.collect()).await);
    states
}

/// Returns a writer that supersedes all heads with the state at `time_ms`, and the newest state if it is readable.
/// Gifts that have ended since then stay ended.
async fn rebased_writer(
    session: &Session,
    log: &CommitLog,
    time_ms: u64,
) -> Result<(Writer, Option<State>), SessionError> {
    let heads = read_quorum_heads(session, QUORUM_TIMEOUT).await?;
    let weakest_scheme = session.inner.profile().weakest_scheme_in_use;
    let now = session.history().state_of(&heads).await.ok();
    // Treating all heads as lost gives an empty writer. If it has a head nevertheless, another device has just
    // committed.
    let mut writer = writer::writer_abandoning(session, &LostState::from_heads(heads.heads)).await?;
    if writer.base.head_count > 0 {
        return Err(SessionError::Contended { attempts: 1 });
    }
    // Opening that writer treated the vault as empty, which reset this device's record of the vault's weakest scheme.
    session.change_profile(|profile| home::VaultSettings { weakest_scheme_in_use: weakest_scheme, ..profile })?;
    let mut old = MergedState::default();
    session.history().merge(&mut writer.upload, &mut old, &log.heads_at(time_ms)?).await?;
    writer.working.files = old.files;
    writer.working.snapshots = old.snapshots;
    // Remove the old state's records of gifts (files shared with other members) that the newest state no longer has.
    let current_gifts = match &now {
        Some(now) => GiftRecord::list_open(session, now).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let mut ended = writer.gifts().await?;
    ended.retain(|gift| !current_gifts.iter().any(|current| current.is_same_as(gift)));
    record::drop_gifts(&mut writer, &ended).await?;
    Ok((writer, now))
}

impl UndoRun<'_> {
    /// Restores the live files of `then` that `now` lacks or, when reverting, has changed.
    async fn restore_files(&mut self, then: &State, now: &State) -> Result<(), SessionError> {
        let older = self.session.reader(then);
        let newer = self.session.reader(now);
        // Query all stripes of the tree in one batch. The answers are cached for the checks of single files below.
        self.availability.has_tree(&older, &then.root).await;
        let mut differences = older.differences(&newer);
        let mut groups = BTreeSet::new();
        while let Some(difference) = self.next_difference(&mut differences).await? {
            if let Some(group) = self.group_of(&difference, [&older, &newer]).await {
                groups.insert(group);
                continue;
            }
            let Difference { key, left, right } = difference;
            match (left, right) {
                // A rebased writer starts with the old entries, so it must add the new ones.
                (None, Some(new)) if self.is_rebased => _ = self.add_if_available(&newer, &key, new).await?,
                (Some(old), None) => self.restore_deleted_entry(&older, &key, old).await?,
                (Some(old), Some(new)) if is_file(&key) && !self.session.snapshot_list().same_content(&old, &new) => {
                    self.revert_changed_file(&key, &older, old, &newer, new).await?;
                }
                _ => {}
            }
        }
        let if_changed = if self.reverts { IfChanged::Revert } else { IfChanged::CopyOldStateBeside };
        for group in &groups {
            if self.is_rebased {
                self.add_newer_group(group, &newer).await?;
            } else {
                self.restore_group(group, &older, if_changed).await?;
            }
        }
        Ok(())
    }

    /// Restores an entry that only the old state has. A rebased writer has it already, and only counts it.
    async fn restore_deleted_entry(&mut self, older: &Reader, key: &Bytes, old: Entry) -> Result<(), SessionError> {
        let is_restored = self.is_rebased || self.add_if_available(older, key, old).await?;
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
        older: &Reader,
        old: Entry,
        newer: &Reader,
        new: Entry,
    ) -> Result<(), SessionError> {
        if !self.reverts {
            self.report.changed += 1;
            return Ok(());
        }
        if !self.is_rebased && !self.check_available(older, &old).await {
            return Ok(());
        }
        // The newer version is always kept, unless it is distrusted and unreadable.
        let keeps_new = !self.is_rebased || self.check_available(newer, &new).await;
        self.writer.put_entry(key.clone(), old).await?;
        self.report.reverted += 1;
        if keeps_new {
            self.put_under_free_name(key, new).await?;
        }
        Ok(())
    }

    /// Restores the last version of each file that exists only in the intermediate `states_of_commits`.
    async fn restore_intermediate_files(&mut self, states: &[State], now: &State) -> Result<(), SessionError> {
        let mut newer = self.session.reader(now);
        for older in states.iter().rev().filter(|state| state.root.is_some()).map(|state| self.session.reader(state)) {
            let mut differences = older.differences(&newer);
            let mut groups = BTreeSet::new();
            while let Some(difference) = self.next_difference(&mut differences).await? {
                let Difference { key, left: Some(old), right: None } = &difference else { continue };
                if self.writer.get(key).await?.is_some() {
                    continue;
                }
                if let Some(group) = self.group_of(&difference, [&older, &newer]).await {
                    groups.insert(group);
                } else if self.add_if_available(&older, key, old.clone()).await? {
                    self.report.files += u64::from(is_file(key));
                }
            }
            drop(differences);
            for group in &groups {
                self.restore_group(group, &older, IfChanged::Ignore).await?;
            }
            newer = older;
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
        self.report.unreadable += 1;
        Ok(false)
    }

    /// Commits the restored entries, and makes sure that no earlier prune deletes their data.
    async fn commit(mut self) -> Result<UndoReport, SessionError> {
        // The last live set may omit the restored stripes, so the commit must make the nodes keep them.
        self.writer.working.needs_prune_protection = true;
        // In a vault with a grace period, a thief may have published that live set, so it is replaced. That takes a
        // prune, which is unsafe if the state may lack commits.
        let has_grace_period = !self.session.access().lock_status().grace_period.is_zero();
        let may_lack_commits = self.writer.base.may_have_lost_commits || self.writer.base.lacks_commits();
        if !has_grace_period || may_lack_commits {
            self.writer.commit().await?;
        } else {
            // The last live set may omit even stripes that were never deleted, or be unreadable. So have the nodes keep
            // all needed stripes, and publish a new live set with an empty prune.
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
