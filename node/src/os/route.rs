//! Finds this machine's outgoing address and default router, for port mapping and for the addresses that the node
//! advertises. It only queries the kernel and sends nothing.
//!
//! On Linux it parses the routing tables in `/proc`. The crate `netdev` would add a netlink stack of three crates to
//! every build to replace that.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};

use potluck_proto::records::advertisement::is_global;

use crate::os::{self, network_table};

/// Flags of IPv6 addresses that should not be advertised: temporary, duplicate, deprecated, tentative (`IFA_F_*`).
const UNSTABLE_FLAGS: u32 = 0x01 | 0x08 | 0x20 | 0x40;

/// A version of IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::V4 { "IPv4" } else { "IPv6" })
    }
}

/// The default route of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DefaultRoute {
    /// This machine's source address.
    pub(crate) own: IpAddr,
    pub(crate) router: IpAddr,
    /// The interface's index; 0 for IPv4, which needs none.
    pub(crate) interface: u32,
}

impl DefaultRoute {
    /// Returns the default route, or `None` if there is no router that can reach this machine's source address.
    pub(crate) fn find(family: IpFamily) -> Option<Self> {
        let own = own_address(family)?;
        let listed = match own {
            IpAddr::V4(_) => ipv4_router(&network_table("route")).map(|router| (router, 0)),
            IpAddr::V6(own) => ipv6_router(own, &network_table("if_inet6"), &network_table("ipv6_route")),
        };
        let (router, interface) = listed.or_else(|| os::default_gateway(own))?;
        // If a tunnel carries all traffic, the source address is the tunnel's, which the router cannot reach.
        let router_can_reach_us = family == IpFamily::V6 || source_address_for(router) == Some(own);
        router_can_reach_us.then_some(Self { own, router, interface })
    }

    /// A socket address on the router's link, with the scope id for IPv6.
    pub(crate) fn on_link(&self, ip: IpAddr, port: u16) -> SocketAddr {
        match ip {
            IpAddr::V4(ip) => (ip, port).into(),
            IpAddr::V6(ip) => SocketAddrV6::new(ip, port, 0, self.interface).into(),
        }
    }
}

/// Returns the address to bind for `wanted`: `[::]` becomes `0.0.0.0` if IPv6 is disabled.
#[must_use]
pub(crate) fn bindable(wanted: SocketAddr) -> SocketAddr {
    let has_ipv6 = || UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() || own_address(IpFamily::V6).is_some();
    if wanted.ip() == Ipv6Addr::UNSPECIFIED && !has_ipv6() {
        (Ipv4Addr::UNSPECIFIED, wanted.port()).into()
    } else {
        wanted
    }
}

/// This machine's outgoing address. Prefers a stable IPv6 address to a temporary one in the same network.
#[must_use]
pub fn own_address(family: IpFamily) -> Option<IpAddr> {
    // Documentation addresses (RFC 5737, RFC 3849), which only the default route matches.
    let remote = match family {
        IpFamily::V4 => IpAddr::from([192, 0, 2, 1]),
        IpFamily::V6 => IpAddr::from([0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1]),
    };
    match source_address_for(remote)? {
        ip if ip.is_unspecified() => None,
        IpAddr::V6(ip) if ip.is_unicast_link_local() || ip.is_loopback() => None,
        IpAddr::V6(ip) => Some(stable_address(ip, &network_table("if_inet6")).into()),
        ip => Some(ip),
    }
}

/// Returns the addresses of this machine's running network interfaces, for use where no default route selects one.
#[must_use]
pub fn interface_addresses() -> Vec<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    usable_by_peers(interfaces.iter().filter(|interface| interface.is_oper_up()).map(if_addrs::Interface::ip))
}

/// Drops the addresses that no other machine can dial. Puts IPv4 before IPv6, and self-assigned IPv4 addresses last.
fn usable_by_peers(ips: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    // A link-local IPv6 address works only with the caller's own interface index.
    let needs_scope = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let mut usable = Vec::from_iter(ips.filter(|ip| !ip.is_loopback() && !ip.is_unspecified() && !needs_scope(ip)));
    let is_self_assigned = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if ip.is_link_local());
    usable.sort_by_key(|ip| (is_self_assigned(ip), ip.is_ipv6()));
    usable
}

/// Returns whether `ip` is this machine's address in a private network other than its LAN, as with Tailscale or
/// WireGuard.
#[must_use]
pub fn is_in_private_network(ip: IpAddr) -> bool {
    let is_lan_address = || [IpFamily::V4, IpFamily::V6].map(own_address).contains(&Some(ip));
    if ip.is_loopback() || ip.is_unspecified() || is_lan_address() || is_global(ip) {
        return false;
    }
    // Packets to one of this machine's own addresses have that address as their source.
    own_address(IpFamily::V4).is_some() && source_address_for(ip) == Some(ip)
}

/// Returns instructions for forwarding this UDP port by hand, in the router's settings.
#[must_use]
pub fn port_forwarding_advice(port: u16) -> String {
    match DefaultRoute::find(IpFamily::V4).filter(|route| !is_global(route.own)) {
        Some(DefaultRoute { own, router, .. }) => format!(
            "open your router's settings at http://{router}/, and find \"port forwarding\" or \"port sharing\". Add a \
             rule there to forward UDP port {port} to {own}, which is this machine. Where it asks for two ports, type \
             {port} in both. If it offers to always give this machine the same address, say yes"
        ),
        None => format!(
            "allow UDP port {port} in this machine's firewall, and forward UDP port {port} in any router before it"
        ),
    }
}

