//! The platform-specific code that nodes and clients share, behind one interface for Unix and Windows: private files,
//! syncing, disk space, users, clocks and requests to stop.

mod command;
mod sleep;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
pub mod windows;

pub use self::command::command_output;
pub use self::sleep::sleep_warning;
pub use self::system::{
    BUFFER_FACTOR, hand_over, is_transient_receive_error, make_public, open_folder, prefer_huge_pages,
    prepare_plain_socket, sync_fallback, sync_folder,
};
pub use self::system::{
    DIRECT, Termination, canonical, disk_space, host_name, is_foreground, is_in_use, is_root, is_same_disk,
    lacks_permissions, make_private_folder, private_file, restrict_to_owner, retry_while_locked, running_time, user_id,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(unix)]
pub use self::unix::launchd_node_label;
#[cfg(windows)]
use self::windows as system;

/// The size of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// The bytes that an unprivileged user may still write.
    pub free: u64,
    /// The total capacity.
    pub total: u64,
}
