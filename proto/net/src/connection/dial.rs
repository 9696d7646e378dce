//! Connects to a peer. All routes to it are raced with staggered starts, as in Happy Eyeballs (RFC 8305): its
//! addresses, its host names, hole punching and a relay. The first connection that passes the *Hello*, in which both
//! sides check each other's certificates, wins and becomes a *link* in the connection pool.
//!
//! A *dial* is the whole race, shared by all callers that wait for that peer. An *attempt* is one connection to one
//! address. A *hidden* peer is behind NAT, and is reached through a rendezvous node.

mod traversal;

use std::net::SocketAddr;
use std::sync::Arc;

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

/// Returns a link to `peer`, and whether it already existed. Waits until `end` at most.
pub(crate) async fn connect(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    end: Instant,
) -> Result<(Arc<Link>, bool), CallError> {
    let next = context.pool().decide(peer, Instant::now());
    let mut dial = match next {
        PoolDecision::Use(link) => return Ok((link, true)),
        PoolDecision::Fail(error) => return Err(error),
        PoolDecision::Wait(dial) => {
            if context.pool().take_address_change(peer) {
                tokio::spawn(dial_new_addresses(context.clone(), peer.clone()));
            }
            dial
        }
        PoolDecision::Dial(dial) => {
            start(context, peer.clone());
            dial
        }
    };

    let mut state = context.state.subscribe();
    // Drop the guard at once: reading the state again while holding it would deadlock with a writer.
    let closing = async { drop(state.wait_for(|state| *state != Lifecycle::Open).await) };
    let dialled = tokio::select! {
        biased;
        dialled = timeout_at(end, dial.wait_for(Option::is_some)) => dialled,
        // A closing endpoint does not wait for dials.
        () = closing => {
            return Err(context.stopped().unwrap_or(CallError::Stopped("it is closing")));
        }
    };
    let result = match dialled {
        Ok(Ok(result)) => result.clone(),
        Ok(Err(_)) => None,
        Err(_) => {
            let reason = "not connected before the deadline".into();
            return Err(CallError::Unreachable { peer: peer.key, reason });
        }
    };
    Ok((result.unwrap_or(Err(CallError::Stopped("its dial was interrupted")))?, false))
}

/// Dials in the background and reports the result to the pool.
pub(crate) fn start(context: &Arc<EndpointContext>, peer: Peer) {
    let directions = context.directions(peer.key);
    start_with(context.clone(), peer, directions);
}

/// Starts dialling a rendezvous node if needed. That dial uses only other rendezvous nodes that are already connected,
/// so that dials cannot recurse forever.
fn preconnect_rendezvous_node(context: &Arc<EndpointContext>, peer: &Peer) {
    let next = context.pool().decide(peer, Instant::now());
    if matches!(next, PoolDecision::Dial(_)) {
        let mut directions = context.directions(peer.key);
        directions.rendezvous_nodes.retain(|node| context.pool().direct_link(node.key).is_some());
        start_with(context.clone(), peer.clone(), directions);
    }
}

fn start_with(context: Arc<EndpointContext>, peer: Peer, directions: RouteHints) {
    if directions.is_behind_nat && directions.is_up {
        context.pool().expect_rendezvous(peer.key);
    }
    tokio::spawn(async move {
        let mut reporter = DialReporter { context: &context, peer: &peer, result: None };
        let result = dial(&context, &peer, &directions, Relaying::Allowed).await;
        reporter.result = Some(result);
    });
}

/// Tries a peer's new addresses while a dial to its old ones is still running. On success, the callers that wait for
/// that dial get the new link.
async fn dial_new_addresses(context: Arc<EndpointContext>, peer: Peer) {
    let dialled = dial(&context, &peer, &RouteHints::default(), Relaying::Forbidden).await;
    tracing::debug!(peer = ?peer.key, found = dialled.is_ok(), "tried a peer's new addresses");
}

/// Tries a direct connection to a relayed peer. New calls use it; running calls finish over the relay.
pub(crate) async fn try_direct(context: Arc<EndpointContext>, key: PublicKey) {
    let directions = context.directions(key);
    let peer = Peer { key, addresses: directions.addresses.clone() };
    let dialled = dial(&context, &peer, &directions, Relaying::Forbidden).await;
    tracing::debug!(peer = ?key, direct = dialled.is_ok(), "tried a direct connection");
}

