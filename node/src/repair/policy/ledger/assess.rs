//! Evaluates an *assessment*: the peers' answers on which shards of a batch of stripes they hold.
//!
//! For each stripe, `RepairLedger::assess` takes these steps:
//!
//! 1. It adds the shards on absent nodes to the stripe's `Census`, the list of who holds which shard.
//! 2. It makes a repair plan from the census. If the shards may be on nodes that were not asked, it schedules a wider
//!    search and stops here.
//! 3. It caches the holders in `locations`, so that the next pass over the local stripes need not ask again.
//! 4. If the stripe lacks shards (is *short*), the module `shortage` decides when this node repairs it.
//!
//! After a repair, `record_outcome` ends the stripe's `Shortage` or schedules a retry.
//!
//! A stripe's *leaders* are its reachable holders in preference order. The first one repairs, and the others take over
//! after a delay. An *absent* node is down, while an *unresponsive* one is believed to be up but did not answer.

mod shortage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::ring::PresentNodes;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

use self::shortage::record_shortage;
use super::RepairLedger;
use crate::membership::scores::Trust;
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::census::{Census, CensusBatch, HeadReference, repair_cost, shards};
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::locations::{LocationCache, StripeSummary};
use crate::repair::policy::moves::AssessedBatch;
use crate::repair::policy::plan::{
    RepairObstacle, RepairPlan, StripeCondition, StripeFacts, leader_rank, one_holder_per_index, plan,
};
use crate::repair::policy::reason::Deficit;
use crate::repair::policy::{grace, refusals};

/// What is remembered of a stripe that lacks shards.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortage {
    /// When the stripe was first found to lack shards.
    short_since: Instant,
    /// When repair stopped waiting for the missing shards to turn up. Later leaders take over at delays from then.
    grace_ended_at: Option<Instant>,
    pub(super) summary: StripeSummary,
    /// Whether this node had a shard outside its trash.
    pub(super) was_live_here: bool,
    /// When the stripe was last assessed.
    pub(super) assessed_at: Instant,
    /// The first pass over the local stripes after this time assesses the stripe again.
    pub(super) reassess_at: Instant,
    /// Bytes that its repair will move, if this node is the first leader.
    pub(super) repair_bytes: u64,
    /// Why it still lacks shards, if this node is the first leader.
    pub(super) deficit: Option<Deficit>,
    /// The number of consecutive repairs that failed.
    failure_count: u32,
    /// The end of the pause after the last failure.
    pub(super) retry_at: Option<Instant>,
}

impl Shortage {
    /// Returns whether the wait for the missing shards is over, and no failure has paused the repair.
    pub(super) fn is_due(&self) -> bool {
        self.grace_ended_at.is_some() && self.retry_at.is_none()
    }

    /// Returns whether the repair has been due for longer than the time between two passes.
    pub(super) fn is_overdue(&self, context: &RepairContext<'_>) -> bool {
        self.is_due() && self.grace_ended_at.is_some_and(|ended| context.now - ended > context.config.survey_interval)
    }

    /// Returns whether the stripe is at risk, or its repair is stuck for lack of nodes.
    pub(super) fn waits_for_more_nodes(&self) -> bool {
        matches!(self.summary.condition, StripeCondition::AtRisk | StripeCondition::Unreadable)
            || self.deficit.is_some_and(|deficit| matches!(deficit.reason, Reason::CutOff | Reason::TooFewNodes))
    }
}

/// How a repair ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepairOutcome {
    /// Every step was done.
    Repaired,
    /// Some steps failed. The stripe is tried again after a pause.
    Incomplete,
    /// The rebuilt shards do not match the header.
    Malformed,
    /// Another holder is rebuilding the shard. The stripe goes back into the queue.
    Yielded,
}

