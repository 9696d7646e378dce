//! Decides where shards come from and go to: for a rebuild, for rebalance, and when this node leaves or shrinks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;

use super::census::{Census, has, shards};
use super::excess::{Relief, relief};
use super::plan::{self, Plan, StripeFacts, Surplus};
use super::scores::Trust;
use super::situation::Situation;
use crate::membership::View;
use crate::store::VaultTag;

/// How long a home must have been up before another copy of its shard is dropped, unless `lost_after` is shorter.
pub const STEADY_AFTER: Duration = Duration::from_secs(86_400);

/// Most nodes that one shard is offered to in a pass. After this many refusals, assume that all nodes refuse.
pub(crate) const TRIES: usize = 3;

/// How a leaving node gets rid of a shard.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Handoff {
    /// `keeper` has it too. A node that calls itself its home keeps it for sure.
    Drop { keeper: NodeId, is_home: bool },
    /// It goes to the first of these nodes that takes it.
    Send(Vec<NodeId>),
    /// `keeper` has it too, but is new. The first of the vetted `takers` that takes it keeps a second copy.
    Cover { keeper: NodeId, takers: Vec<NodeId> },
    /// The ring has no node for it. The stripe does without it, once these nodes have proved their own shards.
    Forgo(Vec<(NodeId, usize)>),
}

/// The holders that a stripe needs in order to do without a leaving node's shard; `None` if the `ring` that remains has
/// a node with room for each shard.
/// The stripe keeps two shards to spare, or one if the ring has no more nodes.
pub(crate) fn holders_to_forgo(scheme: Scheme, ring: usize) -> Option<usize> {
    (scheme.n() > ring).then(|| ring.clamp(scheme.k() + 1, scheme.k() + 2))
}

/// Whether nobody can be asked to recode the stripes of the vault with this `tag`.
pub(crate) fn is_left_behind(table: &MemberTable, tag: VaultTag) -> bool {
    let mut vaults = table.vaults().map(|cert| cert.vault());
    vaults.any(|vault| VaultTag::from(&vault) == tag && table.is_left_behind(&vault))
}

/// The result of a look.
pub struct Assessed {
    /// The view by which the nodes were asked.
    pub view: Arc<View>,
    /// The nodes that are up, not excluded, and did not fail to answer.
    pub up: BTreeSet<NodeId>,
    /// Which node holds what.
    pub stripes: BTreeMap<StripeId, Census>,
    /// The repairs to carry out now. Only the last look before a repair has any.
    pub plans: Vec<(StripeId, Plan)>,
}

impl Assessed {
    /// One of the stripes. Scores, refusals and the time come from `at`; the view stays the one of the look.
    pub(crate) fn placement<'a>(&'a self, at: &Situation<'a>, stripe: &'a StripeId) -> Placement<'a> {
        Placement {
            at: Situation { view: self.view.clone(), ..*at },
            up: &self.up,
            stripe,
            census: &self.stripes[stripe],
        }
    }
}

/// Whether a look that found this `census` would move a local shard.
pub(super) fn would_move(
    at: &Situation<'_>,
    up: &BTreeSet<NodeId>,
    (stripe, census): (&StripeId, &Census),
    is_full: bool,
) -> bool {
    !Placement { at: Situation { view: at.view.clone(), ..*at }, up, stripe, census }.rebalance(is_full).is_empty()
}

/// One stripe as a look has found it.
pub(crate) struct Placement<'a> {
    at: Situation<'a>,
    up: &'a BTreeSet<NodeId>,
    stripe: &'a StripeId,
    census: &'a Census,
}

