//! What Potluck sets up on this machine: a node with its service, a vault, and a nightly backup with its agent.
//!
//! `join` has the steps of a set-up, and `node` the calls to the node. The operations say when they run. Nothing here
//! reads a terminal or prints.

pub(crate) mod agent;
pub(crate) mod agent_folder;
pub(crate) mod agent_report;
pub(crate) mod awake;
pub(crate) mod container;
pub(crate) mod copies;
pub(crate) mod elevation;
pub(crate) mod error;
pub(crate) mod gateway;
pub(crate) mod host;
pub(crate) mod job;
pub(crate) mod join;
pub(crate) mod line;
pub(crate) mod nightly;
pub(crate) mod node;
pub(crate) mod os;
pub(crate) mod retiring;
pub(crate) mod scheduled;
pub(crate) mod service;
mod waiting;

use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) use self::error::{MachineError, Obstacle};
pub(crate) use self::os::power;

/// In the folder of the vaults: the folder of the node that `join` has set up, or a link to it.
pub(crate) const OWN_NODE: &str = ".node";

/// The page sets this variable for the commands that it starts. They ask the desktop for rights, and not sudo.
pub(crate) const FOR_PAGE: &str = "POTLUCK_FOR_PAGE";

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Whether `join` has set a node up for the vaults in this folder.
pub(crate) fn has_node(home: &std::path::Path) -> bool {
    home.join(OWN_NODE).symlink_metadata().is_ok()
}
