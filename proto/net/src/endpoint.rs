//! The endpoint: the transport's public handle. It starts the tasks that accept, serve and clean up.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::key::{PublicKey, SecretKey};
use potluck_proto::peer::{Directions, Peer};
use potluck_proto::wire;
use tokio::time::{Instant, sleep};

use super::calls::{call, serve};
use super::connection::pool::Next;
use super::connection::quic::Quic;
use super::connection::{accept, close_code, dial};
use super::detour::between;
use super::detour::switch::Switch;
use super::limits::LIVE_SET_INTERVAL;
use super::line::throttle::Throttle;
use super::line::{congestion, socket};
use super::shared::{Shared, State};
use super::{BindError, CallError, Gate, Limits, Service, Stats, Witness};

/// One QUIC endpoint on one UDP socket. Clones share it. Dropping the last clone closes it without waiting.
#[derive(Clone)]
pub struct Endpoint {
    shared: Arc<Shared>,
    address: SocketAddr,
    server: quinn::ServerConfig,
    _last: Arc<Last>,
}

impl Endpoint {
    /// An endpoint on a real UDP socket, in the current tokio runtime. Port 0 takes any free port. An IPv6 wildcard
    /// address takes IPv4 too.
    pub fn bind(
        address: SocketAddr,
        identity: &SecretKey,
        gate: Arc<dyn Gate>,
        limits: Limits,
    ) -> Result<Endpoint, BindError> {
        let failed = |source| BindError::Socket { address, source };
        in_runtime()?;
        let runtime: Arc<dyn quinn::Runtime> = Arc::new(quinn::TokioRuntime);
        let socket = socket::open(address, &*runtime).map_err(failed)?;
        let endpoint = Self::with_socket(socket, runtime, None, identity, gate, limits)?;
        endpoint.knock_with(move |to, packet| socket::send_aside(address, to, packet));
        Ok(endpoint)
    }

    /// An endpoint on any socket and runtime, for simulations. Its tasks still run on tokio. A seed makes its random
    /// choices repeatable.
    pub fn with_socket(
        socket: Arc<dyn quinn::AsyncUdpSocket>,
        runtime: Arc<dyn quinn::Runtime>,
        rng_seed: Option<[u8; 32]>,
        identity: &SecretKey,
        gate: Arc<dyn Gate>,
        limits: Limits,
    ) -> Result<Endpoint, BindError> {
        in_runtime()?;
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        let failed = |source| BindError::Socket { address: unspecified, source };
        let address = socket.local_addr().map_err(failed)?;
        let (switch, socket) = Switch::new(socket, address, limits.relay);
        let socket = match limits.upload {
            Some(rate) => Arc::new(Throttle::new(socket, rate)),
            None => socket,
        };
        let Quic { endpoint, client, server } = Quic::new(identity, &limits, rng_seed)?;
        let mut quinn = quinn::Endpoint::new_with_abstract_socket(endpoint, None, socket, runtime)
            .map_err(|source| BindError::Socket { address, source })?;
        quinn.set_default_client_config(client);

        let seed = rng_seed.unwrap_or_else(rand::random);
        let shared = Arc::new(Shared::new(quinn, switch, identity.public(), gate, limits, seed, serve::start));
        tokio::spawn(accept::run(shared.clone()));
        tokio::spawn(tend(shared.clone()));
        Ok(Self { _last: Arc::new(Last(shared.clone())), shared, address, server })
    }

    /// Lets an endpoint on a custom socket send from a second port. Only the first call has an effect.
    pub fn knock_with(&self, send: impl Fn(SocketAddr, &[u8]) + Send + Sync + 'static) {
        let _ = self.shared.side_door.set(Arc::new(send));
    }

    /// Sets the source of [`Directions`] to peers. The guide is called before each dial. It must be quick and must not
    /// hold this endpoint. Only the first call has an effect.
    pub fn guide(&self, guide: impl Fn(PublicKey) -> Directions + Send + Sync + 'static) {
        let _ = self.shared.guide.set(Box::new(guide));
    }

