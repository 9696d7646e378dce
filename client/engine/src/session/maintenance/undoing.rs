//! Undo: restores the snapshots and files that a vault had at an earlier time, and keeps everything that is newer.
//!
//! A file that has changed stays as it is, unless the undo *reverts*. The file then gets its old contents back, and the
//! newer version is kept next to it under another name. A *file group* (a SQLite database with its journals, or a Git
//! repository) is treated as one file.
//!
//! Normally the old entries are added to the newest state. After a theft the undo is *rebased*: the new entries are
//! added to the old state instead. The reason is that a tree's id does not cover where its data is stored, so a thief's
//! tree may look unchanged while its pointers lead nowhere.
//!
//! Throughout, `then` is the state at the chosen time, and `now` is the newest state.

mod availability;
mod groups;

use std::collections::{BTreeMap, BTreeSet};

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
use crate::vault::snapshot::{SnapshotIdentity, TAGS_LIMIT};
use crate::vault::tree::Difference;

/// The most alternative names that are tried for an entry whose own name is taken.
const MAX_NAME_ATTEMPTS: u32 = 1000;

/// Selects what an undo restores. Times are milliseconds since 1970. A time before the start of the history means its
/// start.
#[derive(Debug, Clone, Copy, Default)]
pub struct UndoOptions {
    /// The files that existed at this time are restored.
    pub(crate) since_ms: u64,
    /// All snapshots and files that were deleted after this time are restored too. Defaults to `since_ms`.
    pub deleted_since_ms: Option<u64>,
    /// Whether files that have changed since `since_ms` get their old contents back.
    pub(crate) revert: bool,
    /// Whether to build on nothing that was written after `since_ms`. This implies `revert`.
    pub distrust: bool,
}

impl UndoOptions {
    /// Returns the options that restore everything deleted after `since_ms`.
    #[must_use]
    pub fn since(since_ms: u64) -> Self {
        Self { since_ms, ..Self::default() }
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
    /// Snapshots, files and parts of lists that were left out, because they cannot be read now.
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
    reverts: bool,
    report: UndoReport,
}

impl Maintenance<'_> {
    /// Restores earlier snapshots and live files in one commit, keeping everything that is newer.
    pub async fn undo(self, past: &CommitLog, options: &UndoOptions) -> Result<UndoReport, SessionError> {
        Box::pin(run_undo(self.session, past, options)).await
    }
}

async fn run_undo(session: &Session, past: &CommitLog, options: &UndoOptions) -> Result<UndoReport, SessionError> {
    session.may_remove()?;
    let first_ms = past.begins_ms().ok_or(SessionError::NoHistory(None))?;
    let since_ms = options.since_ms.max(first_ms);
    let then = past.at(since_ms).await?;
    let mut report = UndoReport::default();
    // Rebasing is possible only if the old state's data has not been pruned.
    let is_rebased = options.distrust
        && past.moments().iter().any(|moment| moment.time_ms == then.committed_ms && !moment.is_pruned);
    let (writer, now) = if is_rebased {
        let (writer, now) = rebased_writer(session, past, since_ms).await?;
        report.unreadable += u64::from(now.as_ref().is_none_or(State::lacks_commits));
        (writer, now.unwrap_or_else(|| State { root: None, snapshots: None, ..then.clone() }))
    } else {
        let writer = session.writer().await?;
        let now = writer.base().clone();
        (writer, now)
    };
    report.state_ms = then.committed_ms;
    let mut undoing = UndoRun {
        session,
        writer,
        availability: AvailabilityCache::new(session),
        is_rebased,
        reverts: options.revert || options.distrust,
        report,
    };

    // Collect the states since `deleted_since_ms`. The one that was current then was committed earlier, so it is added
    // separately.
    let deleted_since_ms = options.deleted_since_ms.unwrap_or(since_ms).clamp(first_ms, since_ms);
    let later = past.moments().iter().filter(|moment| moment.time_ms > deleted_since_ms);
    let mut states = Vec::from_iter(past.at(deleted_since_ms).await);
    states.extend(past.states(later.collect()).await);
    undoing.restore_snapshots(past, &then, &states, &now).await?;
    undoing.restore_files(&then, &now).await?;
    undoing.restore_intermediate_files(&states, &now).await?;
    undoing.commit().await
}

