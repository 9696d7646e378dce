//! The calendar retention rules (`--keep-daily` and so on), as pure functions that decide which snapshots to keep.
//!
//! `forget` and automatic maintenance both use them.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use potluck_proto::time_units::{DAY_MS, HOUR_MS};

use super::tags::{each_tag, has_tag};
use crate::dates::{CalendarDuration, utc};

/// An interval this long between two snapshots suggests a wrong clock.
const CLOCK_JUMP_MS: u64 = 5 * 365 * DAY_MS;

/// The retention rules. A snapshot stays if any rule keeps it. Hours, days and so on are in local time.
#[derive(Debug, Clone, Default)]
pub struct RetentionPolicy {
    /// Keeps this many of the newest snapshots.
    pub keep_last: Option<u32>,
    /// Keeps the newest snapshot of each hour, for this many of the most recent hours that have one.
    pub keep_hourly: Option<u32>,
    /// The same for days.
    pub keep_daily: Option<u32>,
    /// The same for weeks, which begin on Mondays.
    pub keep_weekly: Option<u32>,
    /// The same for months.
    pub keep_monthly: Option<u32>,
    /// The same for years.
    pub keep_yearly: Option<u32>,
    /// Keeps all snapshots within this time of the newest.
    pub keep_within: Option<CalendarDuration>,
    /// Keeps all snapshots with one of these tags.
    pub keep_tag: Vec<String>,
}

/// The parts of a snapshot that the rules use.
#[derive(Debug, Clone, Copy)]
pub(super) struct DatedSnapshot<'a> {
    /// Milliseconds since 1970.
    pub(super) time_ms: u64,
    pub(super) tags: &'a [String],
}

/// A rule that keeps the newest snapshot of each of the last `count` periods.
struct PeriodRule {
    count: Option<u32>,
    name: &'static str,
    /// Maps a local time in milliseconds to the number of its period.
    period_of: fn(u64) -> u64,
}

