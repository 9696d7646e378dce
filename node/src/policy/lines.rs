//! What repair has measured of the lines that it fetches over: whom to ask, and how many stripes to work on at once.
//!
//! Holders are ranked by the readers' rule, [`LineEstimate`].

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::schedule::{HOME_RATE, LineEstimate};
use tokio::time::Instant;

/// The estimates' clock runs so many times slower. Their memory suits a reader's short ranges, but a whole shard takes
/// seconds. They would forget a slow line between two shards.
const TIME_SCALE: u32 = 8;

/// A stripe with up to so many bytes of data may take one slot, and a larger one takes [`MOST_SLOTS`].
const SLOT_BYTES: u64 = 8 << 20;
pub(crate) const MOST_SLOTS: u32 = 2;

/// A source is slow if another one could deliver so many times before it does.
const HEDGE: f64 = 3.0;

/// A repair that took longer was probably paused.
const LONGEST_REPAIR: Duration = Duration::from_secs(600);

pub(crate) struct SourceLines {
    began: Instant,
    /// One for each member that was asked. The member table's limit bounds it.
    estimates: BTreeMap<NodeId, LineEstimate>,
    /// The slots that even a small stripe takes. On a slow line, many shards at once would all miss their deadline.
    least_slots: u32,
    /// That number does not fall before this time.
    careful_until: Instant,
    /// The seconds that recent repairs have taken for each byte of a shard.
    pace: Option<f64>,
}

/// A request for a shard, from [`SourceLines::ask`] until [`SourceLines::end`].
#[derive(Clone, Copy)]
pub(crate) struct ShardFetch {
    pub(crate) node: NodeId,
    bytes: u64,
    asked: Instant,
}

fn unmeasured() -> LineEstimate {
    let mut line = LineEstimate::default();
    line.assume(Duration::ZERO, HOME_RATE * u64::from(TIME_SCALE));
    line
}

impl SourceLines {
    pub(crate) fn new(now: Instant) -> Self {
        Self { began: now, estimates: BTreeMap::new(), least_slots: MOST_SLOTS, careful_until: now, pace: None }
    }

    /// How long a node would take for so many further bytes.
    pub(crate) fn delivers_in(&self, node: &NodeId, bytes: u64, now: Instant) -> Duration {
        self.estimates.get(node).copied().unwrap_or_else(unmeasured).delivers_in(bytes, self.scaled(now)) * TIME_SCALE
    }

    pub(crate) fn ask(&mut self, node: NodeId, bytes: u64, now: Instant) -> ShardFetch {
        let scaled = self.scaled(now);
        self.estimates.entry(node).or_insert_with(unmeasured).asked(bytes, scaled);
        ShardFetch { node, bytes, asked: now }
    }

    /// Ends a request, of which so many bytes have `arrived`.
    pub(crate) fn end(&mut self, fetch: ShardFetch, arrived: u64, now: Instant) {
        let now = self.scaled(now);
        let arrived = arrived.min(fetch.bytes);
        self.estimates.entry(fetch.node).and_modify(|line| line.ended(fetch.bytes, arrived, now));
    }

    /// Whether to ask a `further` node too, as only so many bytes of a `fetch` have `arrived`.
    pub(crate) fn hedges(&self, fetch: ShardFetch, arrived: u64, further: &NodeId, now: Instant) -> bool {
        let remains =
            (now - fetch.asked).as_secs_f64() * fetch.bytes.saturating_sub(arrived) as f64 / arrived.max(1) as f64;
        remains >= HEDGE * self.delivers_in(further, fetch.bytes, now).as_secs_f64()
    }

    /// How long a repair with shards of so many `bytes` takes, from its first fetch to its last proof.
    pub(crate) fn repair_time(&self, bytes: u32) -> Duration {
        // At first: a fetch and a placement, on a line that two stripes share.
        let seconds = f64::from(bytes) * self.pace.unwrap_or(4.0 / HOME_RATE as f64);
        Duration::from_secs_f64(seconds.min(LONGEST_REPAIR.as_secs_f64()))
    }

    /// A quick repair counts at once, as it shows what this node can do when its line is idle.
    pub(crate) fn repaired(&mut self, bytes: u32, took: Duration) {
        let pace = took.as_secs_f64() / f64::from(bytes.max(1));
        self.pace = Some(self.pace.map_or(pace, |before| pace.min(1.25 * before)));
    }

    /// The slots that a stripe with so many bytes takes while it is repaired.
    pub(crate) fn slots(&self, bytes: u64) -> u32 {
        if bytes <= SLOT_BYTES { self.least_slots } else { MOST_SLOTS }
    }

    /// Takes in how long a fetch or a placement took, of the time that it was `allowed`.
    pub(crate) fn transferred(&mut self, took: Duration, allowed: Duration, now: Instant) {
        if took > allowed * 2 / 3 {
            self.least_slots = MOST_SLOTS;
            // Quick fetches say nothing about a slow uplink of this node's own.
            self.careful_until = now + 2 * allowed;
        } else if took < allowed / 3 && now >= self.careful_until {
            // This doubles the time at most.
            self.least_slots = 1;
        }
    }

    fn scaled(&self, now: Instant) -> Duration {
        (now - self.began) / TIME_SCALE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: u64 = 3 << 20;

    #[test]
    fn a_busy_fast_line_comes_before_an_idle_slow_one_also_a_minute_later() {
        let began = Instant::now();
        let after = |seconds| began + Duration::from_secs(seconds);
        let [fast, slow] = [1, 2].map(|byte| NodeId([byte; 32]));
        let mut lines = SourceLines::new(began);
        for (node, seconds) in [(fast, 2), (slow, 20)] {
            let fetch = lines.ask(node, SHARD, began);
            lines.end(fetch, SHARD, after(seconds));
        }
        lines.ask(fast, 3 * SHARD, after(80));
        assert!(lines.delivers_in(&fast, SHARD, after(80)) < lines.delivers_in(&slow, SHARD, after(80)));
    }

    #[test]
    fn more_stripes_run_at_once_only_while_they_are_small_and_far_from_their_deadline() {
        let mut lines = SourceLines::new(Instant::now());
        let slots = [30, 5, 30, 50, 5].map(|seconds| {
            lines.transferred(Duration::from_secs(seconds), Duration::from_secs(60), lines.began);
            assert_eq!(lines.slots(16 << 20), MOST_SLOTS);
            lines.slots(2 * SHARD)
        });
        assert_eq!(slots, [2, 1, 1, 2, 2]);
    }
}
