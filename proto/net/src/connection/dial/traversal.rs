//! The indirect routes by which a *dial* tries to connect to a peer: host names, and NAT traversal through a rendezvous
//! node. `dial.rs` races them against the peer's addresses.
//!
//! The rendezvous node reports each side's external address to the other. The peer then sends a *knock*, a small packet
//! that opens its NAT for the dialler. If hole punching fails, the rendezvous node relays the connection over a
//! numbered *circuit*. A *link* is an established connection.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_ok};
use potluck_proto::human::Address;
use potluck_proto::id::NodeId;
use potluck_proto::key::PublicKey;
use potluck_proto::member::peer::{Peer, RouteHints};
use potluck_proto::text::excerpt;
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};
use tokio::time::{Instant, sleep, timeout};

use super::{AttemptResult, Relaying, attempt, connect, preconnect_rendezvous_node};
use crate::context::EndpointContext;
use crate::limits::ATTEMPT_STAGGER;
use crate::nat::routes::{may_redirect, parse_address};
use crate::{CallError, exchange, look_up};

/// Time for a publicly reachable peer to answer before rendezvous nodes are asked. Its address may have changed, or its
/// router may admit only machines that it has talked to.
const RENDEZVOUS_DELAY: Duration = Duration::from_secs(1);

/// Delay before each further rendezvous node is asked.
const RENDEZVOUS_STAGGER: Duration = Duration::from_millis(500);

/// A *neighbour* is any node to which there is a direct link. A dial checks for neighbours this many times, at this
/// interval, and asks at most this many of them.
const NEIGHBOUR_CHECKS: usize = 10;
const NEIGHBOUR_CHECK_INTERVAL: Duration = Duration::from_millis(300);
const MAX_NEIGHBOURS: usize = 12;

/// Hole punching gets this many round trips to the rendezvous node, within these bounds, before the relay is tried too.
const PUNCH_ROUND_TRIPS: u32 = 4;
const MIN_PUNCH_TIME: Duration = Duration::from_millis(150);
const MAX_PUNCH_TIME: Duration = Duration::from_secs(1);

/// The attempts through rendezvous nodes. Each starts after its own delay.
pub(super) fn through_rendezvous_nodes<'a>(
    context: &'a Arc<EndpointContext>,
    key: PublicKey,
    directions: &'a RouteHints,
    relaying: Relaying,
) -> impl Iterator<Item = BoxFuture<'a, AttemptResult>> {
    let is_usable = move |rendezvous: &&Peer| {
        rendezvous.key != context.key && key != context.key && (directions.is_behind_nat || directions.is_up)
    };
    let first = if directions.is_behind_nat { Duration::ZERO } else { RENDEZVOUS_DELAY };
    directions.rendezvous_nodes.iter().filter(is_usable).zip(0..).map(move |(rendezvous, number)| {
        sleep(first + RENDEZVOUS_STAGGER * number).then(move |()| through(context, key, rendezvous, relaying)).boxed()
    })
}

/// Uses neighbours as rendezvous nodes, if none of the peer's own is connected. A neighbour may still have a link to
/// the peer. For a client, this is typically the node on its own LAN.
///
/// Never completes if there is no neighbour to ask.
pub(super) fn through_neighbours<'a>(
    context: &'a Arc<EndpointContext>,
    key: PublicKey,
    directions: &'a RouteHints,
    relaying: Relaying,
) -> BoxFuture<'a, AttemptResult> {
    Box::pin(async move {
        let (checks, interval) =
            if directions.is_behind_nat { (NEIGHBOUR_CHECKS, NEIGHBOUR_CHECK_INTERVAL) } else { (1, RENDEZVOUS_DELAY) };
        for _ in 0..checks {
            sleep(interval).await;
            if directions.rendezvous_nodes.iter().any(|rendezvous| context.pool().direct_link(rendezvous.key).is_some())
            {
                continue;
            }
            let mut neighbours = context.pool().direct_nodes();
            neighbours.retain(|other| ![key, context.key].contains(other));
            let attempts = neighbours.into_iter().take(MAX_NEIGHBOURS).zip(0..).map(|(other, number)| {
                Box::pin(async move {
                    sleep(ATTEMPT_STAGGER * number).await;
                    through(context, key, &Peer { key: other, addresses: Vec::new() }, relaying).await
                })
            });
            let attempts: Vec<_> = attempts.collect();
            if !attempts.is_empty() {
                return Ok(select_ok(attempts).await?.0);
            }
        }
        std::future::pending().await
    })
}

