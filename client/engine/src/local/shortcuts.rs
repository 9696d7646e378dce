//! Addresses that this machine knows better than the member table: its own node's, and those that its user has named.
//!
//! The file has a line `KEY@HOST:PORT` for each. A wrong line costs one dial, since the node must prove its key.

use potluck_proto::human::Address;
use potluck_proto::id::NodeId;

use super::home::{HomeError, VaultFolder};
use crate::cluster::address::NodeAddress;

const FILE: &str = "shortcuts";

/// Most lines. The oldest go first, but the own node's goes last.
const LIMIT: usize = 4;

fn is_here(address: &NodeAddress) -> bool {
    matches!(address.places(), [Address::Numeric(at)] if at.ip().is_loopback())
}

/// The lines that can be read.
pub(crate) fn shortcuts(folder: &VaultFolder) -> Result<Vec<NodeAddress>, HomeError> {
    let bytes = folder.read(FILE)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).lines().filter_map(|line| line.parse().ok()).take(LIMIT).collect())
}

/// The node that runs on this computer, if a set-up has noted one.
pub(crate) fn node_here(folder: &VaultFolder) -> Option<NodeId> {
    shortcuts(folder).ok()?.into_iter().find(is_here)?.key
}

/// Keeps a node's address, which has its key, for this device and its nightly one.
pub fn keep_shortcut(folder: &VaultFolder, new: &NodeAddress) -> Result<(), HomeError> {
    let old = shortcuts(folder)?;
    let mut all: Vec<_> = [new].into_iter().chain(old.iter().filter(|old| old.places() != new.places())).collect();
    all.sort_by_key(|it| !is_here(it));
    let text: String = all.iter().take(LIMIT).map(|it| format!("{it}\n")).collect();
    [folder.clone()].into_iter().chain(folder.nightly_device()).try_for_each(|it| it.replace(FILE, text.as_bytes()))
}
