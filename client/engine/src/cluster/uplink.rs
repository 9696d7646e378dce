//! Limits concurrent shard uploads to as many as the uplink can deliver before nodes time out.
//!
//! All connections share the uplink, and a node drops a request that arrives too slowly. The bandwidth is unknown at
//! first, so all shards start at once and throughput is measured. If they are too many, the newest are cancelled and
//! queued. Small shards, such as those of a commit, queue only among themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_net::frame_timeout;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The rate is measured only with more bytes than this in flight, because an idle uplink looks slow.
const MIN_MEASURED_BYTES: u64 = 1 << 20;

/// A shard of up to this many bytes does not wait for larger ones.
const SMALL_SHARD: u64 = 512 << 10;

/// The measuring window. Bytes queued in routers count as sent, and can be a second's worth on a slow uplink.
const MEASURE_WINDOW: Duration = Duration::from_secs(2);

/// Interval between checks for overload.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The percentage of a node's timeout to plan with, since the uplink may slow down.
const TIMEOUT_PERCENT: u32 = 60;

/// The shards in flight.
#[derive(Debug, Default)]
struct InFlight {
    /// Each shard's size in bytes, by the shard's number. Shards are numbered in the order in which they start.
    shards: BTreeMap<u64, u64>,
    last_number: u64,
    /// When the current measuring window began, and the bytes delivered by then.
    window_start: Option<(Instant, u64)>,
    /// Bytes per second; `None` until measured.
    rate: Option<f64>,
}

impl InFlight {
    /// Adds a shard, and returns its number.
    fn begin(&mut self, bytes: u64) -> u64 {
        self.last_number += 1;
        self.shards.insert(self.last_number, bytes);
        self.last_number
    }

    /// Updates the rate. `delivered` is the total of bytes delivered so far.
    fn update_rate(&mut self, now: Instant, delivered: u64) {
        if self.shards.values().sum::<u64>() <= MIN_MEASURED_BYTES {
            self.window_start = None;
            return;
        }
        let (started_at, delivered_at_start) = *self.window_start.get_or_insert((now, delivered));
        let elapsed = now.saturating_duration_since(started_at);
        if elapsed < MEASURE_WINDOW {
            return;
        }
        self.window_start = Some((now, delivered));

        // The total drops when a connection closes. Discard that sample.
        let Some(bytes) = delivered.checked_sub(delivered_at_start) else { return };
        let sample = bytes as f64 / elapsed.as_secs_f64();
        // With only one shard left, the bottleneck may be its node's link. Such a sample may only raise the rate.
        if self.shards.len() > 1 || self.rate.is_some_and(|rate| rate < sample) {
            self.rate = Some(self.rate.map_or(sample, |rate| (rate + sample) / 2.0));
        }
    }

    /// Whether a shard of `bytes` arrives in time while sharing the uplink with `bytes_ahead` other bytes.
    fn arrives_in_time(&self, bytes_ahead: u64, bytes: u64) -> bool {
        let time = frame_timeout(bytes as usize) * TIMEOUT_PERCENT / 100;
        bytes_ahead == 0 || self.rate.is_none_or(|rate| (bytes_ahead + bytes) as f64 <= rate * time.as_secs_f64())
    }

    /// Returns the bytes in flight that are ahead of a shard with this number and size. For a small shard, only small
    /// ones count.
    fn bytes_ahead(&self, number: u64, bytes: u64) -> u64 {
        let earlier_sizes = self.shards.range(..number).map(|(_, size)| *size);
        earlier_sizes.filter(|size| bytes > SMALL_SHARD || *size <= SMALL_SHARD).sum()
    }

    /// Whether a new shard of `bytes` would arrive in time behind all shards in flight.
    fn can_admit(&self, bytes: u64) -> bool {
        self.arrives_in_time(self.bytes_ahead(self.last_number + 1, bytes), bytes)
    }

    /// Whether a shard would be late behind the shards that started before it.
    fn would_be_late(&self, number: u64) -> bool {
        self.shards.get(&number).is_some_and(|&bytes| !self.arrives_in_time(self.bytes_ahead(number, bytes), bytes))
    }

    /// Whether a shard would be late even behind only half of those bytes.
    fn would_be_very_late(&self, number: u64) -> bool {
        self.shards.get(&number).is_some_and(|&bytes| !self.arrives_in_time(self.bytes_ahead(number, bytes) / 2, bytes))
    }
}

/// Admission control for shard uploads.
#[derive(Debug, Default)]
pub(super) struct Uplink {
    in_flight: Mutex<InFlight>,
    /// Notified when a shard ends.
    ended: Notify,
    /// Held by the first small shard that waits. The other small shards queue for this lock.
    small_queue: tokio::sync::Mutex<()>,
    /// The same for large shards.
    large_queue: tokio::sync::Mutex<()>,
}

