//! Collects nodes' times from member exchanges, so that a wrong local clock is noticed.

use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::clocks::{ahead_of, judge};
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::Cluster;

/// Each node's last reported time in milliseconds since 1970, and when it arrived.
#[derive(Debug, Default)]
pub(super) struct Clocks(Mutex<BTreeMap<NodeId, (u64, Instant)>>);

impl Clocks {
    /// Records a node's time, received `round_trip` after the request. Older nodes send 0, which is ignored.
    pub(super) fn heard(&self, from: NodeId, time_ms: u64, round_trip: Duration) {
        if time_ms != 0 {
            let halfway = time_ms.saturating_add(round_trip.as_millis() as u64 / 2);
            self.0.lock().insert(from, (halfway, Instant::now()));
        }
    }

    fn offsets(&self, now_ms: u64, counts: impl Fn(&NodeId) -> bool) -> Vec<i64> {
        let heard = self.0.lock();
        let counted = heard.iter().filter(|(node, _)| counts(node));
        counted.map(|(_, (time_ms, at))| ahead_of(now_ms, *time_ms, 2 * at.elapsed())).collect()
    }

    fn ahead_ms(&self, now_ms: u64) -> Option<i64> {
        judge(self.offsets(now_ms, |_| true))
    }
}

impl Cluster {
    /// How many milliseconds `now_ms` is ahead of the nodes' clocks; negative if it is behind. `None` until enough
    /// nodes have reported.
    #[must_use]
    pub fn clock_ahead_ms(&self, now_ms: u64) -> Option<i64> {
        self.members().clocks.ahead_ms(now_ms)
    }

    /// How many milliseconds `now_ms` is ahead of each clock that was heard, and may be relied on.
    pub(crate) fn clock_offsets(&self, now_ms: u64) -> Vec<i64> {
        let relied_on = self.members().relied_on();
        self.members().clocks.offsets(now_ms, |node| relied_on.contains(node))
    }

    /// Hears so many clocks anew, or as many as answer. What was heard before this machine slept is out of date.
    pub(crate) async fn hear_clocks(&self, count: usize) {
        self.members().clocks.0.lock().clear();
        let up = self.members().relied_on().into_iter().take(2 * count);
        let asked = FuturesUnordered::from_iter(up.map(|node| self.exchange(node)));
        asked.filter(|answer| ready(answer.is_ok())).take(count).count().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_since_an_answer_counts() {
        let clocks = Clocks::default();
        let node = |node: u8| NodeId([node; 32]);
        clocks.heard(node(1), 1_000_000, Duration::from_secs(2));
        clocks.heard(node(2), 0, Duration::ZERO);
        assert_eq!(clocks.ahead_ms(1_001_000), None);
        tokio::time::advance(Duration::from_secs(50)).await;
        clocks.heard(node(2), 1_051_000, Duration::ZERO);
        tokio::time::advance(Duration::from_secs(50)).await;
        assert_eq!((clocks.ahead_ms(1_101_000), clocks.ahead_ms(1_000)), (Some(0), Some(-1_100_000)));
    }
}
