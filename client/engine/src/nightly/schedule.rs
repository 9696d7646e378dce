//! Decides when the agent's next *run* (a backup with the steps around it) is due, and what prevents it from starting.
//! It uses the wall clock, so that it catches up after the computer has slept.
//!
//! There are two kinds of retries. The agent starts a new run after a failure ([`NextRun`]). A run that a system timer
//! has started has no agent to do that, so it waits and repeats the failed step ([`RetryBudget`]).

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use potluck_proto::time_units::{DAY_MS, HOUR_MS, MINUTE_MS};
use serde::{Deserialize, Serialize};

use super::{AgentJournal, AgentSettings, RunOutcome};
use crate::exit::ExitCode;
use crate::os::simulated;

/// The first delay after a failure. It doubles up to one of the two limits below. The limit for missing nodes is short,
/// because friends' nodes may be online together for only an hour.
const FIRST_RETRY_MS: u64 = MINUTE_MS;
const MAX_UNREACHED_RETRY_MS: u64 = 15 * MINUTE_MS;
const MAX_FAILED_RETRY_MS: u64 = 4 * HOUR_MS;

/// The time from a change of the selected folders to their backup. Several changes in a row then share one run.
const SELECTION_DELAY_MS: u64 = 15_000;

/// The first delay before a run repeats a step.
const FIRST_STEP_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The time that a run may still spend waiting for nodes.
#[derive(Debug, Default)]
pub(super) struct RetryBudget {
    /// The remaining time for all steps together.
    budget: Duration,
    /// The next delay.
    pause: Duration,
}

impl RetryBudget {
    pub(super) fn new(budget: Duration) -> Self {
        Self { budget, pause: FIRST_STEP_RETRY_DELAY }
    }

    /// Resets the delay for a new step. The remaining budget carries over.
    pub(super) fn begin_step(&mut self) {
        self.pause = FIRST_STEP_RETRY_DELAY;
    }

    /// Returns the delay before a step that ended with `code` is repeated, or `None` if it is not repeated.
    pub(super) fn pause_after(&mut self, code: ExitCode) -> Option<Duration> {
        if code != ExitCode::Unavailable {
            return None;
        }
        let pause = self.pause;
        self.budget = self.budget.checked_sub(pause)?;
        // Add jitter, because other clients wait for the same nodes.
        self.pause = pause.mul_f64(simulated::jitter(1.5..2.0)).min(Duration::from_millis(MAX_UNREACHED_RETRY_MS));
        Some(pause)
    }
}

/// The conditions on this computer that affect the schedule.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunConditions {
    /// The end of a pause, in milliseconds since 1970.
    pub paused_until_ms: u64,
    /// The network connection is metered.
    pub is_metered: bool,
    /// The computer runs on a low battery.
    pub is_battery_low: bool,
    /// A lost computer's files are being recovered. That ignores the configured hours.
    pub is_recovering: bool,
    /// Since when enough nodes have joined to add redundancy to data that has none.
    pub spreadable_ms: Option<u64>,
    /// When the selection of folders was changed, if that requires a backup.
    pub selection_changed_ms: Option<u64>,
}

/// Why the agent does not start work now, even if work is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "`text` describes them")]
pub enum HoldReason {
    Paused,
    Metered,
    Battery,
    Hours,
    Recovery,
}

impl HoldReason {
    /// Describes what the agent is waiting for.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Paused => "the end of the pause",
            Self::Metered => "a line that is not metered",
            Self::Battery => "a fuller battery",
            Self::Hours => "its hours",
            Self::Recovery => "your files to come back",
        }
    }
}

/// When the agent runs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextRun {
    /// When the next run is due, in milliseconds since 1970. It may be in the past.
    pub due_ms: u64,
    /// The first time at or after `due_ms` that is within the configured hours.
    pub start_ms: u64,
    /// What would prevent a run from starting now.
    pub hold: Option<HoldReason>,
}