impl Placement<'_> {
    /// Whether a node would take a shard of the stripe and is trusted no worse than `worst`.
    fn takers(&self, worst: Trust) -> impl Fn(&NodeId) -> bool {
        let refusing = self.at.refusals.of(self.census.vault, self.census.len, self.at.now);
        move |node| self.at.takes(node, &refusing) && self.at.scores.trust(node) <= worst
    }

    fn mine(&self) -> impl Iterator<Item = usize> {
        self.census.live.get(&self.at.view.me).into_iter().flatten().copied()
    }

    /// The shards here that belong elsewhere and can go now. A node that `is_full` does not wait for a steady home.
    pub(super) fn rebalance(&self, is_full: bool) -> Vec<(usize, Surplus)> {
        let Self { at, up, stripe, census } = self;
        let steady_after = STEADY_AFTER.min(at.config.lost_after);
        let is_steady = |home| at.view.up.get(home).is_some_and(|since| at.now - *since >= steady_after);
        let walk = at.walk(stripe, census.scheme);
        let surplus = plan::surplus(&census.facts(&walk, up), at.view.me);
        // A thief who can invite would otherwise draw all shards to new machines, or to the stolen one.
        let mut concerned = walk.iter().take(census.scheme.n()).chain(census.live.keys());
        let is_vetting = concerned.any(|node| *node != at.view.me && !at.view.is_vetted(node));
        // Repair would only bring another shard here, and the trash would take the room for that.
        let is_needed = up.len() <= census.scheme.n() && self.mine().count() == 1;
        // A founder's first backups will be recoded. On a friend's smaller disk they would use up the founder's share.
        let awaits_recode = census.scheme.m() == 0 && at.view.table.has_shares() && at.view.club().scheme().m() > 0;
        let can_go = surplus.iter().filter(|(index, what)| match what {
            Surplus::Send { .. } if is_needed || (awaits_recode && !is_full) => false,
            // Repair has a home revive what is in its trash, which moves nothing.
            Surplus::Send { home } => !has(&census.trash, home, *index) && self.takers(Trust::Full)(home),
            Surplus::Hand { .. } if is_vetting => false,
            Surplus::Hand { home } => {
                census.homes.contains(home) && (is_full || (is_steady(home) && !self.stays_for(home)))
            }
        });
        can_go.copied().collect()
    }

    /// Whether a copy stays although its `home` has the shard. A home that was lately away for long enough to have its
    /// shards rebuilt may well be again. The copy needs a disk that is half empty, and must not count against a quota.
    fn stays_for(&self, home: &NodeId) -> bool {
        let Self { at, census, .. } = self;
        let table = &self.at.view.table;
        at.scores.was_away_for(home, at.config.repair_lazy_after)
            && table.record(&at.view.me).is_some_and(|record| record.used() < record.capacity / 2)
            && !table.vaults().any(|cert| cert.quota() > 0 && VaultTag::from(&cert.vault()) == census.vault)
    }

    /// Where each shard goes when this node leaves: home if possible, otherwise to a node without any of the stripe.
    /// A vetted node comes before a new one.
    pub(crate) fn departure(&self) -> Vec<(usize, Handoff)> {
        let me = self.at.view.me;
        let walk = self.at.walk(self.stripe, self.census.scheme);
        let facts = self.census.facts(&walk, self.up);
        let assignment = plan::assignment(&facts);
        let mut others = plan::holders(&facts);
        others.retain(|(node, _)| *node != me && walk.contains(node));
        // A node that does not call itself full may still lack room for a shard of this size.
        let has_room = |node: &NodeId| {
            self.at.view.table.takes_shards(node) && !self.at.refusals.keeps_refusing(*node, self.census.len)
        };
        let may_hold = |node: &&NodeId| has_room(node) || facts.live.contains_key(node);
        let ring: Vec<&NodeId> = walk.iter().filter(may_hold).collect();
        // Each of these that is up has a shard that counts. An absent one without a shard gets it from repair.
        let is_saturated = others.len() == ring.iter().filter(|node| self.up.contains(node)).count();
        let enough = holders_to_forgo(facts.scheme, ring.len()).filter(|it| is_saturated && *it <= others.len());
        let is_too_wide = || ring.len() <= facts.scheme.k() && is_left_behind(&self.at.view.table, self.census.vault);
        let handoff = |index| {
            if let Some(enough) = enough {
                return Handoff::Forgo(others[..enough].to_vec());
            }
            let home = assignment.home_of(index).filter(|home| *home != me && self.up.contains(home));
            let is_new = |node: &NodeId| !self.at.view.is_vetted(node);
            let keepers = home.filter(|home| has(facts.live, home, index)).into_iter();
            let free = plan::refuges(&facts, me).filter(|node| Some(*node) != home);
            let mut takers = Vec::from_iter(home.into_iter().chain(free).filter(self.takers(Trust::Suspect)));
            takers.sort_by_key(is_new);
            match keepers.chain(plan::keepers(&facts, me, index)).min_by_key(is_new) {
                Some(keeper) if !is_new(&keeper) || takers.iter().all(is_new) => {
                    Handoff::Drop { keeper, is_home: home == Some(keeper) && self.census.homes.contains(&keeper) }
                }
                Some(keeper) => {
                    takers.retain(|node| !is_new(node));
                    Handoff::Cover { keeper, takers }
                }
                None if takers.is_empty() && is_too_wide() => self.double_up(&walk, index),
                None if takers.is_empty() => self.beside_duplicate(&facts, index),
                None => Handoff::Send(takers),
            }
        };
        self.mine().map(|index| (index, handoff(index))).collect()
    }

    /// Gives a shard to a node that counts for nothing so far, as others have the same shards. It keeps such a copy
    /// while the home is full or new.
    fn beside_duplicate(&self, facts: &StripeFacts<'_>, index: usize) -> Handoff {
        let me = self.at.view.me;
        let staying = BTreeSet::from_iter(facts.walk.iter().copied().filter(|it| *it != me && self.up.contains(it)));
        let holders = BTreeMap::from_iter(plan::holders(&StripeFacts { up: &staying, ..*facts }));
        match holders.iter().find(|(_, held)| **held == index) {
            Some((&keeper, _)) if plan::is_spare(facts, me, index) => Handoff::Drop { keeper, is_home: false },
            _ => {
                // Of two nodes with the same shard, either may be the one with room.
                let is_idle = |node: &NodeId| {
                    let others = BTreeSet::from_iter(staying.iter().copied().filter(|other| other != node));
                    plan::holders(&StripeFacts { up: &others, ..*facts }).len() == holders.len()
                };
                let idle = staying.iter().filter(|node| !has(facts.live, node, index) && is_idle(node));
                let mut takers = Vec::from_iter(idle.copied().filter(self.takers(Trust::Suspect)));
                takers.sort_by_key(|node| holders.contains_key(node));
                Handoff::Send(takers)
            }
        }
    }

    /// Gives a shard to a node that has another of the stripe, so that the stripe stays readable on too few machines.
    fn double_up(&self, walk: &[NodeId], index: usize) -> Handoff {
        let live = &self.census.live;
        let mut others =
            Vec::from_iter(walk.iter().copied().filter(|it| *it != self.at.view.me && self.up.contains(it)));
        if let Some(keeper) = others.iter().find(|node| has(live, node, index)) {
            return Handoff::Forgo(vec![(*keeper, index)]);
        }
        others.retain(self.takers(Trust::Suspect));
        others.sort_by_key(|node| (!self.at.view.is_vetted(node), live.get(node).map(BTreeSet::len)));
        Handoff::Send(others)
    }

    /// The shards that may go when this node holds more than it offers.
    pub(crate) fn reliefs(&self) -> Vec<(Relief, StripeId, usize)> {
        let Self { at, up, stripe, census } = self;
        let view = &self.at.view;
        // Walking as if this node were away keeps the zones within their cap.
        let present = view.ring.present(|node| *node != view.me && up.contains(node));
        let others = view.ring.walk_stripe(stripe, census.scheme).among(&present);
        let takers: Vec<NodeId> = others.iter().filter(self.takers(Trust::Full)).collect();
        let walk = at.walk(stripe, census.scheme);
        let facts = StripeFacts { stand_ins: &takers, ..census.facts(&walk, up) };
        let zone = |node: &NodeId| view.table.record(node).map_or("", |record| record.cert.zone());
        self.mine().filter_map(|index| Some((relief(&facts, view.me, index, zone)?, **stripe, index))).collect()
    }

    /// The shards to rebuild from, cheapest first: own ones, then others by their `cost`, then distrusted ones.
    /// Each stripe has its own order of equals, so that all lines are used.
    pub(crate) fn sources<C: Ord>(&self, cost: impl Fn(&NodeId) -> C) -> Vec<(NodeId, usize)> {
        let mut sources: Vec<_> = shards(&self.census.live).filter(|(node, _)| self.at.view.is_up(node)).collect();
        let lot = |node: &NodeId| *blake3::keyed_hash(self.stripe.as_bytes(), node.as_bytes()).as_bytes();
        sources.sort_by_cached_key(|(node, _)| (*node != self.at.view.me, cost(node), lot(node)));
        sources.extend(shards(&self.census.evicted));
        sources
    }

    /// Drops the shards that no node is likely to take from `to_rebuild`, and puts the best targets first.
    pub(crate) fn choose_targets(&self, to_rebuild: &mut Vec<(usize, Vec<NodeId>)>, is_slow: impl Fn(&NodeId) -> bool) {
        let view = &self.at.view;
        let k = self.census.scheme.k();
        let needs_vetted =
            view.has_vetted_nodes() && self.census.live.keys().filter(|it| view.is_vetted(it)).count() <= k;
        for (_, targets) in to_rebuild.iter_mut() {
            targets.retain(self.takers(Trust::Suspect));
            // The plan's order decides between equals.
            targets.sort_by_cached_key(|node| {
                (self.at.scores.trust(node), needs_vetted && !view.is_vetted(node), is_slow(node))
            });
        }
        to_rebuild.retain(|(_, targets)| !targets.is_empty());
        let takers: BTreeSet<NodeId> = to_rebuild.iter().flat_map(|(_, targets)| targets).copied().collect();
        to_rebuild.truncate(takers.len());
    }

    /// Whether a repair only stands in for a home that is away, while the stripe has a shard to spare. That must not
    /// fill the other disks, or one large machine's holiday would stop everybody's backups.
    pub(crate) fn is_precaution(&self) -> bool {
        let view = &self.at.view;
        let scheme = self.census.scheme;
        let homes = view.ring.walk_stripe(self.stripe, scheme).take(scheme.n());
        let walk = self.at.walk(self.stripe, scheme);
        homes.iter().any(|home| !view.is_up(home))
            && plan::holders(&self.census.facts(&walk, self.up)).len() > scheme.k()
    }

    /// The nodes to tell when a shard has moved: the other holders and the homes.
    pub(crate) fn audience(&self) -> BTreeSet<NodeId> {
        let view = &self.at.view;
        let scheme = self.census.scheme;
        let homes = view.ring.walk_stripe(self.stripe, scheme).take(scheme.n());
        let nodes = homes.into_iter().chain(self.census.live.keys().copied());
        nodes.filter(|node| *node != view.me && view.is_up(node)).collect()
    }
}
