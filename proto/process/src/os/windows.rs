//! The Windows side of this crate's platform interface: catching requests to stop, and starting child processes.
//!
//! Windows has no signals. So Ctrl-C is reported as SIGINT, and all other requests to stop as SIGTERM. The other
//! functions work around problems that only Unix has, and do nothing special here.

use std::io;
use std::process::{Child, Command, ExitStatus};
use std::sync::OnceLock;

use potluck_sys::os::Termination;
use tokio::signal::windows::{CtrlC, ctrl_c};

use super::{INTERRUPT, SignalNumber, TERMINATE};

/// The exit code that Unix shells show for a process that Ctrl-C has ended.
const INTERRUPTED_EXIT_CODE: i32 = 130;

/// The first request to stop that any `Listener` has received.
static FIRST_SIGNAL: OnceLock<SignalNumber> = OnceLock::new();

/// Receives the requests to stop asynchronously.
pub(crate) struct Listener {
    ctrl_c: CtrlC,
    termination: Termination,
}

impl Listener {
    pub(crate) fn new() -> io::Result<Self> {
        static RECORDER_STARTED: OnceLock<()> = OnceLock::new();
        let is_first_listener = RECORDER_STARTED.set(()).is_ok();
        if is_first_listener {
            // An extra listener in the background records the first signal, even if no other is being awaited then.
            let mut recorder = Self::subscribe()?;
            tokio::spawn(async move { recorder.next().await });
        }
        Self::subscribe()
    }

    fn subscribe() -> io::Result<Self> {
        Ok(Self { ctrl_c: ctrl_c()?, termination: Termination::listen()? })
    }

    /// Waits for the next request to stop, and returns the signal that it counts as.
    pub(crate) async fn next(&mut self) -> SignalNumber {
        let number = tokio::select! {
            _ = self.ctrl_c.recv() => INTERRUPT,
            () = self.termination.asked() => TERMINATE,
        };
        FIRST_SIGNAL.get_or_init(|| number);
        number
    }
}

/// Returns the first request to stop that this process has received, if any.
pub(crate) fn first_signal() -> Option<SignalNumber> {
    FIRST_SIGNAL.get().copied()
}

/// Runs a terminal prompt, such as one for a password. On Unix, Ctrl-C at such a prompt must be forwarded to the
/// calling script. Here the prompt already sends it to all processes of the console.
pub(crate) fn forward_ctrl_c<T>(prompt: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    prompt()
}

/// Ends the process after it has cleaned up for a signal. No process can die by a signal here, so it exits with a code.
pub(crate) fn exit_by_signal(_: SignalNumber) -> ! {
    std::process::exit(INTERRUPTED_EXIT_CODE)
}

/// Returns whether a stream goes to a terminal that has hung up, which happens only on Unix.
pub(crate) fn is_hung_up<T>(_stream: &T) -> bool {
    false
}

/// Runs a command that shares this process's standard output and error. On Unix, the command must be protected from
/// being killed if those are a pipe that is closed. Here a write to a closed pipe kills no process.
pub(crate) fn run_with_protected_output(mut command: Command) -> io::Result<ExitStatus> {
    command.status()
}

/// Starts a command that shares this process's standard error, which needs no protection here either.
pub(crate) fn spawn_with_protected_stderr(mut command: Command) -> io::Result<Child> {
    command.spawn()
}
