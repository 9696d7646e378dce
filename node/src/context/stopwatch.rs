//! Running time, by which the trash, the deletion delay and votes on lost peers go. It stops while the machine sleeps.

use std::time::Duration;

use potluck_sys::os::running_time;
use tokio::time::Instant;

pub(crate) struct Stopwatch {
    started: Instant,
    #[cfg(feature = "testing")]
    pub(crate) slept: potluck_proto::sync::Mutex<Duration>,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self {
            started: running_time(),
            #[cfg(feature = "testing")]
            slept: Default::default(),
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        let started = self.started;
        #[cfg(feature = "testing")]
        let started = started + *self.slept.lock();
        running_time() - started
    }
}
