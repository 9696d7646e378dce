//! Chooses the stripes that repair works on. When a node dies, millions may need work, so `RepairLedger`, repair's
//! state, takes on only a bounded *window* of them. For a stripe in the window, it caches the holders and schedules an
//! *assessment*, in which they are asked for their shards. Of the other stripes it keeps only totals, for the status.
//!
//! The window has one *lane* for each kind of `Work`. Each pass over the local stripes makes these calls:
//!
//! 1. `Window::begin` clears the lanes' candidates.
//! 2. `triage` judges each stripe by the inventory alone. A stripe that needs work normally stays in the window if it
//!    is already there, and otherwise becomes a candidate for its lane.
//! 3. `select_candidates` returns as many candidates as fit, and `admit` puts each of them in the window.
//!
//! Half of a lane's candidates are the stripes with the fewest spare shards. The other half is a random sample, so that
//! unrepairable stripes do not keep all others out. For the same reason a lane that overflows is *refilled* from time
//! to time: its stripes leave the window, and compete again with all others.
//!
//! A stripe is counted in the status only by its *leader*, the first reachable holder in its preference list.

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

/// The most stripes in the window for each kind of work.
pub(crate) const LANE_SIZE: usize = 8192;

/// How often a lane is refilled while it leaves out stripes that an assessment could help.
const REFILL_INTERVAL: Duration = Duration::from_secs(3600);

/// A multiplier for hashing: an odd number with well-mixed bits.
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A local stripe, as the inventory describes it.
pub(crate) struct InventoriedStripe {
    pub(crate) stripe: StripeId,
    /// One of its local shards, which gives the scheme and the shard length. Its flag `complete` says that the stripe
    /// is known to have had k shards, from an audit or from an acknowledged upload.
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
    /// Candidates compare by `rank` and then by `tiebreak`, and the lowest wins. In the random half of a lane, all
    /// ranks are equal.
    rank: Rank,
    /// A pseudo-random number that breaks ties.
    tiebreak: u64,
    stripe: StripeId,
    /// Whether an assessment could help: the stripe needs a repair or a move, or is unreadable and needs a search.
    can_be_helped: bool,
    /// What is added to the status if the stripe stays outside the window. `None` unless this node is its leader.
    tally: Option<Tally>,
}

/// Stripes with fewer spare shards come first, and among them those that this node leads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    spare_shards: usize,
    is_led_by_peer: bool,
}

/// What a stripe outside the window contributes to the node's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tally {
    condition: StripeCondition,
    spare_shards: usize,
    /// Bytes of the shards that it lacks.
    missing_bytes: u64,
    /// The bytes that its repair would transfer now. It is 0 if no shard can or needs to be rebuilt yet.
    repair_bytes: u64,
    /// Why no node can take the missing shards.
    stuck_reason: Option<Reason>,
    /// When repair stops waiting for the first of its absent holders.
    absence_deadline: Option<Instant>,
    /// Whether too few nodes are up, and have space, for all n of its shards.
    lacks_targets: bool,
}

/// The candidates for one kind of work, during one pass.
#[derive(Default)]
struct Lane {
    /// How many stripes of this kind stay in the window from earlier passes.
    carried_over_count: usize,
    /// The best candidates by their rank.
    ranked: BinaryHeap<Candidate>,
    /// A random sample of the others.
    sampled: BinaryHeap<Candidate>,
    /// Whether some candidates were left out.
    has_overflowed: bool,
    /// Whether one of the candidates that were left out `can_be_helped`.
    would_refill_help: bool,
    /// Whether this pass refills the lane from scratch.
    is_refilling: bool,
}

/// The state of the window.
#[derive(Default)]
pub(super) struct Window {
    /// One lane for each kind of `Work`.
    lanes: [Lane; 3],
    /// The nodes that are up, but have not reported their current shards to the inventory, each with whether it has
    /// stopped answering. The shards of a node that has stopped answering do not count.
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
    /// The commonest reason why stripes in the window lacked shards in the last pass. It is assumed for those outside.
    assumed_reason: Option<Reason>,
    /// The number of stripes outside the window that lack shards, and that this node leads.
    pub(super) short_count_outside: usize,
    /// The cost of their repair.
    pub(super) repair_cost_outside: u64,
}

/// A stripe's condition according to the inventory.
struct InventoryFindings {
    /// The start of its preference list.
    preference_list: SmallVec<[NodeId; 16]>,
    /// Its holders, at most one for each shard.
    picked_holders: InventoryHolders,
    /// Its leader, if a holder is up.
    leader: Option<NodeId>,
    /// What it contributes to the status.
    tally: Tally,
    /// What it needs, or `None` if it is healthy and in place.
    work: Option<Work>,
    /// Whether no shard has two holders, and no holder two shards.
    is_one_to_one: bool,
}

