//! Plans a stripe's repair, as a pure function of its holders and the nodes that are up.
//!
//! Every holder plans on its own, and two planners with the same facts make the same plan. The central step is a
//! maximum matching of shard indices to nodes: two shards on one node are lost together, so each node counts for one.
//!
//! An *index* is a shard's number within its stripe. A shard is *live* if it is not in the trash, from which it could
//! be *revived*. The stripe's *leaders* are the nodes that may repair it, in turn: normally its reachable holders, in
//! preference order.
//!
//! The end of the file applies the same facts to rebalancing: it finds the shards that are not on their homes.

mod matching;

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::NodeId;
use potluck_proto::placement::assignment::{ShardAssignment, assign};
use potluck_proto::stripe::Scheme;

use self::matching::maximum_matching;

/// The planner's input for one stripe.
#[derive(Debug, Clone)]
pub(crate) struct StripeFacts<'a> {
    /// The stripe's erasure coding scheme.
    pub(crate) scheme: Scheme,
    /// All nodes of the ring, in the stripe's order of preference.
    pub(crate) preference_list: &'a [NodeId],
    /// The nodes that may receive a rebuilt shard, best first. Their order is the preference list of a ring without the
    /// absent nodes, so that the shards stay spread over the zones.
    pub(crate) rebuild_targets: &'a [NodeId],
    /// The nodes that are up.
    pub(crate) up: &'a BTreeSet<NodeId>,
    /// The indices that each node holds, by its answer or by repair's cache. Leaving and lost nodes may be included.
    pub(crate) live: &'a BTreeMap<NodeId, BTreeSet<usize>>,
    /// The indices that only temporarily absent nodes hold. They count as stored, but not as reachable.
    pub(crate) absent: &'a BTreeMap<NodeId, BTreeSet<usize>>,
    /// The indices in each node's trash.
    pub(crate) trash: &'a BTreeMap<NodeId, BTreeSet<usize>>,
    /// The indices on nodes that were evicted, or have failed audits. They do not count, but repair may read them.
    pub(crate) uncounted: &'a BTreeMap<NodeId, BTreeSet<usize>>,
    /// Whether k of its shards were once confirmed to exist.
    pub(crate) was_ever_readable: bool,
}

/// A stripe's health. The variants are ordered from the healthiest on, and comparisons rely on that order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StripeCondition {
    /// All n indices are on separate nodes that are up.
    Whole,
    /// All n indices are stored, but some are on temporarily absent nodes, which repair waits for.
    Waiting,
    /// Some indices are missing, but enough are reachable.
    Degraded,
    /// So few are reachable that a repair goes before others: see [`URGENT_MARGIN`].
    AtRisk,
    /// Fewer than k are reachable, although k once existed. The stripe is unreadable until holders return.
    Unreadable,
    /// Fewer than k are reachable, and k were never confirmed to exist: an abandoned upload.
    Unconfirmed,
}

impl StripeCondition {
    /// Classifies a stripe by its numbers of distinct shards: those that are `reachable`, those of them that are on
    /// `separate` nodes, and further ones on temporarily `absent` nodes. For example, if A has shards 0 and 1, and B
    /// has shard 2, three are reachable and two are separate.
    #[must_use]
    pub(crate) fn classify(
        scheme: Scheme,
        reachable: usize,
        separate: usize,
        absent: usize,
        was_ever_readable: bool,
    ) -> Self {
        if reachable < scheme.k() {
            if was_ever_readable { Self::Unreadable } else { Self::Unconfirmed }
        } else if separate == scheme.n() {
            Self::Whole
        } else if separate <= scheme.k() + URGENT_MARGIN {
            Self::AtRisk
        } else if separate + absent >= scheme.n() {
            Self::Waiting
        } else {
            Self::Degraded
        }
    }

    /// Returns whether the stripe needs no repair.
    #[must_use]
    pub(crate) fn needs_no_repair(self) -> bool {
        self <= Self::Waiting
    }
}

/// One step of a repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RepairStep {
    /// The node takes the shard out of its trash.
    Revive {
        /// The node that has it.
        node: NodeId,
        /// The shard's index.
        index: usize,
    },
    /// The shard is rebuilt from k others and put on the first of these nodes that takes it.
    Rebuild {
        /// The shard's index.
        index: usize,
        /// The candidates, best first.
        targets: Vec<NodeId>,
    },
}

