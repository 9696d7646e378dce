//! Rides out network outages, such as a router restart or a switch of networks.

use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::quorum::{head_quorum, head_replicas};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::Session;
use crate::cluster::Cluster;

/// How long an upload should keep retrying while too few nodes are reachable ([`Session::outlast`]).
pub const OUTAGE: Duration = Duration::from_secs(900);

/// Average interval between reachability checks.
const PAUSE: Duration = Duration::from_secs(2);

/// Failures are retried for this long after an outage, because reconnecting takes time.
const RETURN: Duration = Duration::from_secs(30);

/// Follows the cluster's members and clocks, and waits out network outages.
#[derive(Clone, Copy)]
pub struct Connection<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Follows the cluster's members and clocks, and waits out network outages.
    #[must_use]
    pub fn connection(&self) -> Connection<'_> {
        Connection { session: self }
    }
}

/// A session's retry policy while too few nodes are reachable.
pub(super) struct Outage {
    cluster: Cluster,
    patience: Mutex<Patience>,
}

#[derive(Clone, Copy, Default)]
struct Patience {
    /// How long an operation is retried after its first failure.
    longest: Duration,
    /// Nodes needed to store anything. `None` for a reader, for which any one node will do.
    needed: Option<usize>,
    /// When too few nodes were last reachable.
    last: Option<Instant>,
}

/// An operation's retry deadline, set by its first failure.
#[derive(Default)]
pub(super) struct Until(Option<Instant>);

impl Outage {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, patience: Mutex::default() }
    }

    /// Whether an operation that has just failed still has time for a retry.
    pub(super) fn has_time(&self, until: &mut Until) -> bool {
        let now = Instant::now();
        !self.cluster.is_folders() && now < *until.0.get_or_insert_with(|| now + self.patience.lock().longest)
    }

    /// Waits between two attempts, with jitter.
    pub(super) async fn pause(&self) {
        self.cluster.pause(PAUSE).await;
    }

    /// Whether too few nodes are reachable to store data or, by estimate, to commit it.
    fn is_on(&self) -> bool {
        self.are_too_few(self.cluster.count_reached())
    }

    fn are_too_few(&self, reached: usize) -> bool {
        let Some(needed) = self.patience.lock().needed else { return reached == 0 };
        let all = self.cluster.members().ring().len();
        let replicas = head_replicas(all);
        reached < needed || reached * replicas < head_quorum(replicas) * all
    }

    /// Waits out an outage and returns whether to retry the failed operation. A failure with enough nodes reachable has
    /// another cause. Once a wait has timed out, later calls do not wait.
    pub(super) async fn has_passed(&self, until: &mut Until) -> bool {
        if !self.has_time(until) {
            return false;
        }
        if !self.is_on() {
            let is_new = self.patience.lock().last.is_some_and(|last| last.elapsed() < RETURN);
            // Finding many nodes silent can take so long that the first no longer counts as away.
            let is_unsure = self.are_too_few(self.cluster.count_not_silent());
            if is_new || is_unsure {
                self.pause().await;
            }
            return is_new || is_unsure;
        }
        tracing::info!(reached = self.cluster.count_reached(), "too few nodes can be reached: waiting for more");
        while self.is_on() {
            self.patience.lock().last = Some(Instant::now());
            self.pause().await;
            if !self.has_time(until) {
                self.patience.lock().longest = Duration::ZERO;
                return false;
            }
            self.cluster.try_refresh().await;
        }
        true
    }
}

impl Connection<'_> {
    /// Bytes sent and received so far. Shows whether a transfer is making progress.
    pub fn traffic(self) -> u64 {
        self.session.inner.endpoint.traffic()
    }

    /// Retries reads, puts and commits for up to `outage` while too few nodes are reachable to store anything.
    pub fn outlast(self, outage: Duration) {
        let needed = Some(self.session.scheme_choice().for_now().degraded_minimum());
        *self.session.inner.outage.patience.lock() = Patience { longest: outage, needed, last: None };
    }

    /// Like [`Session::outlast`], but waits only while no node is reachable. Even a few nodes may hold other data that
    /// the caller wants.
    pub fn outlast_silence(self, outage: Duration) {
        *self.session.inner.outage.patience.lock() = Patience { longest: outage, needed: None, last: None };
    }

    /// Refreshes the member table and returns the nodes that are away.
    pub async fn nodes_away(self) -> Vec<NodeId> {
        self.session.cluster().try_refresh().await;
        self.session.cluster().silent()
    }
}
