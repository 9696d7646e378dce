//! The delay-based congestion window.

use std::time::{Duration, Instant};

use super::way::{Answer, Way};
use crate::limits::{SEND_WINDOW, SLOWEST};

/// Fraction by which the window grows per round trip. Growth slows as the queue nears its limit.
const GROWTH: f64 = 1.0 / 8.0;

/// Bytes that all connections of an endpoint keep in the queue together. Each has an equal part, so that slower ones
/// catch up.
const SHARE: u64 = 8 << 10;

/// In a queue shorter than this, a connection with a large window may keep up to so many bytes. Its line is fast, and
/// would run dry on a long path.
const AMPLE: (Duration, f64) = (Duration::from_millis(30), 16_384.0);

/// Bytes per second that an endpoint keeps on a crowded line, so that a frame still arrives in time. It counts for a
/// round trip of up to a second.
const KEPT: f64 = 1.25 * SLOWEST as f64;

/// Fraction of the window kept when a link is full without a queue. In slow start, half may have been too much.
const LEFT: f64 = 0.8;
const LEFT_OF_STEEP: f64 = 0.5;

/// The smallest window, which lets two packets of this size fly. A peer acknowledges a single packet only after 25 ms,
/// and quinn sends no packet that would fill the window exactly.
fn least(packet: u16) -> u64 {
    2 * u64::from(packet) + 1
}

/// What was in flight besides the window itself.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    /// The window was not filled.
    pub(super) is_idle: bool,
    /// The connection's other window.
    pub(super) other: u64,
    /// The endpoint's busy connections; at least one.
    pub(super) sharers: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Follower {
    window: u64,
    least: u64,
    /// Slow start: no queue was seen yet, and the window doubles every round trip.
    steep: bool,
    way: Way,
}

impl Follower {
    pub(super) fn new(now: Instant, window: u64, packet: u16) -> Self {
        Self { window, least: least(packet), steep: true, way: Way::new(now) }
    }

    pub(super) fn window(&self) -> u64 {
        self.window
    }

    pub(super) fn least(&self) -> u64 {
        self.least
    }

    pub(super) fn quickest(&self) -> Duration {
        self.way.quickest()
    }

    pub(super) fn unloaded(&self) -> Duration {
        self.way.unloaded()
    }

    pub(super) fn steep(&self) -> bool {
        self.steep
    }

    pub(super) fn packets_of(&mut self, bytes: u16) {
        self.least = least(bytes);
        self.window = self.window.max(self.least);
    }

    /// Handles an acknowledgement and returns the queueing delay.
    pub(super) fn answered(&mut self, now: Instant, newest: Instant, answer: Answer, load: Load) -> Duration {
        let ended = self.way.answered(now, newest, answer);
        let queue = self.way.queue();
        let fullness = self.way.fullness();
        if load.is_idle {
            // A window that is not used tells nothing about the link.
        } else if fullness >= 1.0 {
            // Shrink to what the link carries without a queue.
            let unloaded = self.way.unloaded().as_secs_f64();
            let window = self.window as f64;
            let round_trip = unloaded + queue.as_secs_f64();
            let sharers = load.sharers as f64;
            let ample = if queue < AMPLE.0 { (window * GROWTH).min(AMPLE.1) } else { 0.0 };
            let fitting = window * unloaded / round_trip + ample.max(SHARE as f64 / sharers);
            self.shrink(now, fitting.max(KEPT * round_trip.min(1.0) / sharers) / window);
        } else if self.steep {
            self.grow(answer.bytes);
        } else if ended {
            // The other window was in flight too, and caused no queue.
            self.window = self.window.max(load.other);
            self.grow((self.window as f64 * GROWTH * (1.0 - fullness)) as u64);
        }
        queue
    }

    /// Handles lost packets, the newest sent at `newest`. Zero `bytes` means an explicit congestion notification.
    pub(super) fn lost(&mut self, now: Instant, newest: Instant, bytes: u64, persistent: bool) {
        if !self.way.lost(newest, bytes) {
            return;
        }
        if persistent {
            // Nothing arrived for several round trips. Probe the link's capacity from scratch.
            self.shrink(now, 0.0);
            self.steep = true;
        } else if bytes == 0 || self.way.loses_much() {
            self.shrink(now, if self.steep { LEFT_OF_STEEP } else { LEFT });
        }
    }

    fn grow(&mut self, bytes: u64) {
        // No more than this can be in flight.
        self.window = (self.window + bytes).min(SEND_WINDOW);
    }

    fn shrink(&mut self, now: Instant, to: f64) {
        (self.window, self.steep) = (((self.window as f64 * to) as u64).clamp(self.least, SEND_WINDOW), false);
        self.way.slows(now);
    }
}
