//! Collects every node's status and usage, for users who ask about the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberRecord, Standing};
use potluck_proto::transport::CallError;
use potluck_proto::wire::{self, reply, request};

use super::Cluster;
use super::headers::SEARCHES;

/// How long a node may take.
const DEADLINE: Duration = Duration::from_secs(5);

/// How much longer a silent node gets if the others see it up. A packet is then sent four times.
const SECOND_CHANCE: Duration = Duration::from_millis(1500);

const STATUS: request::Kind = request::Kind::Status(wire::Status { brief: false });

/// How many nodes are asked at once.
const AT_ONCE: usize = 64;

/// One node's record and its own report.
#[derive(Debug, Clone)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// Its newest record.
    pub record: MemberRecord,
    /// Its membership status.
    pub standing: Standing,
    /// Its answer; `None` for former members, which are not asked.
    pub answer: Option<Result<wire::StatusReply, CallError>>,
}

impl NodeStatus {
    /// Its report, if it has answered.
    #[must_use]
    pub fn reply(&self) -> Option<&wire::StatusReply> {
        self.answer.as_ref()?.as_ref().ok()
    }
}

impl Cluster {
    /// Asks every member for its status. Gives up on a silent node after a second, or sooner if it is reported down.
    pub async fn status(&self) -> Vec<NodeStatus> {
        self.gather_status(false).await
    }

    /// The same for a verdict, which calls silent nodes away. So one that all others see up gets more time.
    pub async fn status_for_verdict(&self) -> Vec<NodeStatus> {
        self.gather_status(true).await
    }

    async fn gather_status(&self, is_patient: bool) -> Vec<NodeStatus> {
        let view = self.members().view();
        let known: Vec<(NodeId, MemberRecord, Standing)> = (view.table.records())
            .filter_map(|record| Some((record.node(), (**record).clone(), view.table.standing(&record.node())?)))
            .collect();
        let members: BTreeSet<Bytes> = known
            .iter()
            .filter(|(_, _, standing)| *standing == Standing::Member)
            .map(|(node, ..)| node.0.to_vec().into())
            .collect();
        let mut all: Vec<NodeStatus> = stream::iter(known)
            .map(|(node, record, standing)| async move {
                let answer = match standing {
                    Standing::Member => Some(self.calls.ask(node, STATUS, DEADLINE).await.and_then(status_in)),
                    Standing::Left | Standing::Lost | Standing::Evicted => None,
                };
                NodeStatus { node, record, standing, answer }
            })
            .buffered(AT_ONCE)
            .collect()
            .await;
        if is_patient {
            self.ask_again(&mut all).await;
        }
        // A node that has left may still be running, but does not count as up.
        for answer in all.iter_mut().filter_map(|node| node.answer.as_mut()?.as_mut().ok()) {
            answer.up.retain(|node| members.contains(node));
        }
        all
    }

    /// A few lost packets silence a node for a second, and so does the way around a router.
    async fn ask_again(&self, all: &mut [NodeStatus]) {
        let is_seen_up = |node: &NodeStatus| {
            let mut sightings =
                all.iter().filter_map(NodeStatus::reply).map(|it| it.up.iter().any(|up| **up == node.node.0));
            matches!(node.answer, Some(Err(_))) && sightings.next() == Some(true) && sightings.all(|is_up| is_up)
        };
        let silent: BTreeSet<NodeId> = all.iter().filter(|node| is_seen_up(node)).map(|node| node.node).collect();
        let asked = all.iter_mut().filter(|node| silent.contains(&node.node)).take(AT_ONCE).map(|node| async move {
            let call = self.calls.call(node.node, STATUS, Bytes::new(), SECOND_CHANCE);
            node.answer = Some(call.await.and_then(status_in));
        });
        join_all(asked).await;
    }

    /// Sends a request to all reachable nodes that may hold shards, and returns the replies.
    pub(super) async fn ask_holders(&self, request: request::Kind, deadline: Duration) -> Vec<(NodeId, reply::Kind)> {
        let view = self.members().view();
        let nodes = view.holders().into_iter().filter(|node| view.up.contains(node)).collect::<Vec<_>>();
        stream::iter(nodes)
            .map(|node| {
                let call = self.calls.ask(node, request.clone(), deadline);
                async move { call.await.ok().map(|(reply, _)| (node, reply)) }
            })
            .buffer_unordered(SEARCHES)
            .filter_map(std::future::ready)
            .collect()
            .await
    }

    /// A vault's shard bytes on all nodes, which its quota limits. Nodes that do not answer are extrapolated by their
    /// share of the ring. `None` if no node answers.
    pub async fn used(&self, vault: VaultId) -> Option<u64> {
        let call = request::Kind::VaultUse(wire::VaultUse { vault: Bytes::copy_from_slice(vault.as_bytes()) });
        let ring = self.members().ring();
        let answers = self.ask_holders(call, DEADLINE).await.into_iter().filter_map(|(node, reply)| match reply {
            reply::Kind::VaultUse(reply) => Some((ring.share(&node), reply.bytes)),
            _ => None,
        });
        sum_of(&answers.collect::<Vec<_>>())
    }
}

fn status_in((reply, _): (reply::Kind, Bytes)) -> Result<wire::StatusReply, CallError> {
    match reply {
        reply::Kind::Status(status) => Ok(status),
        _ => Err(CallError::BadReply("not an answer to a status request".into())),
    }
}

/// Estimates total usage from (ring share, bytes) answers. Up to a third of the nodes may exaggerate to exhaust a
/// quota, so each is capped at twice the others' usage, per node or per share.
fn sum_of(answers: &[(f64, u64)]) -> Option<u64> {
    let dense = |(share, bytes): &(f64, u64)| if *share > 0.0 { *bytes as f64 / share } else { 0.0 };
    let honest = |of: &dyn Fn(&(f64, u64)) -> f64| {
        let mut all: Vec<f64> = answers.iter().map(of).collect();
        all.sort_by(|left, right| right.total_cmp(left));
        2.0 * all.get(all.len() / 3).copied().unwrap_or(0.0)
    };
    let (by_share, by_node) = (honest(&dense), honest(&|answer| answer.1 as f64));
    let held: f64 = answers.iter().map(|(share, bytes)| (*bytes as f64).min(by_node.max(by_share * share))).sum();
    let share: f64 = answers.iter().map(|(share, _)| share).sum();
    (share > 0.0).then(|| (held / share.min(1.0)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_exaggerates_uses_up_no_quota() {
        assert_eq!(sum_of(&[]), None);
        assert_eq!(sum_of(&[(0.5, 100)]), Some(200), "who does not answer holds as much");
        assert_eq!(sum_of(&[(0.25, 100), (0.25, 90), (0.5, 210)]), Some(400));
        assert_eq!(sum_of(&[(0.3, 100), (0.3, u64::MAX), (0.4, 100)]), Some(400));
        assert_eq!(sum_of(&[(0.47, 100), (0.47, 100), (0.06, 100)]), Some(300), "in a small cluster all hold the same");
    }
}
