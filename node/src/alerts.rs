//! The queue through which the rest of the node asks repair to check a stripe ahead of its schedule.
//!
//! Scrub, the inventory and the RPC handlers add alerts, and the repair task takes them. A *loss* alert says that a
//! shard is gone. A *move* alert says that some nodes have gained or dropped shards of a stripe. Alerts are only hints:
//! if the queue is full they are dropped, and repair finds the change in one of its periodic passes over all stripes.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;

/// The maximum number of stripes with a pending alert of each kind.
const MAX_STRIPES: usize = 65_536;

/// The maximum number of nodes in the move alert of one stripe.
const MAX_NODES_PER_MOVE: usize = 16;

/// The pending alerts.
#[derive(Debug, Default)]
pub struct Alerts {
    losses: Mutex<BTreeSet<StripeId>>,
    moves: Mutex<BTreeMap<StripeId, BTreeSet<NodeId>>>,
    loss_reported: Notify,
    /// Notified when a move is reported.
    pub(crate) move_reported: Notify,
    /// Notified to request a pass over all stripes, because a caller needs current figures or many shards are gone.
    pub(crate) survey_wanted: Notify,
}

impl Alerts {
    /// Reports that a shard of this stripe is gone.
    pub fn add_loss(&self, stripe: StripeId) {
        let mut losses = self.losses.lock();
        if losses.len() < MAX_STRIPES {
            losses.insert(stripe);
        }
        self.loss_reported.notify_one();
    }

    /// Returns whether any loss alert is pending.
    #[must_use]
    pub(crate) fn has_losses(&self) -> bool {
        !self.losses.lock().is_empty()
    }

    /// Takes all pending loss alerts.
    pub(crate) fn take_losses(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut self.losses.lock())
    }

    /// Waits until a loss is reported.
    pub(crate) async fn wait_for_loss(&self) {
        self.loss_reported.notified().await;
    }

    /// Reports that `nodes` have gained or dropped shards of a stripe.
    pub(crate) fn add_move(&self, stripe: StripeId, nodes: BTreeSet<NodeId>) {
        let mut moves = self.moves.lock();
        if moves.len() < MAX_STRIPES || moves.contains_key(&stripe) {
            let changed_nodes = moves.entry(stripe).or_default();
            let free_slots = MAX_NODES_PER_MOVE.saturating_sub(changed_nodes.len());
            changed_nodes.extend(nodes.into_iter().take(free_slots));
        }
        self.move_reported.notify_one();
    }

    /// Returns whether any move alert is pending.
    pub(crate) fn has_moves(&self) -> bool {
        !self.moves.lock().is_empty()
    }

    /// Takes all pending move alerts.
    pub(crate) fn take_moves(&self) -> BTreeMap<StripeId, BTreeSet<NodeId>> {
        std::mem::take(&mut self.moves.lock())
    }
}
