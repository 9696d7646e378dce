//! *Shortcuts* are node addresses that this computer has in addition to the member table: that of its own node, and
//! those that the user has named.
//!
//! The file has a line `KEY@HOST:PORT` for each. A wrong line costs only one connection attempt, since the node must
//! prove its key.

use potluck_proto::human::Address;
use potluck_proto::id::NodeId;

use super::home::{HomeError, VaultFolder};
use crate::cluster::address::NodeAddress;

const FILE: &str = "shortcuts";

/// The most shortcuts. The oldest are dropped first, and that of the local node last.
const MAX_SHORTCUTS: usize = 4;

fn is_loopback_address(address: &NodeAddress) -> bool {
    matches!(address.hosts(), [Address::Numeric(at)] if at.ip().is_loopback())
}

/// Returns the saved shortcuts, skipping lines that cannot be parsed.
pub(crate) fn shortcuts(folder: &VaultFolder) -> Result<Vec<NodeAddress>, HomeError> {
    let bytes = folder.read(FILE)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).lines().filter_map(|line| line.parse().ok()).take(MAX_SHORTCUTS).collect())
}

/// Returns the node that runs on this computer, which is the shortcut with a loopback address, if setup has recorded
/// one.
pub(crate) fn local_node(folder: &VaultFolder) -> Option<NodeId> {
    shortcuts(folder).ok()?.into_iter().find(is_loopback_address)?.key
}

/// Saves a node's address, which must include its key, for this device and for the one that runs its scheduled backups.
pub fn save_shortcut(folder: &VaultFolder, new: &NodeAddress) -> Result<(), HomeError> {
    let old = shortcuts(folder)?;
    let mut all: Vec<_> = [new].into_iter().chain(old.iter().filter(|old| old.hosts() != new.hosts())).collect();
    all.sort_by_key(|entry| !is_loopback_address(entry));
    let text: String = all.iter().take(MAX_SHORTCUTS).map(|entry| format!("{entry}\n")).collect();
    [folder.clone()]
        .into_iter()
        .chain(folder.nightly_device())
        .try_for_each(|entry| entry.replace(FILE, text.as_bytes()))
}
