//! The node's platform-specific code, behind one interface for Unix and Windows. The module `system` is the
//! implementation for the platform being compiled. What clients need too is in `potluck_sys::os`.

pub mod memory;
pub mod route;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

/// A path that exists while a disk is attached, by which an unplugged disk is detected.
pub(crate) use self::system::block_device_path;
/// The I/O error of a failing disk, for fault injection.
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::system::disk_error;
/// Gives a file the owner and mode of the file that it has replaced.
pub(crate) use self::system::inherit;
/// Whether standard error goes to systemd's journal.
pub(crate) use self::system::is_stderr_the_journal;
/// The collector of Prometheus' standard `process_*` metrics, where the platform has one.
pub(crate) use self::system::process_collector;
/// File I/O that bypasses the page cache.
pub use self::system::unbuffered;
/// For port mapping: the kernel's routing tables, and the default gateway where those tables are not files.
pub(crate) use self::system::{default_gateway, network_table};
/// For `potluck doctor`: the platform's own checks, and the version of the operating system.
pub use self::system::{examine, release};
/// The limit on open files, and the error that exceeding it causes.
pub(crate) use self::system::{is_out_of_files, open_files_limit, out_of_files_error, raise_open_files_limit};
/// File permissions: whether this process may write a file, and whether another user owns it.
pub use self::system::{may_write, other_owner, owner, permission_denied_text};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// One result of `potluck doctor`: the check's name, and a sentence that is an `Err` if there is a problem.
pub type DoctorCheck = (&'static str, Result<String, String>);
