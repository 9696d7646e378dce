//! Checks rules 6 to 9 in `sequences.rs`: commands destroy no contents, and never mix the states of a file group.
//!
//! An *audit* reads all bytes on the disks and in the vault, and compares them with the previous audit. It does not
//! depend on how any command works.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use bytes::Bytes;

use super::SequenceLife;
use super::contents::{FileSet, GroupState, group_root, groups, is_trace, is_within, read_folder, with_groups_packed};
use super::mounts::{self, VaultFiles};

/// The name prefixes of the folders that represent the member's disks.
const DISK_FOLDERS: [&str; 4] = ["computer", "files-of-", "disk-of-", STICK];

/// A disk that no backup reads.
pub(super) const STICK: &str = "stick";

/// Contents, each with one path that has it.
type Contents = BTreeMap<Bytes, String>;

fn contents(files: &FileSet) -> Contents {
    let works = files.iter().filter(|(path, bytes)| !is_trace(path, bytes));
    works.map(|(path, bytes)| (bytes.clone(), path.clone())).collect()
}

/// What existed at the last audit, and what the member has done since.
#[derive(Default)]
pub(super) struct ContentLedger {
    on_disks: Contents,
    /// Contents that were in a readable live file, or were written to a mount.
    in_vault: Contents,
    /// What the member has deleted or overwritten in a mount. An offline mount's deletions take effect later.
    deleted: BTreeSet<Bytes>,
    /// What the vault had when the cluster lost data. Some of it may still be readable.
    in_damaged_stripes: BTreeSet<Bytes>,
    /// Every state in which a program has left a group.
    group_states: BTreeSet<GroupState>,
    /// `None` until the first mount.
    pub(super) live: Option<VaultFiles>,
}

impl ContentLedger {
    pub(super) fn note_groups(&mut self, files: &FileSet) {
        self.group_states.extend(groups(files).into_values());
    }

    pub(super) fn note_stored(&mut self, files: &FileSet) {
        self.in_vault.extend(contents(files));
    }

    pub(super) fn note_deleted(&mut self, bytes: Bytes) {
        self.deleted.insert(bytes);
    }

    pub(super) fn note_loss(&mut self) {
        self.in_damaged_stripes.extend(std::mem::take(&mut self.in_vault).into_keys());
    }

    /// Removes the files that are in damaged stripes, each with its whole group.
    pub(super) fn remove_damaged(&self, files: &mut FileSet) {
        let unit = |path: &str| group_root(path).unwrap_or(path).to_owned();
        let damaged = files.iter().filter(|(_, bytes)| self.in_damaged_stripes.contains(*bytes));
        let units = BTreeSet::from_iter(damaged.map(|(path, _)| unit(path)));
        files.retain(|path, _| !units.contains(&unit(path)));
    }
}

/// Two computers' concurrent changes to the live files.
pub(super) struct ObservedMerge<'a> {
    pub(super) base: &'a FileSet,
    pub(super) sides: [&'a FileSet; 2],
    /// Both names of each conflict that a mount has reported.
    pub(super) reported: &'a [String],
}

