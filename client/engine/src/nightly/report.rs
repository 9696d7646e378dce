//! What a run has done. The journal, the profile's records and its metrics are all written from this.

use std::collections::BTreeMap;
use std::time::Duration;

use super::plan::{self, Skip, StepFacts};
use super::schedule::Patience;
use super::{
    AgentError, AgentFile, Done, Ending, Journal, News, Outcome, Profile, Record, StepId, StepKind, StuckStep, metrics,
};
use crate::exit::ExitCode;
use crate::local::home::VaultFolder;
use crate::vault::gaps::Gap;

const NO_KEY: &str = "This computer has no key that opens without a passphrase. 'potluck join' makes one.";
const NO_SNAPSHOT: &str = "No backup is made: its profile, nightly.toml, has no [backup], or only a dry run.";

/// Why a step needs a person.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NoKey,
    Ended(ExitCode),
}

impl Obstacle {
    fn of_step(self, step: StepKind, since_ms: u64) -> StuckStep {
        let why = match self {
            Self::NoKey => NO_KEY.into(),
            Self::Ended(code) => format!("It has ended with code {code}: {}.", code.meaning()),
        };
        StuckStep { step, why, has_met_damage: self == Self::Ended(ExitCode::Damaged), since_ms }
    }
}

/// One run. The front end runs the steps that are due, and tells it how each has ended.
#[derive(Debug, Default)]
pub struct RunReport {
    /// The ids of its snapshots.
    pub made: Vec<String>,
    /// What they lack.
    pub gaps: Vec<Gap>,
    /// The errors that have ended steps. They may name files.
    pub errors: Vec<(StepId, String)>,
    /// Why no backup was made, as a sentence that names no file.
    pub cause: Option<&'static str>,
    /// No folder is chosen, so the profile has no work.
    pub is_idle: bool,
    done: Vec<Done>,
    /// Why a step needs a person; `None` if it does not. The run has not shown either of a step that is not listed.
    stuck: BTreeMap<StepKind, Option<Obstacle>>,
    patience: Patience,
}

impl RunReport {
    /// A run that may wait for `retry` in all, while too few nodes answer.
    #[must_use]
    pub fn new(retry: Duration) -> Self {
        Self { patience: Patience::new(retry), ..Self::default() }
    }

    /// Begins a step that has work, if it may run.
    pub fn begin(&mut self, kind: StepKind) -> Result<StepId, Skip> {
        self.plan(kind, StepFacts { has_work: true, ..StepFacts::default() })
    }

    /// Begins a step, or notes why it is skipped.
    pub fn plan(&mut self, kind: StepKind, facts: StepFacts) -> Result<StepId, Skip> {
        let decision = plan::decide(kind, facts, &self.done);
        match decision {
            Ok(()) => self.patience.begin_step(),
            Err(Skip::NoWork) => self.note(kind, ExitCode::Success),
            Err(Skip::NeedsPassphrase) => _ = self.stuck.insert(kind, Some(Obstacle::NoKey)),
            Err(_) => {}
        }
        decision.map(|()| StepId { kind, number: 1 + self.done.iter().filter(|done| done.step.kind == kind).count() })
    }

    /// How long to wait before the step is tried again; `None` if this ending stands.
    pub fn retry(&mut self, ending: &Ending) -> Option<Duration> {
        if ending.is_finished { None } else { self.patience.pause_after(ending.code) }
    }

    /// Ends a step. Nobody has asked for a recode, so one that lacks nodes is only put off, and does not count.
    pub fn end(&mut self, done: Done) {
        if !done.step.kind.decides_outcome() {
            self.note(done.step.kind, done.ending.code);
        }
        if (done.step.kind, done.ending.code) != (StepKind::Recode, ExitCode::Unavailable) {
            self.done.push(done);
        }
    }

    /// Notes whether a step needs a person. Unlike [`Self::end`], it changes neither the exit code nor the plan.
    pub fn note(&mut self, kind: StepKind, code: ExitCode) {
        match code {
            ExitCode::Unavailable | ExitCode::Busy | ExitCode::Interrupted => {}
            ExitCode::Success | ExitCode::LeftOut => _ = self.stuck.entry(kind).or_default(),
            _ => _ = self.stuck.insert(kind, Some(Obstacle::Ended(code))),
        }
    }

    /// The steps so far.
    #[must_use]
    pub fn done(&self) -> &[Done] {
        &self.done
    }

