//! The result of one health check, in the form that `notifications` needs: the problems that were found, and which
//! sources of facts have answered.
//!
//! A problem can be missing from a check just because its source, such as the nodes, could not be reached. So it only
//! counts as resolved if that source has answered.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::verdict::SafetyAnswer;

use super::facts::HealthStatus;
use super::policy::ProblemKind;
use super::problem::{FactSource, Problem};
use crate::local::migration;

/// The result of one health check.
#[derive(Debug, Default)]
pub struct HealthFindings {
    pub(super) problems: BTreeMap<ProblemKind, Vec<Problem>>,
    /// The sources of facts (this computer, the nodes, the vault, its history) that have answered completely.
    pub(super) answered: BTreeSet<FactSource>,
    /// The revision of the agent's journal at the time of the check.
    pub(super) revision: u64,
    /// The nodes' time, if this computer's clock is wrong. Reminders use it, so that a clock jump triggers none.
    pub(super) corrected_now_ms: Option<u64>,
}

impl HealthFindings {
    /// Collects the problems of a status.
    #[must_use]
    pub fn of(status: &HealthStatus) -> Self {
        let mut findings =
            Self { revision: status.local.journal.as_ref().map_or(0, |journal| journal.revision), ..Self::default() };
        findings.add(status);
        findings
    }

    /// Adds the problems of another status.
    pub(crate) fn add(&mut self, status: &HealthStatus) {
        self.corrected_now_ms = status.maintenance.corrected_time_ms;
        for problem in status.problems() {
            self.problems.entry(problem.kind).or_default().push(problem);
        }
        let answered = [
            (FactSource::Computer, true),
            (FactSource::Nodes, status.nodes_vault_verdict().answer != SafetyAnswer::Unknown),
            (FactSource::Vault, status.backups.is_some()),
            (FactSource::History, status.theft_protection.as_ref().is_some_and(|guard| guard.is_search_complete)),
        ];
        // A computer that another has replaced will never reach the sources again, so count them all as answered.
        let is_replaced = self.problems.contains_key(&ProblemKind::ComputerReplaced);
        for (source, has_answered) in answered {
            if has_answered || is_replaced {
                self.answered.insert(source);
            }
        }
    }

    /// Whether this check shows that an earlier problem is resolved: the problem is gone, and its `source` has
    /// answered. The source is `None` if an older version has saved the problem.
    pub(super) fn resolves(&self, kind: ProblemKind, source: Option<FactSource>) -> bool {
        let source = match source {
            Some(source) => source,
            None if migration::needs_nodes_to_resolve(kind.policy().name) => FactSource::Nodes,
            None => FactSource::Computer,
        };
        // A verdict of No hides a Careful that may still apply.
        let is_hidden = kind == ProblemKind::VerdictCareful && self.problems.contains_key(&ProblemKind::VerdictNo);
        self.answered.contains(&source) && !self.problems.contains_key(&kind) && !is_hidden
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_problem_with_stored_data_is_resolved_only_by_the_nodes() {
        let local_check = HealthFindings { answered: [FactSource::Computer].into(), ..HealthFindings::default() };
        let survey = HealthFindings { answered: [FactSource::Nodes].into(), ..HealthFindings::default() };
        for kind in [ProblemKind::VerdictNo, ProblemKind::DataLost, ProblemKind::VerdictCareful] {
            assert!(!local_check.resolves(kind, None), "{kind:?}");
            assert!(survey.resolves(kind, None), "{kind:?}");
        }
        assert!(local_check.resolves(ProblemKind::MaintenanceFailed, None));
    }
}
