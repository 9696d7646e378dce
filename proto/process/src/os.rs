//! Selects the Unix or Windows implementation of signal handling and of child processes' output.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

pub(crate) use self::system::{
    Listener, exit_by_signal, first_signal, forward_ctrl_c, is_hung_up, run_with_protected_output,
    spawn_with_protected_stderr,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// A signal's number on Unix. The three below are the same on all systems.
pub(crate) type SignalNumber = i32;
pub(crate) const HANG_UP: SignalNumber = 1;
pub(crate) const INTERRUPT: SignalNumber = 2;
pub(crate) const TERMINATE: SignalNumber = 15;
