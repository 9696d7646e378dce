//! What a mount must stage or retain before its base changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::file_group::FileGroup;
use crate::volume::staging::{FolderMove, Put, Staging};
use crate::volume::view::View;

#[derive(Default)]
pub(in crate::volume) struct RebasePlan {
    /// The groups that another writer has changed, each with its pins.
    pub(super) pins: BTreeMap<FileGroup, Vec<Put>>,
    /// The groups that cannot be compared.
    pub(super) uncertain: BTreeSet<FileGroup>,
    /// Entries that a staged move would lose on the new base.
    pub(super) rescued: Vec<Put>,
    /// The keys are as they were before the moves from this position of the journal on.
    pub(super) position: u64,
}

impl RebasePlan {
    pub(super) fn is_empty(&self) -> bool {
        self.pins.is_empty() && self.uncertain.is_empty() && self.rescued.is_empty()
    }

    /// Applies the moves that programs have staged since the plan was made.
    pub(super) fn follow_moves(&mut self, staging: &Staging) {
        if !self.is_empty() {
            staging.moves_since(self.position).iter().for_each(|step| self.follow(step));
        }
        self.position = staging.position();
    }

    fn follow(&mut self, step: &FolderMove) {
        for put in self.pins.values_mut().flatten().chain(&mut self.rescued) {
            put.key = step.follow(put.key.clone());
        }
        let pins = std::mem::take(&mut self.pins);
        self.pins = pins.into_iter().map(|(group, pins)| (step.follow_group(&group), pins)).collect();
        self.uncertain = self.uncertain.iter().map(|group| step.follow_group(group)).collect();
    }

    pub(in crate::volume) fn apply(mut self, view: &mut View, now_ms: u64) -> io::Result<()> {
        let Some(staging) = &view.staging else { return Ok(()) };
        self.follow_moves(staging);
        let mut staged = BTreeMap::new();
        for (group, pins) in self.pins {
            if !group.members_in(view.changes()).is_empty() {
                staged.extend(pins.into_iter().map(|pin| (pin.key.clone(), pin)));
            } else if view.is_open_group(&group) {
                for pin in pins {
                    view.retain(pin);
                }
            }
        }
        staged.extend(self.rescued.into_iter().map(|put| (put.key.clone(), put)));
        staged.retain(|key, _| !view.changes().contains_key(key));
        view.pin(staged.into_values().collect(), now_ms)?;
        let Some(staging) = &mut view.staging else { return Ok(()) };
        self.uncertain.iter().try_for_each(|group| staging.force_conflict(group))
    }
}
