//! Repair's bookkeeping for one *pass* over all local stripes. The caller runs `begin_pass`, then
//! `count_or_schedule` for each stripe, and `end_pass`, which returns how many stripes are in each state of health.
//!
//! If the cached `locations` of a stripe's shards are current, the stripe is counted from them. Otherwise it goes on
//! the `agenda` for an *assessment*, which asks peers for their shards. The assessment's cause decides whom it asks:
//! `Change` only the nodes whose shards may have changed, `Verify` all holders, and `Search` other nodes too.
//!
//! Only a stripe's *leader*, its first reachable holder, counts it, so that it counts once in the cluster. A stripe
//! that lacks shards has a `Shortage`, whose `deficit` says how many bytes are missing and why.
//!
//! Millions of stripes may need work, so the ledger tracks only a bounded number of them. Its `window` chooses those.

use std::collections::BTreeSet;
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::ring::Ring;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::shortfall::Reason;

use super::{MAX_ASSESSED_PER_PASS, Pass, RepairLedger};
use crate::membership::View;
use crate::repair::policy::agenda::{ASSESSMENT_BATCH, AssessmentCause};
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::counts::StripeCounts;
use crate::repair::policy::locations::StripeSummary;
use crate::repair::policy::plan::StripeCondition;
use crate::repair::policy::reason::Deficit;

impl RepairLedger {
    /// Begins a pass. Returns whether a node has arrived, gained space or left the ring, any of which may unblock
    /// repairs that were stuck.
    pub(crate) fn begin_pass(&mut self, context: &RepairContext<'_>) -> bool {
        // Find the nodes that have come or gone since the last pass.
        // A node that was excluded for failing audits arrives when the exclusion ends, since its shards were ignored.
        let up = &context.view.up.keys().copied().collect::<BTreeSet<_>>() - &context.scores.excluded();
        let arrived = if self.usable_nodes.is_empty() { BTreeSet::new() } else { &up - &self.usable_nodes };
        let departed = &self.usable_nodes - &up;

        // If repairs may now succeed, end the pauses after failed ones, and assess all stripes that lack shards in this
        // pass. Otherwise assess only those that have lost a holder.
        let may_unblock_repairs = has_new_repair_targets(context, &self.pass_view, &up) || !arrived.is_empty();
        for (stripe, shortage) in &mut self.shortages {
            if may_unblock_repairs {
                shortage.retry_at = None;
            }
            if may_unblock_repairs || departed.iter().any(|node| self.locations.holds(node, stripe)) {
                shortage.reassess_at = context.now;
            }
        }

        // Reset the state for the new pass.
        let has_membership_changed = !arrived.is_empty() || !departed.is_empty();
        self.window.begin(context, has_membership_changed);
        self.window.nodes_with_space =
            up.iter().copied().filter(|node| context.view.table.takes_shards(node)).collect();
        self.arrivals.extend(arrived);
        self.periodic_checks.advance(context.now, context.config.lost_after, context.config.survey_interval);
        self.pass_view = context.view.clone();
        self.usable_nodes = up;
        self.pass = Pass::default();
        may_unblock_repairs
    }

    /// Visits one stripe in a pass: counts it from the cached locations, or puts it on the agenda if they are out of
    /// date. A pass assesses at most `MAX_ASSESSED_PER_PASS` stripes. It records the last one in `resume_after`, where
    /// the caller begins the next pass.
    pub(crate) fn count_or_schedule(&mut self, context: &RepairContext<'_>, stripe: StripeId) {
        self.pass.visited_count += 1;
        let has_new_home = recheck_new_homes(self, &context.view, &stripe);
        let summary = cached_summary(self, context, &stripe);
        let cause =
            cause_to_assess(self, context, &stripe, summary).or(has_new_home.then_some(AssessmentCause::Change));

        let has_reached_limit = self.pass.resume_after.is_some();
        if let Some(cause) = cause
            && !has_reached_limit
        {
            self.agenda.add(stripe, context.now, cause);
            self.pass.awaiting_answers.insert(stripe);
            if self.pass.awaiting_answers.len() == MAX_ASSESSED_PER_PASS {
                self.pass.resume_after = Some(stripe);
            }
            return;
        }
        match summary {
            Some(summary) if summary.leader == context.view.me => self.add_to_counts(context, &stripe, summary),
            // The stripe's leader counts it.
            Some(_) => {}
            None => self.pass.counts.unknown += 1,
        }
    }

