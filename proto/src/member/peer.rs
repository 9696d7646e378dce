//! How to reach a peer. The member table supplies these values, and the transport dials them.

use std::net::SocketAddr;

use crate::key::PublicKey;

/// A peer to call, and its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The key that the other side has to prove.
    pub key: PublicKey,
    /// All are tried, with staggered starts. If there are none, only an existing connection is used.
    pub addresses: Vec<SocketAddr>,
}

/// Further ways to reach a peer, for when dialling its known addresses is not enough.
#[derive(Clone, Debug, Default)]
pub struct RouteHints {
    /// The peer's newest addresses, which are tried in order to replace a relayed connection with a direct one.
    pub addresses: Vec<SocketAddr>,
    /// Host names and ports, resolved at each attempt.
    pub names: Vec<(String, u16)>,
    /// Whether the peer is behind a NAT. If so, its rendezvous nodes are asked at once.
    pub is_behind_nat: bool,
    /// Whether the peer is believed to be up.
    pub is_up: bool,
    /// Publicly reachable members that probably have a connection to the peer, the best first.
    pub rendezvous_nodes: Vec<Peer>,
}
