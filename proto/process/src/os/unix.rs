//! The implementation of signal handling and of child processes' output for Linux and macOS.

mod signals;
mod streams;

pub(crate) use self::signals::{Listener, exit_by_signal, first_signal, forward_ctrl_c};
pub(crate) use self::streams::{is_hung_up, run_with_protected_output, spawn_with_protected_stderr};
