//! Learns this node's public addresses from the peers that it calls, each of which reports the address that it sees.
//!
//! Behind a port-forwarding router or in a container, the machine does not know its public address, and a home
//! provider changes it without warning. The result goes into this node's member record.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use potluck_proto::id::NodeId;
use potluck_proto::records::advertisement::is_global_ipv4;
use potluck_proto::sync::Mutex;

use crate::os::route::{IpFamily, own_address, same_network};

/// The maximum number of peers whose latest report is kept.
const MAX_REPORTS: usize = 256;

/// The number of reports that must agree, if there are that many peers. A single one may be wrong.
const MIN_AGREEING_REPORTS: usize = 2;

/// The maximum number of accepted addresses: for each IP version the current one, and for a while the previous one.
const MAX_ADDRESSES: usize = 4;

/// The address that each peer last reported.
#[derive(Debug, Default)]
pub(crate) struct PublicAddresses(Mutex<VecDeque<(NodeId, IpAddr)>>);

impl PublicAddresses {
    /// Records the address at which a peer sees this node.
    pub(crate) fn record(&self, from: NodeId, seen: IpAddr) {
        let mut heard = self.0.lock();
        heard.retain(|(node, _)| *node != from);
        heard.push_back((from, seen));
        let surplus = heard.len().saturating_sub(MAX_REPORTS);
        heard.drain(..surplus);
    }

    /// Returns the addresses that enough of the `others` peers report, in a stable order.
    #[must_use]
    pub(crate) fn agreed(&self, others: usize) -> Vec<IpAddr> {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (_, seen) in &*self.0.lock() {
            *counts.entry(*seen).or_default() += 1;
        }
        let can_be_dialled = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        counts.retain(|ip, count| *count >= MIN_AGREEING_REPORTS.min(others) && can_be_dialled(ip));
        counts.into_keys().take(MAX_ADDRESSES).collect()
    }

    /// Returns the addresses to publish for a socket bound to `listening`: those of the system and those that peers
    /// report.
    ///
    /// `others` is the number of peers, and `before` the list that was last published. The fallback is loopback.
    #[must_use]
    pub(crate) fn addresses(&self, listening: SocketAddr, others: usize, before: &[SocketAddr]) -> Vec<SocketAddr> {
        if !listening.ip().is_unspecified() {
            return vec![listening];
        }
        let own_ipv6 = listening.is_ipv6().then(|| own_address(IpFamily::V6)).flatten();
        let ips = addresses_to_publish(
            own_address(IpFamily::V4),
            own_ipv6,
            with_last_router_address(self.agreed(others), before),
        );
        ips.into_iter().map(|ip| SocketAddr::new(ip, listening.port())).collect()
    }
}

/// Returns the router's public IPv4 address among a record's addresses, of which the first is the machine's own.
pub(crate) fn routers_address(record: &[SocketAddr]) -> Option<IpAddr> {
    record.iter().skip(1).map(SocketAddr::ip).find(|ip| is_global_ipv4(*ip))
}

/// Adds the router's last known address if no peer reports one, as happens just after a start or over IPv6.
fn with_last_router_address(mut seen: Vec<IpAddr>, before: &[SocketAddr]) -> Vec<IpAddr> {
    if !seen.iter().any(|ip| is_global_ipv4(*ip)) {
        seen.extend(routers_address(before));
        seen.sort_unstable();
    }
    seen
}

