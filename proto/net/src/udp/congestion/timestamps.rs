//! Measures the one-way delay of the *return path*, from the peer to this endpoint, as LEDBAT does (RFC 6817).
//!
//! A round trip includes the queues in both directions, but sending less shortens only the outgoing one. So the peer
//! sends timestamps in datagrams, which wait in the same queues as its acknowledgements. This file turns them into a
//! `ReturnDelay`. From that, the module `path` subtracts the lowest delay of the last two minutes to get the return
//! path's queueing delay, which it then removes from the round-trip time.
//!
//! The clocks need not agree, because their offset cancels in that subtraction. Over those two minutes, a drift of
//! 100 ppm causes an error of at most 12 ms.

use std::time::{Duration, Instant};

use bytes::Bytes;

/// A timestamp is this prefix, then microseconds as a little-endian u64. No gossip datagram is that short, so the two
/// cannot be confused.
const PREFIX: [u8; 8] = *b"potstamp";

/// An older timestamp says nothing about the current queue.
const MAX_AGE: Duration = Duration::from_millis(500);

/// Builds the datagram for a timestamp, which is a time on the sender's clock.
pub(crate) fn encode(time: Duration) -> Bytes {
    [PREFIX, (time.as_micros() as u64).to_le_bytes()].concat().into()
}

/// Returns the timestamp in a datagram; `None` if the datagram is something else.
pub(crate) fn decode(datagram: &[u8]) -> Option<Duration> {
    Some(Duration::from_micros(u64::from_le_bytes(datagram.strip_prefix(&PREFIX)?.try_into().ok()?)))
}

/// One-way delays on the return path, in seconds. They include the unknown offset between the clocks, so they may be
/// negative, and only their differences mean anything.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReturnDelay {
    /// The lowest delay since the last acknowledgement, from which `path` learns the delay without a queue. It is
    /// infinite if no timestamp has arrived since then.
    pub(crate) minimum: f64,
    /// The current delay; `None` without two recent timestamps.
    pub(crate) current: Option<f64>,
}

impl Default for ReturnDelay {
    fn default() -> Self {
        Self { minimum: f64::INFINITY, current: None }
    }
}

/// The arrival times of the peer's timestamps.
#[derive(Debug, Clone, Copy)]
struct Arrivals {
    /// When the first timestamp arrived. This serves as the arbitrary zero of the local clock.
    origin: Instant,
    latest_at: Instant,
    /// The one-way delay of the latest timestamp.
    latest_delay_secs: f64,
}

/// What one connection has learned from its peer's timestamps.
#[derive(Debug, Default)]
pub(crate) struct Timestamps {
    arrivals: Option<Arrivals>,
    delay: ReturnDelay,
}

impl Timestamps {
    /// Records that a timestamp has arrived at `now`. It was sent at `peer_time` on the peer's clock.
    pub(crate) fn add(&mut self, now: Instant, peer_time: Duration) {
        let origin = self.arrivals.map_or(now, |arrivals| arrivals.origin);
        let local_time = now.saturating_duration_since(origin);
        let delay_secs = local_time.as_secs_f64() - peer_time.as_secs_f64();
        // A busy processor on either side can delay one timestamp, so the lower of the last two delays counts.
        let current = self.recent_delay(now).map(|previous_delay_secs| previous_delay_secs.min(delay_secs));
        self.delay = ReturnDelay { minimum: self.delay.minimum.min(delay_secs), current };
        self.arrivals = Some(Arrivals { origin, latest_at: now, latest_delay_secs: delay_secs });
    }

    /// Returns the delays that apply to an acknowledgement received at `now`, and resets the minimum.
    pub(crate) fn on_ack(&mut self, now: Instant) -> ReturnDelay {
        let minimum = std::mem::replace(&mut self.delay.minimum, f64::INFINITY);
        let current = if self.recent_delay(now).is_some() { self.delay.current } else { None };
        ReturnDelay { minimum, current }
    }

    /// Returns the delay of the latest timestamp, unless that is too old.
    fn recent_delay(&self, now: Instant) -> Option<f64> {
        let arrivals = self.arrivals?;
        (now < arrivals.latest_at + MAX_AGE).then_some(arrivals.latest_delay_secs)
    }
}