/// Connects to `key` with the help of one rendezvous node: by hole punching if possible, otherwise through its relay.
async fn through(
    context: &Arc<EndpointContext>,
    key: PublicKey,
    rendezvous: &Peer,
    relaying: Relaying,
) -> AttemptResult {
    // A rendezvous node's error must not be mistaken for a refusal by the peer.
    let failed = |why: String| {
        let reason = format!("its go-between {}: {}", NodeId::from(rendezvous.key).short(), excerpt(&why));
        CallError::Unreachable { peer: key, reason }
    };
    let dial_timeout = context.limits.dial_timeout;
    let token = context.token();
    preconnect_rendezvous_node(context, rendezvous);
    let (link, _) =
        connect(context, rendezvous, Instant::now() + dial_timeout).await.map_err(|error| failed(error.to_string()))?;

    let knock = context.demux.expect_knock(token);
    let introduce = request::Kind::Introduce(wire::Introduce { to: Bytes::copy_from_slice(&key.0), token });
    let introduced = match exchange::call_over_link(context, link.clone(), introduce, dial_timeout).await {
        Ok(reply::Kind::Introduced(introduced)) => introduced,
        Ok(_) => return Err(failed("it sent an unexpected reply".into())),
        Err(error) => return Err(failed(error.to_string())),
    };
    let address = parse_address(&introduced.address).ok_or_else(|| failed("it names no address".into()))?;

    let mut direct_attempts = Vec::new();
    if may_redirect(link.hop().address, address) {
        direct_attempts.push(attempt(context, Some(key), address).boxed());
    }
    // If the peer's router uses a different port for each destination, the knock reveals the right one.
    direct_attempts.push(Box::pin(async {
        let from = knock.await.ok().filter(|from| *from != address);
        attempt(context, Some(key), from.ok_or_else(|| failed("no other port".into()))?).await
    }));

    let relayed = async {
        // Circuit 0 means that the rendezvous node offers no relay.
        if relaying == Relaying::Forbidden || introduced.circuit == 0 {
            // Give hole punching time, but report the reason before the dial times out.
            sleep(dial_timeout / 2).await;
            return Err(failed(introduced.refusal.map_or_else(|| "no hole".into(), |refusal| refusal.message)));
        }
        sleep((link.connection.rtt() * PUNCH_ROUND_TRIPS).clamp(MIN_PUNCH_TIME, MAX_PUNCH_TIME)).await;
        let relay = link.hop();
        let address = context.demux.routes.lock().add(relay, introduced.circuit, Instant::now());
        attempt(context, Some(key), address.ok_or_else(|| failed("too many relayed connections".into()))?).await
    };
    tokio::select! {
        biased;
        Ok((established, _)) = select_ok(direct_attempts) => Ok(established),
        established = relayed => established,
    }
}

/// Returns an attempt for each of the peer's host names. The dial timeout starts after the DNS lookup, however long
/// that takes.
pub(super) fn by_names<'a>(
    context: &'a EndpointContext,
    key: PublicKey,
    directions: &'a RouteHints,
) -> impl Iterator<Item = BoxFuture<'a, AttemptResult>> {
    let named = move |(host, port): &'a (String, u16)| async move {
        let failed = |reason| CallError::Unreachable { peer: key, reason };
        sleep(ATTEMPT_STAGGER).await;
        let addresses = look_up(&Address::Named(host.clone(), *port)).await.map_err(failed)?;
        let dials = select_ok(addresses.into_iter().map(|address| attempt(context, Some(key), address).boxed()));
        let established = timeout(context.limits.dial_timeout, dials).await;
        Ok(established.map_err(|_| failed(format!("no answer from {}", excerpt(host))))??.0)
    };
    directions.names.iter().map(named).map(FutureExt::boxed)
}