impl Window {
    /// Begins a pass, and decides which lanes it refills.
    pub(super) fn begin(&mut self, context: &RepairContext<'_>, has_membership_changed: bool) {
        let interval_began = *self.refill_interval_began.get_or_insert(context.now);
        let is_refill_due = context.now - interval_began >= REFILL_INTERVAL;
        if is_refill_due {
            // The next pass starts a new interval.
            self.refill_interval_began = None;
        }
        self.backlog_since = if self.has_pending_repairs() { self.backlog_since.or(Some(context.now)) } else { None };
        self.has_found_moves = context.leaving;
        for lane in &mut self.lanes {
            // After a change of membership, the weakest stripes may be among those that the last pass left out.
            let may_lack_weakest = lane.has_overflowed && has_membership_changed;
            let is_refilling = may_lack_weakest || (lane.would_refill_help && is_refill_due);
            *lane = Lane { is_refilling, ..Lane::default() };
        }

        // The salt changes with each pass, and differs between nodes.
        let own_id = context.view.me.0.first_chunk().copied().map_or(0, u64::from_le_bytes);
        self.salt = self.salt.wrapping_add(own_id | 1).wrapping_mul(HASH_MULTIPLIER);
        self.short_count_outside = 0;
        self.repair_cost_outside = 0;
    }

    /// Returns whether the last pass has left out stripes that need a move.
    pub(super) fn has_pending_moves(&self) -> bool {
        self.lanes[Work::Move as usize].has_overflowed && self.has_found_moves
    }

    /// Returns whether the last pass has left out stripes that need a repair.
    pub(super) fn has_pending_repairs(&self) -> bool {
        self.lanes[Work::Repair as usize].has_overflowed
    }

    /// Returns whether every pass has left out some repair, for at least `time`. A refill forgets how long each stripe
    /// has waited for absent nodes, so the caller uses this age of the backlog instead.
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
        // A candidate that the ranked half rejects or evicts gets a second chance in the random half.
        let rejected = push_or_reject_worst(&mut self.ranked, candidate)?;
        push_or_reject_worst(&mut self.sampled, Candidate { rank: Rank::default(), ..rejected })
    }
}

/// Adds a candidate to one half of a lane. If that half is full, returns its worst candidate, which may be the new one.
fn push_or_reject_worst(half: &mut BinaryHeap<Candidate>, candidate: Candidate) -> Option<Candidate> {
    if half.len() == LANE_SIZE / 2 && half.peek().is_some_and(|worst| *worst < candidate) {
        return Some(candidate);
    }
    half.push(candidate);
    if half.len() > LANE_SIZE / 2 { half.pop() } else { None }
}

impl RepairLedger {
    /// Sets `Window::unreported`.
    pub(crate) fn set_unreported(&mut self, nodes: BTreeMap<NodeId, bool>) {
        self.window.unreported = nodes;
    }

    /// Judges a stripe by the inventory. A healthy stripe leaves the window and is counted. One that needs work either
    /// keeps its place in the window or becomes a candidate for one.
    pub(crate) fn triage(&mut self, context: &RepairContext<'_>, inventoried: InventoriedStripe, is_store_full: bool) {
        let stripe = inventoried.stripe;
        let findings = self.classify(context, inventoried, is_store_full);
        // If no holder is reachable, no other node can count the stripe, so this one does.
        let is_leader = findings.leader.is_none_or(|leader| leader == context.view.me);
        let is_in_window = self.locations.contains(&stripe);
        let lacked_shards_when_assessed = self.is_short(&stripe);
        let Some(work) = findings.work else {
            // The inventory shows a healthy stripe. If the last assessment disagrees, it prevails and the stripe stays
            // in the window, because an audit may have disproved a holder's claim.
            if lacked_shards_when_assessed {
                return self.count_or_schedule(context, stripe);
            }
            if is_in_window {
                self.locations.remove(&stripe);
            }
            if is_leader {
                self.count_outside_window(findings.tally);
            }
            return;
        };

        let lane = &mut self.window.lanes[work as usize];
        let needs_rebuild = findings.tally.repair_bytes > 0;
        let only_needs_move = work == Work::Move && !needs_rebuild;
        // A stripe stays in the window while it lacks shards, because leaving would forget how long it has waited. One
        // that only needs a move stays too.
        let keeps_its_place = is_in_window && !lane.is_refilling && (lacked_shards_when_assessed || only_needs_move);
        if keeps_its_place {
            lane.carried_over_count += 1;
            return self.count_or_schedule(context, stripe);
        }

        self.compete_for_place(stripe, work, findings.tally, is_leader);
        // The stripe leaves the window for now. If it wins a place, `admit` brings it back.
        if is_in_window {
            self.end_shortage(&stripe);
            self.locations.remove(&stripe);
        }
    }

