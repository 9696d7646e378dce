//! Compares digests with the other head replicas, so that the periodic exchange of heads covers only vaults that
//! differ.
//!
//! A *fingerprint* is a hash of one vault's heads, and a *digest* is a hash of the fingerprints of all vaults that two
//! nodes both replicate. If their digests differ, the reply carries the fingerprints. A node that lies here only
//! withholds its heads, which it always could.
//!
//! The same call lets the caller detect that its data directory was restored from an older copy. It sends its *step
//! counter*, which rises as it accepts heads, and the peer replies with the last value that it remembers. `steps` then
//! checks that the caller really had that value. For example, a copy from step 5 has never had the step 9 that a peer
//! remembers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_net::Endpoint;
use potluck_proto::id::{Digest, NodeId, VaultId};
use potluck_proto::replica::Replica;
use potluck_proto::wire::{self, reply, request};

use super::{EXCHANGE_TIMEOUT, HeadReplicas, MAX_CONCURRENT_EXCHANGES};
use crate::membership::View;

/// The pairs of a peer and a vault for which the peer has the same heads as this node.
pub(super) type AgreedVaults = BTreeSet<(NodeId, VaultId)>;

/// The last comparison with a peer. It lets this node skip its own call if the peer has just made an equal one.
pub(super) struct LastComparison {
    /// This node's step counter, as it was last sent to that peer. It comes with the ranges of values that the node has
    /// had.
    sent_steps: wire::Steps,
    /// The peer's digest, if the peer has called since this node's last comparison with it, and the digests were equal.
    matching_peer_digest: Option<Bytes>,
}

/// Returns a hash of a replica's heads, and of the list of nodes that replicate them.
pub(super) fn fingerprint(vault: &VaultId, replica: &Replica) -> u64 {
    let heads = BTreeSet::from_iter(replica.heads().iter().map(|head| head.id().0));
    let bytes = Vec::from_iter([vault.0, replica.list().id().0].into_iter().chain(heads).flatten());
    Digest::of(&bytes).0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Returns one hash over the fingerprints of several vaults.
fn digest(fingerprints: &BTreeMap<VaultId, u64>) -> Bytes {
    let bytes = Vec::from_iter(fingerprints.values().flat_map(|fingerprint| fingerprint.to_le_bytes()));
    Bytes::copy_from_slice(&Digest::of(&bytes).0[..16])
}

impl HeadReplicas {
    /// Returns the fingerprints of the vaults that both nodes replicate.
    async fn shared_fingerprints(&self, nodes: [NodeId; 2]) -> BTreeMap<VaultId, u64> {
        let slots = self.slots.lock().clone();
        let mut fingerprints = BTreeMap::new();
        for (vault, slot) in slots {
            let replica = slot.lock().await;
            if nodes.iter().all(|node| replica.list().contains(node)) {
                fingerprints.insert(vault, fingerprint(&vault, &replica));
            }
        }
        fingerprints
    }

    /// Answers a peer's digest: either "same", or the fingerprints of all shared vaults (`marks` on the wire).
    pub(super) async fn answer_digest(&self, caller: NodeId, call: &wire::ExchangeHeads) -> wire::HeadsReply {
        let fingerprints = self.shared_fingerprints([self.membership.view().me, caller]).await;
        let is_same = digest(&fingerprints) == call.digest;
        self.last_comparisons
            .lock()
            .entry(caller)
            .and_modify(|last| last.matching_peer_digest = is_same.then(|| digest(&fingerprints)));
        let remembered_step =
            call.steps.as_ref().map_or(0, |steps| self.steps.lock().exchange_peer_step(caller, steps));
        let fingerprints_to_send = if is_same { Vec::new() } else { fingerprints.into_values().collect() };
        wire::HeadsReply {
            is_same,
            marks: fingerprints_to_send,
            // `forgotten` describes a single vault's replica, so it has no meaning in this reply.
            memory: Some(wire::Memory { step: remembered_step, forgotten: false }),
            ..Default::default()
        }
    }

    /// Compares digests with all peers that are up.
    pub(super) async fn compare_digests(&self, endpoint: &Endpoint, view: &View) -> AgreedVaults {
        let calls = Vec::from_iter(view.others_up().map(|node| self.compare_with(endpoint, view, node)));
        let agreed: Vec<_> = stream::iter(calls).buffer_unordered(MAX_CONCURRENT_EXCHANGES).collect().await;
        agreed.into_iter().flatten().flatten().collect()
    }

    /// Returns the vaults on which this node and a peer agree, or `None` if they share none or the call fails.
    async fn compare_with(&self, endpoint: &Endpoint, view: &View, node: NodeId) -> Option<AgreedVaults> {
        let fingerprints = self.shared_fingerprints([view.me, node]).await;
        if fingerprints.is_empty() {
            return None;
        }
        let peer = view.peer(&node)?;
        let own_digest = digest(&fingerprints);
        let sent_steps = self.steps.lock().own().to_wire();
        if self.can_skip_call(node, &own_digest, sent_steps) {
            return Some(fingerprints.into_keys().map(|vault| (node, vault)).collect());
        }
        let call = request::Kind::ExchangeHeads(wire::ExchangeHeads {
            digest: own_digest,
            steps: Some(sent_steps),
            ..Default::default()
        });
        let Ok((reply::Kind::Heads(reply), _)) = endpoint.call(&peer, call, Vec::new(), EXCHANGE_TIMEOUT).await else {
            return None;
        };
        let step_remembered_by_peer = reply.memory.map_or(0, |memory| memory.step);
        self.steps.lock().check_own_step_report(node, step_remembered_by_peer);
        self.last_comparisons.lock().insert(node, LastComparison { sent_steps, matching_peer_digest: None });
        let peer_fingerprints = BTreeSet::from_iter(reply.marks);
        let agreed = fingerprints
            .into_iter()
            .filter(|(_, fingerprint)| reply.is_same || peer_fingerprints.contains(fingerprint));
        Some(agreed.map(|(vault, _)| (node, vault)).collect())
    }

    /// Returns whether `node` has just sent a digest equal to `own_digest`, and already knows this node's step counter.
    /// Each received digest saves at most one call.
    fn can_skip_call(&self, node: NodeId, own_digest: &Bytes, own_steps: wire::Steps) -> bool {
        let mut comparisons = self.last_comparisons.lock();
        let Some(last) = comparisons.get_mut(&node) else { return false };
        let peer_digest = last.matching_peer_digest.take();
        peer_digest.as_ref() == Some(own_digest) && last.sent_steps == own_steps
    }
}
