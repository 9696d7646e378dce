//! A vault's earlier states, from the heads that its replicas keep. The nodes date them, so no device can backdate one.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt};
use potluck_proto::head::{HeadSet, SignedHead};
use potluck_proto::id::DeviceId;

use super::history::History;
use crate::session::read::fetch::Source;
use crate::session::{Freshness, ListedSnapshot, Session, SessionError, State};

/// States that are loaded at once.
const AT_ONCE: usize = 16;

/// One commit in the history.
#[derive(Debug, Clone)]
pub struct Moment {
    /// When it reached the nodes, in milliseconds since 1970 by their clocks. No two moments have the same.
    pub time_ms: u64,
    /// A prune has put what only this state needs into the trash.
    pub is_swept: bool,
    head: SignedHead,
}

impl Moment {
    /// The device that made it.
    #[must_use]
    pub fn device(&self) -> DeviceId {
        self.head.device.device()
    }

    /// Whether a backup-only device made it. It then has nothing but that device's snapshots.
    #[must_use]
    pub fn is_guests(&self) -> bool {
        self.head.is_guests()
    }
}

/// The history of a vault, as the nodes that are up tell it.
#[derive(Clone)]
pub struct Past {
    session: Session,
    moments: Vec<Moment>,
    source: Source,
}

impl History<'_> {
    /// The earlier states that the nodes keep. It works even if the newest cannot be read.
    pub async fn past(self) -> Past {
        Box::pin(past(self.session)).await
    }
}

pub(crate) async fn past(session: &Session) -> Past {
    let (heads, delay_elapsed) = session.cluster().heads().history(session.vault_id()).await;
    let mut next_ms = 0;
    let moments = heads.into_iter().map(|(time_ms, head)| {
        let time_ms = time_ms.max(next_ms);
        next_ms = time_ms.saturating_add(1);
        Moment { time_ms, is_swept: head.live_set < delay_elapsed, head }
    });
    Past { session: session.clone(), moments: moments.collect(), source: Source::Cluster }
}

impl Past {
    /// The same history for a search, which need not fetch each state again.
    pub(crate) fn with_catalog(self) -> Self {
        Self { source: Source::Catalog, ..self }
    }

    /// The commits that are kept, oldest first.
    #[must_use]
    pub fn moments(&self) -> &[Moment] {
        &self.moments
    }

    /// The first time that has a state.
    #[must_use]
    pub fn begins_ms(&self) -> Option<u64> {
        self.moments.iter().find(|moment| !moment.is_guests()).map(|moment| moment.time_ms)
    }

    /// The time of the last state before the first prune whose delay is running.
    #[must_use]
    pub fn before_prunes_ms(&self) -> Option<u64> {
        let mut kept = self.moments.iter().filter(|it| !it.is_guests() && !it.is_swept).peekable();
        let live_set = kept.peek()?.head.live_set;
        kept.take_while(|it| it.head.live_set == live_set).last().map(|it| it.time_ms)
    }

    pub(crate) fn heads_at(&self, time_ms: u64) -> Result<Vec<SignedHead>, SessionError> {
        self.begins_ms().filter(|first| *first <= time_ms).ok_or(SessionError::NoHistory(self.begins_ms()))?;
        let mut heads = HeadSet::default();
        self.moments.iter().filter(|it| it.time_ms <= time_ms).for_each(|it| _ = heads.offer(it.head.clone()));
        Ok(heads.iter().cloned().collect())
    }

    /// The vault as it was at this time, or at the last time before it that is kept.
    pub async fn at(&self, time_ms: u64) -> Result<State, SessionError> {
        let committed_ms = self.moments.iter().map(|it| it.time_ms).rfind(|ms| *ms <= time_ms).unwrap_or(0);
        self.state_of(self.heads_at(time_ms)?, committed_ms).await
    }

    /// The state of one commit, without those that were concurrent with it.
    pub async fn state(&self, moment: &Moment) -> Result<State, SessionError> {
        self.state_of(vec![moment.head.clone()], moment.time_ms).await
    }

    async fn state_of(&self, heads: Vec<SignedHead>, committed_ms: u64) -> Result<State, SessionError> {
        self.session.inner.keyring.follow()?;
        self.session.inner.keyring.reach(&heads);
        // Only the nodes know whether a swept state is still in their trash.
        let is_swept = self.moments.iter().any(|it| it.time_ms == committed_ms && it.is_swept);
        let state = self
            .session
            .offline()
            .recalled(heads, if is_swept { Source::Cluster } else { self.source.clone() })
            .await?;
        let freshness = Freshness::PossiblyStale("it is from the vault's history".into());
        Ok(State { committed_ms, freshness, is_recalled: false, ..state })
    }

    /// The states of these moments, in their order. Those that cannot be read are left out.
    pub async fn states(&self, moments: Vec<&Moment>) -> Vec<State> {
        let loads = Vec::from_iter(moments.into_iter().map(|moment| self.state(moment)));
        stream::iter(loads).buffered(AT_ONCE).collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    /// The versions of the present files, oldest first. No two in a row are the same.
    pub async fn versions(&self) -> Vec<State> {
        self.readable_versions().await.0
    }

    /// The same, with the number of commits that cannot be read.
    pub(crate) async fn readable_versions(&self) -> (Vec<State>, usize) {
        let kept = Vec::from_iter(self.moments.iter().filter(|it| !it.is_guests() && !it.is_swept));
        let commits = kept.len();
        let mut states = self.states(kept).await;
        let unread = commits - states.len();
        states.dedup_by_key(|state| state.root.as_ref().map(|root| root.id));
        (states, unread)
    }

    /// The complete snapshots that only the history lists, and that the vault's delay still keeps. The oldest comes
    /// first.
    pub async fn forgotten(&self, now: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        if self.session.access().guard().delay.is_zero() {
            return Ok(Vec::new());
        }
        let listed = self.session.snapshot_list().readable(now).await?.0;
        let mut known = BTreeSet::from_iter(listed.iter().map(ListedSnapshot::identity));
        let mut trees = BTreeSet::from([now.snapshots.as_ref().map(|root| root.id)]);
        let mut forgotten = Vec::new();
        // The newest list that has a snapshot knows where its data lay last.
        for state in self.states(self.moments.iter().rev().filter(|it| !it.is_guests() && !it.is_swept).collect()).await
        {
            if trees.insert(state.snapshots.as_ref().map(|root| root.id)) {
                let then = self.session.snapshot_list().snapshots_beside(&state, &known).await.unwrap_or_default();
                forgotten
                    .extend(then.into_iter().filter(|kept| kept.snapshot.complete && known.insert(kept.identity())));
            }
        }
        forgotten.sort_by_key(|kept| kept.snapshot.made_ms(self.session.now_ms()));
        Ok(forgotten)
    }

    /// The newest state whose commit and list of snapshots can be read.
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
