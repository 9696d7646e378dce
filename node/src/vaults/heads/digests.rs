//! Avoids the periodic head exchanges between a vault's head replicas that would change nothing.
//!
//! Two nodes compare one digest over all vaults whose heads both replicate. If it differs, the reply carries a
//! *fingerprint* of each vault's heads, and only the vaults that differ are exchanged. A node that lies here only
//! withholds its heads, which it always could. A replica that is still catching up with the others (*unsettled*) skips
//! no exchange.
//!
//! Each call also carries the caller's *step counter*, and the reply has the last value that the peer remembers. That
//! is how `steps` detects a rolled-back data folder.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_net::Endpoint;
use potluck_proto::id::{Digest, NodeId, VaultId};
use potluck_proto::replica::Replica;
use potluck_proto::wire::{self, reply, request};

use super::{EXCHANGE_TIMEOUT, EXCHANGES, HeadReplicas};
use crate::membership::View;

/// The pairs of a peer and a vault for which the peer has the same heads as this node.
pub(super) type AgreedVaults = BTreeSet<(NodeId, VaultId)>;

/// The last comparison with a peer. It lets this node skip its own call if the peer has just made an equal one.
pub(super) struct LastComparison {
    /// This node's step counter, as it was last sent to that peer.
    sent_steps: wire::Steps,
    /// The digest that the peer has sent since this node's last round, if it was the same as here.
    shared: Option<Bytes>,
}

/// Returns a hash of a replica's heads, and of the list of nodes that replicate them.
pub(super) fn fingerprint(vault: &VaultId, replica: &Replica) -> u64 {
    let heads = BTreeSet::from_iter(replica.heads().iter().map(|head| head.id().0));
    let bytes = Vec::from_iter([vault.0, replica.list().id().0].into_iter().chain(heads).flatten());
    Digest::of(&bytes).0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Returns one hash over the fingerprints (`marks`) of several vaults.
fn digest(marks: &BTreeMap<VaultId, u64>) -> Bytes {
    Bytes::copy_from_slice(&Digest::of(&Vec::from_iter(marks.values().flat_map(|mark| mark.to_le_bytes()))).0[..16])
}

impl HeadReplicas {
    /// Returns the fingerprints of the vaults that both nodes replicate.
    async fn fingerprints(&self, both: [NodeId; 2]) -> BTreeMap<VaultId, u64> {
        let slots = self.slots.lock().clone();
        let mut marks = BTreeMap::new();
        for (vault, slot) in slots {
            let replica = slot.lock().await;
            if both.iter().all(|node| replica.list().contains(node)) {
                marks.insert(vault, fingerprint(&vault, &replica));
            }
        }
        marks
    }

    /// Answers a peer's digest: either "same", or the fingerprints of all shared vaults.
    pub(super) async fn answer_digest(&self, caller: NodeId, call: &wire::ExchangeHeads) -> wire::HeadsReply {
        let marks = self.fingerprints([self.membership.view().me, caller]).await;
        let is_same = digest(&marks) == call.digest;
        self.compared.lock().entry(caller).and_modify(|last| last.shared = is_same.then(|| digest(&marks)));
        let step = call.steps.as_ref().map_or(0, |steps| self.steps.lock().record_peer(caller, steps));
        wire::HeadsReply {
            is_same,
            marks: if is_same { Vec::new() } else { marks.into_values().collect() },
            memory: Some(wire::Memory { step, forgotten: false }),
            ..Default::default()
        }
    }

    /// Compares digests with all peers that are up.
    pub(super) async fn compare_digests(&self, endpoint: &Endpoint, view: &View) -> AgreedVaults {
        let calls = Vec::from_iter(view.others_up().map(|node| self.compare_with(endpoint, view, node)));
        let agreed: Vec<_> = stream::iter(calls).buffer_unordered(EXCHANGES).collect().await;
        agreed.into_iter().flatten().flatten().collect()
    }

    /// Returns the vaults on which this node and a peer agree, or `None` if they share none or the call fails.
    async fn compare_with(&self, endpoint: &Endpoint, view: &View, node: NodeId) -> Option<AgreedVaults> {
        let marks = self.fingerprints([view.me, node]).await;
        let peer = view.peer(&node).filter(|_| !marks.is_empty())?;
        let sent_steps = self.steps.lock().own().to_wire();
        // Skip the call if the peer has just sent an equal digest, and already knows this node's step counter.
        let shared = self
            .compared
            .lock()
            .get_mut(&node)
            .and_then(|last| last.shared.take().filter(|_| last.sent_steps == sent_steps));
        if shared == Some(digest(&marks)) {
            return Some(marks.into_keys().map(|vault| (node, vault)).collect());
        }
        let steps = Some(sent_steps);
        let call =
            request::Kind::ExchangeHeads(wire::ExchangeHeads { digest: digest(&marks), steps, ..Default::default() });
        let Ok((reply::Kind::Heads(reply), _)) = endpoint.call(&peer, call, Vec::new(), EXCHANGE_TIMEOUT).await else {
            return None;
        };
        self.steps.lock().record_remembered(node, reply.memory.map_or(0, |memory| memory.step));
        self.compared.lock().insert(node, LastComparison { sent_steps, shared: None });
        let theirs = BTreeSet::from_iter(reply.marks);
        Some(
            marks
                .into_iter()
                .filter(|(_, mark)| reply.is_same || theirs.contains(mark))
                .map(|(vault, _)| (node, vault))
                .collect(),
        )
    }
}
