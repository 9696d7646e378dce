//! A port that the router opens on request: by PCP, NAT-PMP or UPnP-IGD, for IPv4 and for IPv6.
//!
//! Nothing is sent unless `port_mapping` is on and the node listens on all addresses. Only the router of the default
//! route is asked for a port, and only for the node's own. That the router says yes does not prove that others get in.

mod lease;
mod pcp;
mod state;
mod upnp;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::lease::{Lease, Wish};
pub use self::state::{Failure, Protocol, State};
use crate::config::Config;
use crate::core::Core;
use crate::route::{Family, Route};

/// Time between two looks at whether the machine is in another network.
const ROUTE_INTERVAL: Duration = Duration::from_secs(5);

/// The first and the longest wait after a failure; it doubles.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));

/// How long a node that stops waits for the router to take its port back.
const STOP_PATIENCE: Duration = Duration::from_secs(3);

/// What the router has done for this node.
#[derive(Debug)]
pub struct Mapping {
    families: Mutex<[State; 2]>,
}

impl Mapping {
    pub(crate) fn new(config: &Config, listening: SocketAddr) -> Self {
        let first = |is_served: bool| match (config.port_mapping, is_served && listening.ip().is_unspecified()) {
            (_, false) => State::NotApplicable,
            (false, true) => State::Off,
            (true, true) => State::Asking,
        };
        let families = [first(true), first(listening.is_ipv6())];
        Self { families: Mutex::new(families) }
    }

    /// The state for one version of IP.
    #[must_use]
    pub fn state_for(&self, family: Family) -> State {
        self.families.lock().unwrap_or_else(PoisonError::into_inner)[family as usize]
    }

    /// A record's addresses with those that the router has opened.
    pub(crate) fn added_to(&self, addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
        self.state_for(Family::V4).added_to(self.state_for(Family::V6).added_to(addresses))
    }

    /// True if the state is news.
    fn set(&self, family: Family, state: State) -> bool {
        let mut families = self.families.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut families[family as usize], state) != state
    }
}

/// Keeps the port open until `stop` is set, and gives it back then.
pub(crate) async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let kept = [Family::V4, Family::V6].map(|family| keep(&core, family, stop.clone()));
    let overdue = async {
        let _ = stop.wait_for(|stop| *stop).await;
        sleep(STOP_PATIENCE).await;
    };
    tokio::select! {
        biased;
        _ = futures_util::future::join_all(kept) => {}
        () = overdue => tracing::debug!("the router is not waited for any longer"),
    }
}

async fn keep(core: &Arc<Core>, family: Family, mut stop: watch::Receiver<bool>) {
    if core.mapping.state_for(family) != State::Asking {
        return;
    }
    let port = core.endpoint.local_address().port();
    let (mut held, mut retry, mut rng) = (None, RETRY.0, core.rng());
    loop {
        let route = Route::find(family);
        // A stop does not cut this short: a port that was opened meanwhile is given back.
        let asked = match route {
            Some(route) => ask(Wish::new(route, port, &core.identity.key), held.take()).await,
            None => Err(Failure::NoRouter),
        };
        let (state, pause) = match asked {
            Ok(lease) => {
                retry = RETRY.0;
                let lease = held.insert(lease);
                (lease.state(), lease.pause(Instant::now()))
            }
            Err(why) => {
                let pause = retry;
                retry = (2 * retry).min(RETRY.1);
                (State::Failed { why }, pause)
            }
        };
        publish(core, family, state).await;
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            () = sleep(pause.mul_f64(rng.random_range(0.8..1.0))) => {}
            () = moved(family, route) => retry = RETRY.0,
        }
    }
    if let Some(lease) = held {
        lease.give_back().await;
    }
}

/// Renews the lease that is held, or gets a new one.
async fn ask(wish: Wish, held: Option<Lease>) -> Result<Lease, Failure> {
    let Some(held) = held else { return Lease::get(wish).await };
    if held.wish != wish {
        // From another network this fails at once, and the lease runs out by itself.
        held.give_back().await;
        return Lease::get(wish).await;
    }
    if let Ok(renewed) = held.renewed().await {
        return Ok(renewed);
    }
    // A router that was started anew may answer elsewhere. A silent one still keeps what it has promised.
    match Lease::get(wish).await {
        Err(Failure::Silent) if Instant::now() < held.ends => Ok(held),
        got => got,
    }
}

/// Returns when the machine has another address or router.
async fn moved(family: Family, from: Option<Route>) {
    while Route::find(family) == from {
        sleep(ROUTE_INTERVAL).await;
    }
}

async fn publish(core: &Arc<Core>, family: Family, state: State) {
    if !core.mapping.set(family, state) {
        return;
    }
    crate::reach::tell_addresses(core).await;
    tracing::info!("port mapping for {family}: {state}");
}
