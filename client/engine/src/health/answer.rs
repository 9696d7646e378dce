//! Presents the problems as the answer of `potluck status`, its exit code and its JSON, which the page shows too.

use potluck_proto::verdict::{Answer, Verdict};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::facts::{Guarded, Reports, Status};
use super::policy::{Effect, ProblemKind};
use super::problem::Problem;
use crate::exit::ExitCode;
use crate::local::home::VaultFolder;

/// A reason to be careful that the nodes cannot know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Concern {
    kind: &'static str,
    /// What is the matter, as a part of a sentence.
    pub text: String,
    /// What to do, in whole sentences.
    pub advice: String,
}

/// The worst concern, if it changes the verdict on what is `stored`. A loss makes that No. Otherwise only a Yes
/// changes: any other answer is worse, or may hide a worse one.
fn deciding(stored: Answer, problems: &[Problem]) -> Option<usize> {
    let worst = problems.iter().position(|problem| problem.kind.policy().concern.is_some())?;
    let is_new_loss = problems[worst].effect == Effect::No && stored != Answer::No;
    (is_new_loss || stored == Answer::Yes).then_some(worst)
}

fn verdict(stored: Verdict, problems: &[Problem]) -> Verdict {
    let Some(worst) = deciding(stored.answer, problems).map(|at| &problems[at]) else { return stored };
    let advice = Some(worst.guidance());
    match worst.effect {
        Effect::No => Verdict {
            answer: Answer::No,
            text: format!("No: {}.", worst.text),
            advice,
            may_fail: None,
            counting: false,
        },
        _ => Verdict { answer: Answer::Careful, text: format!("Careful: {}.", worst.text), advice, ..stored },
    }
}

impl Status {
    /// The reasons to be careful that the nodes cannot know, the worst first.
    #[must_use]
    pub fn concerns(&self) -> Vec<Concern> {
        let concern =
            |it: Problem| Some(Concern { kind: it.kind.policy().concern?, advice: it.guidance(), text: it.text });
        self.problems().into_iter().filter_map(concern).collect()
    }

    /// The answer to "is the data safe?", for this computer and this member's vault.
    #[must_use]
    pub fn answer(&self) -> Verdict {
        verdict(self.answer_on_stored(), &self.problems())
    }

    /// Which of its `problems` [`Status::answer`] names.
    #[must_use]
    pub fn leading(&self, problems: &[Problem]) -> Option<usize> {
        let is_on_stored =
            |it: &Problem| matches!(it.kind, ProblemKind::No | ProblemKind::Careful | ProblemKind::Unknown);
        deciding(self.answer_on_stored().answer, problems).or_else(|| problems.iter().position(is_on_stored))
    }

    /// The worse of [`Status::answer`] and the verdict on the whole cluster. Scripts and the exit code go by this.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        verdict(self.verdict_on_stored(), &self.problems())
    }

    /// How a command should end. `failure` is the code of the error, if asking has failed.
    #[must_use]
    pub fn exit(&self, failure: Option<ExitCode>) -> ExitCode {
        let verdict = self.verdict();
        match (verdict.answer, failure) {
            (Answer::Unknown, Some(code)) => code,
            (Answer::Unknown, None) if self.rolled_back => ExitCode::Damaged,
            (Answer::Unknown, None) if verdict.counting && !self.concerns().is_empty() => ExitCode::Careful,
            _ => ExitCode::of_verdict(&verdict),
        }
    }

    /// All that waits, for a person or for the cluster.
    #[must_use]
    pub fn waiting(&self) -> Vec<String> {
        let waits = |it: &&Problem| {
            matches!(
                it.kind,
                ProblemKind::NodeDown
                    | ProblemKind::Room
                    | ProblemKind::Thinning
                    | ProblemKind::Sheet
                    | ProblemKind::Behind
            )
        };
        self.problems().iter().filter(waits).map(Problem::line).chain(self.unfinished_work()).collect()
    }
}

impl Guarded {
    /// The reason to act at once, if the search has found one.
    #[must_use]
    pub fn concern(&self) -> Option<Concern> {
        Status { guard: Some(self.clone()), ..Status::default() }.concerns().pop()
    }
}

impl Serialize for Status {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let reports = self.reports.as_ref();
        json!({
            "safety": self.verdict(),
            "answer": self.answer(),
            "problems": self.problems(),
            "concerns": self.concerns(),
            "gaps": self.computer.as_ref().map(|computer| &computer.gaps),
            "omitted_folders": self.local.omitted_folders,
            "computer": self.computer.as_ref().map(|it| json!({ "backed_up_ms": it.backed_up_ms, "restores_only": it.restores_only })),
            "club": self.club,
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
                "cluster_bytes": reports.map(Reports::room),
                "quota_bytes": self.room_by_quota(),
                "reclaimable": self.reclaimable,
                "limit": reports.and_then(Reports::room_limit),
            },
            "share": self.account(),
            "shares": reports.map(|reports| &reports.shares),
            "odds": reports.map(|reports| reports.odds),
            "waiting": self.waiting(),
        })
        .serialize(serializer)
    }
}
