//! Connects to a peer. All routes to it are raced with staggered starts, as in Happy Eyeballs (RFC 8305): its
//! addresses, its host names, hole punching and a relay. The first connection that passes the *Hello*, in which both
//! sides check each other's certificates, wins and becomes a *link* in the connection pool.
//!
//! A *dial* is the whole race, shared by all callers that wait for that peer. An *attempt* is one connection to one
//! address. A peer's `RouteHints` name its host names and rendezvous nodes, and say whether it is behind NAT.
//!
//! The calls nest in this order: `connect` waits for a dial, `spawn_dial` runs it in a task, `race_all_routes` races
//! the host names against `race_addresses`, and every route ends in `attempt`.

mod traversal;

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use potluck_proto::id::ID_LEN;
use potluck_proto::key::PublicKey;
use potluck_proto::member::peer::{Peer, RouteHints};
use quinn::{ConnectError, ConnectionError};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::hello;
use crate::context::{EndpointContext, Lifecycle};
use crate::limits::{ATTEMPT_STAGGER, MAX_ADDRESSES};
use crate::link::pool::PoolDecision;
use crate::link::{AdmittedConnection, Link};
use crate::quic::{close_code, tls};
use crate::{CallError, Gate};

/// Placeholder in errors for a peer whose key is unknown.
const UNKNOWN_KEY: PublicKey = PublicKey([0; ID_LEN]);

/// Whether a dial may fall back to a relay.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relaying {
    Allowed,
    Forbidden,
}

type AttemptResult = Result<AdmittedConnection, CallError>;

/// The result of `connect`.
pub(crate) struct Connected {
    pub(crate) link: Arc<Link>,
    /// Whether the link was in the pool already. Such a link may have died unnoticed.
    pub(crate) was_pooled: bool,
}

/// Returns the pool's link to `peer`. Without one, it joins the running dial or starts one, and waits until `deadline`.
pub(crate) async fn connect(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    deadline: Instant,
) -> Result<Connected, CallError> {
    let decision = context.pool().decide(peer, Instant::now());
    let mut result_receiver = match decision {
        PoolDecision::Use(link) => return Ok(Connected { link, was_pooled: true }),
        PoolDecision::Fail(error) => return Err(error),
        PoolDecision::Wait(result_receiver) => {
            // The caller may know a newer address than the running dial does.
            let has_new_address = context.pool().take_address_change(peer);
            if has_new_address {
                tokio::spawn(dial_new_addresses(context.clone(), peer.clone()));
            }
            result_receiver
        }
        PoolDecision::Dial(result_receiver) => {
            start_in_background(context, peer.clone());
            result_receiver
        }
    };
    let mut state = context.state.subscribe();
    // Drop the guard at once: reading the state again while holding it would deadlock with a writer.
    let closing = async { drop(state.wait_for(|state| *state != Lifecycle::Open).await) };
    let wait_outcome = tokio::select! {
        biased;
        wait_outcome = timeout_at(deadline, result_receiver.wait_for(Option::is_some)) => wait_outcome,
        // A closing endpoint does not wait for dials.
        () = closing => {
            return Err(context.stop_error().unwrap_or(CallError::Stopped("it is closing")));
        }
    };
    let dial_result = match wait_outcome {
        Ok(Ok(dial_result)) => dial_result.clone(),
        Ok(Err(_sender_dropped)) => None,
        Err(_timed_out) => {
            let reason = "not connected before the deadline".into();
            return Err(CallError::Unreachable { peer: peer.key, reason });
        }
    };
    let link = dial_result.unwrap_or_else(|| Err(dial_interrupted()))?;
    Ok(Connected { link, was_pooled: false })
}

fn dial_interrupted() -> CallError {
    CallError::Stopped("its dial was interrupted")
}

/// Dials in the background and reports the result to the pool.
pub(crate) fn start_in_background(context: &Arc<EndpointContext>, peer: Peer) {
    let hints = context.route_hints(peer.key);
    spawn_dial(context.clone(), peer, hints);
}

/// Starts dialling a rendezvous node if needed. That dial uses only other rendezvous nodes that are already connected,
/// so that dials cannot recurse forever.
fn preconnect_rendezvous_node(context: &Arc<EndpointContext>, peer: &Peer) {
    let decision = context.pool().decide(peer, Instant::now());
    if matches!(decision, PoolDecision::Dial(_)) {
        let mut hints = context.route_hints(peer.key);
        hints.rendezvous_nodes.retain(|node| context.pool().direct_link(node.key).is_some());
        spawn_dial(context.clone(), peer.clone(), hints);
    }
}

