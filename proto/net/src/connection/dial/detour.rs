//! Reaches a peer by other means than its known addresses: host names, hole punching, and finally a relay.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_ok};
use potluck_proto::human::Address;
use potluck_proto::id::NodeId;
use potluck_proto::key::PublicKey;
use potluck_proto::peer::{Directions, Peer};
use potluck_proto::text::excerpt;
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};
use tokio::time::{Instant, sleep, timeout};

use super::{Made, approach_rendezvous_node, attempt, connect};
use crate::calls::exchange;
use crate::detour::routes::{may_name, parse_address};
use crate::limits::STAGGER;
use crate::shared::Shared;
use crate::{CallError, look_up};

/// Time for a publicly reachable peer to answer before rendezvous nodes are asked. Its address may have changed, or its
/// router may admit only machines that it has talked to.
const DOUBT: Duration = Duration::from_secs(1);

/// Delay before each further rendezvous node is asked.
const NEXT: Duration = Duration::from_millis(500);

/// How often a dial looks for a neighbour, the pause before each look, and how many it asks.
const NEIGHBOUR_LOOKS: usize = 10;
const NEIGHBOUR_PAUSE: Duration = Duration::from_millis(300);
const NEIGHBOURS: usize = 12;

/// Hole punching gets this many round trips to the rendezvous node, within these bounds, before the relay is tried too.
const PUNCH_ROUND_TRIPS: u32 = 4;
const PUNCH_TIME: (Duration, Duration) = (Duration::from_millis(150), Duration::from_secs(1));

/// The attempts through rendezvous nodes. Each starts after its own delay.
pub(super) fn tries<'a>(
    shared: &'a Arc<Shared>,
    key: PublicKey,
    directions: &'a Directions,
    may_relay: bool,
) -> impl Iterator<Item = BoxFuture<'a, Made>> {
    let is_worth_it = move |between: &&Peer| {
        between.key != shared.key && key != shared.key && (directions.is_hidden || directions.is_up)
    };
    let first = if directions.is_hidden { Duration::ZERO } else { DOUBT };
    directions.rendezvous_nodes.iter().filter(is_worth_it).zip(0..).map(move |(between, number)| {
        sleep(first + NEXT * number).then(move |()| through(shared, key, between, may_relay)).boxed()
    })
}

/// Asks members that are connected anyway, if none of the peer's rendezvous nodes is. They may still have a connection
/// to the peer. For a client that is the node in its own house.
pub(super) fn through_neighbours<'a>(
    shared: &'a Arc<Shared>,
    key: PublicKey,
    directions: &'a Directions,
    may_relay: bool,
) -> BoxFuture<'a, Made> {
    Box::pin(async move {
        for _ in 0..if directions.is_hidden { NEIGHBOUR_LOOKS } else { 1 } {
            sleep(if directions.is_hidden { NEIGHBOUR_PAUSE } else { DOUBT }).await;
            if directions.rendezvous_nodes.iter().any(|between| shared.pool().direct(between.key).is_some()) {
                continue;
            }
            let mut linked = shared.pool().direct_nodes();
            linked.retain(|other| ![key, shared.key].contains(other));
            let asked = linked.into_iter().take(NEIGHBOURS).zip(0..).map(|(other, number)| {
                Box::pin(async move {
                    sleep(STAGGER * number).await;
                    through(shared, key, &Peer { key: other, addresses: Vec::new() }, may_relay).await
                })
            });
            let asked: Vec<_> = asked.collect();
            if !asked.is_empty() {
                return Ok(select_ok(asked).await?.0);
            }
        }
        std::future::pending().await
    })
}

async fn through(shared: &Arc<Shared>, key: PublicKey, between: &Peer, may_relay: bool) -> Made {
    // A rendezvous node's error must not pass for a refusal by the peer.
    let failed = |why: String| {
        let reason = format!("its go-between {}: {}", NodeId::from(between.key).short(), excerpt(&why));
        CallError::Unreachable { peer: key, reason }
    };
    let time = shared.limits.dial_timeout;
    let token = shared.token();
    approach_rendezvous_node(shared, between);
    let (link, _) = connect(shared, between, Instant::now() + time).await.map_err(|error| failed(error.to_string()))?;
    let knock = shared.switch.listen(token);
    let wish = request::Kind::Introduce(wire::Introduce { to: Bytes::copy_from_slice(&key.0), token });
    let told = match exchange::over(shared, link.clone(), wish, time).await {
        Ok(reply::Kind::Introduced(told)) => told,
        Ok(_) => return Err(failed("it sent an unexpected reply".into())),
        Err(error) => return Err(failed(error.to_string())),
    };
    let address = parse_address(&told.address).ok_or_else(|| failed("it names no address".into()))?;
    let hole = may_name(link.hop().address, address).then(|| attempt(shared, Some(key), address).boxed());
    let mut ways = Vec::from_iter(hole);
    // If the peer's router uses a different port for each destination, the knock reveals the right one.
    ways.push(Box::pin(async {
        let from = knock.await.ok().filter(|from| *from != address);
        attempt(shared, Some(key), from.ok_or_else(|| failed("no other port".into()))?).await
    }));
    let relayed = async {
        if !may_relay || told.circuit == 0 {
            // Give hole punching time, but report the reason before the dial times out.
            sleep(time / 2).await;
            return Err(failed(told.refusal.map_or_else(|| "no hole".into(), |refusal| refusal.message)));
        }
        sleep((link.connection.rtt() * PUNCH_ROUND_TRIPS).clamp(PUNCH_TIME.0, PUNCH_TIME.1)).await;
        let relay = link.hop();
        let address = shared.switch.routes.lock().add(relay, told.circuit, Instant::now());
        attempt(shared, Some(key), address.ok_or_else(|| failed("too many relayed connections".into()))?).await
    };
    tokio::select! {
        biased;
        Ok((made, _)) = select_ok(ways) => Ok(made),
        made = relayed => made,
    }
}

/// Dials a peer by its names. Each dial has its full time after the look-up, however long that took.
pub(super) fn by_names<'a>(
    shared: &'a Shared,
    key: PublicKey,
    directions: &'a Directions,
) -> impl Iterator<Item = BoxFuture<'a, Made>> {
    let named = move |(host, port): &'a (String, u16)| async move {
        let failed = |reason| CallError::Unreachable { peer: key, reason };
        sleep(STAGGER).await;
        let addresses = look_up(&Address::Named(host.clone(), *port)).await.map_err(failed)?;
        let dials = select_ok(addresses.into_iter().map(|address| attempt(shared, Some(key), address).boxed()));
        let made = timeout(shared.limits.dial_timeout, dials).await;
        Ok(made.map_err(|_| failed(format!("no answer from {}", excerpt(host))))??.0)
    };
    directions.names.iter().map(named).map(FutureExt::boxed)
}