    /// Adds a stripe that this node leads to the pass's counts.
    pub(super) fn add_to_counts(&mut self, context: &RepairContext<'_>, stripe: &StripeId, summary: StripeSummary) {
        self.pass.counts.count(summary.condition, summary.spare_shards);
        // A `Waiting` stripe lacks only shards on absent nodes that repair still waits for.
        if summary.condition == StripeCondition::Waiting
            && let Some(deficit) =
                self.locations.deficit_within_grace(stripe, context.config.repair_lazy_after, context.now)
        {
            let is_blocked = self
                .locations
                .scheme(stripe)
                .is_some_and(|scheme| context.lacks_rebuild_targets(scheme, |node| self.locations.holds(node, stripe)));
            self.pass.counts.add_deficit(&Deficit { is_blocked, ..deficit });
        }
    }

    /// Ends the pass, forgets the stripes that are no longer stored here, and returns the counts of the others.
    pub(crate) fn end_pass(&mut self, is_stored: impl Fn(&StripeId) -> bool) -> StripeCounts {
        // Without a majority no shard was moved to its home, so the next pass must treat the same homes as new.
        if self.pass_view.has_majority() {
            self.unassessed_count = stripes_left_to_assess(self);
            self.last_majority_ring = Some(self.pass_view.ring.clone());
            self.arrivals.clear();
        }

        self.shortages.retain(|stripe, _| is_stored(stripe));
        self.malformed.retain(&is_stored);
        // Purge the cache only once it has grown well beyond the number of local stripes.
        if self.locations.len() > self.pass.visited_count + self.pass.visited_count / 8 + ASSESSMENT_BATCH {
            self.locations.retain(is_stored);
        }
        // These nodes are remembered only so that the status can name them while lost shards remain.
        if self.shortages.keys().all(|stripe| self.locations.lost_count(stripe) == 0) {
            self.locations.nodes_with_recent_loss.clear();
        }

        let mut counts = StripeCounts { malformed: self.malformed.len() as u64, ..self.pass.counts };
        for deficit in self.shortages.values().flat_map(|shortage| &shortage.deficit) {
            counts.add_deficit(deficit);
        }
        self.window.set_assumed_reason(commonest_assessed_reason(self));
        counts
    }
}

/// Returns whether shards may now go to nodes that could not take them in `previous_view`: one of the `up` nodes has
/// gained space, the ring has shrunk, or a node's refusal of shards has ended. Forgets such refusals.
fn has_new_repair_targets(context: &RepairContext<'_>, previous_view: &View, up: &BTreeSet<NodeId>) -> bool {
    let view = &context.view;
    let has_gained_space =
        up.iter().any(|node| view.table.takes_shards(node) && !previous_view.table.takes_shards(node));
    let has_ring_shrunk = previous_view.ring.nodes().iter().any(|node| !view.ring.contains(node));
    let has_refusal_ended = context.refusals.forget_improved(&view.table, context.now);
    has_gained_space || has_ring_shrunk || has_refusal_ended
}

/// Returns an upper bound on the stripes that have not been assessed with the ring of the pass that is ending.
fn stripes_left_to_assess(ledger: &RepairLedger) -> usize {
    let has_reached_limit = ledger.pass.resume_after.is_some();
    if !has_reached_limit {
        return 0;
    }
    // A new ring may affect every stripe.
    let is_new_ring = !ledger.is_last_majority_ring(&ledger.pass_view);
    let count_before_pass = if is_new_ring { ledger.pass.visited_count } else { ledger.unassessed_count };
    count_before_pass.saturating_sub(MAX_ASSESSED_PER_PASS)
}

/// Returns a stripe's cached summary, if that can still be trusted.
fn cached_summary(ledger: &RepairLedger, context: &RepairContext<'_>, stripe: &StripeId) -> Option<StripeSummary> {
    match ledger.shortages.get(stripe) {
        Some(_) if ledger.needs_recheck(&context.view, stripe) => None,
        Some(shortage) => (shortage.reassess_at > context.now).then_some(shortage.summary),
        None => ledger.locations.summarize(stripe, context.config.repair_lazy_after, context.now),
    }
}

