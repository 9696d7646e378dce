//! `potluck node disks`: lists, adds and drops the disks on which a node keeps its shards. A *segment* is one file of
//! the node's log. A *draining* disk is one whose segments are being moved to the others.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use potluck_node::admin::disks;
use potluck_node::admin::disks::{AddOptions, segment_bytes_in};
use potluck_node::identity;
use potluck_node::identity::Identity;
use potluck_node::os::owner;
use potluck_node::store::segments::disk::{STORE_FOLDER, data_dirs};
use potluck_proto::human::{format_size, pluralize};
use potluck_sys::os;

use super::flags::path;
use super::{DataDirArgs, EXIT_OK};

/// Options of `disks`.
#[derive(Debug, Args)]
pub(crate) struct DisksArgs {
    #[command(flatten)]
    data_dir: DataDirArgs,
    /// Store shards on the disk of this folder too, from the next start on; may be repeated
    #[arg(long, value_name = "DIR", value_parser = path())]
    add: Vec<PathBuf>,
    /// Also move all shards there in the background, and then give the other disks up
    #[arg(long = "move", requires = "add")]
    moves: bool,
    /// Give up a disk of a stopped node. The other nodes rebuild the shards that were on it
    #[arg(long, value_name = "DIR", value_parser = path())]
    drop: Option<PathBuf>,
    /// Only try whether the disks can be added. The node need not exist yet
    #[arg(long, requires = "add", conflicts_with = "drop")]
    dry_run: bool,
}

/// Drops or adds the disks that the flags name, and then lists the node's disks.
pub(super) fn run(args: DisksArgs) -> anyhow::Result<u8> {
    let DisksArgs { data_dir: DataDirArgs { data }, add, moves, drop, dry_run } = args;
    if !dry_run {
        // Fail unless `data` holds a node.
        identity::read_credentials(&data)?;
    }
    let store = data.join(STORE_FOLDER);
    if let Some(folder) = drop {
        drop_disk(&data, &folder)?;
    }
    // This also runs if there is nothing to add, because it returns the list of the added disks' folders.
    let listed = disks::add_disks(&data, &add, AddOptions { move_shards: moves, dry_run })?;
    if dry_run {
        say!("These disks can be added.");
        return Ok(EXIT_OK);
    }

    // Without added disks, the store in the data folder is the only place for shards.
    if listed.is_empty() {
        say!("The shards are in {}.", store.display());
    }
    for folder in listed.iter().chain([&store]).filter(|folder| data_dirs::is_draining(folder)) {
        say!("{}: {} still have to move", folder.display(), format_size(segment_bytes_in(folder)?));
    }
    if listed.is_empty() {
        return Ok(EXIT_OK);
    }
    for dir in data_dirs::writable(&store)? {
        // For an added disk, `file_names` also checks the marker that tells the disk from an empty mountpoint. The
        // store's own folder has no marker.
        let segment_count = if dir == store {
            data_dirs::segments_in(&dir).map(|segments| segments.len())
        } else {
            data_dirs::file_names(&dir).map(|names| names.len())
        };
        match segment_count.and_then(|count| Ok((count as u64, os::disk_space(&dir)?.free))) {
            Ok((count, free)) => {
                say!("{}: {}, {} free", dir.display(), pluralize(count, "segment", "segments"), format_size(free))
            }
            Err(why) => say!("{why}"),
        }
    }
    Ok(EXIT_OK)
}

/// Removes a disk from a stopped node's store. Refuses while the disk is mounted and still has segments.
fn drop_disk(data: &Path, folder: &Path) -> anyhow::Result<()> {
    // Locking the node's folder fails while the node runs.
    let _lock = Identity::open(data)?;
    let store = data.join(STORE_FOLDER);
    let folder = os::canonical(folder).or_else(|_| std::path::absolute(folder))?;

    // The user may name the folder with the segments, or the folder that contains it.
    let dir = data_dirs::listed(&store)?.into_iter().find(|dir| dir.ancestors().take(2).any(|path| path == folder));
    let dir = dir.with_context(|| format!("{} is none of this node's disks", folder.display()))?;
    let has_segments = data_dirs::file_names(&dir).is_ok_and(|names| !names.is_empty());
    anyhow::ensure!(
        !has_segments,
        "{} still has segments: 'potluck join --disk OTHER --move' moves them. If the disk is broken, unmount it",
        dir.display()
    );

    data_dirs::remove(&store, &dir)?;
    // If this runs as root, give the changed files back to the owner of the data folder.
    owner::hand_over(&store);
    Ok(())
}