    /// Whether every step has done its work.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.done.iter().all(|done| done.ending.is_finished)
    }

    /// The worst code of any step.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        self.done.iter().map(|done| done.ending.code).max().unwrap_or(ExitCode::Success)
    }

    /// How the backups have gone. If folders are chosen, only a snapshot makes a success.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let lacks_snapshot = self.made.is_empty() && self.exit() != ExitCode::Interrupted;
        match Outcome::of(&self.done) {
            Outcome::Done | Outcome::PutOff if lacks_snapshot && self.is_idle => Outcome::Nothing,
            Outcome::Done | Outcome::PutOff if lacks_snapshot => Outcome::Failed,
            outcome => outcome,
        }
    }

    /// Writes the profile's metrics, and its record in the vault of each of its `backups`. Returns what has failed.
    #[must_use]
    pub fn write(
        &self,
        profile: &Profile,
        backups: &[Option<VaultFolder>],
        is_scheduled: bool,
        now_ms: u64,
    ) -> Vec<String> {
        let news = News::Met { done: &self.done, is_scheduled, errors: &self.errors };
        let mut failures = Record::update_all(&profile.path, backups, news, now_ms);
        if let Some(path) = &profile.metrics
            && let Err(error) = metrics::write(path, &profile.name, &self.done, &self.gaps, now_ms / 1000)
        {
            failures.push(format!("cannot write {}: {error}", path.display()));
        }
        failures
    }

    /// Ends the run that the agent has begun in its journal.
    pub fn enter_outcome(&self, journal: &mut Journal, now_ms: u64) {
        let outcome = self.outcome();
        journal.end(outcome, self.done.iter().map(|done| done.ending.left_out).sum(), now_ms);
        if let Some(run) = journal.runs.last_mut().filter(|_| outcome == Outcome::Failed) {
            run.cause = Some(self.cause.unwrap_or(NO_SNAPSHOT).into());
        }
        self.enter_findings(journal, now_ms);
    }

    /// Saves the chores and runs of the agent's `own` journal. Meanwhile a run by hand may have changed the rest.
    pub fn write_housekeeping(
        vault: &VaultFolder,
        own: Journal,
        code: ExitCode,
        now_ms: u64,
    ) -> Result<(), AgentError> {
        let mut journal = Journal { chores: own.chores, runs: own.runs, ..Journal::read(vault) };
        let mut report = Self::default();
        report.note(StepKind::Housekeeping, code);
        report.enter_findings(&mut journal, now_ms);
        journal.write(vault)
    }

    /// Updates the journal's gaps and stuck steps, and returns whether they have changed.
    pub fn enter_findings(&self, journal: &mut Journal, now_ms: u64) -> bool {
        let old = journal.clone();
        if self.outcome().is_good() || self.outcome() == Outcome::Partial {
            journal.note_gaps(self.gaps.iter().cloned().collect(), now_ms);
        }

        for (&step, why) in &self.stuck {
            let since_ms = old.stuck.iter().find(|it| it.step == step).map_or(now_ms, |it| it.since_ms);
            journal.stuck.retain(|it| it.step != step);
            journal.stuck.extend(why.map(|why| why.of_step(step, since_ms)));
        }
        // A released version has not noted which step it was, so only a good run ends that failure.
        let is_unnamed = old.has_failed_step && old.stuck.is_empty() && !self.outcome().is_good();
        journal.has_failed_step = is_unnamed || !journal.stuck.is_empty();
        journal.revision += 1;
        journal.stuck != old.stuck || journal.gaps != old.gaps || journal.has_failed_step != old.has_failed_step
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::home::Home;

    #[test]
    fn only_a_good_run_ends_an_old_failure_and_housekeeping_does_not_bring_it_back() {
        let home = tempfile::tempdir().unwrap();
        let vault = Home::at(home.path().into()).vault("default").unwrap();
        std::fs::create_dir_all(vault.path()).unwrap();
        let agents = Journal { has_failed_step: true, ..Journal::default() };
        let mut journal = agents.clone();
        assert!(!RunReport::default().enter_findings(&mut journal, 1));
        assert!(RunReport { is_idle: true, ..RunReport::default() }.enter_findings(&mut journal, 2));
        journal.write(&vault).unwrap();
        RunReport::write_housekeeping(&vault, agents, ExitCode::Success, 3).unwrap();
        assert!(!Journal::read(&vault).has_failed_step);
    }
}
