//! Gets a vault policy accepted by a quorum of the vault's head replicas. Every later read of the heads then finds it.
//!
//! A policy has a *rank*, a version number, and the highest wins. An *issuer* (a device that has the recovery phrase)
//! changes the policy in three *rounds* of calls to all replicas, much as in Paxos:
//!
//! 1. *Share:* make sure that a quorum has the current policy, and learn of any newer one.
//! 2. *Reserve* a higher rank. The replicas store a signed *promise* for it.
//! 3. *Publish* the new policy with that rank.
//!
//! There is no RPC for these rounds. A policy is a record in the member table, so an exchange of member tables delivers
//! it. A `ReadHeads` request then carries the promise, and its reply says what the replica has.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::VaultId;
use potluck_proto::records::vault_policy::{PrepareRequest, VaultPolicy};
use potluck_proto::wire::{self, reply, request};

use crate::cluster::{HeadClient, StaleReason};

/// Timeout for one replica's reply.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(8);

/// The outcome of one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyVote {
    /// A quorum agrees.
    Accepted,
    /// Too many replicas have promised a rank to another issuer, or have another policy. The value is the highest such
    /// promise.
    Outbid(u64),
}

/// One step of changing a vault policy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PolicyRound<'a> {
    /// Exchanges member tables until a quorum has the policy that this client knows, or a newer one. It claims no rank,
    /// so it cannot be outbid.
    Share,
    /// Asks a quorum to reserve the promise's rank. The number is the lowest conflicting rank: a replica disagrees if
    /// it has already promised that rank or a higher one.
    ///
    /// That is usually the promise's own rank. For a new epoch it is the epoch's lowest rank, so that two attempts
    /// never hand out the same new keys.
    Reserve(&'a PrepareRequest, u64),
    /// Sends a quorum the policy of the promised rank. A replica refuses if it has promised a greater rank.
    Publish(&'a PrepareRequest),
}

impl PolicyRound<'_> {
    /// Whether a replica agrees, given the ranks of its policy and of its stored promise. `known_rank` is that of this
    /// client's policy.
    fn is_agreed_by(self, policy_rank: u64, promised_rank: u64, known_rank: u64) -> bool {
        match self {
            Self::Share => policy_rank >= known_rank,
            Self::Reserve(_, conflicting_rank) => promised_rank < conflicting_rank && policy_rank <= known_rank,
            Self::Publish(promise) => promised_rank <= promise.rank && policy_rank == promise.rank,
        }
    }
}

/// Returns the rank that a replica has promised for the vault, or 0. A replica may lie, so only a promise that the
/// recovery phrase has signed counts.
fn promised_rank(reply: &wire::HeadsReply, vault: VaultId) -> u64 {
    match PrepareRequest::decode(&reply.promised) {
        Ok(promise) if promise.vault == vault => promise.rank,
        _ => 0,
    }
}

/// Builds the request that a round sends to each replica. `known_rank` is the rank of this client's policy.
fn round_request(vault: VaultId, round: PolicyRound<'_>, known_rank: u64) -> request::Kind {
    let promise = match round {
        PolicyRound::Share => Bytes::new(),
        PolicyRound::Reserve(promise, _) | PolicyRound::Publish(promise) => promise.bytes.clone(),
    };
    let vault = Bytes::copy_from_slice(vault.as_bytes());
    request::Kind::ReadHeads(wire::ReadHeads { vault, vault_policy: Some(known_rank), promise, ..Default::default() })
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
        let replica_list = self.cluster.members().view().replica_list(&vault);
        let known_rank = self.vault_policy_rank(vault);
        let request = round_request(vault, round, known_rank);
        let ask = async |node| {
            // The exchange delivers this client's policy.
            if !matches!(round, PolicyRound::Reserve(..)) {
                self.cluster.exchange_members(node).await?;
            }
            self.cluster.calls.call(node, request.clone(), Bytes::new(), REPLICA_TIMEOUT).await
        };
        let mut answers = FuturesUnordered::from_iter(replica_list.members().map(ask));
        let down = replica_list.members().filter(|node| self.cluster.members().is_down(node)).count();
        let needed = replica_list.quorum();
        let replicas = replica_list.len();
        let mut agreed_count = 0;
        let mut refused_count = 0;
        let mut highest_promise = 0;
        while let Some(answer) = answers.next().await {
            let Ok((reply::Kind::Heads(reply), _)) = answer else { continue };
            self.merge_vault_policy(&reply);
            let Some(policy_rank) = reply.vault_policy_rank else { continue };
            let promised = promised_rank(&reply, vault);
            if round.is_agreed_by(policy_rank, promised, known_rank) {
                agreed_count += 1;
            } else {
                refused_count += 1;
                highest_promise = highest_promise.max(promised);
            }

            if agreed_count >= needed {
                return Ok(PolicyVote::Accepted);
            }
            let is_quorum_impossible = refused_count + down > replicas - needed;
            if agreed_count + refused_count >= needed && is_quorum_impossible {
                break;
            }
        }

        // A single replica may lie, so `Outbid` needs replies from a quorum.
        if agreed_count + refused_count >= needed && !matches!(round, PolicyRound::Share) {
            Ok(PolicyVote::Outbid(highest_promise))
        } else {
            Err(StaleReason::TooFew { answered: agreed_count, needed, replicas, down })
        }
    }
}
