//! Decides where shards come from and go to: for a rebuild, for rebalancing, and when this node leaves or shrinks.
//!
//! An *assessment* asks peers which shards of a batch of stripes they hold, and yields an `AssessedBatch` with a
//! *census* for each stripe: who has which shard, and who considers itself a home. The repair tasks take each stripe's
//! `Placement` from it, whose methods make the decisions.
//!
//! A *keeper* already has another copy of a local shard, and a *taker* would accept one. A node is *vetted* once it has
//! been a member for long enough, or the cluster key has confirmed it. Only then is it trusted with the only copy of a
//! shard. To *recode* a stripe is to rewrite it with another scheme, which only its vault's owner can do.

mod old_copies;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;

pub(crate) use self::old_copies::OldCopies;
use super::census::{Census, has, shards};
use super::context::RepairContext;
use super::excess::{ShedAction, shed_action};
use super::plan;
use super::plan::{RepairPlan, ShardMove, StripeFacts};
use crate::membership::View;
use crate::membership::scores::Trust;
use crate::store::VaultTag;

/// How long a home must have been up before another copy of its shard is dropped, unless `lost_after` is shorter.
pub const STEADY_AFTER: Duration = Duration::from_secs(86_400);

/// The most nodes that one shard is offered to in a pass. After this many refusals, assume that all nodes refuse.
pub(crate) const MAX_OFFERS: usize = 3;

/// How a leaving node gets rid of a shard.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Handoff {
    /// `keeper` has the shard too. If it considers itself the shard's home, it is certain to keep it.
    Drop { keeper: NodeId, is_home: bool },
    /// The shard goes to the first of these nodes that accepts it. If there are none, it stays for now.
    Send(Vec<NodeId>),
    /// `keeper` has the shard too, but is not vetted. The first of the vetted `takers` that accepts it keeps a second
    /// copy.
    CopyThenDrop { keeper: NodeId, takers: Vec<NodeId> },
    /// The ring has no separate node for the shard. It is dropped once these nodes have proved the shards with the
    /// given indices: either enough other shards, or a copy of this one.
    DropWithoutReplacement(Vec<(NodeId, usize)>),
}

/// Returns how many other holders a stripe needs in order to do without a leaving node's shard, if `ring_size` nodes
/// remain. Returns `None` if there is a node for each shard, so that none has to be dropped.
///
/// The stripe keeps two spare shards if it can, and at least one. A 3+3 stripe needs 5 holders if 5 nodes remain, and
/// otherwise 4.
pub(crate) fn holders_needed_to_drop(scheme: Scheme, ring_size: usize) -> Option<usize> {
    (scheme.n() > ring_size).then(|| ring_size.clamp(scheme.k() + 1, scheme.k() + 2))
}

/// Returns whether no member remains who could recode the stripes of the vault with this `tag`.
pub(crate) fn has_no_owner(table: &MemberTable, tag: VaultTag) -> bool {
    let mut vaults = table.vaults().map(|cert| cert.vault());
    vaults.any(|vault| VaultTag::from(&vault) == tag && table.losses().is_vault_orphaned(&vault))
}

/// The result of assessing a batch of stripes.
pub(crate) struct AssessedBatch {
    /// The snapshot of the membership by which the nodes were asked.
    pub(crate) view: Arc<View>,
    /// The nodes that are up, are not excluded for failing audits, and did not fail to answer.
    pub(crate) up: BTreeSet<NodeId>,
    /// Which node holds what.
    pub(crate) stripes: BTreeMap<StripeId, Census>,
    /// The repairs to carry out now. Only the last assessment before a repair has any.
    pub(crate) plans: Vec<(StripeId, RepairPlan)>,
}

impl AssessedBatch {
    /// Returns one stripe's placement. Scores, refusals and the time come from `context`; the view stays that of the
    /// assessment.
    pub(crate) fn placement<'a>(&'a self, context: &RepairContext<'a>, stripe: &'a StripeId) -> Placement<'a> {
        Placement {
            context: RepairContext { view: self.view.clone(), ..*context },
            up: &self.up,
            stripe,
            census: &self.stripes[stripe],
        }
    }
}

