//! Runs the node's reachability test for `potluck node doctor`, and derives advice from the result.
//!
//! The advice may suggest a *delegate*: a second node that the cluster key allows to invite.

use std::net::SocketAddr;

use potluck_proto::human::NODE_PORT;
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use potluck_proto::records::advertisement::Reachability;
use potluck_proto::wire::{self, admin};
use serde::{Deserialize, Serialize};

use super::client::AdminClient;
use super::error::AdminError;
use crate::identity;
use crate::os::route::port_forwarding_advice;

/// The result of a reachability test, in the form that the web UI receives.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReachabilityReport {
    /// How other members reach the node, and the node's explanation for that.
    #[serde(rename = "way")]
    reachability: String,
    why: String,
    /// Instructions for forwarding the port in the router, as a clause of a sentence.
    #[serde(rename = "forward")]
    forwarding_advice: String,
    /// The number of publicly reachable nodes.
    #[serde(rename = "open")]
    pub public_nodes: usize,
    /// The remaining steps for the user, worded for a terminal.
    pub steps: Vec<String>,
    /// The short id of a member that would make a good delegate, if the cluster has none.
    #[serde(rename = "deputy")]
    pub suggested_delegate: Option<String>,
}

/// A reachability test with the raw replies that it is based on.
pub struct Diagnosis {
    /// The node's own findings.
    pub reach: wire::Reach,
    /// The node's status, without `reach`.
    pub status: wire::StatusReply,
    /// The summary and the advice.
    pub report: ReachabilityReport,
}

/// Makes the running node test its reachability now.
pub async fn test_reachability(client: &AdminClient) -> Result<Diagnosis, AdminError> {
    client.admin(admin::Kind::Examine(admin::Examine {})).await?;
    let mut status = client.status().await?;
    let reach = status.reach.take().ok_or(AdminError::NoReachability)?;
    let table = client.members().await?;

    let port = client.peer.addresses.first().map_or(NODE_PORT, SocketAddr::port);
    let is_founder = identity::has_cluster_key(&client.data) || identity::is_key_locked(&client.data);
    let FollowUp { steps, suggested_delegate } =
        follow_up(&table, client.peer.key.into(), reach.way(), port, is_founder);
    let report = ReachabilityReport {
        reachability: reach.way().name(),
        why: reach.why.clone(),
        forwarding_advice: port_forwarding_advice(port),
        public_nodes: table.routes().public_addresses().len(),
        steps,
        suggested_delegate,
    };
    Ok(Diagnosis { reach, status, report })
}

/// What the user should do after a test. The fields are those of `ReachabilityReport`.
#[derive(Default)]
struct FollowUp {
    steps: Vec<String>,
    suggested_delegate: Option<String>,
}

/// Returns the steps that remain until the cluster survives the loss of any one site: it needs two publicly reachable
/// nodes, and two nodes that may invite. `reachability` and `port` are those of this node.
fn follow_up(
    table: &MemberTable,
    this_node: NodeId,
    reachability: Reachability,
    port: u16,
    is_founder: bool,
) -> FollowUp {
    let public_nodes = Vec::from_iter(table.routes().public_addresses().into_iter().map(|(node, _)| node));
    let labels = table.names().labels();
    let mut steps = Vec::new();
    let mut suggested_delegate = None;
    if table.routes().reachability(&this_node) == Reachability::Unknown || labels.len() < 2 {
        return FollowUp::default();
    }

    if public_nodes.len() < 2 && reachability.is_public() {
        steps.push(
            "Only this machine can be reached from outside, so all depend on it. Ask a friend in another house to run \
             'potluck node doctor', which says what to forward there."
                .into(),
        );
    } else if public_nodes.len() < 2 {
        steps.push(format!(
            "Fewer than two machines can be reached from outside. To open this one, {}. Then run this test again. \
             'potluck join --port-mapping' asks the router instead.",
            port_forwarding_advice(port)
        ));
    }

    let has_delegate = table
        .members()
        .any(|record| record.node() != this_node && table.delegations().delegation(&record.node()).is_some());
    if is_founder && !has_delegate {
        let candidate = public_nodes.iter().find(|node| **node != this_node).map(|node| (node.short(), &labels[node]));
        suggested_delegate = candidate.as_ref().map(|(id, _)| id.clone());
        let (id, who) = candidate.map_or(("NAME".into(), "that friend".into()), |(id, label)| (id, label.clone()));
        steps.push(format!("Only this machine can invite. To make {who} your deputy: potluck node delegate {id}"));
    }
    FollowUp { steps, suggested_delegate }
}
