//! Restores snapshots during an *undo*. An undo brings back what a vault had at a chosen earlier time, in its *old
//! state*.
//!
//! It searches two sources: the past states that the nodes keep in their commit log, and the parents of the newest
//! commits. A snapshot is restored only if all its data is still available.
//!
//! After a theft (`UndoMode::RebuildFromOld`), the undo starts from the old state instead of the newest one. A snapshot
//! that the thief has added is then filed under the thief's device, as if a guest (a device that may only add
//! snapshots) had made it. So it neither counts as the latest nor supplies chunks to later backups.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::DeviceId;

use super::{UndoMode, UndoRun};
use crate::session::maintenance::pruning;
use crate::session::{CommitLog, ListedSnapshot, SessionError, State};
use crate::vault::snapshot::{SnapshotIdentity, TAGS_LIMIT};

/// The snapshots that an undo has seen. A `SnapshotIdentity` recognizes one snapshot in different states.
struct SnapshotSearch {
    in_old_state: BTreeSet<SnapshotIdentity>,
    in_newest_state: BTreeSet<SnapshotIdentity>,
    /// The snapshots that the next commit lists so far.
    in_next_commit: BTreeSet<SnapshotIdentity>,
    /// Missing snapshots whose data is gone.
    unavailable: BTreeSet<SnapshotIdentity>,
    /// The snapshots from the commit log that are to be restored.
    to_restore: Vec<ListedSnapshot>,
    /// The tags that each of those has in later states.
    later_tags: BTreeMap<SnapshotIdentity, BTreeSet<String>>,
}

