//! Estimates a path's minimum round-trip time (RTT), queueing delay and loss rate. As in LEDBAT, `delay_window` grows
//! the congestion window while the queueing delay is below a target, and shrinks it above that or after heavy loss.
//!
//! A *round* lasts about one RTT. Its lowest RTT, minus the path's minimum, is the queueing delay.
//!
//! Only a queue on the outgoing path counts, because sending less cannot shorten one on the return path. The peer's
//! timestamps (see `timestamps`) give the return path's one-way delay, plus the unknown offset between the clocks. So
//! that figure is an `f64`, and may be negative. Subtracting its minimum cancels the offset, and leaves the queueing
//! delay on the return path.
//!
//! For example, the minimum RTT is 20 ms, and a round measures 50 ms. If the return delay is 25 ms above its minimum,
//! the outgoing path has a queueing delay of 50 - 20 - 25 = 5 ms.

use std::time::{Duration, Instant};

use super::timestamps::ReturnDelay;

/// The target queueing delay is the minimum RTT divided by this, within the bounds below. A smaller delay cannot be
/// told from noise, and a larger one disturbs other users of the link.
const TARGET_DELAY_DIVISOR: u32 = 8;
const MIN_TARGET_DELAY: Duration = Duration::from_millis(5);
const MAX_TARGET_DELAY: Duration = Duration::from_millis(10);

/// Acknowledgements needed before a round's lowest RTT is trusted.
const MIN_SAMPLES: u32 = 4;

/// A delay below `MAX_JITTER` may be a radio link's jitter. It counts only if `JITTER_SAMPLES` acknowledgements in a
/// row show it.
const MAX_JITTER: Duration = Duration::from_millis(15);
const JITTER_SAMPLES: u32 = 16;

/// The minimum RTT is taken over the current and the previous period of this length, so that a path that has become
/// longer is not mistaken for a queue for ever. In each period `uplink` briefly pauses all connections, so that their
/// queue drains and the true minimum can be measured.
const MIN_RTT_PERIOD: Duration = Duration::from_secs(60);

/// A link that loses more than one byte in this many is full, even without a queue.
const TOLERATED_LOSS_ONE_IN: u64 = 16;

/// Once the loss rate covers more bytes than this, both counts are halved, so that old losses fade.
const MAX_LOSS_WINDOW: u64 = 1 << 20;
/// The loss rate is taken over at least this many bytes, because a few losses in fewer bytes are noise.
const MIN_LOSS_WINDOW: u64 = 256 << 10;

/// One acknowledgement.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ack {
    /// When the newest acknowledged packet was sent.
    pub(crate) newest_sent_at: Option<Instant>,
    pub(crate) packets: u32,
    pub(crate) bytes: u64,
    pub(crate) return_delay: ReturnDelay,
}

impl Ack {
    /// Adds one acknowledged packet.
    pub(crate) fn add(&mut self, sent_at: Instant, bytes: u64) {
        self.newest_sent_at = self.newest_sent_at.max(Some(sent_at));
        self.packets += 1;
        self.bytes += bytes;
    }
}

/// A minimum over the current and the previous period.
#[derive(Debug, Clone, Copy)]
struct PeriodMin<T> {
    current: T,
    previous: T,
}

/// The estimates for one connection's path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathEstimator {
    period_start: Instant,
    /// The lowest RTT of each period.
    rtt: PeriodMin<Duration>,
    /// The lowest one-way delay of the return path in each period, in seconds.
    return_delay: PeriodMin<f64>,
    /// The queueing delay on the return path.
    return_queue_delay: Duration,
    /// When the window last shrank. Packets sent before then are ignored.
    shrunk_at: Instant,
    /// Start of the current round. It ends when a packet sent in it is first acknowledged.
    round_start: Option<Instant>,
    /// The lowest RTT in the current round, without the queue on the return path, and the number of samples.
    round_rtt: Duration,
    round_samples: u32,
    previous_round_rtt: Duration,
    /// Recent bytes that were acknowledged or lost.
    total_bytes: u64,
    lost_bytes: u64,
}

