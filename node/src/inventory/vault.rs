//! One vault's part of the inventory: the rules by which stripes are listed, change their holders, and are pruned.
//!
//! A stripe is *listed* once its upload is known to have been acknowledged, *unlisted* while only its holders have
//! reported it, and *dropped* once a live set has pruned it. Each stripe has a row, found by the first eight bytes of
//! its id (`Prefix`). The row's `class` has its state, scheme and holders, and is stored once for all rows that share
//! it. A holder is named by a small `NodeNumber`.
//!
//! A live set names the stripes that a vault still needs, and has a number. It cannot know later uploads, so each row
//! has a `live_set_number`. For example, a stripe with the number 7 is pruned if live set 8 omits it, but not if 7
//! does.

use std::sync::Arc;

use potluck_proto::id::StripeId;
use potluck_proto::live_set::LiveSet;

use super::holdings::HeldShards;
use super::stripes::{ListState, NodeNumber, Prefix, Shard, StripeRow, StripeTable, lowest_id_with_prefix, prefix};

/// What `VaultInventory::add_to_list` has done.
pub(super) enum ListChange {
    /// The stripe was already listed under at least this live set number, or it is pruned.
    Unchanged,
    /// The stripe was already listed, and now has a higher live set number.
    Renumbered,
    /// The stripe is newly listed. It `has_unknown_holders` if fewer than k+m nodes have reported it.
    Added { has_unknown_holders: bool },
}

/// One vault's stripes, and the live set that prunes them.
pub(super) struct VaultInventory {
    pub(crate) stripes: StripeTable,
    /// For each first byte of a stripe id, the XOR of bytes 8..16 of all listed ids that begin with it. The vault's
    /// head replicas compare these to find where their lists differ.
    pub(crate) list_checksums: Vec<u64>,
    /// The vault's newest live set that this node has accepted.
    pub(crate) live_set: Option<Arc<LiveSet>>,
    /// The number of the last live set that was applied to all stripes.
    pub(crate) applied_live_set: u64,
}

impl Default for VaultInventory {
    fn default() -> Self {
        Self { stripes: StripeTable::default(), list_checksums: vec![0; 256], live_set: None, applied_live_set: 0 }
    }
}

impl VaultInventory {
    /// Returns whether the vault's newest live set prunes the stripe with this prefix and `live_set_number`.
    pub(super) fn is_pruned(&self, prefix: Prefix, live_set_number: u32) -> bool {
        let Some(live_set) = &self.live_set else { return false };
        // A live set looks only at prefixes, so any id with this prefix will do.
        let stripe = lowest_id_with_prefix(prefix);
        let written_under = u64::from(live_set_number);
        // A row has only one number, which stands for both the stripe's upload and its last reuse.
        let last_reused_under = written_under;
        live_set.is_unreferenced(&stripe, written_under, last_reused_under)
    }

    /// Adds a stripe to the list, or raises its live set number.
    pub(super) fn add_to_list(&mut self, id: &StripeId, live_set_number: u32, bytes: u32) -> ListChange {
        let mut row = self.stripes.get(prefix(id)).unwrap_or_default();
        let was_listed = row.class.list_state == ListState::Listed;
        let is_up_to_date = was_listed && live_set_number <= row.live_set_number;
        if is_up_to_date || self.is_pruned(prefix(id), live_set_number) {
            return ListChange::Unchanged;
        }
        let change = if was_listed {
            ListChange::Renumbered
        } else {
            self.toggle_in_checksum(id);
            let has_unknown_holders = row.class.scheme.is_none_or(|scheme| row.class.holders().count() < scheme.n());
            ListChange::Added { has_unknown_holders }
        };
        row.live_set_number = live_set_number;
        row.bytes = row.bytes.max(bytes);
        row.class.list_state = ListState::Listed;
        self.stripes.set(prefix(id), row);
        change
    }

    /// Adds a stripe to the checksums, or removes it if it is in them. It uses the eight bytes after the id's prefix,
    /// because the first byte already selects the checksum.
    pub(super) fn toggle_in_checksum(&mut self, StripeId(id): &StripeId) {
        self.list_checksums[usize::from(id[0])] ^= id[8..].first_chunk().copied().map_or(0, u64::from_le_bytes);
    }

