//! Makes, accepts and keeps connections: TLS, the Hello, and the choice of one connection for each peer.

pub(in crate::transport) mod accept;
pub(in crate::transport) mod backoff;
pub(in crate::transport) mod close_code;
pub(in crate::transport) mod dial;
mod hello;
pub(in crate::transport) mod link;
pub(in crate::transport) mod pool;
pub(in crate::transport) mod quic;
pub(in crate::transport) mod tls;
