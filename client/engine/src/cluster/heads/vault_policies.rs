//! Brings a vault's policy to a quorum of its replicas. Every later read of the heads then meets it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::VaultId;
use potluck_proto::vault_policy::{Promise, VaultPolicy};
use potluck_proto::wire::{self, reply, request};

use crate::cluster::{Cluster, Stale};

/// How long one replica may take.
const DEADLINE: Duration = Duration::from_secs(8);

/// What a vault's replicas say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Vote {
    /// A quorum agrees.
    Carried,
    /// Some have promised this rank to another issuer, or have another vault policy.
    Outbid(u64),
    /// Replicas of versions without vault policies stand in the way.
    TooOld,
}

/// The steps of changing a vault policy. See [`Promise`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Round<'a> {
    /// Tables are exchanged until a quorum has the vault policy that is known here, or a newer one.
    Share,
    /// A quorum keeps a rank free, and has promised none from the second value on. Version 0.3 promises nothing, and
    /// counts as if it did.
    Reserve(&'a Promise, u64),
    /// A quorum gets the vault policy of that rank, and has promised no greater one.
    Publish(&'a Promise),
}

impl Cluster {
    pub(super) fn vault_policy_rank(&self, vault: VaultId) -> u64 {
        self.members().table().vault_policy(&vault).map_or(0, VaultPolicy::rank)
    }

    pub(super) fn take_vault_policy(&self, reply: &wire::HeadsReply) {
        if !reply.vault_policy.is_empty() {
            self.members()
                .merge(&wire::Table { vault_policies: vec![reply.vault_policy.clone()], ..Default::default() });
        }
    }

    /// Asks the replicas until the outcome is clear. A newer vault policy that they have is taken in.
    pub(crate) async fn vote_on_vault_policy(&self, vault: VaultId, round: Round<'_>) -> Result<Vote, Stale> {
        let list = self.members().view().head_list(&vault);
        let rank = self.vault_policy_rank(vault);
        let mut call = wire::ReadHeads {
            vault: Bytes::copy_from_slice(vault.as_bytes()),
            vault_policy: Some(rank),
            ..Default::default()
        };
        if let Round::Reserve(promise, _) | Round::Publish(promise) = round {
            call.promise = promise.bytes.clone();
        }
        let ask = async |node| {
            if !matches!(round, Round::Reserve(..)) {
                self.exchange(node).await?;
            }
            self.calls.call(node, request::Kind::ReadHeads(call.clone()), Bytes::new(), DEADLINE).await
        };
        let mut answers = FuturesUnordered::from_iter(list.members().map(ask));
        let down = list.members().filter(|node| self.members().is_down(node)).count();
        let needed = list.quorum();
        let replicas = list.len();
        let mut agreed = 0;
        let mut refused = 0;
        let mut greatest = 0;
        while let Some(answer) = answers.next().await {
            let Ok((reply::Kind::Heads(reply), _)) = answer else { continue };
            self.take_vault_policy(&reply);
            // A replica may lie. So only what the words have signed counts, and only a quorum can say no.
            let promised = Promise::decode(&reply.promised).ok().filter(|it| it.vault == vault).map_or(0, |it| it.rank);
            let Some(theirs) = reply.vault_policy_rank else { continue };
            let agrees = match round {
                Round::Share => theirs >= rank,
                Round::Reserve(_, taken) => promised < taken && theirs <= rank,
                Round::Publish(promise) => promised <= promise.rank && theirs == promise.rank,
            };
            if agrees {
                agreed += 1;
            } else {
                refused += 1;
                greatest = greatest.max(promised);
            }

            if agreed >= needed {
                return Ok(Vote::Carried);
            }
            let cannot_carry = refused + down > replicas - needed;
            if agreed + refused >= needed && cannot_carry {
                break;
            }
        }

        if agreed + refused >= needed && !matches!(round, Round::Share) {
            Ok(Vote::Outbid(greatest))
        } else {
            Err(Stale::TooFew { answered: agreed, needed, replicas, down })
        }
    }
}
