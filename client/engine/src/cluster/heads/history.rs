//! Collects a vault's earlier heads from its present and former replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::wire::{self, reply, request};

use crate::cluster::Cluster;

/// How long one node may take.
const DEADLINE: Duration = Duration::from_secs(10);

/// Nodes of the vault's walk that are asked. Newcomers push a former replica only a little way along it.
const ASKED: usize = 24;

/// Most heads taken from one node. An honest one keeps fewer.
const HEADS_LIMIT: usize = 1024;

/// What two nodes vouch for, or the only one that says anything. A thief may run one of them.
fn second<T>(ordered: impl IntoIterator<Item = T>) -> Option<T> {
    ordered.into_iter().take(2).last()
}

impl Cluster {
    /// Earlier heads in no order, each with the time by which it had reached the nodes, and the newest ripe sweep.
    pub(crate) async fn history(&self, vault: VaultId) -> (Vec<(u64, SignedHead)>, u64) {
        let (view, id) = (self.members().view(), Bytes::copy_from_slice(vault.as_bytes()));
        let call = request::Kind::ReadHeads(wire::ReadHeads { vault: id, history: true, ..Default::default() });
        let mut nodes = view.ring.head_replicas(&vault);
        nodes.extend(view.ring.walk(vault.as_bytes(), usize::MAX, usize::MAX).iter().take(ASKED));
        nodes.retain(|node| view.up.contains(node));
        nodes.sort();
        nodes.dedup();
        let answers = join_all(nodes.iter().map(|node| self.calls.ask(*node, call.clone(), DEADLINE))).await;

        let (mut told, mut ripe) = (BTreeMap::<Bytes, BTreeMap<NodeId, u64>>::new(), Vec::new());
        for (node, answer) in nodes.into_iter().zip(answers) {
            let Ok((reply::Kind::Heads(reply), _)) = answer else { continue };
            ripe.extend(reply.ripe);
            for past in reply.history.into_iter().take(HEADS_LIMIT) {
                told.entry(past.head).or_default().insert(node, past.time_ms);
            }
        }
        let dated = told.into_iter().filter_map(|(head, times)| {
            let mut times = Vec::from_iter(times.into_values());
            times.sort_unstable();
            second(times).zip(self.genuine(vault, &[head], 1).next())
        });
        ripe.sort_unstable();
        (dated.collect(), second(ripe.into_iter().rev()).unwrap_or(0))
    }
}
