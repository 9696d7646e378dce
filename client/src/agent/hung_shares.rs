//! Notices a backup that is stuck in a share which has stopped answering.
//!
//! Such a read cannot be cancelled, so the agent starts the backup anew. That one asks the share first, and leaves it
//! out.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use potluck_engine::disks::MountedDisks;
use potluck_engine::nightly::Profile;
use potluck_engine::session::VaultFolder;

/// A backup that has not moved for so long may be stuck. It waits a minute itself for a share that it asks.
const STANDSTILL: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct HungShares {
    search: Option<JoinHandle<Vec<PathBuf>>>,
    searched: Option<Instant>,
    /// Each restarts a backup only once, as the standstill may have another cause.
    known: BTreeSet<PathBuf>,
}

impl HungShares {
    /// Whether to restart a backup that has not moved for this time.
    pub(super) fn hold_up(&mut self, vault: &VaultFolder, standstill: Duration) -> bool {
        let is_stuck = standstill >= STANDSTILL;
        if is_stuck && self.search.is_none() && self.searched.is_none_or(|at| at.elapsed() >= STANDSTILL) {
            self.searched = Some(Instant::now());
            let folders = Profile::nightly(vault).and_then(|profile| profile.folders()).unwrap_or_default();
            self.search = std::thread::Builder::new().spawn(move || MountedDisks::now().hung(&folders)).ok();
        }
        let hung = self.search.take_if(|search| search.is_finished()).and_then(|search| search.join().ok());
        let before = self.known.len();
        self.known.extend(hung.filter(|_| is_stuck).unwrap_or_default());
        self.known.len() > before
    }

    /// A backup has ended by itself.
    pub(super) fn clear(&mut self) {
        self.known.clear();
    }
}
