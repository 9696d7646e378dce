//! Reads a vault's earlier states from the old heads that its replicas keep, for undo and for recovery after a theft.
//! The nodes timestamp these heads, so no device can backdate one. A *moment* is one such head with its time.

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
    pub(crate) fn is_guests(&self) -> bool {
        self.head.is_from_guest()
    }
}

/// The history of a vault, as reported by the nodes that are up.
#[derive(Clone)]
pub struct CommitLog {
    session: Session,
    moments: Vec<PastCommit>,
    source: MetadataSource,
}

impl VaultHistory<'_> {
    /// Fetches the earlier heads that the nodes keep. It works even if the newest state cannot be read.
    pub async fn past(self) -> CommitLog {
        Box::pin(past(self.session)).await
    }
}

pub(crate) async fn past(session: &Session) -> CommitLog {
    // `delay_elapsed` is the number of the newest live set whose grace period has elapsed.
    let (heads, delay_elapsed) = session.cluster().heads().history(session.vault_id()).await;
    let mut next_ms = 0;
    let moments = heads.into_iter().map(|(time_ms, head)| {
        // Make the times unique, so that each identifies one commit.
        let time_ms = time_ms.max(next_ms);
        next_ms = time_ms.saturating_add(1);
        PastCommit { time_ms, is_pruned: head.live_set < delay_elapsed, head }
    });
    CommitLog { session: session.clone(), moments: moments.collect(), source: MetadataSource::Cluster }
}

impl CommitLog {
    /// Makes the history's states read through the catalog, so that a search need not fetch each state again.
    pub(crate) fn with_catalog(self) -> Self {
        Self { source: MetadataSource::Catalog, ..self }
    }

    /// The commits that are kept, oldest first.
    #[must_use]
    pub fn moments(&self) -> &[PastCommit] {
        &self.moments
    }

    /// Returns the time of the oldest state that an owner's device committed.
    #[must_use]
    pub(crate) fn begins_ms(&self) -> Option<u64> {
        self.moments.iter().find(|moment| !moment.is_guests()).map(|moment| moment.time_ms)
    }

    /// Returns the time of the last state before the first prune whose deletion grace period is still running.
    #[must_use]
    pub(crate) fn before_prunes_ms(&self) -> Option<u64> {
        let mut kept = self.moments.iter().filter(|it| !it.is_guests() && !it.is_pruned).peekable();
        let live_set = kept.peek()?.head.live_set;
        kept.take_while(|it| it.head.live_set == live_set).last().map(|it| it.time_ms)
    }

    /// Returns the heads that were current at this time. Fails if the history begins later.
    pub(crate) fn heads_at(&self, time_ms: u64) -> Result<Vec<SignedHead>, SessionError> {
        let begins_ms = self.begins_ms();
        if begins_ms.is_none_or(|first| first > time_ms) {
            return Err(SessionError::NoHistory(begins_ms));
        }
        let mut heads = HeadSet::default();
        for moment in self.moments.iter().filter(|moment| moment.time_ms <= time_ms) {
            let _ = heads.offer(moment.head.clone());
        }
        Ok(heads.iter().cloned().collect())
    }

    /// Returns the vault as it was at this time, or at the last earlier time that is kept.
    pub async fn at(&self, time_ms: u64) -> Result<State, SessionError> {
        let committed_ms = self.moments.iter().map(|it| it.time_ms).rfind(|ms| *ms <= time_ms).unwrap_or(0);
        self.state_of(self.heads_at(time_ms)?, committed_ms).await
    }

    /// The state of one commit, without those that were concurrent with it.
    pub(crate) async fn state(&self, moment: &PastCommit) -> Result<State, SessionError> {
        self.state_of(vec![moment.head.clone()], moment.time_ms).await
    }

    async fn state_of(&self, heads: Vec<SignedHead>, committed_ms: u64) -> Result<State, SessionError> {
        self.session.inner.keyring.load_roster()?;
        self.session.inner.keyring.derive_keys_for(&heads);
        // Bypass the catalog for a pruned state. Only the nodes can show whether it is still in their trash.
        let is_swept = self.moments.iter().any(|it| it.time_ms == committed_ms && it.is_pruned);
        let source = if is_swept { MetadataSource::Cluster } else { self.source.clone() };
        let state = self.session.offline().state_from_heads(heads, source).await?;
        let freshness = Freshness::PossiblyStale("it is from the vault's history".into());
        Ok(State { committed_ms, freshness, is_recalled: false, ..state })
    }

    /// Returns the states of these commits, in their order. Those that cannot be read are left out.
    pub(crate) async fn states(&self, moments: Vec<&PastCommit>) -> Vec<State> {
        let loads = Vec::from_iter(moments.into_iter().map(|moment| self.state(moment)));
        stream::iter(loads).buffered(MAX_CONCURRENT_LOADS).collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    /// Returns the versions of the live files, oldest first. Consecutive duplicates are left out.
    pub(crate) async fn versions(&self) -> Vec<State> {
        self.readable_versions().await.0
    }

    /// Like `versions`, but also returns the number of commits that cannot be read.
    pub(crate) async fn readable_versions(&self) -> (Vec<State>, usize) {
        let kept = Vec::from_iter(self.moments.iter().filter(|it| !it.is_guests() && !it.is_pruned));
        let commits = kept.len();
        let mut states = self.states(kept).await;
        let unread = commits - states.len();
        states.dedup_by_key(|state| state.root.as_ref().map(|root| root.id));
        (states, unread)
    }

    /// Returns the complete snapshots that were forgotten, but that the deletion grace period still keeps. The oldest
    /// comes first.
    pub async fn forgotten(&self, now: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        if self.session.access().lock_status().grace_period.is_zero() {
            return Ok(Vec::new());
        }
        let listed = self.session.snapshot_list().readable(now).await?.0;
        let mut known = BTreeSet::from_iter(listed.iter().map(ListedSnapshot::identity));
        let mut trees = BTreeSet::from([now.snapshots.as_ref().map(|root| root.id)]);
        let mut forgotten = Vec::new();
        // Go from newest to oldest: the newest list that has a snapshot has the latest location of its data.
        let newest_first = self.moments.iter().rev().filter(|it| !it.is_guests() && !it.is_pruned).collect();
        for state in self.states(newest_first).await {
            if trees.insert(state.snapshots.as_ref().map(|root| root.id)) {
                let then = self.session.snapshot_list().snapshots_except(&state, &known).await.unwrap_or_default();
                forgotten
                    .extend(then.into_iter().filter(|kept| kept.snapshot.complete && known.insert(kept.identity())));
            }
        }
        forgotten.sort_by_key(|kept| kept.snapshot.made_ms(self.session.now_ms()));
        Ok(forgotten)
    }

    /// Returns the newest state whose commit and list of snapshots can be read.
    pub async fn last_readable(&self) -> Option<State> {
        for moment in self.moments.iter().rev() {
            if let Ok(state) = self.at(moment.time_ms).await
                && self.session.snapshots(&state).await.is_ok()
            {
                return Some(state);
            }
        }
        None
    }
}
