//! Fetches all members' reports through the running node, for status commands that have no vault.

use std::path::Path;

use futures_util::future::LocalBoxFuture;
use potluck_node::admin::survey::{Replies, gather};
use potluck_proto::member::MemberTable;

/// Returns the member table of the running node in `data`, and the status of each member that answers it.
#[must_use]
pub(crate) fn reports(data: &Path) -> LocalBoxFuture<'_, anyhow::Result<(MemberTable, Replies)>> {
    Box::pin(async move {
        let operator = super::connect(data)?;
        let gathered = gather(&operator).await;
        operator.close().await;
        Ok(gathered?)
    })
}
