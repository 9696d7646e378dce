//! Brings a vault's charter to a quorum of its replicas. Every later read of the heads then meets it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::charter::Charter;
use potluck_proto::id::VaultId;
use potluck_proto::wire::{self, reply, request};

use crate::cluster::{Cluster, Stale};

/// How long one replica may take.
const DEADLINE: Duration = Duration::from_secs(8);

impl Cluster {
    pub(super) fn charter_rank(&self, vault: VaultId) -> u64 {
        self.members().table().charter(&vault).map_or(0, Charter::rank)
    }

    pub(super) fn take_charter(&self, reply: &wire::HeadsReply) {
        if !reply.charter.is_empty() {
            self.members().merge(&wire::Table { charters: vec![reply.charter.clone()], ..Default::default() });
        }
    }

    /// Exchanges tables until a quorum has the charter that is known here, or a newer one. Returns false if replicas
    /// of older versions stand in the way.
    pub(crate) async fn share_charter(&self, vault: VaultId) -> Result<bool, Stale> {
        let (list, rank) = (self.members().view().head_list(&vault), self.charter_rank(vault));
        let call = wire::ReadHeads { vault: Bytes::copy_from_slice(vault.as_bytes()), ..Default::default() };
        let tell = async |node| {
            self.exchange(node).await?;
            self.calls.call(node, request::Kind::ReadHeads(call.clone()), Bytes::new(), DEADLINE).await
        };
        let (mut answers, mut answered, mut old) = (FuturesUnordered::from_iter(list.members().map(tell)), 0, 0);
        let (needed, replicas) = (list.quorum(), list.len());
        while let Some(answer) = answers.next().await {
            if let Ok((reply::Kind::Heads(reply), _)) = answer {
                answered += usize::from(reply.charter_rank >= Some(rank));
                old += usize::from(reply.charter_rank.is_none());
            }
            if answered >= needed {
                return Ok(true);
            }
        }
        let down = list.members().filter(|node| self.members().is_down(node)).count();
        if answered + old >= needed { Ok(false) } else { Err(Stale::TooFew { answered, needed, replicas, down }) }
    }
}
