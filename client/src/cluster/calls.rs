//! One call to one node: in its turn, within its deadline, and remembered as luck or failure.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::NodeId;
use potluck_proto::transport::{CallError, Endpoint, Peer, Rate};
use potluck_proto::wire::{reply, request};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use super::latency::{HEDGE_MIN, Latency};
use super::uplink::Uplink;
use super::{Limits, Members};

/// Most calls to one node at once; a node serves 128 of one connection.
const CALLS_PER_NODE: usize = 32;

/// Most reports of bad shards under way at once; a report more is not made.
const REPORTS: usize = 8;

/// Heads that are still being brought to replicas beyond a quorum; where there are as many, the next writer waits a little.
const STRAGGLERS: usize = 16;

/// How long a node that is known to be down may take for a small answer: should it be back, it will do in that time.
pub(super) const DOWN_WAIT: Duration = Duration::from_millis(1500);

/// Packets add about one part of so many to what they carry.
const HEADERS_PART: u64 = 25;

/// Budgets are counted in units of this many bytes.
const UNIT: usize = 1 << 10;

/// A node that was not reached in this time is likely away, whoever else answers. Some time later it is tried again.
const UNREACHED: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(10);

/// A node that keeps silent for longer, round trips apart, is likely away, though that is known only when the attempt
/// to reach it ends. A packet that got lost is sent again after 300 ms.
pub(super) const SILENT: Duration = Duration::from_millis(400);

/// After this silence a node is done without: one whose machine is merely busy should not be.
pub(super) const GONE: Duration = Duration::from_secs(1);

/// How often it is looked whether a node that is waited for keeps silent.
pub(super) const LOOK: Duration = Duration::from_millis(50);

/// How long a node is waited for at the most that others call down, and, at the end, one that is still being told
/// something.
const MOMENT: Duration = Duration::from_millis(200);

/// What a node without a connection is waited for at the most before others are asked as well: it may be far, or away.
const NOT_CONNECTED: Duration = Duration::from_secs(1);

/// One node's turn and record.
struct Lane {
    turn: Semaphore,
    latency: Mutex<Latency>,
    /// Since when it is tried to reach it. The caller that waited for that may have gone: a connection counts for more.
    reaching: Mutex<Option<Instant>>,
}

impl Lane {
    fn reaching(&self) -> MutexGuard<'_, Option<Instant>> {
        self.reaching.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn hedge_after(&self, bytes: usize) -> Duration {
        self.latency.lock().unwrap_or_else(PoisonError::into_inner).hedge_after(bytes)
    }
}

/// A call's turn at its node. That it ends is told: the permit first.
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

/// A share of a budget of bytes, given back when it is dropped.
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

    /// Whether any of it is taken.
    pub(super) fn is_used(&self) -> bool {
        self.left.available_permits() < self.units
    }

    /// Waits for `bytes`; more than there are in all means all of them.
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
    /// Bytes of puts under way.
    pub(super) puts: Budget,
    /// Bytes of reads under way.
    pub(super) reads: Budget,
    /// Shards on their way.
    pub(super) uplink: Uplink,
    reports: Arc<Semaphore>,
    stragglers: Arc<Semaphore>,
    /// A call has ended.
    ended: Notify,
    download: Option<Rate>,
}

