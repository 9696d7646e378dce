//! Estimates how much of an upload has been read but not yet sent, for the progress bar.
//!
//! Reading runs a few stripes ahead, which is minutes on a slow link, and the engine counts a stripe as sent only once
//! it is acknowledged. Progress within those stripes is inferred from the network traffic.

use std::time::Duration;

use super::{KEEP_ALIVE_RATE, MIN_TIME_FOR_ESTIMATE, weight};

/// The approximate share of network traffic that is shards.
const PAYLOAD_SHARE: f64 = 0.95;

/// The largest share of the waiting bytes that counts as transmitted before their stripes are acknowledged.
const MAX_UNACKNOWLEDGED_SHARE: f64 = 0.98;

/// One sample of an upload, in bytes of shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UploadSample {
    /// Bytes that nodes have acknowledged.
    pub(super) sent: u64,
    /// Bytes that are packed into stripes, but not acknowledged yet.
    pub(super) waiting: u64,
    /// Whether a stripe is being uploaded.
    pub(super) putting: bool,
}

/// The running estimate of an upload's unsent bytes.
#[derive(Debug, Default)]
pub(super) struct UploadBacklog {
    last: UploadSample,
    /// The waiting bytes that have already been transmitted.
    transmitted: f64,
    /// Bytes per second while stripes are being uploaded.
    rate: f64,
    /// Total time spent uploading stripes.
    busy: Duration,
}

impl UploadBacklog {
    /// Records a sample. `traffic` bytes crossed the network in the `time` since the last one.
    pub(super) fn record(&mut self, sample: UploadSample, traffic: u64, time: Duration) {
        if sample.putting || self.last.putting {
            let transmitted = traffic as f64 * PAYLOAD_SHARE;
            self.busy += time;
            self.rate += (transmitted / time.as_secs_f64().max(1e-3) - self.rate) * weight(time, self.busy);
            if traffic as f64 > KEEP_ALIVE_RATE * time.as_secs_f64() {
                self.transmitted += transmitted;
            }
        }
        // Bytes that were acknowledged since the last sample are no longer waiting.
        self.transmitted = (self.transmitted - sample.sent.saturating_sub(self.last.sent) as f64).max(0.0);
        // Cap the estimate, which retransmissions inflate over hours: when a new stripe is queued, count at most half
        // of the waiting bytes as transmitted.
        if sample.waiting > self.last.waiting {
            self.transmitted = self.transmitted.min(sample.waiting as f64 / 2.0);
        }
        self.last = sample;
    }

    /// Returns the waiting bytes that count as transmitted.
    pub(super) fn in_flight(&self) -> u64 {
        self.transmitted.min(self.last.waiting as f64 * MAX_UNACKNOWLEDGED_SHARE) as u64
    }

    /// Returns the share of all packed bytes that is still to be transmitted, from 0 to 1.
    pub(super) fn unsent_share(&self) -> f64 {
        let UploadSample { sent, waiting, .. } = self.last;
        waiting.saturating_sub(self.in_flight()) as f64 / (sent + waiting).max(1) as f64
    }

    /// Returns the seconds of sending left, if the link is busy. `unread` is the ratio of bytes still to read to bytes
    /// read.
    pub(super) fn seconds_left(&self, unread: f64) -> Option<f64> {
        let UploadSample { sent, waiting, putting } = self.last;
        let bytes = waiting as f64 - self.transmitted + unread * (sent + waiting) as f64;
        (putting && self.busy >= MIN_TIME_FOR_ESTIMATE && self.rate > KEEP_ALIVE_RATE && bytes > 0.0)
            .then(|| bytes / self.rate)
    }
}
