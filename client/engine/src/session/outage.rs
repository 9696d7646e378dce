//! Retries operations during a network outage, such as a router restart or a switch of networks.
//!
//! An *outage* is a period in which too few nodes are reachable. By default a session does not wait; long jobs opt in
//! through the `Connection` handle.
//!
//! A node counts as *reachable* unless it is down or a call to it has failed recently. `count_not_down_or_failed` is
//! stricter: it leaves out every node whose last call has failed, however long ago that was.

use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::placement::quorum::{head_quorum, head_replicas};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::Session;
use crate::cluster::Cluster;

/// How long an upload should keep retrying while too few nodes are reachable. See `Connection::retry_outages_for`.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(900);

/// Average interval between reachability checks.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Failures are retried for this long after an outage, because reconnecting takes time.
const RECONNECT_PERIOD: Duration = Duration::from_secs(30);

/// A handle for the session's connection to the cluster. This file has its methods for outages.
#[derive(Clone, Copy)]
pub struct Connection<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Returns the handle for the connection to the cluster.
    #[must_use]
    pub fn connection(&self) -> Connection<'_> {
        Connection { session: self }
    }
}

/// A session's retry policy while too few nodes are reachable.
pub(super) struct OutagePolicy {
    cluster: Cluster,
    settings: Mutex<RetrySettings>,
}

#[derive(Clone, Copy, Default)]
struct RetrySettings {
    /// How long an operation is retried after its first failure.
    timeout: Duration,
    required_nodes: RequiredNodes,
    /// When too few nodes were last reachable.
    last_outage: Option<Instant>,
}

/// How many reachable nodes an operation needs.
#[derive(Clone, Copy, Default)]
enum RequiredNodes {
    /// Any one node will do, as for a reader.
    #[default]
    AnyNode,
    /// This many to store a stripe, and also a quorum of head replicas.
    AtLeast(usize),
}

/// An operation's retry deadline, which its first failure sets.
#[derive(Default)]
pub(super) struct RetryDeadline(Option<Instant>);

impl OutagePolicy {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, settings: Mutex::default() }
    }

    /// Returns whether an operation that has just failed still has time for a retry. The first call starts its
    /// `deadline`.
    pub(super) fn has_time(&self, deadline: &mut RetryDeadline) -> bool {
        let now = Instant::now();
        // A session that reads only local folders has no outages.
        if self.cluster.is_local_only() {
            return false;
        }
        let expires_at = *deadline.0.get_or_insert_with(|| now + self.settings.lock().timeout);
        now < expires_at
    }

    /// Waits between two attempts, with jitter.
    pub(super) async fn pause(&self) {
        self.cluster.back_off(POLL_INTERVAL).await;
    }

    /// Returns whether too few nodes are reachable to store data or, by estimate, to commit it.
    fn is_ongoing(&self) -> bool {
        self.are_too_few(self.cluster.count_reachable())
    }

    /// Returns whether `reached` nodes are too few for the operation.
    fn are_too_few(&self, reached: usize) -> bool {
        let RequiredNodes::AtLeast(needed) = self.settings.lock().required_nodes else { return reached == 0 };
        let node_count = self.cluster.members().ring().len();
        let replica_count = head_replicas(node_count);
        // Assume that the same fraction of the head replicas is reachable as of all nodes. With 10 of 30 nodes reached,
        // that is 5 of 15 replicas, which is less than a quorum.
        reached < needed || reached * replica_count < head_quorum(replica_count) * node_count
    }

    /// Returns whether an outage may have caused a failure although enough nodes are reachable now.
    fn may_have_caused_failure(&self) -> bool {
        let has_just_ended =
            self.settings.lock().last_outage.is_some_and(|last_outage| last_outage.elapsed() < RECONNECT_PERIOD);
        // A failed call makes a node unreachable only for a while. Timing out on many nodes can take so long that the
        // first of them counts as reachable again, so use the count that does not forget failures.
        let may_be_ongoing = self.are_too_few(self.cluster.count_not_down_or_failed());
        has_just_ended || may_be_ongoing
    }

    /// Waits until an outage is over, and returns whether to retry the failed operation. A failure that no outage
    /// explains is not retried. Once a wait has timed out, later calls do not wait.
    pub(super) async fn wait_for_retry(&self, deadline: &mut RetryDeadline) -> bool {
        if !self.has_time(deadline) {
            return false;
        }
        if !self.is_ongoing() {
            let should_retry = self.may_have_caused_failure();
            if should_retry {
                self.pause().await;
            }
            return should_retry;
        }
        tracing::info!(reached = self.cluster.count_reachable(), "too few nodes can be reached: waiting for more");
        while self.is_ongoing() {
            self.settings.lock().last_outage = Some(Instant::now());
            self.pause().await;
            if !self.has_time(deadline) {
                self.settings.lock().timeout = Duration::ZERO;
                return false;
            }
            self.cluster.try_refresh().await;
        }
        true
    }
}

impl Connection<'_> {
    /// Returns the bytes sent and received so far, which shows whether a transfer is making progress.
    pub fn traffic(self) -> u64 {
        self.session.inner.endpoint.traffic()
    }

    /// Retries reads, puts and commits for up to `timeout` while too few nodes are reachable to store anything.
    pub fn retry_outages_for(self, timeout: Duration) {
        let fewest_shards_per_stripe = self.session.scheme_choice().effective().degraded_minimum();
        let required_nodes = RequiredNodes::AtLeast(fewest_shards_per_stripe);
        *self.session.inner.outage.settings.lock() = RetrySettings { timeout, required_nodes, last_outage: None };
    }

    /// Like `retry_outages_for`, but waits only while no node at all is reachable. Even a few nodes may hold other data
    /// that the caller wants.
    pub(crate) fn retry_total_outages_for(self, timeout: Duration) {
        *self.session.inner.outage.settings.lock() =
            RetrySettings { timeout, required_nodes: RequiredNodes::AnyNode, last_outage: None };
    }

    /// Refreshes the member table and returns the nodes that do not answer.
    pub(crate) async fn unreachable_nodes(self) -> Vec<NodeId> {
        self.session.cluster().try_refresh().await;
        self.session.cluster().down_or_failed_nodes()
    }
}
