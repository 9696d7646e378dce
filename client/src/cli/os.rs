//! What the command line needs of Unix: signals, the terminal's size, raw pipes, and leaving the terminal.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use tokio::signal::unix::{SignalKind, signal};

pub(super) const IS_LINUX: bool = cfg!(target_os = "linux");
pub(super) const IS_MACOS: bool = cfg!(target_os = "macos");

/// Returns at Ctrl-C or SIGTERM.
pub(super) async fn interrupted() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else { return std::future::pending().await };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

/// The width of the terminal that a stream goes to, if it goes to one.
pub(super) fn columns(stream: impl AsFd) -> Option<usize> {
    rustix::termios::tcgetwinsize(stream).ok().map(|size| size.ws_col.into()).filter(|columns| *columns > 0)
}

/// The file behind a stream, to be read without a buffer.
pub(super) fn unbuffered(stream: impl AsFd) -> io::Result<File> {
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

/// Keeps the terminal's signals away from this process.
pub(super) fn leave_terminal() {
    // This fails only for the leader of a process group, which a new child is not.
    let _ = rustix::process::setsid();
}

/// Has Linux send SIGTERM when the parent process ends.
pub(super) fn end_with_parent() {
    // This fails only for a signal that does not exist.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
}
