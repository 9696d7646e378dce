//! Restores one *wave* in the recovery of a lost computer: a subset of a folder's files, such as the small and recent
//! ones.
//!
//! A wave never overwrites the user's files. A file whose path is occupied is *put aside*: it is restored into a
//! separate folder instead.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;
use potluck_proto::sync::Mutex;

use super::Restore;
use super::displaced::Displacer;
use super::outdated::ReplaceableFiles;
use super::rounds::{RestoreDriver, Wanted};
use crate::archive::error::RestoreError;
use crate::archive::report::Event;
use crate::vault::entry::{Entry, EntryKind};

/// The description of one wave.
pub(crate) struct RecoveryWave<'a> {
    /// The file or folder of the snapshot that is scanned.
    pub(crate) root: &'a (Bytes, Entry),
    /// A folder of the snapshot that is or contains `root`, and the local folder that it is restored to. With `None`,
    /// all files are put aside.
    pub(crate) target: Option<(Bytes, &'a Path)>,
    /// The same mapping for the files that are put aside.
    pub(crate) aside: Option<(Bytes, &'a Path)>,
    /// Returns whether the entry with this path key belongs to this wave.
    pub(crate) is_due: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// Returns whether a file is put aside even if its path is free.
    pub(crate) diverts: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// The only local files that may be replaced.
    pub(crate) outdated: &'a ReplaceableFiles,
}

/// The reasons for missing files that no event has reported.
pub(crate) struct WaveOutcome {
    /// Some files need offline nodes.
    pub(crate) needs_offline_nodes: bool,
    /// Some files could not be put aside, because that path is occupied too.
    pub(crate) lacks_free_paths: bool,
}

impl Restore<'_> {
    /// Restores one wave. The option `keep` must be set.
    pub(crate) async fn wave(self, wave: RecoveryWave<'_>) -> Result<WaveOutcome, RestoreError> {
        self.session.connection().retry_total_outages_for(self.options.wait);
        let roots = std::slice::from_ref(wave.root);
        let occupied = Mutex::new(HashSet::new());
        let mut needs_offline_nodes = false;
        // The displacer, which moves local files out of the way, is required but never used: a wave keeps those files.
        let displacer = &Displacer::new(self.session, self.home, &[]);

        // Restore the files whose paths are free, and collect the keys of the others.
        if let Some((above, target)) = &wave.target {
            let wanted = |key: &[u8], entry: &Entry| match entry.kind {
                _ if !(wave.is_due)(key) => Wanted::No,
                // The root may be the user's home folder, which keeps its owner and its mode.
                EntryKind::Dir if key == above => Wanted::Ancestor,
                _ if (wave.diverts)(key) => {
                    occupied.lock().insert(Bytes::copy_from_slice(key));
                    Wanted::No
                }
                _ => Wanted::Yes,
            };
            let rounds = RestoreDriver::new(Restore { ..self }, above.clone(), target, true, displacer)
                .replacing_only(wave.outdated);
            needs_offline_nodes = rounds.collecting_occupied(&occupied).restore_all(roots, &wanted).await?.waiting > 0;
        }

        // Put the others aside.
        let occupied = std::mem::take(&mut *occupied.lock());
        let all_go_aside = wave.target.is_none();
        let Some((top, aside)) = wave.aside.filter(|_| all_go_aside || !occupied.is_empty()) else {
            return Ok(WaveOutcome { needs_offline_nodes, lacks_free_paths: !occupied.is_empty() });
        };
        // Unless all files go aside, the restore above has already reported these bytes as progress.
        let reporter = &|event: Event<'_>| {
            if all_go_aside || !matches!(event, Event::PassStarted | Event::Advanced(_)) {
                self.reporter.report(event);
            }
        };
        let wanted = |key: &[u8], entry: &Entry| match entry.kind {
            _ if occupied.contains(key) => Wanted::Yes,
            EntryKind::Dir => Wanted::No,
            _ if all_go_aside && (wave.is_due)(key) => Wanted::Yes,
            _ => Wanted::No,
        };
        let rounds =
            RestoreDriver::new(Restore { reporter, ..self }, top, aside, true, displacer).replacing_only(wave.outdated);
        let stats = rounds.restore_all(roots, &wanted).await?;
        Ok(WaveOutcome {
            needs_offline_nodes: needs_offline_nodes || stats.waiting > 0,
            lacks_free_paths: stats.kept > 0,
        })
    }
}
