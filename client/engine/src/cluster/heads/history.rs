//! Collects a vault's earlier heads from its current and former replicas, so that an owner can go back to them.
//!
//! Someone who has stolen a device may also run one of the nodes, so no single node's claim is trusted while others
//! answer. *Vetted* nodes, those that have been members for a while, are preferred over new ones.
//!
//! If local folders replace the whole cluster (`--from` without nodes), the history comes from them instead.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{NodeId, VaultId};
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

/// One node's reply to the request for a history.
struct HistoryReply {
    is_from_vetted_node: bool,
    reply: wire::HeadsReply,
}

impl HeadClient<'_> {
    /// Returns the vault's earlier heads, oldest first, each with the time in milliseconds by which it had reached the
    /// nodes.
    ///
    /// Also returns the number of the newest live set (a prune's list of needed stripes) whose deletion grace period
    /// has elapsed, or 0. A head that is older than that live set may have lost its data.
    pub(crate) async fn history(self, vault: VaultId) -> (Vec<(u64, SignedHead)>, u64) {
        if let Some(history) = self.cluster.local_history().await {
            return (history, 0);
        }
        let replies = trusted_replies(self.ask_for_histories(vault).await);

        // In `delay_elapsed`, each node names the newest live set whose grace period has elapsed there.
        let mut expired_live_sets = Vec::from_iter(replies.iter().filter_map(|reply| reply.delay_elapsed));
        expired_live_sets.sort_unstable();
        // Take the second highest number.
        let newest_expired_live_set = second_or_only(expired_live_sets.into_iter().rev()).unwrap_or(0);

        let histories = replies.into_iter().map(|reply| reply.history).filter(|history| !history.is_empty()).collect();
        let verify = |encoded_head| self.verified_heads(vault, &[encoded_head], 1).next();
        (merge_histories(histories, verify), newest_expired_live_set)
    }

    /// Returns the nodes that are up and may have the vault's history: its replicas, the first nodes of its preference
    /// list, and the first vetted ones.
    fn nodes_to_ask(self, vault: VaultId) -> Vec<NodeId> {
        let view = self.cluster.members().view();
        let mut nodes = view.ring.head_replicas(&vault);
        let unlimited = usize::MAX;
        let preference_list = view.ring.preference_list(vault.as_bytes(), unlimited, unlimited);
        nodes.extend(preference_list.iter().take(NODES_ASKED));
        nodes.extend(preference_list.iter().filter(|node| self.cluster.members().is_vetted(node)).take(NODES_ASKED));
        nodes.retain(|node| view.up.contains(node));
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Asks nodes for the vault's history, and returns the replies of those that answer.
    async fn ask_for_histories(self, vault: VaultId) -> Vec<HistoryReply> {
        let nodes = self.nodes_to_ask(vault);
        let vault = Bytes::copy_from_slice(vault.as_bytes());
        let request = request::Kind::ReadHeads(wire::ReadHeads { vault, history: true, ..Default::default() });
        let calls =
            nodes.iter().map(|node| self.cluster.calls.call_unless_silent(*node, request.clone(), CALL_TIMEOUT));
        let results = join_all(calls).await;

        let mut replies = Vec::new();
        for (node, result) in nodes.iter().zip(results) {
            if let Ok((reply::Kind::Heads(reply), _)) = result {
                replies.push(HistoryReply { is_from_vetted_node: self.cluster.members().is_vetted(node), reply });
            }
        }
        replies
    }
}

/// Drops the replies of new nodes, if enough vetted nodes have a history.
fn trusted_replies(mut replies: Vec<HistoryReply>) -> Vec<wire::HeadsReply> {
    let vetted_histories = replies.iter().filter(|entry| entry.is_from_vetted_node && !entry.reply.history.is_empty());
    if vetted_histories.count() >= MIN_VETTED_NODES {
        replies.retain(|entry| entry.is_from_vetted_node);
    }
    replies.into_iter().map(|entry| entry.reply).collect()
}