/// The facts that all stripes of one assessment share.
struct Assessment<'a> {
    context: &'a RepairContext<'a>,
    cause: AssessmentCause,
    answers: &'a CensusBatch,
    /// This node, and the peers that have answered.
    answered: BTreeSet<NodeId>,
    /// The peers that were asked, and have not answered.
    unanswered: BTreeSet<NodeId>,
    /// The nodes that are up, are not excluded for failing audits, and have not failed to answer.
    usable_nodes: BTreeSet<NodeId>,
    /// The same nodes, in the form that filters a preference list.
    usable_on_ring: PresentNodes,
    /// The peers that are not fully trusted.
    distrusted: BTreeMap<NodeId, Trust>,
    /// Whether some member is unresponsive: see `grace::is_any_unresponsive`.
    has_unresponsive_member: bool,
    /// Whether some member is absent.
    has_absent_member: bool,
    /// Whether this node reaches more than half of the ring.
    has_majority: bool,
}

impl<'a> Assessment<'a> {
    fn new(context: &'a RepairContext<'a>, cause: AssessmentCause, answers: &'a CensusBatch) -> Self {
        let view = &context.view;
        // `lineages` has each node that was asked, with the id of its store if it has answered and `None` if not.
        let (answered, unanswered) = answers.lineages.keys().partition(|node| answers.lineages[node].is_some());
        let responsive = &view.up.keys().copied().collect::<BTreeSet<_>>() - &unanswered;
        let usable_nodes = &responsive - &context.scores.excluded();
        let members = || view.table.members().map(|record| record.node());
        Self {
            usable_on_ring: view.ring.present(|node| usable_nodes.contains(node)),
            distrusted: context.scores.distrusted(),
            has_unresponsive_member: grace::is_any_unresponsive(
                members(),
                view.up.keys().copied(),
                &responsive,
                context.uptime,
            ),
            has_absent_member: members().any(|node| !view.is_up(&node)),
            has_majority: view.has_majority(),
            context,
            cause,
            answers,
            answered,
            unanswered,
            usable_nodes,
        }
    }
}

/// A stripe that an assessment has found to lack shards, with its plan.
struct ShortStripe<'a> {
    stripe: StripeId,
    census: &'a Census,
    plan: RepairPlan,
    summary: StripeSummary,
    /// This node's position among the leaders, from 0, or `None` if it is not one of them.
    leader_position: Option<usize>,
    /// Whether the stripe is not known ever to have had k shards, so that its upload may still be running.
    may_be_uploading: bool,
    /// Whether some node refuses its shards because the vault has used up its quota.
    is_over_quota: bool,
}

impl ShortStripe<'_> {
    /// Returns the bytes that its repair is charged to the background rate limit.
    fn repair_bytes(&self) -> u64 {
        repair_cost(self.census, self.plan.steps.len())
    }
}

/// Whether the plan of a short stripe is carried out right after this assessment.
#[derive(PartialEq, Eq)]
enum RepairTiming {
    Now,
    Later,
}

impl RepairLedger {
    /// Evaluates the answers, and queues the stripes that this node is to repair. The caller must first have added the
    /// cached shards of the nodes that were not asked, with `fill_in_remembered`.
    pub(crate) fn assess(
        &mut self,
        context: &RepairContext<'_>,
        cause: AssessmentCause,
        mut answers: CensusBatch,
    ) -> AssessedBatch {
        // Correct each census. Ignore the nodes that are excluded for failing audits, and add the cached shards of the
        // absent holders that repair still waits for.
        let excluded = context.scores.excluded();
        for (stripe, census) in &mut answers.stripes {
            for node in &excluded {
                census.ignore_node(*node);
            }
            let reachable_indices: BTreeSet<usize> = shards(&census.live).map(|(_, index)| index).collect();
            let absent_shards = self.locations.within_grace(stripe, self.absence_grace(context, stripe), context.now);
            for (index, node) in absent_shards.filter(|(index, _)| !reachable_indices.contains(index)) {
                census.absent.entry(node).or_default().insert(index);
            }
        }

        let assessment = Assessment::new(context, cause, &answers);
        let mut plans = Vec::new();
        for (stripe, census) in &answers.stripes {
            let Some(short) = self.assess_stripe(&assessment, *stripe, census) else { continue };
            let timing = record_shortage(self, &assessment, &short);
            if timing == RepairTiming::Now {
                plans.push((*stripe, short.plan));
            }
        }
        AssessedBatch { view: context.view.clone(), up: assessment.usable_nodes, stripes: answers.stripes, plans }
    }

