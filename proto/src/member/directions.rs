//! How to reach a member, derived from the table's records and advertisement. Nothing here dials.

use super::{MemberTable, SignedRecord};
use crate::advertisement::{RENDEZVOUS_NODES, SignedAdvertisement, Way, is_global, is_global_ipv4};
use crate::human::Address;
use crate::id::NodeId;
use crate::invite::{DOORS, HOST_LIMIT};
use crate::peer::{Directions, Peer};
use crate::vote::witnesses;

impl MemberTable {
    /// How a node says that it is reached.
    #[must_use]
    pub fn way(&self, node: &NodeId) -> Way {
        self.advertisement(node).map_or(Way::Unknown, |signed| signed.said.way)
    }

    /// Whether a node says that it relays.
    #[must_use]
    pub fn relays(&self, node: &NodeId) -> bool {
        self.advertisement(node).is_some_and(|signed| signed.said.relays)
    }

    /// A node with the addresses of its record.
    #[must_use]
    pub fn peer(&self, node: &NodeId) -> Option<Peer> {
        Some(Peer { key: (*node).into(), addresses: self.record(node)?.addresses.clone() })
    }

    /// The publicly reachable members that can introduce callers to `node`. Those that are up come first, then those
    /// with IPv4, then those that relay. Each node has its own order, which spreads the load.
    #[must_use]
    pub fn rendezvous_nodes(&self, node: &NodeId, is_up: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let open = self.members().map(SignedRecord::node).filter(|other| self.way(other).is_open());
        let (up, down): (Vec<_>, Vec<_>) = open.partition(&is_up);
        let mut open = [witnesses(node, up), witnesses(node, down)].concat();
        let has_ipv4 = |other: &NodeId| {
            self.record(other).is_some_and(|record| record.addresses.iter().any(|at| is_global_ipv4(at.ip())))
        };
        open.sort_by_cached_key(|other| (!is_up(other), !has_ipv4(other), !self.relays(other)));
        open
    }

    /// The addresses for a short token. Its holder has no rendezvous node yet, so open members come first, and `own`
    /// before others. If only one member is open, the second address is for a newcomer in the same house.
    #[must_use]
    pub fn doors(&self, own: Option<NodeId>, is_up: impl Fn(&NodeId) -> bool) -> Vec<(NodeId, Address)> {
        let serves = |node: &NodeId| Some(*node) == own || (is_up(node) && self.advertisement(node).is_some());
        let mut nodes: Vec<NodeId> = self.members().map(SignedRecord::node).filter(serves).collect();
        nodes.sort_by_key(|node| (!self.way(node).is_open(), Some(*node) != own));
        let Some(first) = nodes.first().copied() else { return Vec::new() };
        let is_local = |(_, at): &(NodeId, Address)| matches!(at, Address::Numeric(at) if !is_global(at.ip()));
        let best = |node: &NodeId| self.places(*node).into_iter().next();
        let open = nodes.iter().skip(1).filter(|node| self.way(node).is_open()).filter_map(best);
        let house = self.places(own.unwrap_or(first)).into_iter().filter(is_local);
        let mut doors = Vec::new();
        let rest = self.places(first).into_iter().chain(nodes.iter().filter_map(best));
        for door in best(&first).into_iter().chain(open).chain(house).chain(rest) {
            if doors.len() < DOORS && !doors.contains(&door) {
                doors.push(door);
            }
        }
        doors
    }

    /// The members that anybody can dial, each with its best address.
    #[must_use]
    pub fn open_doors(&self) -> Vec<(NodeId, Address)> {
        let open = self.members().map(SignedRecord::node).filter(|node| self.way(node).is_open());
        open.filter_map(|node| self.places(node).into_iter().next()).collect()
    }

    /// Whether the cluster's open machines announce themselves on the DHT. The choice outlasts the founder's machine.
    #[must_use]
    pub fn has_founder_chosen_dht(&self) -> bool {
        self.records().any(|record| record.cert.capacity_limit() == 0 && self.has_chosen_dht(&record.node()))
    }

    /// Whether any machine may be found there.
    #[must_use]
    pub fn uses_dht(&self) -> bool {
        self.has_founder_chosen_dht() || self.electors().any(|node| self.has_chosen_dht(&node))
    }

    fn has_chosen_dht(&self, node: &NodeId) -> bool {
        self.advertisement(node).is_some_and(|said| said.capabilities.uses_dht)
    }

    /// A node's short names, which outlast addresses, then its addresses by how many can use them.
    fn places(&self, node: NodeId) -> Vec<(NodeId, Address)> {
        let mut addresses = self.peer(&node).map(|peer| peer.addresses).unwrap_or_default();
        addresses.sort_by_key(|at| (!is_global_ipv4(at.ip()), !is_global(at.ip())));
        let names = self.advertisement(&node).into_iter().flat_map(|signed| &signed.said.names);
        let names = names.filter(|(host, _)| host.len() <= HOST_LIMIT);
        let names = names.filter_map(|(host, port)| Address::read(host, *port).ok());
        names.chain(addresses.into_iter().map(Address::Numeric)).map(|place| (node, place)).collect()
    }

    /// What the transport has to know to reach a node. A node without an advertisement is only dialled.
    #[must_use]
    pub fn directions(&self, node: &NodeId, is_up: impl Fn(&NodeId) -> bool) -> Directions {
        let Some(SignedAdvertisement { said, .. }) = self.advertisement(node) else { return Directions::default() };
        Directions {
            addresses: self.peer(node).map(|peer| peer.addresses).unwrap_or_default(),
            names: said.names.clone(),
            is_hidden: said.way.is_hidden(),
            is_up: is_up(node),
            rendezvous_nodes: self
                .rendezvous_nodes(node, is_up)
                .iter()
                .take(RENDEZVOUS_NODES + 1)
                .filter_map(|node| self.peer(node))
                .collect(),
        }
    }
}
