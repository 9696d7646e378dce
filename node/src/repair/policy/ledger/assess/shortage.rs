//! Records that a stripe lacks shards (is *short*), and decides when this node repairs it. This runs after each
//! *assessment*, in which peers are asked for their shards. The stripe's `Shortage` goes through these times:
//!
//! 1. `short_since`: an assessment first finds a shard missing. Repair waits for a *grace period*, in case the shard is
//!    on an absent node or is still being uploaded. A shard that is known to be lost gets no grace period.
//! 2. `grace_ended_at`: the first of the stripe's *leaders*, its reachable holders in preference order, puts it in the
//!    repair queue. Each further leader does so after a longer delay, in case the earlier ones fail.
//! 3. When the stripe reaches the front of the queue, a last assessment with the cause `Repair` starts the rebuild.
//! 4. `retry_at`: if the rebuild fails, it is not tried again before this time.
//!
//! Throughout, `reassess_at` is when the stripe is next assessed. A shard that is known to be on an absent node has a
//! wait of its own, `absence_grace`, during which the repair plan has no step for it.
//!
//! `policy::grace` has the rules for the grace periods. The *ledger* is repair's state, and its `agenda` schedules the
//! assessments. A *search* is an assessment that also asks nodes beyond the stripe's holders and homes.

use std::time::Duration;

use potluck_proto::id::StripeId;
use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

use super::{Assessment, RepairLedger, RepairTiming, ShortStripe, Shortage};
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::census::{has, shards};
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::grace::{self, GraceInputs, Urgency};
use crate::repair::policy::plan::StripeCondition;
use crate::repair::policy::reason::{Deficit, ShortageFacts, reason};
use crate::repair::policy::sharing;

/// Records that a stripe lacks shards, and why. Returns when its plan is to be carried out.
pub(super) fn record_shortage(
    ledger: &mut RepairLedger,
    assessment: &Assessment<'_>,
    short: &ShortStripe<'_>,
) -> RepairTiming {
    log_if_newly_unreadable(ledger, short);
    let mut shortage = updated_shortage(ledger, assessment, short);
    let is_repairable = !short.plan.steps.is_empty() && !ledger.malformed.contains(&short.stripe);

    let mut timing = RepairTiming::Later;
    // This is set if the repair is postponed to a known time.
    let mut next_attempt_at = None;
    if is_repairable && let Some(turn) = short.leader_position {
        if let Some(retry_at) = shortage.retry_at {
            // The last repair failed, and the pause after it is not over.
            shortage.reassess_at = shortage.reassess_at.min(retry_at);
            next_attempt_at = Some(retry_at);
        } else if assessment.cause == AssessmentCause::Repair {
            // The stripe has come from the front of the queue, and this was its last check.
            timing = RepairTiming::Now;
        } else {
            next_attempt_at = queue_or_postpone(ledger, assessment, short, turn, &mut shortage);
        }
    }

    if should_report(short) {
        shortage.deficit = Some(deficit_of(ledger, assessment, short, next_attempt_at));
    }
    ledger.shortages.insert(short.stripe, shortage);
    timing
}

fn log_if_newly_unreadable(ledger: &RepairLedger, short: &ShortStripe<'_>) {
    let stripe = short.stripe;
    let is_first_leader = short.leader_position == Some(0);
    if !ledger.is_short(&stripe) && short.plan.condition == StripeCondition::Unreadable && is_first_leader {
        let reachable = short.plan.reachable;
        let needed = short.census.scheme.k();
        tracing::debug!(stripe = %stripe, reachable, needed, "unreadable until more of its holders are back");
    }
}

/// Returns whether this node reports the missing shards in its status. Only the first leader does, so that they count
/// once in the cluster, and only if the data is still wanted.
fn should_report(short: &ShortStripe<'_>) -> bool {
    let is_first_leader = short.leader_position == Some(0);
    let is_abandoned_upload = short.plan.condition == StripeCondition::Unconfirmed;
    // A node that has already deleted the vault refuses its shards, which is recorded as a refusal for quota.
    let is_vault_deleted_elsewhere = short.census.is_vault_being_deleted && short.is_over_quota;
    is_first_leader && !is_abandoned_upload && !is_vault_deleted_elsewhere
}

