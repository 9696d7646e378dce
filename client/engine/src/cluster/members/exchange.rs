//! Connects to the cluster by exchanging member tables with some of its nodes.
//!
//! In an *exchange*, the client and a node send each other the records that the other lacks, and the node reports which
//! members it can reach. A session does this when it opens, and whenever its view may be outdated.
//! A node that was *voted lost* has been removed from the ring by the other nodes, after a long absence.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_net::{CallError, LOOKUP_TIMEOUT};
use potluck_proto::id::NodeId;
use potluck_proto::member::TableSync;
use potluck_proto::wire::{Code, reply, request};
use rand::seq::SliceRandom;
use tokio::time::Instant;

use super::{ClusterView, Disconnected};
use crate::cluster::Cluster;

/// How many nodes are asked for their members at the start.
const NODES_ASKED: usize = 3;

/// Most concurrent exchanges while no node has answered.
const MAX_CONCURRENT_EXCHANGES: usize = 64;

/// After this long without an answer, the number of exchanges doubles.
const HEDGE_INTERVAL: Duration = Duration::from_millis(500);

/// After this long without an answer, no new exchanges start. Running ones keep their deadlines.
const START_TIMEOUT: Duration = Duration::from_secs(4);

/// How long an exchange may take.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// After the first answer, the other nodes get the time that it took once more, and at least this long.
const MIN_WAIT_FOR_OTHERS: Duration = Duration::from_millis(50);

/// The upper bound of that wait.
const MAX_WAIT_FOR_OTHERS: Duration = Duration::from_secs(1);

