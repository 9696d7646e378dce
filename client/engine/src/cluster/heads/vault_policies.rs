//! Gets a vault policy accepted by a quorum of the vault's head replicas. Every later read of the heads then finds it.
//! The policy sets the deletion grace period, and names the devices that get the vault's keys.
//!
//! A policy has a *rank*, a version number, and the highest wins. Its upper 32 bits are the epoch of the vault's keys,
//! so epoch 2 has the ranks from `2 << 32` on. A device that has the recovery phrase changes the policy in three
//! *rounds* of calls to all replicas, much as in Paxos:
//!
//! 1. *Share:* make sure that a quorum has the current policy, and learn of any newer one.
//! 2. *Reserve* a higher rank. The device signs a *promise* for it with the recovery phrase, and the replicas store
//!    that.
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
    /// Too many replicas have promised a rank to another device, or have another policy. The value is the highest rank
    /// that one of those replicas has promised.
    Outbid(u64),
}

/// One step of changing a vault policy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PolicyRound<'a> {
    /// Exchanges member tables until a quorum has the policy that this client knows, or a newer one. It claims no rank,
    /// so it cannot be outbid.
    Share,
    /// Asks a quorum to reserve the promise's rank.
    Reserve {
        promise: &'a PrepareRequest,
        /// A replica disagrees if it has already promised this rank or a higher one. It is usually the promise's own
        /// rank. For a new epoch it is the epoch's lowest rank. If two devices both try to begin epoch 3, only one can
        /// then reserve a rank in it, so they never both hand out that epoch's keys.
        lowest_conflicting_rank: u64,
    },
    /// Sends a quorum the policy of the promised rank. A replica refuses if it has promised a greater rank.
    Publish(&'a PrepareRequest),
}

/// The ranks that one replica reports.
#[derive(Clone, Copy)]
struct ReplicaRanks {
    /// The rank of the policy that the replica has.
    policy: u64,
    /// The rank that the replica had promised to any device, or 0.
    promised: u64,
}

impl PolicyRound<'_> {
    /// Whether a replica with these ranks agrees to this round.
    fn is_agreed_by(self, replica: ReplicaRanks, our_policy_rank: u64) -> bool {
        match self {
            Self::Share => replica.policy >= our_policy_rank,
            Self::Reserve { lowest_conflicting_rank, .. } => {
                replica.promised < lowest_conflicting_rank && replica.policy <= our_policy_rank
            }
            Self::Publish(our_promise) => replica.promised <= our_promise.rank && replica.policy == our_promise.rank,
        }
    }
}

/// Counts the replies to one round.
#[derive(Default)]
struct VoteTally {
    replica_count: usize,
    quorum: usize,
    /// The replicas that are known to be down, and so will not vote.
    down_count: usize,
    agreed_count: usize,
    refused_count: usize,
    /// The highest rank that a refusing replica has promised.
    highest_promised_rank: u64,
}

impl VoteTally {
    fn is_accepted(&self) -> bool {
        self.agreed_count >= self.quorum
    }

    fn has_quorum_of_replies(&self) -> bool {
        self.agreed_count + self.refused_count >= self.quorum
    }

    /// Whether too few replicas are left for a quorum to agree.
    fn is_acceptance_impossible(&self) -> bool {
        self.refused_count + self.down_count > self.replica_count - self.quorum
    }

    /// Returns the result of a round that was not accepted:
    ///
    /// - `Outbid`, if a quorum has replied to `Reserve` or `Publish`. Fewer replies prove nothing, as one may lie.
    /// - `TooFew` otherwise. Only the replicas that agreed count as `answered`.
    fn failure(&self, round: PolicyRound<'_>) -> Result<PolicyVote, StaleReason> {
        if self.has_quorum_of_replies() && !matches!(round, PolicyRound::Share) {
            return Ok(PolicyVote::Outbid(self.highest_promised_rank));
        }
        Err(StaleReason::TooFew {
            answered: self.agreed_count,
            needed: self.quorum,
            replicas: self.replica_count,
            down: self.down_count,
        })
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

/// Builds the request that a round sends to each replica.
fn round_request(vault: VaultId, round: PolicyRound<'_>, our_policy_rank: u64) -> request::Kind {
    let promise = match round {
        PolicyRound::Share => Bytes::new(),
        PolicyRound::Reserve { promise, .. } | PolicyRound::Publish(promise) => promise.bytes.clone(),
    };
    let vault = Bytes::copy_from_slice(vault.as_bytes());
    request::Kind::ReadHeads(wire::ReadHeads {
        vault,
        // The request has only the policy's rank. A replica that has a newer policy replies with all of it.
        vault_policy: Some(our_policy_rank),
        promise,
        ..Default::default()
    })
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

    /// Runs a round until its outcome is clear. A newer policy in any reply is merged into the member table. Fails with
    /// `StaleReason::TooFew`, as a read of the heads would, if too few replicas reply.
    pub(crate) async fn vote_on_vault_policy(
        self,
        vault: VaultId,
        round: PolicyRound<'_>,
    ) -> Result<PolicyVote, StaleReason> {
        let replica_list = self.cluster.members().view().replica_list(&vault);
        let our_policy_rank = self.vault_policy_rank(vault);
        let request = round_request(vault, round, our_policy_rank);
        let ask = async |node| {
            // In these rounds, an exchange of member tables first delivers this client's policy.
            if matches!(round, PolicyRound::Share | PolicyRound::Publish(_)) {
                self.cluster.exchange_members(node).await?;
            }
            self.cluster.calls.call(node, request.clone(), Bytes::new(), REPLICA_TIMEOUT).await
        };
        let mut answers = FuturesUnordered::from_iter(replica_list.members().map(ask));
        let mut tally = VoteTally {
            replica_count: replica_list.len(),
            quorum: replica_list.quorum(),
            down_count: replica_list.members().filter(|node| self.cluster.members().is_down(node)).count(),
            ..VoteTally::default()
        };
        while let Some(answer) = answers.next().await {
            let Ok((reply::Kind::Heads(reply), _)) = answer else { continue };
            self.merge_vault_policy(&reply);
            let Some(policy) = reply.vault_policy_rank else { continue };
            let replica = ReplicaRanks { policy, promised: promised_rank(&reply, vault) };
            if round.is_agreed_by(replica, our_policy_rank) {
                tally.agreed_count += 1;
            } else {
                tally.refused_count += 1;
                tally.highest_promised_rank = tally.highest_promised_rank.max(replica.promised);
            }

            if tally.is_accepted() {
                return Ok(PolicyVote::Accepted);
            }
            if tally.has_quorum_of_replies() && tally.is_acceptance_impossible() {
                break;
            }
        }
        tally.failure(round)
    }
}