/// Returns a stripe's new shortage, which keeps the times and the failures of its previous one.
fn updated_shortage(ledger: &RepairLedger, assessment: &Assessment<'_>, short: &ShortStripe<'_>) -> Shortage {
    let now = assessment.context.now;
    let previous = ledger.shortages.get(&short.stripe);
    let short_since = previous.map_or(now, |previous| previous.short_since);
    let has_steps = !short.plan.steps.is_empty();
    Shortage {
        short_since,
        grace_ended_at: if has_steps { previous.and_then(|previous| previous.grace_ended_at) } else { None },
        summary: short.summary,
        was_live_here: shards(&short.census.live).any(|(node, _)| node == assessment.context.view.me),
        assessed_at: now,
        reassess_at: next_recheck(ledger, assessment, &short.stripe, short_since),
        // Only the first leader counts the cost, so that it counts once in the cluster.
        repair_bytes: if short.leader_position == Some(0) && has_steps { short.repair_bytes() } else { 0 },
        deficit: None,
        failure_count: previous.map_or(0, |previous| previous.failure_count),
        retry_at: previous.and_then(|previous| previous.retry_at).filter(|retry_at| now < *retry_at),
    }
}

/// Returns when to assess a stripe again that has lacked shards since `short_since`.
fn next_recheck(
    ledger: &RepairLedger,
    assessment: &Assessment<'_>,
    stripe: &StripeId,
    short_since: Instant,
) -> Instant {
    let &RepairContext { now, config, .. } = assessment.context;
    let mut recheck_at = match ledger.shortages.get(stripe) {
        // Keep the time that was planned before, unless this assessment was a search.
        Some(previous) if !assessment.cause.searches() && previous.reassess_at > now => previous.reassess_at,
        _ => now + grace::recheck_interval(now - short_since, config.survey_interval),
    };
    // The pause grows with a shortage's age, but a holder that is up and has missed one request is asked again
    // soon.
    if assessment.unanswered.iter().any(|node| assessment.answers.was_asked(node, stripe)) {
        recheck_at = recheck_at.min(now + grace::UNRESPONSIVE_GRACE);
    }
    if let Some(deadline) = ledger.absence_deadline(assessment.context, stripe) {
        recheck_at = recheck_at.min(deadline);
    }
    recheck_at
}

/// Returns the status report on a short stripe: how many bytes it lacks, and why. `next_attempt_at` is set if this node
/// has postponed its repair.
fn deficit_of(
    ledger: &RepairLedger,
    assessment: &Assessment<'_>,
    short: &ShortStripe<'_>,
    next_attempt_at: Option<Instant>,
) -> Deficit {
    let context = assessment.context;
    // A postponement within `UNRESPONSIVE_GRACE` is too short to be reported as a wait for absent nodes.
    let reason = reason(ShortageFacts {
        obstacle: short.plan.obstacle,
        malformed: ledger.malformed.contains(&short.stripe),
        waits: next_attempt_at.is_some_and(|time| time > context.now + grace::UNRESPONSIVE_GRACE),
        over_quota: short.is_over_quota,
        majority: assessment.has_majority,
    });
    let until = if reason == Reason::Away {
        next_attempt_at.or_else(|| ledger.absence_deadline(context, &short.stripe))
    } else {
        None
    };
    let is_blocked = reason == Reason::Away
        && context.lacks_rebuild_targets(short.census.scheme, |node| ledger.locations.holds(node, &short.stripe));
    Deficit { reason, bytes: short.plan.missing as u64 * u64::from(short.census.shard_len), until, is_blocked }
}

/// Queues a stripe for repair if that is due for the leader at position `turn`. Otherwise arranges another assessment,
/// and returns the time to which the repair is postponed. Returns `None` if the stripe was queued, or if there is no
/// such time.
fn queue_or_postpone(
    ledger: &mut RepairLedger,
    assessment: &Assessment<'_>,
    short: &ShortStripe<'_>,
    turn: usize,
    shortage: &mut Shortage,
) -> Option<Instant> {
    let context @ &RepairContext { now, config, .. } = assessment.context;
    let &ShortStripe { stripe, census, .. } = short;
    let absence_grace = ledger.absence_grace(context, &stripe);
    // Since the plan was made, `RepairLedger::cache_holders` may have assumed that unclaimed shards are on absent
    // homes. The plan would rebuild those shards too early, so wait for the next plan.
    let absent_count_in_cache = ledger.locations.within_grace(&stripe, absence_grace, now).count();
    let absent_count_in_plan = shards(&census.absent).count();
    let is_plan_outdated = absent_count_in_cache > absent_count_in_plan;
    if is_plan_outdated && assessment.cause != AssessmentCause::Loss {
        return ledger.absence_deadline(context, &stripe);
    }

    let grace_period = grace_period_of(ledger, assessment, short, shortage.short_since);
    let is_grace_over = now - shortage.short_since >= grace_period;
    shortage.grace_ended_at = if is_grace_over { shortage.grace_ended_at.or(Some(now)) } else { None };
    // A time that overflows means that the repair is never due.
    let due_at = match shortage.grace_ended_at {
        Some(grace_ended_at) => schedule_turn(ledger, context, short, turn, grace_ended_at)?,
        None => shortage.short_since.checked_add(grace_period)?,
    };
    if due_at <= now {
        let within_grace = ledger.locations.within_grace(&stripe, absence_grace, now);
        let absent_holders = within_grace.filter(|(index, node)| has(&census.absent, node, *index));
        let uptimes = absent_holders.map(|(_, node)| context.scores.uptime(&node));
        let urgency = Urgency::new(short.summary.spare_shards, turn, uptimes);
        ledger.queue.insert(stripe, urgency, short.repair_bytes(), sharing::SharedRepair::of(census, context.view.me));
        return None;
    }

    // Assess the stripe again when its repair is due, but no sooner than in half the time between two passes.
    let earliest_reassessment = now + config.survey_interval / 2;
    shortage.reassess_at = shortage.reassess_at.min(due_at.max(earliest_reassessment));
    reassess_after_upload(ledger, context, short, shortage.short_since);
    Some(due_at)
}