    /// Asks a member to test whether this process is publicly reachable at one of these external ports.
    pub fn witness<'a>(&'a self, peer: &'a Peer, ports: &'a [u16]) -> BoxFuture<'a, Result<Witness, CallError>> {
        Box::pin(between::witness(&self.shared, peer, ports))
    }

    /// Keeps an idle connection to a peer open for a while longer, or starts to make one.
    pub fn hold(&self, peer: &Peer) {
        let link = self.shared.pool().used(peer.key);
        link.map_or_else(|| self.approach(peer), |link| link.touch());
    }

    /// Where the packets to `key` go, if there is a connection without a relay.
    #[must_use]
    pub fn direct_address(&self, key: PublicKey) -> Option<SocketAddr> {
        let link = self.shared.pool().direct(key);
        link.map(|link| link.hop().address)
    }

    /// Whether calls to `key` go through a relay, at another member's cost.
    #[must_use]
    pub fn is_relayed(&self, key: PublicKey) -> bool {
        self.shared.pool().used(key).is_some_and(|link| link.caller.is_relayed())
    }

    /// The round trip to `key` without queues; `None` without a connection.
    #[must_use]
    pub fn round_trip(&self, key: PublicKey) -> Option<Duration> {
        let link = self.shared.pool().used(key)?;
        Some(congestion::quickest(&link.connection))
    }

    /// Whether `key` is known to be reached without the home's line.
    #[must_use]
    pub fn is_in_house(&self, key: PublicKey) -> bool {
        /// No line to a provider and back is as quick.
        const IN_HOUSE: Duration = Duration::from_millis(3);
        let is_quick = || self.round_trip(key).is_some_and(|time| time < IN_HOUSE);
        self.direct_address(key).is_some_and(|at| at.ip().is_loopback() || is_quick())
    }

    /// The socket's address.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// The key that this endpoint proves.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        self.shared.key
    }

    /// Begins to accept connections and to answer requests, also those that come over connections that this side made.
    /// Only the first call has an effect. An endpoint that does not serve answers requests with NOT_ADMITTED.
    pub fn serve(&self, service: Arc<dyn Service>) {
        if self.shared.service.set(service).is_ok() {
            self.shared.quinn.set_server_config(Some(self.server.clone()));
        }
    }

    /// Sends `request` to `peer` and waits at most `deadline` for the reply, including the time to connect. The payload
    /// is not copied. Dropping the future cancels the call, but the peer may still serve it.
    ///
    /// If a pooled connection turns out to be dead, the request is retried over another, so it must be idempotent.
    pub fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: wire::request::Kind,
        payload: Vec<Bytes>,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<(wire::reply::Kind, Bytes), CallError>> {
        Box::pin(async move {
            self.shared.stats.lock().calls += 1;
            let result = call::call(&self.shared, peer, request, payload, deadline).await;
            result.inspect_err(|_| self.shared.stats.lock().call_errors += 1)
        })
    }

    /// Starts dialling a peer that will be called soon, unless it is connected or in back-off.
    pub fn approach(&self, peer: &Peer) {
        if self.shared.stopped().is_some() {
            return;
        }
        let next = self.shared.pool().next(peer, Instant::now());
        if let Next::Dial(_) = next {
            dial::start(&self.shared, peer.clone());
        }
    }

    /// Connects to any peer at `address` and returns its key for later calls. Only the gate checks the peer, so use
    /// this only with gates that require a certificate.
    pub fn meet(&self, address: SocketAddr) -> BoxFuture<'_, Result<PublicKey, CallError>> {
        Box::pin(async move {
            match self.shared.stopped() {
                Some(error) => Err(error),
                None => Ok(dial::meet(&self.shared, address).await?.caller.key),
            }
        })
    }

    /// Sends a datagram of at most [`super::DATAGRAM_LIMIT`] bytes, best effort, and connects first if necessary. A
    /// datagram that cannot be sent is dropped and counted.
    pub fn send_datagram(&self, peer: &Peer, data: Bytes) {
        let shared = &self.shared;
        let dropped = || shared.stats.lock().datagrams_dropped += 1;
        if shared.stopped().is_some() {
            return dropped();
        }
        let next = shared.pool().next(peer, Instant::now());
        match next {
            Next::Use(link) => return send(shared, &link, data),
            Next::Fail(_) => return dropped(),
            Next::Wait(_) => {}
            Next::Dial(_) => dial::start(shared, peer.clone()),
        }
        let Ok(place) = shared.waiting.clone().try_acquire_owned() else { return dropped() };
        let endpoint = self.shared.clone();
        let peer = peer.clone();
        tokio::spawn(async move {
            send_when_connected(&endpoint, &peer, data).await;
            drop(place);
        });
    }

    /// Like [`Endpoint::send_datagram`], but waits until the datagram is sent or dropped, which may take as long as a
    /// dial. Use it just before closing the endpoint.
    pub async fn send_last_datagram(&self, peer: &Peer, data: Bytes) {
        if self.shared.stopped().is_some() {
            self.shared.stats.lock().datagrams_dropped += 1;
            return;
        }
        send_when_connected(&self.shared, peer, data).await;
    }

    /// A snapshot of the counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let own = *self.shared.stats.lock();
        let connections = self.shared.pool().open().count() as u64;
        let relay = self.shared.switch.relay.lock();
        Stats { connections, relayed_bytes: relay.bytes, relay_drops: relay.drops, ..own }
    }

    /// Packet bytes sent and received on the open connections. It shows whether transfers make progress.
    #[must_use]
    pub fn traffic(&self) -> u64 {
        self.shared.pool().open().map(|link| link.traffic()).sum()
    }

    /// Packet bytes sent on the open connections, minus those lost. It shows how much the line carries.
    #[must_use]
    pub fn delivered(&self) -> u64 {
        self.shared.pool().open().map(|link| link.delivered()).sum()
    }

    /// Packet bytes received from `key` on its present connection. It shows how a long answer gets on.
    #[must_use]
    pub fn received_from(&self, key: PublicKey) -> u64 {
        let link = self.shared.pool().used(key);
        link.map_or(0, |link| link.connection.stats().udp_rx.bytes)
    }

    /// Whether there is a connection to `key`.
    #[must_use]
    pub fn is_connected(&self, key: PublicKey) -> bool {
        self.shared.pool().used(key).is_some()
    }

    /// How long `key` has left a dial or call unanswered, beyond normal round trips; zero if it seems healthy. A lost
    /// packet causes a few hundred milliseconds of silence.
    #[must_use]
    pub fn silence(&self, key: PublicKey) -> Duration {
        self.shared.pool().silence(key, Instant::now())
    }

    /// The current packet size on the connection to `key`, in bytes; `None` without a connection.
    #[must_use]
    pub fn mtu(&self, key: PublicKey) -> Option<u16> {
        let link = self.shared.pool().used(key)?;
        Some(link.connection.stats().path.current_mtu)
    }

    /// Closes the connections to `key`, which interrupts their calls, and clears its back-off. The next call dials
    /// again and sends a new Hello.
    pub fn forget(&self, key: PublicKey) {
        let links = self.shared.pool().forget(key);
        for link in links {
            link.connection.close(close_code::UNUSED, b"new Hello");
        }
    }

    /// Resolves when the endpoint has failed: its socket broke, and nothing will be sent or received any more. Never
    /// resolves on an endpoint that was closed.
    pub async fn failed(&self) {
        let mut state = self.shared.state.subscribe();
        if state.wait_for(|state| *state == State::Failed).await.is_err() {
            std::future::pending().await
        }
    }

    /// Whether it is closing or closed, or has failed: it takes no calls any more.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn is_stopping(&self) -> bool {
        self.shared.stopped().is_some()
    }

    /// Stops gracefully. It refuses new calls, answers new requests with STOPPING, and cancels calls that are still
    /// dialling. Running calls get `deadline` to finish. Then it closes all connections and releases the socket.
    pub async fn close(&self, deadline: Duration) {
        self.shared.state.send_if_modified(|state| {
            let open = *state == State::Open;
            if open {
                *state = State::Stopping;
            }
            open
        });
        self.shared.settled(deadline).await;
        self.end();
        self.shared.shut(close_code::STOPPING, b"stopping").await;
    }

    /// Releases the socket at once and sends nothing more, as if the machine lost power. Peers notice only the silence.
    pub fn abort(&self) {
        self.end();
        self.shared.release_socket();
        self.shared.quinn.close(close_code::STOPPING, b"");
    }

    fn end(&self) {
        self.shared.state.send_if_modified(|state| {
            let running = !matches!(state, State::Closed | State::Failed);
            if running {
                *state = State::Closed;
            }
            running
        });
    }
}

