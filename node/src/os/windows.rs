//! The node's platform-specific functions on Windows: file access, limits on open files, and the default gateway.
//!
//! Each item has a counterpart in `unix.rs`. Many do nothing here, because a new file gets its permissions from the
//! access list of its folder, and so nobody has to set its owner.

mod doctor;
pub mod files;

use std::fs::{File, Metadata};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use potluck_sys::os::windows::is_among;
use windows_sys::Win32::Foundation as codes;

/// For `potluck doctor`: the checks that only Windows needs, and the version of Windows.
pub use self::doctor::{examine, release};
/// File I/O that bypasses the page cache, under the name that the module has on Unix.
pub use self::files as unbuffered;

/// Who may access the data folder. Windows uses access lists instead of owners.
pub mod owner {
    use std::path::Path;

    use potluck_sys::os::windows::access;

    /// On Unix, gives files that root has created to the node's user. Here they inherit their folder's access list.
    pub fn hand_over(_: &Path) {}

    /// Grants the node's service access to a data directory on another disk. If that fails, the service's next start
    /// reports the directory.
    pub(crate) fn give_to_owner_of(_: &Path, data_directory: &Path) {
        let Ok(current_user) = access::user() else { return };
        let service_account = access::ACCOUNT;
        // Only these two accounts are granted access.
        let _ = access::reserve_folder(data_directory, &[service_account, &current_user]);
    }

    /// Returns what to do after access to the data folder was denied.
    pub fn advice(_: &Path) -> Option<String> {
        Some("Run this as the user who has set the node up, or as an administrator".into())
    }
}

/// On Unix, returns a file's owner if that is another user. Returns `None` here, as the access list decides instead.
pub fn other_owner(_: &Metadata) -> Option<u32> {
    None
}

/// On Unix, gives a file the owner and mode of the file that it has replaced. Here it has its folder's access list.
pub(crate) fn inherit(_: &Path, _: &Metadata) {}

/// Returns the system's text for a denied access.
pub fn permission_denied_text() -> String {
    io::Error::from_raw_os_error(codes::ERROR_ACCESS_DENIED.cast_signed()).to_string()
}

/// Returns `None`: there is no path that shows whether a disk is still attached.
pub(crate) fn block_device_path(_: &Path) -> Option<PathBuf> {
    None
}

/// Returns whether the error means that no more files can be opened.
pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    is_among(error, &[codes::ERROR_TOO_MANY_OPEN_FILES, codes::ERROR_NO_SYSTEM_RESOURCES])
}

/// Returns the error of a process that has too many open files.
pub(crate) fn out_of_files_error() -> io::Error {
    io::Error::from_raw_os_error(codes::ERROR_TOO_MANY_OPEN_FILES.cast_signed())
}

/// Returns the limit on open files. There is none in practice, as a process may have millions of handles.
pub(crate) fn open_files_limit() -> Option<u64> {
    None
}

/// Does nothing, as there is no limit to raise.
pub(crate) fn raise_open_files_limit() -> io::Result<()> {
    Ok(())
}

/// Returns the I/O error of a failing disk, for fault injection.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn disk_error() -> io::Error {
    io::Error::from_raw_os_error(codes::ERROR_IO_DEVICE.cast_signed())
}

/// Returns whether this process may write the file.
pub fn may_write(path: &Path) -> bool {
    File::options().write(true).open(path).is_ok()
}

/// Returns whether standard error goes to systemd's journal, which does not exist on Windows.
pub(crate) fn is_stderr_the_journal() -> bool {
    false
}

/// The library has no collector of the `process_*` metrics for Windows.
pub(crate) fn process_collector() -> Option<Box<dyn prometheus::core::Collector>> {
    None
}

/// On Linux, reads a routing table from `/proc`. Windows has no such files, so the result is empty.
pub(crate) fn network_table(_: &str) -> String {
    String::new()
}

/// Returns the default gateway of the network adapter that has `local_address`, and the gateway's IPv6 scope id. The
/// scope id is the adapter's index, or 0 for IPv4.
pub(crate) fn default_gateway(local_address: IpAddr) -> Option<(IpAddr, u32)> {
    let adapters =
        ipconfig::get_adapters().inspect_err(|error| tracing::warn!(%error, "cannot list the adapters")).ok()?;
    let adapter = adapters.iter().find(|adapter| adapter.ip_addresses().contains(&local_address))?;
    let is_ipv4 = local_address.is_ipv4();
    let gateway =
        adapter.gateways().iter().find(|gateway| gateway.is_ipv4() == is_ipv4 && !gateway.is_unspecified())?;
    let scope_id = if is_ipv4 { 0 } else { adapter.ipv6_if_index() };
    Some((*gateway, scope_id))
}