/// Returns whether an assessment that found this `census` of holders would move a local shard.
pub(super) fn would_move(
    context: &RepairContext<'_>,
    up: &BTreeSet<NodeId>,
    stripe: &StripeId,
    census: &Census,
    is_full: bool,
) -> bool {
    !Placement::new(context, up, stripe, census).rebalance(is_full).is_empty()
}

/// One stripe's holders as an assessment has found them, with everything needed to choose sources and targets.
pub(crate) struct Placement<'a> {
    context: RepairContext<'a>,
    up: &'a BTreeSet<NodeId>,
    stripe: &'a StripeId,
    census: &'a Census,
}

impl<'a> Placement<'a> {
    /// Returns the placement of a stripe with this `census`. Only the shards on the nodes in `up` count.
    pub(crate) fn new(
        context: &RepairContext<'a>,
        up: &'a BTreeSet<NodeId>,
        stripe: &'a StripeId,
        census: &'a Census,
    ) -> Self {
        Self { context: RepairContext { view: context.view.clone(), ..*context }, up, stripe, census }
    }
}

impl Placement<'_> {
    /// Returns a predicate: whether a node would accept a shard of the stripe, and is no less trusted than
    /// `worst_trust`.
    fn would_accept(&self, worst_trust: Trust) -> impl Fn(&NodeId) -> bool {
        let refusing = self.context.refusals.refusing_nodes(self.census.vault, self.census.shard_len, self.context.now);
        // `Trust` sorts from the most trusted to the least.
        move |node| self.context.accepts(node, &refusing) && self.context.scores.trust(node) <= worst_trust
    }

    fn local_indices(&self) -> impl Iterator<Item = usize> {
        self.census.live.get(&self.context.view.me).into_iter().flatten().copied()
    }

    /// Returns the local shards that belong elsewhere and can go now. A shard is sent if its home lacks it, and
    /// released (moved to the trash) if its home has it.
    pub(super) fn rebalance(&self, is_store_full: bool) -> Vec<(usize, ShardMove)> {
        let Self { context, up, stripe, census } = self;
        let preference_list = context.preference_list(stripe, census.scheme);
        let mut moves = plan::moves_to_homes(&census.facts(&preference_list, up), context.view.me);
        let may_send = !self.is_needed_as_holder() && (is_store_full || !self.awaits_recode());
        let may_release = !self.involves_unvetted_node(&preference_list);
        let needs_space = is_store_full || context.is_short_of_space;
        moves.retain(|(index, shard_move)| match shard_move {
            ShardMove::Send { home } => {
                // If the home has the shard in its trash, repair revives it there, which moves nothing.
                let can_be_revived = has(&census.trash, home, *index);
                may_send && !can_be_revived && self.would_accept(Trust::Full)(home)
            }
            ShardMove::Release { home } => {
                // A node that does not consider itself a home might drop its copy at the same time.
                let considers_itself_home = census.homes.contains(home);
                let is_home_reliable = || self.time_until_steady(home).is_zero() && !self.keeps_copy_for(home);
                may_release && considers_itself_home && (needs_space || is_home_reliable())
            }
        });
        moves
    }

    /// Returns for how much longer a home must be up before other copies of its shards may be dropped.
    fn time_until_steady(&self, home: &NodeId) -> Duration {
        let steady_after = STEADY_AFTER.min(self.context.config.lost_after);
        let up_for = self.context.view.up.get(home).map_or(Duration::ZERO, |since| self.context.now - *since);
        steady_after.saturating_sub(up_for)
    }

    /// Returns whether another home or holder is not vetted. The local copy stays then, or a thief who can invite nodes
    /// could draw all shards to them.
    fn involves_unvetted_node(&self, preference_list: &[NodeId]) -> bool {
        let view = &self.context.view;
        let mut homes_and_holders = preference_list.iter().take(self.census.scheme.n()).chain(self.census.live.keys());
        homes_and_holders.any(|node| *node != view.me && !view.is_vetted(node))
    }

    /// Returns whether the stripe needs every node that is up, and this node has only one shard. If it sent that shard
    /// away, repair would just bring another one here.
    fn is_needed_as_holder(&self) -> bool {
        self.up.len() <= self.census.scheme.n() && self.local_indices().count() == 1
    }

    /// Returns whether the stripe stays in place until its owner recodes it. That applies to a stripe without parity in
    /// a cluster that has since grown enough for parity, if each member's share of the space is enforced. On another
    /// member's smaller disk, the stripe would use up its owner's share.
    fn awaits_recode(&self) -> bool {
        let view = &self.context.view;
        self.census.scheme.m() == 0
            && view.table.admin_records().are_shares_enforced()
            && view.capacity_model().scheme().m() > 0
    }

    /// Returns whether to keep a copy although its `home` has the shard. A home that was recently absent for long
    /// enough to have its shards rebuilt may well be again. The copy is kept only if it takes space from nobody: the
    /// local disk is half empty, and the vault has no quota that it would count against.
    fn keeps_copy_for(&self, home: &NodeId) -> bool {
        let Self { context, census, .. } = self;
        let table = &self.context.view.table;
        context.scores.was_down_for_at_least(home, context.config.repair_lazy_after)
            && table.record(&context.view.me).is_some_and(|record| record.used() < record.capacity / 2)
            && !table.vaults().any(|cert| cert.quota() > 0 && VaultTag::from(&cert.vault()) == census.vault)
    }

    /// Returns where each local shard goes when this node leaves: home if possible, otherwise to a node with no shard
    /// of the stripe. Vetted nodes are preferred.
    pub(crate) fn departure_handoffs(&self) -> Vec<(usize, Handoff)> {
        let preference_list = self.context.preference_list(self.stripe, self.census.scheme);
        let facts = self.census.facts(&preference_list, self.up);
        // A node that does not report itself full may still lack space for a shard of this size.
        let has_space = |node: &NodeId| {
            self.context.view.table.takes_shards(node)
                && !self.context.refusals.keeps_refusing(*node, self.census.shard_len)
        };
        // A *usable* node, up or down, stays on the ring and either has a shard of the stripe or has space for one.
        let usable_nodes: Vec<NodeId> =
            preference_list.iter().copied().filter(|node| has_space(node) || facts.live.contains_key(node)).collect();

        if let Some(holders) = self.holders_that_suffice(&facts, &usable_nodes) {
            return self
                .local_indices()
                .map(|index| (index, Handoff::DropWithoutReplacement(holders.clone())))
                .collect();
        }
        let assignment = plan::assignment(&facts);
        let handoff = |index| self.handoff_for(&facts, index, assignment.home_of(index), usable_nodes.len());
        self.local_indices().map(|index| (index, handoff(index))).collect()
    }

    /// Returns enough other holders, with their indices, for the stripe to do without this node's shards. Returns
    /// `None` if there are too few, or if one of the `usable_nodes` could still take a shard.
    fn holders_that_suffice(&self, facts: &StripeFacts<'_>, usable_nodes: &[NodeId]) -> Option<Vec<(NodeId, usize)>> {
        let mut other_holders = plan::one_holder_per_index(facts);
        other_holders.retain(|(node, _)| *node != self.context.view.me && facts.preference_list.contains(node));
        // An absent node does not count, because it gets its shard from repair.
        let usable_up_count = usable_nodes.iter().filter(|node| self.up.contains(node)).count();
        let needed = holders_needed_to_drop(facts.scheme, usable_nodes.len())?;
        // A usable node that is up, and is not one of those holders, could take the shard.
        let could_node_take_shard = other_holders.len() != usable_up_count;
        if could_node_take_shard || other_holders.len() < needed {
            return None;
        }
        other_holders.truncate(needed);
        Some(other_holders)
    }

    /// Decides where one shard goes. The first case that fits applies:
    ///
    /// 1. A keeper has a copy, so the shard is dropped. If the keeper is not vetted, a vetted taker gets a copy first.
    /// 2. The shard's home, or a node without a shard of the stripe, would accept it.
    /// 3. At most k usable nodes remain and the vault has no owner, so a node takes it as a second shard.
    /// 4. A node whose own shard is only a duplicate takes it.
    fn handoff_for(
        &self,
        facts: &StripeFacts<'_>,
        index: usize,
        home: Option<NodeId>,
        usable_node_count: usize,
    ) -> Handoff {
        let me = self.context.view.me;
        let home = home.filter(|home| *home != me && self.up.contains(home));
        let is_unvetted = |node: &NodeId| !self.context.view.is_vetted(node);

        // The takers are the home and then the nodes without a shard of the stripe, but vetted nodes come first.
        let free_nodes = plan::free_nodes(facts, me).filter(|node| Some(*node) != home);
        let mut takers = Vec::from_iter(home.into_iter().chain(free_nodes).filter(self.would_accept(Trust::Suspect)));
        takers.sort_by_key(is_unvetted);

        // The keeper is the home, or else a node whose only shard is this one. Again a vetted node is preferred.
        let home_with_copy = home.filter(|home| has(facts.live, home, index));
        let keepers = home_with_copy.into_iter().chain(plan::sole_holders_of(facts, me, index));
        if let Some(keeper) = keepers.min_by_key(is_unvetted) {
            takers.retain(|node| !is_unvetted(node));
            if is_unvetted(&keeper) && !takers.is_empty() {
                return Handoff::CopyThenDrop { keeper, takers };
            }
            return Handoff::Drop { keeper, is_home: home == Some(keeper) && self.census.homes.contains(&keeper) };
        }
        if !takers.is_empty() {
            return Handoff::Send(takers);
        }
        // If too few nodes remain for one shard on each, and nobody will recode the stripe, some node must take two.
        if usable_node_count <= facts.scheme.k() && has_no_owner(&self.context.view.table, self.census.vault) {
            self.hand_over_as_second_shard(facts.preference_list, index)
        } else {
            self.hand_to_redundant_node(facts, index)
        }
    }

    /// Hands a shard to a *redundant* node, whose own shard is only a duplicate of another node's. Such duplicates
    /// exist while a home is full or not vetted. If a staying node already has this shard, and the stripe loses nothing
    /// without the local copy, that copy is dropped instead.
    fn hand_to_redundant_node(&self, facts: &StripeFacts<'_>, index: usize) -> Handoff {
        let me = self.context.view.me;
        let staying = BTreeSet::from_iter(
            facts.preference_list.iter().copied().filter(|node| *node != me && self.up.contains(node)),
        );
        // Pair as many shards as possible with separate staying nodes. The map has each paired node's shard.
        let holders = BTreeMap::from_iter(plan::one_holder_per_index(&StripeFacts { up: &staying, ..*facts }));
        match holders.iter().find(|(_, held)| **held == index) {
            Some((&keeper, _)) if plan::is_redundant_copy(facts, me, index) => Handoff::Drop { keeper, is_home: false },
            _ => {
                // A node is redundant if as many pairs remain without it. If A and B both have only shard 3, both are
                // redundant, and either may take this shard.
                let is_redundant = |node: &NodeId| {
                    let others = BTreeSet::from_iter(staying.iter().copied().filter(|other| other != node));
                    plan::one_holder_per_index(&StripeFacts { up: &others, ..*facts }).len() == holders.len()
                };
                let redundant_nodes = staying.iter().filter(|node| !has(facts.live, node, index) && is_redundant(node));
                let mut takers = Vec::from_iter(redundant_nodes.copied().filter(self.would_accept(Trust::Suspect)));
                // Nodes that are not paired come first.
                takers.sort_by_key(|node| holders.contains_key(node));
                Handoff::Send(takers)
            }
        }
    }

    /// Hands a shard to a node that has another of the stripe, so that the stripe stays readable on too few nodes. If a
    /// staying node has this shard already, the local copy is dropped instead.
    fn hand_over_as_second_shard(&self, preference_list: &[NodeId], index: usize) -> Handoff {
        let live = &self.census.live;
        let mut others = Vec::from_iter(
            preference_list.iter().copied().filter(|node| *node != self.context.view.me && self.up.contains(node)),
        );
        if let Some(keeper) = others.iter().find(|node| has(live, node, index)) {
            return Handoff::DropWithoutReplacement(vec![(*keeper, index)]);
        }
        others.retain(self.would_accept(Trust::Suspect));
        others.sort_by_key(|node| (!self.context.view.is_vetted(node), live.get(node).map(BTreeSet::len)));
        Handoff::Send(others)
    }

    /// Returns the local shards that may go, each with its action, stripe and index, when this node stores more than
    /// its capacity. `policy::excess` has the rules.
    pub(crate) fn shed_actions(&self) -> Vec<(ShedAction, StripeId, usize)> {
        let Self { context, up, stripe, census } = self;
        let view = &self.context.view;
        // With this node left out of the preference list, another node of its zone can take its place.
        let present = view.ring.present(|node| *node != view.me && up.contains(node));
        let others = view.ring.stripe_preference_list(stripe, census.scheme).among(&present);
        let takers: Vec<NodeId> = others.iter().filter(self.would_accept(Trust::Full)).collect();
        let preference_list = context.preference_list(stripe, census.scheme);
        let facts = StripeFacts { rebuild_targets: &takers, ..census.facts(&preference_list, up) };
        let zone = |node: &NodeId| view.table.record(node).map_or("", |record| record.cert.zone());
        self.local_indices()
            .filter_map(|index| Some((shed_action(&facts, view.me, index, zone)?, **stripe, index)))
            .collect()
    }

    /// Returns the shards to rebuild from, cheapest first: local ones, then others by their `cost`, then those on nodes
    /// that were evicted or have failed audits. Each stripe breaks ties differently, so that all links are used.
    pub(crate) fn sources<C: Ord>(&self, cost: impl Fn(&NodeId) -> C) -> Vec<(NodeId, usize)> {
        let mut sources: Vec<_> = shards(&self.census.live).filter(|(node, _)| self.context.view.is_up(node)).collect();
        let tiebreak = |node: &NodeId| *blake3::keyed_hash(self.stripe.as_bytes(), node.as_bytes()).as_bytes();
        sources.sort_by_cached_key(|(node, _)| (*node != self.context.view.me, cost(node), tiebreak(node)));
        sources.extend(shards(&self.census.uncounted));
        sources
    }

    /// Removes the shards that no node is likely to take from `to_rebuild`, a list of indices with their target nodes.
    /// Sorts the remaining targets, best first.
    pub(crate) fn choose_targets(&self, to_rebuild: &mut Vec<(usize, Vec<NodeId>)>, is_slow: impl Fn(&NodeId) -> bool) {
        let view = &self.context.view;
        let k = self.census.scheme.k();
        // Prefer vetted targets until more than k holders are vetted.
        let needs_vetted =
            view.can_avoid_new_nodes() && self.census.live.keys().filter(|node| view.is_vetted(node)).count() <= k;
        for (_, targets) in to_rebuild.iter_mut() {
            targets.retain(self.would_accept(Trust::Suspect));
            // The plan's order decides between equals.
            targets.sort_by_cached_key(|node| {
                (self.context.scores.trust(node), needs_vetted && !view.is_vetted(node), is_slow(node))
            });
        }
        to_rebuild.retain(|(_, targets)| !targets.is_empty());
        let takers: BTreeSet<NodeId> = to_rebuild.iter().flat_map(|(_, targets)| targets).copied().collect();
        // Each node takes only one shard, so any further ones would be rebuilt in vain.
        to_rebuild.truncate(takers.len());
    }

    /// Returns whether a repair only covers for an absent home, while the stripe still has a spare shard. Such repairs
    /// must not fill the other disks, or a long absence of one large node would stop everybody's backups.
    pub(crate) fn is_precaution(&self) -> bool {
        let view = &self.context.view;
        let scheme = self.census.scheme;
        let homes = view.ring.stripe_preference_list(self.stripe, scheme).take(scheme.n());
        let preference_list = self.context.preference_list(self.stripe, scheme);
        homes.iter().any(|home| !view.is_up(home))
            && plan::one_holder_per_index(&self.census.facts(&preference_list, self.up)).len() > scheme.k()
    }

    /// Returns the nodes to notify when a shard has moved: the other holders and the homes.
    pub(crate) fn nodes_to_notify(&self) -> BTreeSet<NodeId> {
        let view = &self.context.view;
        let scheme = self.census.scheme;
        let homes = view.ring.stripe_preference_list(self.stripe, scheme).take(scheme.n());
        let nodes = homes.into_iter().chain(self.census.live.keys().copied());
        nodes.filter(|node| *node != view.me && view.is_up(node)).collect()
    }
}
