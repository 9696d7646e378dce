//! Connects to a peer: races its addresses and detours with staggered starts, and keeps the first connection that
//! passes the Hello.

mod detour;

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use potluck_proto::id::ID_LEN;
use potluck_proto::key::PublicKey;
use potluck_proto::peer::{Directions, Peer};
use quinn::{ConnectError, ConnectionError};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::link::{Greeted, Link};
use super::pool::Next;
use super::{close_code, hello, tls};
use crate::limits::{ADDRESSES, STAGGER};
use crate::shared::{Shared, State};
use crate::{CallError, Gate};

/// Placeholder in errors for a peer whose key is unknown.
const NOBODY: PublicKey = PublicKey([0; ID_LEN]);

type Made = Result<Greeted, CallError>;

/// Returns a link to `peer`, and whether it already existed.
pub(crate) async fn connect(shared: &Arc<Shared>, peer: &Peer, end: Instant) -> Result<(Arc<Link>, bool), CallError> {
    let next = shared.pool().next(peer, Instant::now());
    let mut dial = match next {
        Next::Use(link) => return Ok((link, true)),
        Next::Fail(error) => return Err(error),
        Next::Wait(dial) => {
            if shared.pool().take_move(peer) {
                tokio::spawn(follow(shared.clone(), peer.clone()));
            }
            dial
        }
        Next::Dial(dial) => {
            start(shared, peer.clone());
            dial
        }
    };
    let mut state = shared.state.subscribe();
    // Drop the guard at once: reading the state again while holding it would deadlock with a writer.
    let closing = async { drop(state.wait_for(|state| *state != State::Open).await) };
    let dialled = tokio::select! {
        biased;
        dialled = timeout_at(end, dial.wait_for(Option::is_some)) => dialled,
        // A closing endpoint does not wait for dials.
        () = closing => {
            return Err(shared.stopped().unwrap_or(CallError::Stopped("it is closing")));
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
pub(crate) fn start(shared: &Arc<Shared>, peer: Peer) {
    let directions = shared.directions(peer.key);
    start_with(shared.clone(), peer, directions);
}

/// Dials a rendezvous node if needed. That dial uses only rendezvous nodes that are already connected, which ends the
/// recursion.
fn approach_rendezvous_node(shared: &Arc<Shared>, peer: &Peer) {
    let next = shared.pool().next(peer, Instant::now());
    if matches!(next, Next::Dial(_)) {
        let mut directions = shared.directions(peer.key);
        directions.rendezvous_nodes.retain(|between| shared.pool().direct(between.key).is_some());
        start_with(shared.clone(), peer.clone(), directions);
    }
}

fn start_with(shared: Arc<Shared>, peer: Peer, directions: Directions) {
    if directions.is_hidden && directions.is_up {
        shared.pool().expect_detour(peer.key);
    }
    tokio::spawn(async move {
        let mut told = Told { shared: &shared, peer: &peer, result: None };
        let result = dial(&shared, &peer, &directions, true).await;
        told.result = Some(result);
    });
}

/// Tries a peer's new addresses while a dial to its old ones runs. A link goes to those who wait for that dial.
async fn follow(shared: Arc<Shared>, peer: Peer) {
    let dialled = dial(&shared, &peer, &Directions::default(), false).await;
    tracing::debug!(peer = ?peer.key, found = dialled.is_ok(), "tried a peer's new addresses");
}

/// Tries a direct connection to a relayed peer. New calls use it; running calls finish over the relay.
pub(crate) async fn improve(shared: Arc<Shared>, key: PublicKey) {
    let directions = shared.directions(key);
    let dialled = dial(&shared, &Peer { key, addresses: directions.addresses.clone() }, &directions, false).await;
    tracing::debug!(peer = ?key, direct = dialled.is_ok(), "tried a direct connection");
}

async fn dial(
    shared: &Arc<Shared>,
    peer: &Peer,
    directions: &Directions,
    may_relay: bool,
) -> Result<Arc<Link>, CallError> {
    let turns = if directions.is_hidden { &shared.detours } else { &shared.dials };
    shared
        .dial_in_turn(peer.key, turns, async {
            let mut ways: FuturesUnordered<_> = detour::by_names(shared, peer.key, directions).collect();
            ways.push(race(shared, peer, directions, may_relay).boxed());
            let mut failures = Vec::new();
            while let Some(result) = ways.next().await {
                match result {
                    Err(error) if error.code().is_none() => failures.push(error),
                    // Only the peer itself can refuse.
                    settled => return settled,
                }
            }
            Err(failures.into_iter().max_by_key(weight).unwrap_or(CallError::Stopped("its dial was interrupted")))
        })
        .await
}

/// Makes a connection to `peer`, within the dial timeout.
async fn race(shared: &Arc<Shared>, peer: &Peer, directions: &Directions, may_relay: bool) -> Made {
    let unreachable = |reason: String| CallError::Unreachable { peer: peer.key, reason };
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for address in &peer.addresses {
        if !addresses.contains(address) && addresses.len() < ADDRESSES {
            addresses.push(*address);
        }
    }
    let mut attempts: FuturesUnordered<_> = addresses
        .iter()
        .zip(0u32..)
        .map(|(&address, number)| async move {
            sleep(STAGGER * number).await;
            attempt(shared, Some(peer.key), address).await
        })
        .map(FutureExt::boxed)
        .chain(detour::tries(shared, peer.key, directions, may_relay))
        .collect();
    let mut worst: Option<CallError> = None;
    let all = async {
        while let Some(result) = attempts.next().await {
            match result {
                Ok(made) => return Some(made),
                Err(error) => {
                    tracing::debug!(peer = ?peer.key, %error, "cannot connect");
                    if worst.as_ref().is_none_or(|worst| weight(worst) < weight(&error)) {
                        worst = Some(error);
                    }
                }
            }
        }
        None
    };
    let is_elsewhere = peer.key != shared.key && directions.addresses.iter().any(|at| !at.ip().is_loopback());
    let neighbours = detour::through_neighbours(shared, peer.key, directions, may_relay);
    let all = async {
        tokio::select! {
            biased;
            made = all => made,
            Ok(made) = neighbours, if is_elsewhere => Some(made),
        }
    };
    match timeout(shared.limits.dial_timeout, all).await {
        Ok(Some(made)) => Ok(made),
        Ok(None) => Err(worst.unwrap_or_else(|| unreachable("it has no address".into()))),
        // An actual answer says more than a timeout. A hidden peer's own addresses always time out.
        Err(_) => Err(worst.filter(|error| weight(error) > 0 || directions.is_hidden).unwrap_or_else(|| {
            unreachable(format!("no answer from {addresses:?} within {:?}", shared.limits.dial_timeout))
        })),
    }
}

/// Connects to any peer at `address` that the gate admits, whatever its key.
pub(crate) async fn meet(shared: &Arc<Shared>, address: SocketAddr) -> Result<Arc<Link>, CallError> {
    let met = async {
        timeout(shared.limits.dial_timeout, attempt(shared, None, address)).await.unwrap_or_else(|_| {
            let reason = format!("no answer from {address} within {:?}", shared.limits.dial_timeout);
            Err(CallError::Unreachable { peer: NOBODY, reason })
        })
    };
    shared.dial_in_turn(NOBODY, &shared.dials, met).await
}

/// Ranks errors by how informative they are: a refusal, a wrong key, a bad reply, then silence.
fn weight(error: &CallError) -> u8 {
    match error {
        CallError::Refused(_) | CallError::Unaccepted(_) => 3,
        CallError::WrongPeer { .. } => 2,
        CallError::BadReply(_) => 1,
        _ => 0,
    }
}

/// Connects to `address`. The peer must prove the `expected` key, if one is given.
async fn attempt(shared: &Shared, expected: Option<PublicKey>, address: SocketAddr) -> Made {
    let peer = expected.unwrap_or(NOBODY);
    let unreachable = |reason: String| CallError::Unreachable { peer, reason };
    let name = expected.map_or_else(|| tls::ANYONE.into(), tls::server_name);
    let connecting = shared.quinn.connect(address, &name).map_err(|error| match error {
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
    let gate: &dyn Gate = &*shared.gate;
    match hello::say(&connection, gate, key).await {
        Err(CallError::Closed(reason)) => Err(unreachable(reason)),
        greeted => greeted,
    }
}

/// Reports a dial's result to the pool on drop, so that waiters hear of it even after a panic.
struct Told<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    result: Option<Result<Arc<Link>, CallError>>,
}

impl Drop for Told<'_> {
    fn drop(&mut self) {
        let Told { shared, peer, .. } = self;
        let result = self.result.take().unwrap_or(Err(CallError::Stopped("its dial was interrupted")));
        if result.is_err() {
            shared.stats.lock().dial_failures += 1;
        }
        let wait = |failures| shared.backoff(failures);
        shared.pool().dialled(peer.key, peer.addresses.clone(), result, Instant::now(), wait);
    }
}
