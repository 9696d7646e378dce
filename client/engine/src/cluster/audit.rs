//! Audits stripes for checks and prunes: asks the nodes which shards they hold, and has them prove it.
//!
//! A node *proves* a shard by sending a random KiB of it, with the hashes that link it to the stripe's header.
//! The client picks the offset (the *challenge*). A node is *silent* if it does not answer.

mod locating;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::coding::proof::verify_proof;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::{SHARDS_LIMIT, Scheme, SignedHeader};
use potluck_proto::wire::{self, Code, reply, request};
use rand::RngExt;

use super::StripeAuditor;
use super::headers::{HOLDINGS_TIMEOUT, MAX_CONCURRENT_HOLDINGS_CALLS};

/// Most proofs in flight.
const MAX_CONCURRENT_PROOFS: usize = 64;

/// The result of auditing a stripe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StripeAudit {
    /// The stripe's scheme; `None` if no reachable node knows it.
    pub(crate) scheme: Option<Scheme>,
    /// Distinct shards that passed a random challenge.
    pub(crate) shards: BTreeSet<usize>,
    /// Claimed shards that failed their challenge. The node is asked to check the shard, and others rebuild it.
    pub(crate) failed: Vec<(NodeId, usize)>,
}

impl StripeAuditor<'_> {
    /// Has all reachable nodes prove their shards of up to [`wire::HAVE_LIMIT`] stripes. A random KiB of each shard is
    /// verified against the header's hashes. Nodes that do not answer are added to `silent`.
    pub(crate) async fn prove(
        self,
        stripes: &[StripeId],
        silent: &mut BTreeSet<NodeId>,
    ) -> BTreeMap<StripeId, StripeAudit> {
        self.prove_and_protect(stripes, None, silent).await
    }

    /// Like [`Self::prove`], but can also keep the stripes from garbage collection. With `protect_from_live_set` set to
    /// `Some(7)`, each node keeps its shards even if live set 7 omits them, and only shards so protected count.
    pub(crate) async fn prove_and_protect(
        self,
        stripes: &[StripeId],
        protect_from_live_set: Option<u64>,
        silent: &mut BTreeSet<NodeId>,
    ) -> BTreeMap<StripeId, StripeAudit> {
        if self.cluster.is_local_only() {
            return self.cluster.audit_local(stripes).await;
        }
        let mut proved: BTreeMap<StripeId, StripeAudit> =
            stripes.iter().map(|id| (*id, StripeAudit::default())).collect();
        let nodes = self.cluster.members().view().all_members();
        let replies: Vec<(NodeId, Option<Vec<wire::Holding>>)> =
            stream::iter(nodes)
                .map(|node| async move {
                    (node, self.cluster.reader().holdings_of(node, stripes, protect_from_live_set).await)
                })
                .buffer_unordered(MAX_CONCURRENT_HOLDINGS_CALLS)
                .collect()
                .await;
        silent.extend(replies.iter().filter(|(_, holdings)| holdings.is_none()).map(|(node, _)| *node));

        // One claim for each shard that a node says it holds.
        let mut claims: Vec<(StripeId, NodeId, usize)> = Vec::new();
        for (node, holdings) in replies {
            for (stripe, holding) in stripes.iter().zip(holdings.unwrap_or_default()) {
                // Count each shard once, even if the node repeats it.
                let indices: BTreeSet<usize> = holding.live.into_iter().map(|index| index as usize).collect();
                claims.extend(indices.range(..SHARDS_LIMIT).map(|index| (*stripe, node, *index)));
            }
        }

        // Challenge each claim.
        let mut answers = stream::iter(claims)
            .map(
                |(stripe, node, index)| async move { (stripe, node, index, self.prove_one(stripe, node, index).await) },
            )
            .buffer_unordered(MAX_CONCURRENT_PROOFS);
        while let Some((stripe, node, index, answer)) = answers.next().await {
            let audit = proved.entry(stripe).or_default();
            match answer {
                Some((scheme, true)) => {
                    audit.scheme = Some(scheme);
                    audit.shards.insert(index);
                }
                Some((scheme, false)) => {
                    audit.scheme = Some(scheme);
                    audit.failed.push((node, index));
                    self.cluster.reader().report_damage(node, stripe, index);
                }
                // The node became unreachable, so the shard is neither proved nor damaged.
                None => _ = silent.insert(node),
            }
        }
        proved
    }

    /// Returns the stripe's scheme and whether the node proved the shard; `None` if it did not answer.
    async fn prove_one(self, stripe: StripeId, node: NodeId, index: usize) -> Option<(Scheme, bool)> {
        let header = self.cluster.reader().header(stripe).await.ok()?;
        Some((header.scheme, self.challenge(&header, node, index).await?))
    }

    /// Challenges a node to prove a shard. Returns whether it passed, or `None` if it does not answer.
    pub(super) async fn challenge(self, header: &SignedHeader, node: NodeId, index: usize) -> Option<bool> {
        let root = header.shards.get(index)?;
        let len = u64::from(header.shard_len);
        let offset = self.cluster.calls.with_rng(|rng| rng.random_range(0..len));
        let stripe = Bytes::copy_from_slice(header.id().as_bytes());
        let call = request::Kind::ProveShard(wire::ProveShard { stripe, index: index as u32, offset });
        let deadline = self.cluster.calls.timeout_for(&node, HOLDINGS_TIMEOUT);
        let is_intact = match self.cluster.calls.call(node, call, Bytes::new(), deadline).await {
            Ok((reply::Kind::ProveShard(proof), _)) => verify_proof(root, len, offset, &proof.chunk, &proof.siblings),
            Ok(_) => false,
            Err(error) if matches!(error.code(), Some(Code::NotFound | Code::Corrupt)) => false,
            Err(_) => return None,
        };
        Some(is_intact)
    }
}
