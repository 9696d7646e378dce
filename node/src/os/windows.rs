//! The node's platform-specific functions on Windows; `unix.rs` documents the interface. Files inherit their folder's
//! access list here, so the functions for ownership do almost nothing.

mod doctor;
pub mod files;

use std::fs::{File, Metadata};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use potluck_sys::os::windows::is_among;
use windows_sys::Win32::Foundation as codes;

pub use self::doctor::{examine, release};
pub use self::files as unbuffered;

/// Who may access the data folder. Windows uses access lists instead of owners.
pub mod owner {
    use std::path::Path;

    use potluck_sys::os::windows::access;

    /// Does nothing, as new files inherit the access list of their folder.
    pub fn hand_over(_: &Path) {}

    /// Grants the node's service access to a data directory on another disk. If that fails, the service's next start
    /// reports the directory.
    pub(crate) fn give_to_owner_of(_: &Path, data_directory: &Path) {
        let _ = access::user().and_then(|user| access::reserve_folder(data_directory, &[access::ACCOUNT, &user]));
    }

    /// Returns what to do after access to the data folder was denied.
    pub fn advice(_: &Path) -> Option<String> {
        Some("Run this as the user who has set the node up, or as an administrator".into())
    }
}

/// Returns `None`: a file's owner does not matter here.
pub fn other_owner(_: &Metadata) -> Option<u32> {
    None
}

/// Does nothing: a file that replaces another gets its access list from the folder.
pub(crate) fn inherit(_: &Path, _: &Metadata) {}

/// Returns the system's text for a denied access.
pub fn permission_denied_text() -> String {
    io::Error::from_raw_os_error(codes::ERROR_ACCESS_DENIED.cast_signed()).to_string()
}

/// Returns `None`: there is no path that shows whether a disk is still attached.
pub(crate) fn block_device_path(_: &Path) -> Option<PathBuf> {
    None
}

pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    is_among(error, &[codes::ERROR_TOO_MANY_OPEN_FILES, codes::ERROR_NO_SYSTEM_RESOURCES])
}

pub(crate) fn out_of_files() -> io::Error {
    io::Error::from_raw_os_error(codes::ERROR_TOO_MANY_OPEN_FILES.cast_signed())
}

/// A process may have millions of handles.
pub(crate) fn open_files_limit() -> Option<u64> {
    None
}

pub(crate) fn raise_open_files_limit() -> io::Result<()> {
    Ok(())
}

#[cfg(any(test, feature = "testing"))]
pub(crate) fn disk_error() -> io::Error {
    io::Error::from_raw_os_error(codes::ERROR_IO_DEVICE.cast_signed())
}

/// Returns whether this process may write the file.
pub fn may_write(path: &Path) -> bool {
    File::options().write(true).open(path).is_ok()
}

pub(crate) fn is_stderr_the_journal() -> bool {
    false
}

/// Returns nothing: Windows has no routing tables as files, so `router` asks the system.
pub(crate) fn network_table(_: &str) -> String {
    String::new()
}

/// The router of the adapter that has the address `own`, and for IPv6 that adapter's index.
pub(crate) fn router(own: IpAddr) -> Option<(IpAddr, u32)> {
    let adapters =
        ipconfig::get_adapters().inspect_err(|error| tracing::warn!(%error, "cannot list the adapters")).ok()?;
    let adapter = adapters.iter().find(|adapter| adapter.ip_addresses().contains(&own))?;
    let router =
        adapter.gateways().iter().find(|router| router.is_ipv4() == own.is_ipv4() && !router.is_unspecified())?;
    Some((*router, if own.is_ipv4() { 0 } else { adapter.ipv6_if_index() }))
}