impl Calls {
    pub(super) fn new(endpoint: Endpoint, members: Members, rng: StdRng, limits: Limits) -> Self {
        Self {
            endpoint,
            members,
            rng: Mutex::new(rng),
            lanes: Mutex::default(),
            puts: Budget::new(limits.put_bytes),
            reads: Budget::new(limits.read_bytes),
            uplink: Uplink::default(),
            reports: Arc::new(Semaphore::new(REPORTS)),
            stragglers: Arc::new(Semaphore::new(STRAGGLERS)),
            ended: Notify::new(),
            download: limits.download.map(Rate::new),
        }
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    pub(super) fn with_rng<T>(&self, work: impl FnOnce(&mut StdRng) -> T) -> T {
        work(&mut self.rng.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// A duration between half of `about` and one and a half of it.
    pub(super) fn jitter(&self, about: Duration) -> Duration {
        about.mul_f64(self.with_rng(|rng| rng.random_range(0.5..1.5)))
    }

    /// Lanes are made for known nodes only, so there are no more than members ever known.
    fn lane(&self, node: NodeId) -> Arc<Lane> {
        let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        let lane = || {
            Arc::new(Lane {
                turn: Semaphore::new(CALLS_PER_NODE),
                latency: Mutex::default(),
                reaching: Mutex::default(),
            })
        };
        lanes.entry(node).or_insert_with(lane).clone()
    }

    /// When `bytes` of a shard may be asked for.
    pub(super) fn turn(&self, bytes: u64) -> Instant {
        let (now, wire) = (Instant::now(), (bytes + bytes / HEADERS_PART) as usize);
        self.download.as_ref().map_or(now, |rate| rate.turn(wire, now))
    }

    /// For how long a node has kept silent though it was asked, beyond what round trips take.
    pub(super) fn silence(&self, node: &NodeId) -> Duration {
        self.endpoint.silence((*node).into())
    }

    /// Whether a node is being reached for in vain: it keeps silent while others answer, or for longer.
    pub(super) fn is_unreached(&self, node: &NodeId) -> bool {
        let since = *self.lane(*node).reaching();
        let is_away = since.is_some_and(|since| UNREACHED.contains(&since.elapsed())) && !self.is_connected(node);
        is_away || self.silence(node) >= SILENT
    }

    /// Bytes that this machine's line has taken so far, over all connections that are open.
    pub(super) fn delivered(&self) -> u64 {
        self.endpoint.delivered()
    }

    /// Whether there is a connection to a node.
    pub(super) fn is_connected(&self, node: &NodeId) -> bool {
        self.endpoint.is_connected((*node).into())
    }

    /// Whether calls to a node go through a relay.
    pub(super) fn is_relayed(&self, node: &NodeId) -> bool {
        self.endpoint.is_relayed((*node).into())
    }

    /// After what time another node is worth asking as well, if this one is to send `bytes` bytes.
    pub(super) fn hedge_after(&self, node: NodeId, bytes: usize) -> Duration {
        let after = self.lane(node).hedge_after(bytes);
        match self.silence(&node) {
            silence if silence >= HEDGE_MIN => HEDGE_MIN,
            _ if self.is_connected(&node) => after,
            _ => after.min(NOT_CONNECTED),
        }
    }

    /// A deadline for a small answer: a node that is known to be down gets no more than [`DOWN_WAIT`].
    pub(super) fn patience(&self, node: &NodeId, deadline: Duration) -> Duration {
        if self.members.is_down(node) { deadline.min(DOWN_WAIT) } else { deadline }
    }

    /// As [`Calls::call`], for what all nodes are asked, and can be told without one of them: it is given up once it
    /// seems to be down; if others say so too, a moment after an answer would have come.
    pub(super) async fn ask(
        &self,
        node: NodeId,
        request: request::Kind,
        deadline: Duration,
    ) -> Result<(reply::Kind, Bytes), CallError> {
        let mut call = pin!(self.call(node, request, Bytes::new(), self.patience(&node, deadline)));
        loop {
            if let Ok(answer) = timeout(LOOK, &mut call).await {
                return answer;
            }
            if self.silence(&node) >= if self.members.is_down(&node) { MOMENT } else { GONE } {
                self.members.failed(node);
                return Err(CallError::Unreachable { peer: node.into(), reason: "it keeps silent".into() });
            }
        }
    }

    /// Calls a node; waiting for its turn counts.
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
        let lane = self.lane(node);
        let until = Instant::now() + deadline;
        let Ok(Ok(turn)) = timeout_at(until, lane.turn.acquire()).await else {
            return Err(CallError::Deadline);
        };
        let _turn = Turn { permit: Some(turn), ended: &self.ended };
        let begun = Instant::now();
        if !self.is_connected(&node) {
            let mut reaching = lane.reaching();
            *reaching = reaching.filter(|since| since.elapsed() < UNREACHED.end).or(Some(begun));
        }
        let payload = if payload.is_empty() { Vec::new() } else { vec![payload] };
        let answer = self.endpoint.call(&peer, request, payload, until - begun).await;
        *lane.reaching() = None;
        tracing::trace!(node = %node.short(), took = ?begun.elapsed(), answered = answer.is_ok(), "a call has ended");
        match &answer {
            Ok((_, bytes)) => {
                let mut latency = lane.latency.lock().unwrap_or_else(PoisonError::into_inner);
                latency.count(begun.elapsed(), bytes.len());
                self.members.answered(node);
            }
            Err(CallError::Refused(_)) => self.members.answered(node),
            // This side's own trouble says nothing of the node.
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

    /// Begins to connect to a node that will be called soon.
    pub(super) fn approach(&self, peer: &Peer) {
        self.endpoint.approach(peer);
    }

    /// Leave to go on telling replicas a head that a quorum has, behind its writer's back; `None` if too many are told already.
    pub(super) fn straggler(&self) -> Option<OwnedSemaphorePermit> {
        self.stragglers.clone().try_acquire_owned().ok()
    }

    /// Waits a moment for what nodes are still being told, each for as long as it usually takes. One that keeps silent
    /// is not waited for.
    pub(super) async fn settle(&self) {
        let begun = Instant::now();
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            let lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let is_busy = |(node, lane): &(&NodeId, &Arc<Lane>)| {
                lane.turn.available_permits() < CALLS_PER_NODE && self.silence(node) < HEDGE_MIN
            };
            let longest = lanes.iter().filter(is_busy).map(|(_, lane)| lane.hedge_after(0)).max();
            let Some(until) = longest.map(|longest| begun + longest.min(MOMENT)) else { return };
            let now = Instant::now();
            if now >= until {
                return tracing::debug!("a node is slow: it will hear from the others what it was being told");
            }
            // Either way it is looked again.
            let _ = timeout_at(until.min(now + LOOK), ended).await;
        }
    }

    /// Tells a node something without waiting for its answer; nothing happens when too much is being told already.
    pub(super) fn report(self: &Arc<Self>, node: NodeId, request: request::Kind, deadline: Duration) {
        let Ok(turn) = self.reports.clone().try_acquire_owned() else { return };
        let calls = self.clone();
        tokio::spawn(async move {
            let _turn = turn;
            if let Err(error) = calls.call(node, request, Bytes::new(), deadline).await {
                tracing::debug!(node = %node.short(), %error, "a report was not heard");
            }
        });
    }
}
