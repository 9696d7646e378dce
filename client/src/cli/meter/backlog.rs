//! What an upload has read and the line has not taken yet. Reading is some stripes ahead: minutes on a slow line.

use std::time::Duration;

use super::{ALIVE, FORETOLD, weight};

/// About this part of what goes over the network is shards.
const PAYLOAD: f64 = 0.95;

/// Where an upload stands, in bytes of shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Look {
    /// Nodes have these on disk.
    pub(super) sent: u64,
    /// These are packed, and their stripes are not acknowledged yet.
    pub(super) waiting: u64,
    /// Whether a stripe is being put.
    pub(super) putting: bool,
}

/// Follows an upload from look to look.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    last: Look,
    /// The line has taken so much of what waits.
    taken: f64,
    /// Bytes a second that it takes while stripes are put.
    rate: f64,
    /// For how long stripes were put.
    busy: Duration,
}

impl Backlog {
    /// Takes in a look, after another `time` in which `traffic` bytes went over the network.
    pub(super) fn step(&mut self, look: Look, traffic: u64, time: Duration) {
        if look.putting || self.last.putting {
            let taken = traffic as f64 * PAYLOAD;
            self.busy += time;
            self.rate += (taken / time.as_secs_f64().max(1e-3) - self.rate) * weight(time, self.busy);
            self.taken += taken;
        }
        self.taken = (self.taken - look.sent.saturating_sub(self.last.sent) as f64).max(0.0);
        // Packets that were sent twice add up over hours. While new stripes follow, those that wait are half done.
        if look.waiting > self.last.waiting {
            self.taken = self.taken.min(look.waiting as f64 / 2.0);
        }
        self.last = look;
    }

    /// Seconds that the line still takes, if it is in use. `unread` is what is left to read, for each byte that was.
    pub(super) fn left(&self, unread: f64) -> Option<f64> {
        let Look { sent, waiting, putting } = self.last;
        let bytes = waiting as f64 - self.taken + unread * (sent + waiting) as f64;
        (putting && self.busy >= FORETOLD && self.rate > ALIVE && bytes > 0.0).then(|| bytes / self.rate)
    }
}
