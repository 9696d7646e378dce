//! What repair knows of the links that it uses, from its own measurements and from its peers' reports. That decides
//! which stripes to take, which holders to ask, and how many stripes to repair at once.
//!
//! Holders are ranked by the same estimator that clients use for reads. Each running repair takes one or two *slots* of
//! a fixed pool, so twice as many run at once if each takes one.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::placement::link_estimate::{ASSUMED_UPLINK_RATE, LinkEstimate};
use tokio::time::Instant;

use super::sharing::{SharedRepair, Suitability};
use super::uplink::{OwnUplink, UplinkReport};

/// `LinkEstimate` forgets old measurements at a pace that suits short reads. A whole shard takes seconds, so it would
/// forget a slow link between two shards. Repair therefore gives it a clock that runs this many times slower. On that
/// clock all rates are this many times higher, and all durations this many times shorter.
const TIME_SCALE: u32 = 8;

/// A stripe with up to this many bytes of data may take one slot. A larger one takes `MAX_SLOTS_PER_STRIPE`.
const SLOT_BYTES: u64 = 8 << 20;
pub(crate) const MAX_SLOTS_PER_STRIPE: u32 = 2;

/// A request is *hedged* (sent to a second source too) if its remainder would take this many times as long as a whole
/// shard from that source.
const HEDGE_FACTOR: f64 = 3.0;

/// Before any measurement, a repair is assumed to take as long as this many shards on an idle home link: one download
/// and one upload, each sharing the link with another stripe.
const ASSUMED_TRANSFERS_PER_REPAIR: f64 = 4.0;

/// One slow repair raises the estimated time by at most this factor.
const MAX_ESTIMATE_GROWTH: f64 = 1.25;

/// A peer's reported rate counts up to this many bytes per second. More must be measured, so that a false report cannot
/// outweigh slow deliveries.
const MAX_BELIEVED_RATE: u64 = 4 * ASSUMED_UPLINK_RATE;

/// How many stripes with the largest shards are fetched at once.
pub(crate) const CONCURRENT_FETCHES: u32 = 2;

/// How many small stripes are repaired at once. On a slow link, many at once would all miss their deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Concurrency {
    /// A small stripe takes as many slots as a large one.
    Normal,
    /// A small stripe takes only one slot.
    Doubled,
}

/// The upper limit of a repair's estimated time. A repair that took longer was probably paused.
const MAX_REPAIR_TIME: Duration = Duration::from_secs(600);

/// The most time that a repair expects to wait for its sources, whatever rates and backlogs they report. It is about
/// the deadline for fetching a large shard. A node that expects to be slow waits long before it overtakes a dead one.
const MAX_EXPECTED_FETCH_TIME: Duration = Duration::from_secs(120);

/// The speeds of this node's uplink, and of the nodes that repair fetches from.
pub(crate) struct RepairLinks {
    pub(crate) uplink: OwnUplink,
    /// The origin of the estimators' clock.
    began: Instant,
    /// One for each member that was asked, so the member table's limit bounds it.
    estimates: BTreeMap<NodeId, LinkEstimate>,
    /// The latest report of each member that has answered a census.
    reports: BTreeMap<NodeId, UplinkReport>,
    concurrency: Concurrency,
    /// The concurrency is not doubled before this time.
    backoff_until: Instant,
    /// The seconds that recent repairs have taken for each byte of a shard.
    seconds_per_byte: Option<f64>,
}

/// A running request for a shard, between `begin_fetch` and `end_fetch`.
#[derive(Clone, Copy)]
pub(crate) struct ShardFetch {
    pub(crate) node: NodeId,
    bytes: u64,
    requested_at: Instant,
}

/// Returns the estimate for a link that was never measured: a typical home uplink.
fn unmeasured() -> LinkEstimate {
    let mut estimate = LinkEstimate::default();
    estimate.set_baseline(Duration::ZERO, ASSUMED_UPLINK_RATE * u64::from(TIME_SCALE));
    estimate
}

