//! The oracle's model of one vault: which snapshots and files (*items*) were acknowledged, and must therefore survive.
//!
//! The guarantee holds while no more machines lose data than the vault's weakest stripe tolerates. A vault that has
//! exceeded this limit is *scarred*, and its items may be lost.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_engine::vault::commit::RootPointer;
use potluck_engine::vault::keys::VaultKeys;
use potluck_proto::id::{HeadId, StripeId};
use tokio::time::Instant;

use super::disks::{ObservedDisks, ObservedHead, ShardFilter};
use super::needs::{self, RequiredStripes, VaultItem};
use crate::life::script::SimDeviceRole;

/// What the vault guarantees for an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::life) enum ItemState {
    /// The item was acknowledged, and must be restorable.
    Guaranteed,
    /// The item was acknowledged, but the vault has since lost more machines than it tolerates. The item may be gone,
    /// but no verdict may hide that.
    MayBeLost,
    /// The item may or may not exist, for example because a command that removes it has failed.
    Uncertain,
    /// The item's removal was acknowledged.
    Removed,
}

/// One run of a backup, acknowledged or not.
pub(in crate::life) struct BackupAttempt {
    pub(in crate::life) role: SimDeviceRole,
    /// The sizes of the folder's files, by name.
    pub(in crate::life) files: BTreeMap<String, u64>,
    pub(in crate::life) id: Option<String>,
}

pub(in crate::life) struct ExpectedVault {
    keys: VaultKeys,
    /// Each item's state, and when it was acknowledged.
    pub(in crate::life) items: BTreeMap<VaultItem, (ItemState, Instant)>,
    pub(in crate::life) attempts: Vec<BackupAttempt>,
    /// All contents, by their size.
    pub(in crate::life) contents: BTreeMap<u64, Bytes>,
    /// The number of running commands that may remove items.
    pub(in crate::life) removing: usize,
    /// Whether more machines have lost data than the vault was guaranteed to survive.
    pub(in crate::life) has_exceeded_tolerance: bool,
    /// The number of machine losses that every item survives. `failed_machines` holds the machines that have lost data
    /// since the last call of `reset_failures`.
    failures_tolerated: usize,
    failed_machines: BTreeSet<usize>,
    needs: BTreeMap<HeadId, RequiredStripes>,
}

impl ExpectedVault {
    pub(in crate::life) fn new(keys: VaultKeys) -> Self {
        Self {
            keys,
            items: BTreeMap::new(),
            attempts: Vec::new(),
            contents: BTreeMap::new(),
            removing: 0,
            has_exceeded_tolerance: false,
            failures_tolerated: 0,
            failed_machines: BTreeSet::new(),
            needs: BTreeMap::new(),
        }
    }

    pub(in crate::life) fn state(&self, item: &VaultItem) -> Option<ItemState> {
        self.items.get(item).map(|(state, _)| *state)
    }

    pub(in crate::life) fn acknowledge(&mut self, item: VaultItem) {
        self.items.insert(
            item,
            (if self.has_exceeded_tolerance { ItemState::MayBeLost } else { ItemState::Guaranteed }, Instant::now()),
        );
    }

    /// Changes the state of an item that was acknowledged and not removed.
    pub(in crate::life) fn set(&mut self, item: &VaultItem, state: ItemState) {
        if let Some((old, _)) = self.items.get_mut(item).filter(|(old, _)| *old != ItemState::Removed) {
            *old = state;
        }
    }

    pub(in crate::life) fn items_in(&self, state: ItemState) -> Vec<VaultItem> {
        self.items.iter().filter(|(_, (has, _))| *has == state).map(|(item, _)| item.clone()).collect()
    }

    /// Computes the stripes that each new head needs.
    pub(super) fn walk_new_heads(&mut self, disks: &ObservedDisks) {
        for (id, head) in disks.heads.iter().filter(|(_, head)| head.signed.vault() == self.keys.vault()) {
            if !self.needs.contains_key(id) {
                self.needs.extend(needs::required_stripes(disks, &self.keys, &head.signed).map(|needs| (*id, needs)));
            }
        }
    }