impl NextRun {
    /// Computes the next run as of `now_ms`.
    #[must_use]
    pub fn at(
        now_ms: u64,
        zone: &TimeZone,
        settings: &AgentSettings,
        journal: &AgentJournal,
        conditions: RunConditions,
    ) -> Self {
        let is_in_hours = |ms| {
            let minute = ms_of_day(ms, zone) / MINUTE_MS;
            settings.hours.contain(((minute / 60) as u8, (minute % 60) as u8))
        };
        let holds = [
            (now_ms < conditions.paused_until_ms, HoldReason::Paused),
            (conditions.is_metered && !settings.metered, HoldReason::Metered),
            (conditions.is_battery_low, HoldReason::Battery),
            (!is_in_hours(now_ms) && !conditions.is_recovering, HoldReason::Hours),
        ];
        let hold = holds.into_iter().find_map(|(holds, why)| holds.then_some(why));

        let (last_ms, outcome) =
            journal.runs.last().map_or((journal.since_ms, RunOutcome::Done), |run| (run.ended_ms, run.outcome));
        let retry = |limit: u64| {
            let delay = (FIRST_RETRY_MS << journal.failures.saturating_sub(1).min(10)).min(limit);
            // Add up to a quarter as jitter, because other members wait for the same nodes. The milliseconds of the
            // last run's time serve as the random number.
            last_ms + delay + delay * (last_ms % 1000) / 4000
        };
        let is_since_last_run = |ms: u64| ms <= now_ms && journal.runs.last().is_none_or(|run| run.begun_ms < ms);
        let due_ms = match outcome {
            // Nodes have joined since the last run, so data without redundancy can get it now.
            _ if conditions.spreadable_ms.is_some_and(is_since_last_run) => now_ms,
            // The clock was set back.
            _ if last_ms > now_ms + MINUTE_MS => now_ms,
            RunOutcome::Postponed => last_ms,
            // During a recovery, the next run follows at once.
            RunOutcome::Done | RunOutcome::Nothing | RunOutcome::Partial | RunOutcome::OutOfSpace
                if conditions.is_recovering =>
            {
                last_ms
            }
            // Each attempt with a missing disk makes a snapshot, so it is not retried before the next scheduled time.
            RunOutcome::Done | RunOutcome::Nothing | RunOutcome::Partial | RunOutcome::OutOfSpace => {
                slot_after(last_ms, zone, settings)
            }
            RunOutcome::NodesUnavailable => retry(MAX_UNREACHED_RETRY_MS),
            RunOutcome::Failed | RunOutcome::Unfinished => {
                retry(MAX_FAILED_RETRY_MS).min(slot_after(last_ms, zone, settings))
            }
        };
        let due_ms = match conditions.selection_changed_ms {
            Some(changed_ms) if is_since_last_run(changed_ms) => due_ms.min(changed_ms + SELECTION_DELAY_MS),
            _ => due_ms,
        };

        let mut times = (0..DAY_MS).step_by(MINUTE_MS as usize).map(|later| due_ms + later);
        Self { due_ms, hold, start_ms: times.find(|ms| is_in_hours(*ms)).unwrap_or(due_ms) }
    }
}

/// Returns the milliseconds since local midnight.
fn ms_of_day(ms: u64, zone: &TimeZone) -> u64 {
    let offset = Timestamp::from_millisecond(ms as i64).map_or(0, |time| zone.to_offset(time).seconds());
    ms.saturating_add_signed(i64::from(offset) * 1000) % DAY_MS
}

/// Returns the next scheduled time after `last_ms`. The times are `every` apart, starting each day at `time`. One that
/// is less than a twelfth of the interval away is skipped.
fn slot_after(last_ms: u64, zone: &TimeZone, AgentSettings { every, time, .. }: &AgentSettings) -> u64 {
    let every = (every.as_millis() as u64).clamp(HOUR_MS, DAY_MS);
    let from = last_ms + every / 12;
    let anchor = u64::from(time.0) * HOUR_MS + u64::from(time.1) * MINUTE_MS;
    let since_anchor = (ms_of_day(from, zone) + DAY_MS - anchor % DAY_MS) % DAY_MS;
    from + since_anchor.next_multiple_of(every).min(DAY_MS) - since_anchor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_selection_brings_one_run_forward_but_ends_no_hold() {
        let changed_ms = 20_000 * DAY_MS + 12 * HOUR_MS;
        let mut journal = AgentJournal { since_ms: changed_ms - HOUR_MS, ..AgentJournal::default() };
        let conditions =
            RunConditions { selection_changed_ms: Some(changed_ms), is_metered: true, ..Default::default() };
        let next = |journal: &_| {
            NextRun::at(changed_ms + MINUTE_MS, &TimeZone::UTC, &AgentSettings::default(), journal, conditions)
        };
        assert_eq!(next(&journal).due_ms, changed_ms + SELECTION_DELAY_MS);
        assert_eq!(next(&journal).hold, Some(HoldReason::Metered));
        journal.begin(changed_ms + SELECTION_DELAY_MS);
        journal.end(RunOutcome::Done, 0, changed_ms + MINUTE_MS);
        assert_eq!(next(&journal).due_ms, changed_ms + 15 * HOUR_MS);
    }

    #[test]
    fn only_a_lack_of_nodes_is_waited_for_and_only_within_the_budget() {
        let mut budget = RetryBudget::new(Duration::from_secs(60));
        let codes = [ExitCode::Fault, ExitCode::Unavailable, ExitCode::Unavailable];
        assert_eq!(codes.map(|code| budget.pause_after(code)), [None, Some(FIRST_STEP_RETRY_DELAY), None]);
    }
}
