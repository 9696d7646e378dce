//! The health rules about the agent's maintenance, which applies retention, prunes, and verifies a sample of the data
//! after each backup: what those steps have found, and which of them keep failing.
//!
//! Maintenance also detects *large losses*: many files that are missing from one backup to the next. A problem's
//! *event* number triggers a new notification whenever it increases. The texts for users say "thin out" for applying
//! retention.

use std::time::Duration;

use potluck_proto::time_units::DAY_MS;

use super::ProblemList;
use crate::computers::LargeLoss;
use crate::computers::losses::LossDescription;
use crate::health::facts::HealthStatus;
use crate::health::policy::ProblemKind;
use crate::human;
use crate::message::Remedy;
use crate::tasks::auto_maintenance::WARNING_DAYS;

/// For how many days a large loss of files is shown, and after how long its single reminder is sent.
const LOSS_DAYS: u64 = 30;
const LOSS_REMINDER_MS: u64 = 7 * DAY_MS;

const SEE_LOG: &str = "'potluck agent log' says why. Correct that first.";

/// Reports damage, a wrong clock, steps that fail or make no progress, large losses, and announced changes of
/// retention.
pub(super) fn maintenance_steps(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let chores = &facts.maintenance;
    if chores.damaged_sample_seed.is_some() {
        list.add(ProblemKind::Damaged, "some data came back damaged")
            .advise("No old backup is thinned out until that sample is sound.")
            .offer(Remedy::CheckData);
    }
    if chores.corrected_time_ms.is_some() {
        list.add(ProblemKind::Clock, "this computer's clock differs from the other machines' by more than a day")
            .advise("Set the clock. Until then, no old backup is thinned out.")
            .offer(Remedy::RunAgent);
    }
    for stuck in facts.local.journal.iter().flat_map(|journal| &journal.stuck) {
        let kind = if stuck.has_met_damage { ProblemKind::Damaged } else { ProblemKind::Upkeep };
        list.add(kind, format!("the nightly step \"{}\" does not succeed", stuck.step.name()))
            .about(stuck.step.name())
            .since(stuck.since_ms)
            .event(stuck.since_ms)
            .advise(format!("{} {SEE_LOG}", stuck.why))
            .offer(Remedy::RunAgent);
    }
    if facts.local.journal.as_ref().is_some_and(|journal| journal.has_unnamed_failure()) {
        list.add(ProblemKind::Upkeep, "a step that follows the backup has failed")
            .advise(SEE_LOG)
            .offer(Remedy::RunAgent);
    }
    if chores.is_stuck() {
        list.add(ProblemKind::Upkeep, "thinning or checking has failed for two weeks")
            .advise(SEE_LOG)
            .offer(Remedy::RunAgent);
    }
    if let Some(ms) = chores.stalled_ms(facts.corrected_now_ms()) {
        let time = human::span(Duration::from_millis(ms));
        list.add(ProblemKind::Stalled, format!("checking or pruning the backups has made no progress for {time}"))
            .advise(SEE_LOG)
            .offer(Remedy::RunAgent);
    }

    add_losses(&chores.large_losses, None, list);
    if let Some(since_ms) = chores.low_space_since_ms {
        list.add(ProblemKind::Thinning, "room is short, so deleted files will be kept for less than 90 days")
            .since(since_ms)
            .event(since_ms)
            .advise(format!(
                "The oldest go {WARNING_DAYS} days after the first such notice. Put back what you still need. {}",
                facts.space_advice()
            ))
            .offer(facts.space_remedy());
    }
    // This computer is about to apply retention to another computer's backups, and announces that in advance.
    for adoption in chores.pending_retentions() {
        let date = human::date(adoption.begins_ms(facts.now_ms));
        list.add(
            ProblemKind::Adopted,
            format!("the old backups of {:?} will be thinned out from {date}", adoption.name),
        )
        .ui_headline(format!(
            "The old backups of {} will be thinned out from {date}.",
            human::name(adoption.name.as_bytes())
        ))
        .about(&adoption.name)
        .since(adoption.found_ms)
        .event(adoption.found_ms)
        .advise(
            "To keep them all, update Potluck on that computer, run 'potluck agent set --thin off' there, and back up \
                 once. 'potluck tag' keeps single ones.",
        );
    }
}

/// Reports recent large losses of files on this computer, or on the computer named `other`.
pub(super) fn add_losses(losses: &[LargeLoss], other: Option<&str>, list: &mut ProblemList<'_>) {
    let now_ms = list.facts.corrected_now_ms();
    let Some(LossDescription { found_ms, text, advice }) = LargeLoss::describe(losses, LOSS_DAYS, now_ms) else {
        return;
    };
    // The remedy compares with "latest", which only refers to this computer's backups.
    let before =
        losses.iter().find(|loss| loss.found_ms == found_ms && other.is_none()).and_then(|loss| loss.before.clone());
    let reminder_ms = found_ms.saturating_add(LOSS_REMINDER_MS);
    list.add(ProblemKind::Shrunk, other.map_or(text.clone(), |name| format!("on {name:?}, {text}")))
        .ui_headline(format!(
            "Many files have disappeared from {}: {text}.",
            other.map_or("this computer".into(), |name| human::name(name.as_bytes()))
        ))
        .about(other.unwrap_or_default())
        .since(found_ms)
        // Raising the event number for one day, a week after the loss, sends the single reminder.
        .event(if (reminder_ms..reminder_ms.saturating_add(DAY_MS)).contains(&now_ms) { reminder_ms } else { found_ms })
        .advise(advice)
        .offer(before.map_or(Remedy::ByHand, |before| Remedy::ReviewLoss { before }));
}
