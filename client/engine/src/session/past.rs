//! Reads a vault's *history* (a `CommitLog`): the earlier commits whose heads its replicas keep, for undo and for
//! recovery after a theft. The nodes timestamp these heads, so no device can backdate one.
//!
//! A *state* is the vault's files and snapshots as of some commits. A *guest* is a device whose commits contain only
//! its own snapshots.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt};
use potluck_proto::head::{HeadSet, SignedHead};
use potluck_proto::id::DeviceId;

use super::history::VaultHistory;
use crate::session::read::fetch::MetadataSource;
use crate::session::{Freshness, ListedSnapshot, Session, SessionError, State};

/// States that are loaded at once.
const MAX_CONCURRENT_LOADS: usize = 16;

/// One commit in the history.
#[derive(Debug, Clone)]
pub struct PastCommit {
    /// When it reached the nodes, in milliseconds since 1970 by their clocks. It is unique within a history.
    pub time_ms: u64,
    /// Whether a prune has moved the data that only this state needs into the trash.
    pub(crate) is_pruned: bool,
    head: SignedHead,
}

impl PastCommit {
    /// The device that made it.
    #[must_use]
    pub(crate) fn device(&self) -> DeviceId {
        self.head.device.device()
    }

    /// Returns whether a guest made the commit. It then contains only that guest's snapshots.
    #[must_use]
    pub(crate) fn is_from_guest(&self) -> bool {
        self.head.is_from_guest()
    }
}

/// The history of a vault, as reported by the nodes that are up.
#[derive(Clone)]
pub struct CommitLog {
    session: Session,
    commits: Vec<PastCommit>,
    source: MetadataSource,
}

impl VaultHistory<'_> {
    /// Fetches the earlier heads that the nodes keep. It works even if the newest state cannot be read.
    pub async fn past(self) -> CommitLog {
        Box::pin(past(self.session)).await
    }
}

/// Implements `VaultHistory::past`.
pub(crate) async fn past(session: &Session) -> CommitLog {
    // The second result is the number of the newest live set whose grace period has elapsed. The nodes have acted on
    // that prune, so a head that is based on an earlier live set may have lost its data.
    let (heads, last_expired_live_set) = session.cluster().heads().history(session.vault_id()).await;
    let mut commits = Vec::with_capacity(heads.len());
    let mut first_unused_ms = 0;
    for (received_ms, head) in heads {
        // Make the times unique, so that each identifies one commit.
        let time_ms = received_ms.max(first_unused_ms);
        first_unused_ms = time_ms.saturating_add(1);
        commits.push(PastCommit { time_ms, is_pruned: head.live_set < last_expired_live_set, head });
    }
    CommitLog { session: session.clone(), commits, source: MetadataSource::Cluster }
}

impl CommitLog {
    /// Makes the history's states read through the catalog, so that a search need not fetch each state again.
    pub(crate) fn with_catalog(self) -> Self {
        Self { source: MetadataSource::Catalog, ..self }
    }

    /// The commits that are kept, oldest first.
    #[must_use]
    pub fn commits(&self) -> &[PastCommit] {
        &self.commits
    }

    /// Returns the commits that are not a guest's and whose data is not pruned, oldest first.
    fn restorable_commits(&self) -> impl DoubleEndedIterator<Item = &PastCommit> {
        self.commits.iter().filter(|commit| !commit.is_from_guest() && !commit.is_pruned)
    }

    /// Returns the time of the oldest commit that is not a guest's.
    #[must_use]
    pub(crate) fn begins_ms(&self) -> Option<u64> {
        self.commits.iter().find(|commit| !commit.is_from_guest()).map(|commit| commit.time_ms)
    }

    /// Returns the time to go back to in order to undo every prune that is still in its grace period. That is the time
    /// of the last commit before the first such prune.
    #[must_use]
    pub(crate) fn earliest_undo_ms(&self) -> Option<u64> {
        // Each prune starts a new live set.
        let oldest_live_set = self.restorable_commits().next()?.head.live_set;
        let before_next_prune = self.restorable_commits().take_while(|commit| commit.head.live_set == oldest_live_set);
        before_next_prune.last().map(|commit| commit.time_ms)
    }

    /// Returns the heads that were current at this time. Fails if the history begins later.
    pub(crate) fn heads_at(&self, time_ms: u64) -> Result<Vec<SignedHead>, SessionError> {
        let begins_ms = self.begins_ms();
        if begins_ms.is_none_or(|begins_ms| begins_ms > time_ms) {
            return Err(SessionError::NoHistory(begins_ms));
        }
        // The set keeps only the heads that no other head supersedes.
        let mut current_heads = HeadSet::default();
        for commit in self.commits.iter().filter(|commit| commit.time_ms <= time_ms) {
            let _ = current_heads.offer(commit.head.clone());
        }
        Ok(current_heads.iter().cloned().collect())
    }