impl RepairLinks {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            uplink: OwnUplink::default(),
            began: now,
            estimates: BTreeMap::new(),
            reports: BTreeMap::new(),
            concurrency: Concurrency::Normal,
            backoff_until: now,
            seconds_per_byte: None,
        }
    }

    /// Records what a peer says about its uplink. The rate stands in until deliveries have been measured.
    pub(crate) fn record_report(&mut self, node: NodeId, report: UplinkReport) {
        let assumed_rate = report.rate.unwrap_or(ASSUMED_UPLINK_RATE).min(MAX_BELIEVED_RATE);
        self.estimates.entry(node).or_default().set_baseline(Duration::ZERO, assumed_rate * u64::from(TIME_SCALE));
        self.reports.insert(node, report);
    }

    /// Returns how long a node would take to deliver `bytes` more, if it first sends the shards that it has rebuilt.
    pub(crate) fn delivers_in(&self, node: &NodeId, bytes: u64, now: Instant) -> Duration {
        let estimate = self.estimates.get(node).copied().unwrap_or_else(unmeasured);
        let backlog = self.reports.get(node).map_or(Duration::ZERO, |report| report.backlog);
        estimate.delivery_time(bytes, self.slow_clock(now)) * TIME_SCALE + backlog
    }

    /// Returns how long the best k - 1 peers would take to deliver their shards. The k-th shard is local.
    fn fetch_time(&self, repair: &SharedRepair, now: Instant) -> Duration {
        let mut times =
            Vec::from_iter(repair.peers.iter().map(|peer| self.delivers_in(peer, repair.shard_len.into(), now)));
        times.sort_unstable();
        times.into_iter().take(repair.k - 1).max().unwrap_or_default()
    }

    /// Returns how well a repair that any holder could do suits this node now. Smaller values suit it better.
    pub(crate) fn suitability(&self, repair: &SharedRepair, now: Instant) -> Suitability {
        // The uplink idles if the sources need longer to deliver than it needs to send the previous rebuilt shards.
        let time_to_send = self.uplink.send_time(repair.shard_len.into()) * CONCURRENT_FETCHES;
        let idle_time = self.fetch_time(repair, now).saturating_sub(time_to_send);

        // A repair needs k uplinks. Without this node, the k-th fastest peer would be its *substitute*. If that peer
        // is four times slower than this node, `substitute_speed` is log2(1/4) = -2.
        let rate_of = |peer| self.reports.get(peer).and_then(|report| report.rate).unwrap_or(ASSUMED_UPLINK_RATE);
        let mut rates = Vec::from_iter(repair.peers.iter().map(rate_of));
        rates.sort_unstable();
        let substitute_rate = rates.into_iter().nth_back(repair.k - 1).unwrap_or(0);
        // Without a substitute, the logarithm is minus infinity, and the cast saturates.
        let substitute_speed = (substitute_rate as f64 / self.uplink.rate() as f64).log2().round() as i32;
        Suitability { idle_time, substitute_speed }
    }

    /// Records the start of a request for `bytes`.
    pub(crate) fn begin_fetch(&mut self, node: NodeId, bytes: u64, now: Instant) -> ShardFetch {
        let slow_clock = self.slow_clock(now);
        self.estimates.entry(node).or_insert_with(unmeasured).on_request(bytes, slow_clock);
        ShardFetch { node, bytes, requested_at: now }
    }

    /// Records the end of a request, of which `received_bytes` were received.
    pub(crate) fn end_fetch(&mut self, fetch: ShardFetch, received_bytes: u64, now: Instant) {
        let now = self.slow_clock(now);
        let received_bytes = received_bytes.min(fetch.bytes);
        self.estimates.entry(fetch.node).and_modify(|estimate| estimate.on_ended(fetch.bytes, received_bytes, now));
    }

    /// Returns whether to hedge `fetch` by asking `second_source` too. The remaining time of `fetch` is extrapolated
    /// from the `received_bytes` so far.
    pub(crate) fn should_hedge(
        &self,
        fetch: ShardFetch,
        received_bytes: u64,
        second_source: &NodeId,
        now: Instant,
    ) -> bool {
        let remaining_seconds = (now - fetch.requested_at).as_secs_f64()
            * fetch.bytes.saturating_sub(received_bytes) as f64
            / received_bytes.max(1) as f64;
        remaining_seconds >= HEDGE_FACTOR * self.delivers_in(second_source, fetch.bytes, now).as_secs_f64()
    }

    /// Returns how long a repair with shards of this size takes, from its first fetch until the new holders have them.
    pub(crate) fn repair_time(&self, shard_bytes: u32) -> Duration {
        let assumed_seconds_per_byte = ASSUMED_TRANSFERS_PER_REPAIR / ASSUMED_UPLINK_RATE as f64;
        let seconds = f64::from(shard_bytes) * self.seconds_per_byte.unwrap_or(assumed_seconds_per_byte);
        Duration::from_secs_f64(seconds.min(MAX_REPAIR_TIME.as_secs_f64()))
    }

    /// Returns how long this repair would take. That is longer than usual if it needs a slow or busy source. The
    /// uplink's rate counts too, because a slow node that is always overtaken finishes no repair to learn from.
    pub(crate) fn expected_time(&self, repair: &SharedRepair, now: Instant) -> Duration {
        let fetch_time = self.fetch_time(repair, now).min(MAX_EXPECTED_FETCH_TIME);
        let send_time = self.uplink.send_time(repair.shard_len.into()).min(MAX_REPAIR_TIME);
        self.repair_time(repair.shard_len).max(fetch_time).max(send_time)
    }

    /// Records a finished repair. The estimate falls at once but rises slowly, since a quick repair shows what an idle
    /// link can do.
    pub(crate) fn record_repair(&mut self, shard_bytes: u32, took: Duration) {
        let seconds_per_byte = took.as_secs_f64() / f64::from(shard_bytes.max(1));
        let limit = self.seconds_per_byte.map_or(f64::INFINITY, |previous| MAX_ESTIMATE_GROWTH * previous);
        self.seconds_per_byte = Some(seconds_per_byte.min(limit));
    }

    /// Returns the slots that a stripe of this size takes while it is repaired.
    pub(crate) fn slots(&self, stripe_bytes: u64) -> u32 {
        if stripe_bytes <= SLOT_BYTES && self.concurrency == Concurrency::Doubled { 1 } else { MAX_SLOTS_PER_STRIPE }
    }

    /// Records how long a shard's download or upload took, compared with the time `allowed`. Near that deadline,
    /// fewer stripes run at once; far from it, more.
    pub(crate) fn record_transfer(&mut self, took: Duration, allowed: Duration, now: Instant) {
        let is_near_deadline = took > allowed * 2 / 3;
        let is_far_from_deadline = took < allowed / 3;
        if is_near_deadline {
            self.concurrency = Concurrency::Normal;
            // Quick fetches must not undo this at once, as they say nothing about this node's own uplink.
            self.backoff_until = now + 2 * allowed;
        } else if is_far_from_deadline && now >= self.backoff_until {
            // Twice as many stripes take at most twice as long, which is still within the deadline.
            self.concurrency = Concurrency::Doubled;
        }
    }

    /// Returns `now` on the estimators' slow clock.
    fn slow_clock(&self, now: Instant) -> Duration {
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
        let mut links = RepairLinks::new(began);
        for (node, seconds) in [(fast, 2), (slow, 20)] {
            let fetch = links.begin_fetch(node, SHARD, began);
            links.end_fetch(fetch, SHARD, after(seconds));
        }
        links.begin_fetch(fast, 3 * SHARD, after(80));
        assert!(links.delivers_in(&fast, SHARD, after(80)) < links.delivers_in(&slow, SHARD, after(80)));
    }

    #[test]
    fn a_peer_that_reports_a_fast_uplink_is_judged_by_its_deliveries() {
        let began = Instant::now();
        let later = began + Duration::from_secs(10);
        let liar = NodeId([1; 32]);
        let silent = NodeId([2; 32]);
        let mut links = RepairLinks::new(began);
        let boast = UplinkReport { rate: Some(u64::MAX), backlog: Duration::ZERO };
        links.record_report(liar, boast);
        assert!(links.delivers_in(&liar, SHARD, began) < links.delivers_in(&silent, SHARD, began));
        let fetch = links.begin_fetch(liar, SHARD, began);
        links.end_fetch(fetch, SHARD / 100, later);
        links.record_report(liar, boast);
        assert!(links.delivers_in(&liar, SHARD, later) > 5 * links.delivers_in(&silent, SHARD, later));
    }

    #[test]
    fn a_report_delays_only_the_repairs_that_need_its_node_and_only_within_a_limit() {
        let now = Instant::now();
        let busy = NodeId([1; 32]);
        let mut links = RepairLinks::new(now);
        links.record_report(busy, UplinkReport { rate: Some(1), backlog: Duration::from_millis(u32::MAX.into()) });
        let time = |peers| links.expected_time(&SharedRepair { shard_len: 7_000_000, k: 2, peers }, now);
        assert_eq!(time(vec![busy]), MAX_EXPECTED_FETCH_TIME);
        assert_eq!(time(vec![busy, NodeId([2; 32])]), links.repair_time(7_000_000));
    }

    #[test]
    fn more_stripes_run_at_once_only_while_they_are_small_and_far_from_their_deadline() {
        let mut links = RepairLinks::new(Instant::now());
        let slots = [30, 5, 30, 50, 5].map(|seconds| {
            links.record_transfer(Duration::from_secs(seconds), Duration::from_secs(60), links.began);
            assert_eq!(links.slots(16 << 20), MAX_SLOTS_PER_STRIPE);
            links.slots(2 * SHARD)
        });
        assert_eq!(slots, [2, 1, 1, 2, 2]);
    }
}
