//! The loop that asks the router for the port, renews the lease, and releases it at the end.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::lease::Lease;
use super::pcp::Ban;
use super::request::Wish;
use super::{Failure, State};
use crate::network::Network;
use crate::os::route::{Family, Route};

/// Time between two checks for a change of network.
const ROUTE_INTERVAL: Duration = Duration::from_secs(5);

/// The first and the longest wait after a failure; it doubles.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));

/// How long a stopping node waits for the router to release its port.
const STOP_PATIENCE: Duration = Duration::from_secs(3);

/// Keeps the port open until `stop` is set, then releases it.
pub(crate) async fn run(network: Arc<Network>, mut stop: watch::Receiver<bool>) {
    let kept = [Family::V4, Family::V6].map(|family| keep(&network, family, stop.clone()));
    let overdue = async {
        let _ = stop.wait_for(|stop| *stop).await;
        sleep(STOP_PATIENCE).await;
    };
    tokio::select! {
        biased;
        _ = futures_util::future::join_all(kept) => {}
        () = overdue => tracing::debug!("timed out waiting for the router"),
    }
}

async fn keep(network: &Arc<Network>, family: Family, mut stop: watch::Receiver<bool>) {
    if network.mapping.state_for(family) != State::Asking {
        return;
    }
    let port = network.ctx.endpoint.local_address().port();
    let mut held = None;
    let mut retry = RETRY.0;
    let mut rng = network.ctx.rng();
    let mut ban = Ban::default();
    loop {
        let route = Route::find(family);
        // A stop does not cancel this, so that a port opened meanwhile gets released.
        let asked = match route {
            Some(route) => ask(Wish::new(route, port, &network.ctx.identity.key), held.take(), &mut ban).await,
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
        publish(network, family, state).await;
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
async fn ask(wish: Wish, held: Option<Lease>, ban: &mut Ban) -> Result<Lease, Failure> {
    let Some(held) = held else { return Lease::get(wish, ban).await };
    if held.wish != wish {
        // From another network this fails at once, and the lease simply expires.
        held.give_back().await;
        return Lease::get(wish, ban).await;
    }
    // A restarted router may answer elsewhere. A silent one still honours the lease.
    let got = match held.renewed(ban).await {
        Err(_) => Lease::get(wish, ban).await,
        renewed => renewed,
    };
    match got {
        Err(Failure::Silent) if Instant::now() < held.ends => Ok(held),
        Ok(new) if held.is_left_by(&new) => {
            held.give_back().await;
            Ok(new)
        }
        got => got,
    }
}

/// Waits until the machine's address or router changes.
async fn moved(family: Family, from: Option<Route>) {
    while Route::find(family) == from {
        sleep(ROUTE_INTERVAL).await;
    }
}

async fn publish(network: &Arc<Network>, family: Family, state: State) {
    if !network.mapping.set(family, state) {
        return;
    }
    crate::network::reach::tell_addresses(network).await;
    tracing::info!("port mapping for {family}: {state}");
}
