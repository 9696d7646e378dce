//! Runs the steps of a profile, for `potluck run`, the agent and `join`.
//!
//! A *profile* is a TOML file with a section for each command to run; the *nightly* one is the agent's. The order is:
//! recovery, the `before` command, flushing mounts, backup, forget, prune, check, recode (adding parity to old data),
//! and the `after` command. The engine's `RunReport` collects the results. Its `try_begin` decides from them whether a
//! step is due, and otherwise returns the reason to skip it. An *erased* path was removed from all backups by the user,
//! and is excluded from new ones.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use potluck_engine::erase::exclusions;
use potluck_engine::local::choices::UserChoices;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::local::lineage::ComputerLineage;
use potluck_engine::nightly::{
    AgentFile, AgentJournal, FinishedStep, Profile, RunOutcome, RunReport, SelectionLog, SkipReason, StepFacts, StepId,
    StepKind, StepResult, nightly_vault, unattended_key_folder, vault_to_recode, waits_for_first_friend,
};
use potluck_engine::session::Session;
use potluck_engine::{ExitCode, human};

use super::recovering;
use super::step::{ProfileStep, StepCommand, backup_vaults, failure_summary};
use crate::cli::backups::undelete::resume_backup_of_unerased_paths;
use crate::cli::context::CommandContext;
use crate::cli::failure::Interrupted;
use crate::cli::mount::staged::has_leftovers;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::interruption;
use crate::cli::{exit_code, failure, signalled};
use crate::system::scheduled::had_nightly;

const CANNOT_START: &str = "The backup cannot start: its profile, nightly.toml, or the command before it has failed.";

/// One run of the profile at `path`.
pub(in crate::cli) struct ProfileRun<'a> {
    pub(in crate::cli) context: &'a CommandContext<'a>,
    pub(in crate::cli) path: &'a Path,
    /// Whether the agent has started this run. The agent resumes after an interruption, so that is no failure.
    pub(in crate::cli) is_agent_run: bool,
    /// How long steps are retried while too few nodes answer.
    pub(in crate::cli) retry: Duration,
    /// The paths of `--disk-gone`, which are passed to each backup.
    pub(in crate::cli) disk_gone: &'a [PathBuf],
}

