//! Estimates a path's base round-trip time, queueing delay and loss rate from a connection's packets.

use std::time::{Duration, Instant};

use super::stamps::BackDelay;

/// The tolerated queueing delay: the quickest round trip divided by the first value, clamped to the other two. Less is
/// noise, and more disturbs other users of the line.
const QUEUE: (u32, Duration, Duration) = (8, Duration::from_millis(5), Duration::from_millis(10));

/// Acknowledgements needed before a round's quickest round trip is trusted.
const SAMPLES: u32 = 4;

/// A delay below this may be a radio link's jitter. It counts only if so many acknowledgements in a row show it.
const JITTER: (Duration, u32) = (Duration::from_millis(15), 16);

/// The quickest round trip is taken over one or two such spans, so that a longer path is not mistaken for a queue for
/// ever. Each span has a pause of all connections in it.
const SPAN: Duration = Duration::from_secs(60);

/// A link that loses more than one byte in this many is full, even without a queue.
const TOLERATED: u64 = 16;

/// Most and fewest bytes over which loss is measured. Older bytes decay, and a few losses in fewer bytes are noise.
const MEMORY: u64 = 1 << 20;
const LEAST_MEMORY: u64 = 256 << 10;

/// One acknowledgement.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Answer {
    /// When the newest acknowledged packet was sent.
    pub(super) newest: Option<Instant>,
    pub(super) packets: u32,
    pub(super) bytes: u64,
    pub(super) back: BackDelay,
}

impl Answer {
    pub(super) fn add(&mut self, sent: Instant, bytes: u64) {
        self.newest = self.newest.max(Some(sent));
        self.packets += 1;
        self.bytes += bytes;
    }
}

/// The estimates for one connection's path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Way {
    /// The quickest round trips of the current and the previous span, and the start of the current one.
    spans: (Duration, Duration),
    span: Instant,
    /// The least delays on the way back in the same spans, and the queue on that way.
    back_spans: (f64, f64),
    back_queue: Duration,
    /// When the window last shrank. Packets sent before then are ignored.
    slowed: Instant,
    /// Start of the current round. It ends when a packet sent in it is first acknowledged.
    round: Option<Instant>,
    /// The current round's quickest round trip and sample count, and the previous round's quickest.
    now: (Duration, u32),
    last: Duration,
    /// Bytes acknowledged or lost, and bytes lost.
    told: u64,
    lost: u64,
}

impl Way {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            spans: (Duration::MAX, Duration::MAX),
            span: now,
            back_spans: (f64::INFINITY, f64::INFINITY),
            back_queue: Duration::ZERO,
            slowed: now,
            round: None,
            now: (Duration::MAX, 0),
            last: Duration::ZERO,
            told: 0,
            lost: 0,
        }
    }

    /// Records an acknowledgement whose newest packet was sent at `newest`. Returns whether it ends a round.
    pub(super) fn answered(&mut self, now: Instant, newest: Instant, answer: Answer) -> bool {
        let time = now.saturating_duration_since(newest);
        if now.saturating_duration_since(self.span) >= SPAN {
            (self.spans, self.span) = ((Duration::MAX, self.spans.0), now);
            self.back_spans = (f64::INFINITY, self.back_spans.0);
        }
        self.spans.0 = self.spans.0.min(time);
        self.back_spans.0 = self.back_spans.0.min(answer.back.least);
        let back_queue = answer.back.present.map_or(0.0, |delay| delay - self.back_spans.0.min(self.back_spans.1));
        self.back_queue = Duration::try_from_secs_f64(back_queue).unwrap_or_default().min(time - self.quickest());
        let time = time - self.back_queue;
        if newest < self.slowed {
            return false;
        }
        self.count(answer.bytes, 0);
        let ended = self.round.is_some_and(|round| newest >= round) && !self.may_be_jitter();
        if ended {
            self.last = if self.now.1 > 0 { self.now.0 } else { self.last };
            self.now = (Duration::MAX, 0);
        }
        if ended || self.round.is_none() {
            self.round = Some(now);
        }
        // The peer acknowledges every second packet at once, but delays a single one by up to 25 ms, even with no
        // queue.
        if answer.packets > 1 {
            self.now = (self.now.0.min(time), self.now.1 + 1);
        }
        ended
    }

    /// Records lost packets, the newest sent at `newest`. Returns whether the loss is new: one burst is reported piece
    /// by piece, over many acknowledgements.
    pub(super) fn lost(&mut self, newest: Instant, bytes: u64) -> bool {
        let news = newest > self.slowed;
        if news {
            self.count(0, bytes);
        }
        news
    }

    fn count(&mut self, arrived: u64, lost: u64) {
        (self.told, self.lost) = (self.told + arrived + lost, self.lost + lost);
        if self.told > MEMORY {
            (self.told, self.lost) = (self.told / 2, self.lost / 2);
        }
    }

    /// Whether the loss rate is too high to be random.
    pub(super) fn loses_much(&self) -> bool {
        self.lost * TOLERATED > self.told.max(LEAST_MEMORY)
    }

    /// Restarts measuring after the window shrank. The effect shows one round trip later.
    pub(super) fn slows(&mut self, now: Instant) {
        let Self { spans, span, back_spans, back_queue, .. } = *self;
        *self = Self { spans, span, back_spans, back_queue, ..Self::new(now) };
    }

    /// The round-trip time without a queue.
    pub(super) fn quickest(&self) -> Duration {
        self.spans.0.min(self.spans.1)
    }

    /// The round-trip time without a queue on the way out.
    pub(super) fn unloaded(&self) -> Duration {
        self.quickest().saturating_add(self.back_queue)
    }

    fn may_be_jitter(&self) -> bool {
        let (time, count) = self.now;
        count < JITTER.1 && (QUEUE.1..JITTER.0).contains(&time.saturating_sub(self.quickest()))
    }

    /// The queueing delay on the way out.
    pub(super) fn queue(&self) -> Duration {
        let (time, count) = self.now;
        (if count < SAMPLES || self.may_be_jitter() { self.last } else { time }).saturating_sub(self.quickest())
    }

    /// The queueing delay relative to the tolerated delay. At 1 or more it is too long.
    pub(super) fn fullness(&self) -> f64 {
        let (part, least, most) = QUEUE;
        self.queue().as_secs_f64() / (self.quickest() / part).clamp(least, most).as_secs_f64()
    }
}
