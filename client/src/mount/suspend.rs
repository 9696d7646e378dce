//! Lets the computer suspend while programs wait in the mount.
//!
//! Linux freezes all processes first. It cannot freeze one that waits for a FUSE request, and it freezes the mount that
//! would answer, so the suspend fails after 20 seconds. No answer makes the kernel repeat a request later. So while
//! calls wait for long, the mount holds a delay lock of logind, and fails those calls when a suspend is about to begin.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use potluck_engine::volume::Volume;
use potluck_proto::sync::Mutex;

use super::logind::{Logind, SleepDelay};

/// A call that has waited for this long is unlikely to end within logind's delay, which is 5 seconds by default.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// Interval between two questions to logind.
const POLL: Duration = Duration::from_millis(200);

/// The suspend may go on once no call has waited for this long. The kernel repeats a failed read-ahead at once.
const QUIET: Duration = Duration::from_secs(1);

/// The watch ends once no call has waited for this long.
const IDLE: Duration = Duration::from_secs(10);

#[derive(Default)]
struct WatchState {
    /// When a call was last seen waiting. `None` while no thread watches.
    last_wait: Option<Instant>,
    is_suspending: bool,
}

/// Watches for a suspend while calls wait. Otherwise it has no thread and holds no lock.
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

    /// Whether a call that has `waited` so long must fail now. Each waiting call asks several times in a second.
    pub(super) fn must_end(&self, waited: Duration) -> bool {
        let is_long = waited >= LONG_WAIT;
        let mut state = self.0.state.lock();
        if state.last_wait.is_none() {
            let watch = self.clone();
            if !is_long || thread::Builder::new().name("suspend".into()).spawn(move || watch.run()).is_err() {
                return false;
            }
        }
        state.last_wait = Some(Instant::now());
        let must_end = is_long && state.is_suspending;
        if must_end && let Some(volume) = self.0.volume.upgrade() {
            volume.fail("a call that was waiting has failed, because the computer is about to suspend");
        }
        must_end
    }

    fn run(&self) {
        let mut logind = Logind::connect().inspect_err(|error| tracing::debug!(%error, "no logind")).ok();
        let mut delay = None;
        loop {
            let answer = logind.as_mut().and_then(|logind| logind.is_preparing_for_sleep().ok());
            let is_suspending = answer == Some(true);
            let mut state = self.0.state.lock();
            let quiet = state.last_wait.map_or(IDLE, |last| last.elapsed());
            if quiet >= IDLE {
                *state = WatchState::default();
                return;
            }
            state.is_suspending = is_suspending;
            drop(state);
            if is_suspending && quiet >= QUIET {
                delay = None;
            } else if answer == Some(false) {
                delay.get_or_insert_with(SleepDelay::take);
            }
            thread::sleep(POLL);
        }
    }
}
