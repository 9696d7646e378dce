//! A session's time. It is this machine's, unless most nodes say that this is off by more than a day.
//!
//! A snapshot with such a date would pass for the newest when its day came, or for the oldest at once.

use potluck_proto::clocks::judge;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use crate::cluster::WallClock;
use crate::session::outage::Connection;

/// How many nodes must agree with this machine's clock, one of which may be its own; and how many decide otherwise.
const WITNESSES: usize = 3;
const JUDGES: usize = 15;

fn is_far(ahead_ms: &i64) -> bool {
    ahead_ms.unsigned_abs() > 86_400_000
}

pub(super) struct Clock {
    own: WallClock,
    /// While it is wrong: by how many milliseconds it is ahead, the nodes' time, and when they told it.
    told: Mutex<Option<(i64, u64, Instant)>>,
}

impl Clock {
    pub(super) fn new(own: WallClock) -> Self {
        Self { own, told: Mutex::default() }
    }

    pub(super) fn own_ms(&self) -> u64 {
        (self.own)()
    }

    pub(super) fn now_ms(&self) -> u64 {
        let own_ms = self.own_ms();
        let Some((ahead_ms, told_ms, at)) = *self.told.lock() else { return own_ms };
        // The own clock may have been set right since, and the running time stands still in a sleep.
        let roughly_ms = told_ms.saturating_add(at.elapsed().as_millis() as u64);
        let corrected_ms = less(own_ms, ahead_ms);
        if own_ms.abs_diff(roughly_ms) < corrected_ms.abs_diff(roughly_ms) { own_ms } else { corrected_ms }
    }
}

fn less(time_ms: u64, ahead_ms: i64) -> u64 {
    time_ms.saturating_add_signed(ahead_ms.saturating_neg())
}

/// What the nodes say of this machine's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnClock {
    /// Most agree with it.
    Right,
    /// Half of them disagree, or the only one that answers. Either side may be wrong.
    InDoubt,
    /// It is so many milliseconds ahead, or behind if negative. The session goes by the nodes' time.
    Wrong(i64),
}

impl OwnClock {
    fn by(ahead_ms: Vec<i64>) -> Self {
        let far = ahead_ms.iter().filter(|ms| is_far(ms)).count();
        let all = ahead_ms.len();
        match judge(ahead_ms).filter(is_far) {
            Some(ahead_ms) => Self::Wrong(ahead_ms),
            None if far > 0 && 2 * far >= all => Self::InDoubt,
            None => Self::Right,
        }
    }
}

impl Connection<'_> {
    fn offsets(self) -> Vec<i64> {
        self.session.cluster().clock_offsets(self.session.inner.clock.own_ms())
    }

    /// Asks more nodes if one of those that have answered so far disagrees.
    pub(super) async fn check_clock_if_doubted(self) {
        if self.offsets().iter().any(is_far) {
            self.check_clock().await;
        }
    }

    /// Call this before anything is dated or deleted by its age.
    pub(crate) async fn check_clock(self) -> OwnClock {
        let heard = self.offsets();
        let up = self.session.cluster().members().relied_on().len();
        if heard.len() < WITNESSES.min(up) && !heard.iter().any(is_far) {
            Box::pin(self.session.cluster().hear_clocks(WITNESSES)).await;
        }
        if self.offsets().iter().any(is_far) {
            Box::pin(self.session.cluster().hear_clocks(JUDGES)).await;
        }
        let found = OwnClock::by(self.offsets());
        let clock = &self.session.inner.clock;
        *clock.told.lock() = match found {
            OwnClock::Wrong(ahead_ms) => Some((ahead_ms, less(clock.own_ms(), ahead_ms), Instant::now())),
            OwnClock::Right | OwnClock::InDoubt => None,
        };
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_node_shares_a_wrong_clock_and_cannot_clear_it() {
        const FAR: i64 = 2 * 86_400_000;
        assert_eq!(OwnClock::by(vec![0, FAR, FAR]), OwnClock::Wrong(FAR));
        assert_eq!(OwnClock::by(vec![-FAR, -FAR]), OwnClock::Wrong(-FAR));
        for heard in [vec![0, FAR], vec![FAR], vec![-FAR, 0, FAR]] {
            assert_eq!(OwnClock::by(heard), OwnClock::InDoubt);
        }
        for heard in [vec![0, 9, FAR], vec![0], vec![]] {
            assert_eq!(OwnClock::by(heard), OwnClock::Right);
        }
    }
}
