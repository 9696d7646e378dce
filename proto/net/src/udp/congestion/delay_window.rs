//! The delay-based congestion window, which limits the bytes that a connection has in flight.
//!
//! Bytes beyond what the path carries wait in a router's queue, and lengthen the round-trip time (RTT). That extra time
//! is the *queueing delay*. While it is below the *target delay* of 5 to 10 ms, the window grows. Above the target, the
//! window shrinks to what the path carries without a queue, which is its bandwidth-delay product.
//!
//! CUBIC, TCP's usual algorithm, computes a second window beside this one. A connection that a user waits for sends by
//! the larger of the two. All others use only this window, and so yield to other traffic.

use std::time::{Duration, Instant};

use super::path::{Ack, PathEstimator};
use crate::limits::{MIN_PEER_RATE, SEND_WINDOW};

/// Fraction by which the window grows per round trip. Growth slows as the queueing delay nears the target.
const GROWTH: f64 = 1.0 / 8.0;

/// Bytes that all connections of an endpoint keep in the queue together. Each has an equal part, so that slower ones
/// catch up.
const TARGET_QUEUE_BYTES: u64 = 8 << 10;

/// While the queueing delay is below `SHORT_QUEUE`, a connection with a large window may keep up to
/// `FAST_LINK_QUEUE_BYTES` queued. Otherwise a fast link would run dry on a long path.
const SHORT_QUEUE: Duration = Duration::from_millis(30);
const FAST_LINK_QUEUE_BYTES: f64 = 16_384.0;

/// Bytes per second that an endpoint keeps on a congested uplink, so that frames still arrive before their timeout. The
/// window that ensures this rate grows with the RTT only up to `MIN_RATE_MAX_RTT_SECS`.
const MIN_RATE: f64 = 1.25 * MIN_PEER_RATE as f64;
const MIN_RATE_MAX_RTT_SECS: f64 = 1.0;

/// Fraction of the window that is kept after heavy loss, or a router's congestion notification. In slow start the
/// window has just doubled, so only half is kept.
const LOSS_FACTOR: f64 = 0.8;
const SLOW_START_LOSS_FACTOR: f64 = 0.5;

/// Returns the smallest window, which allows two packets of size `mtu` in flight. A peer delays the acknowledgement of
/// a single packet by 25 ms, and quinn sends no packet that would fill the window exactly.
fn minimum(mtu: u16) -> u64 {
    2 * u64::from(mtu) + 1
}

/// How the connection and its endpoint were loaded when an acknowledgement arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionLoad {
    /// The window was not filled.
    pub(crate) is_idle: bool,
    /// CUBIC's window, or zero if the connection may not use it.
    pub(crate) competing_window: u64,
    /// The endpoint's busy connections; at least one.
    pub(crate) busy_connections: u64,
}

/// The delay-based window of one connection, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DelayWindow {
    window: u64,
    minimum: u64,
    /// Slow start: no queue was seen yet, and the window doubles every round trip.
    in_slow_start: bool,
    path: PathEstimator,
}

impl DelayWindow {
    pub(crate) fn new(now: Instant, window: u64, mtu: u16) -> Self {
        Self { window, minimum: minimum(mtu), in_slow_start: true, path: PathEstimator::new(now) }
    }

    pub(crate) fn window(&self) -> u64 {
        self.window
    }

    pub(crate) fn minimum(&self) -> u64 {
        self.minimum
    }

    /// Returns the RTT without any queue.
    pub(crate) fn min_rtt(&self) -> Duration {
        self.path.min_rtt()
    }

    /// Returns the RTT without a queue on the outgoing path. It includes any queue on the return path.
    pub(crate) fn unloaded_rtt(&self) -> Duration {
        self.path.unloaded_rtt()
    }

    pub(crate) fn in_slow_start(&self) -> bool {
        self.in_slow_start
    }

