//! Makes, accepts and keeps connections: TLS, the Hello, and the choice of one connection for each peer.

pub(crate) mod accept;
pub(crate) mod backoff;
pub(crate) mod close_code;
pub(crate) mod dial;
mod hello;
pub(crate) mod link;
pub(crate) mod pool;
pub(crate) mod quic;
pub(crate) mod tls;
