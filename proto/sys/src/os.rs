//! What nodes and clients need of the operating system beyond the standard library. Nothing else here names it.

mod sleep;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
pub mod windows;

pub use self::sleep::sleep_warning;
pub use self::system::{
    BUFFER_FACTOR, concerns_one_packet, hand_over, make_public, open_folder, prefer_huge_pages, prepare_plain_socket,
    sync_folder, sync_weakly,
};
pub use self::system::{
    DIRECT, Termination, canonical, disk_space, host_name, is_foreground, is_in_use, is_same_disk, lacks_modes,
    make_private_folder, private_file, running_time, shut_out_others, when_free,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// The size of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// What an ordinary user may still write.
    pub free: u64,
    /// All of it.
    pub total: u64,
}
