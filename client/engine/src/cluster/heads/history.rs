//! Collects a vault's earlier heads from its current and former replicas, so that an owner can go back to them.
//!
//! Someone who has stolen a device may also run one of the nodes, so no single node's claim is trusted while others
//! answer. *Vetted* nodes, those that have been members for a while, are preferred over new ones.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::head::SignedHead;
use potluck_proto::id::VaultId;
use potluck_proto::member::MIN_VETTED_NODES;
use potluck_proto::replica::merge_histories;
use potluck_proto::wire::{self, reply, request};

use crate::cluster::HeadClient;

/// Timeout for one node's reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How many nodes of the vault's preference list are asked. New nodes push a former replica only a little way down it.
const NODES_ASKED: usize = 24;

/// Returns the second value, or the first if there is only one. In a sorted list, that ignores a single lying node.
fn second_or_only<T>(ordered: impl IntoIterator<Item = T>) -> Option<T> {
    ordered.into_iter().take(2).last()
}

impl HeadClient<'_> {
    /// Returns the earlier heads, oldest first, each with the time in milliseconds by which it had reached the nodes.
    /// Also returns the number of the newest live set whose deletion grace period has elapsed, or 0.
    pub(crate) async fn history(self, vault: VaultId) -> (Vec<(u64, SignedHead)>, u64) {
        if let Some(history) = self.cluster.local_history().await {
            return (history, 0);
        }
        let view = self.cluster.members().view();
        let id = Bytes::copy_from_slice(vault.as_bytes());
        let call = request::Kind::ReadHeads(wire::ReadHeads { vault: id, history: true, ..Default::default() });
        let mut nodes = view.ring.head_replicas(&vault);
        let walk = view.ring.preference_list(vault.as_bytes(), usize::MAX, usize::MAX);
        nodes.extend(
            walk.iter()
                .take(NODES_ASKED)
                .chain(walk.iter().filter(|it| self.cluster.members().is_vetted(it)).take(NODES_ASKED)),
        );
        nodes.retain(|node| view.up.contains(node));
        nodes.sort();
        nodes.dedup();
        let answers =
            join_all(nodes.iter().map(|node| self.cluster.calls.call_unless_silent(*node, call.clone(), CALL_TIMEOUT)))
                .await;

        let mut replies = Vec::from_iter(nodes.into_iter().zip(answers).filter_map(|(node, answer)| match answer {
            Ok((reply::Kind::Heads(reply), _)) => Some((self.cluster.members().is_vetted(&node), reply)),
            _ => None,
        }));
        // Ignore new nodes if enough vetted ones have a history.
        if replies.iter().filter(|(is_vetted, reply)| *is_vetted && !reply.history.is_empty()).count()
            >= MIN_VETTED_NODES
        {
            replies.retain(|(is_vetted, _)| *is_vetted);
        }
        let mut delay_elapsed = Vec::from_iter(replies.iter().filter_map(|(_, reply)| reply.delay_elapsed));
        delay_elapsed.sort_unstable();
        let histories =
            replies.into_iter().map(|(_, reply)| reply.history).filter(|history| !history.is_empty()).collect();
        (
            merge_histories(histories, |head| self.verified_heads(vault, &[head], 1).next()),
            second_or_only(delay_elapsed.into_iter().rev()).unwrap_or(0),
        )
    }
}