impl RetentionPolicy {
    /// Returns whether the policy keeps nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let keeps_no_period = self.period_rules().iter().all(|rule| rule.count.unwrap_or(0) == 0);
        keeps_no_period && self.keep_within.is_none() && self.keep_tag.is_empty()
    }

    /// Returns the tags that keep a snapshot.
    pub(super) fn tags(&self) -> impl Iterator<Item = &str> {
        each_tag(&self.keep_tag)
    }

    fn period_rules(&self) -> [PeriodRule; 6] {
        let year = |time: u64| u64::from(utc(time).year().unsigned_abs());
        let month = |time: u64| {
            let date = utc(time);
            12 * u64::from(date.year().unsigned_abs()) + u64::from(date.month().unsigned_abs())
        };
        [
            // `reasons` treats each snapshot as a period of its own for this rule, and never calls its function.
            PeriodRule { count: self.keep_last, name: "last", period_of: |_| u64::MAX },
            PeriodRule { count: self.keep_hourly, name: "hourly", period_of: |time| time / HOUR_MS },
            PeriodRule { count: self.keep_daily, name: "daily", period_of: |time| time / DAY_MS },
            // The first day of 1970 was a Thursday.
            PeriodRule { count: self.keep_weekly, name: "weekly", period_of: |time| (time / DAY_MS + 3) / 7 },
            PeriodRule { count: self.keep_monthly, name: "monthly", period_of: month },
            PeriodRule { count: self.keep_yearly, name: "yearly", period_of: year },
        ]
    }

    /// Returns, for each snapshot, the names of the rules that keep it. A snapshot without any is to be forgotten. The
    /// snapshots must be in order of creation.
    pub(super) fn reasons(&self, snapshots: &[DatedSnapshot<'_>], zone: &TimeZone) -> Vec<Vec<&'static str>> {
        let mut reasons = vec![Vec::new(); snapshots.len()];
        for PeriodRule { count, name, period_of } in self.period_rules() {
            let mut remaining_count = count.unwrap_or(0);
            let mut seen_periods = BTreeSet::new();
            for (index, snapshot) in snapshots.iter().enumerate().rev() {
                let is_new_period =
                    name == "last" || seen_periods.insert(period_of(local_time_ms(snapshot.time_ms, zone)));
                if remaining_count > 0 && is_new_period {
                    remaining_count -= 1;
                    reasons[index].push(name);
                }
            }
        }

        // Apply `keep_within` and `keep_tag`, going from the newest snapshot to the oldest.
        let mut newer_ms = None;
        let mut window_start_ms = u64::MAX;
        for (index, snapshot) in snapshots.iter().enumerate().rev() {
            if let Some(within) = self.keep_within {
                // Restart the window after a clock jump, so that a wrong clock cannot push out the recent snapshots.
                if newer_ms.is_none_or(|newer_ms| snapshot.time_ms + CLOCK_JUMP_MS < newer_ms) {
                    window_start_ms = within.before(snapshot.time_ms);
                }
                newer_ms = Some(snapshot.time_ms);
                if snapshot.time_ms >= window_start_ms {
                    reasons[index].push("within");
                }
            }
            if self.tags().any(|tag| has_tag(snapshot.tags, tag)) {
                reasons[index].push("tag");
            }
        }
        reasons
    }
}

/// Converts milliseconds since 1970 from UTC to local time.
fn local_time_ms(time_ms: u64, zone: &TimeZone) -> u64 {
    let time = i64::try_from(time_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time_ms.saturating_add_signed(time.map_or(0, |time| i64::from(zone.to_offset(time).seconds()) * 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of these times are kept. Each is a day and an hour of 2026.
    fn kept(policy: &RetentionPolicy, times: &[(u64, u64)]) -> Vec<(u64, u64)> {
        // 2026 began 20,454 days after 1970, on a Thursday.
        let time = |(day, hour): &(u64, u64)| (20_453 + day) * DAY_MS + hour * HOUR_MS;
        let dated: Vec<_> = times.iter().map(|at| DatedSnapshot { time_ms: time(at), tags: &[] }).collect();
        let reasons = policy.reasons(&dated, &TimeZone::UTC);
        times.iter().zip(reasons).filter(|(_, reasons)| !reasons.is_empty()).map(|(at, _)| *at).collect()
    }

    #[test]
    fn the_last_snapshot_of_each_period_is_kept() {
        let times = [(1, 5), (1, 9), (4, 1), (5, 1), (5, 2), (40, 7), (41, 1), (41, 2)];
        let some = Some(2);
        let with = |policy: RetentionPolicy| kept(&policy, &times);
        assert_eq!(with(RetentionPolicy { keep_last: some, ..RetentionPolicy::default() }), [(41, 1), (41, 2)]);
        assert_eq!(
            with(RetentionPolicy { keep_hourly: Some(3), ..RetentionPolicy::default() }),
            [(40, 7), (41, 1), (41, 2)]
        );
        assert_eq!(with(RetentionPolicy { keep_daily: some, ..RetentionPolicy::default() }), [(40, 7), (41, 2)]);
        // The 4th of January 2026 was a Sunday.
        assert_eq!(
            with(RetentionPolicy { keep_weekly: Some(9), ..RetentionPolicy::default() }),
            [(4, 1), (5, 2), (41, 2)]
        );
        assert_eq!(with(RetentionPolicy { keep_monthly: some, ..RetentionPolicy::default() }), [(5, 2), (41, 2)]);
        assert_eq!(with(RetentionPolicy { keep_yearly: some, ..RetentionPolicy::default() }), [(41, 2)]);
        let within = |text: &str| {
            with(RetentionPolicy { keep_within: Some(text.parse().unwrap()), ..RetentionPolicy::default() })
        };
        assert_eq!(within("2d"), [(40, 7), (41, 1), (41, 2)]);
        assert_eq!(within("1m"), times[5..]);
        assert_eq!(within("1m1w"), times[2..]);
        assert_eq!(within("1y"), times);
        assert_eq!(with(RetentionPolicy::default()), []);
    }

    #[test]
    fn a_clock_jump_does_not_expire_recent_snapshots() {
        let within = Some("30d".parse().unwrap());
        let times = [(1, 0), (100, 0), (110, 0), (18_000, 0), (18_001, 0)];
        assert_eq!(kept(&RetentionPolicy { keep_within: within, ..RetentionPolicy::default() }, &times), times[1..]);
    }

    #[test]
    fn days_and_months_are_in_local_time() {
        let stay = |policy: RetentionPolicy, zone: &str, times: [&str; 3]| {
            let dated = times.map(|time| DatedSnapshot { time_ms: crate::dates::parse(time).unwrap(), tags: &[] });
            policy.reasons(&dated, &TimeZone::posix(zone).unwrap()).iter().map(Vec::len).collect::<Vec<_>>()
        };
        let evenings = ["2026-12-01T20:00-05:00", "2026-12-02T12:00-05:00", "2026-12-02T20:00-05:00"];
        assert_eq!(
            stay(RetentionPolicy { keep_daily: Some(2), ..RetentionPolicy::default() }, "EST5", evenings),
            [1, 0, 1]
        );
        let months = ["2026-11-20T12:00+01:00", "2026-12-01T00:30+01:00", "2026-12-05T12:00+01:00"];
        assert_eq!(
            stay(RetentionPolicy { keep_monthly: Some(2), ..RetentionPolicy::default() }, "CET-1", months),
            [1, 0, 1]
        );
    }

    #[test]
    fn a_tag_protects_and_zero_is_nothing() {
        let tags = ["final".to_string()];
        let policy = RetentionPolicy { keep_tag: vec!["final".into()], ..RetentionPolicy::default() };
        let dated = [DatedSnapshot { time_ms: 0, tags: &tags }, DatedSnapshot { time_ms: 1, tags: &[] }];
        assert_eq!(policy.reasons(&dated, &TimeZone::UTC), [vec!["tag"], vec![]]);
        assert!(!policy.is_empty());
        assert!(RetentionPolicy { keep_last: Some(0), ..RetentionPolicy::default() }.is_empty());
    }
}
