//! A simulated NAT router. It admits only packets from addresses that its host has sent to, and expires idle mappings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// How a router maps its host's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ports {
    /// The outer port equals the inner port.
    Kept,
    /// Each destination sees a different outer port (symmetric NAT).
    Changed,
}

/// The router of one host.
#[derive(Debug)]
pub(super) struct Router {
    ports: Ports,
    memory: Duration,
    /// Maps the remote address and inner port to the outer port and the time of last use.
    ways: BTreeMap<(SocketAddr, u16), (u16, Instant)>,
    last_port: u16,
}

impl Router {
    pub(super) fn new(ports: Ports, memory: Duration) -> Self {
        Self { ports, memory, ways: BTreeMap::new(), last_port: 0 }
    }

    /// The outer port of an outgoing packet.
    pub(super) fn out(&mut self, inner: u16, to: SocketAddr) -> u16 {
        let known = self.ways.get(&(to, inner)).filter(|(_, used)| used.elapsed() < self.memory);
        let outer = match (known, self.ports) {
            (Some((outer, _)), _) => *outer,
            (None, Ports::Kept) => inner,
            (None, Ports::Changed) => {
                self.last_port = self.last_port.wrapping_add(1) | 0x8000;
                self.last_port
            }
        };
        self.ways.insert((to, inner), (outer, Instant::now()));
        outer
    }

    /// The inner port of an incoming packet, if it is let in.
    pub(super) fn let_in(&self, from: SocketAddr, outer: u16) -> Option<u16> {
        let mut ways = self.ways.range((from, 0)..=(from, u16::MAX));
        ways.find(|(_, (port, used))| *port == outer && used.elapsed() < self.memory).map(|((_, inner), _)| *inner)
    }
}