/// Why nothing can or need be done for a stripe that lacks shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepairObstacle {
    /// The missing shards are on temporarily absent nodes.
    AbsentHolders,
    /// Fewer than k are left to rebuild from.
    TooFewShards,
    /// Every node that is up already holds a distinct shard of the stripe.
    TooFewNodes,
    /// The nodes that could hold a shard accept none.
    NoSpace,
}

/// A stripe's condition, and the steps that repair it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RepairPlan {
    /// The stripe's health.
    pub(crate) condition: StripeCondition,
    /// Distinct indices on nodes that are up.
    pub(crate) reachable: usize,
    /// Indices without a separate holder that is up.
    pub(crate) missing: usize,
    /// Why there are no steps although shards are missing.
    pub(crate) obstacle: Option<RepairObstacle>,
    /// The steps in order; empty if nothing can or need be done.
    pub(crate) steps: Vec<RepairStep>,
    /// The nodes that may act, in turn: the live holders in preference order, then those off the ring. Without live
    /// holders, the nodes that have a shard in their trash.
    pub(crate) leaders: Vec<NodeId>,
}

/// With this many reachable shards beyond k, or fewer, a stripe is at risk.
pub(crate) const URGENT_MARGIN: usize = 1;

/// Assigns each index to a home, preferring one that already holds it.
///
/// Suppose that home A is down with shard 0, home B is empty, and shard 1 is lost. If A were ignored, B might be
/// assigned shard 0, which is not rebuilt while repair waits for A. So absent homes keep their indices too.
#[must_use]
pub(crate) fn assignment(facts: &StripeFacts<'_>) -> ShardAssignment {
    let homes = &facts.preference_list[..facts.preference_list.len().min(facts.scheme.n())];
    assign(homes, facts.scheme.n(), |home| facts.live.get(home).or_else(|| facts.absent.get(home)))
}

/// Pairs as many indices as possible with separate holders, like `maximum_matching`, but prefers nodes that are early
/// in the preference list. The first leader is always included, because repair caches these holders and later finds
/// the leader in that cache.
#[must_use]
pub(crate) fn one_holder_per_index(facts: &StripeFacts<'_>) -> Vec<(NodeId, usize)> {
    let live = live_up(facts);
    let mut maximum = maximum_matching(facts.scheme.n(), &live);
    // First choose greedily: in leader order, each holder takes its first index that is still unpaired.
    let mut paired_indices = BTreeSet::new();
    let mut holders = Vec::new();
    for node in in_leader_order(facts.preference_list, live.keys().copied()) {
        if let Some(index) = live[&node].iter().find(|index| !paired_indices.contains(*index)) {
            paired_indices.insert(*index);
            holders.push((node, *index));
        }
    }
    if holders.len() >= maximum.len() {
        return holders;
    }

    // The greedy choice is not maximal. Use the matching, with the leader swapped in if it is missing.
    if let Some((leader, index)) = holders.first()
        && maximum.values().all(|node| node != leader)
    {
        maximum.insert(*index, *leader);
    }
    maximum.into_iter().map(|(index, node)| (node, index)).collect()
}

/// Returns the holdings of the nodes that are up.
fn live_up<'a>(facts: &StripeFacts<'a>) -> BTreeMap<NodeId, &'a BTreeSet<usize>> {
    let live = facts.live.iter().filter(|(node, held)| facts.up.contains(node) && !held.is_empty());
    live.map(|(node, held)| (*node, held)).collect()
}

