//! Compares this node's clock with the times that members report in table exchanges. A wrong clock is reported to the
//! operator, and ends no delay.

use std::collections::VecDeque;
use std::time::Duration;

use potluck_proto::clocks::{ADVICE, ahead_of, judge, wrong};
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;

use super::Moment;

/// Only the latest reports of this many members count.
const HEARD: usize = 16;

/// A report expires after this time, since that clock may have been set.
const LAST: Duration = Duration::from_secs(3600);

/// If wall clock and running time drift this far apart, the clock was set or the machine slept. Earlier reports are
/// then void.
const SET: Duration = Duration::from_secs(10);

/// A clock that is off by less is good enough to count days.
const NEAR: Duration = Duration::from_secs(3600);

/// Time between two warnings about a wrong clock.
const SAY_AGAIN: Duration = Duration::from_secs(6 * 3600);

struct Heard {
    from: NodeId,
    /// How far this node's clock was ahead.
    ahead_ms: i64,
    at: Moment,
}

#[derive(Default)]
struct State {
    heard: VecDeque<Heard>,
    /// The time of the last warning, while the clock stays wrong.
    said: Option<Moment>,
}

/// The times that other members reported.
#[derive(Default)]
pub struct Clocks(Mutex<State>);

impl Clocks {
    /// Records a member's time, received at `now` after `round_trip`. Older versions send 0, which is ignored.
    pub fn heard(&self, from: NodeId, time_ms: u64, round_trip: Duration, now: Moment) {
        if time_ms == 0 {
            return;
        }
        let mut state = self.0.lock();
        state.heard.retain(|heard| heard.from != from && heard.counts(now));
        state.heard.push_back(Heard { from, ahead_ms: ahead_of(now.wall_ms, time_ms, round_trip), at: now });
        let surplus = state.heard.len().saturating_sub(HEARD);
        state.heard.drain(..surplus);
        match wrong(state.ahead_ms(now)) {
            Some(off) if state.said.is_none_or(|said| now.running - said.running >= SAY_AGAIN) => {
                tracing::warn!("this machine's clock is {off} of the other nodes' clocks: {ADVICE}");
                state.said = Some(now);
            }
            Some(_) => {}
            None if state.said.take().is_some() => tracing::info!("this machine's clock is right again"),
            None => {}
        }
    }

    /// Milliseconds by which this node's clock is ahead, negative if behind; `None` with too few reports.
    #[must_use]
    pub fn ahead_ms(&self, now: Moment) -> Option<i64> {
        self.0.lock().ahead_ms(now)
    }

    /// This node's time, if another member confirms it and no more than half contradict it.
    pub(crate) fn confirmed_ms(&self, now: Moment) -> Option<u64> {
        let state = self.0.lock();
        let heard = || state.heard.iter().filter(|heard| heard.counts(now));
        let near = heard().filter(|heard| u128::from(heard.ahead_ms.unsigned_abs()) < NEAR.as_millis()).count();
        (near > 0 && 2 * near >= heard().count()).then_some(now.wall_ms)
    }
}

impl State {
    fn ahead_ms(&self, now: Moment) -> Option<i64> {
        judge(self.heard.iter().filter(|heard| heard.counts(now)).map(|heard| heard.ahead_ms).collect())
    }
}

impl Heard {
    fn counts(&self, now: Moment) -> bool {
        let running = now.running.duration_since(self.at.running);
        let by_wall = i128::from(now.wall_ms) - i128::from(self.at.wall_ms);
        running < LAST && (by_wall - running.as_millis() as i128).unsigned_abs() < SET.as_millis()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_clock_is_wrong_until_it_is_set_right() {
        const DAY: u64 = 86_400_000;
        let clocks = Clocks::default();
        let began = Instant::now();
        // `seconds` after the start, on a clock that is `ahead` milliseconds fast.
        let at = |seconds: u64, ahead: u64| Moment {
            running: began + Duration::from_secs(seconds),
            wall_ms: 100 * DAY + seconds * 1000 + ahead,
        };
        let hear = |node: u8, seconds: u64, ahead: u64| {
            clocks.heard(NodeId([node; 32]), 100 * DAY + seconds * 1000, Duration::ZERO, at(seconds, ahead));
        };
        hear(1, 0, 3 * DAY);
        hear(1, 1, 3 * DAY);
        clocks.heard(NodeId([2; 32]), 0, Duration::ZERO, at(1, 3 * DAY));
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
        assert_eq!(clocks.0.lock().heard.len(), HEARD);
    }
}
