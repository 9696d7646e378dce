//! Detects a backup that is blocked on an unresponsive network share.
//!
//! Such a read cannot be cancelled, so the agent restarts the backup. The new run probes the share first, and skips it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use potluck_engine::disks::MountedDisks;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::nightly::Profile;

/// A backup without progress for this long may be blocked. The backup's own probe of a share takes up to a minute.
const STALL_THRESHOLD: Duration = Duration::from_secs(120);

/// Probes the shares below a vault's backed-up folders, on a separate thread.
#[derive(Default)]
pub(super) struct HungShareDetector {
    /// The running probe, which returns the shares that do not respond.
    probe: Option<JoinHandle<Vec<PathBuf>>>,
    last_probe_at: Option<Instant>,
    /// The hung shares found so far. Each causes only one restart, as the stall may have another cause.
    known: BTreeSet<PathBuf>,
}

impl HungShareDetector {
    /// Returns whether to restart a backup that has made no progress for `stalled_for`. Call it periodically: one
    /// call starts a probe, and a later one returns true if that probe has found a new hung share.
    pub(super) fn should_restart_backup(&mut self, vault: &VaultFolder, stalled_for: Duration) -> bool {
        let is_stalled = stalled_for >= STALL_THRESHOLD;
        if is_stalled && self.probe.is_none() && self.last_probe_at.is_none_or(|at| at.elapsed() >= STALL_THRESHOLD) {
            self.last_probe_at = Some(Instant::now());
            let folders = Profile::nightly(vault).and_then(|profile| profile.folders()).unwrap_or_default();
            self.probe =
                std::thread::Builder::new().spawn(move || MountedDisks::now().unresponsive_mounts(&folders)).ok();
        }
        let hung = self.probe.take_if(|probe| probe.is_finished()).and_then(|probe| probe.join().ok());
        if !is_stalled {
            return false;
        }
        let known_before = self.known.len();
        self.known.extend(hung.unwrap_or_default());
        self.known.len() > known_before
    }

    /// Forgets the hung shares, after a backup has finished by itself.
    pub(super) fn clear(&mut self) {
        self.known.clear();
    }
}
