//! How fast scrub reads the log.

use std::time::Duration;

use crate::config::{Config, SCRUB_TIME};
use crate::policy::shift;

/// Longest pause between two steps, so that a nearly empty node still notices new shards.
pub(crate) const REST: Duration = Duration::from_secs(60);

/// Shortest pause between two steps, so that scrub never monopolises the disk.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// Bytes read per step. Other reads wait about a millisecond for it.
pub(crate) const STEP: u64 = 1 << 20;

/// The most bytes per second that these steps and pauses allow.
const RATE: u64 = STEP * 1000 / PAUSE.as_millis() as u64;

/// Bytes per second that a desktop disk bears for good. That is 47 TB a year, and such disks are made for 55.
const LASTING_RATE: u64 = 1_500_000;

/// With a shorter period, scrub cannot wait for the next shift.
const IN_SHIFTS: Duration = Duration::from_secs(2 * 86_400);

/// The time in which a log of so many `bytes` is read once. An operator who asks for less than the default gets that.
pub(crate) fn period(config: &Config, bytes: u64) -> Duration {
    match config.scrub_time < SCRUB_TIME {
        true => config.scrub_time,
        false => config.scrub_time.max(Duration::from_secs(bytes / LASTING_RATE)),
    }
}

/// Whether the shifts suffice to read so many `bytes` in time, with half of the budget.
pub(crate) fn fits_in_shifts(config: &Config, bytes: u64) -> bool {
    let time = period(config, bytes);
    let rate = config.background_budget.min(RATE) / 2;
    time >= IN_SHIFTS && bytes <= (time / shift::ONE_IN).as_secs().saturating_mul(rate)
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
        assert!(fits_in_shifts(&config(None), 20 * TB) && !fits_in_shifts(&config(Some(7)), 8 * TB));
    }
}
