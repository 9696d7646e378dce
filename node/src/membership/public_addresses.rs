//! Learns this node's public addresses from the peers that it calls, each of which reports the address that it sees.
//!
//! Behind a port-forwarding router or in a container, the machine does not know its public address, and a home
//! provider changes it without warning. The result goes into this node's member record.
//!
//! The addresses are ordered like this: the machine's address in a VPN, if the members meet only there; its own IPv4
//! and IPv6 addresses; and the addresses that peers report. A typical list is 192.168.1.2, 2001:db8::2, and then the
//! router's 203.0.113.7. A machine's own addresses are those of its default routes. Without one for IPv4, the addresses
//! of its interfaces come last, since peers may be unable to reach those that they do not report.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use potluck_proto::id::NodeId;
use potluck_proto::invite::TOKEN_ADDRESS_LIMIT;
use potluck_proto::records::advertisement::is_global_ipv4;
use potluck_proto::sync::Mutex;

use crate::os::route::{IpFamily, interface_addresses, own_address, same_network};

/// The maximum number of peers whose latest report is kept.
const MAX_REPORTS: usize = 256;

/// The number of reports that must agree, if there are that many peers. A single one may be wrong.
const MIN_AGREEING_REPORTS: usize = 2;

/// The maximum number of accepted addresses. That is enough for the current and the previous address of each IP
/// version. If there are more, the lowest are taken.
const MAX_ADDRESSES: usize = 4;

/// The maximum number of addresses that are taken from the interfaces. A token has room for no more.
const MAX_INTERFACE_ADDRESSES: usize = TOKEN_ADDRESS_LIMIT;

/// The address that each peer last reported.
#[derive(Debug, Default)]
pub(crate) struct PublicAddresses(Mutex<VecDeque<(NodeId, IpAddr)>>);

impl PublicAddresses {
    /// Records the address at which a peer sees this node.
    pub(crate) fn record(&self, peer: NodeId, reported_ip: IpAddr) {
        let mut reports = self.0.lock();
        reports.retain(|(node, _)| *node != peer);
        reports.push_back((peer, reported_ip));
        let surplus = reports.len().saturating_sub(MAX_REPORTS);
        reports.drain(..surplus);
    }

    /// Returns the addresses that enough of this node's peers report, in a stable order.
    #[must_use]
    pub(crate) fn agreed_ips(&self, peer_count: usize) -> Vec<IpAddr> {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (_, ip) in &*self.0.lock() {
            *counts.entry(*ip).or_default() += 1;
        }
        let can_be_dialled = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        counts.retain(|ip, count| *count >= MIN_AGREEING_REPORTS.min(peer_count) && can_be_dialled(ip));
        counts.into_keys().take(MAX_ADDRESSES).collect()
    }

    /// Returns the addresses to publish for a socket bound to `listening`: those of the system and those that peers
    /// report.
    ///
    /// If the socket is bound to one address, only that is returned. The fallback is loopback.
    #[must_use]
    pub(crate) fn addresses(
        &self,
        listening: SocketAddr,
        peer_count: usize,
        last_published: &[SocketAddr],
    ) -> Vec<SocketAddr> {
        if !listening.ip().is_unspecified() {
            return vec![listening];
        }
        let own_ipv6 = listening.is_ipv6().then(|| own_address(IpFamily::V6)).flatten();
        let own_ipv4 = own_address(IpFamily::V4);
        let mut interface_ips = if own_ipv4.is_none() { interface_addresses() } else { Vec::new() };
        // The default route has already selected the best IPv6 address, if there is such a route.
        interface_ips.retain(|ip| ip.is_ipv4() || (listening.is_ipv6() && own_ipv6.is_none()));
        interface_ips.truncate(MAX_INTERFACE_ADDRESSES);
        let reported = with_last_router_address(self.agreed_ips(peer_count), last_published, &interface_ips);
        let ips = merge_addresses(own_ipv4, own_ipv6, interface_ips, reported);
        ips.into_iter().map(|ip| SocketAddr::new(ip, listening.port())).collect()
    }
}

/// Returns the router's public IPv4 address among the `addresses` of a member record. The first is skipped, because it
/// is the machine's own address, on its LAN or in a VPN.
pub(crate) fn routers_address(addresses: &[SocketAddr]) -> Option<IpAddr> {
    addresses.iter().skip(1).map(SocketAddr::ip).find(|ip| is_global_ipv4(*ip))
}

/// Adds the router's last known address if no peer reports one, as happens just after a start or over IPv6.
fn with_last_router_address(
    mut reported: Vec<IpAddr>,
    last_published: &[SocketAddr],
    interface_ips: &[IpAddr],
) -> Vec<IpAddr> {
    if !reported.iter().any(|ip| is_global_ipv4(*ip)) {
        // An interface's public address is not a router's. It would move to the front, and reorder the list each time.
        reported.extend(routers_address(last_published).filter(|ip| !interface_ips.contains(ip)));
        reported.sort_unstable();
    }
    reported
}

/// Merges the machine's own IPs and the `reported` ones into the order in which peers try them.
///
/// The machine's own address is normally first, for peers on the LAN. But if the members meet only in a VPN, the
/// address in the VPN is first, because tokens and recovery sheets use the first one.
fn merge_addresses(
    own_ipv4: Option<IpAddr>,
    own_ipv6: Option<IpAddr>,
    mut interface_ips: Vec<IpAddr>,
    mut reported: Vec<IpAddr>,
) -> Vec<IpAddr> {
    reported.retain(|ip| adds_information(*ip, own_ipv4, own_ipv6));
    interface_ips.retain(|ip| !reported.contains(ip));
    let vpn_ip = take_vpn_address(&mut reported, own_ipv4);
    let ips: Vec<IpAddr> =
        vpn_ip.into_iter().chain(own_ipv4).chain(own_ipv6).chain(reported).chain(interface_ips).collect();
    if ips.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { ips }
}

