//! Restores one *wave* in the recovery of a lost computer: a subset of a folder's files, such as the small and recent
//! ones.
//!
//! A wave never overwrites the user's files. A file whose path is occupied is *put aside*: it is restored into a
//! separate folder instead. The only files that a wave replaces are those that the recovery itself has restored from an
//! earlier backup. A *key* is a path as the snapshot's tree stores it.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;
use potluck_proto::sync::Mutex;

use super::Restore;
use super::displaced::Displacer;
use super::driver::{JobLength, RestoreDriver, Wanted};
use super::replaceable::ReplaceableFiles;
use crate::archive::error::RestoreError;
use crate::archive::report::Event;
use crate::vault::entry::{Entry, EntryKind};

/// A folder of the snapshot, and the local folder that it is restored to.
pub(crate) struct FolderMapping<'a> {
    pub(crate) snapshot_key: Bytes,
    pub(crate) local_folder: &'a Path,
}

/// The description of one wave.
///
/// For example, `root` is `data/user/Photos/`. `target` maps `data/user/Photos/` to `/data/user2/Photos`, and `aside`
/// maps `data/user/` to `/data/user2/From laptop`.
pub(crate) struct RecoveryWave<'a> {
    /// The key and the entry of the file or folder that is scanned.
    pub(crate) root: &'a (Bytes, Entry),
    /// Where the files normally go. Its snapshot folder is or contains `root`. With `None`, all files are put aside.
    pub(crate) target: Option<FolderMapping<'a>>,
    /// Where files are put aside. With `None`, a file whose path is occupied is not restored.
    pub(crate) aside: Option<FolderMapping<'a>>,
    /// Returns whether the entry with this path key belongs to this wave.
    pub(crate) includes: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// Returns whether a file is put aside even if its path is free.
    pub(crate) is_always_put_aside: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// The only local files that may be replaced.
    pub(crate) replaceable: &'a ReplaceableFiles,
}

/// Why some files were not restored. These reasons are not sent to the reporter.
pub(crate) struct WaveOutcome {
    /// Some files need offline nodes.
    pub(crate) needs_offline_nodes: bool,
    /// Some files could not be put aside, because that path is occupied too.
    pub(crate) lacks_free_paths: bool,
}

impl Restore<'_> {
    /// Restores one wave. The option `keep` must be set. It forbids replacing local files, except for the wave's
    /// `replaceable` ones.
    pub(crate) async fn restore_wave(self, wave: RecoveryWave<'_>) -> Result<WaveOutcome, RestoreError> {
        self.session.connection().retry_total_outages_for(self.options.wait);
        // The displacer, which moves local files out of the way, is required but never used: a wave keeps those files.
        let displacer = &Displacer::new(self.session, self.home, &[]);
        let keys_to_put_aside = Mutex::new(HashSet::new());
        let needs_offline_nodes = restore_in_place(&self, &wave, displacer, &keys_to_put_aside).await?;

        let keys_to_put_aside = std::mem::take(&mut *keys_to_put_aside.lock());
        let mut outcome = put_aside(&self, &wave, displacer, &keys_to_put_aside).await?;
        outcome.needs_offline_nodes |= needs_offline_nodes;
        Ok(outcome)
    }
}

/// Restores the wave's files whose paths are free, and adds the keys of the others to `keys_to_put_aside`. Returns
/// whether some files need offline nodes.
async fn restore_in_place(
    restore: &Restore<'_>,
    wave: &RecoveryWave<'_>,
    displacer: &Displacer,
    keys_to_put_aside: &Mutex<HashSet<Bytes>>,
) -> Result<bool, RestoreError> {
    let Some(FolderMapping { snapshot_key: base_key, local_folder }) = &wave.target else { return Ok(false) };
    let selector = |key: &[u8], entry: &Entry| {
        if !(wave.includes)(key) {
            Wanted::No
        } else if entry.kind == EntryKind::Dir && key == base_key {
            // An ancestor is only created if it is missing. This may be the user's home folder, which must keep its
            // owner and its mode.
            Wanted::Ancestor
        } else if (wave.is_always_put_aside)(key) {
            keys_to_put_aside.lock().insert(Bytes::copy_from_slice(key));
            Wanted::No
        } else {
            Wanted::Yes
        }
    };
    // A long job records its progress, so that it can be resumed.
    let driver = RestoreDriver::new(Restore { ..*restore }, base_key.clone(), local_folder, JobLength::Long, displacer)
        .replacing_only(wave.replaceable)
        .collecting_occupied(keys_to_put_aside);
    let stats = driver.restore_all(std::slice::from_ref(wave.root), &selector).await?;
    Ok(stats.needing_offline_nodes > 0)
}

/// Restores the files with these `keys` into the separate folder. If the wave has no target, all its files go there.
async fn put_aside(
    restore: &Restore<'_>,
    wave: &RecoveryWave<'_>,
    displacer: &Displacer,
    keys: &HashSet<Bytes>,
) -> Result<WaveOutcome, RestoreError> {
    let all_go_aside = wave.target.is_none();
    let FolderMapping { snapshot_key: base_key, local_folder } = match &wave.aside {
        Some(aside) if all_go_aside || !keys.is_empty() => aside,
        _ => return Ok(WaveOutcome { needs_offline_nodes: false, lacks_free_paths: !keys.is_empty() }),
    };
    // Unless all files go aside, `restore_in_place` has already reported these bytes as progress.
    let reporter = &|event: Event<'_>| {
        if all_go_aside || !matches!(event, Event::PassStarted | Event::Advanced(_)) {
            restore.reporter.report(event);
        }
    };
    let selector = |key: &[u8], entry: &Entry| {
        let is_file_of_wave = || entry.kind != EntryKind::Dir && (wave.includes)(key);
        if keys.contains(key) || (all_go_aside && is_file_of_wave()) { Wanted::Yes } else { Wanted::No }
    };
    let driver = RestoreDriver::new(
        Restore { reporter, ..*restore },
        base_key.clone(),
        local_folder,
        JobLength::Long,
        displacer,
    )
    .replacing_only(wave.replaceable);
    let stats = driver.restore_all(std::slice::from_ref(wave.root), &selector).await?;
    // `stats.kept` counts the local files that were in the way.
    Ok(WaveOutcome { needs_offline_nodes: stats.needing_offline_nodes > 0, lacks_free_paths: stats.kept > 0 })
}
