//! Uses BitTorrent's DHT to find the cluster again after all known addresses have changed.
//!
//! A publicly reachable node announces itself there, but only if its own owner has switched `dht` on. Once any member
//! has, every node searches the DHT while it reaches no publicly reachable member.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use potluck_net::dht::{Announcer, Dht};
use potluck_proto::id::NodeId;
use potluck_proto::records::advertisement::{is_global, is_global_ipv4};
use potluck_sys::durable;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Network;
use crate::membership::{View, exchange};

/// The time between two checks of which members are up.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two announcements. Nodes of the DHT forget one after 30 minutes or more.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(20 * 60);

/// While a node is cut off, its pauses double up to these. Together they stay below a quarter of an hour.
const LONGEST_ANNOUNCING_PAUSE: Duration = Duration::from_secs(8 * 60);
const LONGEST_SEARCHING_PAUSE: Duration = Duration::from_secs(4 * 60);

/// The maximum number of vaults that are announced.
const MAX_VAULTS: usize = 256;

/// The file in the data folder that records whose consent counts. It holds one of the next two words.
const CONSENT_FILE: &str = "dht";
const FOLLOWS_FOUNDER: &str = "founder";
const ASKS_OWNER: &str = "owner";

/// Returns whether this node may publish its address on the DHT because the cluster's founder chose so. Under version
/// 0.5 the founder chose for all nodes, and the cluster may still depend on that. `chosen` is the owner's own setting.
///
/// The first start under a later version decides, and saves the result. A new node is not yet known to be publicly
/// reachable, so the result is always false for it.
pub(crate) fn follows_founder(data: &Path, chosen: Option<bool>, view: &View) -> bool {
    let file = data.join(CONSENT_FILE);
    match std::fs::read_to_string(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        word => return word.is_ok_and(|word| word.trim() == FOLLOWS_FOUNDER),
    }
    let follows = chosen.is_none() && is_public_in_dht_cluster(view);
    if follows {
        tracing::warn!(
            "this node publishes its address on BitTorrent's DHT, by the founder's choice: set dht to decide"
        );
    }
    if let Err(error) = durable::replace(&file, if follows { FOLLOWS_FOUNDER } else { ASKS_OWNER }.as_bytes()) {
        tracing::error!(%error, "it cannot be saved whose choice the DHT follows: the next start decides again");
    }
    follows
}

fn is_public_in_dht_cluster(view: &View) -> bool {
    view.table.routes().reachability(&view.me).is_public() && view.table.routes().has_founder_chosen_dht()
}

fn may_use_dht(network: &Network) -> bool {
    network.ctx.config.dht != Some(false)
        && !network.ctx.endpoint.local_address().ip().is_loopback()
        && Dht::is_allowed()
}

/// Returns whether this node could publish in a cluster that uses the DHT, and its owner has said neither yes nor no.
pub(crate) fn is_undecided(network: &Network, view: &View) -> bool {
    network.ctx.config.dht.is_none() && may_use_dht(network) && is_public_in_dht_cluster(view)
}

/// Returns whether this node publishes its address now.
pub(crate) fn publishes(network: &Network, view: &View) -> bool {
    // A node whose reachability is still untested may be behind NAT. It publishes only if its own owner has said yes.
    let is_chosen =
        network.ctx.config.dht.unwrap_or_else(|| network.dht_follows_founder && is_public_in_dht_cluster(view));
    is_chosen
        && may_use_dht(network)
        && !view.table.routes().reachability(&view.me).is_behind_nat()
        && !network.record.has_left()
}

/// Runs until `stop` is set.
pub(crate) async fn run(network: Arc<Network>, mut stop: watch::Receiver<bool>) {
    if !may_use_dht(&network) {
        return;
    }
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep_announcing(&network) => {}
        () = keep_searching(&network) => {}
    }
}

