//! A compact table of one vault's stripes and their holders, with 28 bytes for each stripe. The inventory, a head
//! replica's record of which stripes must exist and where they are, has one such table for each vault.
//!
//! In a small cluster, nearly all stripes have one of a few sets of holders. So the holders are interned: a row only
//! points to its *class*. A summary of the vault then reads the classes, and not the rows.
//!
//! Stripes with the same holders differ in which holder has which shard. So a class numbers its shards from 0 up, and
//! each row packs the real indices. For example, the stripes "A has shard 3, B has 5" and "A has 1, B has 0" share the
//! class "A has 0, B has 1". Their rows pack the indices `[3, 5]` and `[1, 0]`.
//! A stripe with more than 16 shards does not fit that packing, so its class keeps the real indices.
//!
//! A stripe is *listed* if its upload is known to have been acknowledged. It is *unproven* if only one party claims
//! that it exists. The table counts such stripes, so that the inventory can limit the memory that a liar takes up.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use potluck_proto::id::{ID_LEN, StripeId};
use potluck_proto::stripe::Scheme;
use smallvec::SmallVec;

use crate::store::segments::pages::{self, Pages};

/// The first eight bytes of a stripe's id. Live sets identify stripes in the same way.
pub(crate) type Prefix = u64;

/// A row can pack the shard indices of a stripe with at most this many shards.
const MAX_PACKED_SHARDS: u8 = 16;
const BITS_PER_INDEX: u8 = 4;
const INDEX_MASK: u8 = MAX_PACKED_SHARDS - 1;

/// The short name of a node in the inventory.
pub(crate) type NodeNumber = u16;

/// The only party that claims that an unproven stripe exists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Claimant {
    /// A writer or a replica has listed the stripe, but no node has reported a shard.
    Lister,
    /// One node has reported shards, but the stripe is not listed.
    Holder(NodeNumber),
}

pub(crate) fn prefix(stripe: &StripeId) -> Prefix {
    stripe.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Returns the lowest id with this prefix.
pub(crate) fn lowest_id_with_prefix(prefix: Prefix) -> StripeId {
    let mut id = [0; ID_LEN];
    id[..8].copy_from_slice(&prefix.to_be_bytes());
    StripeId(id)
}

/// Whether a stripe is on the inventory's list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum ListState {
    /// Its upload was acknowledged.
    Listed,
    /// Only its holders have reported it.
    #[default]
    Unlisted,
    /// It was pruned: a live set, a prune's numbered list of the stripes that are still needed, omits it.
    Dropped,
}

/// A live shard on the node with this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Shard {
    pub(crate) node: NodeNumber,
    pub(crate) index: u8,
}

/// The properties that many stripes share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct StripeClass {
    pub(crate) list_state: ListState,
    /// `None` until a holder has reported the stripe.
    pub(crate) scheme: Option<Scheme>,
    /// The stripe has lost a shard since it last had all k+m holders. If this is false, a missing shard may just be on
    /// a node that has yet to report.
    pub(crate) has_lost_shard: bool,
    /// The shards, sorted. Their indices are the real ones in a `StripeRow`, and renumbered ones in an `InternedClass`.
    pub(crate) shards: SmallVec<[Shard; 16]>,
}

/// One stripe's row, unpacked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StripeRow {
    pub(crate) class: StripeClass,
    /// Bytes of its data; 0 if that is not known.
    pub(crate) bytes: u32,
    /// The stripe is needed until a live set with a higher number than this omits it.
    pub(crate) live_set_number: u32,
}

/// One stripe's row, as the table stores it.
#[derive(Clone, Copy)]
#[repr(C, packed(4))]
struct PackedRow {
    prefix: Prefix,
    /// The real shard indices, four bits each, in the order of the class's renumbered ones: `[3, 5]` is `0x53`.
    indices: u64,
    bytes: u32,
    live_set_number: u32,
    /// The index of its class in `StripeTable::slots`.
    slot: u32,
}

impl pages::Row for PackedRow {
    type Key = Prefix;

    fn key(&self) -> Prefix {
        self.prefix
    }
}

/// A class with renumbered shards, and the number and the bytes of its rows. If it has no rows, its slot is free.
struct InternedClass {
    class: Arc<StripeClass>,
    row_count: usize,
    bytes: u64,
}

