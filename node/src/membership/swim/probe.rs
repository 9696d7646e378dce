//! Confirms by a direct call, a *probe*, that a node is down.
//!
//! Gossip (SWIM) may be wrong, and a peer may lie. So a node that gossip declares down only becomes a *suspect*, and is
//! marked down when a probe fails too. A suspect that answers is probed again until it fails, or gossip reports it up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_net::Endpoint;
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use tokio::sync::Semaphore;

use crate::membership::handle::SwimHandle;
use crate::membership::{Membership, View, exchange};

/// The timeout for a probe.
pub(super) const CONFIRMING_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum time between two probes of a suspect that still answers.
const REPROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The nodes that SWIM has declared down or that have long been silent, and that a probe has yet to confirm as down.
#[derive(Default)]
pub(super) struct Suspects {
    pub(super) nodes: BTreeSet<NodeId>,
    /// The number of probes that each node has failed since the last direct contact.
    pub(super) failed_probes: BTreeMap<NodeId, u32>,
    /// Nodes with a running `ProbeTask`. Gossip may flip faster than a probe finishes.
    pub(super) being_probed: BTreeSet<NodeId>,
}

/// The task that probes one suspect.
pub(super) struct ProbeTask {
    pub(super) node: NodeId,
    pub(super) membership: Arc<Membership>,
    pub(super) endpoint: Endpoint,
    pub(super) permits: Arc<Semaphore>,
    pub(super) suspects: Arc<Mutex<Suspects>>,
    pub(super) swim: SwimHandle,
    /// The time over which the cluster's nodes spread their probes of the same suspect.
    pub(super) spread: Duration,
}

impl ProbeTask {
    /// Probes the node after `delay`, and again until it is marked down or is no longer a suspect.
    pub(super) async fn run(self, delay: Duration) {
        tokio::time::sleep(delay).await;
        loop {
            let Ok(permit) = self.permits.acquire().await else { return };
            let has_answered = answers_probe(&self.endpoint, &self.membership.view(), &self.node).await;
            drop(permit);
            if has_answered {
                self.swim.report_contact(self.node);
            } else if self.mark_down_if_suspect() {
                return;
            }
            // Sleep even if gossip has reported the node up again, so that repeated false reports cause no extra
            // probes.
            tokio::time::sleep(REPROBE_INTERVAL + self.spread).await;
            let mut suspects = self.suspects.lock();
            if !suspects.nodes.contains(&self.node) {
                suspects.being_probed.remove(&self.node);
                return;
            }
        }
    }

    /// Counts a failed probe. If the node is still a suspect, marks it down and returns true.
    fn mark_down_if_suspect(&self) -> bool {
        let node = self.node;
        // Hold the lock until the node is marked down: gossip may report it up right now, and only once.
        let mut suspects = self.suspects.lock();
        *suspects.failed_probes.entry(node).or_default() += 1;
        if !suspects.nodes.remove(&node) {
            return false;
        }
        suspects.being_probed.remove(&node);
        let was_up = self.membership.set_liveness(node, false);
        drop(suspects);
        if was_up {
            tracing::info!(node = %node.short(), "down");
            // A broken connection keeps backing off. Drop it, so that the next call dials afresh.
            self.endpoint.disconnect(node.into());
        }
        true
    }
}

/// Returns whether a node answers a small call.
async fn answers_probe(endpoint: &Endpoint, view: &View, node: &NodeId) -> bool {
    let Some(peer) = view.peer(node) else { return false };
    endpoint.call(&peer, exchange::probe(), Vec::new(), CONFIRMING_PROBE_TIMEOUT).await.is_ok()
}
