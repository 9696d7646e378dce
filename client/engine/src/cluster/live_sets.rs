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

impl StripeAuditor<'_> {
    /// Counts the stripes that only the vault's grace period keeps, according to at least half of their holders.
    pub(crate) async fn count_in_grace_period(self, stripes: &[StripeId]) -> u64 {
        let mut count = 0;
        for batch in stripes.chunks(MAX_STRIPES_PER_REQUEST) {
            let stripes = batch.iter().map(|stripe| Bytes::copy_from_slice(stripe.as_bytes())).collect();
            let call = wire::HaveShards { stripes, hold: None };
            // For each stripe: the holders that keep it only for the grace period, and all holders.
            let mut votes = vec![(0, 0); batch.len()];
            for (_, reply) in self.cluster.ask_holders(request::Kind::HaveShards(call), CALL_TIMEOUT).await {
                let reply::Kind::HaveShards(reply) = reply else { continue };
                for ((waiting, all), holding) in votes.iter_mut().zip(reply.holdings).filter(|it| !it.1.live.is_empty())
                {
                    *waiting += u32::from(holding.waiting);
                    *all += 1;
                }
            }
            count += votes.into_iter().filter(|(waiting, all)| *waiting > 0 && 2 * waiting >= *all).count() as u64;
        }
        count
    }

    /// Announces a live set to all reachable nodes and returns their progress.
    pub(crate) async fn follow_live_set(self, vault: VaultId, live_set: u64) -> Vec<wire::FollowLiveSetReply> {
        let call = wire::FollowLiveSet { vault: Bytes::copy_from_slice(vault.as_bytes()), live_set };
        let replies = self.cluster.ask_holders(request::Kind::FollowLiveSet(call), CALL_TIMEOUT).await;
        let progress =
            |(_, reply)| if let reply::Kind::FollowLiveSet(progress) = reply { Some(progress) } else { None };
        replies.into_iter().filter_map(progress).collect()
    }
}
