//! Fetches all members' reports through the running node, for status commands that have no vault.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use potluck_proto::wire::{StatusReply, admin};

use super::Operator;

const AT_ONCE: usize = 32;

type Replies = BTreeMap<NodeId, StatusReply>;

/// The member table of the running node in `data`, and the status of each member that answers it.
#[must_use]
pub fn reports(data: &Path) -> LocalBoxFuture<'_, anyhow::Result<(MemberTable, Replies)>> {
    Box::pin(async move {
        let operator = Operator::connect(data)?;
        let gathered = gather(&operator).await;
        operator.close().await;
        gathered
    })
}

pub(super) async fn gather(operator: &Operator) -> anyhow::Result<(MemberTable, Replies)> {
    let table = operator.members().await?;
    let asked = stream::iter(table.members()).map(|record| report(operator, record.node()));
    let replies: Vec<_> = asked.buffer_unordered(AT_ONCE).try_collect().await?;
    Ok((table, replies.into_iter().flatten().collect()))
}

async fn report(operator: &Operator, node: NodeId) -> anyhow::Result<Option<(NodeId, StatusReply)>> {
    if node == NodeId::from(operator.peer.key) {
        return Ok(Some((node, operator.status().await?)));
    }
    let reply = operator.admin(admin::Kind::Report(admin::State { node: node.0.to_vec().into() })).await;
    let reply = reply.context("the node did not ask the others (if it runs an older version, restart it)")?;
    Ok(reply.report.map(|status| (node, status)))
}