/// Returns the addresses for the record, in the order in which peers try them.
///
/// The local address is first, for peers on the LAN. But if the members meet only in a private network, such as
/// Tailscale's, the address in that network is first, because tokens and recovery sheets use the first one.
fn addresses_to_publish(own_ipv4: Option<IpAddr>, own_ipv6: Option<IpAddr>, mut seen: Vec<IpAddr>) -> Vec<IpAddr> {
    // Keep only the reported addresses that add something to the machine's own.
    seen.retain(|seen| match (*seen, own_ipv6) {
        // Peers see a temporary IPv6 address that changes daily, so it is dropped. The exception is a unique local
        // address, which a router translates into another network.
        (IpAddr::V6(seen), Some(IpAddr::V6(own))) => own.is_unique_local() && !same_network(seen, own),
        (IpAddr::V6(seen), _) => !seen.is_unicast_link_local(),
        (seen, _) => Some(seen) != own_ipv4,
    });
    let is_in_other_subnet = |seen: &IpAddr| match (seen, own_ipv4) {
        // Ignore addresses in the same /24: a router that loops a call back into its LAN replaces the sender's address
        // by its own.
        (IpAddr::V4(seen), Some(IpAddr::V4(own))) => seen.octets()[..3] != own.octets()[..3],
        _ => false,
    };
    let is_private = !own_ipv4.iter().chain(&seen).any(|ip| is_global_ipv4(*ip));
    let first = seen.iter().position(is_in_other_subnet).filter(|_| is_private).map(|at| seen.remove(at));
    let ips: Vec<IpAddr> = first.into_iter().chain(own_ipv4).chain(own_ipv6).chain(seen).collect();
    if ips.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { ips }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_addresses_that_others_see_stay_out_of_the_record() {
        let ips = |text: &str| text.split_whitespace().map(|ip| ip.parse().unwrap()).collect::<Vec<IpAddr>>();
        for (ipv4, ipv6, seen, told) in [
            ("10.0.0.2", "2001:db8::2", "203.0.113.7 2001:db8::77 2001:db8:9::7", "10.0.0.2 2001:db8::2 203.0.113.7"),
            ("", "fd00::2", "2001:db8::7 fd00::77", "fd00::2 2001:db8::7"),
            ("203.0.113.7", "", "203.0.113.7 fe80::7", "203.0.113.7"),
            ("", "", "", "127.0.0.1"),
            ("192.168.2.2", "", "100.64.0.2 192.168.2.2", "100.64.0.2 192.168.2.2"),
            ("192.168.2.2", "", "100.64.0.2 203.0.113.7", "192.168.2.2 100.64.0.2 203.0.113.7"),
            ("192.168.2.2", "", "192.168.2.1", "192.168.2.2 192.168.2.1"),
        ] {
            assert_eq!(addresses_to_publish(ipv4.parse().ok(), ipv6.parse().ok(), ips(seen)), ips(told));
        }
    }

    #[test]
    fn the_routers_address_holds_until_another_is_seen() {
        let [own, old, new, six] =
            ["10.0.0.2", "203.0.113.7", "203.0.113.8", "2001:db8::2"].map(|ip| ip.parse().unwrap());
        let before = [own, six, old].map(|ip| SocketAddr::new(ip, 4701));
        assert_eq!(with_last_router_address(vec![six], &before), [old, six]);
        assert_eq!(with_last_router_address(vec![new], &before), [new]);
    }

    #[test]
    fn an_address_holds_while_two_peers_report_it() {
        let outside = PublicAddresses::default();
        let ip = |last| IpAddr::from([203, 0, 113, last]);
        let say = |node: u8, last| outside.record(NodeId([node; 32]), ip(last));
        say(1, 7);
        say(1, 7);
        assert_eq!((outside.agreed(5), outside.agreed(1)), (vec![], vec![ip(7)]));
        say(2, 7);
        outside.record(NodeId([3; 32]), IpAddr::from([127, 0, 0, 1]));
        outside.record(NodeId([4; 32]), IpAddr::from([127, 0, 0, 1]));
        assert_eq!(outside.agreed(5), [ip(7)]);
        // The provider assigns a new address, and the old one fades out.
        (3..=4).for_each(|node| say(node, 8));
        assert_eq!(outside.agreed(5), [ip(7), ip(8)]);
        (1..=2).for_each(|node| say(node, 8));
        assert_eq!(outside.agreed(5), [ip(8)]);
    }
}
