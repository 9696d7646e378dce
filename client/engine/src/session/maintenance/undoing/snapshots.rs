//! The part of an undo that restores snapshots. `then` is the state at the chosen time, and `now` is the newest state.
//!
//! It searches two sources: the past states in the nodes' commit log, and the parents of the newest commits. A snapshot
//! is recognized across states by its *identity*, and is restored only if all its data is still available.
//!
//! After a theft the undo is *rebased*: it starts from `then` instead of `now`. Snapshots that the thief has added then
//! stay attributed to the thief's device, so that they neither count as the latest nor supply chunks to later backups.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::DeviceId;

use super::UndoRun;
use crate::session::maintenance::pruning;
use crate::session::{CommitLog, ListedSnapshot, SessionError, State};
use crate::vault::snapshot::{SnapshotIdentity, TAGS_LIMIT};

/// The snapshots that an undo has seen, by their identities.
struct SnapshotSearch {
    in_then: BTreeSet<SnapshotIdentity>,
    in_now: BTreeSet<SnapshotIdentity>,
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
    /// Restores the snapshots that one of the past `states` lists and `now` lacks.
    pub(super) async fn restore_snapshots(
        &mut self,
        log: &CommitLog,
        then: &State,
        states: &[State],
        now: &State,
    ) -> Result<(), SessionError> {
        let mut search = self.begin_snapshot_search(then, now).await?;
        let table = self.session.cluster().members().table();
        for state in states.iter().chain([now]) {
            let later_commit = log
                .commits()
                .iter()
                .find(|commit| commit.time_ms == state.committed_ms && commit.time_ms > then.committed_ms);
            let is_thief =
                |device: &DeviceId| self.is_rebased && table.vault_states().distrusts(self.session.vault_id(), *device);
            let thief = later_commit.map(|commit| commit.device()).filter(is_thief);
            self.search_state(&mut search, state, thief).await?;
        }
        for mut listed in std::mem::take(&mut search.to_restore) {
            // A tag protects a snapshot from retention, so it must return with the snapshot.
            let later_tags = search.later_tags.remove(&listed.identity()).unwrap_or_default();
            add_tags(&mut listed.snapshot.tags, later_tags);
            pruning::restore_forgotten(&mut self.writer, &listed).await?;
        }
        self.restore_from_parent_commits(&mut search, then, states.first(), now).await?;
        self.report.snapshots = search.in_next_commit.difference(&search.in_now).count() as u64;
        self.report.unreadable += search.unavailable.len() as u64;
        Ok(())
    }

    /// Lists the snapshots of `then` and `now`. A rebased undo also takes over those of `then`.
    async fn begin_snapshot_search(&mut self, then: &State, now: &State) -> Result<SnapshotSearch, SessionError> {
        let in_now = BTreeSet::from_iter(self.readable_snapshots(now).await?.iter().map(ListedSnapshot::identity));
        let old_snapshots = self.readable_snapshots(then).await?;
        let in_then = BTreeSet::from_iter(old_snapshots.iter().map(ListedSnapshot::identity));
        if self.is_rebased {
            self.adopt_snapshots(old_snapshots).await?;
        }
        let in_next_commit = if self.is_rebased { in_then.clone() } else { in_now.clone() };
        Ok(SnapshotSearch {
            in_then,
            in_now,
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
            if thief.is_none()
                && let Some(tags) = search.later_tags.get_mut(&identity)
            {
                tags.extend(listed.snapshot.tags.iter().cloned());
            }
            // Do not restore intermediate incomplete snapshots: the backup itself has replaced them.
            let is_wanted =
                listed.snapshot.complete || search.in_then.contains(&identity) || search.in_now.contains(&identity);
            if !is_wanted || search.in_next_commit.contains(&identity) || search.unavailable.contains(&identity) {
                continue;
            }
            if self.availability.has_tree(&self.session.reader(state), &listed.snapshot.files).await {
                search.to_restore.push(ListedSnapshot { guest: listed.guest.or(thief), ..listed });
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
        then: &State,
        oldest: Option<&State>,
        now: &State,
    ) -> Result<(), SessionError> {
        for listed in self.session.maintenance().forgotten(now).await.unwrap_or_default() {
            let is_in_range = oldest.is_some_and(|oldest| listed.snapshot.time_ms > oldest.committed_ms);
            if listed.snapshot.complete
                && is_in_range
                && !search.in_next_commit.contains(&listed.identity())
                && self.availability.has_tree(&self.session.reader(now), &listed.snapshot.files).await
            {
                search.in_next_commit.insert(listed.identity());
                let may_be_from_thief = self.is_rebased && listed.snapshot.time_ms > then.committed_ms;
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
    async fn adopt_snapshots(&mut self, before_theft: Vec<ListedSnapshot>) -> Result<(), SessionError> {
        for listed in before_theft {
            if listed.guest.is_some_and(|guest| self.session.devices().is_nightly(guest))
                && !self.session.snapshot_list().counts_as_own(&listed)
            {
                self.writer.insert_snapshot(None, Some(listed.key), listed.snapshot.clipped()).await?;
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
