//! The *disk hours*: one hour in five in which a node may use its disk for routine work, such as audits, scrubbing, and
//! saving its clocks and history.
//!
//! All nodes keep the same hours, because an audit reads another node's disk. In between, an idle disk can spin down.
//! A wrong clock only shifts the hours.

use std::time::Duration;

use potluck_proto::time_units::HOUR_MS;

/// The length of the cycle in hours. Its first hour is the disk hour. The length does not divide 24, so the disk hours
/// fall on every time of day in turn.
pub(crate) const CYCLE_HOURS: u32 = 5;

/// The time between two saves of routine state during a disk hour.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(1200);

const PERIOD_MS: u64 = CYCLE_HOURS as u64 * HOUR_MS;

/// Returns whether this wall-clock time lies in a disk hour.
pub(crate) fn is_disk_hour(now_ms: u64) -> bool {
    now_ms % PERIOD_MS < HOUR_MS
}

/// Returns whether to save routine state that was last saved `since` ago.
pub(crate) fn is_time_to_save(now_ms: u64, since: Duration) -> bool {
    is_disk_hour(now_ms) && since >= SAVE_INTERVAL
}

/// Converts wall-clock time to a clock that stands still between disk hours, and runs faster during them to catch up.
///
/// For example, half an hour into a cycle it shows 2.5 hours. After one hour it shows 5, and stays there until the
/// cycle ends.
pub(crate) fn working_ms(now_ms: u64) -> u64 {
    let into_cycle_ms = now_ms % PERIOD_MS;
    let cycle_start_ms = now_ms - into_cycle_ms;
    cycle_start_ms.saturating_add(into_cycle_ms.min(HOUR_MS) * u64::from(CYCLE_HOURS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_working_clock_runs_only_during_disk_hours() {
        for now in (0..3 * PERIOD_MS).step_by(60_000) {
            assert_eq!(working_ms(now + 1) > working_ms(now), is_disk_hour(now), "{now}");
        }
        assert_eq!(working_ms(3 * PERIOD_MS), 3 * PERIOD_MS);
    }
}
