//! Derives the result of `potluck status` from the problems: the answer to "is the data safe?", the exit code, and the
//! JSON, which the web UI also uses.
//!
//! The nodes give a *verdict* on the stored data: Yes, Careful, No or Unknown. A *concern* is a problem that they
//! cannot see, such as an overdue backup. Concerns can make the answer worse, but never better.

use potluck_proto::verdict::{SafetyAnswer, Verdict};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::facts::{HealthStatus, NodeReports, TheftProtection};
use super::policy::{Effect, ProblemKind};
use super::problem::Problem;
use crate::exit::ExitCode;
use crate::local::home::VaultFolder;

/// A problem that worsens the answer, but that the nodes' verdict does not cover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Concern {
    /// The name for scripts, from the table in `policy`.
    kind: &'static str,
    /// What is wrong, as a clause.
    pub text: String,
    /// What to do, in whole sentences.
    pub advice: String,
}

/// Returns the index of the worst concern, if it overrides the verdict on the `stored` data. A loss turns any verdict
/// into No. Other concerns only override a Yes, because any other verdict is worse or may hide something worse.
fn overriding_concern(stored: SafetyAnswer, problems: &[Problem]) -> Option<usize> {
    let worst = problems.iter().position(|problem| problem.kind.policy().concern.is_some())?;
    let is_new_loss = problems[worst].effect == Effect::No && stored != SafetyAnswer::No;
    (is_new_loss || stored == SafetyAnswer::Yes).then_some(worst)
}

/// Combines the verdict on the stored data with the concerns.
fn verdict(stored: Verdict, problems: &[Problem]) -> Verdict {
    let Some(worst) = overriding_concern(stored.answer, problems).map(|index| &problems[index]) else { return stored };
    let advice = Some(worst.guidance());
    match worst.effect {
        Effect::No => Verdict {
            answer: SafetyAnswer::No,
            text: format!("No: {}.", worst.text),
            advice,
            may_fail: None,
            counting: false,
        },
        _ => Verdict { answer: SafetyAnswer::Careful, text: format!("Careful: {}.", worst.text), advice, ..stored },
    }
}

impl HealthStatus {
    /// Returns a line for each thing that waits for a person or for the cluster. This is the JSON field `waiting`.
    fn pending_lines(&self) -> Vec<String> {
        use ProblemKind::{Behind, NodeDown, Room, Sheet, Thinning};

        let is_pending = |problem: &&Problem| matches!(problem.kind, NodeDown | Room | Thinning | Sheet | Behind);
        self.problems().iter().filter(is_pending).map(Problem::line).chain(self.unfinished_work()).collect()
    }

    /// Returns the concerns, worst first.
    #[must_use]
    pub(crate) fn concerns(&self) -> Vec<Concern> {
        let concern = |problem: Problem| {
            Some(Concern { kind: problem.kind.policy().concern?, advice: problem.guidance(), text: problem.text })
        };
        self.problems().into_iter().filter_map(concern).collect()
    }

    /// Returns the answer to "is the data safe?" for this computer and this member's vault.
    #[must_use]
    pub fn answer(&self) -> Verdict {
        verdict(self.answer_on_stored(), &self.problems())
    }

    /// Returns the index of the problem that [`HealthStatus::answer`] names.
    #[must_use]
    pub fn leading_problem(&self, problems: &[Problem]) -> Option<usize> {
        // These three kinds of problems only restate the nodes' verdict.
        let is_on_stored =
            |problem: &Problem| matches!(problem.kind, ProblemKind::No | ProblemKind::Careful | ProblemKind::Unknown);
        overriding_concern(self.answer_on_stored().answer, problems).or_else(|| problems.iter().position(is_on_stored))
    }

    /// Returns the worse of [`HealthStatus::answer`] and the verdict on the whole cluster. The exit code is based on
    /// this.
    #[must_use]
    pub(crate) fn verdict(&self) -> Verdict {
        verdict(self.verdict_on_stored(), &self.problems())
    }

    /// Returns the exit code of `potluck status`. `failure` is the error's code, if gathering the facts has failed.
    #[must_use]
    pub fn exit(&self, failure: Option<ExitCode>) -> ExitCode {
        let verdict = self.verdict();
        match (verdict.answer, failure) {
            (SafetyAnswer::Unknown, Some(code)) => code,
            (SafetyAnswer::Unknown, None) if self.rolled_back => ExitCode::Damaged,
            // A verdict that is only pending exits with 0, which must not hide a concern.
            (SafetyAnswer::Unknown, None) if verdict.counting && !self.concerns().is_empty() => ExitCode::Careful,
            _ => ExitCode::of_verdict(&verdict),
        }
    }
}

impl TheftProtection {
    /// Returns the concern about theft, if the search has found signs of one.
    #[must_use]
    pub fn concern(&self) -> Option<Concern> {
        // `guard` is the field for the theft protection. No other concern arises from a status that has only that.
        HealthStatus { guard: Some(self.clone()), ..HealthStatus::default() }.concerns().pop()
    }
}

impl Serialize for HealthStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let reports = self.reports.as_ref();
        json!({
            "safety": self.verdict(),
            "answer": self.answer(),
            "problems": self.problems(),
            "concerns": self.concerns(),
            "gaps": self.computer.as_ref().map(|computer| &computer.gaps),
            "omitted_folders": self.local.omitted_folders,
            "computer": self.computer.as_ref().map(|problem| json!({ "backed_up_ms": problem.backed_up_ms, "restores_only": problem.restores_only })),
            "club": self.members,
            "own_node_absence": self.own_absence,
            "new_machines": self.newcomers,
            "deleted_snapshots": self.forgotten,
            "guard": self.guard,
            "name": self.vault.as_ref().map(VaultFolder::name),
            "cluster": reports.map(|reports| reports.cluster.to_string()),
            "last_backup": self.last_backup(),
            "other_backups": self.backups.as_ref().map(|backups| &backups.others),
            "changed_ms": self.changed_ms(),
            "machines": reports.map(|reports| reports.machines().collect::<Value>()),
            "room": {
                "cluster_bytes": reports.map(NodeReports::room),
                "quota_bytes": self.free_quota(),
                "reclaimable": self.reclaimable,
                "limit": reports.and_then(NodeReports::room_limit),
            },
            "share": self.account(),
            "shares": reports.map(|reports| &reports.shares),
            "odds": reports.map(|reports| reports.odds),
            "waiting": self.pending_lines(),
        })
        .serialize(serializer)
    }
}
