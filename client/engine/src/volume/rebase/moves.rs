//! The part of a rebase that carries a mount's uncommitted folder *moves* (renames) over to a new *base*, the committed
//! state of the vault below the mount's changes.
//!
//! Another device's changes in a moved folder follow the move, with two exceptions that prevent data loss. If that
//! device has removed all files in the folder, they are kept, because a move counts as a change. If the folder was
//! moved into a desktop trash folder, the other device's edits also stay under their old names.
//!
//! Both are done by *pinning*: the file is staged unchanged, so that the next commit stores it again. A *position* is
//! an offset in the log of staged changes. A *stored* key is a path before the moves, and a *shown* key the path after
//! them.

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
        let moved_until =
            volume.view().overlay.staging.as_ref().map_or(0, |staging| staging.first_move_missing_in(state));
        Self { state, tree: MovedTree::new(volume.session.reader(state)), moved_until }
    }

    /// Applies the staged moves that come before a journal position.
    pub(super) async fn apply_moves(&mut self, volume: &Volume, position: u64) -> Result<(), SessionError> {
        let moves: Vec<FolderMove> = {
            let view = volume.view();
            let later = view.overlay.staging.iter().flat_map(|staging| staging.moves_since(self.moved_until));
            later.take_while(|folder_move| folder_move.position < position).cloned().collect()
        };
        self.moved_until = self.moved_until.max(position);
        if moves.is_empty() { Ok(()) } else { self.tree.apply(&volume.session, &moves).await }
    }
}

impl Comparison<'_> {
    /// Pins the contents of each moved folder from which another device has removed all files.
    pub(super) async fn rescue_removed_folders(&mut self) -> Result<(), SessionError> {
        let Some(old) = &self.old else { return Ok(()) };
        for (source, target) in old.tree.moved_folders() {
            let mut pins = Vec::new();
            let mut scan = old.tree.scan(target);
            // Collect the entries that the new base lacks. If any file remains there, the folder needs no rescue.
            let is_gone = loop {
                let found = match scan.next().await {
                    Ok(Some(found)) if found.stored_key.starts_with(source) => found,
                    Ok(Some(_)) => continue,
                    Ok(None) => break true,
                    Err(error) if is_loss(&error) && scan.skip() => continue,
                    Err(error) => return Err(error),
                };
                let remains = self.new.tree.get(&found.key).await?.is_some();
                if remains && found.entry.kind != EntryKind::Dir {
                    break false;
                }
                if !remains {
                    pins.push(old.pin(found.key, found.entry));
                }
            };
            if is_gone {
                self.plan.rescued.extend(pins);
            }
        }
        Ok(())
    }

    /// Keeps another device's edits in a trashed folder under their old names, and reports them as conflicts.
    pub(super) async fn rescue_from_trash(&mut self) -> Result<(), SessionError> {
        let new = &self.new.tree;
        let Some(old) = &self.old else { return Ok(()) };
        let is_trashed = |source: &Bytes, target: &Bytes| is_in_trash(target) && !is_in_trash(source);
        if !new.moved_folders().iter().any(|(source, target)| is_trashed(source, target)) {
            return Ok(());
        }
        let mut groups = BTreeSet::new();
        let mut differences = old.tree.stored.differences(&new.stored);
        while let Some(difference) = differences.next().await? {
            if difference.right.is_some() && is_trashed(&difference.key, &new.shown_key(&difference.key)) {
                groups.extend(FileGroup::of(&difference.key));
            }
        }
        for group in groups {
            for (key, entry) in new.stored.group_state(&group).await?.members {
                let pin = self.new.pin(new.shown_key(&key), entry);
                // Stage the entry at its old path, in addition to the copy that follows the move.
                self.plan.rescued.push(StagedPut::new(key, None, pin.draft));
            }
            self.volume
                .notifier
                .report_conflict(Conflict { path: new.shown_key(group.root()), copy: group.root().clone() });
        }
        Ok(())
    }
}
