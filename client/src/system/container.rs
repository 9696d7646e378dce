//! A node in a container of its own, beside the agent's. Neither can signal the other, so they share two files next to
//! the node's folder. The other side is deploy/docker/keep-node.

use std::io;
use std::path::{Path, PathBuf};

use potluck_sys::durable;

/// The node runs for as long as this file exists.
fn switch(data: &Path) -> PathBuf {
    data.with_added_extension("run")
}

/// Whether a container has offered to run the node in `data`.
pub(crate) fn keeps(data: &Path) -> bool {
    data.with_added_extension("kept").exists()
}

/// The folder of such a node, if the image names one.
pub(crate) fn offered() -> Option<PathBuf> {
    std::env::var_os("POTLUCK_DATA").map(PathBuf::from).filter(|data| keeps(data))
}

/// Whether this is the agent's container. The node must then run in the other one.
pub(crate) fn is_for_agent() -> bool {
    let is_image = std::env::current_exe().is_ok_and(|program| program.with_file_name("keep-node").exists());
    is_image && std::env::var_os("POTLUCK_PAGE").is_some()
}

pub(crate) fn start(data: &Path) -> io::Result<()> {
    durable::replace(&switch(data), b"")
}

pub(crate) fn stop(data: &Path) -> io::Result<()> {
    std::fs::remove_file(switch(data)).or_else(|error| if switch(data).exists() { Err(error) } else { Ok(()) })?;
    if data.exists() { durable::sync_name(&switch(data)) } else { Ok(()) }
}
