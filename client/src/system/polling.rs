//! Polls until another process has started or stopped.

use std::time::{Duration, Instant};

/// How long a node may take to start or to stop.
pub(super) const NODE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the agent may take to start or to stop.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `check` until it returns a value, or `timeout` has passed. This blocks.
pub(super) fn poll_until<T>(timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match check() {
            None if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            found => return found,
        }
    }
}
