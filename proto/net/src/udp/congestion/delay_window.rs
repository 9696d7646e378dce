//! The delay-based congestion window. It grows while the path has no queue, and shrinks to the path's bandwidth-delay
//! product when queueing delay exceeds the target.

use std::time::{Duration, Instant};

use super::path::{Ack, PathEstimator};
use crate::limits::{MIN_PEER_RATE, SEND_WINDOW};

/// Fraction by which the window grows per round trip. Growth slows as the queue nears its limit.
const GROWTH: f64 = 1.0 / 8.0;

/// Bytes that all connections of an endpoint keep in the queue together. Each has an equal part, so that slower ones
/// catch up.
const TARGET_QUEUE_BYTES: u64 = 8 << 10;

/// While the queueing delay is below `SHORT_QUEUE`, a connection with a large window may keep up to
/// `FAST_LINK_QUEUE_BYTES` queued. Otherwise a fast link would run dry on a long path.
const SHORT_QUEUE: Duration = Duration::from_millis(30);
const FAST_LINK_QUEUE_BYTES: f64 = 16_384.0;

/// Bytes per second that an endpoint keeps on a congested uplink, so that frames still arrive before their timeout. It
/// applies to round trips of up to a second.
const MIN_RATE: f64 = 1.25 * MIN_PEER_RATE as f64;

/// Fraction of the window kept when a link is full without a queue. In slow start, half may have been too much.
const LOSS_FACTOR: f64 = 0.8;
const SLOW_START_LOSS_FACTOR: f64 = 0.5;

/// Returns the smallest window, which allows two packets of this size in flight. A peer delays the acknowledgement of a
/// single packet by 25 ms, and quinn sends no packet that would fill the window exactly.
fn minimum(packet: u16) -> u64 {
    2 * u64::from(packet) + 1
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
    pub(crate) fn new(now: Instant, window: u64, packet: u16) -> Self {
        Self { window, minimum: minimum(packet), in_slow_start: true, path: PathEstimator::new(now) }
    }

    pub(crate) fn window(&self) -> u64 {
        self.window
    }

    pub(crate) fn minimum(&self) -> u64 {
        self.minimum
    }

    pub(crate) fn min_rtt(&self) -> Duration {
        self.path.min_rtt()
    }

    pub(crate) fn unloaded_rtt(&self) -> Duration {
        self.path.unloaded_rtt()
    }

    pub(crate) fn in_slow_start(&self) -> bool {
        self.in_slow_start
    }

    pub(crate) fn set_mtu(&mut self, bytes: u16) {
        self.minimum = minimum(bytes);
        self.window = self.window.max(self.minimum);
    }

    /// Handles an acknowledgement whose newest packet was sent at `newest`. Returns the queueing delay.
    pub(crate) fn on_ack(&mut self, now: Instant, newest: Instant, ack: Ack, load: ConnectionLoad) -> Duration {
        let round_ended = self.path.on_ack(now, newest, ack);
        let queue = self.path.queue();
        let queue_ratio = self.path.queue_ratio();
        if load.is_idle {
            // An unfilled window says nothing about the link's capacity.
        } else if queue_ratio >= 1.0 {
            // Shrink to what the link carries without a queue.
            let unloaded_rtt = self.path.unloaded_rtt().as_secs_f64();
            let window = self.window as f64;
            let round_trip = unloaded_rtt + queue.as_secs_f64();
            let busy_connections = load.busy_connections as f64;
            let fast_link_bytes = if queue < SHORT_QUEUE { (window * GROWTH).min(FAST_LINK_QUEUE_BYTES) } else { 0.0 };
            let target_window =
                window * unloaded_rtt / round_trip + fast_link_bytes.max(TARGET_QUEUE_BYTES as f64 / busy_connections);
            self.shrink(now, target_window.max(MIN_RATE * round_trip.min(1.0) / busy_connections) / window);
        } else if self.in_slow_start {
            self.grow(ack.bytes);
        } else if round_ended {
            // Start from CUBIC's window if that is larger: it was in flight too, and caused no queue.
            self.window = self.window.max(load.competing_window);
            self.grow((self.window as f64 * GROWTH * (1.0 - queue_ratio)) as u64);
        }
        queue
    }

    /// Handles lost packets, the newest sent at `newest`. Zero `bytes` means an explicit congestion notification.
    pub(crate) fn lost(&mut self, now: Instant, newest: Instant, bytes: u64, persistent: bool) {
        if !self.path.lost(newest, bytes) {
            return;
        }
        if persistent {
            // Nothing arrived for several round trips. Probe the link's capacity from scratch.
            self.shrink(now, 0.0);
            self.in_slow_start = true;
        } else if bytes == 0 || self.path.is_loss_heavy() {
            self.shrink(now, if self.in_slow_start { SLOW_START_LOSS_FACTOR } else { LOSS_FACTOR });
        }
    }

    fn grow(&mut self, bytes: u64) {
        // No more than this can be in flight.
        self.window = (self.window + bytes).min(SEND_WINDOW);
    }

    fn shrink(&mut self, now: Instant, factor: f64) {
        self.window = ((self.window as f64 * factor) as u64).clamp(self.minimum, SEND_WINDOW);
        self.in_slow_start = false;
        self.path.on_window_shrunk(now);
    }
}
