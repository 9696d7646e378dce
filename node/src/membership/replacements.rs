//! Takes a machine off the ring once another has joined in its place, or its owner has reported it lost.
//!
//! Older nodes read neither, so this uses what they know: the cluster's key declares the machine lost, and without
//! that key its witnesses vote at once. Either is void as soon as the machine runs again.

use std::sync::Arc;

use potluck_proto::id::NodeId;
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberTable, Statement, Verdict};
use potluck_proto::vote::{Vote, witnesses};
use tokio::sync::watch;

use super::Membership;

/// Runs until `stop` is set. `key` is the cluster's, if this node has it.
pub(crate) async fn run(membership: Arc<Membership>, key: Option<SecretKey>, mut stop: watch::Receiver<bool>) {
    let mut views = membership.watch();
    views.mark_changed();
    let follow = async {
        while views.changed().await.is_ok() {
            if given_up(&membership.view().table).next().is_some() {
                membership.informed().await;
                declare(&membership, key.as_ref());
            }
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = follow => {}
    }
}

/// Each with the generation of its record.
fn given_up(table: &MemberTable) -> impl Iterator<Item = (NodeId, u64)> {
    table
        .admin_records()
        .replaced()
        .chain(table.losses().reported_lost().map(|report| (report.record.node(), report.record.generation)))
}

fn declare(membership: &Membership, key: Option<&SecretKey>) {
    let view = membership.view();
    let now_ms = (membership.clock)();
    let table = &view.table;
    for (node, generation) in given_up(table).filter(|(node, _)| !view.is_up(node)) {
        let is_witness = || witnesses(&node, table.members().map(|record| record.node())).contains(&view.me);
        match key {
            _ if !table.electors().any(|elector| elector == node) => {}
            Some(key) => _ = membership.state(Statement::issue(key, node, Verdict::Lost { generation }, now_ms)),
            None if table.has_vote(node, view.me) || !is_witness() => {}
            None => _ = membership.vote(Vote::cast(table.cluster(), node, generation, &membership.key, now_ms)),
        }
    }
}
