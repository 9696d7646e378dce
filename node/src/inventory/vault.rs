//! One vault's part of the inventory: the rules by which stripes are listed, change their holders, and are pruned.
//!
//! A stripe is *listed* once its upload is known to have been acknowledged, *unlisted* while only its holders have
//! reported it, and *dropped* once a live set has pruned it. Stripes are identified by a *prefix* of their id, and
//! nodes by small numbers.

use std::sync::Arc;

use potluck_proto::id::StripeId;
use potluck_proto::live_set::LiveSet;

use super::holdings::HeldShards;
use super::stripes::{ListState, Prefix, Shard, StripeRow, StripeTable, lowest, prefix};

pub(super) struct VaultInventory {
    pub(crate) stripes: StripeTable,
    /// The checksums of the listed stripes, by the first byte of their id: see `Enroll.sums` in the wire schema.
    pub(crate) sums: Vec<u64>,
    /// The vault's newest live set that this node has accepted.
    pub(crate) live_set: Option<Arc<LiveSet>>,
    /// The number of the last live set that was applied to all stripes.
    pub(crate) applied_live_set: u64,
}

impl Default for VaultInventory {
    fn default() -> Self {
        Self { stripes: StripeTable::default(), sums: vec![0; 256], live_set: None, applied_live_set: 0 }
    }
}

impl VaultInventory {
    /// Returns whether the live set omits a stripe that was last needed at the live set with this `number`.
    pub(super) fn drops(&self, prefix: Prefix, number: u32) -> bool {
        self.live_set
            .as_ref()
            .is_some_and(|live_set| live_set.is_unreferenced(&lowest(prefix), number.into(), number.into()))
    }

    /// Lists a stripe that is needed as of this `live_set`. Returns its previous row, or `None` if nothing has changed.
    pub(super) fn list(&mut self, id: &StripeId, live_set: u32, bytes: u32) -> Option<StripeRow> {
        let before = self.stripes.get(prefix(id)).unwrap_or_default();
        let is_listed = before.class.need == ListState::Listed;
        if (is_listed && live_set <= before.live_set) || self.drops(prefix(id), live_set) {
            return None;
        }
        if !is_listed {
            self.toggle(id);
        }
        let mut stripe = StripeRow { live_set, bytes: before.bytes.max(bytes), ..before.clone() };
        stripe.class.need = ListState::Listed;
        self.stripes.set(prefix(id), stripe);
        Some(before)
    }

    /// Adds a stripe to the checksums, or removes it.
    pub(super) fn toggle(&mut self, StripeId(id): &StripeId) {
        self.sums[usize::from(id[0])] ^= id[8..].first_chunk().copied().map_or(0, u64::from_le_bytes);
    }

    /// Applies what `node` reports to hold of a stripe; `me` is this node. Returns whether a needed stripe has lost a
    /// shard.
    pub(super) fn apply_holding(
        &mut self,
        prefix: Prefix,
        (node, me): (u16, u16),
        shards: Option<&HeldShards>,
    ) -> bool {
        let before = self.stripes.get(prefix).unwrap_or_default();
        let mut stripe = before.clone();
        stripe.class.shards.retain(|shard| shard.node != node);
        if let Some(HeldShards { scheme, indices, bytes, live_set }) = shards {
            // If this node holds a shard, it has read the header itself, and ignores what others claim about it.
            if !stripe.class.holders().any(|holder| holder == me) {
                stripe.class.scheme = Some(*scheme);
                stripe.bytes = if *bytes > 0 { *bytes } else { stripe.bytes };
            }
            stripe.class.shards.extend(indices.iter().map(|index| Shard { node, index: *index }));
            stripe.class.shards.sort_unstable();
            // Only an unlisted stripe takes the holder's live set number, so that no holder can keep a listed one from
            // being pruned.
            if stripe.class.need != ListState::Listed {
                stripe.live_set = stripe.live_set.max(*live_set);
            }
        }
        let has_lost = before.class.shards.iter().any(|shard| !stripe.class.shards.contains(shard));
        stripe.class.has_lost |= has_lost;
        if stripe != before {
            self.put(prefix, stripe);
        }
        has_lost && before.class.need != ListState::Dropped
    }

    /// Stores a stripe's row. For a stripe that is not listed, the live set decides whether it is dropped.
    pub(super) fn put(&mut self, prefix: Prefix, mut stripe: StripeRow) {
        if stripe.class.need != ListState::Listed {
            stripe.class.need =
                if self.drops(prefix, stripe.live_set) { ListState::Dropped } else { ListState::Unlisted };
        }
        self.stripes.set(prefix, stripe);
    }

    /// Applies the live set to up to `limit` stripes from `first` on, and removes the holders that `keep` rejects.
    ///
    /// Adds the stripes that leave the list to `dropped`. Returns the prefix at which the next batch starts.
    pub(super) fn revise(
        &mut self,
        (first, limit): (Prefix, usize),
        keep: &dyn Fn(u16) -> bool,
        dropped: &mut Vec<Prefix>,
    ) -> Option<Prefix> {
        let mut page: Vec<_> = self.stripes.from(first).take(limit + 1).collect();
        let next = page.drain(limit.min(page.len())..).next().map(|(next, _)| next);
        for (prefix, mut stripe) in page {
            let is_dropped = self.drops(prefix, stripe.live_set);
            let held = stripe.class.shards.len();
            stripe.class.shards.retain(|shard| keep(shard.node));
            if stripe.class.shards.len() == held && is_dropped == (stripe.class.need == ListState::Dropped) {
                continue;
            }
            stripe.class.has_lost |= stripe.class.shards.len() < held;
            if is_dropped && std::mem::replace(&mut stripe.class.need, ListState::Dropped) == ListState::Listed {
                dropped.push(prefix);
            }
            self.put(prefix, stripe);
        }
        next
    }
}
