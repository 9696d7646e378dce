//! Estimates repair's throughput, for the remaining time in the node's status. The links are usually slower than the
//! *budget*, the configured rate limit for background work, so the node measures a moving average.

use std::time::Duration;

use potluck_proto::capacity::planner::ASSUMED_REPAIR_RATE;

use crate::config::Config;

/// The initial assumption has the weight of this many seconds of measurement.
const PRIOR_SECONDS: f64 = 10.0;

/// The average's time constant: after this many seconds of repair, earlier measurements weigh about a third.
const DECAY_SECONDS: f64 = 1800.0;

/// Exponentially decaying sums of the bytes, as the budget counts them, and the durations of recent repairs.
#[derive(Debug, Default)]
pub(crate) struct RepairSpeed {
    bytes: f64,
    seconds: f64,
}

impl RepairSpeed {
    /// Records a batch of repairs that has moved `bytes`.
    pub(crate) fn add(&mut self, bytes: u64, took: Duration) {
        let decay = (-took.as_secs_f64() / DECAY_SECONDS).exp();
        self.bytes = self.bytes * decay + bytes as f64;
        self.seconds = self.seconds * decay + took.as_secs_f64();
    }

    /// Returns bytes per second. Before any repair, that is what a typical home uplink or the node's settings allow.
    pub(crate) fn rate(&self, config: &Config) -> u64 {
        let assumed = ASSUMED_REPAIR_RATE.min(config.background_budget).min(config.limit_upload.unwrap_or(u64::MAX));
        let rate = (assumed as f64 * PRIOR_SECONDS + self.bytes) / (PRIOR_SECONDS + self.seconds);
        (rate as u64).clamp(1, config.background_budget.max(1))
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::human::ByteSize;

    use super::*;
    use crate::config::Settings;

    #[test]
    fn the_rate_starts_at_a_home_uplink_and_follows_measurements() {
        let config = |limit_upload| Settings { limit_upload, ..Settings::default() }.finish("data".into()).unwrap();
        let mut speed = RepairSpeed::default();
        assert_eq!(
            [None, Some(ByteSize(300_000))].map(|limit| speed.rate(&config(limit))),
            [ASSUMED_REPAIR_RATE, 300_000]
        );
        for (rate, steps) in [(400_000, 10), (12_000_000, 100), (400_000, 300)] {
            (0..steps).for_each(|_| speed.add(rate * 30, Duration::from_secs(30)));
            let ratio = speed.rate(&config(None)) as f64 / rate as f64;
            assert!((0.8..1.25).contains(&ratio), "{rate}: {ratio}");
        }
    }
}
