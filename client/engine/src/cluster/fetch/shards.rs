//! The calls behind a read: finds the holders of a stripe's shards, and fetches a verified range from one of them.
//!
//! A *holder* is a pair of a shard's index and a node that has, or probably has, that shard. Shards are verified in
//! *blocks* of 64 KiB; `damaged_blocks` lists the numbers of the blocks that fail.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use potluck_net::CallError;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, reply, request};

use crate::cluster::headers::MAX_CONCURRENT_HOLDINGS_CALLS;
use crate::cluster::members::ClusterView;
use crate::cluster::schedule::{Distance, FetchFailure, SearchScope, ShardReply, ShardRequest};
use crate::cluster::{StripeReader, verify};

/// Timeout for a shard range, excluding transfer time.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// A transfer may always be as slow as this, in bytes per second.
const SLOW_RATE: u64 = 128 << 10;

/// A transfer may take this many times as long as predicted, up to `MAX_TRANSFER_TIME`.
const SLOWDOWN_FACTOR: u32 = 4;
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(60);

/// Timeout for a holder's check of a shard that arrived damaged.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

impl<'c> StripeReader<'c> {
    /// Returns the known holders and the homes of a stripe. Omits nodes that are unreachable or have sent a damaged
    /// copy of the shard.
    pub(super) fn likely_holders(self, header: &SignedHeader) -> Vec<(usize, NodeId)> {
        let known = self.cluster.cache.get(&header.id());
        let view = self.cluster.members().view();
        let seen = known.holders.iter().flat_map(|(index, nodes)| nodes.iter().map(|node| (*index, *node)));
        let homes = view.ring.stripe_preference_list(&header.id(), header.scheme).take(header.scheme.n());
        // Guess that the i-th home has shard i, unless it is known to have another one, as is common after the ring has
        // changed.
        let is_unseen = |node: &NodeId| !known.holders.values().any(|nodes| nodes.contains(node));
        let guessed = homes.into_iter().enumerate().filter(|(_, node)| is_unseen(node));
        let is_reachable = |node: &NodeId| view.up.contains(node) && !self.cluster.calls.seems_unreachable(node);
        seen.chain(guessed).filter(|holder| is_reachable(&holder.1) && !known.damaged.contains(holder)).collect()
    }

    /// Keeps the `all_members` that are connected, or that are neither reported down nor seem unreachable.
    pub(super) fn reachable(self, holders: impl IntoIterator<Item = (usize, NodeId)>) -> Vec<(usize, NodeId)> {
        holders
            .into_iter()
            .filter(|(_, node)| self.cluster.calls.is_connected(node) || !self.cluster.seems_absent(node))
            .collect()
    }

    /// Returns the reachable holders that earlier searches and reads have found.
    pub(super) fn known_holders(self, stripe: &StripeId) -> Vec<(usize, NodeId)> {
        let holders = self.cluster.cache.get(stripe).holders.into_iter();
        self.reachable(holders.flat_map(|(index, nodes)| nodes.into_iter().map(move |node| (index, node))))
    }

    /// Connects to the holders that have no connection yet. The read schedule would otherwise use only the connected
    /// ones.
    pub(super) fn dial_holders(self, holders: &[(usize, NodeId)]) {
        for (_, node) in holders.iter().filter(|(_, node)| self.cluster.calls.distance(node) == Distance::Unknown) {
            if let Some(peer) = self.cluster.members().peer(node) {
                self.cluster.calls.dial(&peer);
            }
        }
    }

