//! Tests how peers can reach this node, publishes the result, and keeps the connections that they need open.
//!
//! The node asks some members, the *witnesses*, to dial it from a fresh socket. `verdict` concludes from their reports
//! whether it is publicly reachable or behind a router. A node behind a router stays connected to *rendezvous nodes*,
//! which introduce callers to it. The result goes into the node's *advertisement*, a signed entry of the member table.

mod verdict;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use potluck_proto::id::NodeId;
use potluck_proto::member::peer::Peer;
use potluck_proto::records::advertisement::{Advertisement, Capabilities, RENDEZVOUS_NODES, Reachability, is_global};
use potluck_proto::wire;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::verdict::ReachFacts;
pub use self::verdict::{describe, json};
use super::{Network, ReachTest};
use crate::membership::View;
use crate::os::route::IpFamily;

/// The time between two checks of the kept connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The first pause between two tests. It doubles while nothing changes.
const MIN_TEST_INTERVAL: Duration = Duration::from_secs(2);
const MAX_TEST_INTERVAL: Duration = Duration::from_secs(1800);

/// The maximum number of direct connections that are kept open while fewer than two rendezvous nodes are up.
const MAX_KEPT_CONNECTIONS: usize = 32;

/// The number of members that are asked to dial this node.
const WITNESSES: usize = 4;

/// Gives the endpoint a way to look up the host names and rendezvous nodes of any member.
pub(crate) fn install_directions(network: &Network) {
    let views = network.membership.watch();
    network.ctx.endpoint.set_directions_source(move |key| {
        let view = views.borrow().clone();
        view.table.routes().route_hints(&key.into(), |node| view.is_up(node))
    });
}

/// Keeps the node reachable until `stop` is set.
pub(crate) async fn run(network: Arc<Network>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep_connections(&network) => {}
        () = test_periodically(&network) => {}
    }
}

