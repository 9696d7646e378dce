//! Potluck's transport: calls and datagrams over QUIC, between peers that are identified by their Ed25519 keys.
//!
//! A process holds one [`Endpoint`]. The modules form layers, and each imports only from those listed after it:
//!
//! - `endpoint`: the public handle.
//! - `rpc`: makes and serves calls, including those for NAT traversal.
//! - `connection`: dials and accepts connections, and exchanges the *Hello*, in which both sides show their
//!   certificates.
//! - `exchange`: one request and its reply, on one stream.
//! - `context`: the state that all tasks of an endpoint share.
//! - `link`: a connection that has passed the Hello, and the pool that picks one link per peer.
//! - `quic`: the configuration of QUIC and TLS, and framing.
//! - `nat`: the relay, and the demultiplexer that separates relayed packets from QUIC's own.
//! - `udp`: the socket, the upload limit and congestion control.
//!
//! The transport only moves messages: the [`Gate`] admits peers, and the [`Service`] answers them. Every queue, buffer
//! and wait has a limit, in [`EndpointLimits`] or as a constant in `limits`.
//!
//! A request whose connection breaks is retried over another, so every request must be idempotent. The transport never
//! retries a request that was answered, even with an error.

mod connection;
mod context;
mod counters;
pub mod dht;
mod endpoint;
mod error;
mod exchange;
mod limits;
mod link;
mod lookup;
mod nat;
mod quic;
mod rpc;
mod udp;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::cert::{DeviceCert, MemberCert};
use potluck_proto::key::PublicKey;
use potluck_proto::wire;

pub use self::counters::EndpointStats;
pub use self::endpoint::Endpoint;
pub use self::error::{BindError, CallError};
pub use self::limits::{EndpointLimits, MIN_RATE_LIMIT, SMALLEST_PACKET, frame_timeout};
pub use self::lookup::{LOOKUP_TIMEOUT, look_up};
pub use crate::quic::tls::crypto_provider;
pub use crate::rpc::rendezvous::ReachabilityTest;
pub use crate::udp::rate::RateLimiter;

/// Largest datagram that always fits into one packet, in bytes.
pub const DATAGRAM_LIMIT: usize = 1162;

/// A peer's role, as the gate determined it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRole {
    /// A member of the cluster.
    Node(MemberCert),
    /// A device of an admitted vault.
    Device(DeviceCert),
    /// A peer without a certificate. It may send only short messages without a payload.
    Stranger,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The key that it proved in the handshake.
    pub key: PublicKey,
    /// The role that the gate gave it.
    pub role: PeerRole,
    /// Where its packets come from.
    pub address: SocketAddr,
}

impl Caller {
    /// Whether its packets come through a relay. Its address then means nothing outside this process.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        nat::routes::is_virtual(self.address)
    }
}

/// Admission control: supplies this process's Hello and checks the peer's, at both ends of each connection.
///
/// The methods are called on the tasks that move packets: they must be quick and must not block.
pub trait Gate: Send + Sync + 'static {
    /// This process's Hello. The transport fills in the versions and the software.
    fn hello(&self) -> wire::Hello;

    /// Checks a peer that proved `key` in the handshake. An error is sent to the peer and closes the connection.
    fn admit(&self, key: PublicKey, hello: &wire::Hello) -> Result<PeerRole, wire::Error>;

    /// Checks before every request and datagram that the caller has not been revoked or evicted.
    fn still_admitted(&self, caller: &Caller) -> Result<(), wire::Error> {
        let _ = caller;
        Ok(())
    }
}

/// A service's response to a request.
#[derive(Clone, Debug)]
pub struct ServiceResponse {
    /// The reply.
    pub reply: wire::reply::Kind,
    /// The payload, as buffers that are sent in order without copying.
    pub payload: Vec<Bytes>,
}

impl ServiceResponse {
    /// A reply without payload.
    #[must_use]
    pub fn without_payload(reply: wire::reply::Kind) -> Self {
        Self { reply, payload: Vec::new() }
    }
}

/// Handles the requests and datagrams of peers.
pub trait Service: Send + Sync + 'static {
    /// Serves one request. The future is run to its end even if the caller has gone, and dropped only after
    /// [`EndpointLimits::service_timeout`]. A panic is answered with INTERNAL.
    fn call(
        self: Arc<Self>,
        caller: Caller,
        request: wire::request::Kind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<ServiceResponse, wire::Error>>;

    /// Handles one datagram. Must be quick and must not block.
    fn datagram(&self, caller: &Caller, data: Bytes);

    /// Estimates the payload bytes of the answer to `request`. They are reserved in [`EndpointLimits::response_budget`]
    /// from before the call until the answer is sent. An estimate above the budget reserves all of it.
    fn answer_bytes(&self, request: &wire::request::Kind) -> usize {
        let _ = request;
        0
    }
}
