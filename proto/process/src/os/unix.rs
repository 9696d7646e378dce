//! The implementation of signal handling and of child processes' output for Linux and macOS.

mod signals;
mod streams;

pub(crate) use self::signals::{Listener, caught, forward_ctrl_c, raise};
pub(crate) use self::streams::{is_hung_up, run_with_lasting_output, spawn_with_lasting_errors};
