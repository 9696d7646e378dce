//! Tells a queue on the way back from one on the way out, as LEDBAT's one-way delay does (RFC 6817).
//!
//! A round trip has both, but sending less shortens only the second. So a receiver sends its clock's time in datagrams,
//! which wait in the same queues as its acknowledgements. The clocks need not agree: only the growth of the delay
//! counts. A drift of 100 ppm is mistaken for at most 12 ms.

use std::time::{Duration, Instant};

use bytes::Bytes;

/// A stamp is this mark, and microseconds as a little-endian u64. No gossip is so short.
const MARK: [u8; 8] = *b"potstamp";

/// An older stamp says nothing about the present queue.
const FRESH: Duration = Duration::from_millis(500);

pub(crate) fn encode(time: Duration) -> Bytes {
    [MARK, (time.as_micros() as u64).to_le_bytes()].concat().into()
}

pub(crate) fn decode(datagram: &[u8]) -> Option<Duration> {
    Some(Duration::from_micros(u64::from_le_bytes(datagram.strip_prefix(&MARK)?.try_into().ok()?)))
}

/// Delays on the way back, in seconds. They include the unknown difference between the clocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct BackDelay {
    /// The least since the last acknowledgement.
    pub(super) least: f64,
    pub(super) present: Option<f64>,
}

impl Default for BackDelay {
    fn default() -> Self {
        Self { least: f64::INFINITY, present: None }
    }
}

/// The stamps that one connection has received.
#[derive(Debug, Default)]
pub(super) struct Stamps {
    /// When the first one and the last one arrived, and the delay of the last.
    arrived: Option<(Instant, Instant, f64)>,
    delay: BackDelay,
}

impl Stamps {
    pub(super) fn add(&mut self, now: Instant, stamp: Duration) {
        let first = self.arrived.map_or(now, |(first, ..)| first);
        let delay = now.saturating_duration_since(first).as_secs_f64() - stamp.as_secs_f64();
        // A busy processor on either side can hold one stamp up, so two in a row must show a queue.
        let before = self.arrived.filter(|(_, last, _)| now < *last + FRESH).map(|(.., before)| before);
        self.delay = BackDelay { least: self.delay.least.min(delay), present: before.map(|it| it.min(delay)) };
        self.arrived = Some((first, now, delay));
    }

    /// The delays for an acknowledgement.
    pub(super) fn answered(&mut self, now: Instant) -> BackDelay {
        let is_fresh = self.arrived.is_some_and(|(_, last, _)| now < last + FRESH);
        let least = std::mem::replace(&mut self.delay.least, f64::INFINITY);
        BackDelay { least, present: self.delay.present.filter(|_| is_fresh) }
    }
}
