//! Fetches the k shards that a rebuild needs, from the holders that are expected to deliver first.
//!
//! If a large shard arrives much more slowly than another holder could send one, the request is *hedged*: that holder
//! is asked too, and the first k shards win.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, request};
use tokio::time::{Instant, timeout};

use super::{Sibling, SlowNodes, StripeRepair, transfer_timeout};
use crate::membership::View;
use crate::repair::Repair;
use crate::repair::challenge::ask_to_check;
use crate::repair::policy::links::ShardFetch;
use crate::store::{ShardKey, VerifyBy};
use crate::throttle::cost::{shard_cost, transfer_len};

/// How often a fetch checks for a slow source.
const HEDGE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Smaller shards are not hedged. They cost calls and seeks rather than bandwidth.
const MIN_HEDGED_SHARD_LEN: u32 = 1 << 20;

/// A source is not judged slow before this many bytes have arrived, because the request may still be waiting for this
/// node's own rate limit.
const MIN_BYTES_TO_JUDGE: u64 = 16 << 10;

/// A request in flight. Dropping it, even by cancellation, records its result in the estimate of the source's link.
struct PendingFetch<'a> {
    /// The repair that sent it.
    round: &'a StripeRepair<'a>,
    fetch: ShardFetch,
    /// The bytes that had been received from its node before.
    before: u64,
    is_delivered: bool,
    is_hedged: bool,
}

impl PendingFetch<'_> {
    /// Returns the bytes that have arrived. The node's other replies count too, so this may be too many.
    fn arrived(&self) -> u64 {
        self.round.repair.ctx.endpoint.received_from(self.fetch.node.into()).saturating_sub(self.before)
    }
}

impl Drop for PendingFetch<'_> {
    fn drop(&mut self) {
        let arrived = if self.is_delivered { u64::MAX } else { self.arrived() };
        self.round.links.lock().end_fetch(self.fetch, arrived, Instant::now());
    }
}