/// Holds the needed connections open, and republishes the advertisement when the membership or the uptime changes.
async fn keep_connections(network: &Network) {
    let mut views = network.membership.watch();
    let mut kept = Vec::new();
    let mut told = None;
    views.mark_changed();
    loop {
        if views.has_changed().unwrap_or(false) || told != network.record.uptime_percent() {
            told = network.record.uptime_percent();
            let view = views.borrow_and_update().clone();
            kept = peers_to_keep(network, &view);
            publish_advertisement(network);
        }
        for peer in &kept {
            network.ctx.endpoint.keep_connected(peer);
        }
        let stats = network.ctx.endpoint.stats();
        let metrics = &network.ctx.metrics;
        metrics.relayed_bytes.inc_by(stats.relayed_bytes - metrics.relayed_bytes.get());
        metrics.relay_drops.inc_by(stats.relay_drops - metrics.relay_drops.get());
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the peers to stay connected to: the rendezvous nodes, and direct peers if there are too few of those.
fn peers_to_keep(network: &Network, view: &View) -> Vec<Peer> {
    // Without a rendezvous node, a node behind NAT may be unable to remake a connection that ends, so it keeps them
    // open.
    let lacks_rendezvous = view.table.routes().reachability(&view.me).is_behind_nat()
        && rendezvous_nodes(view).filter(|it| view.is_up(it)).count() < 2;
    let linked = view.others_up().filter(|node| lacks_rendezvous && !network.ctx.endpoint.is_relayed((*node).into()));
    rendezvous_nodes(view).chain(linked.take(MAX_KEPT_CONNECTIONS)).filter_map(|node| view.peer(&node)).collect()
}

/// Returns the rendezvous nodes to which this node should be connected.
fn rendezvous_nodes(view: &View) -> impl Iterator<Item = NodeId> {
    let all = view.table.routes().rendezvous_nodes(&view.me, |node| view.is_up(node));
    // With no rendezvous node up, a node behind NAT keeps trying those that are down. They cannot dial it when they
    // return.
    let is_stranded =
        view.table.routes().reachability(&view.me).is_behind_nat() && !all.iter().any(|node| view.is_up(node));
    all.into_iter().filter(move |node| is_stranded || view.is_up(node)).take(RENDEZVOUS_NODES)
}

async fn test_periodically(network: &Arc<Network>) {
    let mut before = None;
    let mut pause = MIN_TEST_INTERVAL;
    let mut next = Instant::now();
    loop {
        // Test again at once if anything has changed that may affect the result, or the result itself has.
        let view = network.membership.view();
        let outside = view
            .others_up()
            .filter(|node| network.ctx.endpoint.direct_address((*node).into()).is_some_and(|at| is_global(at.ip())));
        let now = Some((
            addresses(&view),
            network.mapping.state_for(IpFamily::V4),
            view.table.routes().reachability(&view.me),
            view.up.len().min(WITNESSES + 1),
            outside.take(2).count(),
        ));
        if before != now {
            before = now;
            pause = MIN_TEST_INTERVAL;
            next = Instant::now();
        }
        if Instant::now() >= next {
            test_now(network).await;
            next = Instant::now() + pause;
            pause = (2 * pause).min(MAX_TEST_INTERVAL);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Asks some members to dial this node, and publishes the result if it changed. If none answers, the last one stays.
pub(crate) async fn test_now(network: &Arc<Network>) {
    if is_loopback_only(network) {
        return;
    }
    let view = network.membership.view();
    let mut linked: Vec<_> =
        view.others_up().filter_map(|node| Some((node, network.ctx.endpoint.direct_address(node.into())?))).collect();
    linked.shuffle(&mut network.ctx.rng());
    // Prefer established nodes outside the LAN, since nodes inside always get through. Not every node has IPv6.
    linked.sort_by_key(|(node, at)| (view.table.advertisement(node).is_none(), !is_global(at.ip()), at.is_ipv6()));
    let asked: Vec<(NodeId, Peer)> =
        linked.iter().take(WITNESSES).filter_map(|(node, _)| Some((*node, view.peer(node)?))).collect();
    let named = network.ctx.config.names.iter().map(|(_, port)| *port);
    let mut ports: Vec<u16> = addresses(&view).iter().map(SocketAddr::port).chain(named).collect();
    // Only two ports are tried, so explicitly chosen ones go first.
    ports.sort_unstable_by_key(|port| (*port == network.ctx.endpoint.local_address().port(), *port));
    ports.dedup();
    let answers = join_all(asked.iter().map(|(_, peer)| network.ctx.endpoint.test_reachability(peer, &ports))).await;
    let mut witnesses = Vec::new();
    for ((node, _), answer) in asked.iter().zip(answers) {
        match answer {
            Ok(witness) => {
                network.membership.public_addresses.record(*node, witness.external_address.ip());
                witnesses.push(witness);
            }
            Err(error) => tracing::debug!(node = %node.short(), %error, "a witness did not knock"),
        }
    }
    if !witnesses.is_empty() {
        if witnesses
            .iter()
            .any(|witness| addresses(&view).iter().all(|known| known.ip() != witness.external_address.ip()))
        {
            network.publish_addresses().await;
        }
        *network.last_reach_test.lock() = ReachTest { witnesses, at: Some(Instant::now()) };
        publish_advertisement(network);
    }
}

/// Publishes this node's advertisement: how it is reached, its names, and its capabilities.
fn publish_advertisement(network: &Network) {
    let view = network.membership.view();
    let name = network.ctx.config.name.clone();
    let names = network.ctx.config.names.clone();
    let has_nothing_to_say =
        is_loopback_only(network) && name.is_none() && names.is_empty() && view.table.advertisement(&view.me).is_none();
    // Publish nothing while another process (a rival) uses this node's key: the two would supersede each other forever.
    if has_nothing_to_say || network.membership.rival().is_some() {
        return;
    }
    let facts = facts(network, &view);
    let relays = network.ctx.config.relay_budget > 0;
    let said = Advertisement { reachability: facts.way(), relays, reads_delegations: true, names, name };
    let capabilities = Capabilities {
        uptime_percent: network.record.uptime_percent(),
        helps: network.ctx.config.helper_budget > 0,
        // Version 0.6 still reads these three flags.
        takes_help: true,
        delays: true,
        serves_gifts: true,
        uses_dht: network.ctx.config.dht == Some(true),
        ..Capabilities::default()
    };
    if network.membership.advertise(said, capabilities) && facts.way() != Reachability::Unknown {
        tracing::info!(way = facts.way().name(), "published how this node is reached");
    }
}

/// Returns how this node is reached now, with the reason, for its status.
pub(crate) fn status(network: &Network) -> wire::Reach {
    let age_ms = network.last_reach_test.lock().at.map(|at| at.elapsed().as_millis() as u64);
    let view = network.membership.view();
    let is_on_dht = super::dht::publishes(network, &view);
    let is_dht_undecided = super::dht::is_undecided(network, &view);
    wire::Reach { age_ms, is_on_dht, is_dht_undecided, ..facts(network, &view).status() }
}

fn facts(network: &Network, view: &View) -> ReachFacts {
    let linked: Vec<NodeId> = rendezvous_nodes(view)
        .filter(|node| view.is_up(node) && network.ctx.endpoint.direct_address((*node).into()).is_some())
        .collect();
    ReachFacts {
        listening: network.ctx.endpoint.local_address(),
        addresses: if network.ctx.config.advertise.is_empty() {
            addresses(view)
        } else {
            network.ctx.config.advertise.clone()
        },
        is_advertised: !network.ctx.config.advertise.is_empty(),
        has_names: !network.ctx.config.names.is_empty(),
        mapping: [IpFamily::V4, IpFamily::V6].map(|family| network.mapping.state_for(family)),
        witnesses: network.last_reach_test.lock().witnesses.clone(),
        before: view.table.routes().reachability(&view.me),
        rendezvous_nodes: linked.len() as u64,
        relays: linked.iter().filter(|node| view.table.routes().relays(node)).count() as u64,
        open: view
            .table
            .members()
            .filter(|record| view.table.routes().reachability(&record.node()).is_public())
            .count(),
    }
}

fn addresses(view: &View) -> Vec<SocketAddr> {
    view.peer(&view.me).map(|own| own.addresses).unwrap_or_default()
}

fn is_loopback_only(network: &Network) -> bool {
    network.ctx.endpoint.local_address().ip().is_loopback()
}
