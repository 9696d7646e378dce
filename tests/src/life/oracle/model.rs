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

use super::disks::{Count, Disks, Head};
use super::needs::{self, Item, Needs};
use crate::life::script::Role;

/// What the vault guarantees for an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::life) enum State {
    /// The item was acknowledged, and must be restorable.
    Owed,
    /// The item was acknowledged, but the vault has since lost more machines than it tolerates. The item may be gone,
    /// but no verdict may hide that.
    Forfeit,
    /// The item may or may not exist, for example because a command that removes it has failed.
    Doubtful,
    /// The item's removal was acknowledged.
    Removed,
}

/// One run of a backup, acknowledged or not.
pub(in crate::life) struct Attempt {
    pub(in crate::life) role: Role,
    /// The sizes of the folder's files, by name.
    pub(in crate::life) files: BTreeMap<String, u64>,
    pub(in crate::life) id: Option<String>,
}

pub(in crate::life) struct Vault {
    keys: VaultKeys,
    /// Each item's state, and when it was acknowledged.
    pub(in crate::life) items: BTreeMap<Item, (State, Instant)>,
    pub(in crate::life) attempts: Vec<Attempt>,
    /// All contents, by their size.
    pub(in crate::life) contents: BTreeMap<u64, Bytes>,
    /// The number of running commands that may remove items.
    pub(in crate::life) removing: usize,
    /// Whether more machines have lost data than the vault was guaranteed to survive.
    pub(in crate::life) is_scarred: bool,
    /// The number of machine losses that every item survives. `struck` holds the machines that have lost data since the
    /// last call of `heal`.
    bears: usize,
    struck: BTreeSet<usize>,
    needs: BTreeMap<HeadId, Needs>,
}

impl Vault {
    pub(in crate::life) fn new(keys: VaultKeys) -> Self {
        Self {
            keys,
            items: BTreeMap::new(),
            attempts: Vec::new(),
            contents: BTreeMap::new(),
            removing: 0,
            is_scarred: false,
            bears: 0,
            struck: BTreeSet::new(),
            needs: BTreeMap::new(),
        }
    }

    pub(in crate::life) fn state(&self, item: &Item) -> Option<State> {
        self.items.get(item).map(|(state, _)| *state)
    }

    pub(in crate::life) fn acknowledge(&mut self, item: Item) {
        self.items.insert(item, (if self.is_scarred { State::Forfeit } else { State::Owed }, Instant::now()));
    }

    /// Changes the state of an item that was acknowledged and not removed.
    pub(in crate::life) fn set(&mut self, item: &Item, state: State) {
        if let Some((old, _)) = self.items.get_mut(item).filter(|(old, _)| *old != State::Removed) {
            *old = state;
        }
    }

    pub(in crate::life) fn those(&self, state: State) -> Vec<Item> {
        self.items.iter().filter(|(_, (has, _))| *has == state).map(|(item, _)| item.clone()).collect()
    }

    /// Computes the stripes that each new head needs.
    pub(super) fn follow(&mut self, disks: &Disks) {
        for (id, head) in disks.heads.iter().filter(|(_, head)| head.signed.vault() == self.keys.vault()) {
            if !self.needs.contains_key(id) {
                self.needs.extend(needs::of(disks, &self.keys, &head.signed).map(|needs| (*id, needs)));
            }
        }
    }

    /// Returns the alternative sets of stripes from which `item` can be read: one for each head that contains it and
    /// that a replica has held since `from`.
    pub(super) fn ways<'a>(&'a self, disks: &Disks, item: &Item, from: Instant) -> Vec<&'a BTreeSet<StripeId>> {
        let held = self.needs.iter().filter(|(id, _)| disks.heads.get(id).is_some_and(|head| head.seen >= from));
        held.filter_map(|(_, needs)| needs.get(item)).collect()
    }

    /// Returns the items acknowledged up to `by` that a verdict must cover. An item is left out if an excessive loss,
    /// or a revert of all running machines, has erased every trace of it from them, because no node can then detect its
    /// absence.
    pub(super) fn wanted<'a>(&'a self, disks: &'a Disks, by: Instant) -> impl Iterator<Item = &'a Item> {
        // A head can return from a leaving node, or survive by moving between two reverts, without the list of its
        // stripes.
        let is_undone = |at| self.is_scarred && disks.forgotten.iter().any(|time| time.contains(at));
        let is_served =
            move |id| disks.heads.get(id).is_some_and(|head: &Head| head.is_served && !is_undone(&head.born));
        let may_be_unknown =
            move |at| self.is_scarred || disks.forgotten_by_running.iter().any(|time| time.contains(at));
        let is_known = move |(item, (_, at)): &(&Item, &'a (State, Instant))| {
            !may_be_unknown(at) || self.needs.iter().any(|(id, needs)| is_served(id) && needs.contains_key(*item))
        };
        let counts = move |(state, at): &(State, Instant)| matches!(state, State::Owed | State::Forfeit) && *at <= by;
        let items = self.items.iter().filter(move |(_, it)| self.removing == 0 && counts(it) && !is_undone(&it.1));
        items.filter(is_known).map(|(item, _)| item)
    }

    /// Returns every stripe that any head has ever needed.
    pub(super) fn ever_needed(&self) -> impl Iterator<Item = &StripeId> {
        self.needs.values().flat_map(BTreeMap::values).flatten()
    }

    /// Returns the failures that the weakest stripe of any item that is not removed tolerates, over all current heads.
    fn weakest(&self, disks: &Disks) -> Option<i64> {
        let kept = self.items.iter().filter(|(_, (state, _))| *state != State::Removed);
        let stripes: BTreeSet<_> =
            kept.flat_map(|(item, _)| self.ways(disks, item, Instant::now())).flatten().collect();
        stripes.into_iter().map(|id| disks.stripes.get(id).map_or(-1, |stripe| stripe.spare(Count::Kept))).min()
    }

    /// Lowers the guarantee to that of the weakest item. Call this after each command, whose commit may be the new
    /// weakest.
    pub(super) fn weigh(&mut self, disks: &Disks) {
        self.bears = self.bears.min(self.weakest(disks).unwrap_or(0).max(0) as usize);
        self.excuse();
    }

    /// Resets the count of failures and recomputes the guarantee. Call this when all machines have been up long enough
    /// for the head replicas and repair to detect every loss.
    pub(super) fn heal(&mut self, disks: &Disks) {
        self.struck.clear();
        let weakest = self.weakest(disks).or_else(|| self.weakest_commit(disks));
        self.bears = weakest.map_or(usize::MAX, |spare| spare.max(0) as usize);
    }

    /// Returns the failures that the weakest commit of the current heads tolerates. Even an empty vault needs its
    /// commit.
    fn weakest_commit(&self, disks: &Disks) -> Option<i64> {
        let heads = self.needs.keys().filter_map(|id| disks.heads.get(id)).filter(|head| head.seen >= Instant::now());
        let roots = heads.filter_map(|head| RootPointer::open(&self.keys, &head.signed.root).ok());
        roots.filter_map(|root| Some(disks.stripes.get(&root.pointer.stripe)?.spare(Count::Kept))).min()
    }

    /// Records that a machine has permanently lost some data.
    pub(super) fn strike(&mut self, machine: usize) {
        self.struck.insert(machine);
        self.excuse();
    }

    /// Withdraws the guarantee from all items if more machines have lost data than the vault tolerates.
    fn excuse(&mut self) {
        if self.struck.len() > self.bears {
            self.is_scarred = true;
            self.those(State::Owed).iter().for_each(|item| self.set(item, State::Forfeit));
        }
    }
}