/// Returns when the leader at position `turn` may repair a stripe whose grace period has ended, or `None` if that time
/// overflows. If the shards are large, it also puts an assessment on the agenda for that time.
fn schedule_turn(
    ledger: &mut RepairLedger,
    context: &RepairContext<'_>,
    short: &ShortStripe<'_>,
    turn: usize,
    grace_ended_at: Instant,
) -> Option<Instant> {
    if !sharing::is_large(short.census.shard_len) {
        return grace_ended_at.checked_add(grace::takeover_delay(turn, context.config.survey_interval));
    }
    // All holders share the repair of large shards, so that fast links do more of the work (`policy::sharing`). The
    // first leader gets only a short head start.
    let head_start = sharing::takeover_delay(turn);
    let due_at = grace_ended_at + head_start;
    if due_at > context.now {
        // Assess the stripe at that time, or the links would be idle until the next pass over the local stripes.
        ledger.agenda.add(short.stripe, due_at, AssessmentCause::Search);
    }
    Some(due_at)
}

/// If the stripe's upload may still be running, asks the nodes that lack their shard again once it should be over.
fn reassess_after_upload(
    ledger: &mut RepairLedger,
    context: &RepairContext<'_>,
    short: &ShortStripe<'_>,
    short_since: Instant,
) {
    let &ShortStripe { stripe, census, .. } = short;
    let upload_over_at = short_since + grace::UPLOAD_GRACE;
    if short.may_be_uploading && context.now < upload_over_at {
        let likely_holders = context.likely_holders(&stripe, census.scheme).into_iter();
        ledger.locations.mark_for_recheck(stripe, likely_holders.filter(|node| !census.live.contains_key(node)));
        ledger.agenda.add(stripe, upload_over_at, AssessmentCause::Search);
    }
}

/// Returns the length of a stripe's grace period, which began at `short_since`.
fn grace_period_of(
    ledger: &RepairLedger,
    assessment: &Assessment<'_>,
    short: &ShortStripe<'_>,
    short_since: Instant,
) -> Duration {
    let &RepairContext { now, config, .. } = assessment.context;
    let &ShortStripe { stripe, census, ref plan, .. } = short;
    let is_loss_known = assessment.cause == AssessmentCause::Loss;
    // Shards whose holder is unknown may be on an absent node, and are waited for. If more stripes need repair than the
    // ledger can track, `short_since` may have been reset, so the wait also ends once that backlog is old enough.
    let may_be_on_absent_nodes = assessment.has_absent_member
        && ledger.locations.has_unknown_holder(&stripe)
        && !ledger.window.has_had_backlog_for(config.repair_lazy_after, now);
    // If holders are unknown, the absent nodes could have any of the n shards.
    let possibly_absent = if may_be_on_absent_nodes { census.scheme.n() } else { shards(&census.absent).count() };
    let inputs = GraceInputs {
        may_be_on_absent_nodes,
        is_any_unresponsive: assessment.has_unresponsive_member,
        may_be_uploading: short.may_be_uploading,
        is_loss_known,
        ..GraceInputs::with_known_holders(census.scheme, plan.condition, plan.reachable, possibly_absent)
    };
    let grace_period = grace::grace_period(inputs, config.repair_lazy_after);
    // While a client is known to be uploading the stripe, the missing shards may still arrive.
    if let Some(upload_deadline) = census.upload_deadline
        && !is_loss_known
        && !ledger.locations.is_upload_over(&stripe)
    {
        return grace_period.max(upload_deadline.saturating_duration_since(short_since));
    }
    grace_period
}
