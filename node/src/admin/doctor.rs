//! Runs the node's reachability test for `potluck node doctor`, and derives advice from the result.

use std::net::SocketAddr;

use potluck_proto::advertisement::Way;
use potluck_proto::human::NODE_PORT;
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use potluck_proto::wire::{self, admin};
use serde::{Deserialize, Serialize};

use super::error::AdminError;
use super::operator::Operator;
use crate::identity;
use crate::os::route::how_to_forward;

/// The result of a reachability test, in the form that the web UI receives.
#[derive(Debug, Serialize, Deserialize)]
pub struct Examination {
    /// How other members reach the node, and the node's explanation for that.
    way: String,
    why: String,
    /// Instructions for forwarding the port in the router, as a clause of a sentence.
    forward: String,
    /// The number of publicly reachable nodes.
    pub open: usize,
    /// The remaining steps for the user, worded for a terminal.
    pub steps: Vec<String>,
    /// The short id of a member that would make a good delegate, if the cluster has none.
    pub deputy: Option<String>,
}

/// A reachability test with the raw replies that it is based on.
pub struct Diagnosis {
    /// The node's own findings.
    pub reach: wire::Reach,
    /// The node's status, without `reach`.
    pub status: wire::StatusReply,
    /// The summary and the advice.
    pub examination: Examination,
}

/// Makes the running node test its reachability now.
pub async fn examine(operator: &Operator) -> Result<Diagnosis, AdminError> {
    operator.admin(admin::Kind::Examine(admin::Examine {})).await?;
    let mut status = operator.status().await?;
    let found = status.reach.take().ok_or(AdminError::NoReachability)?;
    let table = operator.members().await?;

    let port = operator.peer.addresses.first().map_or(NODE_PORT, SocketAddr::port);
    let is_founder = identity::governs(&operator.data) || identity::is_key_locked(&operator.data);
    let (steps, deputy) = steps(&table, operator.peer.key.into(), found.way(), port, is_founder);
    let examination = Examination {
        way: found.way().name(),
        why: found.why.clone(),
        forward: how_to_forward(port),
        open: table.routes().open_doors().len(),
        steps,
        deputy,
    };
    Ok(Diagnosis { reach: found, status, examination })
}

/// Returns the steps that remain until the cluster survives the loss of any one site: it needs two publicly reachable
/// nodes, and two nodes that may invite. Also returns the id of a member that would make a good delegate.
fn steps(table: &MemberTable, own: NodeId, way: Way, port: u16, is_founder: bool) -> (Vec<String>, Option<String>) {
    let open = Vec::from_iter(table.routes().open_doors().into_iter().map(|(node, _)| node));
    let labels = table.names().labels();
    let mut steps = Vec::new();
    let mut deputy = None;
    if table.routes().way(&own) == Way::Unknown || labels.len() < 2 {
        return (steps, deputy);
    }

    if open.len() < 2 && way.is_open() {
        steps.push(
            "Only this machine can be reached from outside, so all depend on it. Ask a friend in another house to run \
             'potluck node doctor', which says what to forward there."
                .into(),
        );
    } else if open.len() < 2 {
        steps.push(format!(
            "Fewer than two machines can be reached from outside. To open this one, {}. Then run this test again. \
             'potluck join --port-mapping' asks the router instead.",
            how_to_forward(port)
        ));
    }

    let has_delegate =
        table.members().any(|record| record.node() != own && table.delegations().delegation(&record.node()).is_some());
    if is_founder && !has_delegate {
        let best = open.iter().find(|node| **node != own).map(|node| (node.short(), &labels[node]));
        deputy = best.as_ref().map(|(id, _)| id.clone());
        let (id, who) = best.map_or(("NAME".into(), "that friend".into()), |(id, label)| (id, label.clone()));
        steps.push(format!("Only this machine can invite. To make {who} your deputy: potluck node delegate {id}"));
    }
    (steps, deputy)
}