impl SequenceLife {
    fn read_disks(&self) -> anyhow::Result<FileSet> {
        let mut files = FileSet::new();
        for entry in fs::read_dir(&self.desk.top)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if DISK_FOLDERS.iter().any(|start| name.starts_with(start)) {
                let found = read_folder(&self.desk.top.join(&name))?;
                files.extend(found.into_iter().map(|(path, bytes)| (format!("{name}/{path}"), bytes)));
            }
        }
        Ok(files)
    }

    /// Takes the disks' current contents as the new baseline. Call this only if no command has run since the last
    /// audit.
    pub(super) fn accept_local_changes(&mut self) -> anyhow::Result<()> {
        self.ledger.on_disks = contents(&self.read_disks()?);
        Ok(())
    }

    /// Checks that the commands since the last audit have destroyed no contents, and mixed no group.
    pub(super) async fn audit(&mut self) -> anyhow::Result<()> {
        let device = self.online_device();
        let disks = self.read_disks()?;
        self.check_groups("a group on a disk is in a state that no computer had", &disks);
        let mut in_vault = Contents::new();
        if self.ledger.live.is_some() {
            let live = mounts::read_live_files(&self.desk, &device).await?;
            self.check_groups("a group in the vault is in a state that no computer had", &live.readable);
            in_vault = contents(&live.readable);
            self.ledger.live = Some(live);
        }
        if let Some(offline) = &self.offline {
            let base = contents(&offline.base.readable);
            in_vault
                .extend(contents(&offline.view.readable).into_iter().filter(|(bytes, _)| !base.contains_key(bytes)));
        }

        let ledger = &mut self.ledger;
        let were_on_disks = std::mem::replace(&mut ledger.on_disks, contents(&disks));
        let mut were_in_vault = std::mem::replace(&mut ledger.in_vault, in_vault);
        were_in_vault.retain(|bytes, _| !ledger.deleted.contains(bytes));
        if self.offline.is_none() {
            ledger.deleted.clear();
        }
        let exists = |bytes: &Bytes| ledger.on_disks.contains_key(bytes) || ledger.in_vault.contains_key(bytes);
        let earlier = were_on_disks.keys().chain(were_in_vault.keys());
        let mut gone = BTreeSet::from_iter(earlier.filter(|bytes| !exists(bytes)).cloned());
        if !gone.is_empty() {
            gone = mounts::missing_from_snapshots(&self.desk, &device, gone).await?;
        }
        for bytes in gone {
            if let Some(path) = were_in_vault.get(&bytes) {
                self.fault("contents that the vault had taken are gone", path.clone());
            } else if let Some(path) = were_on_disks.get(&bytes) {
                self.fault("the only copy of a local file is gone", path.clone());
            }
        }
        Ok(())
    }

    /// Checks rule 7. After a loss in the cluster, a group may lack files, but the rest must still be from one state.
    pub(super) fn check_groups(&mut self, kind: &'static str, files: &FileSet) {
        for (root, state) in groups(files) {
            let is_part_of = |whole: &GroupState| state.iter().all(|(name, bytes)| whole.get(name) == Some(bytes));
            let known = &self.ledger.group_states;
            let is_real = known.contains(&state) || (self.model.has_had_loss && known.iter().any(is_part_of));
            if !is_real {
                self.fault(kind, format!("{root} with {:?}", state.keys()));
                // Report each state only once.
                self.ledger.group_states.insert(state);
            }
        }
    }

    pub(super) fn live_files(&self) -> VaultFiles {
        self.ledger.live.clone().unwrap_or_default()
    }

    /// Checks that the last audit found the `expected` files at their paths.
    pub(super) fn check_live_files(&mut self, kind: &'static str, expected: &FileSet) {
        let live = self.live_files().readable;
        for (path, bytes) in expected {
            if !is_trace(path, bytes) && live.get(path) != Some(bytes) {
                self.fault(kind, path.clone());
            }
        }
    }

    /// Compares the live files of the last audit with what they were merged from.
    pub(super) fn check_merge(&mut self, merge: &ObservedMerge<'_>) {
        let merged = self.live_files();
        let [first, second] = merge.sides;
        for (one, other) in [(first, second), (second, first)] {
            for path in edits_left_behind(merge, one, other, &merged) {
                self.fault("an edit neither follows a rename nor is a conflict", path);
            }
            // A side with unreadable files would appear to have changed.
            if !self.model.has_had_loss {
                for root in groups_disturbed(merge.base, one, other, &merged.readable) {
                    self.fault("a group that only one computer has changed is not as it was left", root);
                }
            }
        }
    }
}

/// Returns the files and groups that one side renamed and the other edited, where the new name lacks the edit and no
/// conflict was reported.
fn edits_left_behind(
    merge: &ObservedMerge<'_>,
    renaming: &FileSet,
    editing: &FileSet,
    merged: &VaultFiles,
) -> Vec<String> {
    let [base, renaming, editing, readable] = [merge.base, renaming, editing, &merged.readable].map(with_groups_packed);
    let is_lost = |name: &str| merged.lost.iter().any(|lost| group_root(lost).unwrap_or(lost) == name);
    let mut left = Vec::new();
    for (path, old) in &base {
        let Some(edit) = editing.get(path).filter(|edit| *edit != old) else { continue };
        let is_new_name = |name: &&String| !base.contains_key(*name) && renaming[*name] == old;
        let names = Vec::from_iter(renaming.keys().filter(is_new_name));
        if renaming.contains_key(path) || names.is_empty() {
            continue;
        }
        let has_followed = names.iter().any(|name| readable.get(*name) == Some(edit) || is_lost(name));
        let is_reported =
            merge.reported.iter().any(|told| is_within(path, told) || names.iter().any(|name| is_within(name, told)));
        let has_copy =
            readable.iter().any(|(name, bytes)| name.contains(" (conflict ") && (bytes == edit || bytes == old));
        if !has_followed && !is_reported && !has_copy {
            left.push(format!("{path}, now {names:?}"));
        }
    }
    left
}

/// Returns the groups that the `reading` side did not change, but whose merged state differs from the `writing` side's.
fn groups_disturbed(base: &FileSet, reading: &FileSet, writing: &FileSet, merged: &FileSet) -> Vec<String> {
    let [base, reading, writing, merged] = [base, reading, writing, merged].map(groups);
    let only_read = base.iter().filter(|(root, state)| reading.get(*root) == Some(state)).map(|(root, _)| *root);
    only_read.filter(|root| merged.get(root) != writing.get(root)).map(String::from).collect()
}