impl StripeRepair<'_> {
    /// Fetches k distinct shards, or returns `None`. Skips the `wrong` sources (node and index), and tries further
    /// holders if one fails or is slow. Verifies nothing. `urgent` is set for a stripe that is at risk.
    pub(super) async fn fetch(
        &self,
        header: &Arc<SignedHeader>,
        wrong: &BTreeSet<(NodeId, usize)>,
        urgent: bool,
    ) -> Option<Vec<Sibling>> {
        let repair = self.repair;
        let k = header.scheme.k();
        let shard_len = u64::from(header.shard_len);
        let now = Instant::now();
        let delivers_in = |node: &NodeId| self.links.lock().delivers_in(node, shard_len, now);
        // Prefer sources that have not timed out, then direct ones, then those that will deliver first.
        // A relayed shard also takes the bandwidth of a second member.
        let cost = |node: &NodeId| {
            (self.slow.contains(node), repair.ctx.endpoint.is_relayed((*node).into()), delivers_in(node))
        };
        let mut sources = self.batch.placement(&repair.situation(), &header.id()).sources(cost);
        sources.retain(|source| !wrong.contains(source));
        let mut sources = sources.into_iter();
        let mut waiting = Vec::new();
        let mut asked: BTreeSet<usize> = BTreeSet::new();
        let mut got: BTreeMap<usize, Sibling> = BTreeMap::new();
        let mut calls = FuturesUnordered::new();
        let mut pending: BTreeMap<(NodeId, usize), PendingFetch<'_>> = BTreeMap::new();
        loop {
            while got.len() + pending.values().filter(|it| !it.is_hedged).count() < k {
                let next = sources.next().or_else(|| waiting.pop());
                let Some((node, index)) = next else { break };
                if got.contains_key(&index) {
                    continue;
                }
                // Another holder of an index that is already on its way is kept for later.
                if !asked.insert(index) && sources.len() > 0 {
                    waiting.push((node, index));
                    continue;
                }
                let fetch = self.links.lock().begin_fetch(node, shard_len, Instant::now());
                let before = repair.ctx.endpoint.received_from(node.into());
                pending.insert(
                    (node, index),
                    PendingFetch { round: self, fetch, before, is_delivered: false, is_hedged: false },
                );
                calls.push(async move { (node, index, self.fetch_one(header, (node, index), urgent).await) });
            }
            let Ok(ended) = timeout(HEDGE_CHECK_INTERVAL, calls.next()).await else {
                // Nothing has finished. Mark one slow request as hedged, so that the loop above starts another.
                if let Some((further, _)) =
                    sources.as_slice().first().filter(|_| header.shard_len >= MIN_HEDGED_SHARD_LEN)
                {
                    let mut running = pending.values_mut().filter(|it| !it.is_hedged && it.fetch.node != self.view.me);
                    let is_slow = |it: &&mut PendingFetch<'_>| {
                        let arrived = it.arrived();
                        arrived >= MIN_BYTES_TO_JUDGE
                            && self.links.lock().should_hedge(it.fetch, arrived, further, Instant::now())
                    };
                    if let Some(slow) = running.find(is_slow) {
                        slow.is_hedged = true;
                    }
                }
                continue;
            };
            let Some((node, index, shard)) = ended else { break };
            if let Some(mut request) = pending.remove(&(node, index)) {
                request.is_delivered = shard.is_some();
            }
            match shard {
                Some(bytes) => {
                    repair.ctx.metrics.repair_read_bytes.inc_by(bytes.len() as u64);
                    got.insert(index, Sibling { node, index, bytes });
                }
                None => tracing::debug!(from = %node.short(), index, "a sibling could not be fetched"),
            }
            if got.len() >= k {
                return Some(got.into_values().take(k).collect());
            }
        }
        None
    }

    /// Reads one whole shard from the local store, or downloads it from `node`.
    async fn fetch_one(
        &self,
        header: &Arc<SignedHeader>,
        (node, index): (NodeId, usize),
        urgent: bool,
    ) -> Option<Bytes> {
        let repair = self.repair;
        let view = self.view;
        let stripe = header.id();
        let shard_len = header.shard_len as usize;
        if node == view.me {
            repair.throttle.pace_transfer(shard_cost(shard_len), urgent).await;
            let shared = repair.clone();
            let read = repair
                .ctx
                .executor
                // The range `0..0` reads the whole shard.
                .run(move || shared.vaults.live_sets.read(ShardKey { stripe, index }, 0..0, VerifyBy::Store))
                .await;
            return read.ok()?.ok().map(|read| read.data);
        }
        download(repair, view, self.slow, header, (node, index), urgent).await
    }
}

/// Fetches a shard from another node, in smaller parts while clients are active. Verifies only its length.
pub(super) async fn download(
    repair: &Arc<Repair>,
    view: &View,
    slow: &SlowNodes,
    header: &SignedHeader,
    (node, index): (NodeId, usize),
    urgent: bool,
) -> Option<Bytes> {
    let stripe = header.id();
    let shard_len = header.shard_len as usize;
    let peer = view.peer(&node)?;
    let mut parts = Vec::new();
    let mut received = 0;
    let mut time_left = transfer_timeout(shard_len);
    while received < shard_len {
        let length = transfer_len(shard_len - received, repair.throttle.since_client());
        repair.throttle.pace_transfer(shard_cost(length), urgent).await;
        let call = request::Kind::GetShard(wire::GetShard {
            header_only: false,
            stripe: Bytes::copy_from_slice(stripe.as_bytes()),
            index: Some(index as u32),
            offset: received as u64,
            length: length as u64,
        });
        let asked = Instant::now();
        let answer = repair.ctx.endpoint.call(&peer, call, Vec::new(), time_left).await;
        time_left = time_left.saturating_sub(asked.elapsed());
        let (_, part) = answer.inspect_err(|error| slow.note(node, error)).ok()?;
        if part.len() != length {
            tracing::warn!(from = %node.short(), %stripe, index, "a node sent the wrong number of bytes of a shard");
            ask_to_check(repair, view, stripe, node, index).await;
            return None;
        }
        received += length;
        parts.push(part);
    }
    Some(if parts.len() == 1 { parts.swap_remove(0) } else { parts.concat().into() })
}
