//! The earlier heads of the vaults that this node replicates. They lead to what a device has deleted since.
//!
//! The history is saved once a minute, not with each commit. A crash thins it.

pub(crate) mod task;
pub(crate) mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use potluck_proto::head::{HeadSet, SignedHead};
use potluck_proto::id::VaultId;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;

use self::timeline::Timeline;

/// The folder in the data folder that has a file for each vault.
pub(crate) const FOLDER: &str = "history";

#[derive(Default)]
pub(crate) struct History {
    pub(crate) timelines: Mutex<BTreeMap<VaultId, Timeline>>,
    pub(crate) unsaved: Mutex<BTreeSet<VaultId>>,
}

impl History {
    /// Reads the files of these vaults. Where one is damaged, the other replicas still have theirs.
    pub(crate) fn load(&self, folder: &Path, vaults: impl Iterator<Item = VaultId>) {
        durable::remove_drafts(&folder.join(FOLDER));
        for vault in vaults {
            let bytes = durable::read(&folder.join(FOLDER).join(vault.to_string())).transpose();
            match bytes.map(|bytes| Timeline::decode(&bytes?).map_err(io::Error::other)) {
                Some(Ok(timeline)) => _ = self.timelines.lock().insert(vault, timeline),
                Some(Err(error)) => tracing::warn!(%vault, %error, "a vault's history cannot be read: it begins anew"),
                None => {}
            }
        }
    }

    pub(crate) fn note(&self, heads: &HeadSet, now_ms: u64) {
        let mut timelines = self.timelines.lock();
        let new = heads.iter().filter(|head| timelines.entry(head.vault()).or_default().note(head, now_ms));
        self.unsaved.lock().extend(new.map(|head| head.vault()));
    }

    pub(crate) fn adopt(&self, vault: VaultId, heads: Vec<(u64, SignedHead)>) {
        self.timelines.lock().entry(vault).or_default().adopt(heads);
        self.unsaved.lock().insert(vault);
    }

    pub(crate) fn with<T: Default>(&self, vault: &VaultId, read: impl FnOnce(&Timeline) -> T) -> T {
        self.timelines.lock().get(vault).map(read).unwrap_or_default()
    }
}
