//! Estimates the throughput and the backlog of the link to one node, to predict when a further request would complete.
//!
//! Readers and repair ask the holders with the earliest predicted finish time (list scheduling). A fast link gets
//! requests until its backlog makes it as late as a slow one, so all links finish together. The caller passes the time,
//! as a duration since any fixed moment.

use std::time::Duration;

use crate::coding::block_tree::BLOCK_LEN;

/// The time constant of the moving average, counted in busy time.
const DECAY_TIME: Duration = Duration::from_secs(2);

/// The measurements are reset after this much idle time. Otherwise one slow moment would exclude a link for ever.
const IDLE_RESET_TIMEOUT: Duration = Duration::from_secs(20);

/// The assumed rate weighs as much as a measurement of this length.
const ASSUMPTION_WEIGHT: Duration = Duration::from_millis(20);

/// The rate that is assumed for a residential uplink, in bytes per second: 8 Mbit/s.
pub const ASSUMED_UPLINK_RATE: u64 = 1_000_000;

/// The measured rate of one node's replies, and the bytes that are still outstanding.
#[derive(Debug, Clone, Copy)]
pub struct LinkEstimate {
    round_trip: Duration,
    assumed_rate: u64,
    /// The bytes delivered, and the busy time that they took. Both decay together.
    bytes: f64,
    seconds: f64,
    /// The bytes that were requested and have not arrived.
    outstanding: u64,
    /// The link is *busy* while bytes are outstanding. This is the start of the busy time that has not been measured
    /// yet: when the last request ended, or when the first bytes were due after an idle time.
    busy_since: Duration,
}

impl Default for LinkEstimate {
    fn default() -> Self {
        Self {
            round_trip: Duration::ZERO,
            assumed_rate: ASSUMED_UPLINK_RATE,
            bytes: 0.0,
            seconds: 0.0,
            outstanding: 0,
            busy_since: Duration::ZERO,
        }
    }
}

/// Returns the bytes that a request counts as. A short reply counts as a whole block of 64 KiB, because its time is
/// that of a seek and says little about the link.
fn cost(bytes: u64) -> u64 {
    bytes.max(BLOCK_LEN as u64)
}

impl LinkEstimate {
    /// Sets the round-trip time without queueing, and the bytes per second to assume before any reply.
    pub fn set_baseline(&mut self, round_trip: Duration, rate: u64) {
        self.round_trip = round_trip;
        self.assumed_rate = rate.max(1);
    }

    /// Records a request. The caller must later pass the same `bytes` to one of [`Self::on_delivered`],
    /// [`Self::on_abandoned`] and [`Self::on_ended`].
    pub fn on_request(&mut self, bytes: u64, now: Duration) {
        if self.is_stale(now) {
            self.bytes = 0.0;
            self.seconds = 0.0;
        }
        if self.outstanding == 0 {
            self.busy_since = now + self.round_trip;
        }
        self.outstanding += cost(bytes);
    }

    /// Records a complete reply.
    pub fn on_delivered(&mut self, bytes: u64, now: Duration) {
        self.end(bytes, cost(bytes) as f64, now);
    }

    /// Records a request that has failed or was cancelled. This can only lower the rate.
    pub fn on_abandoned(&mut self, bytes: u64, now: Duration) {
        // Credit what the link usually delivers in that time, but at most half of the request.
        let usual = self.rate(now) * self.busy_seconds(now);
        self.end(bytes, usual.min(cost(bytes) as f64 / 2.0), now);
    }

    /// Records the end of a request for `asked` bytes, whether it succeeded or not. Use this if it is known how many
    /// bytes have `arrived`.
    pub fn on_ended(&mut self, asked: u64, arrived: u64, now: Duration) {
        let credited = if arrived < asked { arrived } else { cost(asked) };
        self.end(asked, credited as f64, now);
    }

    /// Ends a request for `asked` bytes, and adds the bytes that have `arrived` to the moving average.
    fn end(&mut self, asked: u64, arrived: f64, now: Duration) {
        let busy_seconds = self.busy_seconds(now);
        let weight = (-busy_seconds / DECAY_TIME.as_secs_f64()).exp();
        self.bytes = self.bytes * weight + arrived;
        self.seconds = self.seconds * weight + busy_seconds;
        self.outstanding = self.outstanding.saturating_sub(cost(asked));
        self.busy_since = self.busy_since.max(now);
    }

    fn busy_seconds(&self, now: Duration) -> f64 {
        now.saturating_sub(self.busy_since).as_secs_f64()
    }

    fn is_stale(&self, now: Duration) -> bool {
        self.outstanding == 0 && now >= self.busy_since + IDLE_RESET_TIMEOUT
    }

    /// Returns the estimated bytes per second, at least 1. The estimate falls while replies are overdue.
    #[must_use]
    pub fn rate(&self, now: Duration) -> f64 {
        if self.is_stale(now) {
            return self.assumed_rate as f64;
        }
        // Blend the measurements with the assumed rate, which matters only while there are few of them.
        let weight = ASSUMPTION_WEIGHT.as_secs_f64();
        let measured = (self.bytes + self.assumed_rate as f64 * weight) / (self.seconds + weight);
        // The outstanding bytes bound the rate: if 1 MB has not arrived after 2 s, it is at most 0.5 MB/s.
        let possible = if self.outstanding > 0 { self.outstanding as f64 / self.busy_seconds(now) } else { measured };
        measured.min(possible).max(1.0)
    }

    /// Returns how long the outstanding requests will keep the link busy.
    #[must_use]
    pub fn backlog(&self, now: Duration) -> Duration {
        let total_seconds = self.outstanding as f64 / self.rate(now);
        // Progress within a reply is not visible, so assume that at most half of the bytes have arrived.
        Duration::from_secs_f64((total_seconds - self.busy_seconds(now)).max(total_seconds / 2.0))
    }

    /// Returns how long a new request for `bytes` would take, including the backlog.
    #[must_use]
    pub fn delivery_time(&self, bytes: u64, now: Duration) -> Duration {
        self.backlog(now).max(self.round_trip) + Duration::from_secs_f64(bytes as f64 / self.rate(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: u64 = 250_000;

    /// Returns a link that has delivered a shard in each tenth of a second, and the time after that.
    fn measured() -> (LinkEstimate, Duration) {
        let mut link = LinkEstimate::default();
        let mut now = Duration::ZERO;
        for _ in 0..50 {
            link.on_request(SHARD, now);
            now += Duration::from_millis(100);
            link.on_delivered(SHARD, now);
        }
        (link, now)
    }

    #[test]
    fn a_backlog_delays_further_bytes() {
        let (mut link, now) = measured();
        assert!((95..105).contains(&link.delivery_time(SHARD, now).as_millis()));
        link.on_request(9 * SHARD, now);
        assert!((950..1050).contains(&link.delivery_time(SHARD, now).as_millis()));
    }

    #[test]
    fn a_stalled_link_counts_as_slow_until_the_idle_reset() {
        let (mut link, mut now) = measured();
        link.on_request(SHARD, now);
        now += Duration::from_secs(10);
        assert!(link.delivery_time(SHARD, now) > Duration::from_secs(10));
        link.on_abandoned(SHARD, now);
        assert!(link.delivery_time(SHARD, now) > Duration::from_secs(10));
        assert!(link.delivery_time(SHARD, now + IDLE_RESET_TIMEOUT) < Duration::from_secs(1));
    }
}
