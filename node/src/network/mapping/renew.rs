//! The node's background task for port mapping. For IPv4 and IPv6 separately, it acquires a lease from the router,
//! renews it, starts over when the machine changes networks, and releases it at shutdown.

use std::sync::Arc;
use std::time::Duration;

use potluck_sys::backoff::Backoff;
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::lease::Lease;
use super::pcp::PcpErrorCache;
use super::request::MappingRequest;
use super::{MappingFailure, State};
use crate::network::Network;
use crate::os::route::{DefaultRoute, IpFamily};

/// Time between two checks for a change of network.
const ROUTE_INTERVAL: Duration = Duration::from_secs(5);

/// The wait after a failure doubles between these bounds.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// How long a stopping node waits for the router to release its port.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps the port open until `stop` is set, then releases it.
pub(crate) async fn run(network: Arc<Network>, mut stop: watch::Receiver<bool>) {
    let mappings = [IpFamily::V4, IpFamily::V6].map(|family| maintain_mapping(&network, family, stop.clone()));
    let overdue = async {
        let _ = stop.wait_for(|stop| *stop).await;
        sleep(RELEASE_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        _ = futures_util::future::join_all(mappings) => {}
        () = overdue => tracing::debug!("timed out waiting for the router"),
    }
}

/// Maintains the mapping for one IP version, unless port mapping is disabled for it.
async fn maintain_mapping(network: &Arc<Network>, family: IpFamily, mut stop: watch::Receiver<bool>) {
    // `Asking` is the initial state of each IP version for which port mapping is enabled.
    if network.mapping.state_for(family) != State::Asking {
        return;
    }
    let port = network.ctx.endpoint.local_address().port();
    let mut held_lease = None;
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut rng = network.ctx.rng();
    // A request that the router has refused by PCP is not repeated while that error lasts.
    let mut error_cache = PcpErrorCache::default();
    loop {
        let route = DefaultRoute::find(family);
        // Shutdown does not cancel this request, so that a port that it opens is released afterwards.
        let result = match route {
            Some(route) => {
                renew_or_acquire(
                    MappingRequest::new(route, port, &network.ctx.identity.key),
                    held_lease.take(),
                    &mut error_cache,
                )
                .await
            }
            None => Err(MappingFailure::NoRouter),
        };
        let (state, pause) = match result {
            Ok(lease) => {
                backoff.reset();
                let lease = held_lease.insert(lease);
                (lease.state(), lease.time_until_renewal(Instant::now()))
            }
            Err(why) => (State::Failed { why }, backoff.next_delay()),
        };
        publish(network, family, state).await;
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            () = sleep(pause.mul_f64(rng.random_range(0.8..1.0))) => {}
            () = route_changed(family, route) => backoff.reset(),
        }
    }
    if let Some(lease) = held_lease {
        lease.release().await;
    }
}

/// Renews the lease that is held, or gets a new one.
async fn renew_or_acquire(
    mapping: MappingRequest,
    held_lease: Option<Lease>,
    error_cache: &mut PcpErrorCache,
) -> Result<Lease, MappingFailure> {
    let Some(held_lease) = held_lease else { return Lease::get(mapping, error_cache).await };
    if held_lease.mapping != mapping {
        // The machine has changed networks. If the old router is out of reach, this fails at once and the lease
        // expires.
        held_lease.release().await;
        return Lease::get(mapping, error_cache).await;
    }
    // If the renewal fails, start from scratch: a restarted router may serve at another URL or by another protocol.
    let result = match held_lease.renewed(error_cache).await {
        Err(_) => Lease::get(mapping, error_cache).await,
        renewed => renewed,
    };
    match result {
        // A router that does not answer is assumed to honour the lease until that expires.
        Err(MappingFailure::NoAnswer) if Instant::now() < held_lease.expires_at => Ok(held_lease),
        // If UPnP has granted another external port, the router still has the old mapping too.
        Ok(new) if held_lease.needs_release_after(&new) => {
            held_lease.release().await;
            Ok(new)
        }
        result => result,
    }
}

/// Waits until the machine's address or router changes.
async fn route_changed(family: IpFamily, from: Option<DefaultRoute>) {
    while DefaultRoute::find(family) == from {
        sleep(ROUTE_INTERVAL).await;
    }
}

/// Records the mapping's state. If it has changed, advertises the node's new addresses.
async fn publish(network: &Arc<Network>, family: IpFamily, state: State) {
    if !network.mapping.set(family, state) {
        return;
    }
    network.publish_addresses().await;
    tracing::info!("port mapping for {family}: {state}");
}
