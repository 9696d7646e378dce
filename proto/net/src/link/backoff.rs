//! Exponential back-off with jitter after failed dials. The pool uses it to fail calls to an unreachable peer at once,
//! instead of dialling each time.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::CallError;

/// The back-off state of a peer that could not be reached.
#[derive(Debug, Clone)]
pub(crate) struct Backoff {
    /// Failures in a row.
    pub(crate) failures: u32,
    /// No new dial to the same addresses starts before this time.
    pub(crate) until: Instant,
    /// The addresses that failed. A call with different addresses may dial at once.
    pub(crate) addresses: Vec<SocketAddr>,
    /// The error that callers get meanwhile.
    pub(crate) error: CallError,
}

/// The wait after `failures` consecutive failures. It doubles from `shortest` to `longest`. `jitter` (0 to 1) picks a
/// point in its upper half, so that callers that lost the same peer do not all retry at once.
pub(crate) fn wait(failures: u32, (shortest, longest): (Duration, Duration), jitter: f64) -> Duration {
    let doublings = failures.saturating_sub(1).min(31);
    let full_wait = shortest.saturating_mul(1 << doublings).min(longest);
    full_wait.mul_f64(0.5 + 0.5 * jitter.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_longest() {
        let range = (Duration::from_millis(100), Duration::from_secs(15));
        let millis: Vec<_> = [1, 2, 3, 8, 9, 1000].map(|failures| wait(failures, range, 1.0).as_millis()).into();
        assert_eq!(millis, [100, 200, 400, 12_800, 15_000, 15_000]);
        assert_eq!(wait(1, range, 0.0), Duration::from_millis(50));
        assert_eq!(wait(9, (Duration::ZERO, Duration::ZERO), 0.7), Duration::ZERO);
    }
}