/// Plans one stripe's repair.
#[must_use]
pub(crate) fn plan(facts: &StripeFacts<'_>) -> RepairPlan {
    let n = facts.scheme.n();
    let live_up = live_up(facts);
    let coverage = Coverage::new(facts, &live_up);
    let matched_count = coverage.matched.len();
    let condition = StripeCondition::classify(
        facts.scheme,
        coverage.reachable.len(),
        matched_count,
        coverage.absent.len(),
        facts.was_ever_readable,
    );

    // Find the indices that need a new holder.
    let mut wanted = wanted_indices(facts, &coverage, condition);
    // If no index is wanted, every unmatched one is on an absent node.
    let waits_only_for_absent_holders = wanted.is_empty();
    let up_node_count = facts.preference_list.iter().filter(|node| facts.up.contains(node)).count();
    let free_node_count = n.min(up_node_count).saturating_sub(matched_count);
    // Each node counts for only one index, so further ones would have nowhere to go.
    wanted.truncate(free_node_count);

    // Revive those that are in some node's trash, and rebuild the rest.
    let Revivals { mut steps, to_rebuild, occupied_nodes, source_indices } = plan_revivals(facts, &coverage, wanted);
    let has_enough_sources = source_indices.len() >= facts.scheme.k();
    if has_enough_sources {
        let is_free = |node: &NodeId| facts.up.contains(node) && !occupied_nodes.contains(node);
        let mut target_nodes: Vec<NodeId> = facts.rebuild_targets.iter().copied().filter(is_free).collect();
        // Nodes without any shard come before those with a duplicate.
        target_nodes.sort_by_cached_key(|node| live_up.contains_key(node));
        add_rebuild_steps(facts, &to_rebuild, &target_nodes, &mut steps);
    }

    let obstacle = if !steps.is_empty() || matched_count == n {
        None
    } else if !has_enough_sources {
        Some(RepairObstacle::TooFewShards)
    } else if waits_only_for_absent_holders {
        Some(RepairObstacle::AbsentHolders)
    } else if up_node_count <= matched_count {
        Some(RepairObstacle::TooFewNodes)
    } else {
        Some(RepairObstacle::NoSpace)
    };
    let leaders = find_leaders(facts, &live_up);
    RepairPlan { condition, reachable: coverage.reachable.len(), missing: n - matched_count, obstacle, steps, leaders }
}

/// The steps that take shards out of the trash, and the stripe's state after them.
struct Revivals {
    steps: Vec<RepairStep>,
    /// The indices that cannot be revived.
    to_rebuild: Vec<usize>,
    /// The nodes that already count for one index.
    occupied_nodes: BTreeSet<NodeId>,
    /// The indices that a rebuild can read, including those on evicted nodes.
    source_indices: BTreeSet<usize>,
}

/// Revives as many of the `wanted` indices as possible, since that is cheaper than rebuilding them.
fn plan_revivals(facts: &StripeFacts<'_>, coverage: &Coverage, wanted: Vec<usize>) -> Revivals {
    let mut steps = Vec::new();
    let mut to_rebuild = Vec::new();
    let mut occupied_nodes: BTreeSet<NodeId> = coverage.matched.values().copied().collect();
    let mut source_indices = coverage.reachable.clone();
    source_indices.extend(facts.uncounted.values().flatten());
    for index in wanted {
        if let Some(node) = node_to_revive_on(facts, coverage, &occupied_nodes, index) {
            occupied_nodes.insert(node);
            source_indices.insert(index);
            steps.push(RepairStep::Revive { node, index });
        } else if !coverage.absent.contains(&index) {
            to_rebuild.push(index);
        }
    }
    Revivals { steps, to_rebuild, occupied_nodes, source_indices }
}

/// Which of a stripe's indices have a holder.
struct Coverage {
    /// The indices on nodes that are up.
    reachable: BTreeSet<usize>,
    /// As many of those as possible, each with a separate holder.
    matched: BTreeMap<usize, NodeId>,
    /// The indices that are not matched, but are on temporarily absent nodes.
    absent: BTreeSet<usize>,
}

impl Coverage {
    fn new(facts: &StripeFacts<'_>, live_up: &BTreeMap<NodeId, &BTreeSet<usize>>) -> Self {
        let n = facts.scheme.n();
        let reachable = live_up.values().flat_map(|held| held.iter().copied()).collect();
        let matched = maximum_matching(n, live_up);
        let on_absent_nodes = facts.absent.values().flatten().copied();
        let absent = on_absent_nodes.filter(|index| *index < n && !matched.contains_key(index)).collect();
        Self { reachable, matched, absent }
    }
}

