//! How to reach a member, derived from the table's records and whereabouts. Nothing here dials.

use super::{MemberTable, SignedRecord};
use crate::id::NodeId;
use crate::transport::{Directions, Peer};
use crate::vote::witnesses;
use crate::whereabouts::{GO_BETWEENS, SignedWhereabouts, Way, is_global_ipv4};

impl MemberTable {
    /// How a node says that it is reached.
    #[must_use]
    pub fn way(&self, node: &NodeId) -> Way {
        self.whereabouts(node).map_or(Way::Unknown, |signed| signed.said.way)
    }

    /// Whether a node says that it relays.
    #[must_use]
    pub fn relays(&self, node: &NodeId) -> bool {
        self.whereabouts(node).is_some_and(|signed| signed.said.relays)
    }

    /// A node with the addresses of its record.
    #[must_use]
    pub fn peer(&self, node: &NodeId) -> Option<Peer> {
        Some(Peer { key: (*node).into(), addresses: self.record(node)?.addresses.clone() })
    }

    /// The publicly reachable members that can introduce callers to `node`. Those that are up come first, then those
    /// with IPv4, then those that relay. Each node has its own order, which spreads the load.
    #[must_use]
    pub fn go_betweens(&self, node: &NodeId, is_up: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let open = self.members().map(SignedRecord::node).filter(|other| self.way(other).is_open());
        let (up, down): (Vec<_>, Vec<_>) = open.partition(&is_up);
        let mut open = [witnesses(node, up), witnesses(node, down)].concat();
        let has_ipv4 = |other: &NodeId| {
            self.record(other).is_some_and(|record| record.addresses.iter().any(|at| is_global_ipv4(at.ip())))
        };
        open.sort_by_cached_key(|other| (!is_up(other), !has_ipv4(other), !self.relays(other)));
        open
    }

    /// What the transport has to know to reach a node. A released node has no whereabouts, and is only dialled.
    #[must_use]
    pub fn directions(&self, node: &NodeId, is_up: impl Fn(&NodeId) -> bool) -> Directions {
        let Some(SignedWhereabouts { said, .. }) = self.whereabouts(node) else { return Directions::default() };
        Directions {
            addresses: self.peer(node).map(|peer| peer.addresses).unwrap_or_default(),
            names: said.names.clone(),
            is_hidden: said.way.is_hidden(),
            is_up: is_up(node),
            go_betweens: self
                .go_betweens(node, is_up)
                .iter()
                .take(GO_BETWEENS + 1)
                .filter_map(|node| self.peer(node))
                .collect(),
        }
    }
}
