//! The health rules about this computer's backups: scheduled runs that fail or are overdue, gaps (files that a backup
//! lacks), and problems of mounts and gateways.
//!
//! A *profile* is the file that describes a scheduled backup (`job`); the *nightly* one is the agent's. Each problem
//! has a text and advice for the terminal, `ui_*` versions of both for the web UI, and a remedy that is set with
//! `offer`.

use potluck_proto::time_units::HOUR_MS;

use super::{ProblemList, days, overdue};
use crate::health::facts::{HealthStatus, ScheduledBackup};
use crate::health::policy::{OVERDUE_MS, ProblemKind};
use crate::health::problem::FactSource;
use crate::human;
use crate::message::Remedy;
use crate::nightly::{NotificationCause, RunOutcome};
use crate::vault::gaps::{GapKind, Gaps};
use crate::vault::merge::ConflictKind;
use crate::volume::conflicts::SavedConflict;

/// The maximum number of paths that a problem names.
const MAX_NAMED_PATHS: usize = 5;

/// Returns the remedy that runs a scheduled backup now.
pub(super) fn run_remedy(job: &ScheduledBackup) -> Remedy {
    if job.is_nightly {
        Remedy::BackUp { nightly: job.profile.clone() }
    } else {
        Remedy::RunProfile { profile: job.profile.clone() }
    }
}

/// Reports scheduled backups that cannot run or have failed, and local faults that stop the agent.
pub(super) fn scheduled(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    // If the agent's runs have all failed before one could write the profile's record, the nightly backup is missing
    // from `scheduled`. Check it anyway, from the agent's journal.
    let last_run = facts.local.journal.as_ref().and_then(|journal| journal.runs.last());
    let has_nightly_job = facts.scheduled.iter().any(|job| job.is_nightly);
    let is_unrecorded = !has_nightly_job && last_run.is_some_and(|run| run.outcome != RunOutcome::Nothing);
    let nightly =
        ScheduledBackup { profile: facts.local.nightly_profile.clone(), is_nightly: true, ..Default::default() };
    for job in facts.scheduled.iter().chain(is_unrecorded.then_some(&nightly)) {
        if job.is_revoked {
            list.add(ProblemKind::Failed, "the nightly backup cannot run, as its device is revoked")
                .ui_headline("The nightly backup cannot run, as this computer was shut out.")
                .ui_advice("Set it up again with your 24 words.")
                .advise("If this computer is to back up no more, 'potluck join --no-folders' ends that backup.")
                .offer(Remedy::SetUp);
            continue;
        }
        runs(facts, job, list);
        if job.lacks_agent {
            list.add(ProblemKind::Timer, "the agent does not run, so no backup will start").offer(Remedy::StartAgent);
        }
        if let Some(timer) = &job.dead_timer {
            list.add(ProblemKind::Timer, format!("{timer} does not run, so no backup will start"))
                .about(timer)
                .advise(format!("Start it with 'systemctl --user enable --now {}'.", human::shell_word(timer)));
        }
    }

    if facts.local.is_disk_full {
        list.add(ProblemKind::Failed, "the disk of this machine is full or read-only")
            .ui_headline("This computer's disk is full or read-only.")
            .ui_advice("Make room on it.")
            .advise("Make room on it.");
    }
    for (path, held) in &facts.local.lost_decisions {
        let name = human::path(path);
        list.add(ProblemKind::Choices, format!("{name} cannot be read, so Potluck does not know {held}"))
            .about(name)
            .advise("Make those choices again, or delete the file. Have this computer's disk checked.")
            .notification_text(format!("A file is damaged, so Potluck does not know {held}."));
    }
    if let Some(why) = &facts.local.settings_error {
        list.add(ProblemKind::Settings, format!("the agent's settings cannot be read: {why}"))
            .advise("Correct that file. Until then, no old backup is thinned out.")
            .notification_text("The agent's settings cannot be read.");
    }
}

