//! Writes to standard output and error so that a closed pipe, as in `potluck … | head`, affects neither a command's
//! work nor its exit code.
//!
//! Once the reader of standard output is gone, or the terminal has hung up, all further output is discarded. A command
//! that only prints can check [`is_closed`], and stop early.

use std::io::{self, ErrorKind, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::os;

static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Writes to standard output.
///
/// # Errors
/// Fails if the output still has a reader but cannot be written, as on a full disk.
pub fn write(print: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    if is_closed() {
        return Ok(());
    }
    let mut out = io::stdout().lock();
    match print(&mut out).and_then(|()| out.flush()) {
        Err(error) if is_closed_pipe(&error) || os::is_hung_up(&out) => {
            IS_CLOSED.store(true, Ordering::Relaxed);
            Ok(())
        }
        written => written,
    }
}

/// Whether a [`write`](fn@write) has found that nobody reads standard output any more.
#[must_use]
pub fn is_closed() -> bool {
    IS_CLOSED.load(Ordering::Relaxed)
}

/// Whether a write has failed because the reader of a pipe or a socket is gone.
#[must_use]
pub fn is_closed_pipe(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

/// Runs a user's command under the same rule: it shares this process's output, and does not fail if that is closed.
///
/// # Errors
/// Fails if the command cannot be started.
pub fn run(command: Command) -> io::Result<ExitStatus> {
    os::run_with_protected_output(command)
}

/// Starts a user's command whose output this process reads. Its standard error is shared as in [`run`].
///
/// # Errors
/// Fails if the command cannot be started.
pub fn spawn_piped(mut command: Command) -> io::Result<Child> {
    command.stdout(Stdio::piped());
    os::spawn_with_protected_stderr(command)
}

/// Replaces the standard macro, which panics if standard error is closed. Errors are ignored, since they cannot be
/// reported.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)*) => {{
        let _ = ::std::io::Write::write_fmt(&mut ::std::io::stderr(), ::std::format_args!($($text)*));
    }};
}

/// Like [`eprint`](crate::eprint), with a newline.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::eprint!("{}\n", ::std::format_args!($($text)*)) };
}
