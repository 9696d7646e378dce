//! How fast repair goes. The lines are mostly slower than the budget, so the node measures that.

use std::time::Duration;

use potluck_proto::planner::HOME_UPLINK;

use crate::config::Config;

/// The assumed speed weighs as much as so many seconds of repair.
const ASSUMPTION: f64 = 10.0;

/// After so many seconds of repair, what was measured before weighs a third.
const MEMORY: f64 = 1800.0;

/// The recent steps of repair, with their bytes as the budget counts them.
#[derive(Debug, Default)]
pub(crate) struct Speed {
    bytes: f64,
    seconds: f64,
}

impl Speed {
    /// Takes in a step that has moved so many `bytes`.
    pub(crate) fn add(&mut self, bytes: u64, took: Duration) {
        let kept = (-took.as_secs_f64() / MEMORY).exp();
        (self.bytes, self.seconds) = (self.bytes * kept + bytes as f64, self.seconds * kept + took.as_secs_f64());
    }

    /// Bytes per second. Before any repair, that is what a home's line or the node's settings allow.
    pub(crate) fn rate(&self, config: &Config) -> u64 {
        let assumed = HOME_UPLINK.min(config.background_budget).min(config.limit_upload.unwrap_or(u64::MAX));
        let rate = (assumed as f64 * ASSUMPTION + self.bytes) / (ASSUMPTION + self.seconds);
        (rate as u64).clamp(1, config.background_budget.max(1))
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::human::ByteSize;

    use super::*;
    use crate::config::Settings;

    #[test]
    fn the_rate_begins_with_a_home_line_and_follows_what_is_measured() {
        let config = |limit_upload| Settings { limit_upload, ..Settings::default() }.finish("data".into()).unwrap();
        let mut speed = Speed::default();
        assert_eq!([None, Some(ByteSize(300_000))].map(|limit| speed.rate(&config(limit))), [HOME_UPLINK, 300_000]);
        for (rate, steps) in [(400_000, 10), (12_000_000, 100), (400_000, 300)] {
            (0..steps).for_each(|_| speed.add(rate * 30, Duration::from_secs(30)));
            let ratio = speed.rate(&config(None)) as f64 / rate as f64;
            assert!((0.8..1.25).contains(&ratio), "{rate}: {ratio}");
        }
    }
}
