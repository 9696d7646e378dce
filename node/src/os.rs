//! What the node needs of the operating system beyond the standard library. Nothing else in the node names it.

pub mod memory;
pub mod route;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(any(test, feature = "testing"))]
pub use self::system::disk_error;
pub use self::system::{
    denied_text, device_entry, examine, inherit, is_out_of_files, is_stderr_the_journal, may_write, network_table,
    open_files_limit, other_owner, out_of_files, owner, raise_open_files_limit, release, router, unbuffered,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// A check of the machine's set-up, with its name and one sentence. A flaw is an error.
pub type Check = (&'static str, Result<String, String>);
