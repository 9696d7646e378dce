//! Estimates the bytes read but not yet sent. Reading runs a few stripes ahead, which is minutes on a slow link.

use std::time::Duration;

use super::{ALIVE, FORETOLD, weight};

/// The approximate share of network traffic that is shards.
const PAYLOAD: f64 = 0.95;

/// The most of the waiting bytes that count as transmitted before their stripes are acknowledged.
const UNACKNOWLEDGED: f64 = 0.98;

/// One sample of an upload, in bytes of shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Look {
    /// Nodes have these on disk.
    pub(super) sent: u64,
    /// These are packed, and their stripes are not acknowledged yet.
    pub(super) waiting: u64,
    /// Whether a stripe is being put.
    pub(super) putting: bool,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    last: Look,
    /// The waiting bytes that have already been transmitted.
    taken: f64,
    /// Bytes per second while stripes are being put.
    rate: f64,
    /// Total time spent putting stripes.
    busy: Duration,
}

impl Backlog {
    /// Records a sample. `traffic` bytes crossed the network in the `time` since the last one.
    pub(super) fn step(&mut self, look: Look, traffic: u64, time: Duration) {
        if look.putting || self.last.putting {
            let taken = traffic as f64 * PAYLOAD;
            self.busy += time;
            self.rate += (taken / time.as_secs_f64().max(1e-3) - self.rate) * weight(time, self.busy);
            if traffic as f64 > ALIVE * time.as_secs_f64() {
                self.taken += taken;
            }
        }
        self.taken = (self.taken - look.sent.saturating_sub(self.last.sent) as f64).max(0.0);
        // Retransmissions add up over hours. While new stripes keep coming, assume the waiting ones are half sent.
        if look.waiting > self.last.waiting {
            self.taken = self.taken.min(look.waiting as f64 / 2.0);
        }
        self.last = look;
    }

    /// The waiting bytes that count as transmitted.
    pub(super) fn in_flight(&self) -> u64 {
        self.taken.min(self.last.waiting as f64 * UNACKNOWLEDGED) as u64
    }

    /// The share of all packed bytes that is still to be transmitted, from 0 to 1.
    pub(super) fn unsent_share(&self) -> f64 {
        let Look { sent, waiting, .. } = self.last;
        waiting.saturating_sub(self.in_flight()) as f64 / (sent + waiting).max(1) as f64
    }

    /// Seconds of sending left, if the link is busy. `unread` is the ratio of bytes still to read to bytes read.
    pub(super) fn left(&self, unread: f64) -> Option<f64> {
        let Look { sent, waiting, putting } = self.last;
        let bytes = waiting as f64 - self.taken + unread * (sent + waiting) as f64;
        (putting && self.busy >= FORETOLD && self.rate > ALIVE && bytes > 0.0).then(|| bytes / self.rate)
    }
}
