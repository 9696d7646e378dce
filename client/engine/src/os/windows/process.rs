//! Process and user information on Windows.
//!
//! Users have no numeric ids, and no folder's mode restricts access. So every user counts as root.

use std::path::PathBuf;

pub(crate) use super::calls::{has_ended, uptime};

pub(crate) const ROOT: u32 = 0;

pub(crate) fn user() -> u32 {
    ROOT
}

pub(crate) fn group() -> u32 {
    ROOT
}

/// Returns the local AppData folder. The roaming one would copy the keys and their counters to other computers.
pub(crate) fn data_folder(base: &impl etcetera::BaseStrategy) -> PathBuf {
    base.cache_dir()
}