/// Returns why a stripe with this cached `summary` must be assessed, or `None` if it need not be. The first rule that
/// fits decides:
///
/// - `Search`, if the stripe lacks shards and its periodic check is due, or if it had fewer than k reachable shards and
///   its summary is out of date. The missing shards may be on any node.
/// - `Verify`, if its periodic check is due and its summary is current, or if this node is leaving. A leaving node
///   checks every stripe in every pass, since it hands shards over only after an assessment.
/// - `Change`, if it has no current summary.
fn cause_to_assess(
    ledger: &RepairLedger,
    context: &RepairContext<'_>,
    stripe: &StripeId,
    summary: Option<StripeSummary>,
) -> Option<AssessmentCause> {
    let me = context.view.me;
    // The *responsible* holders check a stripe more often than the others. They are its leader, and any holder that is
    // not a home, since no other node will send that holder's shard home.
    let is_fallback = |scheme| !homes(&context.view.ring, stripe, scheme).contains(&me);
    let is_responsible = || {
        summary.is_some_and(|summary| summary.leader == me) || ledger.locations.scheme(stripe).is_some_and(is_fallback)
    };
    let is_periodic_check_due = context.leaving || ledger.periodic_checks.is_due(stripe, is_responsible);

    if let Some(shortage) = ledger.shortages.get(stripe) {
        let was_unreadable_or_worse = shortage.summary.condition >= StripeCondition::Unreadable;
        if is_periodic_check_due || (summary.is_none() && was_unreadable_or_worse) {
            return Some(AssessmentCause::Search);
        }
    }
    // A verification has the lowest priority and is followed by slow moves. So a stripe that may need repair gets the
    // quicker `Change` instead.
    if is_periodic_check_due && (summary.is_some() || context.leaving) {
        return Some(AssessmentCause::Verify);
    }
    summary.is_none().then_some(AssessmentCause::Change)
}

/// Marks for a recheck the stripe's homes that have just arrived or become homes, and are not known to hold a shard
/// of it. Returns whether there are any.
fn recheck_new_homes(ledger: &mut RepairLedger, view: &View, stripe: &StripeId) -> bool {
    let old_ring = ledger.last_majority_ring.as_ref().filter(|ring| !Arc::ptr_eq(ring, &view.ring));
    if ledger.arrivals.is_empty() && old_ring.is_none() {
        return false;
    }
    let Some(scheme) = ledger.locations.scheme(stripe) else { return false };
    let old_homes = old_ring.map(|ring| homes(ring, stripe, scheme));
    let mut new_homes = homes(&view.ring, stripe, scheme);
    new_homes.retain(|home| {
        let is_new = ledger.arrivals.contains(home) || old_homes.as_ref().is_some_and(|homes| !homes.contains(home));
        is_new && *home != view.me && view.is_up(home) && !ledger.locations.holds(home, stripe)
    });
    ledger.locations.mark_for_recheck(*stripe, new_homes.iter().copied());
    !new_homes.is_empty()
}

/// Returns the commonest of the reasons for a deficit that only an assessment can find. If more stripes need work than
/// the ledger's `window` can track, the rest are assumed to have that reason too.
fn commonest_assessed_reason(ledger: &RepairLedger) -> Option<Reason> {
    let mut counts = StripeCounts::default();
    for deficit in ledger.shortages.values().flat_map(|shortage| &shortage.deficit) {
        counts.add_deficit(deficit);
    }
    let needs_assessment = |reason| matches!(reason, Reason::Repairing | Reason::Quota | Reason::Malformed);
    let totals = Reason::ALL.into_iter().zip(counts.short);
    let found = totals.filter(|(reason, total)| needs_assessment(*reason) && total.stripes > 0);
    found.max_by_key(|(_, total)| total.stripes).map(|(reason, _)| reason)
}

/// Returns a stripe's homes on this ring.
fn homes(ring: &Ring, stripe: &StripeId, scheme: Scheme) -> Vec<NodeId> {
    ring.stripe_preference_list(stripe, scheme).take(scheme.n())
}
