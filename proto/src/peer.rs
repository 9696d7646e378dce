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

/// Other ways to reach a peer than its known addresses.
#[derive(Clone, Debug, Default)]
pub struct Directions {
    /// Its newest addresses, for trying to replace a relayed connection with a direct one.
    pub addresses: Vec<SocketAddr>,
    /// Host names and ports, resolved at each attempt.
    pub names: Vec<(String, u16)>,
    /// It cannot simply be dialled: its rendezvous nodes are asked at once.
    pub is_hidden: bool,
    /// It is believed to be up.
    pub is_up: bool,
    /// Members that are likely to have a connection to it, the best first.
    pub rendezvous_nodes: Vec<Peer>,
}
