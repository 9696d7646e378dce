//! The node's platform-specific code, behind one interface for Unix and Windows. What clients need too is in
//! `potluck_sys::os`.

pub mod memory;
pub mod route;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(any(test, feature = "testing"))]
pub(crate) use self::system::disk_error;
pub(crate) use self::system::{
    block_device_path, inherit, is_out_of_files, is_stderr_the_journal, network_table, open_files_limit, out_of_files,
    raise_open_files_limit, router,
};
pub use self::system::{examine, may_write, other_owner, owner, permission_denied_text, release, unbuffered};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// One result of `potluck doctor`: the check's name, and a sentence that is an `Err` if there is a problem.
pub type DoctorCheck = (&'static str, Result<String, String>);
