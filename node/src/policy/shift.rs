//! The hours in which a node may use its disk for routine work: audits, scrub, and saving its clocks and history.
//!
//! All nodes keep the same hours, because an audit reads another node's disk. In between, an idle disk can spin down.
//! A wrong clock only moves the hours.

use std::time::Duration;

/// A shift takes the first of every so many hours. A day is no multiple of it, so every time of day gets its turn.
pub(crate) const ONE_IN: u32 = 5;

/// The time between two saves of routine state during a shift.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(1200);

const HOUR_MS: u64 = 3_600_000;
const PERIOD_MS: u64 = ONE_IN as u64 * HOUR_MS;

/// Whether this time of day lies in a shift.
pub(crate) fn is_on(now_ms: u64) -> bool {
    now_ms % PERIOD_MS < HOUR_MS
}

/// Whether to save routine state that was last saved so long ago.
pub(crate) fn is_time_to_save(now_ms: u64, since: Duration) -> bool {
    is_on(now_ms) && since >= SAVE_INTERVAL
}

/// A clock that stands still between shifts, and makes up for that during them.
pub(crate) fn working_ms(now_ms: u64) -> u64 {
    let within = now_ms % PERIOD_MS;
    (now_ms - within).saturating_add(within.min(HOUR_MS) * u64::from(ONE_IN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_work_falls_into_the_shifts() {
        for now in (0..3 * PERIOD_MS).step_by(60_000) {
            assert_eq!(working_ms(now + 1) > working_ms(now), is_on(now), "{now}");
        }
        assert_eq!(working_ms(3 * PERIOD_MS), 3 * PERIOD_MS);
    }
}
