//! Learns this node's public address from the peers that it calls. Behind a port-forwarding router or in a container
//! the machine does not know that address, and at home it changes without notice.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use potluck_proto::advertisement::is_global_ipv4;
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;

use crate::os::route::{Family, own_address, same_network};

/// Only the latest reports of this many nodes count.
const HEARD: usize = 256;

/// Reports that must agree, if there are that many peers. A single one may be wrong.
const AGREED: usize = 2;

/// Most addresses accepted: for each IP version the current one, and for a while the previous one.
const MOST: usize = 4;

/// The address that each peer last reported.
#[derive(Debug, Default)]
pub struct Outside(Mutex<VecDeque<(NodeId, IpAddr)>>);

impl Outside {
    /// Records the address at which a peer sees this node.
    pub fn heard(&self, from: NodeId, seen: IpAddr) {
        let mut heard = self.0.lock();
        heard.retain(|(node, _)| *node != from);
        heard.push_back((from, seen));
        let surplus = heard.len().saturating_sub(HEARD);
        heard.drain(..surplus);
    }

    /// The addresses that enough of the `others` report. The order is stable, since they go into this node's record.
    #[must_use]
    pub fn agreed(&self, others: usize) -> Vec<IpAddr> {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (_, seen) in &*self.0.lock() {
            *counts.entry(*seen).or_default() += 1;
        }
        let can_be_dialled = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        counts.retain(|ip, count| *count >= AGREED.min(others) && can_be_dialled(ip));
        counts.into_keys().take(MOST).collect()
    }

    /// The addresses of a node that is `listening` there, according to the system and the `others`; at worst loopback.
    #[must_use]
    pub fn addresses(&self, listening: SocketAddr, others: usize, before: &[SocketAddr]) -> Vec<SocketAddr> {
        if !listening.ip().is_unspecified() {
            return vec![listening];
        }
        let own_ipv6 = listening.is_ipv6().then(|| own_address(Family::V6)).flatten();
        let ips = worth_telling(own_address(Family::V4), own_ipv6, or_as_before(self.agreed(others), before));
        ips.into_iter().map(|ip| SocketAddr::new(ip, listening.port())).collect()
    }
}

/// The router's IPv4 address in a record, which begins with the machine's own.
pub(crate) fn routers_address(record: &[SocketAddr]) -> Option<IpAddr> {
    record.iter().skip(1).map(SocketAddr::ip).find(|ip| is_global_ipv4(*ip))
}

/// No peer reports the router's address just after a start, or over IPv6. Keep the old one until one does.
fn or_as_before(mut seen: Vec<IpAddr>, before: &[SocketAddr]) -> Vec<IpAddr> {
    if !seen.iter().any(|ip| is_global_ipv4(*ip)) {
        seen.extend(routers_address(before));
        seen.sort_unstable();
    }
    seen
}

/// The addresses for the record, in the order in which peers try them. The local one is first, for neighbours. But if
/// the members meet only in a private network, such as Tailscale's, that address is first: tokens and sheets take it.
fn worth_telling(own_ipv4: Option<IpAddr>, own_ipv6: Option<IpAddr>, mut seen: Vec<IpAddr>) -> Vec<IpAddr> {
    seen.retain(|seen| match (*seen, own_ipv6) {
        // Peers see a temporary address that changes daily. Only a unique local address gets translated.
        (IpAddr::V6(seen), Some(IpAddr::V6(own))) => own.is_unique_local() && !same_network(seen, own),
        (IpAddr::V6(seen), _) => !seen.is_unicast_link_local(),
        (seen, _) => Some(seen) != own_ipv4,
    });
    let is_elsewhere = |seen: &IpAddr| match (seen, own_ipv4) {
        // A router that loops a neighbour's call back puts its own address on it.
        (IpAddr::V4(seen), Some(IpAddr::V4(own))) => seen.octets()[..3] != own.octets()[..3],
        _ => false,
    };
    let is_private = !own_ipv4.iter().chain(&seen).any(|ip| is_global_ipv4(*ip));
    let first = seen.iter().position(is_elsewhere).filter(|_| is_private).map(|at| seen.remove(at));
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
            assert_eq!(worth_telling(ipv4.parse().ok(), ipv6.parse().ok(), ips(seen)), ips(told));
        }
    }

    #[test]
    fn the_routers_address_holds_until_another_is_seen() {
        let [own, old, new, six] =
            ["10.0.0.2", "203.0.113.7", "203.0.113.8", "2001:db8::2"].map(|ip| ip.parse().unwrap());
        let before = [own, six, old].map(|ip| SocketAddr::new(ip, 4701));
        assert_eq!(or_as_before(vec![six], &before), [old, six]);
        assert_eq!(or_as_before(vec![new], &before), [new]);
    }

    #[test]
    fn what_two_say_is_believed_until_others_say_otherwise() {
        let outside = Outside::default();
        let ip = |last| IpAddr::from([203, 0, 113, last]);
        let say = |node: u8, last| outside.heard(NodeId([node; 32]), ip(last));
        say(1, 7);
        say(1, 7);
        assert_eq!((outside.agreed(5), outside.agreed(1)), (vec![], vec![ip(7)]));
        say(2, 7);
        outside.heard(NodeId([3; 32]), IpAddr::from([127, 0, 0, 1]));
        outside.heard(NodeId([4; 32]), IpAddr::from([127, 0, 0, 1]));
        assert_eq!(outside.agreed(5), [ip(7)]);
        // The provider assigns a new address, and the old one fades out.
        (3..=4).for_each(|node| say(node, 8));
        assert_eq!(outside.agreed(5), [ip(7), ip(8)]);
        (1..=2).for_each(|node| say(node, 8));
        assert_eq!(outside.agreed(5), [ip(8)]);
    }
}
