//! Fetches all members' reports through the running node, for status commands that have no vault.

use std::path::Path;

use futures_util::future::LocalBoxFuture;
use potluck_node::admin::preview::{StatusReplies, collect_statuses};
use potluck_proto::member::MemberTable;

/// Returns the member table of the running node in `data`, and the status of each member that answers it.
pub(crate) fn reports(data: &Path) -> LocalBoxFuture<'_, anyhow::Result<(MemberTable, StatusReplies)>> {
    Box::pin(async move {
        let admin_client = super::connect(data)?;
        let gathered = collect_statuses(&admin_client).await;
        admin_client.close().await;
        Ok(gathered?)
    })
}
