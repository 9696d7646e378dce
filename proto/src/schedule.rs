//! Predicts when a node will have delivered more bytes. Readers and repair ask the holders that will be first.
//!
//! This is list scheduling by the earliest finish time. A fast line gets requests until its backlog makes it as late as
//! a slow one, so all lines end together. Pure: a time is a duration since any moment that the caller keeps to.

use std::time::Duration;

use crate::blocks::BLOCK_LEN;

/// A measurement loses most of its weight once the line has been busy for this long again.
const MEMORY: Duration = Duration::from_secs(2);

/// A line that has been idle for this long is measured anew. Otherwise one slow moment would exclude it for ever.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(20);

/// The assumed rate weighs as much as a measurement of this length.
const ASSUMPTION_WEIGHT: Duration = Duration::from_millis(20);

/// The rate that is assumed for an uplink in another home, in bytes per second: 8 Mbit/s.
pub const HOME_RATE: u64 = 1_000_000;

/// The measured rate of one node's answers, and the bytes that the node still owes.
#[derive(Debug, Clone, Copy)]
pub struct LineEstimate {
    round_trip: Duration,
    assumed_rate: u64,
    /// The bytes delivered, and the busy time that they took. Both fade together.
    bytes: f64,
    seconds: f64,
    owed: u64,
    /// When the last request ended, or when the first bytes were due after an idle time.
    since: Duration,
}

impl Default for LineEstimate {
    fn default() -> Self {
        Self {
            round_trip: Duration::ZERO,
            assumed_rate: HOME_RATE,
            bytes: 0.0,
            seconds: 0.0,
            owed: 0,
            since: Duration::ZERO,
        }
    }
}

/// A short answer counts as a block, because its time is that of a seek and says little about the line.
fn cost(bytes: u64) -> u64 {
    bytes.max(BLOCK_LEN as u64)
}

impl LineEstimate {
    /// Sets the round trip without queues, and the bytes per second to assume before any answer.
    pub fn assume(&mut self, round_trip: Duration, rate: u64) {
        self.round_trip = round_trip;
        self.assumed_rate = rate.max(1);
    }

    /// Counts a request. It must end with [`Self::delivered`] or [`Self::abandoned`], for as many bytes.
    pub fn asked(&mut self, bytes: u64, now: Duration) {
        if self.is_forgotten(now) {
            self.bytes = 0.0;
            self.seconds = 0.0;
        }
        if self.owed == 0 {
            self.since = now + self.round_trip;
        }
        self.owed += cost(bytes);
    }

    /// Counts an answer.
    pub fn delivered(&mut self, bytes: u64, now: Duration) {
        self.end(bytes, cost(bytes) as f64, now);
    }

    /// Counts a request that has failed or was cancelled. It can only lower the rate.
    pub fn abandoned(&mut self, bytes: u64, now: Duration) {
        let usual = self.rate(now) * self.waited(now);
        self.end(bytes, usual.min(cost(bytes) as f64 / 2.0), now);
    }

    /// Counts a request of which the caller knows how many bytes have `arrived`.
    pub fn ended(&mut self, asked: u64, arrived: u64, now: Duration) {
        self.end(asked, if arrived < asked { arrived } else { cost(asked) } as f64, now);
    }

    fn end(&mut self, asked: u64, arrived: f64, now: Duration) {
        let waited = self.waited(now);
        let weight = (-waited / MEMORY.as_secs_f64()).exp();
        self.bytes = self.bytes * weight + arrived;
        self.seconds = self.seconds * weight + waited;
        self.owed = self.owed.saturating_sub(cost(asked));
        self.since = self.since.max(now);
    }

    fn waited(&self, now: Duration) -> f64 {
        now.saturating_sub(self.since).as_secs_f64()
    }

    fn is_forgotten(&self, now: Duration) -> bool {
        self.owed == 0 && now >= self.since + FORGOTTEN_AFTER
    }

    /// Bytes per second, at least 1. It falls while answers are overdue.
    #[must_use]
    pub fn rate(&self, now: Duration) -> f64 {
        if self.is_forgotten(now) {
            return self.assumed_rate as f64;
        }
        let weight = ASSUMPTION_WEIGHT.as_secs_f64();
        let measured = (self.bytes + self.assumed_rate as f64 * weight) / (self.seconds + weight);
        let possible = if self.owed > 0 { self.owed as f64 / self.waited(now) } else { measured };
        measured.min(possible).max(1.0)
    }

    /// How long the line will stay busy with what it owes.
    #[must_use]
    pub fn backlog(&self, now: Duration) -> Duration {
        let whole = self.owed as f64 / self.rate(now);
        // Only whole answers are seen, so at most half of the bytes are taken on trust.
        Duration::from_secs_f64((whole - self.waited(now)).max(whole / 2.0))
    }

    /// How long it would take from now until so many further bytes have arrived.
    #[must_use]
    pub fn delivers_in(&self, bytes: u64, now: Duration) -> Duration {
        self.backlog(now).max(self.round_trip) + Duration::from_secs_f64(bytes as f64 / self.rate(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u64 = 250_000;

    /// A line that has delivered a piece in each tenth of a second, and the time then.
    fn measured() -> (LineEstimate, Duration) {
        let mut line = LineEstimate::default();
        let mut now = Duration::ZERO;
        for _ in 0..50 {
            line.asked(PIECE, now);
            now += Duration::from_millis(100);
            line.delivered(PIECE, now);
        }
        (line, now)
    }

    #[test]
    fn a_backlog_delays_further_bytes() {
        let (mut line, now) = measured();
        assert!((95..105).contains(&line.delivers_in(PIECE, now).as_millis()));
        line.asked(9 * PIECE, now);
        assert!((950..1050).contains(&line.delivers_in(PIECE, now).as_millis()));
    }

    #[test]
    fn a_line_that_stalls_is_slow_before_it_answers_and_gets_another_chance() {
        let (mut line, mut now) = measured();
        line.asked(PIECE, now);
        now += Duration::from_secs(10);
        assert!(line.delivers_in(PIECE, now) > Duration::from_secs(10));
        line.abandoned(PIECE, now);
        assert!(line.delivers_in(PIECE, now) > Duration::from_secs(10));
        assert!(line.delivers_in(PIECE, now + FORGOTTEN_AFTER) < Duration::from_secs(1));
    }
}
