//! Handles terminating signals: the program catches the signal, cleans up, and then dies by that same signal.
//!
//! If it exited with a code instead, a shell would assume that it had handled Ctrl-C, and would continue with its
//! script. All terminating signals are treated alike. One that was ignored at startup, as under `nohup`, stays ignored.

use std::io;

use crate::os::{self, HANG_UP, INTERRUPT, SignalNumber, TERMINATE};

/// A signal that asks the process to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StopSignal(SignalNumber);

impl StopSignal {
    /// Returns the first signal that has arrived since the first [`StopSignals::catch`].
    #[must_use]
    pub fn caught() -> Option<Self> {
        os::first_signal().map(Self)
    }

    /// Whether it is Ctrl-C.
    #[must_use]
    pub fn is_interrupt(self) -> bool {
        self.0 == INTERRUPT
    }

    /// Ends the process as if the signal had not been caught. It runs no destructors.
    pub fn die(self) -> ! {
        os::exit_by_signal(self.0)
    }
}

/// Receives the signals that arrive after its creation.
pub struct StopSignals(os::Listener);

impl StopSignals {
    /// Installs the handlers. From now on these signals do not end the process, so its `main` must call
    /// [`die_if_caught`]. Needs a tokio runtime.
    ///
    /// # Errors
    /// The system refuses a handler.
    pub fn catch() -> io::Result<Self> {
        os::Listener::new().map(Self)
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> StopSignal {
        StopSignal(self.0.next().await)
    }
}

/// Runs a prompt that reads the terminal in raw mode, where Ctrl-C is only a key and no signal.
///
/// If it fails with [`io::ErrorKind::Interrupted`], the whole foreground job gets SIGINT, as it would from the
/// terminal. A shell goes on with its script unless it gets that signal too.
///
/// # Errors
/// Those of the prompt.
pub fn forward_ctrl_c<T>(prompt: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    os::forward_ctrl_c(prompt)
}

/// How a command has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandEnd {
    /// A command that ends by itself, or any command whose cleanup was interrupted.
    Job,
    /// A command that runs until it is stopped has shut down cleanly.
    ServiceStopped,
    /// A command that runs until it is stopped has failed.
    ServiceFailed,
}

/// Re-raises the signal that was caught, if any. This is the last call of `main`; if it returns, the exit code applies.
///
/// A service is the exception. Ctrl-C, SIGTERM and SIGHUP are its regular way to end, and its manager needs the exit
/// code, so these are not re-raised. Only a failed service re-raises Ctrl-C, so that a calling script stops.
pub fn die_if_caught(end: CommandEnd) {
    let Some(signal) = StopSignal::caught() else { return };
    match (end, signal.0) {
        (CommandEnd::ServiceStopped, INTERRUPT | TERMINATE | HANG_UP) => {}
        (CommandEnd::ServiceFailed, TERMINATE | HANG_UP) => {}
        _ => signal.die(),
    }
}
