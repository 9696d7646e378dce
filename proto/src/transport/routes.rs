//! The ends of relayed connections: QUIC knows each circuit by a made-up address.
//!
//! The address belongs to the circuit, not to the peer. A relay cannot prove whose packets it brings, and could
//! otherwise draw another relay's connection to itself. A connection whose relay goes is made anew.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use crate::whereabouts::is_global;

/// Most circuits that end here, and most of them through one relay.
const ROUTES: usize = 16_384;
const ROUTES_PER_RELAY: usize = 2048;

/// Whether an address is made up. They lie in 0.0.0.0/8, which no network routes (RFC 1122).
pub(super) fn is_virtual(address: SocketAddr) -> bool {
    matches!(address.ip().to_canonical(), IpAddr::V4(ip) if ip.octets()[0] == 0)
}

/// An IPv4 address as such, also from a socket for both versions.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// An address that another has told, if packets can go there.
pub(super) fn parse_address(told: &str) -> Option<SocketAddr> {
    let is_host = |address: &SocketAddr| {
        !(is_virtual(*address) || address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0)
    };
    told.parse().ok().map(canonical).filter(is_host)
}

/// Whether packets go to an address on the word of one at `teller`: nobody outside points into this house or machine.
pub(super) fn may_name(teller: SocketAddr, named: SocketAddr) -> bool {
    let nearness = |address: SocketAddr| (!is_global(address.ip()), address.ip().is_loopback());
    nearness(named) <= nearness(teller)
}

/// The next machine on a packet's way, and the own address by which it knows this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hop {
    pub(super) address: SocketAddr,
    pub(super) local: Option<IpAddr>,
}

#[derive(Debug)]
struct Route {
    relay: Hop,
    circuit: u64,
    heard: Instant,
}

/// The circuits that end here.
#[derive(Debug, Default)]
pub(super) struct Routes {
    by_address: BTreeMap<SocketAddr, Route>,
    by_circuit: BTreeMap<(SocketAddr, u64), SocketAddr>,
    made: u64,
}

impl Routes {
    /// The address of a circuit from now on; `None` if there are too many.
    pub(super) fn add(&mut self, relay: Hop, circuit: u64, now: Instant) -> Option<SocketAddr> {
        if let Some(known) = self.heard(relay.address, circuit, now) {
            return Some(known);
        }
        let of_relay = self.by_circuit.range((relay.address, 0)..=(relay.address, u64::MAX)).count();
        if self.by_address.len() >= ROUTES || of_relay >= ROUTES_PER_RELAY {
            return None;
        }
        self.made += 1;
        // Neither the address nor the port may be all zeros.
        let [.., a, b, c, d, e] = self.made.to_be_bytes();
        let address = SocketAddr::from((Ipv4Addr::new(0, a | 0x80, d, e), u16::from_be_bytes([b | 0x80, c])));
        self.by_circuit.insert((relay.address, circuit), address);
        self.by_address.insert(address, Route { relay, circuit, heard: now });
        Some(address)
    }

    /// The address of a circuit on which something has come.
    pub(super) fn heard(&mut self, relay: SocketAddr, circuit: u64, now: Instant) -> Option<SocketAddr> {
        let address = *self.by_circuit.get(&(relay, circuit))?;
        self.by_address.get_mut(&address)?.heard = now;
        Some(address)
    }

    /// The relay and the circuit behind an address.
    pub(super) fn behind(&self, address: SocketAddr) -> Option<(Hop, u64)> {
        self.by_address.get(&address).map(|route| (route.relay, route.circuit))
    }

    /// Forgets those that were silent for so long.
    pub(super) fn sweep(&mut self, silence: Duration, now: Instant) {
        self.by_address.retain(|_, route| now < route.heard + silence);
        self.by_circuit.retain(|_, address| self.by_address.contains_key(address));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn nobody_names_what_is_nearer_than_itself() {
        let all = ["192.0.2.1:1", "192.168.1.1:1", "127.0.0.1:1"].map(|text| text.parse().unwrap());
        let named = all.map(|teller| all.map(|named| super::may_name(teller, named)));
        assert_eq!(named, [[true, false, false], [true, true, false], [true; 3]]);
    }
}