/// Checks one profile's runs, from its record and from the agent's journal, which also has the runs that crashed.
fn runs(facts: &HealthStatus, job: &ScheduledBackup, list: &mut ProblemList<'_>) {
    let record = job.record.as_ref();
    let journal = if job.is_nightly { facts.local.journal.as_ref() } else { None };
    let runs = journal.map_or(&[][..], |journal| &journal.runs);
    let name = human::path(&job.profile);

    // Ignore times in the future, which come from a wrong clock. Also ignore runs without a selected folder
    // (`Nothing`) if the profile has a record, which shows that it should back up.
    let is_past = |ms: &u64| (1..=facts.now_ms.saturating_add(HOUR_MS)).contains(ms);
    let good_runs =
        runs.iter().filter(|run| run.outcome.is_good() && (run.outcome != RunOutcome::Nothing || record.is_none()));
    let success_times = good_runs.map(|run| run.ended_ms).chain(record.and_then(|record| record.succeeded_ms));
    let setup_times = record.map(|record| record.since_ms).into_iter().chain(journal.map(|journal| journal.since_ms));
    // Without any success, the time counts from when the profile was set up.
    let last_success_ms =
        success_times.filter(is_past).max().or(setup_times.filter(is_past).max()).unwrap_or(facts.now_ms);

    // The unsuccessful runs since then, newest first.
    let past_runs = || runs.iter().rev().filter(|run| is_past(&run.ended_ms));
    let bad_runs = || past_runs().take_while(|run| run.ended_ms >= last_success_ms && !run.outcome.is_good());
    let failed_run = bad_runs().find(|run| matches!(run.outcome, RunOutcome::Failed | RunOutcome::Partial));
    let cause = failed_run.map(|run| run.cause.as_deref().unwrap_or(run.outcome.text()));
    let recorded_failure = record.and_then(|record| record.failure.as_ref());
    // A failure needs the user's help. A run that only lacked nodes or was interrupted counts as postponed.
    let has_failed = job.profile_error.is_some()
        || cause.is_some()
        || recorded_failure.is_some_and(|failure| !failure.is_transient());
    let text = if let Some(flaw) = &job.profile_error {
        Some(format!("a scheduled backup cannot start: {flaw}"))
    } else if let Some(failure) = recorded_failure {
        Some(format!("the backup of {} failed: {}", human::date(failure.ended_ms), failure.why))
    } else {
        cause.map(|cause| format!("the last backup did not succeed. {}", cause.trim_end_matches('.')))
    };

    // Backups are suspended during a recovery, so the time counts from its end.
    let recovered_ms = facts.local.recovery.as_ref().and_then(|recovery| recovery.ended_ms).filter(is_past);
    let due_ms = last_success_ms.max(recovered_ms.unwrap_or(0));
    let is_suspended =
        job.awaits_recovery || (job.is_nightly && (facts.local.is_recovering() || facts.local.waits_for_first_friend));
    if !is_suspended && let Some(age) = overdue(due_ms, 0, facts.now_ms) {
        let why = match facts.local.hold {
            _ if !job.is_nightly => "If that profile is to run no more, remove or rename its file.".into(),
            Some(hold) => format!("Potluck waits for {}.", hold.text()),
            None => cause.or(bad_runs().next().map(|run| run.outcome.text())).unwrap_or("None has begun.").into(),
        };
        let kind = if has_failed { ProblemKind::Failing } else { ProblemKind::Overdue };
        let problem = list.add(kind, format!("no backup by {name} has succeeded for {age}"));
        if facts.local.is_working && job.is_nightly {
            problem.ui_advice("A backup runs now. Leave this computer on until it has ended.");
        } else if job.is_nightly
            && let Some(hold) = facts.local.hold
        {
            problem.ui_advice(format!("Potluck waits for {}.", hold.text()));
        }
        problem
            .ui_headline(format!("No backup has succeeded for {}.", days(facts.now_ms.saturating_sub(due_ms))))
            .about(&name)
            .since(due_ms + OVERDUE_MS)
            .notification_text(format!("No backup has succeeded for {age}. {why}"))
            .advise(why)
            .offer(run_remedy(job));
    }
    if let Some(text) = text {
        list.add(if has_failed { ProblemKind::Failed } else { ProblemKind::Postponed }, text)
            .about(name)
            .advise(if has_failed { "Correct that first." } else { "" })
            .notification_text(cause.unwrap_or("A scheduled backup has not succeeded."))
            .offer(run_remedy(job));
    }
}

/// Reports newly selected folders that no backup has yet.
pub(super) fn new_folders(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(folders) = facts.computer.as_ref().map(|computer| &computer.unsaved_folders) else { return };
    let Some(job) = facts.scheduled.iter().find(|job| job.is_nightly) else { return };
    if folders.is_empty() || list.has(&[ProblemKind::Unsaved]) {
        return;
    }
    let mut names = Vec::from_iter(folders.iter().take(MAX_NAMED_PATHS).map(|folder| human::path(folder))).join(", ");
    if folders.len() > MAX_NAMED_PATHS {
        names += &format!(" and {} more", folders.len() - MAX_NAMED_PATHS);
    }
    let what = if folders.len() == 1 { "newly selected folder has" } else { "newly selected folders have" };
    let problem = list
        .add(ProblemKind::Unsaved, format!("the {what} no backup yet: {names}"))
        .ui_headline(format!("The {what} no backup yet: {names}."))
        .notification_text(format!("The {what} no backup yet."));
    let advice = match facts.local.hold {
        _ if facts.local.is_working => "A backup is running.".into(),
        Some(hold) => format!("Potluck waits for {}.", hold.text()),
        None => "The next backup includes the new selection.".into(),
    };
    problem.ui_advice(&advice).advise(advice);
    if !facts.local.is_working {
        problem.offer(run_remedy(job));
    }
}

