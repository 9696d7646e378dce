//! Judges a local stripe by the inventory alone, without asking any peer: how healthy it is, and whether it needs a
//! repair or a move. The parent module then decides whether the stripe enters the *window*, the bounded set of stripes
//! that repair tracks and whose holders it asks (an *assessment*).
//!
//! A stripe's *leader* is the first reachable holder in its preference list. Only the leader counts the stripe in
//! its status, so that it counts once in the cluster. Holders and shards are *one to one* if no shard has two
//! holders and no holder two shards.
//!
//! The file also finds the local shards that are only copies, which do not count against their vault's quota.

use potluck_proto::id::NodeId;
use potluck_proto::verdict::shortfall::Reason;
use smallvec::SmallVec;

use super::{InventoriedStripe, InventoryFindings, RepairLedger, Tally, Work};
use crate::membership::View;
use crate::repair::policy::census::Census;
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::moves::{OldCopies, Placement};
use crate::repair::policy::plan::{StripeCondition, leader_rank, preference_position};
use crate::repair::policy::{grace, moves};
use crate::store::ShardInfo;
use crate::throttle::cost::shard_cost;

/// Returns the bytes that are transferred to rebuild `rebuild_count` shards of this shard's stripe.
fn rebuild_bytes(shard: &ShardInfo, rebuild_count: usize) -> u64 {
    if rebuild_count == 0 {
        return 0;
    }
    (shard_cost(shard.len as usize) * (shard.scheme.k() + rebuild_count)) as u64
}

impl RepairLedger {
    /// Computes a stripe's condition, and the work that it needs, from the inventory alone.
    pub(super) fn classify(
        &self,
        context: &RepairContext<'_>,
        mut inventoried: InventoriedStripe,
        is_store_full: bool,
    ) -> InventoryFindings {
        let ShardInfo { scheme, len, complete, .. } = inventoried.local_shard;
        let max_absence = context.config.repair_lazy_after;
        let preference_list: SmallVec<[NodeId; 16]> =
            context.view.ring.stripe_preference_list(&inventoried.stripe, scheme).iter().take(4 * scheme.n()).collect();
        // Ignore the shards of peers that have stopped answering, for which `unreported` has the value true.
        let is_unresponsive = |node: &NodeId| self.window.unreported.get(node) == Some(&true);
        inventoried.shards.retain(|(node, _)| *node == context.view.me || !is_unresponsive(node));
        let is_one_to_one = inventoried.sort_and_check_one_to_one(&preference_list);

        // Pick at most one holder for each shard, and each holder once, since two shards on one node are lost together.
        let picked_holders = self.locations.pick_holders(&inventoried.shards);
        let reachable = picked_holders.reachable;
        // This gives the number of shards whose holders have been down for less than a given time.
        let absent_for_less_than = |duration| picked_holders.within_grace(duration, context.now).count();
        // How long this stripe's absent holders are waited for. It is shorter if few spare shards remain.
        let absence_grace =
            grace::absence_grace(scheme, max_absence, |duration| reachable + absent_for_less_than(duration));
        // Each picked holder has one shard, so all reachable shards are on separate nodes.
        let on_separate_nodes = reachable;
        let mut condition = StripeCondition::classify(
            scheme,
            reachable,
            on_separate_nodes,
            absent_for_less_than(max_absence),
            complete,
        );
        // A missing shard is due for a rebuild unless repair still waits for its holder. A rebuild needs k shards.
        let rebuild_count =
            if reachable < scheme.k() { 0 } else { scheme.n() - reachable - absent_for_less_than(absence_grace) };
        let stuck_reason = if rebuild_count > 0 { self.reason_for_no_target(&inventoried) } else { None };
        // If the cluster has settled on two copies, a third copy that no node can take does not count as missing.
        if stuck_reason.is_some() && context.view.lacks_only_optional_copy(scheme, reachable) {
            condition = StripeCondition::Whole;
        }
        let leader = self.leader_of(&inventoried, condition, &preference_list);

        let is_stored_here = inventoried.shards.iter().any(|(node, _)| *node == context.view.me);
        let work = if context.leaving && is_stored_here {
            Some(Work::Move)
        } else if rebuild_count > 0 && stuck_reason.is_none() {
            Some(Work::Repair)
        } else if is_stored_here && self.may_move(context, &inventoried, &preference_list, is_one_to_one, is_store_full)
        {
            Some(Work::Move)
        } else if condition.needs_no_repair() {
            None
        } else {
            Some(Work::Wait)
        };
        let first_absence = picked_holders.within_grace(absence_grace, context.now).min();
        let holds_shard = |node: &NodeId| inventoried.shards.iter().any(|(holder, _)| holder == node);
        let tally = Tally {
            condition,
            spare_shards: reachable.saturating_sub(scheme.k()),
            missing_bytes: (scheme.n() - reachable) as u64 * u64::from(len),
            repair_bytes: rebuild_bytes(&inventoried.local_shard, rebuild_count),
            stuck_reason,
            absence_deadline: first_absence.and_then(|since| since.checked_add(absence_grace)),
            lacks_targets: reachable < scheme.n() && context.lacks_rebuild_targets(scheme, holds_shard),
        };
        InventoryFindings { preference_list, picked_holders, leader, tally, work, is_one_to_one }
    }