/// The source address for packets to `towards`. Connecting a UDP socket only picks the route.
fn source_address_for(towards: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if towards.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((towards, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether two IPv6 addresses have their first 64 bits in common.
pub(crate) fn same_network(one: Ipv6Addr, other: Ipv6Addr) -> bool {
    one.segments()[..4] == other.segments()[..4]
}

/// Returns the first `N` columns of each row that has that many.
fn rows<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    table.lines().filter_map(|line| line.split_whitespace().take(N).collect::<Vec<_>>().try_into().ok())
}

fn parse_hex(hex: &str) -> Option<u32> {
    u32::from_str_radix(hex, 16).ok()
}

fn parse_ipv6(hex: &str) -> Option<Ipv6Addr> {
    u128::from_str_radix(hex, 16).ok().map(Ipv6Addr::from)
}

/// Keeps `chosen` if it is stable. Otherwise picks the lowest stable address in its network, if there is one.
/// `addresses` is the text of `/proc/net/if_inet6`.
fn stable_address(chosen: Ipv6Addr, addresses: &str) -> Ipv6Addr {
    let all = rows(addresses).filter_map(|[ip, _, _, _, flags]| Some((parse_ipv6(ip)?, parse_hex(flags)?)));
    let candidates = all.filter(|(ip, flags)| flags & UNSTABLE_FLAGS == 0 && same_network(*ip, chosen));
    // `false` sorts first, so `chosen` wins if it is a candidate.
    candidates.map(|(ip, _)| ip).min_by_key(|ip| (*ip != chosen, *ip)).unwrap_or(chosen)
}

/// Returns the router of the default route with the lowest metric, from the text of `/proc/net/route`.
fn ipv4_router(routes: &str) -> Option<IpAddr> {
    let defaults = rows(routes).filter_map(|[_, _, router, _, _, _, metric, mask]| {
        let is_default_route = parse_hex(mask)? == 0;
        is_default_route.then_some((metric.parse::<u32>().ok()?, IpAddr::from(parse_hex(router)?.to_ne_bytes())))
    });
    defaults.min().map(|(_, router)| router).filter(|router| !router.is_unspecified())
}

/// Returns the default router on the interface that has the address `own`, and that interface's index. The other
/// arguments are the texts of `/proc/net/if_inet6` and `/proc/net/ipv6_route`.
fn ipv6_router(own: Ipv6Addr, addresses: &str, routes: &str) -> Option<(IpAddr, u32)> {
    let [_, index, _, _, _, interface] = rows(addresses).find(|row: &[&str; 6]| parse_ipv6(row[0]) == Some(own))?;
    let defaults = rows(routes).filter_map(|[_, prefix_len, _, _, router, metric, _, _, _, name]| {
        let is_default_route = parse_hex(prefix_len)? == 0;
        (is_default_route && name == interface).then_some((parse_hex(metric)?, IpAddr::from(parse_ipv6(router)?)))
    });
    defaults.min().map(|(_, router)| router).filter(|router| !router.is_unspecified()).zip(parse_hex(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESSES: &str = "\
        20010db8000100000000000000000001 0c 40 00 20 eth0
        20010db8000100000000000000000002 0c 40 00 01 eth0
        20010db8000100000000000000000004 0c 40 00 80 eth0
        20010db8000100000000000000000003 0c 40 00 00 eth0
        20010db8000200000000000000000002 03 40 00 01 wlan0";

    #[test]
    fn the_router_is_that_of_the_best_default_route() {
        let routes = "\
            Iface Destination Gateway Flags RefCnt Use Metric Mask
            wlan0 00000000 0A02020A 0003 0 0 600 00000000
            eth0 00000000 0A03030A 0003 0 0 100 00000000
            eth0 0000000A 0A01010A 0003 0 0 0 000000FF";
        assert_eq!(ipv4_router(routes), Some([10, 3, 3, 10].into()));
        assert_eq!(ipv4_router("ppp0 00000000 00000000 0001 0 0 0 00000000"), None);
        let routes = "\
            0 00 0 00 fe800000000000000000000000000002 00000001 1 0 3 wlan0
            0 00 0 00 fe800000000000000000000000000001 00000400 1 0 3 eth0";
        let found = ipv6_router("2001:db8:1::3".parse().unwrap(), ADDRESSES, routes);
        assert_eq!(found, Some(("fe80::1".parse().unwrap(), 12)));
    }

    #[test]
    fn interfaces_contribute_only_addresses_that_peers_can_dial() {
        let ips = |text: &'static str| text.split(' ').map(|ip| ip.parse::<IpAddr>().unwrap());
        let usable = usable_by_peers(ips("127.0.0.1 ::1 fe80::1 169.254.3.4 fd00::1 192.168.0.2 172.17.0.1"));
        assert_eq!(usable, Vec::from_iter(ips("192.168.0.2 172.17.0.1 fd00::1 169.254.3.4")));
    }

    #[test]
    fn a_stable_address_is_preferred_to_a_temporary_one() {
        for (chosen, expected) in [("1::2", "1::3"), ("1::4", "1::4"), ("2::2", "2::2")] {
            let ip = |end| format!("2001:db8:{end}").parse::<Ipv6Addr>().unwrap();
            assert_eq!(stable_address(ip(chosen), ADDRESSES), ip(expected));
            assert_eq!(stable_address(ip(chosen), ""), ip(chosen));
        }
    }
}
