//! Checks a clock against the clocks of other nodes.
//!
//! A node's clock dates its history, and ends invites and certificates. A device's clock dates its snapshots.

use std::time::Duration;

use crate::human::Span;

/// A clock further off than this is wrong. Network time is accurate to a second, and latency adds a few more.
pub const TOLERANCE: Duration = Duration::from_secs(60);

/// Fewest other clocks to compare with. If only two clocks differ, either may be wrong.
pub const OTHERS: usize = 2;

/// What a node's wrong clock means, for its operator.
pub const ADVICE: &str =
    "set it right. Until then invites, and device tokens with an end, run out too early or too late";

/// Milliseconds by which this clock is ahead of another; negative if it is behind. `here_ms` is the local time when the
/// answer arrived. The other clock is assumed to have been read halfway through `round_trip`.
#[must_use]
pub fn ahead_of(here_ms: u64, there_ms: u64, round_trip: Duration) -> i64 {
    let way = u64::try_from(round_trip.as_millis() / 2).unwrap_or(u64::MAX);
    let there_ms = there_ms.saturating_add(way);
    let apart = i64::try_from(here_ms.abs_diff(there_ms)).unwrap_or(i64::MAX);
    if here_ms < there_ms { -apart } else { apart }
}

/// A clock's offset in milliseconds: the median of its offsets from others, so that one wrong clock or liar does not
/// count. Between two middle values it takes the point nearest to zero. `None` with fewer than [`OTHERS`] offsets.
#[must_use]
pub fn judge(mut ahead_ms: Vec<i64>) -> Option<i64> {
    if ahead_ms.len() < OTHERS {
        return None;
    }
    ahead_ms.sort_unstable();
    let (lower, upper) = (ahead_ms[(ahead_ms.len() - 1) / 2], ahead_ms[ahead_ms.len() / 2]);
    Some(0.clamp(lower, upper))
}

/// Describes a wrong clock: `3d ahead`, `9h behind`. `None` if it is right or the offset is unknown.
#[must_use]
pub fn wrong(ahead_ms: Option<i64>) -> Option<String> {
    let ahead_ms = ahead_ms?;
    let off = Duration::from_millis(ahead_ms.unsigned_abs());
    let way = if ahead_ms > 0 { "ahead" } else { "behind" };
    (off > TOLERANCE).then(|| format!("{} {way}", rough(off)))
}

/// Rounds a span to its two largest units.
pub(crate) fn rough(span: Duration) -> Span {
    const MINUTE: u64 = 60;
    let seconds = span.as_secs();
    let unit = match seconds {
        0..3_600 => 1,
        3_600..86_400 => MINUTE,
        _ => 60 * MINUTE,
    };
    Span(Duration::from_secs((seconds + unit / 2) / unit * unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;

    #[test]
    fn the_round_trip_counts_half() {
        assert_eq!(ahead_of(10_000, 9_000, Duration::ZERO), 1_000);
        assert_eq!(ahead_of(10_000, 9_000, Duration::from_secs(2)), 0);
        assert_eq!(ahead_of(10_000, 12_000, Duration::from_secs(2)), -3_000);
        assert_eq!(
            (ahead_of(0, u64::MAX, Duration::MAX), ahead_of(u64::MAX, 0, Duration::ZERO)),
            (-i64::MAX, i64::MAX)
        );
    }

    #[test]
    fn one_wrong_clock_or_one_liar_does_not_count() {
        assert_eq!((judge(vec![]), judge(vec![3 * DAY])), (None, None));
        assert_eq!(judge(vec![3 * DAY, 5]), Some(5), "one of two others agrees with this one");
        assert_eq!(judge(vec![3 * DAY, -3 * DAY]), Some(0));
        assert_eq!(judge(vec![3 * DAY, 3 * DAY + 7]), Some(3 * DAY));
        assert_eq!(judge(vec![-3 * DAY, -3 * DAY - 7]), Some(-3 * DAY));
        assert_eq!(judge(vec![i64::MAX, -20, 10]), Some(10));
        assert_eq!(judge(vec![i64::MIN, 3 * DAY, 3 * DAY, 3 * DAY]), Some(3 * DAY));
    }

    #[test]
    fn only_what_is_wrong_is_said_and_roughly() {
        let said = |ahead_ms| wrong(Some(ahead_ms)).unwrap_or_default();
        assert_eq!(
            (wrong(None), said(0), said(60_000), said(-60_000)),
            (None, String::new(), String::new(), String::new())
        );
        assert_eq!((said(61_200), said(-95_000)), ("1m1s ahead".into(), "1m35s behind".into()));
        assert_eq!((said(3 * DAY + 1_400_000), said(-9 * 3_600_000 - 20_000)), ("3d ahead".into(), "9h behind".into()));
        assert!(wrong(Some(i64::MIN)).is_some());
    }
}