    /// Returns why no node can take a further shard of a stripe, or `None` if one can.
    fn reason_for_no_target(&self, inventoried: &InventoriedStripe) -> Option<Reason> {
        let has_no_shard = |node: &NodeId| inventoried.shards.iter().all(|(holder, _)| holder != node);
        if self.window.nodes_with_space.iter().any(has_no_shard) {
            None
        } else if self.usable_nodes.iter().any(has_no_shard) {
            Some(Reason::Full)
        } else {
            Some(Reason::TooFewNodes)
        }
    }

    /// Returns a stripe's leader, or `None` if no holder is reachable.
    fn leader_of(
        &self,
        inventoried: &InventoriedStripe,
        condition: StripeCondition,
        preference_list: &[NodeId],
    ) -> Option<NodeId> {
        // An `unproved` node has failed an audit of its shard, and cannot lead a stripe that lacks shards. It does lead
        // a healthy stripe: unaware of the failure, it counts the stripe anyway, which this node must not count again.
        let unproved: &[NodeId] = if condition == StripeCondition::Whole { &inventoried.unproved } else { &[] };
        let holders = inventoried.shards.iter().map(|(node, _)| node).chain(unproved).copied();
        holders.filter(|node| self.locations.is_reachable(node)).min_by_key(|node| leader_rank(preference_list, node))
    }

    /// Returns whether an assessment would send a local shard home, or drop it.
    fn may_move(
        &self,
        context: &RepairContext<'_>,
        inventoried: &InventoriedStripe,
        preference_list: &[NodeId],
        is_one_to_one: bool,
        is_store_full: bool,
    ) -> bool {
        let homes = &preference_list[..inventoried.local_shard.scheme.n().min(preference_list.len())];
        let is_empty = |home: &&NodeId| inventoried.shards.iter().all(|(node, _)| node != *home);
        let has_space = |home: &NodeId| self.window.nodes_with_space.contains(home);
        // In the common case nothing moves: there are no extra copies, and this node is a home or no empty home has
        // space.
        let could_send_home = || !homes.contains(&context.view.me) && homes.iter().filter(is_empty).any(has_space);
        if is_one_to_one && !could_send_home() {
            return false;
        }
        let Some(census) = inventoried.census(&context.view, |node| self.usable_nodes.contains(node)) else {
            return false;
        };
        moves::would_move(context, &self.usable_nodes, &inventoried.stripe, &census, is_store_full)
    }
}

