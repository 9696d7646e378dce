//! A request for a port and the router's grant, independent of the protocol.

use std::net::SocketAddr;

use potluck_proto::key::SecretKey;

use crate::network::route::Route;

/// Requested lifetime of a mapping, in seconds. After a crash the port stays open this long.
pub(super) const LEASE_S: u32 = 3600;

/// A request to one router for one port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Wish {
    pub(super) route: Route,
    /// The port that the node listens on.
    pub(super) port: u16,
    /// PCP requires this to change a lease. It is derived from the node key, so it survives a crash.
    pub(super) nonce: [u8; 12],
}

impl Wish {
    pub(super) fn new(route: Route, port: u16, key: &SecretKey) -> Self {
        let (mut hasher, mut nonce) = (blake3::Hasher::new_derive_key("potluck 2026 port mapping nonce"), [0; 12]);
        hasher.update(&*key.seed()).update(route.own.to_string().as_bytes()).finalize_xof().fill(&mut nonce);
        Self { route, port, nonce }
    }
}

/// The external address and lifetime that a router granted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) outside: SocketAddr,
    pub(super) seconds: u32,
}
