//! Makes single calls to nodes, with a concurrency limit and a deadline, and records success or failure.

mod latency;

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use potluck_net::{CallError, Endpoint};
use potluck_proto::advertisement::Way;
use potluck_proto::id::NodeId;
use potluck_proto::peer::Peer;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{reply, request};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use self::latency::{HEDGE_MIN, Latency};
use super::Members;
use super::schedule::{Distance, NodeFacts};
use super::uplink::Uplink;

/// Most concurrent calls per node. A node serves 128 per connection.
const CALLS_PER_NODE: usize = 32;

/// Shard bytes of all puts in flight. Further puts wait.
const PUT_BYTES: usize = 160 << 20;

/// Most bad-shard reports in flight. Further reports are dropped.
const REPORTS: usize = 8;

/// Most head writes that continue in the background after their quorum. Beyond that, the writer waits briefly.
const STRAGGLERS: usize = 16;

/// Timeout for a small reply from a node that is known to be down. It is long enough if the node is back.
pub(super) const DOWN_WAIT: Duration = Duration::from_millis(1500);

/// Budgets are counted in units of this many bytes.
const UNIT: usize = 1 << 10;

/// A node counts as away while a connection attempt's age is in this range. After that it is tried again.
const UNREACHED: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(10);

/// After this much silence beyond the round trip, a node is probably away, although only the end of the connection
/// attempt confirms it. A lost packet is retransmitted after 300 ms.
pub(super) const SILENT: Duration = Duration::from_millis(400);

/// After this much silence we give up on a node. It is long enough for one that is merely busy.
pub(super) const GONE: Duration = Duration::from_secs(1);

/// Interval between checks for a silent node.
pub(super) const LOOK: Duration = Duration::from_millis(50);

/// Longest wait for a node that others report down, and for background calls at shutdown.
const MOMENT: Duration = Duration::from_millis(200);

/// Longest hedge delay for an unconnected node, which may be distant or away.
const NOT_CONNECTED: Duration = Duration::from_secs(1);

/// One node's concurrency limit and statistics.
struct Lane {
    turn: Semaphore,
    latency: Mutex<Latency>,
    /// When the connection attempt began. Stale if its caller was cancelled, so an open connection overrides it.
    reaching: Mutex<Option<Instant>>,
}

impl Lane {
    fn hedge_after(&self, bytes: usize) -> Duration {
        self.latency.lock().hedge_after(bytes)
    }
}

/// A call's permit. Dropping it releases the permit and then wakes waiters.
struct Turn<'a> {
    permit: Option<SemaphorePermit<'a>>,
    ended: &'a Notify,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.permit = None;
        self.ended.notify_waiters();
    }
}

