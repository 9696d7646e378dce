//! Limits how many stripes repair tracks individually. When a node dies, millions may need work, so only a bounded
//! *window* of them is admitted to the `RepairLedger`, repair's state. The ledger caches their holders, and schedules
//! *assessments* on its agenda, in which those holders are asked for their shards.
//!
//! Each pass over the local stripes makes these calls:
//!
//! 1. `Window::begin` resets the *lanes*, one queue of limited size for each kind of `Work`.
//! 2. `triage` judges each stripe by the inventory alone. If it needs work, it competes for a place in its lane.
//! 3. `select_candidates` returns the winners, and `admit` puts each in the ledger.
//!
//! Half of a lane goes to the stripes with the fewest spare shards. The other half is a random sample, so that stripes
//! that cannot be repaired do not keep all others out. For the same reason an overflowing lane is *refilled* from time
//! to time: its stripes give up their places, and all compete again.
//!
//! Stripes outside the window still appear in the node's status. Each is tallied by its *leader*, the first reachable
//! holder in its preference list, so that it counts once in the cluster.

mod classify;

use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::verdict::shortfall::Reason;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::RepairLedger;
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::locations::InventoryHolders;
use crate::repair::policy::plan::StripeCondition;
use crate::repair::policy::reason::Deficit;
use crate::store::ShardInfo;

/// The most stripes in the ledger for each kind of work.
pub(crate) const LANE_SIZE: usize = 8192;

/// A window that leaves stripes out is refilled from scratch this often, so that unrepairable stripes do not block it.
const REFILL_INTERVAL: Duration = Duration::from_secs(3600);

/// A multiplier for hashing: an odd number with well-mixed bits.
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A local stripe, as the inventory describes it.
pub(crate) struct InventoriedStripe {
    pub(crate) stripe: StripeId,
    /// One of its local shards. Its flag `complete` (k shards once existed) is also set if the inventory lists the
    /// stripe.
    pub(crate) local_shard: ShardInfo,
    /// Whether a shard is known to be lost.
    pub(crate) has_lost_shard: bool,
    /// Each live shard's holder and index.
    pub(crate) shards: SmallVec<[(NodeId, usize); 12]>,
    /// The nodes that claim further shards, and have failed an audit of them.
    pub(crate) unproved: Vec<NodeId>,
}

/// What a stripe needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    /// Shards are missing, and a node could take one.
    Repair,
    /// A local shard belongs elsewhere.
    Move,
    /// Only returning nodes, more space or the trash can help.
    Wait,
}

/// A stripe that competes for a place in the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// The lowest rank wins. It is the default in the random half of a lane.
    rank: Rank,
    /// A pseudo-random number that breaks ties.
    tiebreak: u64,
    stripe: StripeId,
    /// Whether an assessment could help: the stripe needs a repair or a move, or is unreadable and needs a search.
    can_be_helped: bool,
    /// What is added to the status if it stays out. `None` unless this node is its leader.
    tally: Option<Tally>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    spare_shards: usize,
    is_led_by_peer: bool,
}

/// What a stripe outside the window contributes to the pass's counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tally {
    condition: StripeCondition,
    spare_shards: usize,
    /// Bytes of the shards that it lacks.
    missing_bytes: u64,
    /// The cost of repairing it now.
    repair_bytes: u64,
    /// Why no node can take the missing shards.
    stuck_reason: Option<Reason>,
    /// When repair stops waiting for the first of its absent holders.
    absence_deadline: Option<Instant>,
    /// Whether the nodes that are up could not make it whole.
    lacks_targets: bool,
}

/// The candidates for one kind of work, during one pass.
#[derive(Default)]
struct Lane {
    /// How many stripes of this kind stay in the ledger from earlier passes.
    carried_over_count: usize,
    /// The best candidates by their rank.
    ranked: BinaryHeap<Candidate>,
    /// A random sample of the others.
    sampled: BinaryHeap<Candidate>,
    /// Whether some candidates were left out.
    has_overflowed: bool,
    /// Whether admitting some of those could help them.
    would_refill_help: bool,
    /// Whether this pass refills the lane from scratch.
    is_refilling: bool,
}

