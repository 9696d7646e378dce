//! Remembers the large stripes that writers have lately put here, so that repair leaves them alone for a while.
//!
//! On a home's line, the shards of one stripe arrive minutes apart.

use std::collections::VecDeque;
use std::sync::Arc;

use potluck_net::frame_time;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use crate::membership::View;

/// Most stripes that are remembered. A writer has only a few under way.
const REMEMBERED: usize = 256;

struct Upload {
    stripe: StripeId,
    /// Even the slowest line has delivered all shards by then.
    until: Instant,
    view: Arc<View>,
}

#[derive(Default)]
pub(crate) struct Uploads(Mutex<VecDeque<Upload>>);

impl Uploads {
    /// Notes a stripe whose shards have so many `bytes` together.
    pub(crate) fn add(&self, stripe: StripeId, bytes: usize, view: Arc<View>) {
        let mut all = self.0.lock();
        all.retain(|upload| upload.until > Instant::now());
        if all.iter().any(|upload| upload.stripe == stripe) {
            return;
        }
        all.truncate(REMEMBERED - 1);
        all.push_front(Upload { stripe, until: Instant::now() + frame_time(bytes), view });
    }

    /// Until when a stripe's missing shards may be on their way. If a node has gone or restarted since, they may as
    /// well be lost.
    pub(crate) fn until(&self, stripe: &StripeId, now: &View) -> Option<Instant> {
        let all = self.0.lock();
        let Upload { until, view: then, .. } = all.iter().find(|upload| upload.stripe == *stripe)?;
        let life = |view: &View, node: &NodeId| view.table.record(node).map(|record| record.life);
        let has_stayed = |node: &NodeId| now.is_up(node) && !now.gone(node) && life(now, node) == life(then, node);
        then.up.keys().all(has_stayed).then_some(*until)
    }
}
