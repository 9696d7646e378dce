//! Separates queueing delay on the return path from that on the outgoing path, as LEDBAT's one-way delay does (RFC
//! 6817).
//!
//! A round trip includes both, but sending less shortens only the outgoing queue. So the receiver sends timestamps in
//! datagrams, which wait in the same queues as its acknowledgements. The clocks need not agree, since only the growth
//! of the delay counts. A drift of 100 ppm causes an error of at most 12 ms.

use std::time::{Duration, Instant};

use bytes::Bytes;

/// A timestamp is this prefix, then microseconds as a little-endian u64. No gossip datagram is that short.
const PREFIX: [u8; 8] = *b"potstamp";

/// An older timestamp says nothing about the current queue.
const MAX_AGE: Duration = Duration::from_millis(500);

pub(crate) fn encode(time: Duration) -> Bytes {
    [PREFIX, (time.as_micros() as u64).to_le_bytes()].concat().into()
}

pub(crate) fn decode(datagram: &[u8]) -> Option<Duration> {
    Some(Duration::from_micros(u64::from_le_bytes(datagram.strip_prefix(&PREFIX)?.try_into().ok()?)))
}

/// One-way delays on the return path, in seconds. They include the unknown offset between the clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReturnDelay {
    /// The lowest delay since the last acknowledgement.
    pub(crate) minimum: f64,
    /// The current delay; `None` without two recent timestamps.
    pub(crate) current: Option<f64>,
}

impl Default for ReturnDelay {
    fn default() -> Self {
        Self { minimum: f64::INFINITY, current: None }
    }
}

/// When the first and the latest timestamp arrived, and the one-way delay of the latest.
#[derive(Debug, Clone, Copy)]
struct Arrivals {
    first: Instant,
    latest: Instant,
    latest_delay: f64,
}

/// The timestamps that one connection has received.
#[derive(Debug, Default)]
pub(crate) struct Timestamps {
    arrivals: Option<Arrivals>,
    delay: ReturnDelay,
}

impl Timestamps {
    /// Records that the peer's timestamp `stamp` has arrived at `now`.
    pub(crate) fn add(&mut self, now: Instant, stamp: Duration) {
        let first = self.arrivals.map_or(now, |arrivals| arrivals.first);
        let delay = now.saturating_duration_since(first).as_secs_f64() - stamp.as_secs_f64();
        // A busy processor on either side can delay one timestamp, so two in a row must show a queue.
        let current = self.recent_delay(now).map(|previous| previous.min(delay));
        self.delay = ReturnDelay { minimum: self.delay.minimum.min(delay), current };
        self.arrivals = Some(Arrivals { first, latest: now, latest_delay: delay });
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
        (now < arrivals.latest + MAX_AGE).then_some(arrivals.latest_delay)
    }
}