impl Uplink {
    /// Waits until a shard of `bytes` may be sent, calling `on_wait` periodically. The slot is freed on drop.
    pub(super) async fn acquire(&self, bytes: u64, mut on_wait: impl FnMut()) -> UplinkSlot<'_> {
        let queue = if bytes > SMALL_SHARD { &self.large_queue } else { &self.small_queue };
        let mut queue_head = std::pin::pin!(queue.lock());
        let _queue_head = loop {
            match timeout(POLL_INTERVAL, &mut queue_head).await {
                Ok(queue_head) => break queue_head,
                Err(_) => on_wait(),
            }
        };
        loop {
            let ended = self.ended.notified();
            {
                let mut in_flight = self.in_flight.lock();
                if in_flight.can_admit(bytes) {
                    let is_unmeasured = in_flight.rate.is_none();
                    return UplinkSlot { uplink: self, number: in_flight.begin(bytes), is_unmeasured };
                }
            }
            // Check again on either outcome.
            let _ = timeout(POLL_INTERVAL, ended).await;
            on_wait();
        }
    }
}

/// A shard's slot on the uplink.
pub(super) struct UplinkSlot<'a> {
    uplink: &'a Uplink,
    number: u64,
    /// The shard started before the rate was known.
    is_unmeasured: bool,
}

impl UplinkSlot<'_> {
    /// Returns once this shard should be cancelled and queued again, because it would arrive too late. `delivered`
    /// returns the total of bytes delivered so far.
    pub(super) async fn wait_until_overloaded(&self, delivered: impl Fn() -> u64) {
        loop {
            sleep(POLL_INTERVAL).await;
            let delivered = delivered();
            let mut in_flight = self.uplink.in_flight.lock();
            in_flight.update_rate(Instant::now(), delivered);
            // Cancelling wastes what has been sent, so a shard is given up only if it would be very late. A shard that
            // was admitted blindly, before the rate was known, is given up if it would be late at all.
            if in_flight.would_be_very_late(self.number) || (self.is_unmeasured && in_flight.would_be_late(self.number))
            {
                return;
            }
        }
    }
}

impl Drop for UplinkSlot<'_> {
    fn drop(&mut self) {
        self.uplink.in_flight.lock().shards.remove(&self.number);
        self.uplink.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes of a shard of a full stripe.
    const SHARD: u64 = 3 << 20;

    fn after(rate: u64, shards: u64) -> (InFlight, Vec<u64>) {
        let mut in_flight = InFlight::default();
        let begun = Instant::now();
        let numbers: Vec<u64> = (0..shards).map(|_| in_flight.begin(SHARD)).collect();
        in_flight.update_rate(begun, 7);
        in_flight.update_rate(begun + MEASURE_WINDOW / 2, 7 + rate);
        assert!(!numbers.iter().any(|number| in_flight.would_be_late(*number)), "not measured yet");
        in_flight.update_rate(begun + MEASURE_WINDOW, 7 + rate * MEASURE_WINDOW.as_secs());
        let stay = numbers.into_iter().filter(|number| !in_flight.would_be_late(*number)).collect();
        (in_flight, stay)
    }

    #[tokio::test]
    async fn a_slow_uplink_admits_only_shards_that_arrive_in_time() {
        assert_eq!(after(12_500_000, 24).1.len(), 24);
        assert_eq!(after(1_000_000, 24).1, (1..=14).collect::<Vec<_>>());
        assert_eq!(after(125_000, 24).1, [1]);
        let (mut in_flight, _) = after(10, 8);
        assert!(!in_flight.would_be_late(1), "one always goes");
        in_flight.shards.retain(|number, _| *number == 1);
        assert!(!in_flight.arrives_in_time(SHARD, SHARD) && in_flight.arrives_in_time(0, SHARD));
        assert!(!in_flight.would_be_late(8), "it is gone");
    }

    #[tokio::test]
    async fn an_idle_uplink_is_not_measured() {
        let mut in_flight = InFlight::default();
        let begun = Instant::now();
        in_flight.begin(MIN_MEASURED_BYTES);
        in_flight.update_rate(begun, 0);
        in_flight.update_rate(begun + MEASURE_WINDOW, 10);
        assert_eq!(in_flight.rate, None);
        // A connection has closed, so the total drops.
        in_flight.begin(1);
        in_flight.update_rate(begun + MEASURE_WINDOW, 10);
        in_flight.update_rate(begun + MEASURE_WINDOW * 2, 9);
        assert_eq!(in_flight.rate, None);
    }

    #[tokio::test]
    async fn one_slow_node_does_not_lower_the_rate() {
        let (mut in_flight, _) = after(12_500_000, 8);
        let begun = Instant::now() + MEASURE_WINDOW;
        in_flight.shards.retain(|number, _| *number == 3);
        in_flight.update_rate(begun, 0);
        in_flight.update_rate(begun + MEASURE_WINDOW, 100);
        assert_eq!(in_flight.rate, Some(12_500_000.0));
        in_flight.update_rate(begun + MEASURE_WINDOW * 2, 100_000_000);
        assert!(in_flight.rate > Some(12_500_000.0), "it has become faster");
    }
}