impl ProfileRun<'_> {
    /// Runs all steps except the agent's maintenance, and prints their errors.
    pub(in crate::cli) async fn run(&self) -> RunReport {
        let mut report = RunReport::new(self.retry);
        // This comes first, as it adds folders to the profile.
        Box::pin(recovering::continue_recovery(self.context, self.path, self.is_agent_run, &mut report)).await;
        if let Err(error) = Box::pin(self.run_profile(&mut report)).await {
            self.abort_run(error, Duration::ZERO, &mut report);
        }
        report
    }

    /// Loads the profile, runs all steps after the recovery, and records their results.
    async fn run_profile(&self, report: &mut RunReport) -> anyhow::Result<()> {
        let CommandContext { screen, options, environment, .. } = self.context;
        let nightly = nightly_vault(self.path);
        if let Some((_, vault)) = nightly.as_ref().filter(|(_, vault)| !UserChoices::of(vault).erased.is_empty()) {
            tokio::select! {
                biased;
                () = signalled() => {}
                () = Box::pin(self.follow_erasures(vault)) => {}
            }
        }
        let mut profile = match &nightly {
            // A profile that has vanished is a failure. One that was never written has no folders yet.
            Some((_, vault)) if self.is_agent_run && !had_nightly(vault) => Profile::nightly(vault)?,
            _ => Profile::load(self.path)?,
        };
        if let Some((_, vault)) = &nightly {
            self.follow_disks(&mut profile, vault);
            self.warn_if_not_logged(SelectionLog::note_started(vault, &profile));
        }
        let steps = ProfileStep::all(&profile, options)?;
        let is_retired = nightly.as_ref().is_some_and(|(_, vault)| ComputerLineage::of(vault).retired.is_some());
        anyhow::ensure!(
            self.is_agent_run || !is_retired,
            "this computer was replaced, and backs up no more: 'potluck join --new-key' takes it into use again"
        );
        let lacks_second_node = nightly.as_ref().is_some_and(|(_, vault)| waits_for_first_friend(vault));
        let has_no_files = profile.backup().is_ok_and(|backup| !backup.has_files());
        // An idle run skips all steps: the computer was replaced, has no folders, or waits for the cluster's second
        // node.
        report.is_idle = is_retired || (self.is_agent_run && (lacks_second_node || has_no_files));
        let is_idle = report.is_idle;
        // From here on no signal may end the process before `after` has run.
        let is_interrupted = interruption::signal_received();
        let facts = |has_work: bool| StepFacts { has_work: has_work && !is_idle, ..StepFacts::default() };
        if is_interrupted && report.try_begin(StepKind::Before, facts(true)).is_ok() {
            self.abort_run(Interrupted.into(), Duration::ZERO, report);
        }
        if let (Ok(_), Some(command)) =
            (report.try_begin(StepKind::Before, facts(profile.before.is_some())), &profile.before)
        {
            self.run_before_command(command, report);
        }

        self.run_vault_steps(&steps, is_idle, report).await;
        if let Some((_, vault)) = &nightly
            && matches!(report.outcome(), RunOutcome::Done | RunOutcome::Partial | RunOutcome::OutOfSpace)
        {
            self.warn_if_not_logged(SelectionLog::note_saved(vault, &profile, (environment.clock)()));
        }
        if let Some((_, vault)) = &nightly {
            self.end_exclusions(vault, report);
        }
        let has_begun = report.finished_steps().iter().any(|done| done.step.kind != StepKind::Recover);
        let is_postponed = self.is_agent_run && report.exit() == ExitCode::Interrupted;
        if has_begun && !is_postponed {
            // The jobs that `schedule` and `join` define all have `--retry`, which identifies a scheduled run.
            let is_scheduled = !self.retry.is_zero() || nightly.is_some();
            let failures = report.write_metrics_and_records(
                &profile,
                &backup_vaults(&steps, screen),
                is_scheduled,
                (environment.clock)(),
            );
            for why in &failures {
                screen.warn(why);
            }
        }
        if let (Ok(_), Some(command)) =
            (report.try_begin(StepKind::After, facts(profile.after.is_some())), &profile.after)
        {
            self.run_after_command(command, report);
        }
        Ok(())
    }

    /// Runs the steps between the `before` and `after` commands, as far as they are due.
    async fn run_vault_steps(&self, sections: &[ProfileStep], is_idle: bool, report: &mut RunReport) {
        for kind in
            [StepKind::Flush, StepKind::Backup, StepKind::Forget, StepKind::Prune, StepKind::Check, StepKind::Recode]
        {
            let wanted = self.steps_of(kind, sections).await;
            let facts = StepFacts { has_work: !wanted.is_empty() && !is_idle, ..StepFacts::default() };
            let why = match report.try_begin(kind, facts) {
                Ok(_) => {
                    self.run_steps(wanted, report).await;
                    continue;
                }
                Err(SkipReason::OutOfSpace) => "some files had no room, so no snapshot is forgotten",
                Err(SkipReason::BackupFailed) => "a backup failed, so no snapshot is forgotten or pruned",
                Err(_) => continue,
            };
            self.context.screen.warn(format!("{} is skipped: {why}", kind.name()));
        }
    }
    /// Warns if the log of backed-up folders could not be written. That is no error, because a full disk must not stop
    /// the backup.
    fn warn_if_not_logged(&self, noted: std::io::Result<()>) {
        if let Err(error) = noted {
            self.context.screen.warn(format!("cannot note which folders are backed up: {error}"));
        }
    }

    /// Stops excluding paths whose erase another computer has undone. If the vault does not open, the backup will
    /// report that.
    async fn follow_erasures(&self, vault: &VaultFolder) {
        if let Ok(device) = unattended_key_folder(vault)
            && let Ok(session) = Session::open(&self.context.environment, device, None).await
        {
            resume_backup_of_unerased_paths(self.context.screen, &session).await;
            session.close().await;
        }
    }

    /// Stops excluding erased paths that no longer exist on the disk, so that a later file of the same name is backed
    /// up.
    fn end_exclusions(&self, vault: &VaultFolder, report: &RunReport) {
        let screen = self.context.screen;
        let backups = Vec::from_iter(report.finished_steps().iter().filter(|done| done.step.kind == StepKind::Backup));
        if backups.is_empty() || backups.iter().any(|done| !done.result.is_finished) {
            return;
        }
        match exclusions::end_exclusions_of_deleted(vault, &report.gaps) {
            Ok(paths) => {
                for path in paths {
                    let name = human::name(path.as_bytes());
                    screen.note(format!("the erased {name} is gone, so a new file of that name will be backed up"));
                }
            }
            Err(why) => screen.warn(format!("cannot end the exclusion of an erased path: {why}")),
        }
    }

    /// Updates the profile's paths if their disk is now mounted elsewhere.
    fn follow_disks(&self, profile: &mut Profile, vault: &VaultFolder) {
        let screen = self.context.screen;
        let moves = match profile.follow_disks(vault, &AgentJournal::read(vault).gaps) {
            Ok(moves) => moves,
            Err(why) => return screen.warn(failure::text(&why.into())),
        };
        for (old, new) in moves {
            let [old, new] = [old, new].map(|path| human::path(&path));
            screen.warn(format!("the disk of {old} is mounted elsewhere, so {new} is kept in its place"));
        }
    }

    /// Returns the steps of one kind. Flush and recode have no section in a profile, and are added here when needed.
    async fn steps_of(&self, kind: StepKind, sections: &[ProfileStep]) -> Vec<ProfileStep> {
        let screen = self.context.screen;
        let mut steps = Vec::from_iter(sections.iter().filter(|step| step.kind == kind).cloned());
        if kind == StepKind::Flush {
            let mut seen = Vec::new();
            for section in sections {
                let Some(vault) = section.vault(screen).filter(|vault| !seen.contains(vault)) else { continue };
                // A mount that hangs can take minutes to answer.
                let has_changes = tokio::select! {
                    biased;
                    () = signalled() => false,
                    has_changes = has_leftovers(screen, &vault) => has_changes,
                };
                if has_changes {
                    let options = CommonOptions { vault: Some(vault.name().into()), ..section.options.clone() };
                    steps.push(ProfileStep { kind, options, task: StepCommand::Flush });
                }
                seen.push(vault);
            }
        } else if kind == StepKind::Recode {
            let warn = |why: &_| screen.warn(format!("cannot tell whether older data has a spare copy: {why}"));
            if let Ok(Some((home, vault))) = vault_to_recode(self.path).inspect_err(warn) {
                let mut options = sections[0].options.clone();
                options.home = Some(home.path().into());
                options.vault = Some(vault.name().into());
                steps.push(ProfileStep { kind, options, task: StepCommand::Recode });
            }
        }
        steps
    }

    /// Runs each step, retrying it while too few nodes answer.
    async fn run_steps(&self, steps: Vec<ProfileStep>, report: &mut RunReport) {
        let screen = self.context.screen;
        let count = steps.len();
        for mut step in steps {
            let Ok(id) = report.try_begin_with_work(step.kind) else { return };
            if let StepCommand::Backup(backup) = &mut step.task {
                backup.disk_gone.extend_from_slice(self.disk_gone);
                let is_whole = report.exit() == ExitCode::Success && report.gaps.iter().all(|gap| gap.accepted);
                backup.setup = recovering::setup_record(self.path, is_whole && id.number == count, screen);
            }
            // Carry on even if standard output is on a full disk.
            let _ = screen.remark(format!("== {id}"));
            let start_time = Instant::now();
            let result = loop {
                let result = step.clone().run(report, screen).await.unwrap_or_else(|error| {
                    report.errors.push((id, failure::text(&error)));
                    if id.kind == StepKind::Backup {
                        report.failure_reason = Some(failure_summary(&error));
                    }
                    StepResult::of_error(exit_code(Err(error), screen))
                });
                let Some(pause) = report.retry_delay(&result) else { break result };
                screen.warn(format!("trying again in {}", human::span(pause)));
                if tokio::time::timeout(pause, signalled()).await.is_ok() {
                    break StepResult::of_error(ExitCode::Interrupted);
                }
            };
            report.end(FinishedStep { step: id, result, took: start_time.elapsed() });
        }
    }

    /// Runs the `before` command, and aborts the run if it fails.
    fn run_before_command(&self, command: &str, report: &mut RunReport) {
        let start_time = Instant::now();
        let error = match shell(command, ExitCode::Success) {
            // The command may have done part of its work, which `after` undoes.
            Ok(_) if interruption::signal_received() => Interrupted.into(),
            Ok(status) if status.success() => return,
            Ok(status) => anyhow::anyhow!("the command before the run failed ({status}): nothing was done"),
            Err(error) => error,
        };
        self.abort_run(error, start_time.elapsed(), report);
    }

    /// Prints `error`, and records it as a failure of the `before` step, which stops the following steps.
    fn abort_run(&self, error: anyhow::Error, took: Duration, report: &mut RunReport) {
        let result = StepResult::of_error(exit_code(Err(error), self.context.screen));
        if result.code != ExitCode::Interrupted {
            report.failure_reason.get_or_insert(CANNOT_START);
        }
        report.end(FinishedStep { step: StepId { kind: StepKind::Before, number: 1 }, result, took });
    }

    /// Runs the `after` command.
    fn run_after_command(&self, command: &str, report: &mut RunReport) {
        // Ignore the command's own exit code, because one such as `[ $POTLUCK_EXIT_CODE != 0 ] && mail` fails on every
        // good night. Only 126 and 127 count, with which the shell says that it cannot run a program.
        let ended = shell(command, report.exit()).map(|status| match status.code() {
            Some(126 | 127) => ExitCode::Missing,
            _ => ExitCode::Success,
        });
        report.record_step_health(StepKind::After, exit_code(ended, self.context.screen));
    }
}

/// Runs a command of the profile, with `code` in `POTLUCK_EXIT_CODE`.
fn shell(command: &str, code: ExitCode) -> anyhow::Result<ExitStatus> {
    let mut shell = crate::os::shell(command);
    shell.env("POTLUCK_EXIT_CODE", code.to_string());
    tokio::task::block_in_place(|| potluck_process::output::run(shell)).context("cannot start a shell")
}
