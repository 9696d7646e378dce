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

/// The time on a node's clock at one moment.
#[derive(Debug)]
struct ClockReading {
    /// The node's time at `received_at`, in milliseconds since 1970.
    time_ms: u64,
    received_at: Instant,
}

impl ClockReading {
    /// Estimates what the node's clock shows now.
    fn current_time_ms(&self) -> u64 {
        self.time_ms.saturating_add(self.received_at.elapsed().as_millis() as u64)
    }
}

/// The last clock reading of each node.
#[derive(Debug, Default)]
pub(super) struct NodeClocks {
    readings: Mutex<BTreeMap<NodeId, ClockReading>>,
}

impl NodeClocks {
    /// Records a node's time, received `round_trip` after the request. A time of 0 means none, and is ignored.
    pub(super) fn record(&self, node: NodeId, reported_ms: u64, round_trip: Duration) {
        if reported_ms != 0 {
            // The node read its clock about half a round trip ago.
            let time_ms = reported_ms.saturating_add(round_trip.as_millis() as u64 / 2);
            self.readings.lock().insert(node, ClockReading { time_ms, received_at: Instant::now() });
        }
    }

    /// Returns how many milliseconds `now_ms` is ahead of each node that `is_included` selects.
    fn offsets(&self, now_ms: u64, is_included: impl Fn(&NodeId) -> bool) -> Vec<i64> {
        let readings = self.readings.lock();
        let included_readings = readings.iter().filter(|(node, _)| is_included(node));
        // `record` has already allowed for the round trip.
        let round_trip = Duration::ZERO;
        included_readings.map(|(_, reading)| ahead_of(now_ms, reading.current_time_ms(), round_trip)).collect()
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

    /// Returns how many milliseconds `now_ms` is ahead of each node that is up. One inviter could add many new members
    /// and so forge a majority. New members are therefore left out if the cluster can do without them.
    pub(crate) fn clock_offsets(&self, now_ms: u64) -> Vec<i64> {
        let trusted_nodes = self.members().up_nodes_preferring_vetted();
        self.members().clocks.offsets(now_ms, |node| trusted_nodes.contains(node))
    }

    /// Discards the recorded times, which are wrong after this machine has slept, and waits for `wanted_count` new
    /// ones. It asks twice as many nodes, because some may not answer.
    pub(crate) async fn refresh_clocks(&self, wanted_count: usize) {
        self.members().clocks.readings.lock().clear();
        let nodes = self.members().up_nodes_preferring_vetted().into_iter().take(2 * wanted_count);
        let exchanges = FuturesUnordered::from_iter(nodes.map(|node| self.exchange_members(node)));
        let successes = exchanges.filter(|result| ready(result.is_ok()));
        successes.take(wanted_count).count().await;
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
