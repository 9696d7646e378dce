//! `potluck node disks`: the disks on which a node keeps its shards.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use potluck_node::admin::disks;
use potluck_node::admin::disks::bytes_in;
use potluck_node::config::path;
use potluck_node::identity;
use potluck_node::identity::Identity;
use potluck_node::os::owner;
use potluck_node::store::segments::disk::{STORE_FOLDER, shelves};
use potluck_proto::human::{many, rough};
use potluck_sys::os;

use super::{DONE, Own};

/// Options of `disks`.
#[derive(Debug, Args)]
pub(crate) struct DisksArgs {
    #[command(flatten)]
    own: Own,
    /// Keep new shards on the disk of this folder, from the next start on; may be repeated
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

pub(super) fn run(DisksArgs { own: Own { data }, add, moves, drop, dry_run }: DisksArgs) -> anyhow::Result<u8> {
    if !dry_run {
        identity::operator(&data)?;
    }
    let store = data.join(STORE_FOLDER);
    if let Some(named) = drop {
        let _lock = Identity::open(&data)?;
        let named = os::canonical(&named).or_else(|_| std::path::absolute(&named))?;
        let shelf = shelves::listed(&store)?.into_iter().find(|shelf| shelf.ancestors().take(2).any(|it| it == named));
        let shelf = shelf.with_context(|| format!("{} is none of this node's disks", named.display()))?;
        anyhow::ensure!(
            !shelves::names(&shelf).is_ok_and(|names| !names.is_empty()),
            "{} still has segments: 'potluck join --disk OTHER --move' moves them. If the disk is broken, unmount it",
            shelf.display()
        );
        shelves::remove(&store, &shelf)?;
        owner::hand_over(&store);
    }
    let listed = disks::add(&data, &add, moves, dry_run)?;
    if dry_run {
        say!("These disks can be added.");
        return Ok(DONE);
    }
    if listed.is_empty() {
        say!("The shards are in {}.", store.display());
    }
    for folder in listed.iter().chain([&store]).filter(|folder| shelves::is_emptying(folder)) {
        say!("{}: {} still have to move", folder.display(), rough(bytes_in(folder)?));
    }
    for shelf in shelves::in_use(&store)? {
        match shelves::names(&shelf).and_then(|names| Ok((names.len() as u64, os::disk_space(&shelf)?.free))) {
            Ok((count, free)) => {
                say!("{}: {}, {} free", shelf.display(), many(count, "segment", "segments"), rough(free))
            }
            Err(why) => say!("{why}"),
        }
    }
    Ok(DONE)
}