/// The table of one vault.
#[derive(Default)]
pub(crate) struct StripeTable {
    /// The rows, sorted by prefix.
    rows: Pages<PackedRow>,
    /// The interned classes. A row refers to its class by the index, the *slot*.
    slots: Vec<InternedClass>,
    free_slots: Vec<u32>,
    slot_of_class: HashMap<Arc<StripeClass>, u32>,
    /// For each node, the number of classes that have it as a holder.
    holders: BTreeMap<NodeNumber, usize>,
    len: usize,
    version: u64,
    unproven_counts: BTreeMap<Claimant, usize>,
}

impl StripeClass {
    /// Returns whether the class's shards are renumbered, so that each row has the real indices.
    fn is_renumbered(&self) -> bool {
        self.scheme.is_some_and(|scheme| scheme.n() <= MAX_PACKED_SHARDS.into())
    }

    /// The different holders.
    pub(crate) fn holders(&self) -> impl Iterator<Item = NodeNumber> {
        self.shards.chunk_by(|left, right| left.node == right.node).map(|shards| shards[0].node)
    }

    /// Returns whether such a stripe has enough holders for its writer to have considered the upload successful. That
    /// takes k plus half of m, rounded up.
    pub(crate) fn has_enough_holders(&self) -> bool {
        self.scheme.is_some_and(|scheme| self.holders().count() >= scheme.degraded_minimum())
    }

