//! This process, and others. Users have no numbers, and no folder's mode is in the way, as for root.

use std::path::PathBuf;
use std::sync::mpsc;

pub(crate) use super::calls::{has_ended, uptime};

pub(crate) const ROOT: u32 = 0;

pub(crate) fn user() -> u32 {
    ROOT
}

pub(crate) fn group() -> u32 {
    ROOT
}

/// The request belongs to a thread, which ends when this is dropped.
pub(crate) struct Wakefulness {
    _alive: mpsc::SyncSender<()>,
}

impl Wakefulness {
    pub(crate) fn begin() -> Self {
        let (_alive, dropped) = mpsc::sync_channel(0);
        let keep = move || {
            super::calls::stay_awake();
            let _ = dropped.recv();
        };
        if let Err(error) = std::thread::Builder::new().spawn(keep) {
            tracing::warn!(%error, "the machine may fall asleep meanwhile");
        }
        Self { _alive }
    }
}

/// Local AppData. Roaming would copy the keys and their counters to other machines.
pub(crate) fn data_folder(base: &impl etcetera::BaseStrategy) -> PathBuf {
    base.cache_dir()
}