    pub(crate) fn set_mtu(&mut self, mtu: u16) {
        self.minimum = minimum(mtu);
        self.window = self.window.max(self.minimum);
    }

    /// Handles an acknowledgement whose newest packet was sent at `sent_at`. Returns the queueing delay.
    pub(crate) fn on_ack(&mut self, now: Instant, sent_at: Instant, ack: Ack, load: ConnectionLoad) -> Duration {
        let has_round_trip_ended = self.path.on_ack(now, sent_at, ack);
        let queue_delay = self.path.queue_delay();
        if load.is_idle {
            // An unfilled window says nothing about the link's capacity.
            return queue_delay;
        }

        let fraction_of_target = self.path.fraction_of_target_delay();
        if fraction_of_target >= 1.0 {
            let target_window = self.target_window(queue_delay, load.busy_connections);
            self.shrink(now, target_window / self.window as f64);
        } else if self.in_slow_start {
            self.grow(ack.bytes);
        } else if has_round_trip_ended {
            // If CUBIC's window is larger, the connection has just sent that much without causing a queue.
            self.window = self.window.max(load.competing_window);
            self.grow((self.window as f64 * GROWTH * (1.0 - fraction_of_target)) as u64);
        }
        queue_delay
    }

    /// Returns the window to shrink to: the bytes that the path carries without a queue, plus the few that this
    /// connection may keep queued. It is never so small that the connection falls below its part of `MIN_RATE`.
    fn target_window(&self, queue_delay: Duration, busy_connections: u64) -> f64 {
        let window = self.window as f64;
        let busy_connections = busy_connections as f64;
        let unloaded_rtt_secs = self.path.unloaded_rtt().as_secs_f64();
        let rtt_secs = unloaded_rtt_secs + queue_delay.as_secs_f64();
        // For example, if half of the RTT is spent in the queue, only half of the window is on the wire.
        let unqueued_bytes = window * unloaded_rtt_secs / rtt_secs;

        let fast_link_bytes =
            if queue_delay < SHORT_QUEUE { (window * GROWTH).min(FAST_LINK_QUEUE_BYTES) } else { 0.0 };
        let allowed_queue_bytes = fast_link_bytes.max(TARGET_QUEUE_BYTES as f64 / busy_connections);
        let min_rate_window = MIN_RATE * rtt_secs.min(MIN_RATE_MAX_RTT_SECS) / busy_connections;
        (unqueued_bytes + allowed_queue_bytes).max(min_rate_window)
    }

    /// Handles a congestion event as quinn reports it, for packets of which the newest was sent at `sent_at`.
    /// `is_persistent` means that nothing arrived for several round trips.
    pub(crate) fn on_congestion_event(&mut self, now: Instant, sent_at: Instant, lost_bytes: u64, is_persistent: bool) {
        // One burst of losses is reported over many acknowledgements, and must shrink the window only once.
        if !self.path.is_after_last_shrink(sent_at) {
            return;
        }
        self.path.record_loss(lost_bytes);
        // An event without a loss is a router's explicit congestion notification.
        let is_explicit_notification = lost_bytes == 0;
        if is_persistent {
            // Probe the link's capacity from scratch.
            self.shrink(now, 0.0);
            self.in_slow_start = true;
        } else if is_explicit_notification || self.path.is_loss_heavy() {
            self.shrink(now, if self.in_slow_start { SLOW_START_LOSS_FACTOR } else { LOSS_FACTOR });
        }
    }

    fn grow(&mut self, bytes: u64) {
        // No more than this can be in flight.
        self.window = (self.window + bytes).min(SEND_WINDOW);
    }

    /// Multiplies the window by `factor`, down to the minimum, and ends slow start.
    fn shrink(&mut self, now: Instant, factor: f64) {
        self.window = ((self.window as f64 * factor) as u64).clamp(self.minimum, SEND_WINDOW);
        self.in_slow_start = false;
        self.path.on_window_shrunk(now);
    }
}
