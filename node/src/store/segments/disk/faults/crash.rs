//! Decides what survives a power failure of the in-memory test disk: all that was synced, and a random part of the
//! rest.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::rngs::StdRng;

use super::{PendingChange, SECTOR, State, apply_name_change};

/// Cuts the power and restores it. All open handles become invalid.
pub(super) fn power_cycle(state: &mut State) {
    // Losing everything or nothing is as likely as each degree between.
    let survival_chance = [0.0, 1.0, 0.5, 0.1, 0.9][state.rng.random_range(0..5)];
    for contents in state.files.values_mut() {
        let mut changes = split_into_sectors(std::mem::take(&mut contents.pending));
        shuffle_partly(&mut changes, &mut state.rng);
        for change in changes {
            if state.rng.random_bool(survival_chance) {
                contents.make_durable(&change);
            }
        }
        contents.live = contents.durable.clone();
        contents.open_handles = 0;
    }

    let mut names = std::mem::take(&mut state.synced_names);
    for change in state.name_changes.drain(..) {
        if state.rng.random_bool(survival_chance) {
            apply_name_change(&mut names, change);
        }
    }
    state.names = names.clone();
    state.synced_names = names;
    let named: BTreeSet<u64> = state.names.values().copied().collect();
    state.files.retain(|number, _| named.contains(number));

    state.boot_count += 1;
    state.is_powered_off = false;
    state.power_cut_at_sync = None;
}

/// Splits each write into sectors, which survive or are lost independently.
fn split_into_sectors(changes: Vec<PendingChange>) -> Vec<PendingChange> {
    let mut split = Vec::new();
    for change in changes {
        match change {
            PendingChange::Write { offset, bytes } => {
                for (number, sector) in bytes.chunks(SECTOR).enumerate() {
                    split.push(PendingChange::Write { offset: offset + number * SECTOR, bytes: sector.to_vec() });
                }
            }
            PendingChange::Len(_) => split.push(change),
        }
    }
    split
}

/// Reorders some of the changes, so that an older write may overwrite a newer one.
fn shuffle_partly(changes: &mut [PendingChange], rng: &mut StdRng) {
    for last in (1..changes.len()).rev() {
        if rng.random_bool(0.5) {
            changes.swap(last, rng.random_range(0..=last));
        }
    }
}
