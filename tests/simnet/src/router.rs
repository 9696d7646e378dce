//! A simulated NAT router. It admits only packets from addresses that its host has sent to, and expires idle mappings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// How a router maps its host's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortMapping {
    /// The outer port equals the inner port.
    Preserved,
    /// Each destination sees a different outer port (symmetric NAT).
    Symmetric,
}

/// The router of one host.
#[derive(Debug)]
pub(super) struct Router {
    ports: PortMapping,
    mapping_timeout: Duration,
    /// Maps the remote address and inner port to the outer port and the time of last use.
    mappings: BTreeMap<(SocketAddr, u16), (u16, Instant)>,
    last_port: u16,
}

impl Router {
    pub(super) fn new(ports: PortMapping, mapping_timeout: Duration) -> Self {
        Self { ports, mapping_timeout, mappings: BTreeMap::new(), last_port: 0 }
    }

    /// The outer port of an outgoing packet.
    pub(super) fn out(&mut self, inner: u16, to: SocketAddr) -> u16 {
        let known = self.mappings.get(&(to, inner)).filter(|(_, used)| used.elapsed() < self.mapping_timeout);
        let outer = match (known, self.ports) {
            (Some((outer, _)), _) => *outer,
            (None, PortMapping::Preserved) => inner,
            (None, PortMapping::Symmetric) => {
                self.last_port = self.last_port.wrapping_add(1) | 0x8000;
                self.last_port
            }
        };
        self.mappings.insert((to, inner), (outer, Instant::now()));
        outer
    }

    /// The inner port of an incoming packet, if it is let in.
    pub(super) fn let_in(&self, from: SocketAddr, outer: u16) -> Option<u16> {
        let mut ways = self.mappings.range((from, 0)..=(from, u16::MAX));
        ways.find(|(_, (port, used))| *port == outer && used.elapsed() < self.mapping_timeout)
            .map(|((_, inner), _)| *inner)
    }
}