impl InventoriedStripe {
    /// Simulates the census that an assessment would take, with the inventory's holders as the only claims. The holders
    /// that fail `is_usable` count as absent.
    pub(crate) fn census(&self, view: &View, is_usable: impl Fn(&NodeId) -> bool) -> Option<Census> {
        let is_vault_being_deleted = false;
        let mut census = Census::new(view.me, &[self.local_shard], is_vault_being_deleted)?;
        census.live.clear();
        census.trash.clear();
        census.homes =
            view.ring.stripe_preference_list(&self.stripe, census.scheme).iter().take(census.scheme.n()).collect();
        for (node, index) in self.shards.iter().filter(|(node, _)| !view.is_gone(node)) {
            let holdings = if is_usable(node) { &mut census.live } else { &mut census.absent };
            holdings.entry(*node).or_default().insert(*index);
        }
        Some(census)
    }

    /// Returns the live local shards that have moved to their homes.
    pub(crate) fn old_copies(&self, context: &RepairContext<'_>) -> OldCopies {
        let me = context.view.me;
        let is_held_elsewhere = |index: usize| self.shards.iter().any(|&(node, held)| node != me && held == index);
        // In the common case there is no duplicate, and the census can be skipped.
        if !self.shards.iter().any(|(node, index)| *node == me && is_held_elsewhere(*index)) {
            return OldCopies::default();
        }
        let Some(census) = self.census(&context.view, |node| context.is_usable(node)) else {
            return OldCopies::default();
        };
        let up = census.live.keys().copied().collect();
        Placement::new(context, &up, &self.stripe, &census).live_old_copies()
    }

    /// Returns the bytes of the local shards that a node earlier in the stripe's preference list holds too. These
    /// copies do not count against the vault's quota.
    pub(crate) fn copied_bytes(&self, view: &View) -> u64 {
        let copies =
            self.shards.iter().filter(|(node, index)| *node == view.me && self.has_preferred_holder(view, *index));
        copies.count() as u64 * u64::from(self.local_shard.len)
    }

    /// Returns whether a node before this one in the preference list also holds the shard `index`.
    fn has_preferred_holder(&self, view: &View, index: usize) -> bool {
        let has_other_holder = self.shards.iter().any(|(node, held_index)| *node != view.me && *held_index == index);
        if !has_other_holder {
            return false;
        }
        for node in view.ring.stripe_preference_list(&self.stripe, self.local_shard.scheme).iter() {
            if !self.shards.contains(&(node, index)) {
                continue;
            }
            if node == view.me {
                return false;
            }
            // Ignore a node that claims several shards. It could claim every shard of its owner's stripes, and so
            // exempt them from the quota.
            if self.shards.iter().filter(|(holder, _)| *holder == node).count() == 1 {
                return true;
            }
        }
        false
    }

    /// Sorts the shards by their holders' positions in the preference list, but holders of several shards last. Returns
    /// whether no shard has two holders, and no holder two shards.
    fn sort_and_check_one_to_one(&mut self, preference_list: &[NodeId]) -> bool {
        // Bit i is set once shard i has been seen.
        let mut seen_indices = 0_u128;
        let mut is_one_to_one = true;
        // Each shard is a pair of its holder and its index, and the shards of one holder must be adjacent.
        let mut keyed: SmallVec<[_; 12]> = SmallVec::new();
        for shards_of_node in self.shards.chunk_by(|one, other| one.0 == other.0) {
            let position = preference_position(preference_list, &shards_of_node[0].0);
            let has_several_shards = shards_of_node.len() > 1;
            for &(node, index) in shards_of_node {
                is_one_to_one &= !has_several_shards && seen_indices & (1 << index) == 0;
                seen_indices |= 1 << index;
                let sort_key = (has_several_shards, position);
                keyed.push((sort_key, (node, index)));
            }
        }
        keyed.sort_unstable_by_key(|(key, _)| *key);
        for (shard, (_, sorted)) in self.shards.iter_mut().zip(keyed) {
            *shard = sorted;
        }
        is_one_to_one
    }
}
