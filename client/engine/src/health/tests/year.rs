//! Simulates years of the agent's scheduling and notifications, on a laptop whose friends' nodes are often off.

use jiff::tz::TimeZone;
use potluck_proto::notification::NotificationChannel;
use potluck_proto::time_units::{DAY_MS, HOUR_MS, MINUTE_MS};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::healthy;
use crate::health::{
    HealthFindings, HealthStatus, LocalFacts, NotificationState, PendingNotification, ScheduledBackup,
};
use crate::nightly::{AgentJournal, AgentSettings, HoldReason, NextRun, ProfileRecord, RunConditions, RunOutcome};

/// A midnight in UTC.
const START_MS: u64 = 20_000 * DAY_MS;
const STEP_MS: u64 = 10 * MINUTE_MS;

fn next(now_ms: u64, settings: &str, journal: &AgentJournal, how: RunConditions) -> NextRun {
    NextRun::at(now_ms, &TimeZone::UTC, &settings.parse().unwrap(), journal, how)
}

#[test]
fn backups_keep_to_their_times_and_survive_a_clock_that_is_set_back() {
    let due = |settings, last_minute: u64, now_ms| {
        let journal = AgentJournal { set_up_ms: START_MS + last_minute * MINUTE_MS, ..AgentJournal::default() };
        (next(now_ms, settings, &journal, RunConditions::default()).due_ms - START_MS) / MINUTE_MS
    };
    let later = START_MS + 9 * DAY_MS;
    assert_eq!([0, 170, 181, 1400].map(|last| due("", last, later)), [180, 1620, 1620, 1620]);
    assert_eq!([1, 31, 88].map(|last| due("every = '1h'\ntime = '4:30'", last, later)), [30, 90, 150]);
    assert_eq!(due("", 100_000, START_MS), 0);
}

#[test]
fn hours_metering_battery_and_pauses_hold_the_work() {
    let hold =
        |settings, hour, how| next(START_MS + hour * HOUR_MS, settings, &AgentJournal::default(), how).hold_reason;
    let calm = RunConditions::default();
    assert_eq!(
        [21, 22, 5, 6].map(|hour| hold("hours = '22:00-06:00'", hour, calm).is_some()),
        [true, false, false, true]
    );
    let journal = AgentJournal { set_up_ms: START_MS, ..AgentJournal::default() };
    assert_eq!(next(START_MS, "hours = '9:00-17:00'", &journal, calm).start_ms, START_MS + 9 * HOUR_MS);
    let metered = RunConditions { is_metered: true, ..calm };
    assert_eq!([hold("", 0, metered), hold("metered = true", 0, metered)], [Some(HoldReason::Metered), None]);
    assert_eq!(hold("", 0, RunConditions { is_battery_low: true, ..calm }), Some(HoldReason::Battery));
    let paused = RunConditions { paused_until_ms: START_MS + HOUR_MS, ..calm };
    assert_eq!([hold("", 0, paused), hold("", 1, paused)], [Some(HoldReason::Paused), None]);
}

#[test]
#[ignore = "slow"]
fn in_a_year_every_outage_is_reported_in_time_and_nothing_else_is() {
    let settings = AgentSettings::default();
    let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
    for seed in 0..10 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut state = NotificationState::default();
        let mut journal = AgentJournal { set_up_ms: START_MS, ..AgentJournal::default() };
        let mut trouble = None;
        let mut good_ms = START_MS;
        let mut late_for = 0;
        let mut notices = 0;
        let mut sent = Vec::<(String, u64)>::new();
        let mut has_failed = false;
        for day in 0..365 {
            if rng.random_ratio(1, 8) {
                trouble =
                    [RunOutcome::NodesUnavailable, RunOutcome::Failed, RunOutcome::Unfinished, RunOutcome::Postponed]
                        .get(rng.random_range(0..9))
                        .copied();
            }
            let wakes = rng.random_range(0..18);
            let friends_wake = rng.random_range(0..20);
            let awake = if day % 50 > 42 { 0..0 } else { wakes * HOUR_MS..22 * HOUR_MS };
            for time in awake.step_by(STEP_MS as usize) {
                let now = START_MS + day * DAY_MS + time;
                let how =
                    RunConditions { is_metered: trouble == Some(RunOutcome::Postponed), ..RunConditions::default() };
                let NextRun { due_ms, hold_reason, .. } = NextRun::at(now, &zone, &settings, &journal, how);
                if due_ms <= now && hold_reason.is_none() {
                    let usual =
                        if time < friends_wake * HOUR_MS { RunOutcome::NodesUnavailable } else { RunOutcome::Done };
                    let outcome = trouble.unwrap_or(usual);
                    journal.begin(now);
                    journal.end(outcome, 0, now);
                    has_failed |= outcome == RunOutcome::Failed;
                    if outcome == RunOutcome::Done {
                        (good_ms, has_failed) = (now, false);
                    }
                }
                if state.is_check_due(&journal, now) {
                    if state.is_survey_due(&journal, now) {
                        state.record_survey(&HealthFindings::of(&healthy()), now);
                    }
                    state.process_check(
                        findings_for_runs(&journal, hold_reason, now),
                        &[NotificationChannel::Mail],
                        "desk",
                        now,
                    );
                }
                late_for = if now - good_ms > 2 * DAY_MS { late_for + STEP_MS } else { 0 };
                for PendingNotification { notification, .. } in state.outbox.drain(..) {
                    let has_cause = match &notification.cause[..] {
                        "well" => good_ms == now && !std::mem::take(&mut sent).is_empty(),
                        "failed" => has_failed,
                        other => other == "overdue" && late_for > 0,
                    };
                    // A failure is reported once more when it has made the backup overdue.
                    let news =
                        format!("{} {}", notification.cause, notification.text.contains("No backup has succeeded"));
                    let is_repeated = sent.iter().any(|(old, ms)| *old == news && now - ms < 7 * DAY_MS);
                    assert!(has_cause && !is_repeated, "seed {seed}, day {day}: {notification:?}");
                    sent.extend((!notification.is_good).then_some((news, now)));
                    notices += 1;
                }
                let must_know = has_failed || late_for > 8 * HOUR_MS;
                assert!(
                    !must_know || sent.last().is_some_and(|(_, ms)| now - ms < 8 * DAY_MS),
                    "seed {seed}, day {day}"
                );
                assert!(good_ms < now || sent.is_empty(), "seed {seed}, day {day}: no relief");
            }
        }
        assert!(notices > 10 && journal.runs.len() <= 50, "seed {seed}: {notices}");
    }
}

/// Returns the agent's findings from its journal alone, without a survey.
fn findings_for_runs(journal: &AgentJournal, hold_reason: Option<HoldReason>, now_ms: u64) -> HealthFindings {
    let record = ProfileRecord { profile: "nightly.toml".into(), since_ms: 0, succeeded_ms: None, failure: None };
    let facts = LocalFacts { journal: Some(journal.clone()), hold_reason, ..LocalFacts::default() };
    let mut status = HealthStatus::from_local_facts(facts, now_ms);
    status.scheduled.push(ScheduledBackup { is_nightly: true, record: Some(record), ..ScheduledBackup::default() });
    HealthFindings::of(&status)
}