/// The state of the window.
#[derive(Default)]
pub(super) struct Window {
    /// One lane for each kind of `Work`.
    lanes: [Lane; 3],
    /// The nodes that are up, but have not reported their current shards to the inventory. The value is true if the
    /// node has stopped answering, and its shards then do not count.
    unreported: BTreeMap<NodeId, bool>,
    /// The nodes that are up and have free space.
    pub(super) nodes_with_space: Vec<NodeId>,
    /// Whether an assessment in this pass has found a shard to move, or this node is leaving.
    pub(super) has_found_moves: bool,
    /// Since when the passes have left out stripes that need repair.
    backlog_since: Option<Instant>,
    /// Makes each pass draw a different random sample.
    salt: u64,
    /// When the current `REFILL_INTERVAL` began.
    refill_interval_began: Option<Instant>,
    /// Why most stripes in the window stayed short in the last pass. The same is assumed for those outside it.
    assumed_reason: Option<Reason>,
    /// The number of stripes outside the window that lack shards, and that this node leads.
    pub(super) untracked_short_count: usize,
    /// The cost of their repair.
    pub(super) untracked_repair_cost: u64,
}

/// A stripe's condition according to the inventory.
struct InventoryFindings {
    /// The start of its preference list.
    preference_list: SmallVec<[NodeId; 16]>,
    /// Its holders, at most one for each shard.
    picked_holders: InventoryHolders,
    /// Its leader, if a holder is up.
    leader: Option<NodeId>,
    /// What it contributes to the counts.
    tally: Tally,
    /// What it needs, or `None` if it is healthy and in place.
    work: Option<Work>,
    /// Whether no shard has two holders, and no holder two shards.
    is_one_to_one: bool,
}

impl Window {
    /// Begins a pass. A lane that has left stripes out is refilled from scratch after a change of membership, because
    /// other stripes may now be the weakest.
    pub(super) fn begin(&mut self, context: &RepairContext<'_>, has_membership_changed: bool) {
        let is_refill_due = context.now - *self.refill_interval_began.get_or_insert(context.now) >= REFILL_INTERVAL;
        if is_refill_due {
            self.refill_interval_began = None;
        }
        self.backlog_since = if self.has_pending_repairs() { self.backlog_since.or(Some(context.now)) } else { None };
        self.has_found_moves = context.leaving;
        for lane in &mut self.lanes {
            let is_refilling =
                (lane.has_overflowed && has_membership_changed) || (lane.would_refill_help && is_refill_due);
            *lane = Lane { is_refilling, ..Lane::default() };
        }

        let own_id = context.view.me.0.first_chunk().copied().map_or(0, u64::from_le_bytes);
        self.salt = self.salt.wrapping_add(own_id | 1).wrapping_mul(HASH_MULTIPLIER);
        self.untracked_short_count = 0;
        self.untracked_repair_cost = 0;
    }

    /// Returns whether the last pass has left out stripes that need a move.
    pub(super) fn has_pending_moves(&self) -> bool {
        self.lanes[Work::Move as usize].has_overflowed && self.has_found_moves
    }

    /// Returns whether the last pass has left out stripes that need a repair.
    pub(super) fn has_pending_repairs(&self) -> bool {
        self.lanes[Work::Repair as usize].has_overflowed
    }

    /// Returns whether repairs have been left out of the window for this long. That stands in for each stripe's own
    /// waiting time, which is forgotten when the window is refilled.
    pub(super) fn has_had_backlog_for(&self, time: Duration, now: Instant) -> bool {
        self.backlog_since.is_some_and(|since| now - since >= time)
    }

    pub(super) fn set_assumed_reason(&mut self, reason: Option<Reason>) {
        self.assumed_reason = reason;
    }
}

