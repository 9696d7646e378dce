//! Adds disks to a node's store, and optionally schedules the move of all shards to them.
//!
//! The *data folder* has all of a node's files, and the store is a subfolder of it. The store's log consists of files
//! called *segments*. The user names an additional disk by any folder on it, and the store gets a *segment directory*
//! in that folder. The store's module `data_dirs` manages those directories. The node uses the new disks from its next
//! start.
//!
//! The store's *own folder* is the one in the data folder. It may take new segments too. Adding a disk does not change
//! whether it does, except that it stops if the shards are to move, or if the new directory is on the same disk.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use potluck_sys::os;

use super::error::AdminError;
use crate::os::owner;
use crate::store::segments::check::disk_reserve;
use crate::store::segments::disk::{STORE_FOLDER, data_dirs};

/// Options for adding disks.
#[derive(Debug, Clone, Copy)]
pub struct AddOptions {
    /// Also move all shards to the new disks, in the background.
    pub move_shards: bool,
    /// Run the checks, but change nothing.
    pub dry_run: bool,
}

/// Adds the disks at `disk_paths` to a node's store. Returns the segment directories on all its additional disks.
pub fn add_disks(data_folder: &Path, disk_paths: &[PathBuf], options: AddOptions) -> Result<Vec<PathBuf>, AdminError> {
    let store_folder = data_folder.join(STORE_FOLDER);
    let mut segment_dirs = data_dirs::listed(&store_folder)?;
    let has_shards_to_move = options.move_shards && store_folder.is_dir();
    let planned_move =
        if has_shards_to_move { Some(PlannedMove::onto_disks(disk_paths, &store_folder)?) } else { None };

    // A new directory on the data folder's disk replaces the store's own folder, or that disk would count twice.
    let keeps_own_folder = !options.move_shards
        && data_dirs::is_own_folder_in_use(&store_folder)?
        && !disk_paths.iter().any(|disk_path| os::is_same_disk(disk_path, &store_folder));
    let applies_changes = !options.dry_run && !disk_paths.is_empty();
    // Once any other disk is listed, the own folder takes segments only if it is marked for that. So mark it first, or
    // a crash in between would leave it unused.
    if applies_changes && keeps_own_folder {
        data_dirs::keep_using_own_folder(&store_folder)?;
        owner::hand_over(&store_folder);
    }

    for disk_path in disk_paths {
        let unusable_disk = |source| AdminError::UnusableDisk { folder: disk_path.clone(), source };
        // Check the disk and create its empty directory. The result is `None` if the store already uses that directory.
        let Some(new_dir) = data_dirs::prepare(disk_path, &segment_dirs).map_err(unusable_disk)? else { continue };
        if !options.dry_run {
            data_dirs::add(&store_folder, &new_dir).map_err(unusable_disk)?;
            // This may run as root, so give the new files to the node's user: first those on the new disk, and then
            // those inside the data folder.
            owner::give_to_owner_of(data_folder, &new_dir);
            owner::hand_over(&store_folder);
        }
        segment_dirs.push(new_dir);
    }

    if applies_changes && !keeps_own_folder {
        data_dirs::stop_using_own_folder(&store_folder)?;
    }
    if !options.dry_run
        && let Some(planned_move) = planned_move
    {
        planned_move.schedule(data_folder)?;
    }
    Ok(segment_dirs)
}

/// Returns the total size of the segment files in `folder`.
pub fn segment_bytes_in(folder: &Path) -> Result<u64, AdminError> {
    let segments = data_dirs::segments_in(folder).map_err(|source| AdminError::Read { path: folder.into(), source })?;
    Ok(segments.iter().map(|(_, bytes)| bytes).sum())
}

/// The directories to be emptied, and those that receive their segments.
struct PlannedMove {
    sources: Vec<PathBuf>,
    targets: Vec<PathBuf>,
}

impl PlannedMove {
    /// Plans to move all of the store's segments onto the disks at `disk_paths`. Fails unless the segments fit.
    fn onto_disks(disk_paths: &[PathBuf], store_folder: &Path) -> Result<Self, AdminError> {
        let mut targets = Vec::new();
        for disk_path in disk_paths {
            let canonical_path = os::canonical(disk_path)
                .map_err(|source| AdminError::NoSuchDisk { folder: disk_path.clone(), source })?;
            targets.push(canonical_path.join(data_dirs::DATA_DIR_NAME));
        }
        let mut sources = data_dirs::listed(store_folder)?;
        sources.push(store_folder.into());
        sources.retain(|dir| !targets.contains(dir));

        let space = data_dirs::space(store_folder, disk_paths)?;
        let bytes_to_move = sources.iter().map(|dir| segment_bytes_in(dir)).sum::<Result<u64, _>>()?;
        // The store always leaves a reserve of each disk free, so the segments must fit beside that.
        let needed = bytes_to_move.saturating_add(disk_reserve(space));
        if needed > space.free {
            return Err(AdminError::DiskTooSmall { needed, free: space.free });
        }
        Ok(Self { sources, targets })
    }

    /// Saves the plan for the node to carry out, in files that belong to the owner of `data_folder`.
    fn schedule(&self, data_folder: &Path) -> Result<(), AdminError> {
        data_dirs::begin_draining(&self.sources, &self.targets).map_err(AdminError::MoveNotSaved)?;
        for dir in &self.sources {
            owner::give_to_owner_of(data_folder, dir);
        }
        Ok(())
    }
}
