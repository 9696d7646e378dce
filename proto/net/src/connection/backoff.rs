//! How long to leave a peer alone after it could not be reached: a pure rule.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::CallError;

/// A peer that could not be reached.
#[derive(Debug, Clone)]
pub(super) struct Backoff {
    /// Failures in a row.
    pub(super) failures: u32,
    /// No new dial starts before this time, ...
    pub(super) until: Instant,
    /// ... unless the peer's addresses differ from these.
    pub(super) addresses: Vec<SocketAddr>,
    /// The error that callers get meanwhile.
    pub(super) error: CallError,
}

/// The wait after `failures` consecutive failures. It doubles from `shortest` to `longest`. `jitter` (0 to 1) picks a
/// point in its upper half, so that callers that lost the same peer do not all retry at once.
pub(crate) fn wait(failures: u32, (shortest, longest): (Duration, Duration), jitter: f64) -> Duration {
    let doublings = failures.saturating_sub(1).min(31);
    let whole = shortest.saturating_mul(1 << doublings).min(longest);
    whole.mul_f64(0.5 + 0.5 * jitter.clamp(0.0, 1.0))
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