impl PathEstimator {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            period_start: now,
            rtt: PeriodMin { current: Duration::MAX, previous: Duration::MAX },
            return_delay: PeriodMin { current: f64::INFINITY, previous: f64::INFINITY },
            return_queue_delay: Duration::ZERO,
            shrunk_at: now,
            round_start: None,
            round_rtt: Duration::MAX,
            round_samples: 0,
            previous_round_rtt: Duration::ZERO,
            total_bytes: 0,
            lost_bytes: 0,
        }
    }

    /// Records an acknowledgement whose newest packet was sent at `sent_at`. Returns whether it ends a round.
    pub(crate) fn on_ack(&mut self, now: Instant, sent_at: Instant, ack: Ack) -> bool {
        let measured_rtt = now.saturating_duration_since(sent_at);
        self.update_minimums(now, measured_rtt, ack.return_delay.minimum);
        self.return_queue_delay = self.estimate_return_queue(measured_rtt, ack.return_delay);
        if sent_at < self.shrunk_at {
            return false;
        }
        self.record_bytes(ack.bytes, 0);
        let has_round_ended = self.advance_round(now, sent_at);

        // Sample only acknowledgements of several packets. The peer acknowledges every second packet at once, but
        // delays a single one by up to 25 ms, even with no queue.
        if ack.packets > 1 {
            self.round_rtt = self.round_rtt.min(measured_rtt - self.return_queue_delay);
            self.round_samples += 1;
        }
        has_round_ended
    }

    /// Adds samples to the minimums, after starting a new period if one is due.
    fn update_minimums(&mut self, now: Instant, rtt: Duration, return_delay_secs: f64) {
        if now.saturating_duration_since(self.period_start) >= MIN_RTT_PERIOD {
            self.period_start = now;
            self.rtt = PeriodMin { current: Duration::MAX, previous: self.rtt.current };
            self.return_delay = PeriodMin { current: f64::INFINITY, previous: self.return_delay.current };
        }
        self.rtt.current = self.rtt.current.min(rtt);
        self.return_delay.current = self.return_delay.current.min(return_delay_secs);
    }

    /// Returns the queueing delay on the return path; zero without recent timestamps.
    fn estimate_return_queue(&self, measured_rtt: Duration, return_delay: ReturnDelay) -> Duration {
        let min_delay_secs = self.return_delay.current.min(self.return_delay.previous);
        let queue_secs = return_delay.current.map_or(0.0, |delay_secs| delay_secs - min_delay_secs);
        let both_directions_queue = measured_rtt - self.min_rtt();
        Duration::try_from_secs_f64(queue_secs).unwrap_or_default().min(both_directions_queue)
    }

    /// Ends the round if the packet from `sent_at` was sent in it, and starts the next. Returns whether a round ended.
    /// A round whose delay may be jitter goes on until it has enough samples.
    fn advance_round(&mut self, now: Instant, sent_at: Instant) -> bool {
        let Some(round_start) = self.round_start else {
            self.round_start = Some(now);
            return false;
        };
        if sent_at < round_start || self.may_be_jitter() {
            return false;
        }
        if self.round_samples > 0 {
            self.previous_round_rtt = self.round_rtt;
        }
        self.round_start = Some(now);
        self.round_rtt = Duration::MAX;
        self.round_samples = 0;
        true
    }

    /// Returns whether a packet from `sent_at` was sent after the window last shrank.
    pub(crate) fn is_after_last_shrink(&self, sent_at: Instant) -> bool {
        sent_at > self.shrunk_at
    }

    pub(crate) fn record_loss(&mut self, lost_bytes: u64) {
        self.record_bytes(0, lost_bytes);
    }

    /// Adds to the counts for the loss rate. They are halved now and then, so that old losses fade.
    fn record_bytes(&mut self, acknowledged_bytes: u64, lost_bytes: u64) {
        self.total_bytes += acknowledged_bytes + lost_bytes;
        self.lost_bytes += lost_bytes;
        if self.total_bytes > MAX_LOSS_WINDOW {
            self.total_bytes /= 2;
            self.lost_bytes /= 2;
        }
    }

    /// Returns whether the loss rate is too high to be random.
    pub(crate) fn is_loss_heavy(&self) -> bool {
        self.lost_bytes * TOLERATED_LOSS_ONE_IN > self.total_bytes.max(MIN_LOSS_WINDOW)
    }

    /// Restarts measuring after the window shrank. The effect shows one round trip later.
    pub(crate) fn on_window_shrunk(&mut self, now: Instant) {
        let Self { period_start, rtt, return_delay, return_queue_delay, .. } = *self;
        *self = Self { period_start, rtt, return_delay, return_queue_delay, ..Self::new(now) };
    }

    /// Returns the RTT without any queue.
    pub(crate) fn min_rtt(&self) -> Duration {
        self.rtt.current.min(self.rtt.previous)
    }

    /// Returns the RTT without a queue on the outgoing path.
    pub(crate) fn unloaded_rtt(&self) -> Duration {
        self.min_rtt().saturating_add(self.return_queue_delay)
    }

    /// Returns whether the round shows a delay so small, in so few samples, that it need not be a queue.
    fn may_be_jitter(&self) -> bool {
        let delay = self.round_rtt.saturating_sub(self.min_rtt());
        self.round_samples < JITTER_SAMPLES && (MIN_TARGET_DELAY..MAX_JITTER).contains(&delay)
    }

    /// Returns the queueing delay on the outgoing path. It comes from the previous round until the current round has
    /// enough samples.
    pub(crate) fn queue_delay(&self) -> Duration {
        let is_trusted = self.round_samples >= MIN_SAMPLES && !self.may_be_jitter();
        let rtt = if is_trusted { self.round_rtt } else { self.previous_round_rtt };
        rtt.saturating_sub(self.min_rtt())
    }

    /// Returns the queueing delay as a fraction of the target. At 1 or more, the queue is too long.
    pub(crate) fn fraction_of_target_delay(&self) -> f64 {
        let target = (self.min_rtt() / TARGET_DELAY_DIVISOR).clamp(MIN_TARGET_DELAY, MAX_TARGET_DELAY);
        self.queue_delay().as_secs_f64() / target.as_secs_f64()
    }
}
