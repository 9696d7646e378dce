//! A session's clock. It is the local clock, unless most nodes report that this is off by more than a day.
//!
//! A snapshot with a date far in the future would count as the newest for a long time, and one with a date far in the
//! past would be treated as the oldest at once.

use potluck_proto::clocks::median_skew;
use potluck_proto::sync::Mutex;
use potluck_proto::time_units::DAY_MS;
use tokio::time::Instant;

use crate::cluster::WallClock;
use crate::session::outage::Connection;

/// How many nodes must agree with the local clock. One of them may run on this computer and share its clock.
const CONFIRMING_NODES: usize = 3;

/// How many nodes are asked once any node disagrees.
const DECIDING_NODES: usize = 15;

/// The largest offset from a node's clock that is tolerated: one day.
const MAX_OFFSET_MS: u64 = DAY_MS;

fn is_excessive(ahead_ms: &i64) -> bool {
    ahead_ms.unsigned_abs() > MAX_OFFSET_MS
}

/// The local clock, corrected by the nodes' time if necessary.
pub(super) struct SessionClock {
    local: WallClock,
    /// Set while the local clock is known to be wrong.
    correction: Mutex<Option<Correction>>,
}

#[derive(Clone, Copy)]
struct Correction {
    /// How far the local clock is ahead; negative if it is behind.
    ahead_ms: i64,
    /// The nodes' time at `measured_at`.
    cluster_ms: u64,
    measured_at: Instant,
}

impl SessionClock {
    pub(super) fn new(local: WallClock) -> Self {
        Self { local, correction: Mutex::default() }
    }

    /// Returns the uncorrected local time.
    pub(super) fn local_ms(&self) -> u64 {
        (self.local)()
    }

    pub(super) fn now_ms(&self) -> u64 {
        let local_ms = self.local_ms();
        let Some(Correction { ahead_ms, cluster_ms, measured_at }) = *self.correction.lock() else { return local_ms };

        // The local clock may have been fixed since the measurement, and must then no longer be corrected. So return
        // whichever of the local and the corrected time is closer to an estimate by the monotonic clock. The estimate
        // itself is not returned, because the monotonic clock stops while the computer sleeps.
        let estimate_ms = cluster_ms.saturating_add(measured_at.elapsed().as_millis() as u64);
        let corrected_ms = subtract_offset(local_ms, ahead_ms);
        if local_ms.abs_diff(estimate_ms) < corrected_ms.abs_diff(estimate_ms) { local_ms } else { corrected_ms }
    }
}

fn subtract_offset(time_ms: u64, ahead_ms: i64) -> u64 {
    time_ms.saturating_add_signed(ahead_ms.saturating_neg())
}

/// The result of comparing the local clock with the nodes' clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClockStatus {
    /// Most nodes agree with the local clock.
    Correct,
    /// At least half of the nodes disagree, but there is no clear majority. Either side may be wrong.
    Uncertain,
    /// The local clock is this many milliseconds ahead, or behind if negative. The session uses the nodes' time.
    Wrong(i64),
}

impl ClockStatus {
    fn from_offsets(ahead_ms: Vec<i64>) -> Self {
        let disagreeing = ahead_ms.iter().filter(|ms| is_excessive(ms)).count();
        let all = ahead_ms.len();
        match median_skew(ahead_ms).filter(is_excessive) {
            Some(ahead_ms) => Self::Wrong(ahead_ms),
            None if disagreeing > 0 && 2 * disagreeing >= all => Self::Uncertain,
            None => Self::Correct,
        }
    }
}

impl Connection<'_> {
    /// Returns how many milliseconds the local clock is ahead of each node that has reported its time.
    fn offsets(self) -> Vec<i64> {
        self.session.cluster().clock_offsets(self.session.inner.clock.local_ms())
    }

    /// Checks the clock if one of the nodes that have answered so far disagrees with it.
    pub(super) async fn check_clock_if_disputed(self) {
        if self.offsets().iter().any(is_excessive) {
            self.check_clock().await;
        }
    }

    /// Compares the local clock with the nodes' clocks, and corrects the session's time if needed. Call this before
    /// anything is dated, or deleted because of its age.
    pub(crate) async fn check_clock(self) -> ClockStatus {
        // Ask a few nodes if too few have confirmed the clock, and many if any node disagrees.
        let offsets_ms = self.offsets();
        let up = self.session.cluster().members().up_nodes_preferring_vetted().len();
        if offsets_ms.len() < CONFIRMING_NODES.min(up) && !offsets_ms.iter().any(is_excessive) {
            Box::pin(self.session.cluster().refresh_clocks(CONFIRMING_NODES)).await;
        }
        if self.offsets().iter().any(is_excessive) {
            Box::pin(self.session.cluster().refresh_clocks(DECIDING_NODES)).await;
        }
        let status = ClockStatus::from_offsets(self.offsets());
        let clock = &self.session.inner.clock;
        *clock.correction.lock() = match status {
            ClockStatus::Wrong(ahead_ms) => Some(Correction {
                ahead_ms,
                cluster_ms: subtract_offset(clock.local_ms(), ahead_ms),
                measured_at: Instant::now(),
            }),
            ClockStatus::Correct | ClockStatus::Uncertain => None,
        };
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_agreeing_node_does_not_confirm_the_local_clock() {
        const FAR: i64 = 2 * 86_400_000;
        assert_eq!(ClockStatus::from_offsets(vec![0, FAR, FAR]), ClockStatus::Wrong(FAR));
        assert_eq!(ClockStatus::from_offsets(vec![-FAR, -FAR]), ClockStatus::Wrong(-FAR));
        for offsets_ms in [vec![0, FAR], vec![FAR], vec![-FAR, 0, FAR]] {
            assert_eq!(ClockStatus::from_offsets(offsets_ms), ClockStatus::Uncertain);
        }
        for offsets_ms in [vec![0, 9, FAR], vec![0], vec![]] {
            assert_eq!(ClockStatus::from_offsets(offsets_ms), ClockStatus::Correct);
        }
    }
}
