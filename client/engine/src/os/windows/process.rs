//! This process, and others. Users have no numbers, and no folder's mode is in the way, as for root.

use std::path::PathBuf;

pub(crate) use super::calls::{has_ended, uptime};

pub(crate) const ROOT: u32 = 0;

pub(crate) fn user() -> u32 {
    ROOT
}

pub(crate) fn group() -> u32 {
    ROOT
}

/// Local AppData. Roaming would copy the keys and their counters to other machines.
pub(crate) fn data_folder(base: &impl etcetera::BaseStrategy) -> PathBuf {
    base.cache_dir()
}
