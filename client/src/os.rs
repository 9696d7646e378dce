//! What the program needs of the operating system for its terminal and its processes. `machine/os` has the services.

#![cfg_attr(not(feature = "embedded"), allow(dead_code, unused_imports, reason = "some are only for a node"))]

pub(crate) mod drive;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
pub(crate) mod windows;

pub(crate) use potluck_engine::os::{NameBytes, names};
use potluck_proto::os::Termination;

pub(crate) use self::system::{
    CACHES, Group, HAS_TIMERS, HOME_VARIABLE, become_process, browse, columns, detach, enter, exit_of_mount,
    has_terminal, identity, is_double_clicked, is_own_user, is_root, is_same_file, lacks_disk_access, may_write, point,
    pointed, roots, runs_with, shell, shows_colour, try_lock_readable, unbuffered, user_id,
};
#[cfg(unix)]
use self::unix as system;
#[cfg(unix)]
pub(crate) use self::unix::{IS_LINUX, leave_terminal, replace_with_mode};
#[cfg(windows)]
use self::windows as system;

/// Returns at Ctrl-C, or at a supervisor's request to stop.
pub(crate) async fn interrupted() {
    let Ok(mut termination) = Termination::listen() else { return std::future::pending().await };
    tokio::select! {
        () = termination.asked() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

/// The [`CACHES`] in the user's home folder.
pub(crate) fn caches() -> Vec<std::path::PathBuf> {
    std::env::home_dir().iter().flat_map(|home| CACHES.map(|name| home.join(name))).collect()
}

/// The command that installs Prometheus.
#[cfg(feature = "embedded")]
pub(crate) fn prometheus_installer() -> &'static str {
    match std::env::consts::OS {
        "macos" => "brew install prometheus",
        "windows" => "scoop install prometheus",
        _ if std::path::Path::new("/usr/bin/pacman").exists() => "sudo pacman -S prometheus",
        _ => "sudo apt install prometheus",
    }
}
