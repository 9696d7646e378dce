//! Measures the time since the node started, without the time in which the machine was suspended.
//!
//! The trash, the deletion grace period and the votes on absent peers all go by this clock.

use std::time::Duration;

use potluck_sys::os::running_time;
use tokio::time::Instant;

pub(super) struct Stopwatch {
    started: Instant,
    /// The simulated time of suspension, which `elapsed` subtracts.
    #[cfg(feature = "testing")]
    pub(super) suspended: potluck_proto::sync::Mutex<Duration>,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self {
            started: running_time(),
            #[cfg(feature = "testing")]
            suspended: Default::default(),
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        let started = self.started;
        #[cfg(feature = "testing")]
        let started = started + *self.suspended.lock();
        running_time() - started
    }
}
