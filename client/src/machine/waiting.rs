//! Waits for another process to start or to stop.

use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);

pub(super) fn patiently<T>(look: impl Fn() -> Option<T>) -> Option<T> {
    let over = Instant::now() + PATIENCE;
    loop {
        match look() {
            None if Instant::now() < over => std::thread::sleep(PAUSE),
            found => return found,
        }
    }
}
