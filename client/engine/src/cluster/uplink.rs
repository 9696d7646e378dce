//! Limits concurrent shard uploads to as many as the uplink can deliver before nodes time out.
//!
//! All connections share the uplink, and a node drops a request that arrives too slowly. The bandwidth is unknown at
//! first, so all shards start at once and throughput is measured. If they are too many, the newest are cancelled and
//! queued. Small shards, such as those of a commit, queue only among themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_net::frame_time;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Measure only with more bytes than this in flight, because an idle uplink looks slow.
const LITTLE: u64 = 1 << 20;

/// A shard up to this size does not wait for larger ones.
const SMALL: u64 = 512 << 10;

/// The measuring window. Bytes queued in routers count as sent, and can be a second's worth on a slow uplink.
const MEASURED: Duration = Duration::from_secs(2);

/// Interval between checks for overload.
const LOOK: Duration = Duration::from_millis(500);

/// Percentage of a node's timeout to plan with, since the uplink may slow down.
const RELIED_ON: u32 = 60;

/// The shards in flight.
#[derive(Debug, Default)]
struct Sending {
    /// Each shard's size in bytes, in starting order.
    shards: BTreeMap<u64, u64>,
    /// Shards started so far.
    count: u64,
    /// The start of the window, and the bytes delivered by then.
    since: Option<(Instant, u64)>,
    /// Bytes per second; `None` until measured.
    rate: Option<f64>,
}

impl Sending {
    fn begin(&mut self, bytes: u64) -> u64 {
        self.count += 1;
        self.shards.insert(self.count, bytes);
        self.count
    }

    /// Updates the rate. `delivered` is the total of bytes delivered so far.
    fn look(&mut self, now: Instant, delivered: u64) {
        if self.shards.values().sum::<u64>() <= LITTLE {
            self.since = None;
            return;
        }
        let (since, before) = *self.since.get_or_insert((now, delivered));
        let time = now.saturating_duration_since(since);
        if time >= MEASURED {
            // The total drops when a connection closes. Discard that sample.
            let rate = delivered.checked_sub(before).map(|bytes| bytes as f64 / time.as_secs_f64());
            // With only one shard left, the bottleneck may be its node's link.
            let tells = |rate: &f64| self.shards.len() > 1 || self.rate.is_some_and(|before| before < *rate);
            let mean = |rate: f64| self.rate.map_or(rate, |before| (before + rate) / 2.0);
            self.rate = rate.filter(tells).map(mean).or(self.rate);
            self.since = Some((now, delivered));
        }
    }

    /// Whether a shard of `bytes` arrives in time while sharing the uplink with `before` bytes.
    fn fits(&self, before: u64, bytes: u64) -> bool {
        let time = frame_time(bytes as usize) * RELIED_ON / 100;
        before == 0 || self.rate.is_none_or(|rate| (before + bytes) as f64 <= rate * time.as_secs_f64())
    }

    /// The bytes that go before a shard with this number and size.
    fn before(&self, number: u64, bytes: u64) -> u64 {
        self.shards.range(..number).map(|(_, other)| *other).filter(|other| bytes > SMALL || *other <= SMALL).sum()
    }

    /// Whether a shard would not arrive in time even if half of all had been sent: the household has taken the line.
    fn is_hopeless(&self, number: u64) -> bool {
        self.shards.get(&number).is_some_and(|&bytes| !self.fits(self.before(number, bytes) / 2, bytes))
    }

    /// Whether this shard is one too many.
    fn is_crowded(&self, number: u64) -> bool {
        self.shards.get(&number).is_some_and(|&bytes| !self.fits(self.before(number, bytes), bytes))
    }
}

#[derive(Debug, Default)]
pub(super) struct Uplink {
    sending: Mutex<Sending>,
    /// Notified when a shard ends.
    ended: Notify,
    /// Held by the first waiter in the queue of small shards, and in that of large ones.
    next: [tokio::sync::Mutex<()>; 2],
}

