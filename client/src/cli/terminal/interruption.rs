//! How a command stops at a signal. `main` then lets the process die by that signal.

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
const CLEANUP_DEADLINE: Duration = Duration::from_secs(5);

/// A file that is removed before an overdue command dies, as that runs no destructors.
static TEMPORARY_FILE: OnceLock<PathBuf> = OnceLock::new();

/// Returns at a terminating signal, and at once from then on. So a signal between two steps stops the second.
///
/// From its first poll on, such signals no longer end the process by themselves.
pub(crate) async fn signalled() {
    if let Some(hosted) = Hosted::current() {
        return hosted.interrupted().await;
    }
    // Without handlers, the signal itself ends the process.
    let Ok(mut signals) = StopSignals::catch() else { return std::future::pending().await };
    let mut next = pin!(signals.next());
    // The handler's record comes a moment sooner than the runtime's wake-up.
    poll_fn(
        |context| if StopSignal::caught().is_some() { Poll::Ready(()) } else { next.poll_unpin(context).map(drop) },
    )
    .await;
}

/// Keeps signals from ending the process, as [`signalled`] does. Returns whether one has come.
pub(crate) fn has_come() -> bool {
    signalled().now_or_never().is_some()
}

/// Returns at a further signal after the one that has just come.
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

/// Runs `work` unless a signal comes first. `remains` says what state an interruption leaves.
///
/// Signals are caught only after `work` first yields. Until then they end the process.
pub(crate) async fn unless_interrupted<'a>(
    screen: &Screen,
    remains: &str,
    work: impl Future<Output = anyhow::Result<ExitCode>> + 'a,
) -> anyhow::Result<ExitCode> {
    let work: LocalBoxFuture<'a, _> = Box::pin(work);
    tokio::select! {
        biased;
        done = work => done,
        () = signalled() => Ok(report(screen, remains)),
    }
}

/// Tells the user of an interruption, and returns its code.
pub(crate) fn report(screen: &Screen, remains: &str) -> ExitCode {
    screen.error(format!("interrupted. {remains}").trim_end(), ExitCode::Interrupted);
    ExitCode::Interrupted
}

/// Names the one temporary file of a command that blocks its thread while it writes that.
pub(crate) fn remove_when_overdue(path: &Path) {
    TEMPORARY_FILE.get_or_init(|| path.into());
}

/// Ends the process soon after a signal even if the command's thread is blocked, as by a pager or a hung disk.
///
/// The command may go on working for `grace` before it cleans up.
pub(crate) fn die_when_overdue(grace: Duration) {
    const POLL: Duration = Duration::from_millis(500);
    // Without this thread, the command still ends once it is no longer blocked.
    let _ = std::thread::Builder::new().spawn(move || {
        loop {
            std::thread::sleep(POLL);
            if let Some(signal) = StopSignal::caught() {
                std::thread::sleep(grace.saturating_add(CLEANUP_DEADLINE));
                if let Some(path) = TEMPORARY_FILE.get() {
                    // Its disk may be the one that hangs.
                    let _ = std::thread::Builder::new().spawn(move || std::fs::remove_file(path));
                    std::thread::sleep(POLL);
                }
                signal.die();
            }
        }
    });
}