/// Returns whether a reported address is worth publishing beside the machine's own.
fn adds_information(reported: IpAddr, own_ipv4: Option<IpAddr>, own_ipv6: Option<IpAddr>) -> bool {
    // A reported IPv4 address is new unless it is the machine's own.
    let IpAddr::V6(reported_v6) = reported else { return Some(reported) != own_ipv4 };
    // If the machine knows no IPv6 address of its own, any that is not link-local is of use.
    let Some(IpAddr::V6(own_v6)) = own_ipv6 else { return !reported_v6.is_unicast_link_local() };
    // Peers normally see a temporary IPv6 address that changes daily, which is of no use. But if the machine's own
    // address is unique local (private), a reported one in another network is the router's translation of it.
    own_v6.is_unique_local() && !same_network(reported_v6, own_v6)
}

/// Removes the machine's address in a VPN from `reported` and returns it, unless the machine has a public IPv4 address.
///
/// For example, a machine at 192.168.2.2 that peers see only at 100.64.0.2 is reached through Tailscale.
fn take_vpn_address(reported: &mut Vec<IpAddr>, own_ipv4: Option<IpAddr>) -> Option<IpAddr> {
    let Some(IpAddr::V4(own_v4)) = own_ipv4 else { return None };
    let has_public_ipv4 = is_global_ipv4(own_v4.into()) || reported.iter().any(|ip| is_global_ipv4(*ip));
    if has_public_ipv4 {
        return None;
    }
    // An address in the same /24 is not in a VPN: a router that loops a call back into its LAN replaces the sender's
    // address by its own.
    let is_in_other_subnet = |ip: &IpAddr| matches!(ip, IpAddr::V4(v4) if v4.octets()[..3] != own_v4.octets()[..3]);
    let position = reported.iter().position(is_in_other_subnet)?;
    Some(reported.remove(position))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_addresses_that_others_see_stay_out_of_the_record() {
        let ips = |text: &str| text.split_whitespace().map(|ip| ip.parse().unwrap()).collect::<Vec<IpAddr>>();
        for (ipv4, ipv6, reported, expected) in [
            ("10.0.0.2", "2001:db8::2", "203.0.113.7 2001:db8::77 2001:db8:9::7", "10.0.0.2 2001:db8::2 203.0.113.7"),
            ("", "fd00::2", "2001:db8::7 fd00::77", "fd00::2 2001:db8::7"),
            ("203.0.113.7", "", "203.0.113.7 fe80::7", "203.0.113.7"),
            ("", "", "", "127.0.0.1"),
            ("192.168.2.2", "", "100.64.0.2 192.168.2.2", "100.64.0.2 192.168.2.2"),
            ("192.168.2.2", "", "100.64.0.2 203.0.113.7", "192.168.2.2 100.64.0.2 203.0.113.7"),
            ("192.168.2.2", "", "192.168.2.1", "192.168.2.2 192.168.2.1"),
        ] {
            assert_eq!(merge_addresses(ipv4.parse().ok(), ipv6.parse().ok(), vec![], ips(reported)), ips(expected));
        }
        let without_route = merge_addresses(None, None, ips("10.7.0.1 10.8.0.1"), ips("10.8.0.1 10.9.0.1"));
        assert_eq!(without_route, ips("10.8.0.1 10.9.0.1 10.7.0.1"));
    }

    #[test]
    fn the_routers_address_holds_until_another_is_seen() {
        let [own, old, new, six] =
            ["10.0.0.2", "203.0.113.7", "203.0.113.8", "2001:db8::2"].map(|ip| ip.parse().unwrap());
        let last_published = [own, six, old].map(|ip| SocketAddr::new(ip, 4701));
        assert_eq!(with_last_router_address(vec![six], &last_published, &[]), [old, six]);
        assert_eq!(with_last_router_address(vec![new], &last_published, &[]), [new]);
        assert_eq!(with_last_router_address(vec![six], &last_published, &[own, old]), [six]);
    }

    #[test]
    fn an_address_holds_while_two_peers_report_it() {
        let outside = PublicAddresses::default();
        let ip = |last| IpAddr::from([203, 0, 113, last]);
        let say = |node: u8, last| outside.record(NodeId([node; 32]), ip(last));
        say(1, 7);
        say(1, 7);
        assert_eq!((outside.agreed_ips(5), outside.agreed_ips(1)), (vec![], vec![ip(7)]));
        say(2, 7);
        outside.record(NodeId([3; 32]), IpAddr::from([127, 0, 0, 1]));
        outside.record(NodeId([4; 32]), IpAddr::from([127, 0, 0, 1]));
        assert_eq!(outside.agreed_ips(5), [ip(7)]);
        // The provider assigns a new address, and the old one fades out.
        (3..=4).for_each(|node| say(node, 8));
        assert_eq!(outside.agreed_ips(5), [ip(7), ip(8)]);
        (1..=2).for_each(|node| say(node, 8));
        assert_eq!(outside.agreed_ips(5), [ip(8)]);
    }
}
