//! Dismisses the delegates that have left or were declared lost. Only a node with the cluster's key does that.
//!
//! Such a delegate refuses to invite by itself, but its key may be in other hands by now. Only a dismissal makes the
//! other members refuse what that key signs.

use std::sync::Arc;

use potluck_proto::key::SecretKey;
use tokio::sync::watch;

use super::{Membership, View};

/// Runs until `stop` is set, or not at all without the cluster's `key`.
pub(crate) async fn run(membership: Arc<Membership>, key: Option<SecretKey>, mut stop: watch::Receiver<bool>) {
    let Some(key) = key else { return };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = dismiss_departed(&membership, &key) => {}
    }
}

/// A dismissal shuts out the delegate's guests that this node does not know, so it waits for a majority.
fn is_due(view: &View) -> bool {
    view.table.delegations().departed_delegates().next().is_some() && view.majority()
}

async fn dismiss_departed(membership: &Membership, key: &SecretKey) {
    let mut views = membership.watch();
    while views.wait_for(|view| is_due(view)).await.is_ok() {
        membership.informed().await;
        let view = membership.view();
        for node in view.table.delegations().departed_delegates().filter(|_| view.majority()) {
            // The exchange saves the table, and spreads it.
            membership.merge(&view.table.delegations().dismissal(key, node));
            tracing::info!(node = %node.short(), "a delegate that is no member any more has lost the right to invite");
        }
        // At most one attempt for each view, whatever it has achieved.
        if views.changed().await.is_err() {
            return;
        }
    }
}
