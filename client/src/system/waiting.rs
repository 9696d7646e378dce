//! Waits for another process to start or to stop.

use std::time::{Duration, Instant};

/// How long a node may take to start or to stop.
pub(super) const FOR_NODE: Duration = Duration::from_secs(120);

/// The same for the agent.
pub(super) const FOR_AGENT: Duration = Duration::from_secs(30);

const PAUSE: Duration = Duration::from_millis(100);

pub(super) fn patiently<T>(patience: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let over = Instant::now() + patience;
    loop {
        match look() {
            None if Instant::now() < over => std::thread::sleep(PAUSE),
            found => return found,
        }
    }
}
