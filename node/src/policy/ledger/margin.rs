//! Finds the weakest of the stripes that the ledger remembers. It is here for programs that were written against a
//! released version: the verdict rests on the inventory's count.

use std::cmp::{Reverse, min_by_key};
use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{VAULTS_LIMIT, mark};
use smallvec::SmallVec;

use super::Ledger;
use crate::membership::View;
use crate::policy::plan::Condition;
use crate::policy::situation::Situation;
use crate::store::Held;

/// How the weakest stripes stand.
#[derive(Debug, Default)]
pub struct Margin {
    /// Some stripes were not looked at yet.
    pub has_unseen: bool,
    /// The nodes whose shards are counted.
    pub holders: BTreeSet<NodeId>,
    /// The nodes that running puts may reach.
    pub possible: BTreeSet<NodeId>,
    /// The scheme with the smallest n, and among those with the largest k.
    pub narrowest: Option<Scheme>,
    /// The fewest spare shards of a readable stripe.
    pub spare: Option<usize>,
    /// The stripes with so few.
    pub weakest: Share,
    /// The stripes that cannot be read.
    pub unreadable: Option<Share>,
    /// The most holders that one of those lacks.
    pub needed: usize,
    /// Their absent holders.
    pub awaited: BTreeSet<NodeId>,
    /// The nodes whose shards are missing, and are not waited for.
    pub replaced: BTreeSet<NodeId>,
    /// A stripe that was never seen whole cannot be read, and its put may have been acknowledged.
    pub doubtful: bool,
    /// Some stripe needs repair, or a returned node is not heard yet. So the next pass may find other figures.
    pub is_changing: bool,
    /// The part of [`Ledger::repair_bytes`] that waits for nothing.
    pub repairing_bytes: u64,
    /// One node of each zone that has several holders of a stripe, and without which that stripe is unreadable.
    pub vital: BTreeSet<NodeId>,
    /// For each member that shares its zone, the zone's first member.
    zones: BTreeMap<NodeId, NodeId>,
}

impl Margin {
    /// The margin of no stripes in this cluster.
    #[must_use]
    pub fn new(view: &View) -> Self {
        let mut by_zone: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        view.table.members().for_each(|record| by_zone.entry(record.cert.zone()).or_default().push(record.node()));
        let shared = by_zone.iter().filter(|(zone, nodes)| !zone.is_empty() && nodes.len() > 1);
        let zones = shared.flat_map(|(_, nodes)| nodes.iter().map(|node| (*node, nodes[0]))).collect();
        Self { zones, ..Self::default() }
    }

    /// One node of each zone that has more of a stripe's `holders` than it can `spare`.
    fn vital_among(&self, holders: impl Iterator<Item = NodeId>, spare: usize) -> SmallVec<[NodeId; 16]> {
        let mut zones: SmallVec<[NodeId; 16]> = holders.filter_map(|node| self.zones.get(&node).copied()).collect();
        zones.sort_unstable();
        zones.chunk_by(PartialEq::eq).filter(|same| same.len() > spare.max(1)).map(|same| same[0]).collect()
    }
}

/// This node's share of some stripes. The shares of all holders add up to the stripes' data.
#[derive(Debug, Default)]
pub struct Share {
    /// Bytes of data.
    pub bytes: u64,
    /// The marks of the vaults.
    pub vaults: BTreeSet<u32>,
}

impl Share {
    fn add(&mut self, held: &Held, holders: usize) {
        self.bytes += u64::from(held.len) * held.scheme.k() as u64 / holders.max(1) as u64;
        if self.vaults.len() < VAULTS_LIMIT {
            self.vaults.insert(mark(&held.vault.0));
        }
    }
}