    /// Offers a stripe to the lane for its `work`, and counts the candidate that this pushes out, if any.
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
            self.count_outside_window(tally);
        }
    }

    /// Returns the candidates that fit into the window. The caller must `admit` each of them.
    pub(crate) fn select_candidates(&mut self) -> Vec<StripeId> {
        let mut selected = Vec::new();
        let mut left_out = Vec::new();
        for lane in &mut self.window.lanes {
            let mut candidates = std::mem::take(&mut lane.ranked).into_sorted_vec();
            candidates.extend(std::mem::take(&mut lane.sampled).into_sorted_vec());
            // The stripes that stay in the window leave less room. The candidates are now sorted, best first.
            let free_places = LANE_SIZE.saturating_sub(lane.carried_over_count);
            let winner_count = free_places.min(candidates.len());
            lane.has_overflowed |= winner_count < candidates.len();
            lane.would_refill_help |= candidates[winner_count..].iter().any(|candidate| candidate.can_be_helped);
            left_out.extend(candidates.drain(winner_count..).filter_map(|candidate| candidate.tally));
            selected.extend(candidates.iter().map(|candidate| candidate.stripe));
        }
        for tally in left_out {
            self.count_outside_window(tally);
        }
        selected
    }

    /// Puts a stripe in the window: caches its holders as the inventory describes them, and schedules an assessment.
    pub(crate) fn admit(&mut self, context: &RepairContext<'_>, inventoried: InventoriedStripe, is_store_full: bool) {
        let stripe = inventoried.stripe;
        let cause = self.cache_from_inventory(context, inventoried, is_store_full);
        self.agenda.add(stripe, context.now, cause);
        self.pass.awaiting_answers.insert(stripe);
        self.pass.visited_count += 1;
    }

    /// Caches a stripe's holders as the inventory describes them. Returns the kind of assessment that it then needs:
    ///
    /// - `Verify`, which asks all holders, if a shard is to be moved, a shard has two holders, or a holder two shards.
    /// - Otherwise `Change`, which asks only the nodes that are marked for a recheck.
    pub(crate) fn cache_from_inventory(
        &mut self,
        context: &RepairContext<'_>,
        inventoried: InventoriedStripe,
        is_store_full: bool,
    ) -> AssessmentCause {
        let InventoriedStripe { stripe, local_shard: ShardInfo { scheme, len, .. }, has_lost_shard, .. } = inventoried;
        let holders: SmallVec<[NodeId; 16]> = inventoried.shards.iter().map(|(node, _)| *node).collect();
        let InventoryFindings { preference_list, picked_holders, work, is_one_to_one, .. } =
            self.classify(context, inventoried, is_store_full);

        // Estimate how many missing shards are on absent nodes, and so worth waiting for. A home that is down may have
        // received its shard after its last report, unless a fallback node took the shard instead. With two such homes
        // and one shard on a fallback, one shard may be absent. If a shard is known to be lost, none is waited for.
        let homes = &preference_list[..scheme.n().min(preference_list.len())];
        let is_absent_without_shard = |home: &&NodeId| !context.view.is_up(home) && !holders.contains(home);
        let absent_home_count = if has_lost_shard { 0 } else { homes.iter().filter(is_absent_without_shard).count() };
        let fallback_shard_count = holders.iter().filter(|node| !homes.contains(node)).count();
        let possibly_absent = absent_home_count.saturating_sub(fallback_shard_count);
        self.locations.insert_from_inventory(stripe, scheme, len, picked_holders, possibly_absent, &preference_list);

        // The inventory is out of date for the nodes that have not reported, so the assessment must ask them.
        let may_hold_shard = |node: &NodeId| preference_list.contains(node) || holders.contains(node);
        let unreported_nodes = self.window.unreported.keys().copied().filter(may_hold_shard);
        self.locations.mark_for_recheck(stripe, unreported_nodes);

        if is_one_to_one && work != Some(Work::Move) { AssessmentCause::Change } else { AssessmentCause::Verify }
    }

    /// Adds a stripe outside the window to the totals for the status: its condition, and why it lacks shards.
    fn count_outside_window(&mut self, tally: Tally) {
        let Tally { condition, spare_shards, missing_bytes, repair_bytes, stuck_reason, absence_deadline, .. } = tally;
        self.pass.counts.count(condition, spare_shards);
        let reason = match condition {
            StripeCondition::Whole | StripeCondition::Unconfirmed => return,
            StripeCondition::Unreadable if absence_deadline.is_none() => Reason::TooFewShards,
            // There is nothing to rebuild yet, so the missing shards are on absent nodes.
            _ if repair_bytes == 0 => Reason::Away,
            _ => stuck_reason.or(self.window.assumed_reason).unwrap_or(Reason::Repairing),
        };
        if !condition.needs_no_repair() {
            self.window.short_count_outside += 1;
        }
        if reason == Reason::Repairing {
            self.window.repair_cost_outside += repair_bytes;
        }
        let awaits_absent_nodes = reason == Reason::Away;
        self.pass.counts.add_deficit(&Deficit {
            reason,
            bytes: missing_bytes,
            until: if awaits_absent_nodes { absence_deadline } else { None },
            is_blocked: awaits_absent_nodes && tally.lacks_targets,
        });
    }
}