    /// Asks the nodes within `scope` which shards they hold, in the order of the preference list. Each item has the
    /// shards of one node, including damaged ones.
    pub(super) fn search_holders(
        self,
        header: &'c SignedHeader,
        scope: SearchScope,
    ) -> BoxStream<'c, Vec<(usize, NodeId)>> {
        let stripe = header.id();
        let ask = move |node| async move {
            let holding = self.holding_of(node, stripe).await.unwrap_or_default();
            let mut found = Vec::new();
            self.cluster.cache.update(&stripe, |known| {
                for index in 0..header.scheme.n() {
                    let number = index as u32;
                    if holding.damaged.contains(&number) {
                        known.damaged.insert((index, node));
                    } else if holding.live.contains(&number) {
                        known.holders.entry(index).or_default().insert(node);
                    // A shard in the node's trash can still be read, but is not cached as a known holder.
                    } else if !holding.trash.contains(&number) {
                        continue;
                    }
                    found.push((index, node));
                }
            });
            found
        };
        stream::iter(nodes_in_scope(&self.cluster.members().view(), header, scope))
            .map(ask)
            .buffer_unordered(MAX_CONCURRENT_HOLDINGS_CALLS)
            .boxed()
    }

    /// Fetches a shard range from a node, and verifies each of its blocks.
    pub(super) async fn fetch_shard(
        self,
        header: &SignedHeader,
        request: &ShardRequest,
    ) -> Result<ShardReply, FetchFailure> {
        let ShardRequest { stripe, index, node, range, expected } = request.clone();
        let length = request.bytes();
        let id = Bytes::copy_from_slice(stripe.as_bytes());
        let call =
            wire::GetShard { stripe: id, index: Some(index as u32), offset: range.start, length, header_only: false };
        let deadline =
            FETCH_TIMEOUT + Duration::from_secs(length / SLOW_RATE) + MAX_TRANSFER_TIME.min(SLOWDOWN_FACTOR * expected);
        let checked = match self.cluster.calls.call(node, request::Kind::GetShard(call), Bytes::new(), deadline).await {
            Ok((reply::Kind::GetShard(reply), payload)) => {
                let header = header.clone();
                let check = move || {
                    let damaged_rows = verify::damaged_blocks(&header, index, &range, &reply, &payload);
                    damaged_rows.map(|damaged_rows| ShardReply { bytes: payload, damaged_rows })
                };
                let checked =
                    self.cluster.executor.run_sized(length as usize, check).await.map_err(|_| FetchFailure::Refused)?;
                checked.map_err(|mismatch| mismatch.to_string())
            }
            Ok(_) => Err("not an answer to a get".into()),
            Err(error) => {
                tracing::debug!(stripe = %stripe.short(), index, node = %node.short(), %error, "no shard");
                if !matches!(error, CallError::Refused(_) | CallError::BadReply(_) | CallError::BadRequest(_)) {
                    return Err(FetchFailure::Unreachable);
                }
                // The node has answered without the shard, so it is no holder.
                self.cluster.cache.update(&stripe, |known| {
                    known.holders.entry(index).or_default().remove(&node);
                    known.damaged.remove(&(index, node));
                });
                return Err(FetchFailure::Refused);
            }
        };
        match &checked {
            Ok(answer) if !answer.damaged_rows.is_empty() => {
                self.record_damage(stripe, index, node, &format!("{} blocks are wrong", answer.damaged_rows.len()));
            }
            Ok(_) => {
                self.cluster.cache.update(&stripe, |known| _ = known.holders.entry(index).or_default().insert(node))
            }
            Err(why) => self.record_damage(stripe, index, node, why),
        }
        checked.map_err(|_| FetchFailure::Refused)
    }

    /// Records that a node sent a damaged shard, and notifies the node.
    fn record_damage(self, stripe: StripeId, index: usize, node: NodeId, why: &str) {
        if !self.cluster.cache.damaged(&stripe).contains(&(index, node)) {
            tracing::warn!(stripe = %stripe.short(), index, node = %node.short(), why, "a node sent a damaged shard");
        }
        self.cluster.cache.update(&stripe, |known| {
            known.damaged.insert((index, node));
            if let Some(holders) = known.holders.get_mut(&index) {
                holders.remove(&node);
            }
        });
        self.report_damage(node, stripe, index);
    }

    /// Asks a node to check a shard that arrived damaged. Nodes serve clients without verifying the bytes.
    pub(in crate::cluster) fn report_damage(self, node: NodeId, stripe: StripeId, index: usize) {
        let check = wire::CheckShard { stripe: Bytes::copy_from_slice(stripe.as_bytes()), index: index as u32 };
        self.cluster.calls.send_in_background(node, request::Kind::CheckShard(check), REPORT_TIMEOUT);
    }
}

/// Returns the nodes that a search asks, in the order of the stripe's preference list.
fn nodes_in_scope(view: &ClusterView, header: &SignedHeader, scope: SearchScope) -> Vec<NodeId> {
    let walk = view.ring.stripe_preference_list(&header.id(), header.scheme);
    let near = 2 * header.scheme.n();
    let up = |node: &NodeId| view.up.contains(node);
    match scope {
        SearchScope::Preferred => walk.among(&view.ring.present(up)).take(near),
        SearchScope::Up | SearchScope::All => {
            let leaving = view.all_members().into_iter().filter(|node| !view.ring.contains(node));
            walk.iter().chain(leaving).filter(|node| scope == SearchScope::All || up(node)).collect()
        }
    }
}
