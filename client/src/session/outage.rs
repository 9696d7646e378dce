//! Patience with a network that is gone for a while: a router starts anew, a machine changes its network.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::quorum::{head_quorum, head_replicas};
use tokio::time::Instant;

use super::Session;
use crate::cluster::Cluster;

/// How long an upload should go on trying while too few nodes can be reached ([`Session::outlast`]).
pub const OUTAGE: Duration = Duration::from_secs(900);

/// About how long it is waited between two looks at who is there.
const PAUSE: Duration = Duration::from_secs(2);

/// So long after an outage what fails may be tried again: who is back is not reached at once.
const RETURN: Duration = Duration::from_secs(30);

/// What a session does while too few nodes can be reached.
pub(super) struct Outage {
    cluster: Cluster,
    patience: Mutex<Patience>,
}

#[derive(Clone, Copy, Default)]
struct Patience {
    /// For how long something is tried after it has failed for the first time.
    longest: Duration,
    /// Nodes without which nothing can be stored. `None` for a reader, which makes do with any one.
    needed: Option<usize>,
    /// When too few were there last.
    last: Option<Instant>,
}

/// Until when something that has failed may be tried again; its first failure decides.
#[derive(Default)]
pub(super) struct Until(Option<Instant>);

impl Outage {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, patience: Mutex::default() }
    }

    fn patience(&self) -> MutexGuard<'_, Patience> {
        self.patience.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether something that has just failed may be tried again, if only the network is in its way.
    pub(super) fn has_time(&self, until: &mut Until) -> bool {
        let now = Instant::now();
        now < *until.0.get_or_insert_with(|| now + self.patience().longest)
    }

    /// Waits about so long as there is between two tries.
    pub(super) async fn pause(&self) {
        self.cluster.pause(PAUSE).await;
    }

    /// Whether too few nodes can be reached to store anything, or, as far as can be told, to commit it.
    fn is_on(&self) -> bool {
        self.are_too_few(self.cluster.count_reached())
    }

    fn are_too_few(&self, reached: usize) -> bool {
        let Some(needed) = self.patience().needed else { return reached == 0 };
        let all = self.cluster.members().ring().len();
        let replicas = head_replicas(all);
        reached < needed || reached * replicas < head_quorum(replicas) * all
    }

    /// Whether something that has just failed should be tried again, as too few nodes could be reached. Waits until enough can. What fails with
    /// enough nodes there has another cause; and where it was waited in vain, nothing is waited for any more.
    pub(super) async fn has_passed(&self, until: &mut Until) -> bool {
        if !self.has_time(until) {
            return false;
        }
        if !self.is_on() {
            let is_new = self.patience().last.is_some_and(|last| last.elapsed() < RETURN);
            // To find many nodes silent takes longer than the first of them is taken for away.
            let is_unsure = self.are_too_few(self.cluster.count_not_silent());
            if is_new || is_unsure {
                self.pause().await;
            }
            return is_new || is_unsure;
        }
        tracing::info!(reached = self.cluster.count_reached(), "too few nodes can be reached: waiting for more");
        while self.is_on() {
            self.patience().last = Some(Instant::now());
            self.pause().await;
            if !self.has_time(until) {
                self.patience().longest = Duration::ZERO;
                return false;
            }
            if let Err(error) = self.cluster.refresh().await {
                tracing::debug!(%error, "members cannot be refreshed");
            }
        }
        true
    }
}

impl Session {
    /// While so few nodes can be reached that nothing could be stored, goes on trying for so long instead of failing at once: to read, to store
    /// and to commit.
    pub fn outlast(&self, outage: Duration) {
        let needed = Some(self.scheme().degraded_minimum());
        *self.inner.outage.patience() = Patience { longest: outage, needed, last: None };
    }

    /// As [`Session::outlast`], but only while no node at all can be reached: the few that are there may have other
    /// things that are wanted.
    pub fn outlast_silence(&self, outage: Duration) {
        *self.inner.outage.patience() = Patience { longest: outage, needed: None, last: None };
    }

    /// The nodes that are away, by what the others say now.
    pub async fn nodes_away(&self) -> Vec<NodeId> {
        if let Err(error) = self.cluster().refresh().await {
            tracing::debug!(%error, "members cannot be refreshed");
        }
        self.cluster().silent()
    }
}
