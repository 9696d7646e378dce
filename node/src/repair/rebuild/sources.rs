//! Fetches the shards that a repair needs, from the holders that will deliver first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, request};
use tokio::time::{Instant, timeout};

use super::{Round, Sibling, Slow, deadline};
use crate::membership::View;
use crate::policy::budget::{shard_cost, stretch};
use crate::policy::lines::ShardFetch;
use crate::repair::Repair;
use crate::repair::challenge::ask_to_check;
use crate::store::{Check, ShardKey};

/// How often a fetch looks for a slow source.
const LOOK: Duration = Duration::from_secs(2);

/// A smaller shard costs calls and seeks rather than time on a line.
const LARGE: u32 = 1 << 20;

/// With fewer bytes from its source, a request may still wait for this node's own budget.
const FLOWING: u64 = 16 << 10;

/// A request that its line owes until this is dropped.
struct Owed<'a> {
    round: &'a Round<'a>,
    fetch: ShardFetch,
    /// What had been received from its node before.
    before: u64,
    is_delivered: bool,
    is_hedged: bool,
}

impl Owed<'_> {
    /// The node's other answers count too, so this may be too many bytes.
    fn arrived(&self) -> u64 {
        self.round.repair.ctx.endpoint.received_from(self.fetch.node.into()).saturating_sub(self.before)
    }
}

impl Drop for Owed<'_> {
    fn drop(&mut self) {
        let arrived = if self.is_delivered { u64::MAX } else { self.arrived() };
        self.round.lines.lock().end(self.fetch, arrived, Instant::now());
    }
}

impl Round<'_> {
    /// Fetches k distinct shards, skipping the `wrong` ones and trying further holders if one fails or is slow.
    /// Verifies nothing.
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
        let delivers_in = |node: &NodeId| self.lines.lock().delivers_in(node, shard_len, now);
        // A relayed shard takes a second member's line too.
        let cost =
            |node: &NodeId| (self.slow.is(node), repair.ctx.endpoint.is_relayed((*node).into()), delivers_in(node));
        let mut sources = self.found.placement(&repair.situation(), &header.id()).sources(cost);
        sources.retain(|source| !wrong.contains(source));
        let mut sources = sources.into_iter();
        let mut waiting = Vec::new();
        let mut asked: BTreeSet<usize> = BTreeSet::new();
        let mut got: BTreeMap<usize, Sibling> = BTreeMap::new();
        let mut calls = FuturesUnordered::new();
        let mut owed: BTreeMap<(NodeId, usize), Owed<'_>> = BTreeMap::new();
        loop {
            while got.len() + owed.values().filter(|it| !it.is_hedged).count() < k {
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
                let fetch = self.lines.lock().ask(node, shard_len, Instant::now());
                let before = repair.ctx.endpoint.received_from(node.into());
                owed.insert((node, index), Owed { round: self, fetch, before, is_delivered: false, is_hedged: false });
                calls.push(async move { (node, index, self.fetch_one(header, (node, index), urgent).await) });
            }
            let Ok(ended) = timeout(LOOK, calls.next()).await else {
                if let Some((further, _)) = sources.as_slice().first().filter(|_| header.shard_len >= LARGE) {
                    let mut running = owed.values_mut().filter(|it| !it.is_hedged && it.fetch.node != self.view.me);
                    let is_slow = |it: &&mut Owed<'_>| {
                        let arrived = it.arrived();
                        arrived >= FLOWING && self.lines.lock().hedges(it.fetch, arrived, further, Instant::now())
                    };
                    running.find(is_slow).into_iter().for_each(|slow| slow.is_hedged = true);
                }
                continue;
            };
            let Some((node, index, shard)) = ended else { break };
            owed.remove(&(node, index)).into_iter().for_each(|mut owed| owed.is_delivered = shard.is_some());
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

    async fn fetch_one(
        &self,
        header: &Arc<SignedHeader>,
        (node, index): (NodeId, usize),
        urgent: bool,
    ) -> Option<Bytes> {
        let repair = self.repair;
        let view = self.view;
        let stripe = header.id();
        let whole = header.shard_len as usize;
        if node == view.me {
            repair.throttle.pace_transfer(shard_cost(whole), urgent).await;
            let shared = repair.clone();
            let read = repair
                .ctx
                .executor
                .run(move || shared.vaults.live_sets.read(ShardKey { stripe, index }, 0..0, Check::Here))
                .await;
            return read.ok()?.ok().map(|read| read.data);
        }
        download(repair, view, self.slow, header, (node, index), urgent).await
    }
}

/// Fetches a shard from another node. Verifies only its length.
pub(super) async fn download(
    repair: &Arc<Repair>,
    view: &View,
    slow: &Slow,
    header: &SignedHeader,
    (node, index): (NodeId, usize),
    urgent: bool,
) -> Option<Bytes> {
    let stripe = header.id();
    let whole = header.shard_len as usize;
    let peer = view.peer(&node)?;
    let mut pieces = Vec::new();
    let mut had = 0;
    let mut left = deadline(whole);
    while had < whole {
        let length = stretch(whole - had, repair.throttle.since_client());
        repair.throttle.pace_transfer(shard_cost(length), urgent).await;
        let call = request::Kind::GetShard(wire::GetShard {
            header_only: false,
            stripe: Bytes::copy_from_slice(stripe.as_bytes()),
            index: Some(index as u32),
            offset: had as u64,
            length: length as u64,
        });
        let asked = Instant::now();
        let answer = repair.ctx.endpoint.call(&peer, call, Vec::new(), left).await;
        left = left.saturating_sub(asked.elapsed());
        let (_, piece) = answer.inspect_err(|error| slow.note(node, error)).ok()?;
        if piece.len() != length {
            tracing::warn!(from = %node.short(), %stripe, index, "a node sent the wrong number of bytes of a shard");
            ask_to_check(repair, view, stripe, node, index).await;
            return None;
        }
        had += length;
        pieces.push(piece);
    }
    Some(if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() })
}
