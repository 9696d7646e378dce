//! Runs one *round* of a read or write of heads: sends the request to all of the vault's head replicas, and collects
//! their replies in a `QuorumTally`, which decides the result.
//!
//! The *replica list* is the set of nodes that keep the vault's heads. After it has changed, a replica that has not
//! caught up yet names the *past lists*, and a write must reach those nodes too.
//!
//! A read that finds a head on less than a quorum must afterwards send it to the replicas. That is a *write-back*.

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_net::CallError;
use potluck_proto::head::{CONCURRENT_LIMIT, SignedHead};
use potluck_proto::id::{Digest, NodeId, VaultId};
use potluck_proto::replica::ReplicaAnswer;
use potluck_proto::wire::{self, reply, request};
use tokio::time::Instant;

use super::{QUORUM_GRACE_PERIOD, REPLICA_TIMEOUT};
use crate::cluster::calls::DOWN_NODE_TIMEOUT;
use crate::cluster::quorum::{QuorumTally, ReplicaReply, WriteOutcome};
use crate::cluster::{Cluster, HeadClient};

/// The request that is sent to all replicas.
#[derive(Debug, Clone, Copy)]
pub(super) enum HeadRequest<'a> {
    Read,
    /// A head, and the stripes to register in the inventory.
    Write(&'a SignedHead, &'a [wire::Enrolled]),
}

impl HeadRequest<'_> {
    /// Builds the request. Given the ID of a replica list, a node refuses if its own list differs.
    pub(super) fn request(self, vault: VaultId, list: Option<Digest>) -> request::Kind {
        let vault = Bytes::copy_from_slice(vault.as_bytes());
        let list = list.map_or_else(Bytes::new, |list| Bytes::copy_from_slice(list.as_bytes()));
        match self {
            Self::Read => request::Kind::ReadHeads(wire::ReadHeads { vault, list, ..Default::default() }),
            Self::Write(head, stripes) => {
                let head = head.bytes().clone();
                let stripes = stripes.to_vec();
                // `enrolls` says that this writer registers its new stripes in the inventory itself.
                request::Kind::WriteHead(wire::WriteHead { vault, list, head, enrolls: true, stripes })
            }
        }
    }

    /// Whether the replies so far decide the request.
    fn is_decided(self, tally: &QuorumTally) -> bool {
        match self {
            HeadRequest::Read => tally.has_quorum(),
            HeadRequest::Write(head, _) => !matches!(tally.write_outcome(head), WriteOutcome::Undecided),
        }
    }
}

impl HeadClient<'_> {
    /// Asks all replicas, and records their replies in `tally` until the result is decided, no node is left, or `until`
    /// passes. The wait is shorter if only nodes that are down have yet to reply. Once the result is decided, the
    /// others get `QUORUM_GRACE_PERIOD` at most, and a write may go on in the background.
    pub(super) async fn ask_replicas(
        self,
        vault: VaultId,
        tally: &mut QuorumTally,
        head_request: HeadRequest<'_>,
        until: Instant,
    ) {
        let is_write = matches!(head_request, HeadRequest::Write(..));
        let request = head_request.request(vault, Some(tally.list().id()));
        let ask = |node| call_replica(self.cluster.clone(), vault, node, request.clone());
        let mut calls: FuturesUnordered<_> = tally.list().members().map(ask).collect();
        let mut deadline = until;
        let deadline_for_down_nodes = until.min(Instant::now() + DOWN_NODE_TIMEOUT);
        loop {
            let awaits_only_down_nodes = awaited_replicas(tally).all(|node| self.cluster.members().is_down(&node));
            let wait_until = if awaits_only_down_nodes { deadline.min(deadline_for_down_nodes) } else { deadline };
            let Ok(Some((node, reply))) = tokio::time::timeout_at(wait_until, calls.next()).await else { break };
            tally.record(node, reply);
            if is_write {
                // Also ask the nodes of past lists. Each is recorded as unreachable until it replies, so that
                // `more_to_ask` does not return it again.
                for node in tally.more_to_ask() {
                    tally.record(node, ReplicaReply::Unreachable);
                    calls.push(ask(node));
                }
            }

            if !head_request.is_decided(tally) {
                continue;
            }
            if self.can_skip_remaining_replicas(tally, head_request) {
                break;
            }
            // Finish the remaining writes in the background.
            if is_write && let Some(permit) = self.cluster.calls.background_write_permit() {
                tokio::spawn(async move {
                    while calls.next().await.is_some() {}
                    drop(permit);
                });
                break;
            }
            // Wait briefly for the other replicas, since their replies may make a write-back unnecessary.
            deadline = deadline.min(Instant::now() + QUORUM_GRACE_PERIOD);
        }
    }

    /// Whether a request that is decided would gain nothing from the replicas that have not replied.
    fn can_skip_remaining_replicas(self, tally: &QuorumTally, head_request: HeadRequest<'_>) -> bool {
        match head_request {
            HeadRequest::Read => tally.needs_no_write_back(),
            // Replicas that are away will catch up from the others.
            HeadRequest::Write(..) => !awaited_replicas(tally).any(|node| self.is_likely_to_answer(&node)),
        }
    }

    fn is_likely_to_answer(self, node: &NodeId) -> bool {
        self.cluster.members().is_up(node) && !self.cluster.calls.seems_unreachable(node)
    }

    /// Parses a replica's reply, keeping only validly signed heads. Also merges any vault policy in it into the member
    /// table.
    fn parse_reply(self, vault: VaultId, reply: &wire::HeadsReply) -> ReplicaReply {
        let Some(status) = ReplicaAnswer::read(reply) else { return ReplicaReply::Unreachable };
        self.merge_vault_policy(reply);
        let table = self.cluster.members().view().table;
        let genuine = self.verified_heads(vault, &reply.heads, 2 * CONCURRENT_LIMIT);
        let (revoked, heads) = genuine.partition(|head| table.vault_states().is_revoked(&head.device));
        ReplicaReply::Heads { status, heads, revoked, accepted: reply.accepted }
    }
}

/// Returns the replicas whose calls are still running.
fn awaited_replicas(tally: &QuorumTally) -> impl Iterator<Item = NodeId> {
    tally.list().members().filter(|node| tally.is_awaited(node))
}

/// Calls one replica. Takes the cluster by value, so that the call can outlive its caller.
pub(super) async fn call_replica(
    cluster: Cluster,
    vault: VaultId,
    node: NodeId,
    mut request: request::Kind,
) -> (NodeId, ReplicaReply) {
    if let request::Kind::ReadHeads(read) = &mut request {
        // Name the version of the vault policy that this client has, so that the replica sends a newer one.
        read.vault_policy = Some(cluster.heads().vault_policy_rank(vault));
    }
    let reply = match cluster.calls.call(node, request, Bytes::new(), REPLICA_TIMEOUT).await {
        Ok((reply::Kind::Heads(reply), _)) => cluster.heads().parse_reply(vault, &reply),
        Ok(_) => ReplicaReply::Unreachable,
        Err(CallError::Refused(error)) => ReplicaReply::Refused(error),
        Err(error) => {
            tracing::debug!(node = %node.short(), %error, "a head replica does not answer");
            ReplicaReply::Unreachable
        }
    };
    (node, reply)
}
