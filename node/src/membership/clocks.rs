//! Detects a wrong wall clock by comparing it with the times that peers report in table exchanges.
//!
//! A wrong clock is reported to the operator. Grace periods use the wall clock only while peers confirm it, so that a
//! wrong clock cannot end one early.

use std::collections::VecDeque;
use std::time::Duration;

use potluck_proto::clocks::{WRONG_CLOCK_ADVICE, ahead_of, describe_skew, median_skew};
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;

use super::LocalTime;

/// The maximum number of peers whose latest report is kept.
const MAX_REPORTS: usize = 16;

/// A report expires after this time, because the peer's clock may have been changed since.
const REPORT_LIFETIME: Duration = Duration::from_secs(3600);

/// If the wall clock and the monotonic clock drift this far apart, the clock was changed or the machine was suspended.
/// Earlier reports are then void.
const CLOCK_JUMP_THRESHOLD: Duration = Duration::from_secs(10);

/// A clock that is off by less than this is good enough to count days.
const TOLERANCE: Duration = Duration::from_secs(3600);

/// The time between two warnings about a wrong clock.
const WARNING_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// The time that one peer has reported.
struct ClockReport {
    from: NodeId,
    /// How far this node's clock was ahead of the peer's.
    ahead_ms: i64,
    at: LocalTime,
}

#[derive(Default)]
struct ClockReports {
    reports: VecDeque<ClockReport>,
    /// The time of the last warning, while the clock stays wrong.
    warned_at: Option<LocalTime>,
}

/// The times that peers have recently reported.
#[derive(Default)]
pub(crate) struct PeerClocks(Mutex<ClockReports>);

impl PeerClocks {
    /// Records a peer's time, which arrived at `now` after `round_trip`. A time of 0 means "not sent" and is ignored.
    pub(crate) fn record(&self, from: NodeId, time_ms: u64, round_trip: Duration, now: LocalTime) {
        if time_ms == 0 {
            return;
        }
        let mut state = self.0.lock();
        state.reports.retain(|report| report.from != from && report.is_valid(now));
        state.reports.push_back(ClockReport { from, ahead_ms: ahead_of(now.wall_ms, time_ms, round_trip), at: now });
        let surplus = state.reports.len().saturating_sub(MAX_REPORTS);
        state.reports.drain(..surplus);
        match describe_skew(state.ahead_ms(now)) {
            Some(skew)
                if state.warned_at.is_none_or(|warned_at| now.running - warned_at.running >= WARNING_INTERVAL) =>
            {
                tracing::warn!("this machine's clock is {skew} of the other nodes' clocks: {WRONG_CLOCK_ADVICE}");
                state.warned_at = Some(now);
            }
            Some(_) => {}
            None if state.warned_at.take().is_some() => tracing::info!("this machine's clock is right again"),
            None => {}
        }
    }

    /// Returns how many milliseconds this node's clock is ahead (negative if behind), or `None` with too few reports.
    #[must_use]
    pub(crate) fn ahead_ms(&self, now: LocalTime) -> Option<i64> {
        self.0.lock().ahead_ms(now)
    }

    /// Returns the wall clock time if at least one peer confirms it and at most half of the peers contradict it.
    pub(crate) fn confirmed_ms(&self, now: LocalTime) -> Option<u64> {
        let state = self.0.lock();
        let reports = || state.reports.iter().filter(|report| report.is_valid(now));
        let agreeing_count =
            reports().filter(|report| u128::from(report.ahead_ms.unsigned_abs()) < TOLERANCE.as_millis()).count();
        (agreeing_count > 0 && 2 * agreeing_count >= reports().count()).then_some(now.wall_ms)
    }
}

impl ClockReports {
    fn ahead_ms(&self, now: LocalTime) -> Option<i64> {
        median_skew(self.reports.iter().filter(|report| report.is_valid(now)).map(|report| report.ahead_ms).collect())
    }
}

impl ClockReport {
    /// Returns whether the report has not expired, and this node's wall clock has not jumped since it arrived.
    fn is_valid(&self, now: LocalTime) -> bool {
        let running = now.running.duration_since(self.at.running);
        let wall_elapsed_ms = i128::from(now.wall_ms) - i128::from(self.at.wall_ms);
        running < REPORT_LIFETIME
            && (wall_elapsed_ms - running.as_millis() as i128).unsigned_abs() < CLOCK_JUMP_THRESHOLD.as_millis()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_clock_is_wrong_until_it_is_set_right() {
        const DAY: u64 = 86_400_000;
        let clocks = PeerClocks::default();
        let began = Instant::now();
        // `seconds` after the start, on a clock that is `ahead` milliseconds fast.
        let at = |seconds: u64, ahead: u64| LocalTime {
            running: began + Duration::from_secs(seconds),
            wall_ms: 100 * DAY + seconds * 1000 + ahead,
        };
        let hear = |node: u8, seconds: u64, ahead: u64| {
            clocks.record(NodeId([node; 32]), 100 * DAY + seconds * 1000, Duration::ZERO, at(seconds, ahead));
        };
        hear(1, 0, 3 * DAY);
        hear(1, 1, 3 * DAY);
        clocks.record(NodeId([2; 32]), 0, Duration::ZERO, at(1, 3 * DAY));
        assert_eq!(clocks.ahead_ms(at(1, 3 * DAY)), None, "one alone may be wrong, and an old version says nothing");
        hear(2, 2, 3 * DAY);
        assert_eq!(clocks.ahead_ms(at(2, 3 * DAY)), Some(3 * DAY as i64));
        // Setting the clock voids the earlier reports.
        assert_eq!(clocks.ahead_ms(at(3, 0)), None);
        hear(1, 4, 0);
        hear(2, 5, 0);
        assert_eq!(clocks.ahead_ms(at(6, 0)), Some(0));
        assert_eq!(clocks.ahead_ms(at(4000, 0)), None, "others' clocks may have been set since");
        (0..100).for_each(|node| hear(node, 4000, 0));
        assert_eq!(clocks.0.lock().reports.len(), MAX_REPORTS);
    }
}