impl Lane {
    /// Adds a candidate. Returns the one that this pushes out of the lane, if any.
    fn offer(&mut self, candidate: Candidate) -> Option<Candidate> {
        let push = |heap: &mut BinaryHeap<Candidate>, candidate: Candidate| {
            if heap.len() == LANE_SIZE / 2 && heap.peek().is_some_and(|worst| *worst < candidate) {
                return Some(candidate);
            }
            heap.push(candidate);
            if heap.len() > LANE_SIZE / 2 { heap.pop() } else { None }
        };
        // A candidate that the ranked half rejects or evicts gets a second chance in the random half.
        let rejected = push(&mut self.ranked, candidate)?;
        push(&mut self.sampled, Candidate { rank: Rank::default(), ..rejected })
    }
}

impl RepairLedger {
    /// Sets the nodes that are up, but have not reported to the inventory. The value is true if the node has stopped
    /// answering.
    pub(crate) fn set_unreported(&mut self, nodes: BTreeMap<NodeId, bool>) {
        self.window.unreported = nodes;
    }

    /// Counts a stripe by the inventory. One that needs work becomes a candidate for the window. `is_store_full` says
    /// whether the local store is full.
    pub(crate) fn triage(&mut self, context: &RepairContext<'_>, inventoried: InventoriedStripe, is_store_full: bool) {
        let stripe = inventoried.stripe;
        let triage = self.classify(context, inventoried, is_store_full);
        // If no holder is reachable, no other node can tally the stripe, so this one does.
        let is_leader = triage.leader.is_none_or(|leader| leader == context.view.me);
        let is_tracked = self.locations.scheme(&stripe).is_some();
        let is_short = self.is_short(&stripe);
        let Some(work) = triage.work else {
            // The inventory shows a healthy stripe, but the ledger's finding prevails: an audit may have disproved a
            // claim.
            if is_short {
                return self.visit(context, stripe);
            }
            if is_tracked {
                self.locations.remove(&stripe);
            }
            if is_leader {
                self.count_untracked(triage.tally);
            }
            return;
        };

        let lane = &mut self.window.lanes[work as usize];
        let needs_rebuild = triage.tally.repair_bytes > 0;
        let only_needs_move = work == Work::Move && !needs_rebuild;
        // A tracked stripe stays while it lacks shards, because giving up its place would forget how long it has
        // waited. One that only needs a move stays too.
        let keeps_its_place = is_tracked && !lane.is_refilling && (is_short || only_needs_move);
        if keeps_its_place {
            lane.carried_over_count += 1;
            return self.visit(context, stripe);
        }

        self.compete_for_place(stripe, work, triage.tally, is_leader);
        // The stripe has given up its old place. If it wins a new one, `admit` tracks it again.
        if is_tracked {
            self.end_shortage(&stripe);
            self.locations.remove(&stripe);
        }
    }

    /// Offers a stripe to the lane for its `work`, and tallies the stripe that this pushes out.
    fn compete_for_place(&mut self, stripe: StripeId, work: Work, tally: Tally, is_leader: bool) {
        let id_bits = u64::from_le_bytes(stripe.0[8..].first_chunk().copied().unwrap_or_default());
        let is_unreadable_or_worse = tally.condition >= StripeCondition::Unreadable;
        let candidate = Candidate {
            rank: Rank { spare_shards: tally.spare_shards, is_led_by_peer: !is_leader },
            tiebreak: (id_bits ^ self.window.salt).wrapping_mul(HASH_MULTIPLIER),
            stripe,
            can_be_helped: work != Work::Wait || is_unreadable_or_worse,
            tally: is_leader.then_some(tally),
        };
        let lane = &mut self.window.lanes[work as usize];
        let Some(left_out) = lane.offer(candidate) else { return };
        lane.has_overflowed = true;
        lane.would_refill_help |= left_out.can_be_helped;
        if let Some(tally) = left_out.tally {
            self.count_untracked(tally);
        }
    }

    /// Returns the candidates that fit into the window. The caller must `admit` each of them.
    pub(crate) fn select_candidates(&mut self) -> Vec<StripeId> {
        let mut selected = Vec::new();
        let mut left_out = Vec::new();
        for lane in &mut self.window.lanes {
            let mut candidates = std::mem::take(&mut lane.ranked).into_sorted_vec();
            candidates.extend(std::mem::take(&mut lane.sampled).into_sorted_vec());
            let free_places = LANE_SIZE.saturating_sub(lane.carried_over_count).min(candidates.len());
            lane.has_overflowed |= free_places < candidates.len();
            lane.would_refill_help |= candidates[free_places..].iter().any(|candidate| candidate.can_be_helped);
            left_out.extend(candidates.drain(free_places..).filter_map(|candidate| candidate.tally));
            selected.extend(candidates.iter().map(|candidate| candidate.stripe));
        }
        for tally in left_out {
            self.count_untracked(tally);
        }
        selected
    }

