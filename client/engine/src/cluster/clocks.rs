//! Collects the times that nodes report when member tables are exchanged, to detect a wrong local clock.

use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::clocks::{ahead_of, median_skew};
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::Cluster;

/// Each node's last reported time in milliseconds since 1970, and when it arrived.
#[derive(Debug, Default)]
pub(super) struct NodeClocks(Mutex<BTreeMap<NodeId, (u64, Instant)>>);

impl NodeClocks {
    /// Records a node's time, received `round_trip` after the request. A time of 0 means none, and is ignored.
    pub(super) fn record(&self, from: NodeId, time_ms: u64, round_trip: Duration) {
        if time_ms != 0 {
            // The node read its clock about half a round trip ago.
            let halfway = time_ms.saturating_add(round_trip.as_millis() as u64 / 2);
            self.0.lock().insert(from, (halfway, Instant::now()));
        }
    }

    /// Returns how many milliseconds `now_ms` is ahead of each node that `is_included` selects.
    fn offsets(&self, now_ms: u64, is_included: impl Fn(&NodeId) -> bool) -> Vec<i64> {
        let times = self.0.lock();
        let included = times.iter().filter(|(node, _)| is_included(node));
        // `ahead_of` adds half of its last argument to the node's time, so the age is doubled.
        included.map(|(_, (time_ms, at))| ahead_of(now_ms, *time_ms, 2 * at.elapsed())).collect()
    }

    /// Returns the median offset over all nodes.
    fn ahead_ms(&self, now_ms: u64) -> Option<i64> {
        median_skew(self.offsets(now_ms, |_| true))
    }
}

impl Cluster {
    /// How many milliseconds `now_ms` is ahead of the nodes' clocks; negative if it is behind. `None` until enough
    /// nodes have reported.
    #[must_use]
    pub fn clock_ahead_ms(&self, now_ms: u64) -> Option<i64> {
        self.members().clocks.ahead_ms(now_ms)
    }

    /// Returns how many milliseconds `now_ms` is ahead of each node that is up. New members are left out if the
    /// long-standing ones are enough.
    pub(crate) fn clock_offsets(&self, now_ms: u64) -> Vec<i64> {
        let relied_on = self.members().trusted_up_nodes();
        self.members().clocks.offsets(now_ms, |node| relied_on.contains(node))
    }

    /// Discards the recorded times, which are wrong after this machine has slept, and asks up to `count` nodes again.
    pub(crate) async fn refresh_clocks(&self, count: usize) {
        self.members().clocks.0.lock().clear();
        let up = self.members().trusted_up_nodes().into_iter().take(2 * count);
        let asked = FuturesUnordered::from_iter(up.map(|node| self.exchange_members(node)));
        asked.filter(|answer| ready(answer.is_ok())).take(count).count().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_since_an_answer_counts() {
        let clocks = NodeClocks::default();
        let node = |node: u8| NodeId([node; 32]);
        clocks.record(node(1), 1_000_000, Duration::from_secs(2));
        clocks.record(node(2), 0, Duration::ZERO);
        assert_eq!(clocks.ahead_ms(1_001_000), None);
        tokio::time::advance(Duration::from_secs(50)).await;
        clocks.record(node(2), 1_051_000, Duration::ZERO);
        tokio::time::advance(Duration::from_secs(50)).await;
        assert_eq!((clocks.ahead_ms(1_101_000), clocks.ahead_ms(1_000)), (Some(0), Some(-1_100_000)));
    }
}
