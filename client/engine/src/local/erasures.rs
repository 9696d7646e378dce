//! `erasures.json`: the follow-up work after paths were erased from all backups with `--erase`. The file does not
//! contain the erased paths themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use potluck_proto::id::Digest;
use potluck_proto::time_units::DAY_MS;
use serde::{Deserialize, Serialize};

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::vault::snapshot::SnapshotIdentity;

/// How long a rewritten snapshot is remembered. The warning about vanished snapshots looks no further back.
const REMEMBERED_MS: u64 = 400 * DAY_MS;

/// The contents of `erasures.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Erasures {
    /// The stripes that still hold erased contents or names. Each prune on this computer repacks them, as far as free
    /// space allows.
    pub(crate) stripes: BTreeSet<String>,
    /// When each snapshot was replaced by a version without the erased paths, keyed by a hash of its time, host and
    /// tree. The disappearance of such a snapshot does not indicate a theft.
    replaced_ms: BTreeMap<String, u64>,
}

fn identity_hash((time_ms, host, root): &SnapshotIdentity) -> String {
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

    /// Records that an erase has replaced these snapshots, and drops the expired records.
    pub(crate) fn add_replaced(&mut self, snapshots: impl Iterator<Item = SnapshotIdentity>, now_ms: u64) {
        self.replaced_ms.retain(|_, ms| now_ms.abs_diff(*ms) < REMEMBERED_MS);
        self.replaced_ms.extend(snapshots.map(|identity| (identity_hash(&identity), now_ms)));
    }

    pub(crate) fn has_replaced(&self, snapshot: &SnapshotIdentity) -> bool {
        self.replaced_ms.contains_key(&identity_hash(snapshot))
    }
}
