//! The client's view of the cluster: its members, and the transfer of stripes and heads.
//!
//! Decisions (which node to ask next, when a put is done, which answers form a quorum) are pure functions in their own
//! files. The async code only makes the calls. Nothing here knows vault keys or plaintext: it moves shards and signed
//! heads, and verifies every byte that comes back.

pub mod address;
mod cache;
mod calls;
mod clocks;
mod enrolling;
mod error;
mod fetch;
pub mod gate;
mod headers;
pub mod heads;
mod helpers;
pub mod join;
pub mod members;
pub(crate) mod missing;
mod nearby;
mod placing;
mod proving;
mod quorum;
mod schedule;
pub mod status;
pub mod stripes;
mod sweeping;
mod uplink;
mod verify;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cache::Cache;
use calls::Calls;
use enrolling::Unnamed;
pub use error::ReadError;
pub use fetch::{Proof, StripeBytes};
use futures_util::stream::{FuturesUnordered, StreamExt};
pub use heads::{HeadsRead, Stale, WriteHeadError, Written};
pub use members::{Disconnected, Members, View};
use potluck_net::{CallError, Endpoint};
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::wire;
use potluck_sys::executor::Executor;
pub use proving::Proved;
use rand::rngs::StdRng;
pub use status::NodeStatus;
pub use stripes::{Placed, PutError};
use tokio::time::Instant;

pub(crate) use self::heads::vault_policies::{Round, Vote};
pub(crate) use self::helpers::{Departure, Flow};

/// Milliseconds since 1970.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Most stripes whose headers and holders are remembered.
const CACHE_STRIPES: usize = 1024;

/// Longest wait to learn which nodes answer. It ends sooner unless round trips are very slow.
const LOOK_TIME: Duration = Duration::from_secs(3);

/// Interval between checks for a new connection.
const CONNECTION_LOOK: Duration = Duration::from_millis(5);

/// The arguments of [`Cluster::new`].
pub struct Parts {
    /// Makes the calls; its gate is a [`gate::ClientGate`].
    pub endpoint: Endpoint,
    /// Runs hashing and decoding.
    pub executor: Executor,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The known members, from disk or from joining. The records are verified.
    pub table: wire::Table,
    /// For jitter and for picking the first nodes to ask.
    pub rng: StdRng,
    /// Most bytes per second that reads fetch.
    pub download: Option<u64>,
}

/// A client of one cluster. Clones share their state.
#[derive(Clone)]
pub struct Cluster {
    calls: Arc<Calls>,
    executor: Executor,
    cache: Arc<Cache>,
    scheduler: Arc<fetch::Scheduler>,
    unnamed: Arc<Unnamed>,
    helpers: Arc<helpers::Helpers>,
    nearby: Arc<nearby::Nearby>,
    /// See [`Cluster::vital_zone`].
    vital_zone: Arc<OnceLock<String>>,
}

impl Cluster {
    /// Builds the client without sending anything. Call [`Cluster::connect`] next.
    #[must_use]
    pub fn new(parts: Parts) -> Self {
        let members = Members::new(parts.cluster, &parts.table);
        members.guide(&parts.endpoint);
        let calls = Calls::new(parts.endpoint, members, parts.rng);
        let cache = Cache::new(CACHE_STRIPES);
        Self {
            calls: Arc::new(calls),
            executor: parts.executor,
            cache: Arc::new(cache),
            scheduler: Arc::new(fetch::Scheduler::new(parts.download)),
            unnamed: Arc::default(),
            helpers: Arc::default(),
            nearby: Arc::default(),
            vital_zone: Arc::default(),
        }
    }

    /// The known members.
    #[must_use]
    pub fn members(&self) -> &Members {
        self.calls.members()
    }

    /// Sends a request to the connected nodes, and waits for the quicker half.
    pub(crate) async fn tell_some(&self, request: &wire::request::Kind, deadline: Duration) {
        let nodes = Vec::from_iter(self.reached().into_iter().filter(|node| self.calls.is_connected(node)));
        let calls =
            FuturesUnordered::from_iter(nodes.iter().map(|node| self.calls.ask(*node, request.clone(), deadline)));
        calls.take(nodes.len().div_ceil(2)).count().await;
    }

    /// Sends a request to one node.
    pub(crate) async fn ask_one(
        &self,
        node: NodeId,
        request: wire::request::Kind,
        deadline: Duration,
    ) -> Result<wire::reply::Kind, CallError> {
        self.calls.ask(node, request, deadline).await.map(|(reply, _)| reply)
    }

    /// From now on, it asks for shards as the recipient of a gift, who may read those of other vaults.
    pub(crate) fn read_gifts(&self) {
        self.calls.reads_gifts.store(true, Ordering::Relaxed);
    }

    /// Waits briefly for background calls to responsive nodes: head writes beyond the quorum, and missing-shard alerts.
    pub async fn settle(&self) {
        self.calls.settle().await;
    }

    /// Waits for about this long before a retry that needs more nodes.
    pub async fn pause(&self, about: Duration) {
        self.calls.stalled.notify_waiters();
        tokio::time::sleep(self.calls.jitter(about)).await;
    }

    /// Returns when an operation next waits for more nodes, and names those that do not answer.
    pub(crate) async fn stalled(&self) -> Vec<NodeId> {
        self.calls.stalled.notified().await;
        self.silent()
    }

    /// How many connections have been made so far, and how many have ended.
    pub(crate) fn turnover(&self) -> (u64, u64) {
        self.calls.turnover()
    }

    /// How many nodes of the ring can be reached, as far as is known.
    pub(crate) fn count_reached(&self) -> usize {
        self.reached().len()
    }

    /// How many of those have room.
    pub(crate) fn count_takers(&self) -> usize {
        let table = self.members().view().table;
        self.reached().iter().filter(|node| table.takes_shards(node)).count()
    }

    /// Finds out whether `needed` nodes answer. Gossip takes some seconds to miss one that has just gone.
    pub(crate) async fn look_for(&self, needed: usize) {
        self.try_refresh().await;
        let over = Instant::now() + LOOK_TIME;
        while Instant::now() < over {
            let (connected, others): (Vec<_>, Vec<_>) =
                self.reached().into_iter().partition(|it| self.calls.is_connected(it));
            // With that many nodes, enough of them are there.
            if connected.len() >= needed || others.len() > 2 * needed {
                return;
            }
            if others.is_empty() {
                // Silence is measured against the slowest round trip, so a dead node may seem well a moment later.
                let dead = self.members().view().up.into_iter().filter(|it| self.calls.is_unreached(it));
                return dead.for_each(|node| self.members().failed(node));
            }
            others.iter().filter_map(|node| self.members().peer(node)).for_each(|peer| self.calls.approach(&peer));
            tokio::time::sleep(CONNECTION_LOOK).await;
        }
    }

    fn reached(&self) -> Vec<NodeId> {
        let members = self.members();
        let is_reached =
            |node: &&NodeId| members.is_up(node) && !members.is_down(node) && !self.calls.is_unreached(node);
        members.ring().nodes().iter().filter(is_reached).copied().collect()
    }

    /// The number of ring nodes that are not [`Self::silent`].
    pub(crate) fn count_not_silent(&self) -> usize {
        self.members().ring().len().saturating_sub(self.silent().len())
    }

    /// The nodes of the ring that are down, or were silent when they were last asked.
    pub(crate) fn silent(&self) -> Vec<NodeId> {
        let members = self.members();
        members.ring().nodes().iter().copied().filter(|node| members.is_down(node) || members.is_silent(node)).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests;
