//! Derives the result of `potluck status` from the problems: the answer to "is the data safe?", the exit code, and the
//! JSON, which the web UI also uses.
//!
//! The nodes give a *verdict* on the stored data: Yes, Careful, No or Unknown. A *concern* is a problem that they
//! cannot see, such as an overdue backup. The *answer* is the verdict, made worse by the worst concern. Both have the
//! type `Verdict`, whose field `answer` has only the level: Yes, Careful, No or Unknown.
//!
//! The answer exists in two scopes. The one for this member's vault is shown to the user. The one for the whole cluster
//! decides the exit code.

use potluck_proto::verdict::{SafetyAnswer, Verdict};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::facts::{HealthStatus, NodeReports, TheftProtection};
use super::policy::Effect;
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

/// Returns the index of the worst concern in `problems`, if it overrides the nodes' verdict. `problems` must be sorted
/// worst first.
///
/// A concern that demands the answer No, such as a lost backup, overrides Yes, Careful and Unknown. Any other concern
/// demands Careful and only overrides Yes, since Unknown may hide something worse.
fn overriding_concern(nodes_answer: SafetyAnswer, problems: &[Problem]) -> Option<usize> {
    let worst_index = problems.iter().position(|problem| problem.kind.is_concern())?;
    let worsens_to_no = problems[worst_index].effect == Effect::No && nodes_answer != SafetyAnswer::No;
    if worsens_to_no || nodes_answer == SafetyAnswer::Yes { Some(worst_index) } else { None }
}

/// Returns the nodes' verdict, made worse by the concern that overrides it, if there is one.
fn apply_concerns(nodes_verdict: Verdict, problems: &[Problem]) -> Verdict {
    let Some(index) = overriding_concern(nodes_verdict.answer, problems) else { return nodes_verdict };
    let concern = &problems[index];
    let advice = Some(concern.terminal_advice());
    if concern.effect == Effect::No {
        let text = format!("No: {}.", concern.text);
        Verdict { answer: SafetyAnswer::No, text, advice, tolerated_failures: None, is_count_pending: false }
    } else {
        let text = format!("Careful: {}.", concern.text);
        Verdict { answer: SafetyAnswer::Careful, text, advice, ..nodes_verdict }
    }
}

impl HealthStatus {
    /// Returns the JSON field `waiting`: a line for each task that the user or the cluster still has to do, such as
    /// switching the user's node back on, or finishing an interrupted backup.
    fn pending_task_lines(&self) -> Vec<String> {
        let problems = self.problems();
        let waiting_problems = problems.iter().filter(|problem| problem.kind.is_listed_as_waiting());
        waiting_problems.map(Problem::terminal_text).chain(self.all_pending_work()).collect()
    }

    /// Returns the concerns, worst first.
    #[must_use]
    pub(crate) fn concerns(&self) -> Vec<Concern> {
        let concern = |problem: Problem| {
            Some(Concern {
                // Only the kinds that are concerns have a name in this column of the policy table.
                kind: problem.kind.policy().concern?,
                advice: problem.terminal_advice(),
                text: problem.text,
            })
        };
        self.problems().into_iter().filter_map(concern).collect()
    }

    /// Returns the answer to "is the data safe?" for this computer and this member's vault.
    #[must_use]
    pub fn vault_answer(&self) -> Verdict {
        apply_concerns(self.nodes_vault_verdict(), &self.problems())
    }

    /// Returns the index of the problem that [`HealthStatus::vault_answer`] names: the overriding concern, or else the
    /// problem that merely reports the nodes' verdict.
    #[must_use]
    pub fn leading_problem(&self, problems: &[Problem]) -> Option<usize> {
        let concern_index = overriding_concern(self.nodes_vault_verdict().answer, problems);
        concern_index.or_else(|| problems.iter().position(|problem| problem.kind.restates_verdict()))
    }

    /// Like [`HealthStatus::vault_answer`], but for the data of all members. The exit code is based on this.
    #[must_use]
    pub(crate) fn cluster_answer(&self) -> Verdict {
        apply_concerns(self.nodes_cluster_verdict(), &self.problems())
    }

    /// Returns the exit code of `potluck status`. `failure` is the error's code, if gathering the facts has failed.
    #[must_use]
    pub fn exit_code(&self, failure: Option<ExitCode>) -> ExitCode {
        let verdict = self.cluster_answer();
        match (verdict.answer, failure) {
            (SafetyAnswer::Unknown, Some(code)) => code,
            // The cluster shows an older state of the vault than this computer has already seen.
            (SafetyAnswer::Unknown, None) if self.is_rolled_back => ExitCode::Damaged,
            // Unknown exits with 0 if the nodes are only still counting their stripes. That must not hide a concern.
            (SafetyAnswer::Unknown, None) if verdict.is_count_pending && !self.concerns().is_empty() => {
                ExitCode::Careful
            }
            _ => ExitCode::of_verdict(&verdict),
        }
    }
}

impl TheftProtection {
    /// Returns the concern about theft, if the search has found signs of one.
    #[must_use]
    pub fn concern(&self) -> Option<Concern> {
        // A status with no other facts can have no other concern.
        let theft_facts_only = HealthStatus { theft_protection: Some(self.clone()), ..HealthStatus::default() };
        theft_facts_only.concerns().pop()
    }
}

impl Serialize for HealthStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let reports = self.reports.as_ref();
        let computer_json = self
            .own_backups
            .as_ref()
            .map(|computer| json!({ "backed_up_ms": computer.backed_up_ms, "restores_only": computer.restores_only }));
        // Scripts depend on these keys, so some keep older terms: "club" is the members, "guard" the theft protection,
        // "room" the free space, and "odds" the durability. "safety" is the answer for the cluster, and "answer" the
        // one for this vault.
        json!({
            "safety": self.cluster_answer(),
            "answer": self.vault_answer(),
            "problems": self.problems(),
            "concerns": self.concerns(),
            "gaps": self.own_backups.as_ref().map(|computer| &computer.gaps),
            "omitted_folders": self.local.omitted_folders,
            "computer": computer_json,
            "club": self.members,
            "own_node_absence": self.own_node_down_reason,
            "new_machines": self.new_nodes,
            "deleted_snapshots": self.forgotten_count,
            "guard": self.theft_protection,
            "name": self.vault.as_ref().map(VaultFolder::name),
            "cluster": reports.map(|reports| reports.cluster.to_string()),
            "last_backup": self.last_backup(),
            "other_backups": self.backups.as_ref().map(|backups| &backups.others),
            "changed_ms": self.changed_ms(),
            "machines": reports.map(|reports| reports.count_by_state().collect::<Value>()),
            "room": {
                "cluster_bytes": reports.map(NodeReports::free_capacity),
                "quota_bytes": self.free_quota(),
                "reclaimable": self.reclaimable,
                "limit": reports.and_then(NodeReports::capacity_limit),
            },
            "share": self.account(),
            "shares": reports.map(|reports| &reports.shares),
            "odds": reports.map(|reports| reports.durability),
            "waiting": self.pending_task_lines(),
        })
        .serialize(serializer)
    }
}
