//! `EndpointContext`: the state that all tasks of one endpoint share, namely its configuration, connection pool,
//! budgets and lifecycle.
//!
//! A *link* is a connection whose peer the `Gate` has admitted after the first exchange, the Hello. A peer that is
//! admitted without a certificate is a *stranger*.
//!
//! A call is an outgoing RPC, and a request is an incoming one, which occupies a *slot* while it is served. A `Budget`
//! limits slots or bytes for the whole endpoint. One peer may use only a part of each budget, so that it cannot starve
//! the others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use potluck_proto::key::PublicKey;
use potluck_proto::member::peer::RouteHints;
use potluck_proto::sync::Mutex;
use potluck_sys::backoff::{Backoff, with_jitter};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::counters::EndpointStats;
use super::limits::{CLOSE_POLL_INTERVAL, CLOSE_TIMEOUT, MAX_WAITING_DATAGRAMS, STRANGERS_ONE_IN};
use super::{CallError, EndpointLimits, Gate, Service};
use crate::link::budget::{Budget, Shares};
use crate::link::pool::Pool;
use crate::link::{AdmittedConnection, ConnectionPermits, Direction, Link, PeerLimits};
use crate::nat::demux::Demux;
use crate::quic;
use crate::udp::token_bucket::TokenBucket;

/// An endpoint's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    Open,
    /// New calls are refused, and running ones may finish.
    Stopping,
    Closed,
    /// Its socket broke.
    Failed,
}

/// Sends a knock, a small packet outside QUIC, from a port other than the endpoint's own. The receiver's NAT has never
/// seen that port, so the knock arrives only if the receiver is publicly reachable.
pub(crate) type KnockSender = Arc<dyn Fn(SocketAddr, &[u8]) + Send + Sync>;

/// The state that all tasks of one endpoint share.
pub(crate) struct EndpointContext {
    pub(crate) quinn: quinn::Endpoint,
    pub(crate) key: PublicKey,
    /// Decides by a peer's certificate whether to admit it.
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) limits: EndpointLimits,
    /// Handles requests. Incoming connections are refused until it is set.
    pub(crate) service: OnceLock<Arc<dyn Service>>,
    pub(crate) stats: Mutex<EndpointStats>,
    /// Separates knocks and relayed packets from the socket's QUIC packets. Its `routes` are the relayed connections
    /// (circuits) that end here, and its `relay` has those that this endpoint forwards for others.
    pub(crate) demux: Arc<Demux>,
    /// Looks up a peer's host names and rendezvous nodes.
    pub(crate) route_hints_source: OnceLock<Box<dyn Fn(PublicKey) -> RouteHints + Send + Sync>>,
    pub(crate) knock_sender: OnceLock<KnockSender>,
    /// The rate limits on the calls for NAT traversal, keyed by the id of the calling node or vault.
    pub(crate) rendezvous_limits: Mutex<BTreeMap<[u8; 32], TokenBucket>>,
    pub(crate) state: watch::Sender<Lifecycle>,
    /// The number of calls and requests under way.
    running_count: watch::Sender<usize>,
    /// Called with each new link, with no lock held.
    on_link: fn(&Arc<EndpointContext>, &Arc<Link>),
    pool: Mutex<Pool>,
    rng: Mutex<StdRng>,
    /// Limits the requests that are served at once.
    request_slots: Budget,
    /// Strangers have separate slots. They can create any number of keys, and could hold all slots by sending slowly.
    stranger_slots: Budget,
    /// Limits the bytes of requests in memory.
    pub(crate) request_budget: Budget,
    /// Limits the bytes of responses in memory.
    pub(crate) response_budget: Budget,
    /// Limits the outgoing connections.
    connection_permits: Arc<Semaphore>,
    /// Limits the dials at once.
    pub(crate) dial_permits: Semaphore,
    /// Limits dials to peers behind NAT. Each waits for a dial to a rendezvous node, so the two kinds would deadlock if
    /// they shared their permits.
    pub(crate) nat_dial_permits: Semaphore,
    /// Limits the datagrams that wait for a connection.
    pub(crate) waiting_datagram_permits: Arc<Semaphore>,
}

