//! Prevents data loss when a mount has renamed (*moved*) a folder without committing that yet, and another device has
//! changed the folder meanwhile. It runs when the mount switches from its `old` to a `new` *base*, the committed state
//! of the vault below its changes.
//!
//! The other device's changes normally follow the move. There are two exceptions:
//!
//! - If that device has removed all files in the folder, they are kept, because a move counts as a change.
//! - If the folder was moved into a desktop's trash folder, that device's edits also stay under their old names,
//!   because emptying the trash would otherwise destroy them.
//!
//! Both are done by *pinning*: the file is added to the mount's uncommitted changes as it is, so that the next commit
//! stores it again. Nothing can be pinned if the old base is unknown or unreadable.
//!
//! A base's `tree` has the paths as the mount shows them, after the moves. `tree.stored` has those before the moves.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::comparison::{ComparedBase, Comparison};
use crate::file_group::FileGroup;
use crate::known_paths::is_in_trash;
use crate::session::{SessionError, State, is_loss};
use crate::vault::entry::EntryKind;
use crate::vault::merge::Conflict;
use crate::volume::Volume;
use crate::volume::redirects::MovedTree;
use crate::volume::staging::{FolderMove, StagedPut};

impl<'a> ComparedBase<'a> {
    /// Wraps `state` for a comparison. Moves that a commit in `state` already contains will not be applied again.
    pub(super) fn new(volume: &Volume, state: &'a State) -> Self {
        let moves_applied_until =
            volume.view().overlay.staging.as_ref().map_or(0, |staging| staging.first_move_missing_in(state));
        Self { state, tree: MovedTree::new(volume.session.reader(state)), moves_applied_until }
    }

    /// Applies the moves that come before the offset `position` in the log of changes, and have not been applied yet.
    pub(super) async fn apply_moves(&mut self, volume: &Volume, position: u64) -> Result<(), SessionError> {
        let moves: Vec<FolderMove> = {
            let view = volume.view();
            let unapplied_moves =
                view.overlay.staging.iter().flat_map(|staging| staging.moves_since(self.moves_applied_until));
            unapplied_moves.take_while(|folder_move| folder_move.position < position).cloned().collect()
        };
        self.moves_applied_until = self.moves_applied_until.max(position);
        if moves.is_empty() { Ok(()) } else { self.tree.apply(&volume.session, &moves).await }
    }

    /// Called on the old base. Returns the pins that restore a moved folder which the `new` base has emptied. For
    /// example, the old base has `a/x` and `a/y`, and the mount has moved `a/` to `b/`. If `new` lacks both, they are
    /// pinned at `b/x` and `b/y`. If `new` still has either, there are no pins.
    async fn pins_if_emptied(
        &self,
        new: &ComparedBase<'_>,
        source: &Bytes,
        target: &Bytes,
    ) -> Result<Vec<StagedPut>, SessionError> {
        let mut pins = Vec::new();
        let mut scan = self.tree.scan(target);
        loop {
            let item = match scan.next().await {
                Ok(Some(item)) if item.stored_key.starts_with(source) => item,
                // Another move has brought this entry into the folder.
                Ok(Some(_)) => continue,
                Ok(None) => return Ok(pins),
                // Continue after a lost part of the tree.
                Err(error) if is_loss(&error) && scan.skip_unreadable() => continue,
                Err(error) => return Err(error),
            };
            let is_in_new_base = new.tree.get(&item.key).await?.is_some();
            if !is_in_new_base {
                pins.push(self.staged_put_for(item.key, item.entry));
            } else if item.entry.kind != EntryKind::Dir {
                // A file survives in the new base, so the folder has not been emptied.
                return Ok(Vec::new());
            }
        }
    }
}

impl Comparison<'_> {
    /// Pins the contents of each moved folder from which another device has removed all files.
    pub(super) async fn pin_emptied_folders(&mut self) -> Result<(), SessionError> {
        let Some(old) = &self.old else { return Ok(()) };
        for (source, target) in old.tree.moved_folders() {
            let pins = old.pins_if_emptied(&self.new, source, target).await?;
            self.plan.pins_for_moved_folders.extend(pins);
        }
        Ok(())
    }

    /// Keeps another device's edits in a trashed folder under their old names, and reports them as conflicts.
    pub(super) async fn pin_edits_in_trashed_folders(&mut self) -> Result<(), SessionError> {
        let new = &self.new.tree;
        let Some(old) = &self.old else { return Ok(()) };
        let is_trashed = |source: &Bytes, target: &Bytes| is_in_trash(target) && !is_in_trash(source);
        if !new.moved_folders().iter().any(|(source, target)| is_trashed(source, target)) {
            return Ok(());
        }
        // Collect the edits by file group, so that a database stays with its journals. An ordinary file is a group of
        // one.
        let mut groups = BTreeSet::new();
        let mut differences = old.tree.stored.differences(&new.stored);
        while let Some(difference) = differences.next().await? {
            let is_added_or_edited = difference.right.is_some();
            if is_added_or_edited && is_trashed(&difference.key, &new.shown_key(&difference.key)) {
                groups.extend(FileGroup::of(&difference.key));
            }
        }
        for group in groups {
            for (key, entry) in new.stored.group_state(&group).await?.members {
                let draft = self.new.staged_put_for(new.shown_key(&key), entry).draft;
                // Stage the entry as a new file at its old path, in addition to the one that follows the move.
                let previous_version = None;
                self.plan.pins_for_moved_folders.push(StagedPut::new(key, previous_version, draft));
            }
            // The file in the trash counts as the original, and the pinned one at the old path as its conflict copy.
            let conflict = Conflict { path: new.shown_key(group.root()), copy: group.root().clone() };
            self.volume.notifier.report_conflict(conflict);
        }
        Ok(())
    }
}
