//! Lets the computer suspend while programs are blocked in calls on the mount.
//!
//! Before a suspend, Linux freezes all processes. It cannot freeze one that waits for a FUSE reply, but it does freeze
//! the mount's process, so the suspend fails after 20 seconds. FUSE has no reply that means "try again later". So while
//! calls are blocked, the mount holds a *delay lock*, which makes systemd-logind postpone a suspend briefly. When a
//! suspend is about to begin, the mount fails those calls and releases the lock.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use potluck_engine::volume::Volume;
use potluck_proto::sync::Mutex;

use super::logind::{Logind, SleepDelay};

/// A call that has waited for this long is unlikely to end within logind's delay, which is 5 seconds by default.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// The interval between two queries to logind.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The suspend may proceed once no call has waited for this long. The kernel retries a failed read-ahead immediately.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// The watcher thread exits once no call has waited for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct WatchState {
    /// When a call was last seen waiting. `None` while there is no watcher thread.
    last_wait: Option<Instant>,
    is_suspending: bool,
}

/// Watches for a suspend while calls are waiting. At other times it has no thread and holds no lock.
#[derive(Clone)]
pub(super) struct SuspendWatch(Arc<Shared>);

struct Shared {
    state: Mutex<WatchState>,
    volume: Weak<Volume>,
}

impl SuspendWatch {
    pub(super) fn new(volume: &Arc<Volume>) -> Self {
        Self(Arc::new(Shared { state: Mutex::default(), volume: Arc::downgrade(volume) }))
    }

    /// Whether a call that has `waited` this long must fail now. Each waiting call asks several times a second, and the
    /// first long wait starts the watcher thread.
    pub(super) fn must_end(&self, waited: Duration) -> bool {
        let is_long = waited >= LONG_WAIT;
        let mut state = self.0.state.lock();
        let has_watcher = state.last_wait.is_some();
        if !has_watcher {
            if !is_long {
                return false;
            }
            let watch = self.clone();
            if thread::Builder::new().name("suspend".into()).spawn(move || watch.run()).is_err() {
                return false;
            }
        }
        state.last_wait = Some(Instant::now());
        let must_end = is_long && state.is_suspending;
        if must_end && let Some(volume) = self.0.volume.upgrade() {
            volume.report_io_error("a call that was waiting has failed, because the computer is about to suspend");
        }
        must_end
    }

    /// The watcher thread. It polls logind, and holds the delay lock until the waiting calls have ended.
    fn run(&self) {
        let mut logind = Logind::connect().inspect_err(|error| tracing::debug!(%error, "no logind")).ok();
        let mut delay_lock = None;
        loop {
            // This is `None` if logind cannot be asked, and then no lock is taken.
            let is_preparing_for_sleep = logind.as_mut().and_then(|logind| logind.is_preparing_for_sleep().ok());
            let is_suspending = is_preparing_for_sleep == Some(true);
            let mut state = self.0.state.lock();
            let quiet_time = state.last_wait.map_or(IDLE_TIMEOUT, |last| last.elapsed());
            if quiet_time >= IDLE_TIMEOUT {
                *state = WatchState::default();
                return;
            }
            state.is_suspending = is_suspending;
            drop(state);
            if is_suspending && quiet_time >= QUIET_PERIOD {
                // All waiting calls have ended, so let the suspend proceed.
                delay_lock = None;
            } else if is_preparing_for_sleep == Some(false) {
                delay_lock.get_or_insert_with(SleepDelay::take);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
