//! Presents the node's list of problems over HTTP: as JSON, and as the answer of `/healthz`.

use potluck_proto::verdict::node_problems::NodeProblem;
use potluck_proto::wire::StatusReply;
use serde::Serialize;

use super::Monitor;

impl Monitor {
    /// Returns whether the node is healthy, which is the answer of `/healthz`.
    ///
    /// # Errors
    /// The message of the most serious problem that makes it unhealthy.
    pub fn health(&self) -> Result<(), String> {
        match self.problems().iter().find(|problem| problem.kind.makes_unhealthy()) {
            Some(problem) => Err(problem.message()),
            None => Ok(()),
        }
    }
}

/// An entry of the JSON field `problems`.
#[derive(Serialize)]
pub(super) struct ProblemJson {
    kind: &'static str,
    text: String,
    unhealthy: bool,
}

/// Returns the problems of the node that sent `status`, the most serious first.
pub(super) fn problems_json(status: &StatusReply) -> Vec<ProblemJson> {
    let to_json = |problem: &NodeProblem| ProblemJson {
        kind: problem.kind.name(),
        text: problem.message(),
        unhealthy: problem.kind.makes_unhealthy(),
    };
    NodeProblem::list(status).iter().map(to_json).collect()
}
