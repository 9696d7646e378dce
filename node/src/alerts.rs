//! The stripes that the survey should look at out of turn, as other parts of the node report them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use potluck_proto::id::{NodeId, StripeId};
use tokio::sync::Notify;

/// Most stripes with a pending alert. The survey reaches the others in time.
const ALERTS: usize = 65_536;

/// Most nodes remembered per stripe as holding different shards than before.
const MOVED_TO: usize = 16;

/// Stripes that need a look out of turn.
#[derive(Debug, Default)]
pub struct Alerts {
    stripes: Mutex<BTreeSet<StripeId>>,
    moved: Mutex<BTreeMap<StripeId, BTreeSet<NodeId>>>,
    wake: Notify,
    /// Notified when a move is reported.
    pub(crate) move_reported: Notify,
}

impl Alerts {
    /// Reports that a shard of this stripe is gone.
    pub fn add(&self, stripe: StripeId) {
        let mut stripes = self.stripes.lock().unwrap_or_else(PoisonError::into_inner);
        if stripes.len() < ALERTS {
            stripes.insert(stripe);
        }
        self.wake.notify_one();
    }

    /// Whether any loss is pending.
    #[must_use]
    pub fn is_any(&self) -> bool {
        !self.stripes.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// Takes all pending losses.
    pub fn take(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut self.stripes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reports that `nodes` hold different shards of a stripe than before. Reports over the limits are dropped, and
    /// the periodic refresh finds those moves.
    pub fn add_moved(&self, stripe: StripeId, nodes: BTreeSet<NodeId>) {
        let mut moved = self.moved.lock().unwrap_or_else(PoisonError::into_inner);
        if moved.len() < ALERTS || moved.contains_key(&stripe) {
            let known = moved.entry(stripe).or_default();
            let room = MOVED_TO.saturating_sub(known.len());
            known.extend(nodes.into_iter().take(room));
        }
        self.move_reported.notify_one();
    }

    /// Whether any move is pending.
    pub(crate) fn has_moved(&self) -> bool {
        !self.moved.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// Takes the moves reported since the last call.
    pub fn take_moved(&self) -> BTreeMap<StripeId, BTreeSet<NodeId>> {
        std::mem::take(&mut self.moved.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits until a loss is reported.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }
}