impl Uplink {
    /// Waits until a shard of `bytes` may be sent, calling `waits` periodically.
    pub(super) async fn turn(&self, bytes: u64, mut waits: impl FnMut()) -> Place<'_> {
        let mut next = std::pin::pin!(self.next[usize::from(bytes > SMALL)].lock());
        let _next = loop {
            match timeout(LOOK, &mut next).await {
                Ok(next) => break next,
                Err(_) => waits(),
            }
        };
        loop {
            let ended = self.ended.notified();
            {
                let mut sending = self.sending.lock();
                if sending.fits(sending.before(u64::MAX, bytes), bytes) {
                    let on_trial = sending.rate.is_none();
                    return Place { uplink: self, number: sending.begin(bytes), on_trial };
                }
            }
            // Check again on either outcome.
            let _ = timeout(LOOK, ended).await;
            waits();
        }
    }
}

/// A shard's slot on the uplink.
pub(super) struct Place<'a> {
    uplink: &'a Uplink,
    number: u64,
    /// The shard started before the rate was known.
    on_trial: bool,
}

impl Place<'_> {
    /// Returns once this shard should be cancelled. `delivered` returns the total of bytes delivered so far.
    pub(super) async fn crowded(&self, delivered: impl Fn() -> u64) {
        loop {
            sleep(LOOK).await;
            let delivered = delivered();
            let mut sending = self.uplink.sending.lock();
            sending.look(Instant::now(), delivered);
            if sending.is_hopeless(self.number) || (self.on_trial && sending.is_crowded(self.number)) {
                return;
            }
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.uplink.sending.lock().shards.remove(&self.number);
        self.uplink.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes of a shard of a full stripe.
    const SHARD: u64 = 3 << 20;

    fn after(rate: u64, shards: u64) -> (Sending, Vec<u64>) {
        let mut sending = Sending::default();
        let begun = Instant::now();
        let numbers: Vec<u64> = (0..shards).map(|_| sending.begin(SHARD)).collect();
        sending.look(begun, 7);
        sending.look(begun + MEASURED / 2, 7 + rate);
        assert!(!numbers.iter().any(|number| sending.is_crowded(*number)), "not measured yet");
        sending.look(begun + MEASURED, 7 + rate * MEASURED.as_secs());
        let stay = numbers.into_iter().filter(|number| !sending.is_crowded(*number)).collect();
        (sending, stay)
    }

    #[tokio::test]
    async fn a_fast_line_takes_all_and_a_slow_one_what_gets_there_in_time() {
        assert_eq!(after(12_500_000, 24).1.len(), 24);
        assert_eq!(after(1_000_000, 24).1, (1..=14).collect::<Vec<_>>());
        assert_eq!(after(125_000, 24).1, [1]);
        let (mut sending, _) = after(10, 8);
        assert!(!sending.is_crowded(1), "one always goes");
        sending.shards.retain(|number, _| *number == 1);
        assert!(!sending.fits(SHARD, SHARD) && sending.fits(0, SHARD));
        assert!(!sending.is_crowded(8), "it is gone");
    }

    #[tokio::test]
    async fn a_line_with_little_to_do_is_not_taken_for_a_slow_one() {
        let mut sending = Sending::default();
        let begun = Instant::now();
        sending.begin(LITTLE);
        sending.look(begun, 0);
        sending.look(begun + MEASURED, 10);
        assert_eq!(sending.rate, None);
        // A connection has closed, so the total drops.
        sending.begin(1);
        sending.look(begun + MEASURED, 10);
        sending.look(begun + MEASURED * 2, 9);
        assert_eq!(sending.rate, None);
    }

    #[tokio::test]
    async fn a_single_node_with_a_slow_line_says_nothing_of_this_one() {
        let (mut sending, _) = after(12_500_000, 8);
        let begun = Instant::now() + MEASURED;
        sending.shards.retain(|number, _| *number == 3);
        sending.look(begun, 0);
        sending.look(begun + MEASURED, 100);
        assert_eq!(sending.rate, Some(12_500_000.0));
        sending.look(begun + MEASURED * 2, 100_000_000);
        assert!(sending.rate > Some(12_500_000.0), "it has become faster");
    }
}
