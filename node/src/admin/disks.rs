//! Adds disks to a node's store, and optionally schedules the move of all shards to them.
//!
//! The store's log consists of files called *segments*. Each additional disk gets a *data directory* for them. The node
//! uses the new disks from its next start.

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

/// Adds the disks that `folders` are on to the node whose data folder is `data`. Returns all its data directories.
pub fn add_disks(data: &Path, folders: &[PathBuf], options: AddOptions) -> Result<Vec<PathBuf>, AdminError> {
    let store = data.join(STORE_FOLDER);
    let mut data_dirs = data_dirs::listed(&store)?;
    let planned = if options.move_shards && store.is_dir() { Some(PlannedMove::to(folders, &store)?) } else { None };

    for folder in folders {
        let unusable = |source| AdminError::UnusableDisk { folder: folder.clone(), source };
        // There is no new data directory if the store already has this one.
        let Some(data_dir) = data_dirs::prepare(folder, &data_dirs).map_err(unusable)? else { continue };
        if !options.dry_run {
            data_dirs::add(&store, &data_dir).map_err(unusable)?;
            owner::give_to_owner_of(data, &data_dir);
            owner::hand_over(&store);
        }
        data_dirs.push(data_dir);
    }

    if !options.dry_run
        && let Some(PlannedMove { sources, targets }) = planned
    {
        data_dirs::begin_draining(&sources, &targets).map_err(AdminError::MoveNotSaved)?;
        for folder in &sources {
            owner::give_to_owner_of(data, folder);
        }
    }
    Ok(data_dirs)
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
    /// Plans to move all segments of the `store` to these disks. Fails unless they fit.
    fn to(disks: &[PathBuf], store: &Path) -> Result<Self, AdminError> {
        let canonical = |disk: &PathBuf| {
            os::canonical(disk).map_err(|source| AdminError::NoSuchDisk { folder: disk.clone(), source })
        };
        let targets: Vec<_> = disks
            .iter()
            .map(|disk| canonical(disk).map(|path| path.join(data_dirs::DATA_DIR_NAME)))
            .collect::<Result<_, _>>()?;
        let mut sources = data_dirs::listed(store)?;
        sources.push(store.into());
        sources.retain(|folder| !targets.contains(folder));

        let space = data_dirs::space(store, disks)?;
        let bytes = sources.iter().map(|folder| segment_bytes_in(folder)).sum::<Result<u64, _>>()?;
        let needed = bytes.saturating_add(disk_reserve(space));
        if needed > space.free {
            return Err(AdminError::DiskTooSmall { needed, free: space.free });
        }
        Ok(Self { sources, targets })
    }
}
