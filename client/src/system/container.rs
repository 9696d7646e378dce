//! Controls a node that runs in its own container, beside the agent's container.
//!
//! The containers cannot signal each other, so they share two marker files next to the node's data directory. The
//! node's container creates `DATA.kept` to offer its service, and runs the node while `DATA.run` exists. Its script is
//! deploy/docker/keep-node.

use std::io;
use std::path::{Path, PathBuf};

use potluck_sys::durable;

/// Returns the marker file that keeps the node running for as long as it exists.
fn run_marker(data: &Path) -> PathBuf {
    data.with_added_extension("run")
}

/// Returns whether a container has offered to run the node in `data`.
pub(crate) fn is_offered(data: &Path) -> bool {
    data.with_added_extension("kept").exists()
}

/// Returns the data directory that the image names, if a container has offered to run a node there.
pub(crate) fn offered_data_dir() -> Option<PathBuf> {
    std::env::var_os("POTLUCK_DATA").map(PathBuf::from).filter(|data| is_offered(data))
}

/// Returns whether this process is in the agent's container. The node must then run in the other one.
pub(crate) fn is_for_agent() -> bool {
    // The agent's container is the one that runs Potluck's image and serves the web UI (`POTLUCK_PAGE`).
    let is_image = std::env::current_exe().is_ok_and(|program| program.with_file_name("keep-node").exists());
    is_image && std::env::var_os("POTLUCK_PAGE").is_some()
}

/// Asks the node's container to run the node, without waiting for it.
pub(crate) fn start(data: &Path) -> io::Result<()> {
    durable::replace(&run_marker(data), b"")
}

/// Asks the node's container to stop the node, without waiting for it.
pub(crate) fn stop(data: &Path) -> io::Result<()> {
    std::fs::remove_file(run_marker(data))
        .or_else(|error| if run_marker(data).exists() { Err(error) } else { Ok(()) })?;
    if data.exists() { durable::sync_name(&run_marker(data)) } else { Ok(()) }
}
