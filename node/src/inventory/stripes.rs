//! A compact table of one vault's stripes and their holders, with 28 bytes for each stripe.
//!
//! In a small cluster, nearly all stripes have one of a few sets of holders. So the holders are interned: a row only
//! points to its *class*. A summary of the vault then reads the classes, and not the rows.
//!
//! Stripes with the same holders differ in which holder has which shard. So a class numbers its shards from 0 up, and
//! each row packs the real indices. A stripe is *listed* if its upload is known to have been acknowledged.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use potluck_proto::id::{ID_LEN, StripeId};
use potluck_proto::stripe::Scheme;
use smallvec::SmallVec;

use crate::store::segments::pages::{self, Pages};

/// The first eight bytes of a stripe's id. Live sets identify stripes in the same way.
pub(crate) type Prefix = u64;

/// A row can pack the shard indices of a stripe with at most this many shards, in four bits each.
const MAX_PACKED_SHARDS: u8 = 16;

pub(crate) fn prefix(stripe: &StripeId) -> Prefix {
    stripe.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Returns the lowest id with this prefix.
pub(crate) fn lowest(prefix: Prefix) -> StripeId {
    let mut id = [0; ID_LEN];
    id[..8].copy_from_slice(&prefix.to_be_bytes());
    StripeId(id)
}

/// Whether the vault needs a stripe.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum ListState {
    /// Its put was acknowledged.
    Listed,
    /// Only its holders have reported it.
    #[default]
    Unlisted,
    /// A live set omits it.
    Dropped,
}

/// A live shard on the node with this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Shard {
    pub(crate) node: u16,
    pub(crate) index: u8,
}

/// The properties that many stripes share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct StripeClass {
    pub(crate) need: ListState,
    /// `None` until a holder has reported the stripe.
    pub(crate) scheme: Option<Scheme>,
    /// It has lost a shard since it last had n holders. Otherwise a missing shard may be on a node that has yet to
    /// report.
    pub(crate) has_lost: bool,
    /// Sorted. In a stored class, the indices may be renumbered: only their equality has a meaning there.
    pub(crate) shards: SmallVec<[Shard; 16]>,
}

/// One stripe's row, unpacked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StripeRow {
    pub(crate) class: StripeClass,
    /// Bytes of its data; 0 if that is not known.
    pub(crate) bytes: u32,
    /// The stripe is needed until a live set with a higher number than this omits it.
    pub(crate) live_set: u32,
}

#[derive(Clone, Copy)]
#[repr(C, packed(4))]
struct Row {
    prefix: Prefix,
    /// The real index for each of the class's renumbered ones, in four bits.
    indices: u64,
    bytes: u32,
    live_set: u32,
    class: u32,
}

impl pages::Row for Row {
    type Key = Prefix;

    fn key(&self) -> Prefix {
        self.prefix
    }
}

/// An interned class, with the number and the bytes of its rows. A slot without rows is free.
struct Slot {
    class: Arc<StripeClass>,
    stripes: usize,
    bytes: u64,
}

/// The table of one vault.
#[derive(Default)]
pub(crate) struct StripeTable {
    rows: Pages<Row>,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// The slot of each class.
    numbers: HashMap<Arc<StripeClass>, u32>,
    /// For each node, the number of classes that have it as a holder.
    holders: BTreeMap<u16, usize>,
    len: usize,
    version: u64,
    /// The number of rows that rest on one party's claim: listed rows without a holder under `None`, and unlisted ones
    /// under their only holder.
    unproven: BTreeMap<Option<u16>, usize>,
}

impl StripeClass {
    /// Returns whether a row keeps the indices. Otherwise they stay in the class.
    fn is_packed(&self) -> bool {
        self.scheme.is_some_and(|scheme| scheme.n() <= MAX_PACKED_SHARDS.into())
    }

    /// The different holders.
    pub(crate) fn holders(&self) -> impl Iterator<Item = u16> {
        self.shards.chunk_by(|one, other| one.node == other.node).map(|same| same[0].node)
    }

    /// Returns whether such a stripe has enough holders for its writer to have considered the upload successful.
    pub(crate) fn is_placed(&self) -> bool {
        self.scheme.is_some_and(|scheme| self.holders().count() >= scheme.degraded_minimum())
    }

    /// Returns the key in `StripeTable::unproven` under which such a row counts, if it rests on one party's claim.
    fn sole_claimant(&self) -> Option<Option<u16>> {
        let first = self.shards.first().map(|it| it.node);
        let last = self.shards.last().map(|it| it.node);
        // Either no holder and listed, or exactly one holder and not listed.
        (first == last && first.is_none() == (self.need == ListState::Listed)).then_some(first)
    }
}

impl StripeTable {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Changes with every change of a stripe.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// The nodes that hold some shard.
    pub(crate) fn holders(&self) -> impl Iterator<Item = u16> {
        self.holders.iter().filter(|(_, classes)| **classes > 0).map(|(node, _)| *node)
    }

    /// Returns how many rows rest on the claim of this holder alone, or for `None` on that of a writer or a replica.
    pub(crate) fn unproven(&self, claimant: Option<u16>) -> usize {
        self.unproven.get(&claimant).copied().unwrap_or(0)
    }