    /// Returns the only party that claims such a stripe, or `None` if the stripe is not unproven.
    fn sole_claimant(&self) -> Option<Claimant> {
        let is_listed = self.list_state == ListState::Listed;
        match (self.shards.first(), self.shards.last()) {
            (None, _) if is_listed => Some(Claimant::Lister),
            (Some(first), Some(last)) if first.node == last.node && !is_listed => Some(Claimant::Holder(first.node)),
            _ => None,
        }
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
    pub(crate) fn holders(&self) -> impl Iterator<Item = NodeNumber> {
        self.holders.iter().filter(|(_, classes)| **classes > 0).map(|(node, _)| *node)
    }

    /// Returns how many stripes only `claimant` claims to exist.
    pub(crate) fn unproven_count(&self, claimant: Claimant) -> usize {
        self.unproven_counts.get(&claimant).copied().unwrap_or(0)
    }

    pub(crate) fn get(&self, prefix: Prefix) -> Option<StripeRow> {
        self.rows.get(&prefix).map(|row| self.unpack(row))
    }

    pub(crate) fn list_state(&self, prefix: Prefix) -> Option<ListState> {
        self.rows.get(&prefix).map(|row| self.class(row).list_state)
    }

    /// The stripes from this prefix on, in order.
    pub(crate) fn iter_from(&self, first: Prefix) -> impl Iterator<Item = (Prefix, StripeRow)> {
        self.rows.range_from(Bound::Included(first)).map(|row| (row.prefix, self.unpack(row)))
    }

    /// Calls `visit` with the scheme and index of every shard that a node holds in a range.
    pub(crate) fn for_each_shard_of(
        &self,
        node: NodeNumber,
        (first, last): (Prefix, Prefix),
        visit: &mut dyn FnMut(Prefix, Scheme, u8),
    ) {
        for row in self.rows.range_from(Bound::Included(first)) {
            if row.prefix > last {
                return;
            }
            let class = self.class(row);
            for shard in class.shards.as_slice() {
                if shard.node == node
                    && let Some(scheme) = class.scheme
                {
                    visit(row.prefix, scheme, real_index(row, class, *shard));
                }
            }
        }
    }

    /// Each class, with the number and the bytes of its stripes.
    pub(crate) fn classes(&self) -> impl Iterator<Item = (&StripeClass, usize, u64)> {
        self.slots.iter().filter(|slot| slot.row_count > 0).map(|slot| (&*slot.class, slot.row_count, slot.bytes))
    }

    /// Replaces a stripe's row. A stripe that is neither listed nor held is removed.
    pub(crate) fn set(&mut self, prefix: Prefix, row: StripeRow) {
        let StripeRow { mut class, bytes, live_set_number } = row;
        let full_shard_count = class.scheme.map_or(0, Scheme::n);
        // A holder may report any index. One outside the scheme names no shard, and might not fit the packed row.
        class.shards.retain(|shard| usize::from(shard.index) < full_shard_count);
        let replaced_row = if class.shards.is_empty() && class.list_state != ListState::Listed {
            self.rows.remove(&prefix)
        } else {
            // Bring the class into its canonical form, so that equal classes are interned only once.
            class.shards.sort_unstable();
            class.shards.dedup();
            if class.holders().count() >= full_shard_count {
                class.has_lost_shard = false;
            }
            let indices = renumber(&mut class);
            let slot = self.add_to_class(class, bytes);
            self.rows.insert(PackedRow { prefix, indices, bytes, live_set_number, slot })
        };
        if let Some(row) = &replaced_row {
            self.remove_from_class(row);
        }
        self.version += 1;
    }

    fn class(&self, row: &PackedRow) -> &StripeClass {
        &self.slots[row.slot as usize].class
    }

    fn unpack(&self, row: &PackedRow) -> StripeRow {
        let stored = self.class(row);
        let mut class = StripeClass { shards: SmallVec::from_slice(&stored.shards), ..*stored };
        for shard in &mut class.shards {
            shard.index = real_index(row, stored, *shard);
        }
        StripeRow { class, bytes: row.bytes, live_set_number: row.live_set_number }
    }

    /// Counts a new row in its class, and returns the number of the class's slot.
    fn add_to_class(&mut self, class: StripeClass, bytes: u32) -> u32 {
        if let Some(claimant) = class.sole_claimant() {
            *self.unproven_counts.entry(claimant).or_default() += 1;
        }
        let number = match self.slot_of_class.get(&class) {
            Some(number) => *number,
            None => self.intern(class),
        };
        let slot = &mut self.slots[number as usize];
        slot.row_count += 1;
        slot.bytes += u64::from(bytes);
        self.len += 1;
        number
    }

    /// Stores a new class in a free or new slot, and returns the slot's number.
    fn intern(&mut self, class: StripeClass) -> u32 {
        for node in class.holders() {
            *self.holders.entry(node).or_default() += 1;
        }
        let slot = InternedClass { class: Arc::new(class), row_count: 0, bytes: 0 };
        let number = self.free_slots.pop().unwrap_or(self.slots.len() as u32);
        self.slot_of_class.insert(slot.class.clone(), number);
        match self.slots.get_mut(number as usize) {
            Some(free_slot) => *free_slot = slot,
            None => self.slots.push(slot),
        }
        number
    }

    /// Subtracts a removed row from its class, and frees the class's slot if that was its last row.
    fn remove_from_class(&mut self, row: &PackedRow) {
        let slot = &mut self.slots[row.slot as usize];
        slot.row_count -= 1;
        slot.bytes -= u64::from(row.bytes);
        self.len -= 1;
        if let Some(claimant) = slot.class.sole_claimant() {
            self.unproven_counts.entry(claimant).and_modify(|count| *count -= 1);
        }
        if slot.row_count == 0 {
            for node in slot.class.holders() {
                *self.holders.entry(node).or_default() -= 1;
            }
            self.slot_of_class.remove(&slot.class);
            self.free_slots.push(row.slot);
        }
    }
}

/// Replaces a class's shard indices by 0, 1, 2 and so on, in the order of their first use. Returns the real indices,
/// packed for `PackedRow::indices`. Copies of a shard get the same number.
fn renumber(class: &mut StripeClass) -> u64 {
    if !class.is_renumbered() {
        return 0;
    }
    let mut new_index_of = [None; MAX_PACKED_SHARDS as usize];
    let mut next_index = 0;
    let mut packed_indices = 0;
    for shard in class.shards.as_mut_slice() {
        let real_index = shard.index;
        if let Some(new_index) = new_index_of[usize::from(real_index)] {
            shard.index = new_index;
        } else {
            shard.index = next_index;
            new_index_of[usize::from(real_index)] = Some(next_index);
            packed_indices |= u64::from(real_index) << (BITS_PER_INDEX * next_index);
            next_index += 1;
        }
    }
    packed_indices
}

/// Returns the real index of one of a class's shards in this row.
fn real_index(row: &PackedRow, class: &StripeClass, shard: Shard) -> u8 {
    if class.is_renumbered() { (row.indices >> (BITS_PER_INDEX * shard.index)) as u8 & INDEX_MASK } else { shard.index }
}
