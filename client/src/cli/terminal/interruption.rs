//! Stops a command at Ctrl-C or another terminating signal.
//!
//! The signal is caught so that the command can clean up. `main` then raises it again, so that the parent process sees
//! the real cause. A watchdog thread ends the process if the cleanup takes too long.

use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use potluck_engine::ExitCode;
use potluck_process::signals::{StopSignal, StopSignals};

use super::screen::Screen;
use crate::cli::process::Hosted;

/// Signals within this time count as one: `timeout` sends one to the program and one to its group.
const DEBOUNCE: Duration = Duration::from_millis(250);

/// How long a command that only has to drop its work may take to end.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A file that the watchdog removes before it ends the process, since no destructors run then.
static TEMPORARY_FILE: OnceLock<PathBuf> = OnceLock::new();

/// Waits for a terminating signal. After one has arrived, every call returns at once, so a signal between two steps
/// stops the second.
///
/// From its first poll on, such signals no longer end the process by themselves.
pub(crate) async fn signalled() {
    // A simulation that runs the command in-process supplies its own signals.
    if let Some(hosted) = Hosted::current() {
        return hosted.interrupted().await;
    }
    // Without handlers, the signal itself ends the process.
    let Ok(mut signals) = StopSignals::catch() else { return std::future::pending().await };
    let mut next = pin!(signals.next());
    // The signal handler sets its flag slightly before the runtime wakes this task, so check the flag first.
    poll_fn(
        |context| if StopSignal::caught().is_some() { Poll::Ready(()) } else { next.poll_unpin(context).map(drop) },
    )
    .await;
}

/// Starts catching signals, as [`signalled`] does. Returns whether one has arrived.
pub(crate) fn signal_received() -> bool {
    signalled().now_or_never().is_some()
}

/// Waits for a second signal after the one that has just arrived.
pub(crate) async fn signalled_again() {
    tokio::time::sleep(DEBOUNCE).await;
    if Hosted::current().is_none()
        && let Ok(mut signals) = StopSignals::catch()
    {
        signals.next().await;
    } else {
        std::future::pending().await
    }
}

/// Runs `work` until it ends or a signal arrives. `hint` tells the user what state an interruption leaves.
///
/// Signals are caught only after `work` first yields. Until then they end the process.
pub(crate) async fn unless_interrupted<'a>(
    screen: &Screen,
    hint: &str,
    work: impl Future<Output = anyhow::Result<ExitCode>> + 'a,
) -> anyhow::Result<ExitCode> {
    let work: LocalBoxFuture<'a, _> = Box::pin(work);
    tokio::select! {
        biased;
        done = work => done,
        () = signalled() => Ok(report(screen, hint)),
    }
}

/// Reports an interruption to the user, and returns its exit code.
pub(crate) fn report(screen: &Screen, hint: &str) -> ExitCode {
    screen.error(format!("interrupted. {hint}").trim_end(), ExitCode::Interrupted);
    ExitCode::Interrupted
}

/// Registers a temporary file for the watchdog to remove. Only the first call has an effect.
pub(crate) fn register_temporary_file(path: &Path) {
    TEMPORARY_FILE.get_or_init(|| path.into());
}

/// Starts a watchdog that ends the process soon after a signal, even if the command's thread is blocked, as by a pager
/// or a hung disk.
///
/// The command may go on working for `grace` before it cleans up.
pub(crate) fn start_watchdog(grace: Duration) {
    const POLL_INTERVAL: Duration = Duration::from_millis(500);
    // Without this thread, the command still ends once it is no longer blocked.
    let _ = std::thread::Builder::new().spawn(move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            if let Some(signal) = StopSignal::caught() {
                std::thread::sleep(grace.saturating_add(CLEANUP_TIMEOUT));
                if let Some(path) = TEMPORARY_FILE.get() {
                    // Use another thread, because this file's disk may be the one that hangs.
                    let _ = std::thread::Builder::new().spawn(move || std::fs::remove_file(path));
                    std::thread::sleep(POLL_INTERVAL);
                }
                signal.die();
            }
        }
    });
}
