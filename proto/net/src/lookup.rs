//! Resolves host names, with a timeout. Nothing is cached, because members' homes have dynamic addresses.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use potluck_proto::human::Address;
use potluck_proto::text::excerpt;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::limits::MAX_ADDRESSES;

/// How long a look-up may take. glibc gives each of three name servers five seconds, twice.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits concurrent look-ups, which cannot be cancelled.
static LOOKUPS: Semaphore = Semaphore::const_new(8);

/// Resolves an address to at least one and at most eight socket addresses. The error is a sentence for the user.
pub async fn look_up(address: &Address) -> Result<Vec<SocketAddr>, String> {
    let (host, port) = match address {
        Address::Numeric(address) => return Ok(vec![*address]),
        Address::Named(host, port) => (host, *port),
    };
    match timeout(LOOKUP_TIMEOUT, resolve(host.clone(), port)).await {
        Ok(Ok(found)) if !found.is_empty() => Ok(found),
        Ok(Ok(_)) => Err(format!("{} has no address", excerpt(host))),
        Ok(Err(error)) => Err(format!("{} cannot be looked up: {error}", excerpt(host))),
        Err(_) => Err(format!("{} cannot be looked up within {LOOKUP_TIMEOUT:?}", excerpt(host))),
    }
}

/// Uses its own thread, so that a hanging resolver holds up neither disk work nor the program's end.
async fn resolve(host: String, port: u16) -> std::io::Result<Vec<SocketAddr>> {
    let permit = LOOKUPS.acquire().await;
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("look-up".into()).spawn(move || {
        let _ = sender.send((host, port).to_socket_addrs().map(|found| found.take(MAX_ADDRESSES).collect()));
        drop(permit);
    })?;
    receiver.await.map_err(std::io::Error::other)?
}
