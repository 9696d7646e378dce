//! What this computer remembers of the paths that it has erased from all backups. It names none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use potluck_proto::id::Digest;
use serde::{Deserialize, Serialize};

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::vault::snapshot::Identity;

/// No alarm looks further back.
const REMEMBERED_MS: u64 = 400 * 86_400_000;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Erasures {
    /// The stripes that still hold erased bytes or names. Each prune here repacks them, as far as it has room.
    pub(crate) stripes: BTreeSet<String>,
    /// When each snapshot was replaced, by a hash of its identity. Their going is no sign of a thief.
    replaced_ms: BTreeMap<String, u64>,
}

fn name_of((time_ms, host, root): &Identity) -> String {
    Digest::of(&[&time_ms.to_le_bytes()[..], host.as_bytes(), &root.map_or([0; 32], |id| id.0)].concat()).to_string()
}

impl StateFile for Erasures {
    const NAME: &str = "erasures.json";
    const IS_DECISION: bool = true;
}

impl Erasures {
    pub(crate) fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_default()
    }

    pub(crate) fn change(vault: &VaultFolder, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        vault.change_state(change)
    }

    pub(crate) fn add_replaced(&mut self, snapshots: impl Iterator<Item = Identity>, now_ms: u64) {
        self.replaced_ms.retain(|_, ms| now_ms.abs_diff(*ms) < REMEMBERED_MS);
        self.replaced_ms.extend(snapshots.map(|identity| (name_of(&identity), now_ms)));
    }

    pub(crate) fn has_replaced(&self, snapshot: &Identity) -> bool {
        self.replaced_ms.contains_key(&name_of(snapshot))
    }
}
