//! Gives a node further disks, and plans the move of its shards there.

use std::path::{Path, PathBuf};

use anyhow::Context;
use potluck_proto::human::rough;
use potluck_sys::os;

use super::error::{ControlError, Failure};
use crate::os::owner;
use crate::store::segments::check::reserve;
use crate::store::segments::disk::{STORE_FOLDER, shelves};

/// Adds the disks of these `folders`, to which it also `moves` the shards. Returns all shelves. A `dry_run` only fails
/// if that would.
pub fn add(data: &Path, folders: &[PathBuf], moves: bool, dry_run: bool) -> anyhow::Result<Vec<PathBuf>> {
    let store = data.join(STORE_FOLDER);
    let mut listed = shelves::listed(&store)?;
    let planned = (moves && store.is_dir()).then(|| PlannedMove::to(folders, &store)).transpose()?;
    for folder in folders {
        let unusable =
            || ControlError::new(Failure::UnusableDisk, format!("{} cannot be used as a disk", folder.display()));
        let Some(shelf) = shelves::prepare(folder, &listed).with_context(unusable)? else { continue };
        if !dry_run {
            shelves::add(&store, &shelf).with_context(unusable)?;
            owner::hand_over_to(data, &shelf);
            owner::hand_over(&store);
        }
        listed.push(shelf);
    }
    if let Some(PlannedMove { sources, targets }) = planned.filter(|_| !dry_run) {
        shelves::begin_emptying(&sources, &targets).context("the move cannot be noted: run this again")?;
        sources.iter().for_each(|folder| owner::hand_over_to(data, folder));
    }
    Ok(listed)
}

pub fn bytes_in(folder: &Path) -> anyhow::Result<u64> {
    let segments = shelves::segments_in(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    Ok(segments.iter().map(|(_, bytes)| bytes).sum())
}

/// The folders that are to be emptied, and the shelves that take their segments.
struct PlannedMove {
    sources: Vec<PathBuf>,
    targets: Vec<PathBuf>,
}

impl PlannedMove {
    /// Fails unless all segments of the `store` fit on these disks.
    fn to(disks: &[PathBuf], store: &Path) -> anyhow::Result<Self> {
        let real = |disk: &PathBuf| os::canonical(disk).with_context(|| format!("there is no {}", disk.display()));
        let targets: Vec<_> =
            disks.iter().map(|disk| real(disk).map(|it| it.join(shelves::SHELF))).collect::<Result<_, _>>()?;
        let mut sources = shelves::listed(store)?;
        sources.push(store.into());
        sources.retain(|folder| !targets.contains(folder));
        let space = shelves::space(store, disks)?;
        let bytes = sources.iter().map(|folder| bytes_in(folder)).sum::<anyhow::Result<u64>>()?;
        let needed = bytes.saturating_add(reserve(space));
        anyhow::ensure!(
            needed <= space.free,
            ControlError::new(
                Failure::SmallDisk,
                format!(
                    "the shards need {}, and only {} are free there. Nothing was moved: choose a larger disk",
                    rough(needed),
                    rough(space.free)
                )
            )
        );
        Ok(Self { sources, targets })
    }
}
