//! Hands a mount's uncommitted (*staged*) changes to an upload, and drops them once they are committed.
//!
//! Programs keep writing during an upload, so the upload works on a *frozen* copy of the changes. After the commit, the
//! staging is *settled*. For example, files `a` and `b` are frozen at position 100 of the *journal*, the log of staged
//! changes, and a program appends to `b` at position 120. Settling drops `a`. It keeps `b`, but only with the appended
//! range, on top of the version that has just been committed.
//!
//! A *key* is a path in the vault. A *draft* is a stored entry (its *origin*) plus the ranges written over it. An
//! *unfinished* file is new or truncated and still open for writing, and commits do not publish it yet.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;

use super::changes::ChangeSet;
use super::{ContentVersion, Draft, FolderMove, FrozenChanges, StagedChange, Staging};
use crate::file_group::FileGroup;

/// A `SmallSave` is taken when the staged bytes exceed this size, unless there are more changes than this.
const SMALL_SAVE_MAX_BYTES: u64 = 1 << 20;
const SMALL_SAVE_MAX_CHANGES: usize = 1000;

/// The staged changes just before a new file grew large. They can be committed first, so that a saved document does
/// not wait for the upload of a video that a program began to write after it.
pub(super) struct SmallSave {
    changes: BTreeMap<Bytes, StagedChange>,
    position: u64,
    /// The key of the growing file. `changes` has only its first part.
    growing_key: Bytes,
}

/// The result of committing frozen changes.
#[derive(Default)]
pub(in crate::volume) struct CommitOutcome {
    /// The version (content hash) that the commit gave each key; `None` for a removal.
    pub(in crate::volume) versions: BTreeMap<Bytes, Option<ContentVersion>>,
    /// The drafts as the vault now stores them, by their IDs in the staging.
    pub(in crate::volume) drafts: HashMap<u64, Arc<Draft>>,
    /// The keys whose changes the commit has left out. They stay staged.
    pub(in crate::volume) held_keys: BTreeSet<Bytes>,
    /// The file groups whose changes were dropped in favour of another device's.
    pub(in crate::volume) groups_won_by_other_device: BTreeSet<FileGroup>,
    /// The keys at which the mount keeps showing its own version from memory, because their database is open.
    pub(in crate::volume) retained_keys: BTreeSet<Bytes>,
    /// The keys of the hidden records in the vault that keep the uploaded data of this mount's unfinished files.
    pub(in crate::volume) unpublished_record_keys: BTreeSet<Bytes>,
}

impl CommitOutcome {
    /// Updates the keys for a folder rename that was staged during the commit.
    pub(in crate::volume) fn follow_move(&mut self, folder_move: &FolderMove) {
        folder_move.rekey(&mut self.versions);
        folder_move.rekey_set(&mut self.held_keys);
        self.groups_won_by_other_device =
            self.groups_won_by_other_device.iter().map(|group| folder_move.moved_group(group)).collect();
    }
}

impl Staging {
    /// Called before `write_len` bytes are written to `key`. If the write takes the staged bytes past
    /// `SMALL_SAVE_MAX_BYTES`, remembers the current changes as a small save.
    pub(super) fn remember_small_save(&mut self, key: &Bytes, write_len: u64) {
        let crosses_limit = self.bytes() <= SMALL_SAVE_MAX_BYTES && self.bytes() + write_len > SMALL_SAVE_MAX_BYTES;
        if !crosses_limit {
            return;
        }
        let changes = self.changes();
        let is_other_file = |changed_key: &Bytes| changed_key != key && !changed_key.ends_with(b"/");
        // The growing file must be unfinished, or committing the small save would publish its first part.
        let is_useful = self.unfinished().contains(key)
            && changes.len() <= SMALL_SAVE_MAX_CHANGES
            && changes.keys().any(is_other_file);
        let position = self.journal.end;
        self.small_save = is_useful.then(|| SmallSave { changes: changes.clone(), position, growing_key: key.clone() });
    }

    /// Whether there is a small save, and the file after it has grown to at least `min_bytes`.
    pub(in crate::volume) fn has_small_save_before(&self, min_bytes: u64) -> bool {
        let growing_file = self.small_save.as_ref().and_then(|save| self.changes().get(&save.growing_key));
        growing_file.is_some_and(|change| change.bytes() >= min_bytes)
    }

    /// Freezes only the changes of the `SmallSave`, or all changes if there is none.
    pub(in crate::volume) fn freeze_small_save(&mut self, time_ms: u64) -> FrozenChanges {
        match self.small_save.take() {
            Some(SmallSave { changes, position, .. }) => self.begin_commit(changes, position, time_ms),
            None => self.freeze(time_ms),
        }
    }

    /// Freezes all changes for a commit.
    pub(in crate::volume) fn freeze(&mut self, time_ms: u64) -> FrozenChanges {
        self.small_save = None;
        // A file of the journal is only deleted as a whole. Begin a new one, so that later writes do not keep much of
        // the uploaded data on the disk.
        self.journal.end_segment_if_at_least(self.journal.segment_len / 4);
        self.begin_commit(self.changes().clone(), self.journal.end, time_ms)
    }

    /// Records that a commit begins, and returns its input: the `changes` as they were at `position`.
    fn begin_commit(&mut self, changes: BTreeMap<Bytes, StagedChange>, position: u64, time_ms: u64) -> FrozenChanges {
        self.has_unsettled_commit = true;
        FrozenChanges { changes, moves: self.changes.moves.clone(), position, time_ms, sent: self.sent.clone() }
    }

    /// Drops the changes that were committed from `frozen`, and bases the remaining ones on the commit's `outcome`.
    /// Returns the dropped changes.
    pub(in crate::volume) fn settle(
        &mut self,
        frozen: FrozenChanges,
        outcome: &CommitOutcome,
    ) -> Vec<(Bytes, StagedChange)> {
        self.small_save = None;
        self.has_unsettled_commit = false;
        self.held_memory = 0;
        // Empty the set of changes, and insert those again that stay.
        let ChangeSet { by_key, base, mut moves, .. } = std::mem::take(&mut self.changes);
        moves.retain(|folder_move| folder_move.position >= frozen.position);
        self.changes = ChangeSet { base, moves, ..ChangeSet::default() };

        let mut committed_changes = Vec::new();
        for (key, mut change) in by_key {
            if outcome.held_keys.contains(&key) {
                self.held_memory += change.memory();
            } else if change.stays_staged_after(&frozen) {
                // What remains of the change now applies to the committed version.
                change.base_version = outcome.versions.get(&key).copied().unwrap_or(change.base_version);
                if change.unfinished.is_none() {
                    change.since_ms = change.since_ms.max(frozen.time_ms);
                }
            } else {
                committed_changes.push((key, change));
                continue;
            }
            // The vault now has the ranges that were uploaded, so the drafts no longer need them in the journal.
            for draft in change.draft.iter_mut().chain(&mut change.unfinished) {
                if let Some(stored_draft) = outcome.drafts.get(&draft.id) {
                    Arc::make_mut(draft).rebase(stored_draft.origin.clone(), frozen.position);
                }
            }
            self.changes.insert(key, change);
        }
        self.forget_sent_after_commit(&outcome.held_keys, &outcome.unpublished_record_keys);
        committed_changes
    }
}
