//! Brings a vault's charter to a quorum of its replicas. Every later read of the heads then meets it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::charter::{Charter, Promise};
use potluck_proto::id::VaultId;
use potluck_proto::wire::{self, reply, request};

use crate::cluster::{Cluster, Stale};

/// How long one replica may take.
const DEADLINE: Duration = Duration::from_secs(8);

/// What a vault's replicas say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Vote {
    /// A quorum agrees.
    Carried,
    /// Some have promised this rank to another issuer, or have another charter.
    Outbid(u64),
    /// Replicas of versions without charters stand in the way.
    TooOld,
}

/// The steps of changing a charter. See [`Promise`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Round<'a> {
    /// Tables are exchanged until a quorum has the charter that is known here, or a newer one.
    Share,
    /// A quorum keeps a rank free. Version 0.3 promises nothing, and counts as if it did.
    Reserve(&'a Promise),
    /// A quorum gets the charter of that rank, and has promised no greater one.
    Publish(&'a Promise),
}

impl Cluster {
    pub(super) fn charter_rank(&self, vault: VaultId) -> u64 {
        self.members().table().charter(&vault).map_or(0, Charter::rank)
    }

    pub(super) fn take_charter(&self, reply: &wire::HeadsReply) {
        if !reply.charter.is_empty() {
            self.members().merge(&wire::Table { charters: vec![reply.charter.clone()], ..Default::default() });
        }
    }

    /// Asks the replicas until the outcome is clear. A newer charter that they have is taken in.
    pub(crate) async fn vote_on_charter(&self, vault: VaultId, round: Round<'_>) -> Result<Vote, Stale> {
        let (list, rank) = (self.members().view().head_list(&vault), self.charter_rank(vault));
        let mut call = wire::ReadHeads {
            vault: Bytes::copy_from_slice(vault.as_bytes()),
            charter: Some(rank),
            ..Default::default()
        };
        if let Round::Reserve(promise) | Round::Publish(promise) = round {
            call.promise = promise.bytes.clone();
        }
        let ask = async |node| {
            if !matches!(round, Round::Reserve(_)) {
                self.exchange(node).await?;
            }
            self.calls.call(node, request::Kind::ReadHeads(call.clone()), Bytes::new(), DEADLINE).await
        };
        let mut answers = FuturesUnordered::from_iter(list.members().map(ask));
        let ((needed, replicas), (mut answered, mut old, mut outbid)) = ((list.quorum(), list.len()), (0, 0, None));
        while let Some(answer) = answers.next().await {
            let Ok((reply::Kind::Heads(reply), _)) = answer else { continue };
            self.take_charter(&reply);
            let Some(theirs) = reply.charter_rank else {
                old += 1;
                continue;
            };
            let is_outbid = match round {
                Round::Share => false,
                Round::Reserve(promise) => reply.promised >= promise.rank || theirs > rank,
                Round::Publish(promise) => reply.promised > promise.rank || theirs > promise.rank,
            };
            outbid = outbid.max(is_outbid.then_some(reply.promised));
            answered += usize::from(is_outbid || theirs >= rank || matches!(round, Round::Reserve(_)));
            if answered >= needed {
                return Ok(outbid.map_or(Vote::Carried, Vote::Outbid));
            }
        }
        let down = list.members().filter(|node| self.members().is_down(node)).count();
        if answered + old >= needed {
            Ok(Vote::TooOld)
        } else {
            Err(Stale::TooFew { answered, needed, replicas, down })
        }
    }
}
