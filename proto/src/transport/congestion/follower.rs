//! The window that follows the queue.

use std::time::{Duration, Instant};

use super::way::{Answer, Way};
use crate::transport::limits::SEND_WINDOW;

/// It grows by this part of itself in a round trip, and by less the nearer the queue is to what is borne.
const GROWTH: f64 = 1.0 / 8.0;

/// Bytes that each connection keeps in the queue: the same for all, so that those with less get more.
const SHARE: u64 = 16 << 10;

/// What is left of it where a link is full without a queue. While it doubled, half of it may have been too much.
const LEFT: f64 = 0.8;
const LEFT_OF_STEEP: f64 = 0.5;

/// Packets that it never goes below.
const LEAST: u64 = 2;

#[derive(Debug, Clone, Copy)]
pub(super) struct Follower {
    window: u64,
    least: u64,
    /// There was no queue yet: it doubles in a round trip.
    steep: bool,
    way: Way,
}

impl Follower {
    pub(super) fn new(now: Instant, window: u64, packet: u16) -> Self {
        Self { window, least: LEAST * u64::from(packet), steep: true, way: Way::new(now) }
    }

    pub(super) fn window(&self) -> u64 {
        self.window
    }

    pub(super) fn steep(&self) -> bool {
        self.steep
    }

    pub(super) fn packets_of(&mut self, bytes: u16) {
        self.least = LEAST * u64::from(bytes);
        self.window = self.window.max(self.least);
    }

    /// An acknowledgement has come; `other` is the other window. Gives the queue.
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
            // What the link carries without a queue.
            let quickest = self.way.quickest().as_secs_f64();
            self.shrink(now, quickest / (quickest + queue.as_secs_f64()));
            self.grow(SHARE);
        } else if !app_limited && self.steep {
            self.grow(answer.bytes);
        } else if !app_limited && ended {
            // As much as the other allows was under way, too, and made no queue.
            self.window = self.window.max(other);
            self.grow((self.window as f64 * GROWTH * (1.0 - fullness)) as u64);
        }
        queue
    }

    /// Packets are lost, of which the newest was sent at `newest`; or none are, and it is the network's own word that it is full.
    pub(super) fn lost(&mut self, now: Instant, newest: Instant, bytes: u64, persistent: bool) {
        if !self.way.lost(newest, bytes) {
            return;
        }
        if persistent {
            // For several round trips nothing arrived. What the link carries now has to be found anew, as at the beginning.
            self.shrink(now, 0.0);
            self.steep = true;
        } else if bytes == 0 || self.way.loses_much() {
            self.shrink(now, if self.steep { LEFT_OF_STEEP } else { LEFT });
        }
    }

    fn grow(&mut self, bytes: u64) {
        // More cannot be under way.
        self.window = (self.window + bytes).min(SEND_WINDOW);
    }

    fn shrink(&mut self, now: Instant, to: f64) {
        (self.window, self.steep) = (((self.window as f64 * to) as u64).max(self.least), false);
        self.way.slows(now);
    }
}
