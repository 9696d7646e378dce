//! Repair's measurements of the links that it fetches over. They decide which holders to ask, and how many stripes to
//! repair at once.
//!
//! Holders are ranked by the same estimator that clients use for reads. Each running repair takes one or two *slots* of
//! a fixed pool, so twice as many run at once if each takes one.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::placement::link_estimate::{ASSUMED_UPLINK_RATE, LinkEstimate};
use tokio::time::Instant;

/// The estimators' clock runs this many times slower. Their memory suits a reader's short ranges, but a whole shard
/// takes seconds, so they would forget a slow link between two shards.
const TIME_SCALE: u32 = 8;

/// A stripe with up to this many bytes of data may take one slot. A larger one takes `MAX_SLOTS`.
const SLOT_BYTES: u64 = 8 << 20;
pub(crate) const MAX_SLOTS: u32 = 2;

/// A request is *hedged* (sent to a second source too) if its remainder would take this many times as long as a whole
/// shard from that source.
const HEDGE_FACTOR: f64 = 3.0;

/// The upper limit of a repair's estimated time. A repair that took longer was probably paused.
const MAX_REPAIR_TIME: Duration = Duration::from_secs(600);

/// The measured speeds of the nodes that repair fetches from.
pub(crate) struct SourceLinks {
    /// The origin of the estimators' clock.
    began: Instant,
    /// One for each member that was asked, so the member table's limit bounds it.
    estimates: BTreeMap<NodeId, LinkEstimate>,
    /// The slots that even a small stripe takes. On a slow link, many shards at once would all miss their deadline.
    small_stripe_slots: u32,
    /// `small_stripe_slots` is not lowered again before this time.
    backoff_until: Instant,
    /// The seconds that recent repairs have taken for each byte of a shard.
    seconds_per_byte: Option<f64>,
}

/// A running request for a shard, between `begin_fetch` and `end_fetch`.
#[derive(Clone, Copy)]
pub(crate) struct ShardFetch {
    pub(crate) node: NodeId,
    bytes: u64,
    asked: Instant,
}

/// Returns the estimate for a link that was never measured: a typical home uplink.
fn unmeasured() -> LinkEstimate {
    let mut estimate = LinkEstimate::default();
    estimate.set_baseline(Duration::ZERO, ASSUMED_UPLINK_RATE * u64::from(TIME_SCALE));
    estimate
}

impl SourceLinks {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            began: now,
            estimates: BTreeMap::new(),
            small_stripe_slots: MAX_SLOTS,
            backoff_until: now,
            seconds_per_byte: None,
        }
    }

    /// Returns how long a node would take to deliver `bytes` more.
    pub(crate) fn delivers_in(&self, node: &NodeId, bytes: u64, now: Instant) -> Duration {
        self.estimates.get(node).copied().unwrap_or_else(unmeasured).delivery_time(bytes, self.scaled(now)) * TIME_SCALE
    }

    /// Records the start of a request for `bytes`.
    pub(crate) fn begin_fetch(&mut self, node: NodeId, bytes: u64, now: Instant) -> ShardFetch {
        let scaled = self.scaled(now);
        self.estimates.entry(node).or_insert_with(unmeasured).on_request(bytes, scaled);
        ShardFetch { node, bytes, asked: now }
    }

    /// Records the end of a request, of which `arrived` bytes were received.
    pub(crate) fn end_fetch(&mut self, fetch: ShardFetch, arrived: u64, now: Instant) {
        let now = self.scaled(now);
        let arrived = arrived.min(fetch.bytes);
        self.estimates.entry(fetch.node).and_modify(|estimate| estimate.on_ended(fetch.bytes, arrived, now));
    }

    /// Returns whether to ask the node `other` too, because only `arrived` bytes of `fetch` were received so far.
    pub(crate) fn should_hedge(&self, fetch: ShardFetch, arrived: u64, other: &NodeId, now: Instant) -> bool {
        let remains =
            (now - fetch.asked).as_secs_f64() * fetch.bytes.saturating_sub(arrived) as f64 / arrived.max(1) as f64;
        remains >= HEDGE_FACTOR * self.delivers_in(other, fetch.bytes, now).as_secs_f64()
    }

    /// Returns how long a repair with shards of this size takes, from its first fetch to its last proof.
    pub(crate) fn repair_time(&self, bytes: u32) -> Duration {
        // Before any measurement, assume a fetch and a placement on a home link that two stripes share.
        let seconds = f64::from(bytes) * self.seconds_per_byte.unwrap_or(4.0 / ASSUMED_UPLINK_RATE as f64);
        Duration::from_secs_f64(seconds.min(MAX_REPAIR_TIME.as_secs_f64()))
    }

    /// Records a finished repair. The estimate falls at once but rises slowly, since a quick repair shows what an idle
    /// link can do.
    pub(crate) fn record_repair(&mut self, bytes: u32, took: Duration) {
        let seconds_per_byte = took.as_secs_f64() / f64::from(bytes.max(1));
        self.seconds_per_byte =
            Some(self.seconds_per_byte.map_or(seconds_per_byte, |before| seconds_per_byte.min(1.25 * before)));
    }

    /// Returns the slots that a stripe of this size takes while it is repaired.
    pub(crate) fn slots(&self, bytes: u64) -> u32 {
        if bytes <= SLOT_BYTES { self.small_stripe_slots } else { MAX_SLOTS }
    }

    /// Records how long a fetch or a placement took, compared with the time that was `allowed`. Near that deadline,
    /// fewer stripes run at once; far from it, more.
    pub(crate) fn record_transfer(&mut self, took: Duration, allowed: Duration, now: Instant) {
        if took > allowed * 2 / 3 {
            self.small_stripe_slots = MAX_SLOTS;
            // Quick fetches must not undo this at once, as they say nothing about this node's own uplink.
            self.backoff_until = now + 2 * allowed;
        } else if took < allowed / 3 && now >= self.backoff_until {
            // Twice as many stripes take at most twice as long, which is still within the deadline.
            self.small_stripe_slots = 1;
        }
    }

    /// Returns `now` on the estimators' slow clock.
    fn scaled(&self, now: Instant) -> Duration {
        (now - self.began) / TIME_SCALE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: u64 = 3 << 20;

    #[test]
    fn a_busy_fast_link_still_beats_an_idle_slow_one_a_minute_later() {
        let began = Instant::now();
        let after = |seconds| began + Duration::from_secs(seconds);
        let [fast, slow] = [1, 2].map(|byte| NodeId([byte; 32]));
        let mut lines = SourceLinks::new(began);
        for (node, seconds) in [(fast, 2), (slow, 20)] {
            let fetch = lines.begin_fetch(node, SHARD, began);
            lines.end_fetch(fetch, SHARD, after(seconds));
        }
        lines.begin_fetch(fast, 3 * SHARD, after(80));
        assert!(lines.delivers_in(&fast, SHARD, after(80)) < lines.delivers_in(&slow, SHARD, after(80)));
    }

    #[test]
    fn more_stripes_run_at_once_only_while_they_are_small_and_far_from_their_deadline() {
        let mut lines = SourceLinks::new(Instant::now());
        let slots = [30, 5, 30, 50, 5].map(|seconds| {
            lines.record_transfer(Duration::from_secs(seconds), Duration::from_secs(60), lines.began);
            assert_eq!(lines.slots(16 << 20), MAX_SLOTS);
            lines.slots(2 * SHARD)
        });
        assert_eq!(slots, [2, 1, 1, 2, 2]);
    }
}
