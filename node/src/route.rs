//! How this machine's packets leave it: from which address, and through which router. The system is asked; nothing is
//! sent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Flags of an IPv6 address that others should not keep: temporary, duplicate, deprecated, tentative (`IFA_F_*`).
const FLEETING: u32 = 0x01 | 0x08 | 0x20 | 0x40;

/// A version of IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// What to bind for `wanted`: `[::]` becomes `0.0.0.0` where IPv6 is switched off.
#[must_use]
pub fn bindable(wanted: SocketAddr) -> SocketAddr {
    let has_ipv6 = || UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() || own_address(Family::V6).is_some();
    match wanted.ip() == Ipv6Addr::UNSPECIFIED && !has_ipv6() {
        true => (Ipv4Addr::UNSPECIFIED, wanted.port()).into(),
        false => wanted,
    }
}

/// This machine's address towards the outside. A temporary IPv6 address gives way to the lasting one beside it.
#[must_use]
pub fn own_address(family: Family) -> Option<IpAddr> {
    // Documentation addresses (RFC 5737, RFC 3849): connecting a UDP socket only picks the route.
    let (any, far) = match family {
        Family::V4 => ("0.0.0.0:0", "192.0.2.1:9"),
        Family::V6 => ("[::]:0", "[2001:db8:ffff::1]:9"),
    };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(far).ok()?;
    match socket.local_addr().ok()?.ip() {
        ip if ip.is_unspecified() => None,
        IpAddr::V6(ip) if ip.is_unicast_link_local() || ip.is_loopback() => None,
        IpAddr::V6(ip) => Some(lasting(ip, &table("if_inet6")).into()),
        ip => Some(ip),
    }
}

/// Whether two IPv6 addresses have their first 64 bits in common.
pub(crate) fn same_network(one: Ipv6Addr, other: Ipv6Addr) -> bool {
    one.segments()[..4] == other.segments()[..4]
}

/// One of Linux's tables of the network; empty elsewhere. systemd's `ProcSubset=pid` hides `/proc/net`, and not this.
fn table(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default()
}

/// The first `N` columns of each row that has as many.
fn rows<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    table.lines().filter_map(|line| line.split_whitespace().take(N).collect::<Vec<_>>().try_into().ok())
}

fn number(hex: &str) -> Option<u32> {
    u32::from_str_radix(hex, 16).ok()
}

fn ipv6(hex: &str) -> Option<Ipv6Addr> {
    u128::from_str_radix(hex, 16).ok().map(Ipv6Addr::from)
}

/// `chosen` if it lasts, or else the lowest lasting address in its network, if there is one.
fn lasting(chosen: Ipv6Addr, addresses: &str) -> Ipv6Addr {
    let all = rows(addresses).filter_map(|[ip, _, _, _, flags]| Some((ipv6(ip)?, number(flags)?)));
    let lasting = all.filter(|(ip, flags)| flags & FLEETING == 0 && same_network(*ip, chosen));
    lasting.map(|(ip, _)| ip).min_by_key(|ip| (*ip != chosen, *ip)).unwrap_or(chosen)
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
    fn a_temporary_address_gives_way_to_a_lasting_one_of_its_network() {
        for (chosen, told) in [("1::2", "1::3"), ("1::4", "1::4"), ("2::2", "2::2")] {
            let ip = |end| format!("2001:db8:{end}").parse::<Ipv6Addr>().unwrap();
            assert_eq!(lasting(ip(chosen), ADDRESSES), ip(told));
            assert_eq!(lasting(ip(chosen), ""), ip(chosen));
        }
    }
}