    pub(crate) fn get(&self, prefix: Prefix) -> Option<StripeRow> {
        self.rows.get(&prefix).map(|row| self.unpack(row))
    }

    pub(crate) fn need(&self, prefix: Prefix) -> Option<ListState> {
        self.rows.get(&prefix).map(|row| self.class(row).need)
    }

    /// The stripes from this prefix on, in order.
    pub(crate) fn from(&self, first: Prefix) -> impl Iterator<Item = (Prefix, StripeRow)> {
        self.rows.from(Bound::Included(first)).map(|row| (row.prefix, self.unpack(row)))
    }

    /// Calls `each` with the scheme and index of every shard that a node holds in a range.
    pub(crate) fn held_by(&self, node: u16, (first, last): (Prefix, Prefix), each: &mut dyn FnMut(Prefix, Scheme, u8)) {
        for row in self.rows.from(Bound::Included(first)) {
            if row.prefix > last {
                return;
            }
            let class = self.class(row);
            for shard in class.shards.as_slice() {
                if shard.node == node
                    && let Some(scheme) = class.scheme
                {
                    each(row.prefix, scheme, index_in(row, class, *shard));
                }
            }
        }
    }

    /// Each class, with the number and the bytes of its stripes.
    pub(crate) fn classes(&self) -> impl Iterator<Item = (&StripeClass, usize, u64)> {
        self.slots.iter().filter(|slot| slot.stripes > 0).map(|slot| (&*slot.class, slot.stripes, slot.bytes))
    }

    /// Replaces a stripe's row. A stripe that is neither listed nor held is removed.
    pub(crate) fn set(&mut self, prefix: Prefix, StripeRow { mut class, bytes, live_set }: StripeRow) {
        let n = class.scheme.map_or(0, Scheme::n);
        class.shards.retain(|shard| usize::from(shard.index) < n);
        let before = if class.shards.is_empty() && class.need != ListState::Listed {
            self.rows.remove(&prefix)
        } else {
            class.shards.sort_unstable();
            class.shards.dedup();
            class.has_lost &= class.holders().count() < n;
            let indices = renumber(&mut class);
            let class = self.add_to_class(class, bytes);
            self.rows.insert(Row { prefix, indices, bytes, live_set, class })
        };
        if let Some(row) = &before {
            self.remove_from_class(row);
        }
        self.version += 1;
    }

    fn class(&self, row: &Row) -> &StripeClass {
        &self.slots[row.class as usize].class
    }

    fn unpack(&self, row: &Row) -> StripeRow {
        let stored = self.class(row);
        let mut class = StripeClass { shards: SmallVec::from_slice(&stored.shards), ..*stored };
        class.shards.iter_mut().for_each(|shard| shard.index = index_in(row, stored, *shard));
        StripeRow { class, bytes: row.bytes, live_set: row.live_set }
    }

    /// Counts a new row in its class, and returns the number of the class's slot.
    fn add_to_class(&mut self, class: StripeClass, bytes: u32) -> u32 {
        if let Some(claimant) = class.sole_claimant() {
            *self.unproven.entry(claimant).or_default() += 1;
        }
        let number = self.numbers.get(&class).copied().unwrap_or_else(|| {
            class.holders().for_each(|node| *self.holders.entry(node).or_default() += 1);
            let slot = Slot { class: Arc::new(class), stripes: 0, bytes: 0 };
            let number = self.free.pop().unwrap_or(self.slots.len() as u32);
            self.numbers.insert(slot.class.clone(), number);
            match self.slots.get_mut(number as usize) {
                Some(free) => *free = slot,
                None => self.slots.push(slot),
            }
            number
        });
        let slot = &mut self.slots[number as usize];
        slot.stripes += 1;
        slot.bytes += u64::from(bytes);
        self.len += 1;
        number
    }

    fn remove_from_class(&mut self, row: &Row) {
        let slot = &mut self.slots[row.class as usize];
        slot.stripes -= 1;
        slot.bytes -= u64::from(row.bytes);
        self.len -= 1;
        if let Some(claimant) = slot.class.sole_claimant() {
            self.unproven.entry(claimant).and_modify(|rows| *rows -= 1);
        }
        if slot.stripes == 0 {
            slot.class.holders().for_each(|node| *self.holders.entry(node).or_default() -= 1);
            self.numbers.remove(&slot.class);
            self.free.push(row.class);
        }
    }
}

/// Numbers a class's indices in the order of their first use, and returns the real ones for the row.
fn renumber(class: &mut StripeClass) -> u64 {
    let mut numbers = [None; MAX_PACKED_SHARDS as usize];
    let mut count = 0;
    let mut indices = 0;
    if class.is_packed() {
        for shard in class.shards.as_mut_slice() {
            shard.index = *numbers[usize::from(shard.index)].get_or_insert_with(|| {
                indices |= u64::from(shard.index) << (4 * count);
                count += 1;
                count - 1
            });
        }
    }
    indices
}

/// Returns the real index of one of a class's shards in this row.
fn index_in(row: &Row, class: &StripeClass, shard: Shard) -> u8 {
    if class.is_packed() { (row.indices >> (4 * shard.index)) as u8 % MAX_PACKED_SHARDS } else { shard.index }
}
