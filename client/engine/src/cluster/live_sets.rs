//! Announces a vault's live sets to the nodes after a prune, and asks how the deletion is going.
//!
//! A *live set* is a numbered list of the stripes that the vault still needs. The nodes delete the others. If the vault
//! policy sets a deletion grace period, they wait for that long first.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::wire::{self, reply, request};

use super::StripeAuditor;
use super::missing::MAX_STRIPES_PER_REQUEST;

/// Timeout for a node's progress report.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// What the holders of one stripe report about its deletion.
#[derive(Clone, Copy, Default)]
struct DeletionVotes {
    holder_count: u32,
    /// The holders that will delete the stripe once the grace period has elapsed.
    awaiting_deletion_count: u32,
}

impl DeletionVotes {
    /// Counts one node's report on the stripe, unless the node has no shard of it outside its trash.
    fn add(&mut self, holding: &wire::Holding) {
        let is_holder = !holding.live.is_empty();
        if is_holder {
            self.holder_count += 1;
            self.awaiting_deletion_count += u32::from(holding.waiting);
        }
    }

    /// Whether at least half of the holders say that the stripe awaits deletion.
    fn awaits_deletion(self) -> bool {
        self.awaiting_deletion_count > 0 && 2 * self.awaiting_deletion_count >= self.holder_count
    }
}

impl StripeAuditor<'_> {
    /// Counts the stripes that await deletion at the end of the grace period, according to at least half of their
    /// holders.
    pub(crate) async fn count_in_grace_period(self, stripes: &[StripeId]) -> u64 {
        let mut count = 0;
        for batch in stripes.chunks(MAX_STRIPES_PER_REQUEST) {
            let stripes = batch.iter().map(|stripe| Bytes::copy_from_slice(stripe.as_bytes())).collect();
            // Without `hold`, the request only lists the shards, and does not protect them from deletion.
            let call = wire::HaveShards { stripes, hold: None };
            let mut votes = vec![DeletionVotes::default(); batch.len()];
            for (_, reply) in self.cluster.ask_up_members(request::Kind::HaveShards(call), CALL_TIMEOUT).await {
                let reply::Kind::HaveShards(reply) = reply else { continue };
                for (stripe_votes, holding) in votes.iter_mut().zip(&reply.holdings) {
                    stripe_votes.add(holding);
                }
            }
            count += votes.into_iter().filter(|votes| votes.awaits_deletion()).count() as u64;
        }
        count
    }

    /// Announces a live set to all reachable nodes and returns their progress.
    pub(crate) async fn announce_live_set(self, vault: VaultId, live_set: u64) -> Vec<wire::FollowLiveSetReply> {
        let call = wire::FollowLiveSet { vault: Bytes::copy_from_slice(vault.as_bytes()), live_set };
        let replies = self.cluster.ask_up_members(request::Kind::FollowLiveSet(call), CALL_TIMEOUT).await;
        let progress =
            |(_, reply)| if let reply::Kind::FollowLiveSet(progress) = reply { Some(progress) } else { None };
        replies.into_iter().filter_map(progress).collect()
    }
}
