//! Makes a connection to a peer: tries its addresses, each a little after the one before, and its detours, and takes the
//! first that passes the Hello.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quinn::{ConnectError, Connection, ConnectionError};
use tokio::time::{sleep, timeout};

use super::limits::{ADDRESSES, STAGGER};
use super::shared::Shared;
use super::{CallError, Caller, Directions, Gate, Peer, close_code, detour, hello, link, tls};
use crate::id::ID_LEN;
use crate::key::PublicKey;

/// Stands in errors for a peer whose key is not known.
pub(super) const NOBODY: PublicKey = PublicKey([0; ID_LEN]);

/// How a try has ended.
pub(super) type Made = Result<(Connection, Caller), CallError>;

/// Makes a connection to `peer`, within the dial timeout.
pub(super) async fn dial(shared: &Arc<Shared>, peer: &Peer, directions: &Directions, may_relay: bool) -> Made {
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
    match timeout(shared.limits.dial_timeout, all).await {
        Ok(Some(made)) => Ok(made),
        Ok(None) => Err(worst.unwrap_or_else(|| unreachable("it has no address".into()))),
        // An answer that was heard says more than the silence of the other addresses. A hidden peer is always silent there.
        Err(_) => Err(worst.filter(|error| weight(error) > 0 || directions.is_hidden).unwrap_or_else(|| {
            unreachable(format!("no answer from {addresses:?} within {:?}", shared.limits.dial_timeout))
        })),
    }
}

/// Connects to whoever answers at `address`, whatever its key, if the gate admits it.
pub(super) async fn meet(shared: &Shared, address: SocketAddr) -> Made {
    let met = timeout(shared.limits.dial_timeout, attempt(shared, None, address)).await;
    met.unwrap_or_else(|_| {
        let reason = format!("no answer from {address} within {:?}", shared.limits.dial_timeout);
        Err(CallError::Unreachable { peer: NOBODY, reason })
    })
}

/// How much an error tells: a refusal more than a stranger at the address, and that more than silence.
fn weight(error: &CallError) -> u8 {
    match error {
        CallError::Refused(_) | CallError::Unaccepted(_) => 3,
        CallError::WrongPeer { .. } => 2,
        CallError::BadReply(_) => 1,
        _ => 0,
    }
}

/// Connects to the peer with the `expected` key at `address`; if there is none, to whoever is there.
pub(super) async fn attempt(shared: &Shared, expected: Option<PublicKey>, address: SocketAddr) -> Made {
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
    // The handshake has compared already; whoever is trusted with data is compared again.
    let key = tls::peer_key(&connection).filter(|key| expected.is_none_or(|expected| expected == *key));
    let Some(key) = key else {
        connection.close(close_code::REFUSED, b"wrong key");
        return Err(CallError::WrongPeer { expected: peer });
    };
    let gate: &dyn Gate = &*shared.gate;
    match hello::say(&connection, gate, key).await {
        Ok(role) => {
            let caller = Caller { key, role, address: link::address_of(&connection) };
            Ok((connection, caller))
        }
        Err(CallError::Closed(reason)) => Err(unreachable(reason)),
        Err(error) => Err(error),
    }
}
