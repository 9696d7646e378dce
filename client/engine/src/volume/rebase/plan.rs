//! The result of comparing two *bases*, the committed states of the vault below a mount's uncommitted changes. It lists
//! the entries that the mount must preserve before it switches to the new base.
//!
//! A *file group* is a set of files that are only valid together, such as a database and its journals. If another
//! device commits a new journal, the switch would put it beside this mount's version of the database. So each file of
//! the group gets a *pin*, which preserves it as the mount has shown it. A pin is either *staged*, and so goes into the
//! next commit, or only *retained* in memory. A *key* is a path in the vault.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::file_group::FileGroup;
use crate::volume::staging::{FolderMove, StagedPut, Staging};
use crate::volume::view::View;

/// What a mount must preserve when it switches bases.
#[derive(Default)]
pub(in crate::volume) struct RebasePlan {
    /// The groups that another device has changed, each with the pins that preserve this mount's version.
    pub(super) pins: BTreeMap<FileGroup, Vec<StagedPut>>,
    /// The groups that could not be compared. The commit treats them as conflicts.
    pub(super) uncertain_groups: BTreeSet<FileGroup>,
    /// Pins for files that the mount's rename of a folder would lose, for example because another device has deleted
    /// the folder under its old name. They are always staged.
    pub(super) pins_for_moved_folders: Vec<StagedPut>,
    /// The keys in this plan reflect all folder renames before this offset in the log of staged changes.
    pub(super) position: u64,
}

impl RebasePlan {
    pub(super) fn is_empty(&self) -> bool {
        self.pins.is_empty() && self.uncertain_groups.is_empty() && self.pins_for_moved_folders.is_empty()
    }

    /// Updates the keys for the folder moves that have been staged since the plan was made.
    pub(super) fn follow_moves(&mut self, staging: &Staging) {
        if !self.is_empty() {
            for folder_move in staging.moves_since(self.position) {
                self.follow_move(folder_move);
            }
        }
        self.position = staging.position();
    }

    fn follow_move(&mut self, folder_move: &FolderMove) {
        for pin in self.pins.values_mut().flatten().chain(&mut self.pins_for_moved_folders) {
            pin.key = folder_move.moved_key(pin.key.clone());
        }
        let pins = std::mem::take(&mut self.pins);
        self.pins = pins.into_iter().map(|(group, pins)| (folder_move.moved_group(&group), pins)).collect();
        self.uncertain_groups = self.uncertain_groups.iter().map(|group| folder_move.moved_group(group)).collect();
    }

    /// Carries the plan out.
    ///
    /// A group's pins are staged if the group has staged changes, retained if it is an open database, and otherwise
    /// dropped, since the mount no longer uses the group. The `pins_for_moved_folders` are staged, and the uncertain
    /// groups are marked as conflicts.
    pub(in crate::volume) fn apply(mut self, view: &mut View, now_ms: u64) -> io::Result<()> {
        let Some(staging) = &view.overlay.staging else { return Ok(()) };
        self.follow_moves(staging);
        let mut pins_to_stage = BTreeMap::new();
        for (group, pins) in self.pins {
            let has_staged_changes = !group.members_in(view.overlay.changes()).is_empty();
            if has_staged_changes {
                pins_to_stage.extend(pins.into_iter().map(|pin| (pin.key.clone(), pin)));
            } else if view.is_open_group(&group) {
                for pin in pins {
                    view.overlay.retain_in_memory(pin);
                }
            }
        }
        pins_to_stage.extend(self.pins_for_moved_folders.into_iter().map(|pin| (pin.key.clone(), pin)));
        // A pin must not overwrite a change that is staged already.
        pins_to_stage.retain(|key, _| !view.overlay.changes().contains_key(key));
        view.overlay.stage_pins(pins_to_stage.into_values().collect(), now_ms)?;

        let Some(staging) = &mut view.overlay.staging else { return Ok(()) };
        self.uncertain_groups.iter().try_for_each(|group| staging.force_conflict(group))
    }
}