/// Returns the live holders that are up, in leader order. If there are none, returns the nodes with a shard in their
/// trash.
fn find_leaders(facts: &StripeFacts<'_>, live_up: &BTreeMap<NodeId, &BTreeSet<usize>>) -> Vec<NodeId> {
    if !live_up.is_empty() {
        return in_leader_order(facts.preference_list, live_up.keys().copied());
    }
    let in_trash = facts.trash.iter().filter(|(node, held)| facts.up.contains(node) && !held.is_empty());
    in_leader_order(facts.preference_list, in_trash.map(|(node, _)| *node))
}

/// Returns the indices that need a new holder: first the missing ones, then those that only share a node with another.
fn wanted_indices(facts: &StripeFacts<'_>, coverage: &Coverage, condition: StripeCondition) -> Vec<usize> {
    let Coverage { reachable, matched, absent } = coverage;
    let mut wanted: Vec<usize> =
        (0..facts.scheme.n()).filter(|index| !matched.contains_key(index) && !absent.contains(index)).collect();
    wanted.sort_by_key(|index| (reachable.contains(index), *index));
    // An absent holder's shard is not rebuilt. But reviving a copy from the trash is free, and helps a stripe at risk.
    if condition >= StripeCondition::AtRisk {
        let is_in_trash =
            |index: &&usize| facts.trash.iter().any(|(node, held)| facts.up.contains(node) && held.contains(index));
        wanted.extend(absent.difference(reachable).filter(is_in_trash));
    }
    wanted
}

/// Returns the best node that can take an unreachable shard out of its trash, preferring one that is not among the
/// `occupied_nodes`.
fn node_to_revive_on(
    facts: &StripeFacts<'_>,
    coverage: &Coverage,
    occupied_nodes: &BTreeSet<NodeId>,
    index: usize,
) -> Option<NodeId> {
    if coverage.reachable.contains(&index) {
        return None;
    }
    let in_trash = facts.trash.iter().filter(|(node, held)| facts.up.contains(node) && held.contains(&index));
    // A node that is off the ring, and so not in the preference list, is leaving and has trashed its shard on purpose.
    // Revive that shard only if the stripe has no spare one.
    let has_no_spare = coverage.matched.len() <= facts.scheme.k();
    let candidates =
        in_trash.map(|(node, _)| *node).filter(|node| has_no_spare || facts.preference_list.contains(node));
    candidates.min_by_key(|node| (occupied_nodes.contains(node), preference_position(facts.preference_list, node)))
}

/// Lists the targets for each index to rebuild: its assigned home, then the other free nodes in order.
fn add_rebuild_steps(
    facts: &StripeFacts<'_>,
    to_rebuild: &[usize],
    target_nodes: &[NodeId],
    steps: &mut Vec<RepairStep>,
) {
    let assignment = assignment(facts);
    let mut used_targets: BTreeSet<NodeId> = BTreeSet::new();
    for &index in to_rebuild {
        let home = assignment.home_of(index).filter(|home| target_nodes.contains(home) && !used_targets.contains(home));
        let first = home.or_else(|| {
            // A home that the assignment keeps for another missing index is left to that one.
            let is_reserved = |node: &NodeId| {
                to_rebuild.iter().any(|other| *other != index && assignment.home_of(*other) == Some(*node))
            };
            let candidates = || target_nodes.iter().copied().filter(|node| !used_targets.contains(node));
            candidates().find(|node| !is_reserved(node)).or_else(|| candidates().next())
        });
        let Some(first) = first else { continue };
        used_targets.insert(first);
        let mut targets = vec![first];
        targets.extend(target_nodes.iter().copied().filter(|node| *node != first));
        steps.push(RepairStep::Rebuild { index, targets });
    }
}

/// Returns a sort key for a stripe's holders: by the preference list, and then those off the ring by id. The first that
/// is up is the first leader. All code that picks a leader must use this key, or two nodes could both report the same
/// stripe in their status.
pub(super) fn leader_rank(preference_list: &[NodeId], node: &NodeId) -> usize {
    /// Exceeds every position in a preference list.
    const FIRST_RANK_OFF_RING: u32 = 1 << 31;
    if let Some(position) = preference_list.iter().position(|other| other == node) {
        return position;
    }
    let first_31_bits_of_id = u32::from_be_bytes(node.0.as_chunks().0[0]) >> 1;
    (FIRST_RANK_OFF_RING + first_31_bits_of_id) as usize
}