/// Returns a writer that supersedes all heads with the state at `time_ms`, and the newest state if it is readable.
/// Gifts that have ended since then stay ended.
async fn rebased_writer(
    session: &Session,
    past: &CommitLog,
    time_ms: u64,
) -> Result<(Writer, Option<State>), SessionError> {
    let heads = read_quorum_heads(session, QUORUM_TIMEOUT).await?;
    let coded = session.inner.profile().coded;
    let now = session.history().state_of(&heads).await.ok();
    // Treating all heads as lost gives an empty writer. If it has a head nevertheless, another device has just
    // committed.
    let mut writer = writer::writer_abandoning(session, &LostState::of(heads.heads)).await?;
    if writer.base.heads > 0 {
        return Err(SessionError::Contended { attempts: 1 });
    }
    // Opening that writer treated the vault as empty, which reset the recorded scheme.
    session.change_profile(|profile| home::VaultSettings { coded, ..profile })?;
    let mut old = MergedState::default();
    session.history().merge(&mut writer.upload, &mut old, &past.heads_at(time_ms)?).await?;
    writer.working.files = old.files;
    writer.working.snapshots = old.snapshots;
    // Remove the old state's records of gifts (files shared with other members) that the newest state no longer has.
    let open = match &now {
        Some(now) => GiftRecord::list_open(session, now).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let mut ended = writer.gifts().await?;
    ended.retain(|gift| !open.iter().any(|other| other.is_same_as(gift)));
    record::drop_gifts(&mut writer, &ended).await?;
    Ok((writer, now))
}

impl UndoRun<'_> {
    async fn readable_snapshots(&mut self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        let (listed, unlisted) = self.session.snapshot_list().readable(state).await?;
        self.report.unreadable += u64::from(unlisted.lost > 0);
        Ok(listed)
    }

    /// Takes over, as the owner's own, the snapshots that a device for scheduled backups made before it was stolen.
    async fn adopt_snapshots(&mut self, before_theft: Vec<ListedSnapshot>) -> Result<(), SessionError> {
        for listed in before_theft {
            if listed.by.is_some_and(|by| self.session.devices().is_nightly(by))
                && !self.session.snapshot_list().owns(&listed)
            {
                self.writer.insert_snapshot(None, Some(listed.key), listed.snapshot.clipped()).await?;
            }
        }
        Ok(())
    }

    /// Restores the snapshots that one of `states` lists and `now` lacks, if their data is still available.
    async fn restore_snapshots(
        &mut self,
        past: &CommitLog,
        then: &State,
        states: &[State],
        now: &State,
    ) -> Result<(), SessionError> {
        let present = BTreeSet::from_iter(self.readable_snapshots(now).await?.iter().map(ListedSnapshot::identity));
        let before = self.readable_snapshots(then).await?;
        let old = BTreeSet::from_iter(before.iter().map(ListedSnapshot::identity));
        if self.is_rebased {
            self.adopt_snapshots(before).await?;
        }
        // `kept` has the snapshots that the next commit lists so far.
        let mut kept = if self.is_rebased { old.clone() } else { present.clone() };
        let table = self.session.cluster().members().table();
        let mut unavailable = BTreeSet::new();
        let mut restored = Vec::<ListedSnapshot>::new();
        // The tags that each restored snapshot has in later states.
        let mut later_tags = BTreeMap::<SnapshotIdentity, BTreeSet<String>>::new();
        for state in states.iter().chain([now]) {
            let moment =
                past.moments().iter().find(|it| it.time_ms == state.committed_ms && it.time_ms > then.committed_ms);
            // Snapshots that a thief has added stay attributed to the thief, so that they neither count as the latest
            // nor supply chunks to later backups.
            let thief = moment
                .map(|it| it.device())
                .filter(|it| self.is_rebased && table.vault_states().distrusts(self.session.vault_id(), *it));
            for listed in self.readable_snapshots(state).await? {
                let identity = listed.identity();
                if thief.is_none()
                    && let Some(tags) = later_tags.get_mut(&identity)
                {
                    tags.extend(listed.snapshot.tags.iter().cloned());
                }
                // Do not restore intermediate incomplete snapshots: the backup itself has replaced them.
                let is_wanted = listed.snapshot.complete || old.contains(&identity) || present.contains(&identity);
                if !is_wanted || kept.contains(&identity) || unavailable.contains(&identity) {
                    continue;
                }
                if self.availability.has_tree(&self.session.reader(state), &listed.snapshot.files).await {
                    restored.push(ListedSnapshot { by: listed.by.or(thief), ..listed });
                    later_tags.insert(identity.clone(), BTreeSet::new());
                    kept.insert(identity);
                } else {
                    unavailable.insert(identity);
                }
            }
        }

        for mut listed in restored {
            // A tag protects a snapshot from retention, so it must return with the snapshot.
            let later = later_tags.remove(&listed.identity()).unwrap_or_default();
            let tags = &mut listed.snapshot.tags;
            let added = Vec::from_iter(later.into_iter().filter(|tag| !tags.contains(tag)));
            if !added.is_empty() {
                tags.extend(added);
                tags.truncate(TAGS_LIMIT);
                tags.sort();
            }
            pruning::restore_forgotten(&mut self.writer, &listed).await?;
        }

        // Also search the commits' parents. The nodes may have dropped a short-lived state from their history, but
        // later commits still lead to it.
        for listed in self.session.maintenance().forgotten(now).await.unwrap_or_default() {
            let is_wanted =
                listed.snapshot.complete && states.first().is_some_and(|it| listed.snapshot.time_ms > it.committed_ms);
            if is_wanted
                && !kept.contains(&listed.identity())
                && self.availability.has_tree(&self.session.reader(now), &listed.snapshot.files).await
            {
                let is_late = self.is_rebased && listed.snapshot.time_ms > then.committed_ms;
                kept.insert(listed.identity());
                let by = if is_late { listed.by.or(listed.snapshot.device) } else { listed.by };
                pruning::restore_forgotten(&mut self.writer, &ListedSnapshot { by, ..listed }).await?;
            }
        }
        self.report.snapshots = kept.difference(&present).count() as u64;
        self.report.unreadable += unavailable.len() as u64;
        Ok(())
    }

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
            let is_file = !key.ends_with(b"/");
            // A rebased writer starts with the old entries, so it adds the new ones. Any other writer adds the old
            // ones, which `add` does in the second guard.
            match (left, right) {
                (None, Some(new)) if self.is_rebased => _ = self.add(&newer, &key, new).await?,
                (Some(old), None) if self.is_rebased || self.add(&older, &key, old.clone()).await? => {
                    self.report.files += u64::from(is_file);
                }
                (Some(old), Some(new)) if is_file && !self.session.snapshot_list().same_content(&old, &new) => {
                    if !self.reverts {
                        self.report.changed += 1;
                        continue;
                    }
                    if !self.is_rebased && !self.check_available(&older, &old).await {
                        continue;
                    }
                    // The newer version is always kept, unless it is distrusted and unreadable.
                    let keeps_new = !self.is_rebased || self.check_available(&newer, &new).await;
                    self.writer.put_entry(key.clone(), old).await?;
                    self.report.reverted += 1;
                    if keeps_new {
                        self.place(&key, new).await?;
                    }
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

    /// Restores the last version of each file that exists only in the intermediate `states`.
    async fn restore_intermediate_files(&mut self, states: &[State], now: &State) -> Result<(), SessionError> {
        let mut newer = self.session.reader(now);
        for older in states.iter().rev().filter(|state| state.root.is_some()).map(|it| self.session.reader(it)) {
            let mut differences = older.differences(&newer);
            let mut groups = BTreeSet::new();
            while let Some(difference) = self.next_difference(&mut differences).await? {
                let Difference { key, left: Some(old), right: None } = &difference else { continue };
                if self.writer.get(key).await?.is_some() {
                    continue;
                }
                if let Some(group) = self.group_of(&difference, [&older, &newer]).await {
                    groups.insert(group);
                } else if self.add(&older, key, old.clone()).await? {
                    self.report.files += u64::from(!key.ends_with(b"/"));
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
        let is_whole = entry.kind != EntryKind::Snapshot && self.availability.has_file(reader, entry).await;
        self.report.unreadable += u64::from(!is_whole);
        is_whole
    }

    /// Adds an entry if its data is available. Returns whether it was added.
    async fn add(&mut self, reader: &Reader, key: &Bytes, entry: Entry) -> Result<bool, SessionError> {
        Ok(self.check_available(reader, &entry).await && self.place(key, entry).await?)
    }

    /// Puts an entry under its name, or next to the file that already has that name. If a file and a folder would share
    /// a name, the entry goes below `undeleted/`. Returns false if the entry exists already or no name is free.
    async fn place(&mut self, key: &Bytes, entry: Entry) -> Result<bool, SessionError> {
        let mut name = key.clone();
        for number in 1..=MAX_NAME_ATTEMPTS {
            let count = if number > 1 { format!(" {number}") } else { String::new() };
            name = match self.writer.get(&name).await? {
                Some(there) if self.session.snapshot_list().same_content(&there, &entry) => return Ok(false),
                Some(_) => name_with_suffix(key, &format!(" (newer{count})")),
                None => match self.writer.put_entry(name, entry.clone()).await {
                    Err(SessionError::WrongKind { .. }) => {
                        [format!("undeleted{count}/").as_bytes(), key].concat().into()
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
        self.writer.working.has_mixed_live_sets = true;
        if self.session.access().lock_status().grace_period.is_zero()
            || self.writer.base.behind
            || self.writer.base.lacks_commits()
        {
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