    /// Plans a stripe's repair, caches its holders, and counts it for the current pass. Returns the stripe if it lacks
    /// shards. Returns `None` if it needs no repair, is being deleted, or has been scheduled for a wider search.
    fn assess_stripe<'a>(
        &mut self,
        assessment: &Assessment<'_>,
        stripe: StripeId,
        census: &'a Census,
    ) -> Option<ShortStripe<'a>> {
        let context = assessment.context;
        let scheme = census.scheme;
        let preference_list = context.preference_list(&stripe, scheme);

        // A rebuilt shard may go to any usable node that accepts it: in preference order, but distrusted nodes last.
        let refusing = context.refusals.refusing_nodes(census.vault, census.shard_len, context.now);
        let usable = context.view.ring.stripe_preference_list(&stripe, scheme).among(&assessment.usable_on_ring);
        let mut rebuild_targets: Vec<NodeId> = usable.iter().filter(|node| context.accepts(node, &refusing)).collect();
        rebuild_targets.sort_by_key(|node| assessment.distrusted.contains_key(node));

        // A stripe *was readable* if k of its shards are known to have existed. Only then is a missing shard a loss.
        let was_ever_readable = census.was_ever_readable || self.locations.is_upload_over(&stripe);
        let facts = StripeFacts {
            rebuild_targets: &rebuild_targets,
            was_ever_readable,
            ..census.facts(&preference_list, &assessment.usable_nodes)
        };
        let mut plan = plan(&facts);

        // The vault is being deleted, and other nodes have already deleted their shards. So this is no loss.
        if plan.condition == StripeCondition::Unreadable && census.is_vault_being_deleted {
            self.end_shortage(&stripe);
            return None;
        }
        if needs_wider_search(self, assessment, &stripe, &facts, plan.reachable) {
            self.agenda.add(stripe, context.now, AssessmentCause::Search);
            return None;
        }

        self.cache_holders(assessment, stripe, census.shard_len, &facts);

        // In two cases the stripe is better off than the plan says.
        let may_be_uploading = !was_ever_readable;
        if can_do_without_third_copy(context, scheme, &plan) {
            plan.condition = StripeCondition::Whole;
        } else if may_be_uploading && self.is_abandoned_upload(context, &stripe, census, plan.reachable) {
            // Repair may still complete it, but nothing is at risk.
            plan.condition = StripeCondition::Unconfirmed;
        }

        let leader_position = plan.leaders.iter().position(|node| *node == context.view.me);
        let summary = summarize(&plan, scheme, context.view.me);
        // If the current pass has scheduled this assessment, it has yet to count the stripe. Only the first leader
        // counts it, so that it counts once in the cluster.
        let is_awaited_by_pass = self.pass.awaiting_answers.remove(&stripe);
        if is_awaited_by_pass && leader_position == Some(0) {
            self.add_to_counts(context, &stripe, summary);
        }
        if plan.condition.needs_no_repair() {
            self.locations.mark_upload_over(&stripe);
            self.end_shortage(&stripe);
            return None;
        }
        Some(ShortStripe {
            stripe,
            census,
            plan,
            summary,
            leader_position,
            may_be_uploading,
            is_over_quota: refusing.over_quota,
        })
    }

    /// Returns whether a stripe that was never readable is the remainder of a refused or interrupted upload: no head
    /// refers to it, and it has fewer shards than a successful upload stores. Only a node that keeps the vault's
    /// inventory can tell.
    fn is_abandoned_upload(
        &self,
        context: &RepairContext<'_>,
        stripe: &StripeId,
        census: &Census,
        reachable: usize,
    ) -> bool {
        let min_acknowledged_shards = census.scheme.degraded_minimum();
        match census.head_reference {
            HeadReference::Unreferenced => reachable < min_acknowledged_shards,
            // A head that the inventory has missed may refer to the stripe. So also count the shards that an upload may
            // have stored out of reach.
            HeadReference::InventoryIncomplete => {
                reachable + self.possibly_unreachable_shards(context, stripe, census.scheme) < min_acknowledged_shards
            }
            HeadReference::NoInventory => false,
        }
    }

    /// Returns how many shards an upload may have placed besides the reachable ones: on unresponsive or absent nodes,
    /// or lost since.
    fn possibly_unreachable_shards(&self, context: &RepairContext<'_>, stripe: &StripeId, scheme: Scheme) -> usize {
        let view = &context.view;
        // `cache_holders` has just marked the unresponsive nodes for a recheck.
        let nodes_to_recheck = self.locations.nodes_to_recheck(stripe).unwrap_or_default();
        let unresponsive = nodes_to_recheck.iter().filter(|node| view.is_up(node)).count();

        // An upload may have used the n homes, and fallback nodes for up to half of the parity shards. It skips the
        // nodes that are full, but a node that is down now may have had space then.
        let upload_target_count = scheme.n() + scheme.m() / 2;
        let preference_list = view.ring.stripe_preference_list(stripe, scheme);
        let candidates = preference_list.iter().filter(|node| view.table.takes_shards(node) || !view.is_up(node));
        let absent_targets = candidates.take(upload_target_count).filter(|node| !view.is_up(node)).count();
        // The cached absent holders are usually among those targets, so the two counts are not added.
        let absent = absent_targets.max(self.locations.absent_holders(stripe).count());

        unresponsive + absent + self.locations.lost_count(stripe)
    }

    /// Stores a stripe's holders in `locations`, and marks the possible holders that did not answer for a recheck.
    fn cache_holders(
        &mut self,
        assessment: &Assessment<'_>,
        stripe: StripeId,
        shard_len: u32,
        facts: &StripeFacts<'_>,
    ) {
        let context = assessment.context;
        let locations = &mut self.locations;
        let n = facts.scheme.n();
        let position = |node: &NodeId| leader_rank(facts.preference_list, node);
        locations.record_assessment(
            stripe,
            (facts.scheme, shard_len),
            &one_holder_per_index(facts),
            &assessment.answered,
            position,
        );

        // Ask an unresponsive node again if it may hold a shard, or the next pass would rely on the cache. A home or a
        // cached holder may hold one, and so may any node while some shard has no known holder.
        let unresponsive = assessment.unanswered.iter().filter(|node| assessment.answers.was_asked(node, &stripe));
        let is_home = |node: &NodeId| position(node) < n;
        let may_hold = |node| is_home(node) || locations.holds(node, &stripe) || locations.has_unknown_holder(&stripe);
        let to_recheck: Vec<NodeId> = unresponsive.filter(|node| may_hold(node)).copied().collect();
        locations.mark_for_recheck(stripe, to_recheck);

        // This assessment follows a report of a lost shard, so that shard is not worth waiting for.
        if assessment.cause == AssessmentCause::Loss {
            locations.record_loss(&stripe);
        }
        self.assume_absent_homes_hold_shards(context, stripe, facts);
    }

    /// Assumes that the shards which nobody claims are on the homes that have been absent since this node started, and
    /// so could never be asked.
    fn assume_absent_homes_hold_shards(
        &mut self,
        context: &RepairContext<'_>,
        stripe: StripeId,
        facts: &StripeFacts<'_>,
    ) {
        let locations = &mut self.locations;
        let n = facts.scheme.n();
        let mut unclaimed_indices: BTreeSet<usize> = locations.unknown_indices(&stripe).collect();
        for (position_in_list, home) in facts.preference_list.iter().take(n).enumerate() {
            if !is_absent_since_start(context, locations, home) {
                continue;
            }
            // Give the i-th home shard i if that is unclaimed, and otherwise the lowest unclaimed one.
            let index = unclaimed_indices.take(&position_in_list).or_else(|| unclaimed_indices.pop_first());
            let Some(index) = index else { continue };
            let generation = context.view.table.record(home).map(|record| record.generation);
            let absent_since = context.scores.away_since(home, generation, context.now);
            locations.assume_holder(&stripe, index, *home, absent_since);
        }
    }

    /// Forgets a stripe's shortage, and removes it from the queue.
    pub(super) fn end_shortage(&mut self, stripe: &StripeId) {
        self.shortages.remove(stripe);
        self.queue.remove(stripe);
    }

    /// Returns how long repair waits for a stripe's absent holders.
    pub(super) fn absence_grace(&self, context: &RepairContext<'_>, stripe: &StripeId) -> Duration {
        self.locations.absence_grace(stripe, context.config.repair_lazy_after, context.now)
    }

    /// Returns when repair stops waiting for the first of a stripe's absent holders.
    fn absence_deadline(&self, context: &RepairContext<'_>, stripe: &StripeId) -> Option<Instant> {
        self.locations.waits_until(stripe, context.config.repair_lazy_after, context.now)
    }

    /// Returns how long a stripe has lacked shards.
    #[must_use]
    pub(crate) fn shortage_duration(&self, stripe: &StripeId, now: Instant) -> Option<Duration> {
        self.shortages.get(stripe).map(|shortage| now - shortage.short_since)
    }

    /// Records how a repair ended. If it did not succeed, the next pass assesses the stripe again to find the reason.
    pub(crate) fn record_outcome(
        &mut self,
        context: &RepairContext<'_>,
        stripe: StripeId,
        outcome: RepairOutcome,
        has_placed_shard: bool,
    ) {
        let Some(shortage) = self.shortages.get_mut(&stripe) else { return };
        shortage.reassess_at = context.now;
        match outcome {
            RepairOutcome::Repaired => self.end_shortage(&stripe),
            RepairOutcome::Incomplete => {
                // A repair that made progress starts the backoff afresh.
                shortage.failure_count = if has_placed_shard { 1 } else { shortage.failure_count + 1 };
                shortage.retry_at =
                    Some(context.now + refusals::backoff(context.config.survey_interval / 2, shortage.failure_count));
            }
            RepairOutcome::Malformed => _ = self.malformed.insert(stripe),
            RepairOutcome::Yielded => {}
        }
    }
}

