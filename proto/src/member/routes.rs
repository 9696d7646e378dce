//! How to reach the members, derived from their records (addresses) and their *advertisements* (host names and
//! reachability) in the member table. The transport does the dialling.
//!
//! A node behind a NAT is reached through *rendezvous nodes*: publicly reachable members to which it stays connected.
//! *Bootstrap addresses* are those that an invite token names for a newcomer's first contact.

use super::peer::{Peer, RouteHints};
use super::{MemberTable, SignedRecord};
use crate::human::Address;
use crate::id::NodeId;
use crate::invite::{HOST_LIMIT, MAX_BOOTSTRAP_ADDRESSES};
use crate::records::advertisement::{RENDEZVOUS_NODES, Reachability, SignedAdvertisement, is_global, is_global_ipv4};
use crate::records::loss_vote::witnesses;

/// A read-only view of the ways to reach the members.
#[derive(Debug, Clone, Copy)]
pub struct Routes<'a> {
    table: &'a MemberTable,
}

impl MemberTable {
    /// Returns a view of the ways to reach the members.
    #[must_use]
    pub fn routes(&self) -> Routes<'_> {
        Routes { table: self }
    }
}

impl Routes<'_> {
    /// Returns the reachability that a node advertises.
    #[must_use]
    pub fn reachability(self, node: &NodeId) -> Reachability {
        self.table.advertisement(node).map_or(Reachability::Unknown, |advertisement| advertisement.content.reachability)
    }

    /// Whether a node advertises that it relays packets.
    #[must_use]
    pub fn relays(self, node: &NodeId) -> bool {
        self.table.advertisement(node).is_some_and(|advertisement| advertisement.content.relays)
    }

    /// Returns a node's key with the addresses of its record.
    #[must_use]
    pub fn peer(self, node: &NodeId) -> Option<Peer> {
        Some(Peer { key: (*node).into(), addresses: self.table.record(node)?.addresses.clone() })
    }

    /// The publicly reachable members that can introduce callers to `node`. Those that are up come first, then those
    /// with IPv4, then those that relay. Each node has its own order, which spreads the load.
    #[must_use]
    pub fn rendezvous_nodes(self, node: &NodeId, is_up: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let public_nodes =
            self.table.members().map(SignedRecord::node).filter(|member| self.reachability(member).is_public());
        let (up_nodes, down_nodes): (Vec<_>, Vec<_>) = public_nodes.partition(&is_up);
        let mut candidates = [pick_by_hash(node, up_nodes), pick_by_hash(node, down_nodes)].concat();
        let has_ipv4 = |candidate: &NodeId| {
            self.table
                .record(candidate)
                .is_some_and(|record| record.addresses.iter().any(|address| is_global_ipv4(address.ip())))
        };
        candidates.sort_by_cached_key(|candidate| (!is_up(candidate), !has_ipv4(candidate), !self.relays(candidate)));
        candidates
    }

    /// Returns the bootstrap addresses for an invite token, each with its node.
    ///
    /// The token's holder has no rendezvous node yet, so the *preferred* node is a publicly reachable one, and the
    /// `inviter` if possible. The token has space for only a few addresses, which are taken in this order:
    ///
    /// 1. the best address of the preferred node;
    /// 2. the best address of each other publicly reachable node;
    /// 3. the inviter's LAN addresses, for a newcomer on the same LAN;
    /// 4. the preferred node's other addresses, and the best address of every remaining node.
    #[must_use]
    pub fn bootstrap_addresses(
        self,
        inviter: Option<NodeId>,
        is_up: impl Fn(&NodeId) -> bool,
    ) -> Vec<(NodeId, Address)> {
        let is_usable =
            |node: &NodeId| Some(*node) == inviter || (is_up(node) && self.table.advertisement(node).is_some());
        let mut nodes: Vec<NodeId> = self.table.members().map(SignedRecord::node).filter(is_usable).collect();
        nodes.sort_by_key(|node| (!self.reachability(node).is_public(), Some(*node) != inviter));
        let Some(preferred_node) = nodes.first().copied() else { return Vec::new() };

        let other_public_nodes = nodes.iter().skip(1).filter(|node| self.reachability(node).is_public());
        let is_on_lan =
            |(_, address): &(NodeId, Address)| matches!(address, Address::Numeric(socket) if !is_global(socket.ip()));
        let mut candidates = Vec::from_iter(self.best_address(preferred_node));
        candidates.extend(other_public_nodes.filter_map(|node| self.best_address(*node)));
        candidates.extend(self.addresses_of(inviter.unwrap_or(preferred_node)).into_iter().filter(is_on_lan));
        candidates.extend(self.addresses_of(preferred_node));
        candidates.extend(nodes.iter().filter_map(|node| self.best_address(*node)));

        let mut addresses = Vec::new();
        for candidate in candidates {
            if addresses.len() < MAX_BOOTSTRAP_ADDRESSES && !addresses.contains(&candidate) {
                addresses.push(candidate);
            }
        }
        addresses
    }

    /// Returns the publicly reachable members, each with its best address.
    #[must_use]
    pub fn public_addresses(self) -> Vec<(NodeId, Address)> {
        let public_nodes =
            self.table.members().map(SignedRecord::node).filter(|node| self.reachability(node).is_public());
        public_nodes.filter_map(|node| self.best_address(node)).collect()
    }

    fn best_address(self, node: NodeId) -> Option<(NodeId, Address)> {
        self.addresses_of(node).into_iter().next()
    }

    /// Whether the founder has switched the DHT on. The choice outlasts the founder's node.
    #[must_use]
    pub fn has_founder_chosen_dht(self) -> bool {
        self.table.records().any(|record| record.cert.is_founder() && self.has_chosen_dht(&record.node()))
    }

    /// Whether any node may have published its address on the DHT. That includes a node that others have voted lost, as
    /// it may return.
    #[must_use]
    pub fn uses_dht(self) -> bool {
        self.has_founder_chosen_dht()
            || self.table.members_including_voted_lost().any(|node| self.has_chosen_dht(&node))
    }

    fn has_chosen_dht(self, node: &NodeId) -> bool {
        self.table.advertisement(node).is_some_and(|advertisement| advertisement.capabilities.uses_dht)
    }

    /// Returns a node's host names that are short enough for a token, and then its IP addresses, the most widely usable
    /// first. Names come first because they stay valid when an address changes.
    fn addresses_of(self, node: NodeId) -> Vec<(NodeId, Address)> {
        let mut addresses = self.peer(&node).map(|peer| peer.addresses).unwrap_or_default();
        addresses.sort_by_key(|address| (!is_global_ipv4(address.ip()), !is_global(address.ip())));
        let names =
            self.table.advertisement(&node).into_iter().flat_map(|advertisement| &advertisement.content.host_names);
        let names = names.filter(|(host, _)| host.len() <= HOST_LIMIT);
        let names = names.filter_map(|(host, port)| Address::parse(host, *port).ok());
        names.chain(addresses.into_iter().map(Address::Numeric)).map(|address| (node, address)).collect()
    }

    /// Returns what the transport needs in order to reach a node. Without an advertisement, there are no hints.
    #[must_use]
    pub fn route_hints(self, node: &NodeId, is_up: impl Fn(&NodeId) -> bool) -> RouteHints {
        let Some(SignedAdvertisement { content, .. }) = self.table.advertisement(node) else {
            return RouteHints::default();
        };
        RouteHints {
            addresses: self.peer(node).map(|peer| peer.addresses).unwrap_or_default(),
            names: content.host_names.clone(),
            is_behind_nat: content.reachability.is_behind_nat(),
            is_up: is_up(node),
            rendezvous_nodes: self
                .rendezvous_nodes(node, is_up)
                .iter()
                // Try one more than the node stays connected to, because the two sides may disagree about which are up.
                .take(RENDEZVOUS_NODES + 1)
                .filter_map(|node| self.peer(node))
                .collect(),
        }
    }
}

/// Picks up to 15 of the `candidates` by rendezvous hashing, in a stable order that is different for each `node`.
fn pick_by_hash(node: &NodeId, candidates: Vec<NodeId>) -> Vec<NodeId> {
    witnesses(node, candidates)
}