async fn keep_announcing(network: &Network) {
    let mut last: Option<(Instant, Announcement)> = None;
    let mut pause = CHECK_INTERVAL;
    let mut has_failed = false;
    let mut announcer = Announcer::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        let view = network.membership.view();
        let Some(announcement) = Announcement::of(network, &view) else { continue };
        // A node behind a router cannot see its address change. It only notices that no peer from outside is connected,
        // and then announces more often.
        let is_outside =
            |node: NodeId| network.ctx.endpoint.direct_address(node.into()).is_some_and(|at| is_global(at.ip()));
        let is_urgent = has_failed || !view.others_up().any(is_outside);
        if !is_urgent {
            pause = CHECK_INTERVAL;
        }
        let lifetime = if is_urgent { pause } else { ANNOUNCE_INTERVAL };
        if last.as_ref().is_some_and(|(at, last)| *last == announcement && at.elapsed() < lifetime) {
            continue;
        }
        let made = announcer.announce(&announcement.ids, announcement.port, network.ctx.now_ms()).await;
        match &made {
            Ok(()) if has_failed || last.is_none() => tracing::info!(port = announcement.port, "announced on the DHT"),
            Err(error) if !has_failed => tracing::warn!(%error, "this node is not announced: will retry"),
            _ => {}
        }
        has_failed = made.is_err();
        last = Some((Instant::now(), announcement));
        pause = LONGEST_ANNOUNCING_PAUSE.min(2 * pause);
    }
}

/// What this node publishes on the DHT.
#[derive(PartialEq)]
struct Announcement {
    /// The ids under which it is found: the cluster's and its vaults'.
    ids: Vec<[u8; 32]>,
    port: u16,
    /// The DHT sees the address for itself, but a change here calls for a new announcement.
    addresses: Vec<std::net::SocketAddr>,
}

impl Announcement {
    /// `None` if this node is not to be announced.
    fn of(network: &Network, view: &View) -> Option<Self> {
        if !publishes(network, view) {
            return None;
        }
        let addresses = Vec::from_iter(view.peer(&view.me)?.addresses.into_iter().filter(|at| is_global_ipv4(at.ip())));
        // Prefer a configured or mapped port to the listening one, since that is the port which the router forwards.
        let listening = network.ctx.endpoint.local_address().port();
        let mut ports =
            network.ctx.config.names.iter().map(|(_, port)| *port).chain(addresses.iter().map(|at| at.port()));
        let port = ports.find(|port| *port != listening).unwrap_or(listening);
        let vaults =
            view.table.vaults().map(|cert| cert.vault()).filter(|vault| !view.table.vault_states().has_ended(vault));
        let ids = [view.table.cluster().0].into_iter().chain(vaults.take(MAX_VAULTS).map(|vault| vault.0)).collect();
        Some(Self { ids, port, addresses })
    }
}

async fn keep_searching(network: &Network) {
    let mut pause = CHECK_INTERVAL;
    loop {
        sleep(pause).await;
        let view = network.membership.view();
        if !view.table.routes().uses_dht() || !is_stranded(&view) {
            pause = CHECK_INTERVAL;
            continue;
        }
        pause = LONGEST_SEARCHING_PAUSE.min(2 * pause);
        match Dht::hints(view.table.cluster().0, network.ctx.now_ms()).await {
            Ok(hints) => {
                match exchange::at_addresses(&network.membership, &network.swim, &network.ctx.endpoint, &hints).await {
                    Ok(node) => tracing::info!(node = %node.short(), "found through the DHT"),
                    Err(error) => tracing::debug!(?hints, %error, "no member answers where the DHT says"),
                }
            }
            Err(error) => tracing::debug!(%error, "the other members cannot be looked for"),
        }
    }
}

/// Returns whether some members may be publicly reachable, and none of them is up. Peers on the LAN may still be up.
fn is_stranded(view: &View) -> bool {
    let open = Vec::from_iter(
        view.table
            .members_ignoring_votes()
            .filter(|node| *node != view.me && !view.table.routes().reachability(node).is_behind_nat()),
    );
    !open.is_empty() && !open.iter().any(|node| view.is_up(node))
}