    /// Returns the vault as of the last kept commit at or before this time. Fails if the history begins later.
    pub async fn state_at(&self, time_ms: u64) -> Result<State, SessionError> {
        let committed_ms = self.commits.iter().map(|commit| commit.time_ms).rfind(|ms| *ms <= time_ms).unwrap_or(0);
        self.state_from_heads(self.heads_at(time_ms)?, committed_ms).await
    }

    /// Returns the state of one commit, without those that were concurrent with it.
    pub(crate) async fn state_of_commit(&self, commit: &PastCommit) -> Result<State, SessionError> {
        self.state_from_heads(vec![commit.head.clone()], commit.time_ms).await
    }

    /// Merges these heads, of which the last was committed at `committed_ms`.
    async fn state_from_heads(&self, heads: Vec<SignedHead>, committed_ms: u64) -> Result<State, SessionError> {
        // Both calls load keys that the heads may need.
        self.session.inner.keyring.load_roster()?;
        self.session.inner.keyring.derive_keys_for(&heads);
        // Bypass the catalog for a pruned state. Only the nodes can show whether it is still in their trash.
        let is_pruned = self.commits.iter().any(|commit| commit.time_ms == committed_ms && commit.is_pruned);
        let source = if is_pruned { MetadataSource::Cluster } else { self.source.clone() };
        let state = self.session.offline().state_from_heads(heads, source).await?;
        // That call marks the state as built from heads saved on this computer, but these came from the nodes.
        let freshness = Freshness::PossiblyStale("it is from the vault's history".into());
        Ok(State { committed_ms, freshness, is_from_saved_heads: false, ..state })
    }

    /// Returns the states of these commits, in their order. Those that cannot be read are left out.
    pub(crate) async fn states_of_commits(&self, commits: Vec<&PastCommit>) -> Vec<State> {
        let loads = Vec::from_iter(commits.into_iter().map(|commit| self.state_of_commit(commit)));
        let results: Vec<_> = stream::iter(loads).buffered(MAX_CONCURRENT_LOADS).collect().await;
        results.into_iter().filter_map(Result::ok).collect()
    }

    /// Returns the versions of the live files, oldest first. Consecutive duplicates are left out.
    pub(crate) async fn versions(&self) -> Vec<State> {
        let (versions, _) = self.versions_and_unreadable_count().await;
        versions
    }

    /// Like `versions`, but also returns the number of commits that cannot be read.
    pub(crate) async fn versions_and_unreadable_count(&self) -> (Vec<State>, usize) {
        let commits = Vec::from_iter(self.restorable_commits());
        let commit_count = commits.len();
        let mut states = self.states_of_commits(commits).await;
        let unreadable_count = commit_count - states.len();
        states.dedup_by_key(|state| state.root.as_ref().map(|root| root.id));
        (states, unreadable_count)
    }

    /// Returns the complete snapshots that the `current` state has forgotten, but that the deletion grace period still
    /// keeps. The oldest comes first.
    pub async fn forgotten_snapshots(&self, current: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        if self.session.access().lock_status().grace_period.is_zero() {
            return Ok(Vec::new());
        }
        let (current_snapshots, _) = self.session.snapshot_list().readable(current).await?;
        let mut seen_snapshots = BTreeSet::from_iter(current_snapshots.iter().map(ListedSnapshot::identity));
        let snapshot_tree_id = |state: &State| state.snapshots.as_ref().map(|root| root.id);
        let mut seen_trees = BTreeSet::from([snapshot_tree_id(current)]);
        let mut forgotten = Vec::new();
        // Go from newest to oldest: the newest list that has a snapshot has the latest location of its data.
        let newest_first = self.restorable_commits().rev().collect();
        for state in self.states_of_commits(newest_first).await {
            if !seen_trees.insert(snapshot_tree_id(&state)) {
                continue;
            }
            let unseen =
                self.session.snapshot_list().snapshots_except(&state, &seen_snapshots).await.unwrap_or_default();
            for listed in unseen {
                if listed.snapshot.complete && seen_snapshots.insert(listed.identity()) {
                    forgotten.push(listed);
                }
            }
        }
        forgotten.sort_by_key(|listed| listed.snapshot.made_ms(self.session.now_ms()));
        Ok(forgotten)
    }

    /// Returns the newest state whose commit and list of snapshots can be read.
    pub async fn last_readable(&self) -> Option<State> {
        for commit in self.commits.iter().rev() {
            if let Ok(state) = self.state_at(commit.time_ms).await
                && self.session.snapshots(&state).await.is_ok()
            {
                return Some(state);
            }
        }
        None
    }
}