fn in_leader_order(preference_list: &[NodeId], holders: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
    let mut holders = Vec::from_iter(holders);
    holders.sort_by_cached_key(|node| leader_rank(preference_list, node));
    holders
}

/// Returns a node's position in `preference_list`, or `usize::MAX` if it is not in it.
pub(super) fn preference_position(preference_list: &[NodeId], node: &NodeId) -> usize {
    preference_list.iter().position(|other| other == node).unwrap_or(usize::MAX)
}

/// What a node should do with a *surplus* shard: one that it holds although another node is the shard's home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShardMove {
    /// Send the shard to its home, which lacks it.
    Send {
        /// The home.
        home: NodeId,
    },
    /// The home claims the shard. This copy goes to the trash once the home has been up long enough and passes an
    /// audit.
    Release {
        /// The home.
        home: NodeId,
    },
}

impl ShardMove {
    pub(crate) fn home(self) -> NodeId {
        let (Self::Send { home } | Self::Release { home }) = self;
        home
    }

    pub(crate) fn is_send(self) -> bool {
        matches!(self, Self::Send { .. })
    }
}

/// Returns the misplaced shards on `me`, each with its move. A shard whose home is not up is left out.
#[must_use]
pub(crate) fn moves_to_homes(facts: &StripeFacts<'_>, me: NodeId) -> Vec<(usize, ShardMove)> {
    moves_to_homes_with(&assignment(facts), facts, me)
}

/// Like `moves_to_homes`, with the facts' `assignment` computed once for many nodes.
#[must_use]
pub(crate) fn moves_to_homes_with(
    assignment: &ShardAssignment,
    facts: &StripeFacts<'_>,
    me: NodeId,
) -> Vec<(usize, ShardMove)> {
    let Some(local_indices) = facts.live.get(&me) else { return Vec::new() };
    let mut found = Vec::new();
    for &index in local_indices {
        if !assignment.is_surplus(&me, index) {
            continue;
        }
        let Some(home) = assignment.home_of(index).filter(|home| *home != me && facts.up.contains(home)) else {
            continue;
        };
        let is_held_by_home = facts.live.get(&home).is_some_and(|held| held.contains(&index));
        if !is_held_by_home {
            found.push((index, ShardMove::Send { home }));
        } else if is_redundant_copy(facts, me, index) {
            found.push((index, ShardMove::Release { home }));
        }
    }
    found
}

/// Returns whether `me` can drop this copy without shrinking the matching. It cannot if, for example, the home has
/// shards 1 and 2, and `me` has shard 1. The home counts for only one of them, so the other would be rebuilt at once.
pub(super) fn is_redundant_copy(facts: &StripeFacts<'_>, me: NodeId, index: usize) -> bool {
    let n = facts.scheme.n();
    let mut live = live_up(facts);
    let maximum = maximum_matching(n, &live).len();
    let Some(local_indices) = live.get_mut(&me) else { return true };
    let without_copy = *local_indices - &BTreeSet::from([index]);
    *local_indices = &without_copy;
    maximum_matching(n, &live).len() == maximum
}

/// Returns the other nodes, in preference order, whose sole shard of the stripe is this one, so that `me` may rely on
/// them. A node with several shards counts for only one of them.
pub(crate) fn sole_holders_of(facts: &StripeFacts<'_>, me: NodeId, index: usize) -> impl Iterator<Item = NodeId> {
    let only = BTreeSet::from([index]);
    others_up(facts, me).filter(move |node| facts.live.get(node) == Some(&only))
}

/// Returns the nodes, in preference order, with no shard of the stripe. They may take a shard that its home does not.
pub(crate) fn free_nodes(facts: &StripeFacts<'_>, me: NodeId) -> impl Iterator<Item = NodeId> {
    others_up(facts, me).filter(|node| !facts.live.contains_key(node))
}

fn others_up(facts: &StripeFacts<'_>, me: NodeId) -> impl Iterator<Item = NodeId> {
    facts.preference_list.iter().copied().filter(move |node| *node != me && facts.up.contains(node))
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
