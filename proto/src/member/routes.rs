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
        self.table.advertisement(node).map_or(Reachability::Unknown, |signed| signed.content.reachability)
    }

    /// Whether a node advertises that it relays packets.
    #[must_use]
    pub fn relays(self, node: &NodeId) -> bool {
        self.table.advertisement(node).is_some_and(|signed| signed.content.relays)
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
        let public = self.table.members().map(SignedRecord::node).filter(|other| self.reachability(other).is_public());
        let (up, down): (Vec<_>, Vec<_>) = public.partition(&is_up);
        // `witnesses` picks up to 15 nodes by rendezvous hashing, which gives each `node` its own stable order.
        let mut public = [witnesses(node, up), witnesses(node, down)].concat();
        let has_ipv4 = |other: &NodeId| {
            self.table.record(other).is_some_and(|record| record.addresses.iter().any(|at| is_global_ipv4(at.ip())))
        };
        public.sort_by_cached_key(|other| (!is_up(other), !has_ipv4(other), !self.relays(other)));
        public
    }

    /// Returns the bootstrap addresses for an invite token, each with its node.
    ///
    /// The token's holder has no rendezvous node yet, so publicly reachable members come first, and the inviter's `own`
    /// node before others. If only one member is publicly reachable, the second address is for a newcomer on the LAN.
    #[must_use]
    pub fn bootstrap_addresses(self, own: Option<NodeId>, is_up: impl Fn(&NodeId) -> bool) -> Vec<(NodeId, Address)> {
        let is_usable = |node: &NodeId| Some(*node) == own || (is_up(node) && self.table.advertisement(node).is_some());
        let mut nodes: Vec<NodeId> = self.table.members().map(SignedRecord::node).filter(is_usable).collect();
        nodes.sort_by_key(|node| (!self.reachability(node).is_public(), Some(*node) != own));
        let Some(first) = nodes.first().copied() else { return Vec::new() };

        let is_local = |(_, at): &(NodeId, Address)| matches!(at, Address::Numeric(at) if !is_global(at.ip()));
        let best_address = |node: &NodeId| self.addresses_of(*node).into_iter().next();
        let other_public =
            nodes.iter().skip(1).filter(|node| self.reachability(node).is_public()).filter_map(best_address);
        let on_lan = self.addresses_of(own.unwrap_or(first)).into_iter().filter(is_local);
        let rest = self.addresses_of(first).into_iter().chain(nodes.iter().filter_map(best_address));

        let mut chosen = Vec::new();
        for candidate in best_address(&first).into_iter().chain(other_public).chain(on_lan).chain(rest) {
            if chosen.len() < MAX_BOOTSTRAP_ADDRESSES && !chosen.contains(&candidate) {
                chosen.push(candidate);
            }
        }
        chosen
    }

    /// Returns the publicly reachable members, each with its best address.
    #[must_use]
    pub fn public_addresses(self) -> Vec<(NodeId, Address)> {
        let public = self.table.members().map(SignedRecord::node).filter(|node| self.reachability(node).is_public());
        public.filter_map(|node| self.addresses_of(node).into_iter().next()).collect()
    }

    /// Whether the founder has switched the DHT on. The choice outlasts the founder's node.
    #[must_use]
    pub fn has_founder_chosen_dht(self) -> bool {
        self.table.records().any(|record| record.cert.is_founder() && self.has_chosen_dht(&record.node()))
    }

    /// Whether any node may have published its address on the DHT.
    #[must_use]
    pub fn uses_dht(self) -> bool {
        self.has_founder_chosen_dht() || self.table.members_ignoring_votes().any(|node| self.has_chosen_dht(&node))
    }

    fn has_chosen_dht(self, node: &NodeId) -> bool {
        self.table.advertisement(node).is_some_and(|signed| signed.capabilities.uses_dht)
    }

    /// Returns a node's short host names, which outlast addresses, then its IP addresses, the most widely usable first.
    fn addresses_of(self, node: NodeId) -> Vec<(NodeId, Address)> {
        let mut addresses = self.peer(&node).map(|peer| peer.addresses).unwrap_or_default();
        addresses.sort_by_key(|at| (!is_global_ipv4(at.ip()), !is_global(at.ip())));
        let names = self.table.advertisement(&node).into_iter().flat_map(|signed| &signed.content.host_names);
        let names = names.filter(|(host, _)| host.len() <= HOST_LIMIT);
        let names = names.filter_map(|(host, port)| Address::read(host, *port).ok());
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
