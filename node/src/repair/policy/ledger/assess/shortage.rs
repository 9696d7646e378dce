//! Records that a stripe is *short*, which means that it lacks shards, and decides when this node repairs it.
//!
//! The *ledger* is repair's state, and has a `Shortage` for each short stripe. Each *assessment*, in which the holders
//! are asked for their shards, updates it. The stripe first waits out a *grace period*, for absent nodes and running
//! uploads. Then its *leaders*, the reachable holders in preference order, get their *turns*: the first queues the
//! repair at once, and each further one after a delay.
//!
//! An assessment's *cause* matters in three ways. A search has asked more nodes than the likely holders. `Loss` means
//! that a shard is known to be gone, so there is no grace period. `Repair` is the last check before the rebuild.

use std::time::Duration;

use potluck_proto::id::StripeId;
use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

use super::{Assessment, RepairLedger, ShortStripe, Shortage};
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::census::{has, shards};
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::grace::{self, GraceInputs, Urgency};
use crate::repair::policy::plan::StripeCondition;
use crate::repair::policy::reason::{Deficit, ShortageFacts, reason};
use crate::repair::policy::sharing;

/// Records that a stripe lacks shards, and why. Returns whether its plan is to be carried out now.
pub(super) fn record_shortage(ledger: &mut RepairLedger, assessment: &Assessment<'_>, short: &ShortStripe<'_>) -> bool {
    let &ShortStripe { stripe, census, ref plan, .. } = short;
    let is_first_leader = short.turn == Some(0);
    if !ledger.is_short(&stripe) && plan.condition == StripeCondition::Unreadable && is_first_leader {
        let reachable = plan.reachable;
        let needed = census.scheme.k();
        tracing::debug!(stripe = %stripe, reachable, needed, "unreadable until more of its holders are back");
    }

    let mut shortage = updated_shortage(ledger, assessment, short);
    let is_repairable = !plan.steps.is_empty() && !ledger.malformed.contains(&stripe);
    let turn = if is_repairable { short.turn } else { None };
    let next_attempt_at = match (turn, shortage.retry_at) {
        (Some(_), Some(retry_at)) => {
            shortage.recheck_at = shortage.recheck_at.min(retry_at);
            Some(retry_at)
        }
        (Some(turn), None) if assessment.cause != AssessmentCause::Repair => {
            schedule(ledger, assessment, short, turn, &mut shortage)
        }
        _ => None,
    };

    // Only the first leader reports what is missing. An abandoned upload, or the data of a vault that is being
    // deleted, is not reported.
    let is_unwanted = plan.condition == StripeCondition::Unconfirmed || (short.is_over_quota && census.is_ending);
    if is_first_leader && !is_unwanted {
        shortage.deficit = Some(deficit_of(ledger, assessment, short, next_attempt_at));
    }
    ledger.shortages.insert(stripe, shortage);
    assessment.cause == AssessmentCause::Repair && turn.is_some() && shortage.retry_at.is_none()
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
        recheck_at: next_recheck(ledger, assessment, &short.stripe, short_since),
        bytes: if short.turn == Some(0) && has_steps { short.cost() } else { 0 },
        deficit: None,
        failures: previous.map_or(0, |previous| previous.failures),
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
        Some(previous) if !assessment.cause.searches() && previous.recheck_at > now => previous.recheck_at,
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

/// Returns how many bytes a stripe lacks, and why. `next_attempt_at` is set if this node has postponed its repair.
fn deficit_of(
    ledger: &RepairLedger,
    assessment: &Assessment<'_>,
    short: &ShortStripe<'_>,
    next_attempt_at: Option<Instant>,
) -> Deficit {
    let context = assessment.context;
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
    Deficit { reason, bytes: short.plan.missing as u64 * u64::from(short.census.len), until }
}

/// Queues a stripe if its grace period is over and this node's `turn` has come. Otherwise arranges another
/// assessment. Returns when the repair will be due, or `None` if it is queued or has no such time.
fn schedule(
    ledger: &mut RepairLedger,
    assessment: &Assessment<'_>,
    short: &ShortStripe<'_>,
    turn: usize,
    shortage: &mut Shortage,
) -> Option<Instant> {
    let context @ &RepairContext { now, config, .. } = assessment.context;
    let &ShortStripe { stripe, census, .. } = short;
    let absence_grace = ledger.absence_grace(context, &stripe);
    // The plan was made before `learn` assumed further absent holders. The next assessment includes them.
    let is_plan_outdated =
        ledger.locations.within_grace(&stripe, absence_grace, now).count() > shards(&census.absent).count();
    if is_plan_outdated && assessment.cause != AssessmentCause::Loss {
        return ledger.absence_deadline(context, &stripe);
    }

    let grace_period = grace_period_of(ledger, assessment, short, shortage.short_since);
    let is_grace_over = now - shortage.short_since >= grace_period;
    shortage.grace_ended_at = if is_grace_over { shortage.grace_ended_at.or(Some(now)) } else { None };
    let due_at = match shortage.grace_ended_at {
        // All holders share the repair of large shards, after a short head start for the first.
        Some(grace_ended_at) if sharing::is_large(census.len) => {
            let due_at = grace_ended_at + sharing::takeover_delay(turn);
            if due_at > now {
                // Assess the stripe at that time, or the links would be idle until the next pass.
                ledger.agenda.add(stripe, due_at, AssessmentCause::Search);
            }
            due_at
        }
        Some(grace_ended_at) => grace_ended_at.checked_add(grace::takeover_delay(turn, config.survey_interval))?,
        None => shortage.short_since.checked_add(grace_period)?,
    };
    if due_at <= now {
        let within_grace = ledger.locations.within_grace(&stripe, absence_grace, now);
        let absent_holders = within_grace.filter(|(index, node)| has(&census.absent, node, *index));
        let uptimes = absent_holders.map(|(_, node)| context.scores.uptime(&node));
        ledger.queue.insert(stripe, Urgency::new(short.summary.spare, turn, uptimes), short.cost());
        return None;
    }

    shortage.recheck_at = shortage.recheck_at.min(due_at.max(now + config.survey_interval / 2));
    let upload_over_at = shortage.short_since + grace::UPLOAD_GRACE;
    // If the upload may still be running, ask the nodes that lack their shard again once it should be over.
    if short.may_be_uploading && now < upload_over_at {
        let likely_holders = context.likely_holders(&stripe, census.scheme).into_iter();
        ledger.locations.mark_for_recheck(stripe, likely_holders.filter(|node| !census.live.contains_key(node)));
        ledger.agenda.add(stripe, upload_over_at, AssessmentCause::Search);
    }
    Some(due_at)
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
    // Shards whose holder is unknown may be on an absent node, unless repair has waited long enough for them.
    let may_be_on_absent_nodes = assessment.has_absent_member
        && ledger.locations.has_unknown_holder(&stripe)
        && !ledger.window.has_had_backlog_for(config.repair_lazy_after, now);
    let possibly_absent = if may_be_on_absent_nodes { census.scheme.n() } else { shards(&census.absent).count() };
    let inputs = GraceInputs {
        may_be_on_absent_nodes,
        is_any_unresponsive: assessment.has_unresponsive_member,
        may_be_uploading: short.may_be_uploading,
        is_loss_known,
        ..GraceInputs::new(census.scheme, plan.condition, plan.reachable, possibly_absent)
    };
    let grace_period = grace::grace_period(inputs, config.repair_lazy_after);
    // While a client is known to be uploading the stripe, the missing shards may still arrive.
    if let Some(upload_deadline) = census.arrives_until
        && !is_loss_known
        && !ledger.locations.was_whole(&stripe)
    {
        return grace_period.max(upload_deadline.saturating_duration_since(short_since));
    }
    grace_period
}
