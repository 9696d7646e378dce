//! Process and user information on Linux and macOS: ids, uptime, whether a process runs, and the user's data folder.

use rustix::io::Errno;
use rustix::process::{Pid, getegid, geteuid, test_kill_process};

/// The superuser's id.
pub(crate) const ROOT: u32 = 0;

pub(crate) fn user() -> u32 {
    geteuid().as_raw()
}

pub(crate) fn group() -> u32 {
    getegid().as_raw()
}

/// Returns the time since this computer started, including the time that it slept, rounded up to whole seconds.
pub(crate) fn uptime() -> std::time::Duration {
    #[cfg(target_os = "linux")]
    let seconds = rustix::system::sysinfo().uptime;
    #[cfg(not(target_os = "linux"))]
    let seconds = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_sec;
    std::time::Duration::from_secs(seconds as u64 + 1)
}

/// Whether it is certain that no process has this id.
pub(crate) fn has_ended(id: i32) -> bool {
    Pid::from_raw(id).is_some_and(|process| test_kill_process(process) == Err(Errno::SRCH))
}

/// Returns the folder for this user's data that must stay on this computer.
pub(crate) fn data_folder(base: &impl etcetera::BaseStrategy) -> std::path::PathBuf {
    base.data_dir()
}
