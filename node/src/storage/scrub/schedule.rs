//! Decides how fast scrub reads the log, which it verifies once in each *period*.
//!
//! Scrub reads in small steps with pauses between them. If the log is small enough, it reads only in the *disk hours*,
//! the one hour in five that is for routine disk work, so that the disk can spin down for the rest.

use std::time::Duration;

use crate::config::{Config, SCRUB_TIME};
use crate::throttle::disk_hours;

/// The longest pause between two steps, so that a nearly empty node still notices new shards.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The shortest pause between two steps, so that scrub never monopolises the disk.
pub(crate) const MIN_PAUSE: Duration = Duration::from_millis(20);

/// Bytes read per step. Other reads wait about a millisecond for it.
pub(crate) const STEP_BYTES: u64 = 1 << 20;

/// The most bytes per second that these steps and pauses allow.
const MAX_RATE: u64 = STEP_BYTES * 1000 / MIN_PAUSE.as_millis() as u64;

/// The bytes per second that a desktop disk sustains for years. That is 47 TB a year, and such disks are rated for 55.
const SUSTAINABLE_RATE: u64 = 1_500_000;

/// With a shorter period than this, scrub cannot wait for the next disk hours.
const MIN_PERIOD_FOR_DISK_HOURS: Duration = Duration::from_secs(2 * 86_400);

/// Returns the period for a log of this size: the configured time, stretched so that the rate is sustainable. A
/// configured time below the default is never stretched.
pub(crate) fn period(config: &Config, bytes: u64) -> Duration {
    if config.scrub_time < SCRUB_TIME {
        return config.scrub_time;
    }
    config.scrub_time.max(Duration::from_secs(bytes / SUSTAINABLE_RATE))
}

/// Returns whether the disk hours suffice to read `bytes` in one period, at half of the rate limit for background work.
pub(crate) fn fits_in_disk_hours(config: &Config, bytes: u64) -> bool {
    let time = period(config, bytes);
    let rate = config.background_budget.min(MAX_RATE) / 2;
    time >= MIN_PERIOD_FOR_DISK_HOURS && bytes <= (time / disk_hours::CYCLE_HOURS).as_secs().saturating_mul(rate)
}

#[cfg(test)]
mod tests {
    use potluck_proto::human::Span;

    use super::*;
    use crate::config::Settings;

    const TB: u64 = 1_000_000_000_000;

    #[test]
    fn a_large_log_takes_longer_unless_the_operator_asks_for_less_than_the_default() {
        let config = |days: Option<u64>| {
            let scrub_time = days.map(|days| Span(Duration::from_secs(days * 86_400)));
            Settings { scrub_time, ..Settings::default() }.finish("data".into()).unwrap()
        };
        let days = |days, bytes| period(&config(days), bytes).as_secs() / 86_400;
        assert_eq!([0, TB, 2 * TB, 8 * TB].map(|bytes| days(None, bytes)), [14, 14, 15, 61]);
        assert_eq!([7, 30, 90].map(|asked| days(Some(asked), 8 * TB)), [7, 61, 90]);
        assert!(fits_in_disk_hours(&config(None), 20 * TB) && !fits_in_disk_hours(&config(Some(7)), 8 * TB));
    }
}