    /// Applies the `shards` that `node` reports to hold of a stripe, or `None` if it no longer holds any. Returns
    /// whether a needed stripe has lost a shard.
    pub(super) fn apply_holding(
        &mut self,
        prefix: Prefix,
        node: NodeNumber,
        local_node: Option<NodeNumber>,
        shards: Option<&HeldShards>,
    ) -> bool {
        let previous = self.stripes.get(prefix).unwrap_or_default();
        let mut stripe = previous.clone();
        stripe.class.shards.retain(|shard| shard.node != node);
        if let Some(HeldShards { scheme, indices, bytes, live_set_number }) = shards {
            // If the local node holds a shard, it has read the scheme and size from the header, and another node's
            // report must not override them. The local node's own report may, since its shards were removed above.
            let is_held_locally = stripe.class.holders().any(|holder| Some(holder) == local_node);
            if !is_held_locally {
                stripe.class.scheme = Some(*scheme);
                if *bytes > 0 {
                    stripe.bytes = *bytes;
                }
            }
            stripe.class.shards.extend(indices.iter().map(|index| Shard { node, index: *index }));
            stripe.class.shards.sort_unstable();
            // Only an unlisted stripe takes the holder's live set number, so that no holder can keep a listed one from
            // being pruned.
            if stripe.class.list_state != ListState::Listed {
                stripe.live_set_number = stripe.live_set_number.max(*live_set_number);
            }
        }
        let has_shard_disappeared = previous.class.shards.iter().any(|shard| !stripe.class.shards.contains(shard));
        // The flag stays set until the stripe has all its holders again. It tells a lost shard from one that is not
        // reported yet.
        stripe.class.has_lost_shard |= has_shard_disappeared;
        if stripe != previous {
            self.store_row(prefix, stripe);
        }
        has_shard_disappeared && previous.class.list_state != ListState::Dropped
    }

    /// Stores a stripe's row. For a stripe that is not listed, the live set decides whether it is dropped.
    pub(super) fn store_row(&mut self, prefix: Prefix, mut stripe: StripeRow) {
        if stripe.class.list_state != ListState::Listed {
            stripe.class.list_state =
                if self.is_pruned(prefix, stripe.live_set_number) { ListState::Dropped } else { ListState::Unlisted };
        }
        self.stripes.set(prefix, stripe);
    }

    /// Applies the live set to up to `limit` stripes from `first` on, and removes the holders that `should_keep_holder`
    /// rejects.
    ///
    /// Adds the stripes that leave the list to `dropped`. The caller must remove those from the checksums, because a
    /// row lacks the full id. Returns the prefix at which the next batch starts.
    pub(super) fn clean_up_batch(
        &mut self,
        first: Prefix,
        limit: usize,
        should_keep_holder: &dyn Fn(NodeNumber) -> bool,
        dropped: &mut Vec<Prefix>,
    ) -> Option<Prefix> {
        let mut batch: Vec<_> = self.stripes.iter_from(first).take(limit + 1).collect();
        let first_of_next_batch = if batch.len() > limit { batch.pop() } else { None };
        for (prefix, mut stripe) in batch {
            let is_pruned_now = self.is_pruned(prefix, stripe.live_set_number);
            let was_dropped = stripe.class.list_state == ListState::Dropped;
            let old_shard_count = stripe.class.shards.len();
            stripe.class.shards.retain(|shard| should_keep_holder(shard.node));
            let has_lost_holder = stripe.class.shards.len() < old_shard_count;
            // The state can change both ways: a dropped stripe comes back if a newer live set includes it.
            let has_state_changed = is_pruned_now != was_dropped;
            if !has_lost_holder && !has_state_changed {
                continue;
            }
            stripe.class.has_lost_shard |= has_lost_holder;
            if is_pruned_now {
                if stripe.class.list_state == ListState::Listed {
                    dropped.push(prefix);
                }
                stripe.class.list_state = ListState::Dropped;
            }
            self.store_row(prefix, stripe);
        }
        first_of_next_batch.map(|(prefix, _)| prefix)
    }
}