/// Returns whether a node is down, and has not answered since this node started. Its shards are then unknown.
fn is_absent_since_start(context: &RepairContext<'_>, locations: &LocationCache, node: &NodeId) -> bool {
    !context.view.is_up(node) && !locations.has_reported_lineage(node)
}

/// Returns whether a stripe lacks only the third of three copies, no node could take that copy, and the cluster has
/// settled on two copies. The stripe then counts as healthy.
fn can_do_without_third_copy(context: &RepairContext<'_>, scheme: Scheme, plan: &RepairPlan) -> bool {
    let has_no_target = matches!(plan.obstacle, Some(RepairObstacle::TooFewNodes | RepairObstacle::NoSpace));
    has_no_target && context.view.lacks_only_optional_copy(scheme, scheme.n() - plan.missing)
}

/// Returns what the ledger remembers of a plan. Without a reachable holder, `me` is the leader.
fn summarize(plan: &RepairPlan, scheme: Scheme, me: NodeId) -> StripeSummary {
    let leader = plan.leaders.first().copied().unwrap_or(me);
    StripeSummary { condition: plan.condition, leader, spare_shards: plan.reachable.saturating_sub(scheme.k()) }
}

/// Returns whether more nodes must be searched before any shard counts as missing. That is so if a stripe that was once
/// readable is assessed for the first time, and the nodes asked so far do not account for all n shards.
fn needs_wider_search(
    ledger: &RepairLedger,
    assessment: &Assessment<'_>,
    stripe: &StripeId,
    facts: &StripeFacts<'_>,
    reachable: usize,
) -> bool {
    let n = facts.scheme.n();
    // A home that has been absent since this node started may have a shard.
    let homes = facts.preference_list.iter().take(n);
    let absent_home_count =
        homes.filter(|home| is_absent_since_start(assessment.context, &ledger.locations, home)).count();
    let has_searched = assessment.cause.searches();
    let is_first_assessment = !ledger.locations.contains(stripe);
    is_first_assessment && !has_searched && facts.was_ever_readable && reachable + absent_home_count < n
}