/// A share of a byte budget, released on drop.
pub(super) struct Share(#[expect(dead_code, reason = "held for its drop")] Option<OwnedSemaphorePermit>);

/// Bytes that may be in memory at once.
pub(super) struct Budget {
    units: usize,
    left: Arc<Semaphore>,
}

impl Budget {
    fn new(bytes: usize) -> Self {
        let units = (bytes / UNIT).clamp(1, u32::MAX as usize);
        Self { units, left: Arc::new(Semaphore::new(units)) }
    }

    pub(super) fn is_used(&self) -> bool {
        self.left.available_permits() < self.units
    }

    /// Waits for `bytes`, capped at the whole budget.
    pub(super) async fn take(&self, bytes: usize) -> Share {
        let units = bytes.div_ceil(UNIT).min(self.units) as u32;
        Share(self.left.clone().acquire_many_owned(units).await.ok())
    }
}

/// Makes calls to nodes.
pub(super) struct Calls {
    endpoint: Endpoint,
    members: Members,
    rng: Mutex<StdRng>,
    lanes: Mutex<BTreeMap<NodeId, Arc<Lane>>>,
    /// Bytes of puts in flight.
    pub(super) puts: Budget,
    pub(super) uplink: Uplink,
    /// Notified when an operation must be retried for lack of nodes.
    pub(super) stalled: Notify,
    reports: Arc<Semaphore>,
    stragglers: Arc<Semaphore>,
    /// Notified when a call ends.
    ended: Notify,
    /// See [`super::Cluster::read_gifts`].
    pub(super) reads_gifts: AtomicBool,
    /// See [`super::Cluster::spare_absent_nodes`].
    pub(super) spares_absent: AtomicBool,
}

impl Calls {
    pub(super) fn new(endpoint: Endpoint, members: Members, rng: StdRng) -> Self {
        Self {
            endpoint,
            members,
            rng: Mutex::new(rng),
            lanes: Mutex::default(),
            puts: Budget::new(PUT_BYTES),
            uplink: Uplink::default(),
            stalled: Notify::new(),
            reports: Arc::new(Semaphore::new(REPORTS)),
            stragglers: Arc::new(Semaphore::new(STRAGGLERS)),
            ended: Notify::new(),
            reads_gifts: AtomicBool::new(false),
            spares_absent: AtomicBool::new(false),
        }
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    pub(super) fn with_rng<T>(&self, work: impl FnOnce(&mut StdRng) -> T) -> T {
        work(&mut self.rng.lock())
    }

    /// A random duration of 0.5 to 1.5 times `about`.
    pub(super) fn jitter(&self, about: Duration) -> Duration {
        about.mul_f64(self.with_rng(|rng| rng.random_range(0.5..1.5)))
    }

    /// Only known nodes get lanes, so the member table bounds their number.
    fn lane(&self, node: NodeId) -> Arc<Lane> {
        let mut lanes = self.lanes.lock();
        let lane = || {
            Arc::new(Lane {
                turn: Semaphore::new(CALLS_PER_NODE),
                latency: Mutex::default(),
                reaching: Mutex::default(),
            })
        };
        lanes.entry(node).or_insert_with(lane).clone()
    }

    /// How long a node has been silent after a request, beyond the round trip.
    pub(super) fn silence(&self, node: &NodeId) -> Duration {
        self.endpoint.silence((*node).into())
    }

    /// Whether a node seems unreachable: it is silent while others answer, or connecting takes too long.
    pub(super) fn is_unreached(&self, node: &NodeId) -> bool {
        let since = *self.lane(*node).reaching.lock();
        let is_away = since.is_some_and(|since| UNREACHED.contains(&since.elapsed())) && !self.is_connected(node);
        is_away || self.silence(node) >= SILENT
    }

    /// Bytes delivered so far over all open connections.
    pub(super) fn delivered(&self) -> u64 {
        self.endpoint.delivered()
    }

    /// How many connections have been made so far, and how many have ended.
    pub(super) fn turnover(&self) -> (u64, u64) {
        let stats = self.endpoint.stats();
        (stats.dialled, (stats.dialled + stats.accepted).saturating_sub(stats.connections))
    }

    pub(super) fn is_connected(&self, node: &NodeId) -> bool {
        self.endpoint.is_connected((*node).into())
    }

    /// The round trip to a node without queues; `None` without a connection.
    pub(super) fn round_trip(&self, node: &NodeId) -> Option<Duration> {
        self.endpoint.round_trip((*node).into())
    }

    /// Whether a node is known to be reached without the home's line.
    pub(super) fn is_in_house(&self, node: &NodeId) -> bool {
        self.endpoint.is_in_house((*node).into())
    }

    pub(super) fn distance(&self, node: &NodeId) -> Distance {
        match self.is_connected(node) {
            true if self.is_relayed(node) => Distance::Relayed,
            true if self.is_in_house(node) => Distance::House,
            true => Distance::Across,
            false if self.members.table().way(node) == Way::Relayed => Distance::Relayed,
            false => Distance::Unknown,
        }
    }

    /// What the read schedule needs to know about a node.
    pub(super) fn facts(&self, node: &NodeId) -> NodeFacts {
        NodeFacts {
            distance: self.distance(node),
            round_trip: self.round_trip(node),
            patience: self.lane(*node).hedge_after(0),
            is_silent: self.silence(node) >= HEDGE_MIN,
        }
    }

    /// Whether calls to a node go through a relay.
    pub(super) fn is_relayed(&self, node: &NodeId) -> bool {
        self.endpoint.is_relayed((*node).into())
    }

    /// How long to wait for `bytes` from this node before asking another one too.
    pub(super) fn hedge_after(&self, node: NodeId, bytes: usize) -> Duration {
        let after = self.lane(node).hedge_after(bytes);
        match self.silence(&node) {
            // Its dial is overdue, so it has had its time.
            silence if silence >= HEDGE_MIN && !self.is_connected(&node) => Duration::ZERO,
            silence if silence >= HEDGE_MIN => HEDGE_MIN,
            _ if self.is_connected(&node) => after,
            _ => after.min(NOT_CONNECTED),
        }
    }

    /// Caps a small reply's deadline at [`DOWN_WAIT`] if the node is known to be down.
    pub(super) fn patience(&self, node: &NodeId, deadline: Duration) -> Duration {
        if self.members.is_down(node) { deadline.min(DOWN_WAIT) } else { deadline }
    }

    /// Like [`Calls::call`], for requests to all nodes that can do without some. Gives up on a silent node, and does so
    /// sooner if others report it down.
    pub(super) async fn ask(
        &self,
        node: NodeId,
        request: request::Kind,
        deadline: Duration,
    ) -> Result<(reply::Kind, Bytes), CallError> {
        self.unless_silent(node, self.call(node, request, Bytes::new(), self.patience(&node, deadline))).await
    }

    /// Waits for a call to `node` for as long as the node shows signs of life.
    pub(super) async fn unless_silent<T>(
        &self,
        node: NodeId,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut call = pin!(call);
        loop {
            if let Ok(answer) = timeout(LOOK, &mut call).await {
                return answer;
            }
            if self.silence(&node) >= if self.members.is_down(&node) { MOMENT } else { GONE } {
                self.members.failed(node);
                return Err(CallError::Unreachable { peer: node.into(), reason: "it does not answer".into() });
            }
        }
    }

    /// Calls a node. The deadline includes the wait for a permit.
    pub(super) async fn call(
        &self,
        node: NodeId,
        request: request::Kind,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<(reply::Kind, Bytes), CallError> {
        let Some(peer) = self.members.peer(&node) else {
            return Err(CallError::Unreachable { peer: node.into(), reason: "its address is not known".into() });
        };
        let is_read = matches!(request, request::Kind::GetShard(_) | request::Kind::HaveShards(_));
        if is_read && self.spares_absent.load(Ordering::Relaxed) && self.members.is_down(&node) {
            return Err(CallError::Unreachable { peer: node.into(), reason: "it is known to be away".into() });
        }
        let lane = self.lane(node);
        let until = Instant::now() + deadline;
        let Ok(Ok(turn)) = timeout_at(until, lane.turn.acquire()).await else {
            return Err(CallError::Deadline);
        };
        let _turn = Turn { permit: Some(turn), ended: &self.ended };
        let begun = Instant::now();
        if !self.is_connected(&node) {
            let mut reaching = lane.reaching.lock();
            *reaching = reaching.filter(|since| since.elapsed() < UNREACHED.end).or(Some(begun));
        }
        let payload = if payload.is_empty() { Vec::new() } else { vec![payload] };
        let request = match (self.reads_gifts.load(Ordering::Relaxed), request) {
            (true, request::Kind::GetShard(call)) => request::Kind::GetGivenShard(call),
            (true, request::Kind::HaveShards(call)) => request::Kind::HaveGivenShards(call),
            (_, request) => request,
        };
        let answer = self.endpoint.call(&peer, request, payload, until - begun).await;
        *lane.reaching.lock() = None;
        tracing::trace!(node = %node.short(), took = ?begun.elapsed(), answered = answer.is_ok(), "a call has ended");
        match &answer {
            Ok((_, bytes)) => {
                let mut latency = lane.latency.lock();
                latency.count(begun.elapsed(), bytes.len());
                self.members.answered(node);
            }
            Err(CallError::Refused(_)) => self.members.answered(node),
            // These errors do not show whether the node is up.
            Err(CallError::Stopped(_) | CallError::BadRequest(_) | CallError::BadReply(_)) => {}
            Err(
                CallError::Unreachable { .. }
                | CallError::Deadline
                | CallError::Unaccepted(_)
                | CallError::WrongPeer { .. }
                | CallError::Closed(_),
            ) => self.members.failed(node),
        }
        answer
    }

    /// Starts connecting to a node that will be called soon.
    pub(super) fn approach(&self, peer: &Peer) {
        self.endpoint.approach(peer);
    }

    /// A permit to finish a head write in the background after its quorum; `None` if too many are running.
    pub(super) fn straggler(&self) -> Option<OwnedSemaphorePermit> {
        self.stragglers.clone().try_acquire_owned().ok()
    }

    /// Waits briefly for calls in flight, giving each node its usual latency. Ignores silent nodes.
    pub(super) async fn settle(&self) {
        let begun = Instant::now();
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            let lanes = self.lanes.lock().clone();
            let is_busy = |(node, lane): &(&NodeId, &Arc<Lane>)| {
                lane.turn.available_permits() < CALLS_PER_NODE && self.silence(node) < HEDGE_MIN
            };
            let longest = lanes.iter().filter(is_busy).map(|(_, lane)| lane.hedge_after(0)).max();
            let Some(until) = longest.map(|longest| begun + longest.min(MOMENT)) else { return };
            let now = Instant::now();
            if now >= until {
                return tracing::debug!("a node is slow: it will catch up from the others");
            }
            // Check again on either outcome.
            let _ = timeout_at(until.min(now + LOOK), ended).await;
        }
    }

    /// Sends a request without waiting for the reply. Drops it if too many are in flight.
    pub(super) fn report(self: &Arc<Self>, node: NodeId, request: request::Kind, deadline: Duration) {
        let Ok(turn) = self.reports.clone().try_acquire_owned() else { return };
        let calls = self.clone();
        tokio::spawn(async move {
            let _turn = turn;
            if let Err(error) = calls.call(node, request, Bytes::new(), deadline).await {
                tracing::debug!(node = %node.short(), %error, "a report was not delivered");
            }
        });
    }
}