impl Cluster {
    /// Exchanges member tables with up to three nodes. Call it at the start, and when the view may be outdated.
    pub fn connect(&self) -> BoxFuture<'_, Result<ClusterView, Disconnected>> {
        Box::pin(self.exchange_with_some())
    }

    /// Exchanges with a few nodes at first, and with ever more until one answers.
    async fn exchange_with_some(&self) -> Result<ClusterView, Disconnected> {
        let view = self.members().view();
        let mut nodes: Vec<NodeId> = view.table.members().map(|record| record.node()).collect();
        let known = nodes.len();
        self.calls.with_rng(|rng| nodes.shuffle(rng));
        // Prefer nodes that seem up, and among them those that need no rendezvous node.
        let has_extra_address = |node: &NodeId| self.members().state.lock().extra_addresses_of(*node).next().is_some();
        nodes.sort_by_cached_key(|node| {
            (!view.up.contains(node), !has_extra_address(node), view.table.routes().reachability(node).is_behind_nat())
        });
        let mut voted_lost: Vec<NodeId> = view
            .table
            .members_ignoring_votes()
            .filter(|node| !nodes.contains(node))
            .take(MAX_CONCURRENT_EXCHANGES)
            .collect();
        let mut nodes = nodes.into_iter();
        let mut pending = BTreeSet::new();
        let exchange = |node| async move { (node, self.exchange_members(node).await) };
        let mut ask = |count: usize, exchanges: &mut FuturesUnordered<_>, pending: &mut BTreeSet<NodeId>| {
            for node in nodes.by_ref().take(count) {
                pending.insert(node);
                exchanges.push(exchange(node));
            }
        };

        let mut exchanges = FuturesUnordered::new();
        ask(NODES_ASKED, &mut exchanges, &mut pending);
        let mut answers = Vec::new();
        let mut last = "no node is known".to_string();
        let mut revoked = false;
        let mut tried = exchanges.len();
        let mut wait_until = None;
        let mut hedge = Instant::now() + HEDGE_INTERVAL;
        let begun = Instant::now();
        let stop = begun + START_TIMEOUT;
        loop {
            // Once all members have been tried, also try those voted lost. One may be back, and be the only publicly
            // reachable node.
            if answers.is_empty()
                && !revoked
                && tried >= known
                && (exchanges.is_empty() || begun.elapsed() >= HEDGE_INTERVAL)
            {
                exchanges.extend(voted_lost.drain(..).map(exchange));
            }
            let until = wait_until.unwrap_or(hedge);
            let next = match tokio::time::timeout_at(until, exchanges.next()).await {
                Ok(next) => next,
                Err(_) if wait_until.is_some() => None,
                // No node has answered for `HEDGE_INTERVAL`: double the number of exchanges.
                Err(_) => {
                    hedge = Instant::now() + HEDGE_INTERVAL;
                    let free_slots = MAX_CONCURRENT_EXCHANGES.saturating_sub(exchanges.len()).min(exchanges.len());
                    let before = exchanges.len();
                    ask(if hedge < stop { free_slots } else { 0 }, &mut exchanges, &mut pending);
                    tried += exchanges.len() - before;
                    continue;
                }
            };
            let before = exchanges.len();
            let Some((node, answer)) = next else { break };
            pending.remove(&node);
            match answer {
                Ok((_, up)) => {
                    answers.push((node, up));
                    wait_until.get_or_insert_with(|| {
                        Instant::now() + begun.elapsed().clamp(MIN_WAIT_FOR_OTHERS, MAX_WAIT_FOR_OTHERS)
                    });
                }
                // Keep a revocation as the error, even if other nodes fail later for other reasons.
                Err(_) if revoked => {}
                Err(error) => {
                    last = error.to_string();
                    revoked = error.code() == Some(Code::Revoked);
                    if revoked && answers.is_empty() {
                        let why = Disconnected { known, tried, last: last.clone(), revoked };
                        self.members().state.lock().disconnection = Some(why);
                    }
                }
            }

            if answers.is_empty() && Instant::now() < stop {
                ask(MAX_CONCURRENT_EXCHANGES.saturating_sub(exchanges.len()), &mut exchanges, &mut pending);
            } else if !answers.is_empty() {
                ask(NODES_ASKED.saturating_sub(answers.len() + exchanges.len()), &mut exchanges, &mut pending);
                // Stop waiting for nodes that are reported down, but only if a reporter reaches a majority and so is
                // not cut off itself.
                let sees_most = answers.iter().any(|(_, up)| 2 * up.len() > known);
                let is_up = |node: &NodeId| answers.iter().any(|(_, up)| up.iter().any(|up| up[..] == node.0));
                if answers.len() >= NODES_ASKED || (sees_most && !pending.iter().any(is_up)) {
                    break;
                }
            }
            tried += exchanges.len() - before;
        }

        if answers.is_empty() {
            let why = Disconnected { known, tried, last, revoked };
            let mut state = self.members().state.lock();
            state.is_offline = true;
            state.disconnection = Some(why.clone());
            return Err(why);
        }
        // The first report replaces the old ones, and the others add to it.
        for (number, (node, up)) in answers.iter().enumerate() {
            self.members().record_report(up, *node, number == 0);
        }
        Ok(self.members().view())
    }

    /// Like [`Cluster::connect`], unless an exchange succeeded moments ago.
    pub async fn refresh(&self) -> Result<ClusterView, Disconnected> {
        if self.members().is_fresh() { Ok(self.members().view()) } else { self.connect().await }
    }

    /// Like [`Cluster::refresh`], for a caller that goes on with the known members if no node answers.
    pub(crate) async fn try_refresh(&self) {
        if let Err(error) = self.refresh().await {
            tracing::debug!(%error, "members cannot be refreshed");
        }
    }

    /// Synchronises the member table with a node, and returns the nodes that it reports up.
    pub(crate) async fn exchange_members(&self, node: NodeId) -> Result<(NodeId, Vec<Bytes>), CallError> {
        let mut sync = TableSync::new(None);
        let mut paging_guard = None;
        loop {
            let view = self.members().view();
            let call = request::Kind::Members(sync.call(view.digest, view.table.exchange().entry_hashes(&view.digest)));
            let is_named = view.table.advertisement(&node).is_some_and(|signed| !signed.content.names.is_empty());
            let looks_up = is_named && !self.calls.is_connected(&node);
            let deadline = if looks_up { EXCHANGE_TIMEOUT + LOOKUP_TIMEOUT } else { EXCHANGE_TIMEOUT };
            let began = Instant::now();
            let (reply, _) = self.calls.call(node, call, Bytes::new(), deadline).await?;
            let reply::Kind::Members(reply) = reply else {
                return Err(CallError::BadReply("not an answer to an exchange of members".into()));
            };
            if let Some(theirs) = &reply.table {
                self.members().merge(theirs);
            }
            self.members().clocks.record(node, reply.time_ms, began.elapsed());
            let view = self.members().view();
            if sync.is_over(&view.table, view.digest, &reply)? {
                return Ok((node, reply.up));
            }
            if reply.more && paging_guard.is_none() {
                paging_guard = Some(self.members().paging.lock().await);
            }
        }
    }
}