impl EndpointContext {
    pub(crate) fn new(
        quinn: quinn::Endpoint,
        demux: Arc<Demux>,
        key: PublicKey,
        gate: Arc<dyn Gate>,
        limits: EndpointLimits,
        seed: [u8; 32],
        on_link: fn(&Arc<EndpointContext>, &Arc<Link>),
    ) -> Self {
        let semaphore = |permits: usize| Semaphore::new(permits.clamp(1, u32::MAX as usize));
        Self {
            quinn,
            key,
            gate,
            service: OnceLock::new(),
            stats: Mutex::default(),
            demux,
            route_hints_source: OnceLock::new(),
            knock_sender: OnceLock::new(),
            rendezvous_limits: Mutex::default(),
            state: watch::Sender::new(Lifecycle::Open),
            running_count: watch::Sender::new(0),
            on_link,
            pool: Mutex::new(Pool::new(key)),
            rng: Mutex::new(StdRng::from_seed(seed)),
            // `in_thirds` gives each peer a share of one third, and `in_quarters` a share of three quarters.
            request_slots: Budget::in_thirds(limits.requests),
            stranger_slots: Budget::in_thirds(limits.requests / STRANGERS_ONE_IN),
            request_budget: Budget::in_thirds(limits.request_budget),
            response_budget: Budget::in_quarters(limits.response_budget),
            connection_permits: Arc::new(semaphore(limits.connections)),
            dial_permits: semaphore(limits.dials),
            nat_dial_permits: semaphore(limits.dials),
            waiting_datagram_permits: Arc::new(semaphore(MAX_WAITING_DATAGRAMS)),
            limits,
        }
    }