    /// Admits a stripe to the window: caches its holders as the inventory describes them, and puts it on the agenda.
    pub(crate) fn admit(&mut self, context: &RepairContext<'_>, inventoried: InventoriedStripe, is_store_full: bool) {
        let stripe = inventoried.stripe;
        let is_inventory_enough = self.cache_from_inventory(context, inventoried, is_store_full);
        // `Change` asks only the nodes whose shards may have changed, while `Verify` asks all holders.
        let cause = if is_inventory_enough { AssessmentCause::Change } else { AssessmentCause::Verify };
        self.agenda.add(stripe, context.now, cause);
        self.pass.awaiting_answers.insert(stripe);
        self.pass.visited_count += 1;
    }

    /// Caches a stripe's holders as the inventory describes them. Returns false if all holders must confirm them,
    /// because a shard is to be moved, a shard has two holders, or a holder has two shards.
    pub(crate) fn cache_from_inventory(
        &mut self,
        context: &RepairContext<'_>,
        inventoried: InventoriedStripe,
        is_store_full: bool,
    ) -> bool {
        let InventoriedStripe { stripe, local_shard: ShardInfo { scheme, len, .. }, has_lost_shard, .. } = inventoried;
        let holders: SmallVec<[NodeId; 16]> = inventoried.shards.iter().map(|(node, _)| *node).collect();
        let InventoryFindings { preference_list, picked_holders, work, is_one_to_one, .. } =
            self.classify(context, inventoried, is_store_full);
        // An absent home may have received its shard since its last report, unless a fallback node has that shard. For
        // example, with two absent homes that report no shard, and one fallback holder, one shard may be on an absent
        // home.
        let homes = &preference_list[..scheme.n().min(preference_list.len())];
        let absent_home_count =
            homes.iter().filter(|home| !has_lost_shard && !context.view.is_up(home) && !holders.contains(home)).count();
        let possibly_absent =
            absent_home_count.saturating_sub(holders.iter().filter(|node| !homes.contains(node)).count());
        self.locations.insert_from_inventory(stripe, scheme, len, picked_holders, possibly_absent, &preference_list);
        // The assessment must ask the nodes that have not reported, and wait if they are unresponsive.
        self.locations.mark_for_recheck(
            stripe,
            self.window
                .unreported
                .keys()
                .copied()
                .filter(|other| preference_list.contains(other) || holders.contains(other)),
        );
        is_one_to_one && work != Some(Work::Move)
    }

    /// Adds a stripe outside the ledger to the pass's counts.
    fn count_untracked(&mut self, tally: Tally) {
        let Tally { condition, spare_shards, missing_bytes, repair_bytes, stuck_reason, absence_deadline, .. } = tally;
        self.pass.counts.count(condition, spare_shards);
        let reason = match condition {
            StripeCondition::Whole | StripeCondition::Unconfirmed => return,
            StripeCondition::Unreadable if absence_deadline.is_none() => Reason::TooFewShards,
            // There is nothing to rebuild yet, so the missing shards are on absent nodes.
            _ if repair_bytes == 0 => Reason::Away,
            _ => stuck_reason.or(self.window.assumed_reason).unwrap_or(Reason::Repairing),
        };
        self.window.untracked_short_count += usize::from(!condition.needs_no_repair());
        self.window.untracked_repair_cost += if reason == Reason::Repairing { repair_bytes } else { 0 };
        self.pass.counts.add_deficit(&Deficit {
            reason,
            bytes: missing_bytes,
            until: absence_deadline.filter(|_| reason == Reason::Away),
            is_blocked: reason == Reason::Away && tally.lacks_targets,
        });
    }
}