/// Races the peer's host names against all other routes, and adds the winning connection to the pool.
async fn dial(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    directions: &RouteHints,
    relaying: Relaying,
) -> Result<Arc<Link>, CallError> {
    let permits = if directions.is_behind_nat { &context.rendezvous_dials } else { &context.dials };
    context
        .dial_with_permits(peer.key, permits, async {
            let mut routes: FuturesUnordered<_> = traversal::by_names(context, peer.key, directions).collect();
            routes.push(race(context, peer, directions, relaying).boxed());
            let mut failures = Vec::new();
            while let Some(result) = routes.next().await {
                match result {
                    Err(error) if error.code().is_none() => failures.push(error),
                    // A refusal can only come from the peer itself, so it is as final as a success.
                    outcome => return outcome,
                }
            }
            Err(failures
                .into_iter()
                .max_by_key(informativeness)
                .unwrap_or(CallError::Stopped("its dial was interrupted")))
        })
        .await
}

/// Races the peer's numeric addresses and the routes through other nodes, within the dial timeout.
async fn race(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    directions: &RouteHints,
    relaying: Relaying,
) -> AttemptResult {
    let unreachable = |reason: String| CallError::Unreachable { peer: peer.key, reason };
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for address in &peer.addresses {
        if !addresses.contains(address) && addresses.len() < MAX_ADDRESSES {
            addresses.push(*address);
        }
    }
    let mut attempts: FuturesUnordered<_> = addresses
        .iter()
        .zip(0u32..)
        .map(|(&address, number)| async move {
            sleep(ATTEMPT_STAGGER * number).await;
            attempt(context, Some(peer.key), address).await
        })
        .map(FutureExt::boxed)
        .chain(traversal::through_rendezvous_nodes(context, peer.key, directions, relaying))
        .collect();

    let mut best_error: Option<CallError> = None;
    let first_success = async {
        while let Some(result) = attempts.next().await {
            match result {
                Ok(established) => return Some(established),
                Err(error) => {
                    tracing::debug!(peer = ?peer.key, %error, "cannot connect");
                    if best_error
                        .as_ref()
                        .is_none_or(|best_error| informativeness(best_error) < informativeness(&error))
                    {
                        best_error = Some(error);
                    }
                }
            }
        }
        None
    };
    // Ask other connected nodes for help too, unless the peer is on this machine.
    let is_remote = peer.key != context.key && directions.addresses.iter().any(|at| !at.ip().is_loopback());
    let neighbours = traversal::through_neighbours(context, peer.key, directions, relaying);
    let first_success = async {
        tokio::select! {
            biased;
            established = first_success => established,
            Ok(established) = neighbours, if is_remote => Some(established),
        }
    };

    match timeout(context.limits.dial_timeout, first_success).await {
        Ok(Some(established)) => Ok(established),
        Ok(None) => Err(best_error.unwrap_or_else(|| unreachable("it has no address".into()))),
        // An actual answer says more than a timeout. A hidden peer's own addresses always time out.
        Err(_) => {
            Err(best_error.filter(|error| informativeness(error) > 0 || directions.is_behind_nat).unwrap_or_else(
                || unreachable(format!("no answer from {addresses:?} within {:?}", context.limits.dial_timeout)),
            ))
        }
    }
}

/// Connects to whichever peer answers at `address`, if its certificate is accepted.
pub(crate) async fn connect_to_address(
    context: &Arc<EndpointContext>,
    address: SocketAddr,
) -> Result<Arc<Link>, CallError> {
    let met = async {
        timeout(context.limits.dial_timeout, attempt(context, None, address)).await.unwrap_or_else(|_| {
            let reason = format!("no answer from {address} within {:?}", context.limits.dial_timeout);
            Err(CallError::Unreachable { peer: UNKNOWN_KEY, reason })
        })
    };
    context.dial_with_permits(UNKNOWN_KEY, &context.dials, met).await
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
        greeted => greeted,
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
        let result = self.result.take().unwrap_or(Err(CallError::Stopped("its dial was interrupted")));
        if result.is_err() {
            context.stats.lock().dial_failures += 1;
        }
        let wait = |failures| context.backoff(failures);
        context.pool().finish_dial(peer.key, peer.addresses.clone(), result, Instant::now(), wait);
    }
}