/// Reports the gaps of this computer's backups. They come from the vault if it can be read, and otherwise from the
/// agent's journal, which has only those of the last run. When gaps grow, they are notified again.
pub(super) fn gaps(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let journal = facts.local.journal.as_ref();
    let Some(gaps) = facts.computer.as_ref().map(|computer| &computer.gaps).or(journal.map(|journal| &journal.gaps))
    else {
        return;
    };
    for kind in [ProblemKind::Disk, ProblemKind::Full, ProblemKind::Rotten, ProblemKind::LeftOut] {
        let cause = kind.policy().cause;
        let describe = |gaps: &Gaps| gaps.text(|gap| NotificationCause::of_gap(gap) == cause);
        let Some(text) = describe(gaps) else { continue };
        // If the journal has the gap too, a later check can resolve the problem without reading the vault.
        let is_in_journal = journal.is_some_and(|journal| describe(&journal.gaps).is_some());
        list.witness = if is_in_journal { FactSource::Computer } else { FactSource::Vault };
        let advice = match facts.free_space() {
            Some(room) if kind == ProblemKind::Full => {
                let free = human::size(room);
                format!("The next backup tries again, and about {free} are free now. {}", facts.space_advice())
            }
            _ if kind == ProblemKind::Rotten => "Put the sound version back, and have the disk checked.".into(),
            _ => "You can mend each gap, or accept it.".into(),
        };
        let problem = list.add(kind, format!("this computer's last backup has a gap: {text}"));
        if kind == ProblemKind::Full {
            problem.ui_advice(facts.ui_space_advice());
        }
        problem
            .event(journal.and_then(|journal| journal.grown_ms.get(&cause).copied()).unwrap_or(0))
            .advise(advice)
            .offer(Remedy::ReviewGaps);
    }
}

/// The *remarks*, gaps that are accepted automatically but reported once, each with its problem and advice.
const REMARKS: &[(GapKind, ProblemKind, &str)] = &[
    (GapKind::Altered, ProblemKind::Altered, "Open it. If it is damaged, put the earlier version back, which is kept."),
    (GapKind::Erased, ProblemKind::Erased, "If it is still here and not left out, it is backed up again."),
    (GapKind::Cache, ProblemKind::Cache, "It is left out. To back it up, run 'potluck gaps --keep PATH'."),
];

/// Reports the last run's remarks, as defined at `REMARKS`.
pub(super) fn remarks(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let remarks = &facts.local.remarks;
    for &(remark, kind, advice) in REMARKS {
        let Some(text) = remarks.text(|gap_kind| gap_kind == remark) else { continue };
        let event = facts.local.journal.as_ref().and_then(|journal| journal.remarked_ms.get(&remark).copied());
        let names = remarks.open().filter(|gap| gap.kind == remark).map(|gap| human::name(gap.path.as_bytes()));
        let names = Vec::from_iter(names.take(MAX_NAMED_PATHS)).join(", ");
        list.add(kind, format!("this computer has {text}: {names}"))
            .ui_headline(format!("This computer has {text}: {names}."))
            .event(event.unwrap_or(0))
            .advise(advice)
            .notification_text(format!("This computer has {text}."));
    }
}

/// Reports mounted file systems that the backup has skipped.
pub(super) fn mounts(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    for path in &facts.local.omitted_mounts {
        let name = human::name(path.as_bytes());
        list.add(
            ProblemKind::Mount,
            format!("{name} is left out, as it is a mounted cloud or an open encrypted folder"),
        )
        .ui_headline(format!("{name} is left out, as it is a mounted cloud or an open encrypted folder."))
        .about(path)
        .advise("'potluck gaps --keep PATH' backs it up too, and 'potluck gaps --accept PATH' ends this note.")
        .notification_text("A mounted cloud or an open encrypted folder is left out. 'potluck status' names it.");
    }
}

/// Reports a mount that cannot upload, and a gateway that is down.
pub(super) fn other_writers(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    if facts.is_staging_stuck {
        list.add(ProblemKind::Staged, "changes made in a mount do not reach the cluster").offer(Remedy::ReviewMount);
    }
    if facts.is_gateway_down {
        list.add(ProblemKind::Gateway, "this computer's gateway is down, so the programs that use it store nothing")
            .advise("Repeat its 'potluck serve' with all its flags: that starts it, or says why not.");
    }
}

/// Reports the conflict copies that a mount has detected.
pub(super) fn conflicts(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    for SavedConflict { path, copy, found_ms, .. } in &facts.conflicts {
        let problem = match ConflictKind::of(path.as_bytes(), copy.as_bytes()) {
            ConflictKind::BothChanged => list
                .add(ProblemKind::Conflict, format!("two computers changed {path}, and one version is kept as {copy}"))
                .ui_headline(format!("Two computers changed {path}. One of the versions is kept as {copy}.")),
            ConflictKind::Renamed => {
                let what = format!("renamed {copy} to {path} while another changed it");
                list.add(ProblemKind::Conflict, format!("one computer {what}, and the change is only in {copy}"))
                    .ui_headline(format!("One computer {what}. The change is only in {copy}."))
            }
            ConflictKind::Unfinished => {
                let what = format!("mount ended while {path} was being written");
                list.add(ProblemKind::Conflict, format!("a {what}, and what was written so far is kept as {copy}"))
                    .ui_headline(format!("A {what}. What was written so far is kept as {copy}."))
            }
        };
        problem
            .about(copy)
            .since(*found_ms)
            .event(*found_ms)
            .advise("Compare the two files, and then remove or rename that copy.")
            .notification_text("Two computers changed the same file in a mount, and both versions are kept.");
    }
}