    pub(crate) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock()
    }

    /// Returns the error with which new calls fail; `None` while the endpoint is open.
    pub(crate) fn stop_error(&self) -> Option<CallError> {
        match *self.state.borrow() {
            Lifecycle::Open => None,
            Lifecycle::Stopping => Some(CallError::Stopped("it is closing")),
            Lifecycle::Closed => Some(CallError::Stopped("it is closed")),
            Lifecycle::Failed => Some(CallError::Stopped("its socket has failed")),
        }
    }

    /// Waits for a slot for a request on `link`; `None` if none becomes free in time.
    pub(crate) async fn acquire_request_slot(&self, link: &Link) -> Option<Vec<OwnedSemaphorePermit>> {
        if link.is_stranger() {
            // A stranger can make up any number of keys, so only the total is limited, and not each key's share.
            let no_shares = Shares::new();
            return self.stranger_slots.take(&no_shares, 1).await;
        }
        self.request_slots.take(&link.peer_limits.request_slots, 1).await
    }

    /// Counts a call or request as running until the guard is dropped.
    pub(crate) fn count_as_running(self: &Arc<Self>) -> RunningGuard {
        self.running_count.send_modify(|count| *count += 1);
        RunningGuard(self.clone())
    }

    /// Waits until no call or request is running, for at most `max_wait`.
    pub(crate) async fn wait_until_idle(&self, max_wait: Duration) {
        let mut running_count = self.running_count.subscribe();
        // The endpoint closes next, whether or not this times out.
        let _ = timeout(max_wait, running_count.wait_for(|count| *count == 0)).await;
    }

    /// Turns a connection that passed its Hello into a link, adds it to the pool and passes it to `on_link`.
    pub(crate) fn admit(
        self: &Arc<Self>,
        admitted: AdmittedConnection,
        direction: Direction,
        permits: ConnectionPermits,
    ) -> Arc<Link> {
        let now = Instant::now();
        let peer_limits = PeerLimits {
            request_slots: self.request_slots.shares_of(&admitted.peer),
            request_bytes: self.request_budget.shares_of(&admitted.peer),
            response_bytes: self.response_budget.shares_of(&admitted.peer),
        };
        let link = Arc::new(Link::new(admitted, direction, now, peer_limits, permits));
        // Until the Hello has passed, QUIC's limits on streams and bytes are kept low.
        if link.is_stranger() {
            quic::raise_limits_for_stranger(&link.connection);
        } else {
            quic::raise_limits(&link.connection, self.limits.requests_per_connection);
        }
        // Let the peer measure the path's delay now, before any transfer has built a queue. Its congestion control
        // compares later delays with that one.
        link.send_idle_timestamp();
        self.pool().add(&link);
        (self.on_link)(self, &link);
        link
    }

    /// Returns the further routes to a peer: its host names and rendezvous nodes.
    pub(crate) fn route_hints(&self, key: PublicKey) -> RouteHints {
        self.route_hints_source.get().map(|source| source(key)).unwrap_or_default()
    }

    /// Closes the connections that were relayed by the peer at `relay_address`, which has stopped.
    pub(crate) fn close_relayed_by(&self, relay_address: SocketAddr) {
        let relayed: Vec<Arc<Link>> = self.pool().open_links().filter(|link| link.peer.is_relayed()).cloned().collect();
        for link in relayed {
            let route = self.demux.routes.lock().route_of(link.peer.address);
            if route.is_some_and(|(relay, _)| relay.address == relay_address) {
                link.connection.close(quic::close_code::UNUSED, b"its relay has stopped");
            }
        }
    }

    /// Returns an unpredictable non-zero number, for a knock's token or a circuit.
    pub(crate) fn random_token(&self) -> u64 {
        self.rng.lock().random_range(1..=u64::MAX)
    }

    /// Runs `dial` once a permit from `dial_permits` and one for an outgoing connection are available, and adds the
    /// result to the pool. The first permit is held during the dial, and the second for the life of the link.
    pub(crate) async fn dial_with_permits(
        self: &Arc<Self>,
        peer: PublicKey,
        dial_permits: &Semaphore,
        dial: impl Future<Output = Result<AdmittedConnection, CallError>>,
    ) -> Result<Arc<Link>, CallError> {
        let too_many = |what: &str| CallError::Unreachable { peer, reason: format!("too many {what}") };
        let max_wait = self.limits.dial_timeout;
        let Ok(Ok(_dial_permit)) = timeout(max_wait, dial_permits.acquire()).await else {
            return Err(too_many("dials at once"));
        };
        if self.connection_permits.available_permits() == 0 {
            self.pool().close_unused(Instant::now());
        }
        let Ok(Ok(connection_permit)) = timeout(max_wait, self.connection_permits.clone().acquire_owned()).await else {
            return Err(too_many("connections"));
        };
        let admitted = dial.await?;
        self.stats.lock().dialled += 1;
        Ok(self.admit(admitted, Direction::Outgoing, Box::new(connection_permit)))
    }

    /// Returns how long to wait after this many failed dials in a row.
    pub(crate) fn backoff(&self, failures: u32) -> Duration {
        let jitter = self.rng.lock().random_range(0.0..1.0);
        let (shortest, longest) = self.limits.backoff;
        with_jitter(Backoff::new(shortest, longest).delay_after(failures), jitter)
    }

    /// Removes idle links, expired circuits and rate limits that have refilled.
    pub(crate) fn remove_expired(&self, now: Instant) {
        self.pool().remove_expired(&self.limits, now);
        let max_unused_time = self.limits.idle_timeout + self.limits.dial_timeout;
        self.demux.routes.lock().remove_expired(max_unused_time, now);
        self.demux.relay.lock().remove_expired(
            max_unused_time,
            |circuit_end| self.gate.still_admitted(circuit_end).is_ok(),
            now,
        );
        self.rendezvous_limits.lock().retain(|_, bucket| !bucket.is_full(now));
    }

    /// Closes all connections and releases the socket. A lost close frame is not resent; that peer times out instead.
    /// Waiting for quinn to become idle would take three probe timeouts.
    pub(crate) async fn shut_down(&self, code: quinn::VarInt, reason: &[u8]) {
        let open_links: Vec<Arc<Link>> = self.pool().open_links().cloned().collect();
        let mut closing_links = Vec::new();
        for link in open_links {
            // Read the count first: the close frame may be sent before `close` returns.
            let datagrams_before_close = link.datagrams_sent();
            link.connection.close(code, reason);
            closing_links.push(ClosingLink { link, datagrams_before_close });
        }
        self.quinn.close(code, reason);
        let all_sent = async {
            // quinn has no event for a sent close frame, so poll.
            loop {
                closing_links.retain(ClosingLink::is_close_frame_unsent);
                if closing_links.is_empty() {
                    return;
                }
                sleep(CLOSE_POLL_INTERVAL).await;
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, all_sent).await;
        self.release_socket();
    }

    /// Releases the socket. Later packets are discarded.
    pub(crate) fn release_socket(&self) {
        let Ok(address) = self.quinn.local_addr() else { return };
        // quinn keeps the previous socket until a packet arrives, so only the second rebind drops the real one.
        for _ in 0..2 {
            if let Err(error) = self.quinn.rebind_abstract(Arc::new(crate::udp::null_socket::NullSocket(address))) {
                tracing::debug!(%error, "the socket stays open until its connections have ended");
            }
        }
    }
}

/// A link that `shut_down` has closed.
struct ClosingLink {
    link: Arc<Link>,
    datagrams_before_close: u64,
}

impl ClosingLink {
    /// The first datagram after closing is the close frame. None is due if the link had already ended otherwise.
    fn is_close_frame_unsent(&self) -> bool {
        self.link.was_closed_locally() && self.link.datagrams_sent() == self.datagrams_before_close
    }
}

/// Counts a call or request as running until dropped.
pub(crate) struct RunningGuard(Arc<EndpointContext>);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.running_count.send_modify(|count| *count -= 1);
    }
}
