//! Has the running node test how the others reach it, and finds what is left to do about that.

use std::net::SocketAddr;

use anyhow::Context;
use potluck_proto::advertisement::Way;
use potluck_proto::human::NODE_PORT;
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use potluck_proto::wire::{self, admin};
use serde::{Deserialize, Serialize};

use super::operator::Operator;
use crate::identity;
use crate::os::route::how_to_forward;

/// The outcome of a test.
#[derive(Debug, Serialize, Deserialize)]
pub struct Examination {
    /// The name of the way by which others reach the node, and the node's reason.
    way: String,
    why: String,
    /// What to do in the router, as a part of a sentence.
    forward: String,
    /// How many machines anybody can dial.
    pub open: usize,
    /// What is left to do, for a terminal.
    pub steps: Vec<String>,
    /// The short id of a member that would make a good deputy, if the cluster lacks one.
    pub deputy: Option<String>,
}

pub async fn examine(operator: &Operator) -> anyhow::Result<(wire::Reach, wire::StatusReply, Examination)> {
    operator.admin(admin::Kind::Examine(admin::Examine {})).await?;
    let mut status = operator.status().await?;
    let found = status.reach.take().context("the node does not say how it is reached")?;
    let table = operator.members().await?;
    let port = operator.peer.addresses.first().map_or(NODE_PORT, SocketAddr::port);
    let is_founder = identity::governs(&operator.data) || identity::is_key_locked(&operator.data);
    let (steps, deputy) = steps(&table, operator.peer.key.into(), found.way(), port, is_founder);
    let examination = Examination {
        way: found.way().name(),
        why: found.why.clone(),
        forward: how_to_forward(port),
        open: table.open_doors().len(),
        steps,
        deputy,
    };
    Ok((found, status, examination))
}

/// What is left to do until the cluster outlives any one house: two open machines, and two that may invite. Also
/// returns the id of a member that would make a good deputy.
fn steps(table: &MemberTable, own: NodeId, way: Way, port: u16, is_founder: bool) -> (Vec<String>, Option<String>) {
    let open = Vec::from_iter(table.open_doors().into_iter().map(|(node, _)| node));
    let labels = table.labels();
    let mut steps = Vec::new();
    let mut deputy = None;
    if table.way(&own) == Way::Unknown || labels.len() < 2 {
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
    if is_founder && table.members().all(|record| record.node() == own || table.delegation(&record.node()).is_none()) {
        let best = open.iter().find(|node| **node != own).map(|node| (node.short(), &labels[node]));
        deputy = best.as_ref().map(|(id, _)| id.clone());
        let (id, who) = best.map_or(("NAME".into(), "that friend".into()), |(id, label)| (id, label.clone()));
        steps.push(format!("Only this machine can invite. To make {who} your deputy: potluck node delegate {id}"));
    }
    (steps, deputy)
}