    /// Returns the alternative sets of stripes from which `item` can be read: one for each head that contains it and
    /// that a replica has held since `from`.
    pub(super) fn stripe_sets<'a>(
        &'a self,
        disks: &ObservedDisks,
        item: &VaultItem,
        from: Instant,
    ) -> Vec<&'a BTreeSet<StripeId>> {
        let held = self.needs.iter().filter(|(id, _)| disks.heads.get(id).is_some_and(|head| head.last_seen >= from));
        held.filter_map(|(_, needs)| needs.get(item)).collect()
    }

    /// Returns the items acknowledged up to `by` that a verdict must cover. An item is left out if an excessive loss,
    /// or a revert of all running machines, has erased every trace of it from them, because no node can then detect its
    /// absence.
    pub(super) fn items_verdict_covers<'a>(
        &'a self,
        disks: &'a ObservedDisks,
        by: Instant,
    ) -> impl Iterator<Item = &'a VaultItem> {
        // A head can return from a leaving node, or survive by moving between two reverts, without the list of its
        // stripes.
        let is_undone = |at| self.has_exceeded_tolerance && disks.forgotten.iter().any(|time| time.contains(at));
        let is_served = move |id| {
            disks.heads.get(id).is_some_and(|head: &ObservedHead| head.is_served && !is_undone(&head.first_seen))
        };
        let may_be_unknown =
            move |at| self.has_exceeded_tolerance || disks.forgotten_by_running.iter().any(|time| time.contains(at));
        let is_known = move |(item, (_, at)): &(&VaultItem, &'a (ItemState, Instant))| {
            !may_be_unknown(at) || self.needs.iter().any(|(id, needs)| is_served(id) && needs.contains_key(*item))
        };
        let counts = move |(state, at): &(ItemState, Instant)| {
            matches!(state, ItemState::Guaranteed | ItemState::MayBeLost) && *at <= by
        };
        let items = self.items.iter().filter(move |(_, it)| self.removing == 0 && counts(it) && !is_undone(&it.1));
        items.filter(is_known).map(|(item, _)| item)
    }

    /// Returns every stripe that any head has ever needed.
    pub(super) fn ever_needed(&self) -> impl Iterator<Item = &StripeId> {
        self.needs.values().flat_map(BTreeMap::values).flatten()
    }

    /// Returns the failures that the weakest stripe of any item that is not removed tolerates, over all current heads.
    fn weakest(&self, disks: &ObservedDisks) -> Option<i64> {
        let kept = self.items.iter().filter(|(_, (state, _))| *state != ItemState::Removed);
        let stripes: BTreeSet<_> =
            kept.flat_map(|(item, _)| self.stripe_sets(disks, item, Instant::now())).flatten().collect();
        stripes
            .into_iter()
            .map(|id| disks.stripes.get(id).map_or(-1, |stripe| stripe.failures_tolerated(ShardFilter::Kept)))
            .min()
    }

    /// Lowers the guarantee to that of the weakest item. Call this after each command, whose commit may be the new
    /// weakest.
    pub(super) fn update_tolerance(&mut self, disks: &ObservedDisks) {
        self.failures_tolerated = self.failures_tolerated.min(self.weakest(disks).unwrap_or(0).max(0) as usize);
        self.withdraw_guarantee_if_exceeded();
    }

    /// Resets the count of failures and recomputes the guarantee. Call this when all machines have been up long enough
    /// for the head replicas and repair to detect every loss.
    pub(super) fn reset_failures(&mut self, disks: &ObservedDisks) {
        self.failed_machines.clear();
        let weakest = self.weakest(disks).or_else(|| self.weakest_commit(disks));
        self.failures_tolerated = weakest.map_or(usize::MAX, |spare| spare.max(0) as usize);
    }

    /// Returns the failures that the weakest commit of the current heads tolerates. Even an empty vault needs its
    /// commit.
    fn weakest_commit(&self, disks: &ObservedDisks) -> Option<i64> {
        let heads =
            self.needs.keys().filter_map(|id| disks.heads.get(id)).filter(|head| head.last_seen >= Instant::now());
        let roots = heads.filter_map(|head| RootPointer::decrypt(&self.keys, &head.signed.root).ok());
        roots
            .filter_map(|root| Some(disks.stripes.get(&root.pointer.stripe)?.failures_tolerated(ShardFilter::Kept)))
            .min()
    }

    /// Records that a machine has permanently lost some data.
    pub(super) fn record_data_loss(&mut self, machine: usize) {
        self.failed_machines.insert(machine);
        self.withdraw_guarantee_if_exceeded();
    }

    /// Withdraws the guarantee from all items if more machines have lost data than the vault tolerates.
    fn withdraw_guarantee_if_exceeded(&mut self) {
        if self.failed_machines.len() > self.failures_tolerated {
            self.has_exceeded_tolerance = true;
            self.items_in(ItemState::Guaranteed).iter().for_each(|item| self.set(item, ItemState::MayBeLost));
        }
    }
}
