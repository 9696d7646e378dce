//! Gives each *circuit*, a connection through a relay, a made-up *virtual address*, so that QUIC can treat a relayed
//! peer like any other. Also validates the addresses that peers report.
//!
//! A virtual address belongs to the circuit, not to the peer, because a relay cannot prove whose packets it carries. If
//! each peer had one address, a relay could claim to carry that peer, and so take over a connection that runs through
//! another relay. A connection that loses its relay is dialled again.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use potluck_proto::records::advertisement::is_global;
use tokio::time::Instant;

/// Most circuits that end here, and most of them through one relay.
const MAX_ROUTES: usize = 16_384;
const MAX_ROUTES_PER_RELAY: usize = 2048;

/// Virtual addresses lie in 0.0.0.0/8, which no network routes (RFC 1122).
pub(crate) fn is_virtual(address: SocketAddr) -> bool {
    matches!(address.ip().to_canonical(), IpAddr::V4(ip) if ip.octets()[0] == 0)
}

/// Converts an IPv4-mapped address from a dual-stack socket to plain IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Parses an address reported by a peer; `None` unless it is a unicast address that packets can reach.
pub(crate) fn parse_address(reported: &str) -> Option<SocketAddr> {
    let is_host = |address: &SocketAddr| {
        !(is_virtual(*address) || address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0)
    };
    reported.parse().ok().map(canonical).filter(is_host)
}

/// Returns whether a peer at `reporter` may direct packets to `target`. A peer on the Internet must not point into the
/// LAN, and only a peer on loopback may point to loopback.
pub(crate) fn may_redirect(reporter: SocketAddr, target: SocketAddr) -> bool {
    // The pairs sort as Internet (false, false), LAN (true, false), loopback (true, true).
    let nearness = |address: SocketAddr| (!is_global(address.ip()), address.ip().is_loopback());
    nearness(target) <= nearness(reporter)
}

/// The next machine on a packet's path, and the local IP address to send from, which that machine expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hop {
    pub(crate) address: SocketAddr,
    pub(crate) local: Option<IpAddr>,
}

/// One circuit that ends at this process.
#[derive(Debug)]
struct Route {
    relay: Hop,
    /// The circuit's number, which the relay has picked at random.
    circuit: u64,
    last_traffic: Instant,
}

/// The relayed circuits that end at this process.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    by_address: BTreeMap<SocketAddr, Route>,
    by_circuit: BTreeMap<(SocketAddr, u64), SocketAddr>,
    /// The number of virtual addresses assigned so far. The next one is derived from it.
    assigned: u64,
}

impl Routes {
    /// Returns a circuit's virtual address, assigning one if needed; `None` if there are too many circuits.
    pub(crate) fn add(&mut self, relay: Hop, circuit: u64, now: Instant) -> Option<SocketAddr> {
        if let Some(known) = self.record_traffic(relay.address, circuit, now) {
            return Some(known);
        }
        let of_relay = self.by_circuit.range((relay.address, 0)..=(relay.address, u64::MAX)).count();
        if self.by_address.len() >= MAX_ROUTES || of_relay >= MAX_ROUTES_PER_RELAY {
            return None;
        }
        self.assigned += 1;
        // Spread the counter over the address and the port. One bit is set in each, because neither may be all zeros.
        // So the first circuit gets 0.128.0.1:32768.
        let [.., a, b, c, d, e] = self.assigned.to_be_bytes();
        let address = SocketAddr::from((Ipv4Addr::new(0, a | 0x80, d, e), u16::from_be_bytes([b | 0x80, c])));
        self.by_circuit.insert((relay.address, circuit), address);
        self.by_address.insert(address, Route { relay, circuit, last_traffic: now });
        Some(address)
    }

    /// Records traffic on a circuit and returns its virtual address.
    pub(super) fn record_traffic(&mut self, relay: SocketAddr, circuit: u64, now: Instant) -> Option<SocketAddr> {
        let address = *self.by_circuit.get(&(relay, circuit))?;
        self.by_address.get_mut(&address)?.last_traffic = now;
        Some(address)
    }

    /// Returns the relay and the circuit number for a virtual address.
    pub(crate) fn route_of(&self, address: SocketAddr) -> Option<(Hop, u64)> {
        self.by_address.get(&address).map(|route| (route.relay, route.circuit))
    }

    /// Removes circuits that have been silent for `silence`.
    pub(crate) fn remove_expired(&mut self, silence: Duration, now: Instant) {
        self.by_address.retain(|_, route| now < route.last_traffic + silence);
        self.by_circuit.retain(|_, address| self.by_address.contains_key(address));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_peer_cannot_redirect_into_a_more_local_network() {
        let all = ["192.0.2.1:1", "192.168.1.1:1", "127.0.0.1:1"].map(|text| text.parse().unwrap());
        let named = all.map(|reporter| all.map(|named| super::may_redirect(reporter, named)));
        assert_eq!(named, [[true, false, false], [true, true, false], [true; 3]]);
    }
}
