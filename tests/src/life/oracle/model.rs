//! What a vault's devices were told, and what the vault therefore owes them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_engine::vault::commit::RootPointer;
use potluck_engine::vault::keys::VaultKeys;
use potluck_proto::id::{HeadId, StripeId};
use tokio::time::Instant;

use super::disks::{Count, Disks, Head};
use super::needs::{self, Item, Needs};
use crate::life::script::Role;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::life) enum State {
    /// It was acknowledged, and must come back.
    Owed,
    /// It was acknowledged, and then more machines lost data than it was promised to survive. It may be gone, but no
    /// verdict may hide that.
    Forfeit,
    /// A command that may have removed it did not say whether it has.
    Doubtful,
    /// Its removal was acknowledged.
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
    /// Running commands that may remove items.
    pub(in crate::life) removing: usize,
    /// It has lost more than it was promised to survive, and has not come back whole since.
    pub(in crate::life) is_scarred: bool,
    /// The losses that all items survive, and the machines that have lost data since the vault was last healed.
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

    /// Walks the heads that are new.
    pub(super) fn follow(&mut self, disks: &Disks) {
        for (id, head) in disks.heads.iter().filter(|(_, head)| head.signed.vault() == self.keys.vault()) {
            if !self.needs.contains_key(id) {
                self.needs.extend(needs::of(disks, &self.keys, &head.signed).map(|needs| (*id, needs)));
            }
        }
    }

    /// Each way to read an item: the stripes that it needs by each head that a replica has held since `from`.
    pub(super) fn ways<'a>(&'a self, disks: &Disks, item: &Item, from: Instant) -> Vec<&'a BTreeSet<StripeId>> {
        let held = self.needs.iter().filter(|(id, _)| disks.heads.get(id).is_some_and(|head| head.seen >= from));
        held.filter_map(|(_, needs)| needs.get(item)).collect()
    }

    /// The items that a verdict answers for, if they were acknowledged by then. A loss beyond the promise, or older
    /// images of all that run, may have erased an item from every running machine. Then none of them can miss it.
    pub(super) fn wanted<'a>(&'a self, disks: &'a Disks, by: Instant) -> impl Iterator<Item = &'a Item> {
        // A head may come back from a leaving node, or pass between two returns to images, without the list of its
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

    /// Every stripe that any head has ever needed.
    pub(super) fn ever_needed(&self) -> impl Iterator<Item = &StripeId> {
        self.needs.values().flat_map(BTreeMap::values).flatten()
    }

    /// The spare machines of the weakest item that is kept, by the worst of the present heads.
    fn weakest(&self, disks: &Disks) -> Option<i64> {
        let kept = self.items.iter().filter(|(_, (state, _))| *state != State::Removed);
        let stripes: BTreeSet<_> =
            kept.flat_map(|(item, _)| self.ways(disks, item, Instant::now())).flatten().collect();
        stripes.into_iter().map(|id| disks.stripes.get(id).map_or(-1, |stripe| stripe.spare(Count::Kept))).min()
    }

    /// Call after each command: its commit may be weaker than all before it.
    pub(super) fn weigh(&mut self, disks: &Disks) {
        self.bears = self.bears.min(self.weakest(disks).unwrap_or(0).max(0) as usize);
        self.excuse();
    }

    /// Call when all machines have been up for a while, so that replicas and repair have heard of all losses.
    pub(super) fn heal(&mut self, disks: &Disks) {
        self.struck.clear();
        let weakest = self.weakest(disks).or_else(|| self.weakest_commit(disks));
        self.bears = weakest.map_or(usize::MAX, |spare| spare.max(0) as usize);
    }

    /// The spare machines of the present heads' weakest commit. A vault without items needs that too.
    fn weakest_commit(&self, disks: &Disks) -> Option<i64> {
        let heads = self.needs.keys().filter_map(|id| disks.heads.get(id)).filter(|head| head.seen >= Instant::now());
        let roots = heads.filter_map(|head| RootPointer::open(&self.keys, &head.signed.root).ok());
        roots.filter_map(|root| Some(disks.stripes.get(&root.pointer.stripe)?.spare(Count::Kept))).min()
    }

    /// A machine has lost some data for good.
    pub(super) fn strike(&mut self, machine: usize) {
        self.struck.insert(machine);
        self.excuse();
    }

    fn excuse(&mut self) {
        if self.struck.len() > self.bears {
            self.is_scarred = true;
            self.those(State::Owed).iter().for_each(|item| self.set(item, State::Forfeit));
        }
    }
}
