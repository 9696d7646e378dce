//! The node's platform-specific code, behind one interface for Unix and Windows. What clients need too is in
//! `potluck_sys::os`.

pub mod memory;
pub mod route;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(any(test, feature = "testing"))]
pub use self::system::disk_error;
pub use self::system::{
    device_entry, examine, inherit, is_out_of_files, is_stderr_the_journal, may_write, network_table, open_files_limit,
    other_owner, out_of_files, owner, permission_denied_text, raise_open_files_limit, release, router, unbuffered,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// One result of `potluck doctor`: the check's name, and a sentence that is an `Err` if there is a problem.
pub type Check = (&'static str, Result<String, String>);
