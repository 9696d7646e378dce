//! The delay-based congestion window.

use std::time::{Duration, Instant};

use super::way::{Answer, Way};
use crate::transport::limits::SEND_WINDOW;

/// Fraction by which the window grows per round trip. Growth slows as the queue nears its limit.
const GROWTH: f64 = 1.0 / 8.0;

/// Bytes that each connection keeps in the queue. It is the same for all, so that slower connections catch up.
const SHARE: u64 = 16 << 10;

/// Fraction of the window kept when a link is full without a queue. In slow start, half may have been too much.
const LEFT: f64 = 0.8;
const LEFT_OF_STEEP: f64 = 0.5;

/// The smallest window, which lets two packets of this size fly. A peer acknowledges a single packet only after 25 ms,
/// and quinn sends no packet that would fill the window exactly.
fn least(packet: u16) -> u64 {
    2 * u64::from(packet) + 1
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

    pub(super) fn steep(&self) -> bool {
        self.steep
    }

    pub(super) fn packets_of(&mut self, bytes: u16) {
        self.least = least(bytes);
        self.window = self.window.max(self.least);
    }

    /// Handles an acknowledgement and returns the queueing delay. `other` is CUBIC's window.
    pub(super) fn answered(
        &mut self,
        now: Instant,
        newest: Instant,
        answer: Answer,
        app_limited: bool,
        other: u64,
    ) -> Duration {
        let ended = self.way.answered(now, newest, answer);
        let (queue, fullness) = (self.way.queue(), self.way.fullness());
        if fullness >= 1.0 {
            // Shrink to what the link carries without a queue.
            let quickest = self.way.quickest().as_secs_f64();
            self.shrink(now, quickest / (quickest + queue.as_secs_f64()));
            self.grow(SHARE);
        } else if !app_limited && self.steep {
            self.grow(answer.bytes);
        } else if !app_limited && ended {
            // The other window was in flight too, and caused no queue.
            self.window = self.window.max(other);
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
        (self.window, self.steep) = (((self.window as f64 * to) as u64).max(self.least), false);
        self.way.slows(now);
    }
}