fn spawn_dial(context: Arc<EndpointContext>, peer: Peer, hints: RouteHints) {
    if hints.is_behind_nat && hints.is_up {
        // Such a dial takes longer, which the pool must not take for a sign that the peer is offline.
        context.pool().mark_dial_needs_rendezvous(peer.key);
    }
    tokio::spawn(async move {
        let mut reporter = DialReporter { context: &context, peer: &peer, result: None };
        let result = race_all_routes(&context, &peer, &hints, Relaying::Allowed).await;
        reporter.result = Some(result);
    });
}

/// Tries a peer's new addresses while a dial to its old ones is still running. On success, the callers that wait for
/// that dial get the new link.
async fn dial_new_addresses(context: Arc<EndpointContext>, peer: Peer) {
    let result = race_all_routes(&context, &peer, &RouteHints::default(), Relaying::Forbidden).await;
    tracing::debug!(peer = ?peer.key, found = result.is_ok(), "tried a peer's new addresses");
}

/// Tries a direct connection to a relayed peer. New calls use it; running calls finish over the relay.
pub(crate) async fn try_direct(context: Arc<EndpointContext>, key: PublicKey) {
    let hints = context.route_hints(key);
    let peer = Peer { key, addresses: hints.addresses.clone() };
    let result = race_all_routes(&context, &peer, &hints, Relaying::Forbidden).await;
    tracing::debug!(peer = ?key, direct = result.is_ok(), "tried a direct connection");
}

/// Races the peer's host names against all other routes, and adds the winning connection to the pool. Host names race
/// separately, because their timeout starts only after the DNS lookup.
async fn race_all_routes(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    hints: &RouteHints,
    relaying: Relaying,
) -> Result<Arc<Link>, CallError> {
    let permits = if hints.is_behind_nat { &context.nat_dial_permits } else { &context.dial_permits };
    context
        .dial_with_permits(peer.key, permits, async {
            let mut routes: FuturesUnordered<_> = traversal::by_host_names(context, peer.key, hints).collect();
            routes.push(race_addresses(context, peer, hints, relaying).boxed());
            let mut failures = Vec::new();
            while let Some(result) = routes.next().await {
                match result {
                    Ok(connection) => return Ok(connection),
                    // A refusal can only come from the peer itself, so it is as final as a success.
                    Err(error) if error.has_refusal_code() => return Err(error),
                    Err(error) => failures.push(error),
                }
            }
            Err(failures.into_iter().max_by_key(informativeness).unwrap_or_else(dial_interrupted))
        })
        .await
}

/// Races the peer's numeric addresses and the routes through other nodes, within the dial timeout.
async fn race_addresses(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    hints: &RouteHints,
    relaying: Relaying,
) -> AttemptResult {
    let addresses = distinct_addresses(peer);
    let mut attempts = FuturesUnordered::new();
    for (&address, index) in addresses.iter().zip(0u32..) {
        let staggered_attempt = async move {
            sleep(ATTEMPT_STAGGER * index).await;
            attempt(context, Some(peer.key), address).await
        };
        attempts.push(staggered_attempt.boxed());
    }
    attempts.extend(traversal::through_rendezvous_nodes(context, peer.key, hints, relaying));

    // Also try through the *neighbours*, the nodes to which this endpoint has links already. They cannot help with a
    // peer on this machine.
    let is_remote = peer.key != context.key && hints.addresses.iter().any(|address| !address.ip().is_loopback());
    let neighbour_attempt = traversal::through_neighbours(context, peer.key, hints, relaying);
    let mut best_error = None;
    let winner = async {
        tokio::select! {
            biased;
            winner = first_success(&mut attempts, peer.key, &mut best_error) => winner,
            Ok(connection) = neighbour_attempt, if is_remote => Some(connection),
        }
    };

    let dial_timeout = context.limits.dial_timeout;
    let unreachable = |reason: String| CallError::Unreachable { peer: peer.key, reason };
    match timeout(dial_timeout, winner).await {
        Ok(Some(connection)) => Ok(connection),
        Ok(None) => Err(best_error.unwrap_or_else(|| unreachable("it has no address".into()))),
        Err(_timed_out) => Err(match best_error {
            // An error from a peer that answered says more than the timeout. For a peer behind NAT, any error says
            // more, because its direct addresses always time out.
            Some(error) if informativeness(&error) > 0 || hints.is_behind_nat => error,
            _ => unreachable(format!("no answer from {addresses:?} within {dial_timeout:?}")),
        }),
    }
}