impl UndoRun<'_> {
    /// Restores the snapshots that one of the past `states` lists and the newest state lacks. The `states` are given
    /// oldest first. They begin at `old_state`, or earlier if `deleted_since_ms` is set.
    pub(super) async fn restore_snapshots(
        &mut self,
        log: &CommitLog,
        old_state: &State,
        states: &[State],
        newest_state: &State,
    ) -> Result<(), SessionError> {
        let mut search = self.begin_snapshot_search(old_state, newest_state).await?;

        // Search the states of the commit log. One that a distrusted device committed after the old state is a thief's.
        let table = self.session.cluster().members().table();
        for state in states.iter().chain([newest_state]) {
            // A state is matched with its commit by their common time.
            let commit_after_chosen_time = log
                .commits()
                .iter()
                .find(|commit| commit.time_ms == state.committed_ms && commit.time_ms > old_state.committed_ms);
            let author = commit_after_chosen_time.map(|commit| commit.device());
            let is_thief = |device: &DeviceId| {
                self.mode == UndoMode::RebuildFromOld
                    && table.vault_states().distrusts(self.session.vault_id(), *device)
            };
            let thief = author.filter(is_thief);
            self.search_state(&mut search, state, thief).await?;
        }

        // Restore what was found there, and then what only parent commits list.
        for mut listed in std::mem::take(&mut search.to_restore) {
            // A tag protects a snapshot from retention, so it must return with the snapshot.
            let later_tags = search.later_tags.remove(&listed.identity()).unwrap_or_default();
            add_tags(&mut listed.snapshot.tags, later_tags);
            pruning::restore_forgotten(&mut self.writer, &listed).await?;
        }
        self.restore_from_parent_commits(&mut search, old_state, states.first(), newest_state).await?;
        self.report.snapshots = search.in_next_commit.difference(&search.in_newest_state).count() as u64;
        self.report.unreadable += search.unavailable.len() as u64;
        Ok(())
    }

    /// Lists the snapshots of the old and the newest state. After a theft, also takes over those of the old state.
    async fn begin_snapshot_search(
        &mut self,
        old_state: &State,
        newest_state: &State,
    ) -> Result<SnapshotSearch, SessionError> {
        let in_newest_state =
            BTreeSet::from_iter(self.readable_snapshots(newest_state).await?.iter().map(ListedSnapshot::identity));
        let old_snapshots = self.readable_snapshots(old_state).await?;
        let in_old_state = BTreeSet::from_iter(old_snapshots.iter().map(ListedSnapshot::identity));
        if self.mode == UndoMode::RebuildFromOld {
            self.take_over_nightly_snapshots(old_snapshots).await?;
        }
        let in_next_commit =
            if self.mode == UndoMode::RebuildFromOld { in_old_state.clone() } else { in_newest_state.clone() };
        Ok(SnapshotSearch {
            in_old_state,
            in_newest_state,
            in_next_commit,
            unavailable: BTreeSet::new(),
            to_restore: Vec::new(),
            later_tags: BTreeMap::new(),
        })
    }

    /// Adds the snapshots of one state that the next commit lacks to `search`. `thief` is the device that committed the
    /// state, if that device is distrusted.
    async fn search_state(
        &mut self,
        search: &mut SnapshotSearch,
        state: &State,
        thief: Option<DeviceId>,
    ) -> Result<(), SessionError> {
        for listed in self.readable_snapshots(state).await? {
            let identity = listed.identity();
            // Collect the tags of a snapshot that an earlier state has supplied, but not those that a thief has set.
            if thief.is_none()
                && let Some(tags) = search.later_tags.get_mut(&identity)
            {
                tags.extend(listed.snapshot.tags.iter().cloned());
            }
            // An incomplete snapshot that only intermediate states list was replaced by its own backup, so skip it.
            let is_wanted = listed.snapshot.complete
                || search.in_old_state.contains(&identity)
                || search.in_newest_state.contains(&identity);
            if !is_wanted || search.in_next_commit.contains(&identity) || search.unavailable.contains(&identity) {
                continue;
            }
            if self.availability.has_tree(&self.session.reader(state), &listed.snapshot.files).await {
                let untrusted_author = listed.guest.or(thief);
                search.to_restore.push(ListedSnapshot { guest: untrusted_author, ..listed });
                search.later_tags.insert(identity.clone(), BTreeSet::new());
                search.in_next_commit.insert(identity);
            } else {
                search.unavailable.insert(identity);
            }
        }
        Ok(())
    }

    /// Restores the complete snapshots, made after the `oldest` searched state, that only parent commits still list.
    /// The nodes may have dropped a short-lived state from their log, but later commits still lead to it.
    async fn restore_from_parent_commits(
        &mut self,
        search: &mut SnapshotSearch,
        old_state: &State,
        oldest: Option<&State>,
        newest_state: &State,
    ) -> Result<(), SessionError> {
        // `forgotten` searches the ancestors of the current heads' commits.
        for listed in self.session.maintenance().forgotten(newest_state).await.unwrap_or_default() {
            let is_in_range = oldest.is_some_and(|oldest| listed.snapshot.time_ms > oldest.committed_ms);
            if listed.snapshot.complete
                && is_in_range
                && !search.in_next_commit.contains(&listed.identity())
                && self.availability.has_tree(&self.session.reader(newest_state), &listed.snapshot.files).await
            {
                search.in_next_commit.insert(listed.identity());
                let may_be_from_thief =
                    self.mode == UndoMode::RebuildFromOld && listed.snapshot.time_ms > old_state.committed_ms;
                let author = if may_be_from_thief { listed.guest.or(listed.snapshot.device) } else { listed.guest };
                pruning::restore_forgotten(&mut self.writer, &ListedSnapshot { guest: author, ..listed }).await?;
            }
        }
        Ok(())
    }

    /// Lists a state's snapshots. If a part of the list is lost, that is counted as unreadable.
    async fn readable_snapshots(&mut self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        let (listed, unlisted) = self.session.snapshot_list().readable(state).await?;
        self.report.unreadable += u64::from(unlisted.lost_entries > 0);
        Ok(listed)
    }

    /// Takes over, as the owner's own, the snapshots that a device for scheduled backups made before it was stolen.
    /// Since that device is distrusted now, they would otherwise never count as the user's latest backup.
    async fn take_over_nightly_snapshots(&mut self, before_theft: Vec<ListedSnapshot>) -> Result<(), SessionError> {
        for listed in before_theft {
            let is_by_nightly_device = listed.guest.is_some_and(|guest| self.session.devices().is_nightly(guest));
            if is_by_nightly_device && !self.session.snapshot_list().counts_as_own(&listed) {
                // Replace the entry with one that names no guest as its author.
                let guest = None;
                self.writer.insert_snapshot(guest, Some(listed.key), listed.snapshot.clipped()).await?;
            }
        }
        Ok(())
    }
}

/// Adds the `later_tags` that a snapshot's `tags` lack, up to the limit.
fn add_tags(tags: &mut Vec<String>, later_tags: BTreeSet<String>) {
    let added = Vec::from_iter(later_tags.into_iter().filter(|tag| !tags.contains(tag)));
    if !added.is_empty() {
        tags.extend(added);
        tags.truncate(TAGS_LIMIT);
        tags.sort();
    }
}
