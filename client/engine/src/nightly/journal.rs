//! The agent's last runs. A run is noted before it begins, so that one which crashes counts too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{AgentFile, Cause, Done, StepKind};
use crate::exit::ExitCode;
use crate::tasks::housekeeping::Chores;
use crate::vault::gaps::{GapKind, Gaps};

/// Most runs that are remembered.
const RUNS: usize = 50;

/// What the agent has done for one vault. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    /// When the agent was set up.
    pub since_ms: u64,
    /// When a run last went well.
    pub succeeded_ms: Option<u64>,
    /// Grows with each result, so that none misses its look.
    pub(crate) revision: u64,
    /// The runs that have failed since.
    pub failures: u32,
    /// The oldest comes first. Only the last of several like failures stays.
    pub runs: Vec<Run>,
    /// When the good runs of the last 30 days have ended, at most one for each hour.
    #[serde(default)]
    pub good_ms: Vec<u64>,
    /// Whether any step is stuck. Earlier versions read only this.
    pub has_failed_step: bool,
    /// How the housekeeping stands.
    pub chores: Chores,
    /// What the last complete backup lacks: a copy of its record.
    pub gaps: Gaps,
    /// When the gaps of each cause last grew.
    pub(crate) grown_ms: BTreeMap<Cause, u64>,
    /// The same for each kind of remark.
    pub(crate) remarked_ms: BTreeMap<GapKind, u64>,
    /// The steps besides the backup that need a person. A step leaves the list when it has run.
    pub stuck: Vec<StuckStep>,
}

/// A step that has failed or could not run, for a reason that does not pass by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StuckStep {
    /// Which one.
    pub step: StepKind,
    /// A sentence that names no file.
    pub why: String,
    /// Stored data was damaged.
    #[serde(default)]
    pub has_met_damage: bool,
    /// When it first got stuck.
    pub since_ms: u64,
}

/// One try to back up and to keep house.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// When it began.
    pub begun_ms: u64,
    /// When its backup ended; the beginning until then.
    pub ended_ms: u64,
    /// How its backup has gone.
    pub outcome: Outcome,
    /// Paths that could not be read.
    pub left_out: u64,
    /// Why its backup has failed, as a sentence that names no file.
    pub cause: Option<String>,
    /// Sentences on what it did and met. They may name files, so they never go into a notice.
    pub details: Vec<String>,
}

/// How a run's backup has gone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// It still runs, or has crashed.
    #[default]
    Unfinished,
    /// It went well.
    Done,
    /// No folder is chosen.
    Nothing,
    /// A pause, the line, the battery or a signal has stopped it.
    PutOff,
    /// Too few machines answered.
    Unreached,
    /// A snapshot was made, but a folder or a disk was missing.
    Partial,
    /// A snapshot was made, but some files had no room.
    Crowded,
    /// It needs a person.
    Failed,
}

impl Outcome {
    /// That of a profile's steps. Only backups and what prepares them count.
    #[must_use]
    pub fn of(done: &[Done]) -> Self {
        let counts = |done: &&Done| done.step.kind.decides_outcome();
        let endings = done.iter().filter(counts).map(|done| done.ending).filter(|ending| !ending.went_well());
        match endings.min_by_key(|ending| ending.lacks_room() && !ending.lacks_root) {
            None if done.iter().any(|done| counts(&done)) => Self::Done,
            None => Self::PutOff,
            Some(ending) if ending.lacks_room() && !ending.lacks_root => Self::Crowded,
            Some(ending) if ending.is_finished => Self::Partial,
            Some(ending) if ending.code == ExitCode::Interrupted => Self::PutOff,
            Some(ending) if matches!(ending.code, ExitCode::Unavailable | ExitCode::Busy) => Self::Unreached,
            Some(_) => Self::Failed,
        }
    }

    /// Whether thinning may follow.
    #[must_use]
    pub fn is_good(self) -> bool {
        matches!(self, Self::Done | Self::Nothing | Self::Crowded)
    }

    /// A sentence for the history.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Unfinished => "The backup has not finished.",
            Self::Done => "Backed up.",
            Self::Nothing => "No folder is chosen for backups.",
            Self::PutOff => "The backup was put off.",
            Self::Unreached => "Too few machines could take the backup.",
            Self::Partial => "A folder or a disk was missing. The rest is backed up.",
            Self::Crowded => "Some files had no room. The rest is backed up.",
            Self::Failed => "The backup has failed.",
        }
    }
}

impl AgentFile for Journal {
    const FILE: &str = "agent.journal";
}

impl Journal {
    /// Notes that a run begins.
    pub fn begin(&mut self, now_ms: u64) {
        if !(1..=now_ms).contains(&self.since_ms) {
            self.since_ms = now_ms;
        }
        self.failures = self.failures.saturating_add(1);
        self.runs.drain(..self.runs.len().saturating_sub(RUNS - 1));
        self.runs.push(Run { begun_ms: now_ms, ended_ms: now_ms, ..Run::default() });
    }

    /// Notes how the running backup has ended. It does nothing if that is noted already.
    pub fn end(&mut self, outcome: Outcome, left_out: u64, now_ms: u64) {
        let Some(run) = self.runs.pop_if(|run| run.outcome == Outcome::Unfinished) else { return };
        self.revision += 1;
        match outcome {
            _ if outcome.is_good() => (self.succeeded_ms, self.failures) = (Some(now_ms), 0),
            Outcome::PutOff => self.failures = self.failures.saturating_sub(1),
            _ => {}
        }
        if outcome.is_good() && outcome != Outcome::Nothing {
            self.good_ms.retain(|ms| {
                now_ms.abs_diff(*ms) < 31 * super::DAY_MS && ms / super::HOUR_MS != now_ms / super::HOUR_MS
            });
            self.good_ms.push(now_ms);
        }
        self.runs.pop_if(|last| last.outcome == outcome && !outcome.is_good());
        self.runs.push(Run { ended_ms: now_ms, outcome, left_out, ..run });
    }

    /// Notes the gaps of a backup that has come to its end.
    pub fn note_gaps(&mut self, gaps: Gaps, now_ms: u64) {
        // It must be later than the last, even by a wrong clock.
        let renew = |ms: &mut u64| *ms = now_ms.max(ms.saturating_add(1));
        for gap in gaps.grown_since(&self.gaps) {
            renew(self.grown_ms.entry(Cause::of_gap(gap.kind)).or_default());
        }
        for remark in gaps.remarks().grown_since(&self.gaps.remarks()) {
            renew(self.remarked_ms.entry(remark.kind).or_default());
        }
        self.gaps = gaps;
    }

    /// Adds sentences to the last run.
    pub fn detail(&mut self, sentences: impl IntoIterator<Item = String>) {
        self.revision += 1;
        if let Some(run) = self.runs.last_mut() {
            run.details
                .extend(sentences.into_iter().map(|text| crate::human::within(&text, 400).chars().take(500).collect()));
        }
    }
}