impl Ledger {
    /// Adds the stripe of a live shard to `margin`. Nobody misses the data of a vault that `is_ending`.
    pub fn weigh(&self, at: &Situation<'_>, stripe: &StripeId, held: &Held, is_ending: bool, margin: &mut Margin) {
        let locations = &self.locations;
        let shortage = self.shortages.get(stripe);
        let scheme = held.scheme;
        margin.narrowest = Some(min_by_key(margin.narrowest.unwrap_or(scheme), scheme, |it| (it.n(), Reverse(it.k()))));
        let mut there = locations.there(stripe).map(|(_, node)| margin.holders.insert(node)).count();
        if there == 0 {
            margin.has_unseen |= !is_ending;
            return;
        }
        // Memory has one holder for each shard, and that may be an absent home that this node has sent it to.
        if locations.there(stripe).all(|(index, node)| index != held.index && node != at.view.me) {
            margin.holders.insert(at.view.me);
            there += 1;
        }
        if !held.complete && shortage.is_some_and(|shortage| shortage.is_left_over) {
            return;
        }
        // After a repair or a new lineage, memory lacks shards that the next look will find.
        let is_doubted = || locations.doubted(stripe).is_some_and(|nodes| !nodes.is_empty());
        margin.is_changing |= shortage.is_some() || (there < scheme.n() && is_doubted());
        let due = shortage.filter(|shortage| shortage.is_due() && !self.malformed.contains(stripe));
        margin.repairing_bytes += due.map_or(0, |shortage| shortage.bytes);
        let given_up = || locations.given_up(stripe, self.patience(at, stripe), at.now);
        let is_confirmed = || {
            let by_others = shortage.is_some_and(|shortage| shortage.judgement.condition == Condition::Unreadable);
            held.complete || by_others || locations.was_whole(stripe)
        };
        let k = scheme.k();
        let acknowledged = scheme.degraded_minimum();
        let reachable = there + shortage.map_or(0, |shortage| shortage.doubled);
        if reachable >= k {
            if there < acknowledged && shortage.is_some_and(|shortage| shortage.is_new()) && !is_confirmed() {
                // The put was still running. It either fails, or reaches so many of the nodes that are up.
                let (up, absent) = candidates(at, stripe, scheme);
                there = there.max(acknowledged.min(scheme.n().saturating_sub(absent)));
                margin.possible.extend(up);
            }
            if there < scheme.n() {
                margin.replaced.extend(given_up());
            }
            let spare = there.saturating_sub(k);
            if !margin.zones.is_empty() {
                margin.vital.extend(margin.vital_among(locations.there(stripe).map(|(_, node)| node), spare));
            }
            if margin.spare.is_none_or(|fewest| spare < fewest) {
                (margin.spare, margin.weakest) = (Some(spare), Share::default());
            }
            if margin.spare == Some(spare) {
                margin.weakest.add(held, there);
            }
        } else if !is_ending && is_confirmed() {
            margin.unreadable.get_or_insert_default().add(held, there);
            margin.needed = margin.needed.max(k - reachable);
            // A holder with a new lineage may still have this shard.
            let unheard = locations.unheard(stripe).filter(|node| at.view.is_up(node));
            margin.awaited.extend(locations.away(stripe).chain(unheard));
        } else if !is_ending {
            margin.doubtful |= there + self.may_have_been(at, stripe, scheme) >= acknowledged;
        }
    }

    /// How many shards a put may have placed besides those that are there: on silent or absent nodes, or since gone.
    pub(super) fn may_have_been(&self, at: &Situation<'_>, stripe: &StripeId, scheme: Scheme) -> usize {
        let silent = self.locations.doubted(stripe).into_iter().flatten().filter(|node| at.view.is_up(node)).count();
        let absent = candidates(at, stripe, scheme).1.max(self.locations.away(stripe).count());
        silent + absent + self.locations.gone(stripe)
    }
}

/// The homes and first stand-ins that a put may have used: those that are up, and the number of the others.
fn candidates(at: &Situation<'_>, stripe: &StripeId, scheme: Scheme) -> (Vec<NodeId>, usize) {
    let walk = at.view.ring.walk_stripe(stripe, scheme);
    let nodes = walk.iter().filter(|node| at.view.table.takes_shards(node) || !at.view.is_up(node));
    let (up, absent): (Vec<_>, Vec<_>) = nodes.take(scheme.n() + scheme.m() / 2).partition(|node| at.view.is_up(node));
    (up, absent.len())
}
