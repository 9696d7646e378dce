//! Estimates how much of an upload has been read but not yet transmitted, for the progress bar.
//!
//! Reading runs a few stripes ahead, which is minutes on a slow link, and the engine learns of a stripe's progress only
//! when the nodes acknowledge it. So the bytes *in flight*, which are transmitted but not acknowledged, are inferred
//! from the network traffic: traffic raises the estimate, and each acknowledgement lowers it.

use std::time::Duration;

use super::{KEEP_ALIVE_RATE, MIN_TIME_FOR_ESTIMATE, smoothing_weight};

/// The approximate share of network traffic that is shards.
const PAYLOAD_SHARE: f64 = 0.95;

/// The largest share of the unacknowledged bytes that counts as in flight, so that the bar does not end too early.
const MAX_UNACKNOWLEDGED_SHARE: f64 = 0.98;

/// One sample of an upload, in bytes of shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UploadSample {
    /// Bytes that nodes have acknowledged.
    pub(super) acknowledged: u64,
    /// Bytes that are packed into stripes, but not acknowledged yet.
    pub(super) unacknowledged: u64,
    /// Whether a stripe is being uploaded.
    pub(super) is_uploading: bool,
}

/// The running estimate of an upload's unsent bytes.
#[derive(Debug, Default)]
pub(super) struct UploadBacklog {
    last_sample: UploadSample,
    /// The estimated bytes in flight, before the limit `MAX_UNACKNOWLEDGED_SHARE` is applied.
    in_flight_estimate: f64,
    /// The moving average of the upload speed while stripes are being uploaded.
    bytes_per_second: f64,
    /// Total time spent uploading stripes.
    upload_time: Duration,
}

impl UploadBacklog {
    /// Records a sample. `traffic` bytes crossed the network in the time `elapsed` since the last one.
    pub(super) fn record(&mut self, sample: UploadSample, traffic: u64, elapsed: Duration) {
        if sample.is_uploading || self.last_sample.is_uploading {
            self.record_traffic(traffic, elapsed);
        }
        let newly_acknowledged = sample.acknowledged.saturating_sub(self.last_sample.acknowledged);
        self.in_flight_estimate = (self.in_flight_estimate - newly_acknowledged as f64).max(0.0);
        // Retransmissions count as traffic, and so inflate the estimate over hours. Cap it whenever a new stripe is
        // queued: that stripe is entirely unsent, so roughly at most half of the unacknowledged bytes are in flight.
        let has_new_stripe = sample.unacknowledged > self.last_sample.unacknowledged;
        if has_new_stripe {
            self.in_flight_estimate = self.in_flight_estimate.min(sample.unacknowledged as f64 / 2.0);
        }
        self.last_sample = sample;
    }

    /// Updates the average speed, and counts the payload of `traffic` as in flight.
    fn record_traffic(&mut self, traffic: u64, elapsed: Duration) {
        let payload = traffic as f64 * PAYLOAD_SHARE;
        self.upload_time += elapsed;
        let current_speed = payload / elapsed.as_secs_f64().max(1e-3);
        self.bytes_per_second += (current_speed - self.bytes_per_second) * smoothing_weight(elapsed, self.upload_time);
        // Even an idle connection has some traffic, which must not count as progress.
        let idle_traffic = KEEP_ALIVE_RATE * elapsed.as_secs_f64();
        if traffic as f64 > idle_traffic {
            self.in_flight_estimate += payload;
        }
    }

    /// Returns the bytes that count as transmitted, though they are not acknowledged.
    pub(super) fn in_flight(&self) -> u64 {
        self.in_flight_estimate.min(self.last_sample.unacknowledged as f64 * MAX_UNACKNOWLEDGED_SHARE) as u64
    }

    /// Returns the share of all packed bytes that is still to be transmitted, from 0 to 1.
    pub(super) fn unsent_share(&self) -> f64 {
        let UploadSample { acknowledged, unacknowledged, .. } = self.last_sample;
        unacknowledged.saturating_sub(self.in_flight()) as f64 / (acknowledged + unacknowledged).max(1) as f64
    }

    /// Returns the seconds of uploading left, if the link is busy. `unread_ratio` is the bytes still to read, divided
    /// by the bytes read.
    pub(super) fn seconds_left(&self, unread_ratio: f64) -> Option<f64> {
        let UploadSample { acknowledged, unacknowledged, is_uploading } = self.last_sample;
        // Assume that the unread files yield shards in the same proportion as those read so far.
        let future_bytes = unread_ratio * (acknowledged + unacknowledged) as f64;
        let bytes_left = unacknowledged as f64 - self.in_flight_estimate + future_bytes;
        let is_speed_known = self.upload_time >= MIN_TIME_FOR_ESTIMATE && self.bytes_per_second > KEEP_ALIVE_RATE;
        (is_uploading && is_speed_known && bytes_left > 0.0).then(|| bytes_left / self.bytes_per_second)
    }
}
