//! Remembers the large stripes that clients have recently begun to store here, so that repair leaves them alone.
//!
//! Over a home uplink, the shards of one stripe arrive minutes apart. Until then the stripe looks degraded.

use std::collections::VecDeque;
use std::sync::Arc;

use potluck_net::frame_timeout;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use crate::membership::View;

/// The maximum number of stripes that are remembered. A writer has only a few under way.
const MAX_UPLOADS: usize = 256;

struct Upload {
    stripe: StripeId,
    /// By this time, even the slowest supported link has delivered all shards.
    until: Instant,
    /// The membership, and the nodes that were up, when the upload began.
    view: Arc<View>,
}

/// The recent uploads, newest first.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<VecDeque<Upload>>);

impl Uploads {
    /// Records a stripe whose shards have `bytes` in total.
    pub(crate) fn add(&self, stripe: StripeId, bytes: usize, view: Arc<View>) {
        let mut all = self.0.lock();
        all.retain(|upload| upload.until > Instant::now());
        if all.iter().any(|upload| upload.stripe == stripe) {
            return;
        }
        all.truncate(MAX_UPLOADS - 1);
        all.push_front(Upload { stripe, until: Instant::now() + frame_timeout(bytes), view });
    }

    /// Returns until when a stripe's missing shards may still be on their way. Returns `None` if the current `view`
    /// shows that a node has gone down or restarted since, because the shards may then be lost.
    pub(crate) fn until(&self, stripe: &StripeId, view: &View) -> Option<Instant> {
        let all = self.0.lock();
        let Upload { until, view: view_at_start, .. } = all.iter().find(|upload| upload.stripe == *stripe)?;
        let start_count = |view: &View, node: &NodeId| view.table.record(node).map(|record| record.start_count);
        let has_stayed = |node: &NodeId| {
            view.is_up(node) && !view.is_gone(node) && start_count(view, node) == start_count(view_at_start, node)
        };
        view_at_start.up.keys().all(has_stayed).then_some(*until)
    }
}