/// Sends the relay's queued packets and live sets periodically, until the endpoint ends.
async fn tend(shared: Arc<Shared>) {
    let mut state = shared.state.subscribe();
    loop {
        tokio::select! {
            biased;
            _ = state.wait_for(|state| matches!(state, State::Closed | State::Failed)) => return,
            () = sleep(LIVE_SET_INTERVAL) => {}
            () = shared.switch.pump() => {}
        }
        let now = Instant::now();
        shared.live_set(now);
        let relayed = shared.pool().to_improve(now);
        for key in relayed {
            tokio::spawn(dial::improve(shared.clone(), key));
        }
    }
}

async fn send_when_connected(shared: &Arc<Shared>, peer: &Peer, data: Bytes) {
    let end = Instant::now() + shared.limits.dial_timeout;
    match dial::connect(shared, peer, end).await {
        Ok((link, _)) => send(shared, &link, data),
        Err(_) => shared.stats.lock().datagrams_dropped += 1,
    }
}

fn send(shared: &Shared, link: &super::connection::link::Link, data: Bytes) {
    link.touch();
    link.stamp();
    match link.connection.send_datagram(data) {
        Ok(()) => shared.stats.lock().datagrams_out += 1,
        Err(_) => shared.stats.lock().datagrams_dropped += 1,
    }
}

fn in_runtime() -> Result<(), BindError> {
    tokio::runtime::Handle::try_current().map(drop).map_err(|_| BindError::NoRuntime)
}

/// Closes the endpoint when the last handle is dropped. Its tasks would otherwise keep it alive.
struct Last(Arc<Shared>);

impl Drop for Last {
    fn drop(&mut self) {
        self.0.state.send_replace(State::Closed);
        self.0.quinn.close(close_code::STOPPING, b"dropped");
    }
}