/// Returns the peer's first `MAX_ADDRESSES` addresses, without duplicates.
fn distinct_addresses(peer: &Peer) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for address in &peer.addresses {
        if !addresses.contains(address) && addresses.len() < MAX_ADDRESSES {
            addresses.push(*address);
        }
    }
    addresses
}

/// Returns the connection of the first attempt that succeeds; `None` if all fail. The most informative error so far is
/// kept in `best_error`, where it survives if a timeout cancels this function.
async fn first_success(
    attempts: &mut FuturesUnordered<BoxFuture<'_, AttemptResult>>,
    peer_key: PublicKey,
    best_error: &mut Option<CallError>,
) -> Option<AdmittedConnection> {
    while let Some(result) = attempts.next().await {
        let error = match result {
            Ok(connection) => return Some(connection),
            Err(error) => error,
        };
        tracing::debug!(peer = ?peer_key, %error, "cannot connect");
        if best_error.as_ref().is_none_or(|best| informativeness(best) < informativeness(&error)) {
            *best_error = Some(error);
        }
    }
    None
}

/// Connects to whichever peer answers at `address`, if its certificate is accepted.
pub(crate) async fn connect_to_address(
    context: &Arc<EndpointContext>,
    address: SocketAddr,
) -> Result<Arc<Link>, CallError> {
    let timed_attempt = async {
        timeout(context.limits.dial_timeout, attempt(context, None, address)).await.unwrap_or_else(|_| {
            let reason = format!("no answer from {address} within {:?}", context.limits.dial_timeout);
            Err(CallError::Unreachable { peer: UNKNOWN_KEY, reason })
        })
    };
    context.dial_with_permits(UNKNOWN_KEY, &context.dial_permits, timed_attempt).await
}

/// Ranks errors by how informative they are: a refusal, a wrong key, a bad reply, then silence.
fn informativeness(error: &CallError) -> u8 {
    match error {
        CallError::Refused(_) | CallError::Unaccepted(_) => 3,
        CallError::WrongPeer { .. } => 2,
        CallError::BadReply(_) => 1,
        _ => 0,
    }
}

/// Connects to `address`. The peer must prove the `expected` key, if one is given.
async fn attempt(context: &EndpointContext, expected: Option<PublicKey>, address: SocketAddr) -> AttemptResult {
    let peer = expected.unwrap_or(UNKNOWN_KEY);
    let unreachable = |reason: String| CallError::Unreachable { peer, reason };
    let name = expected.map_or_else(|| tls::ANY_KEY_NAME.into(), tls::server_name);
    let connecting = context.quinn.connect(address, &name).map_err(|error| match error {
        ConnectError::EndpointStopping => CallError::Stopped("its socket has failed"),
        error => unreachable(error.to_string()),
    })?;
    let connection = connecting.await.map_err(|error| {
        if tls::is_wrong_key(&error) {
            return CallError::WrongPeer { expected: peer };
        }
        unreachable(match error {
            ConnectionError::TimedOut => format!("no answer from {address}"),
            error => format!("{address}: {error}"),
        })
    })?;
    // The handshake has checked the key already. Check it again before trusting the peer with data.
    let key = tls::peer_key(&connection).filter(|key| expected.is_none_or(|expected| expected == *key));
    let Some(key) = key else {
        connection.close(close_code::REFUSED, b"wrong key");
        return Err(CallError::WrongPeer { expected: peer });
    };
    let gate: &dyn Gate = &*context.gate;
    match hello::send_hello(&connection, gate, key).await {
        Err(CallError::Closed(reason)) => Err(unreachable(reason)),
        result => result,
    }
}

/// Reports a dial's result to the pool when dropped, so that waiting callers are woken even after a panic.
struct DialReporter<'a> {
    context: &'a EndpointContext,
    peer: &'a Peer,
    result: Option<Result<Arc<Link>, CallError>>,
}

impl Drop for DialReporter<'_> {
    fn drop(&mut self) {
        let DialReporter { context, peer, .. } = self;
        let result = self.result.take().unwrap_or_else(|| Err(dial_interrupted()));
        if result.is_err() {
            context.stats.lock().dial_failures += 1;
        }
        let backoff = |failure_count| context.backoff(failure_count);
        context.pool().finish_dial(peer.key, peer.addresses.clone(), result, Instant::now(), backoff);
    }
}
