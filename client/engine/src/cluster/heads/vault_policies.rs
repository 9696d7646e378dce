//! Gets a vault policy accepted by a quorum of the vault's head replicas. Every later read of the heads then finds it.
//!
//! A policy has a *rank*, a version number, and the highest wins. As in Paxos, an *issuer* (a device that has the
//! recovery phrase) first reserves a rank, for which the replicas store a signed *promise*, and then publishes the
//! policy with that rank. Each step is one *round* of calls to all replicas.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::VaultId;
use potluck_proto::records::vault_policy::{RankPromise, VaultPolicy};
use potluck_proto::wire::{self, reply, request};

use crate::cluster::{HeadClient, StaleReason};

/// Timeout for one replica's reply.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(8);

/// The outcome of one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyVote {
    /// A quorum agrees.
    Carried,
    /// Too many replicas have promised a rank to another issuer, or have another policy. The value is the highest such
    /// promise.
    Outbid(u64),
}

/// One step of changing a vault policy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PolicyRound<'a> {
    /// Exchanges member tables until a quorum has the policy that this client knows, or a newer one.
    Share,
    /// Asks a quorum to reserve the promise's rank. A replica disagrees if its stored promise has at least the rank in
    /// the second field.
    Reserve(&'a RankPromise, u64),
    /// Sends a quorum the policy of the promised rank. A replica refuses if it has promised a greater rank.
    Publish(&'a RankPromise),
}

impl HeadClient<'_> {
    /// Returns the rank of the vault's policy in the member table, or 0 without one.
    pub(super) fn vault_policy_rank(self, vault: VaultId) -> u64 {
        self.cluster.members().table().vault_states().vault_policy(&vault).map_or(0, VaultPolicy::rank)
    }

    /// Merges the policy in a replica's reply, if there is one, into the member table.
    pub(super) fn merge_vault_policy(self, reply: &wire::HeadsReply) {
        if !reply.vault_policy.is_empty() {
            self.cluster
                .members()
                .merge(&wire::Table { vault_policies: vec![reply.vault_policy.clone()], ..Default::default() });
        }
    }

    /// Runs a round until its outcome is clear. A newer policy in any reply is merged into the member table.
    pub(crate) async fn vote_on_vault_policy(
        self,
        vault: VaultId,
        round: PolicyRound<'_>,
    ) -> Result<PolicyVote, StaleReason> {
        let list = self.cluster.members().view().head_list(&vault);
        let rank = self.vault_policy_rank(vault);
        let mut call = wire::ReadHeads {
            vault: Bytes::copy_from_slice(vault.as_bytes()),
            vault_policy: Some(rank),
            ..Default::default()
        };
        if let PolicyRound::Reserve(promise, _) | PolicyRound::Publish(promise) = round {
            call.promise = promise.bytes.clone();
        }
        let ask = async |node| {
            if !matches!(round, PolicyRound::Reserve(..)) {
                self.cluster.exchange_members(node).await?;
            }
            self.cluster.calls.call(node, request::Kind::ReadHeads(call.clone()), Bytes::new(), REPLICA_TIMEOUT).await
        };
        let mut answers = FuturesUnordered::from_iter(list.members().map(ask));
        let down = list.members().filter(|node| self.cluster.members().is_down(node)).count();
        let needed = list.quorum();
        let replicas = list.len();
        let mut agreed = 0;
        let mut refused = 0;
        let mut greatest = 0;
        while let Some(answer) = answers.next().await {
            let Ok((reply::Kind::Heads(reply), _)) = answer else { continue };
            self.merge_vault_policy(&reply);
            // A replica may lie. So only promises signed by the recovery phrase count, and `Outbid` needs replies from
            // a quorum.
            let promised =
                RankPromise::decode(&reply.promised).ok().filter(|it| it.vault == vault).map_or(0, |it| it.rank);
            let Some(theirs) = reply.vault_policy_rank else { continue };
            let agrees = match round {
                PolicyRound::Share => theirs >= rank,
                PolicyRound::Reserve(_, taken) => promised < taken && theirs <= rank,
                PolicyRound::Publish(promise) => promised <= promise.rank && theirs == promise.rank,
            };
            if agrees {
                agreed += 1;
            } else {
                refused += 1;
                greatest = greatest.max(promised);
            }

            if agreed >= needed {
                return Ok(PolicyVote::Carried);
            }
            let cannot_carry = refused + down > replicas - needed;
            if agreed + refused >= needed && cannot_carry {
                break;
            }
        }

        if agreed + refused >= needed && !matches!(round, PolicyRound::Share) {
            Ok(PolicyVote::Outbid(greatest))
        } else {
            Err(StaleReason::TooFew { answered: agreed, needed, replicas, down })
        }
    }
}
