//! The task that takes a node off the ring once another has joined to replace it, or its owner has reported it lost.
//!
//! If this node has the cluster key, it declares the old node lost. Otherwise, if it is one of the old node's
//! *witnesses* (the members whose votes count), it votes at once. Either becomes void if the old node runs again.

use std::sync::Arc;

use potluck_proto::id::NodeId;
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberTable, RemovalReason, RemovalStatement};
use potluck_proto::records::loss_vote::{LossVote, witnesses};
use tokio::sync::watch;

use super::Membership;

/// Runs until `stop` is set. `key` is the cluster key, if this node has it.
pub(crate) async fn run(membership: Arc<Membership>, key: Option<SecretKey>, mut stop: watch::Receiver<bool>) {
    let mut views = membership.watch();
    views.mark_changed();
    let on_each_change = async {
        while views.changed().await.is_ok() {
            if abandoned_nodes(&membership.view().table).next().is_some() {
                // A node that was off may not know yet that the old node has run again.
                membership.wait_until_caught_up().await;
                declare_lost(&membership, key.as_ref());
            }
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = on_each_change => {}
    }
}

/// Returns the nodes that were replaced or reported lost, each with the generation (version) of its member record.
fn abandoned_nodes(table: &MemberTable) -> impl Iterator<Item = (NodeId, u64)> {
    table
        .admin_records()
        .replaced_nodes()
        .chain(table.losses().reported_lost().map(|report| (report.record.node(), report.record.generation)))
}

/// Declares each of those nodes lost, or votes for that, if it is down.
fn declare_lost(membership: &Membership, key: Option<&SecretKey>) {
    let view = membership.view();
    let now_ms = (membership.clock)();
    let table = &view.table;
    for (node, generation) in abandoned_nodes(table).filter(|(node, _)| !view.is_up(node)) {
        // Skip a node that has left or that the cluster key has already removed.
        if !table.members_including_voted_lost().any(|member| member == node) {
            continue;
        }
        let is_witness = || witnesses(&node, table.members().map(|record| record.node())).contains(&view.me);
        if let Some(key) = key {
            membership.add_statement(RemovalStatement::issue(key, node, RemovalReason::Lost { generation }, now_ms));
        } else if !table.has_vote(node, view.me) && is_witness() {
            membership.add_vote(LossVote::cast(table.cluster(), node, generation, &membership.key, now_ms));
        }
    }
}
