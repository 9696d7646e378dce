//! PCP (RFC 6887) and its predecessor NAT-PMP (RFC 6886): one datagram to the router, and one back.
//!
//! Routers require a request to come from the address that it maps. Their announcements are ignored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use bytes::{Buf, BufMut};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

use super::request::{Grant, Wish};
use super::{Failure, Protocol};

const PORT: u16 = 5351;

/// The timeout of each attempt, in milliseconds.
const WAITS_MS: [u64; 3] = [250, 500, 1000];

/// Longest message, in bytes.
const MESSAGE_LIMIT: usize = 1100;

/// Versions: a message's first byte.
const NAT_PMP: u8 = 0;
const PCP: u8 = 2;

/// Operations: its second byte.
const ADDRESS: u8 = 0;
const MAP: u8 = 1;
const ANSWER: u8 = 0x80;

/// Results: an answer's fourth byte.
const SUCCESS: u8 = 0;
const OTHER_VERSION: u8 = 1;
const NAT_PMP_OFFLINE: u8 = 3;
const PCP_OFFLINE: u8 = 7;

const UDP: u8 = 17;

/// Longest lifetime of an error that is believed, in seconds.
const BAN_LIMIT_S: u32 = 86_400;

/// A router's last error, and until when the same request must not be sent again (RFC 6887, 8.3).
#[derive(Default)]
pub(super) struct Ban(Option<(Wish, Instant, Failure)>);

/// Requests a mapping by PCP, preferring `outside_port`. Passing 0 for both numbers deletes the mapping.
pub(super) async fn map(wish: Wish, outside_port: u16, seconds: u32, ban: &mut Ban) -> Result<Grant, Failure> {
    if let Some((_, _, why)) = ban.0.filter(|(refused, until, _)| *refused == wish && Instant::now() < *until) {
        return Err(why);
    }
    let request = map_request(wish, outside_port, seconds);
    let answer = exchange(wish, &request).await?;
    granted(&request, &answer).inspect_err(|why| {
        if let (Failure::Refused(..) | Failure::Offline, Some(mut lifetime)) = (why, answer.get(4..8)) {
            let lifetime = Duration::from_secs(lifetime.get_u32().min(BAN_LIMIT_S).into());
            ban.0 = Some((wish, Instant::now() + lifetime, *why));
        }
    })
}

/// Like [`map`], but by NAT-PMP.
pub(super) async fn map_by_nat_pmp(wish: Wish, outside_port: u16, seconds: u32) -> Result<Grant, Failure> {
    let ip = nat_pmp_address(&exchange(wish, &[NAT_PMP, ADDRESS]).await?)?;
    let mut request = vec![NAT_PMP, MAP, 0, 0];
    request.put_u16(wish.port);
    request.put_u16(outside_port);
    request.put_u32(seconds);
    nat_pmp_granted(wish, ip, &exchange(wish, &request).await?)
}

fn nat_pmp_address(answer: &[u8]) -> Result<Ipv4Addr, Failure> {
    Ok((&accepted(&[NAT_PMP, ADDRESS], answer, 12)?[8..]).get_u32().into())
}

fn nat_pmp_granted(wish: Wish, ip: Ipv4Addr, answer: &[u8]) -> Result<Grant, Failure> {
    let mut rest = &accepted(&[NAT_PMP, MAP], answer, 16)?[8..];
    if rest.get_u16() != wish.port {
        return Err(Failure::Garbled(Protocol::NatPmp));
    }
    Ok(Grant { outside: (ip, rest.get_u16()).into(), seconds: rest.get_u32() })
}

/// RFC 6887, 7.1 and 11.1.
fn map_request(wish: Wish, outside_port: u16, seconds: u32) -> Vec<u8> {
    let (own, any) = match wish.route.own {
        IpAddr::V4(own) => (own.to_ipv6_mapped(), Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()),
        IpAddr::V6(own) => (own, Ipv6Addr::UNSPECIFIED),
    };
    let mut request = vec![PCP, MAP, 0, 0];
    request.put_u32(seconds);
    request.put_u128(own.into());
    request.put_slice(&wish.nonce);
    request.put_slice(&[UDP, 0, 0, 0]);
    request.put_u16(wish.port);
    request.put_u16(outside_port);
    request.put_u128(any.into());
    request
}

/// The answer has the layout of the request, and repeats its nonce, protocol and inner port.
fn granted(request: &[u8], answer: &[u8]) -> Result<Grant, Failure> {
    let answer = accepted(request, answer, request.len())?;
    if answer[24..37] != request[24..37] || answer[40..42] != request[40..42] {
        return Err(Failure::Garbled(Protocol::Pcp));
    }
    let mut outside = &answer[42..];
    let port = outside.get_u16();
    let ip = Ipv6Addr::from(outside.get_u128());
    Ok(Grant { outside: (ip.to_canonical(), port).into(), seconds: (&answer[4..]).get_u32() })
}

/// The first `length` bytes of a successful answer.
fn accepted<'a>(request: &[u8], answer: &'a [u8], length: usize) -> Result<&'a [u8], Failure> {
    let protocol = if request[0] == PCP { Protocol::Pcp } else { Protocol::NatPmp };
    match *answer {
        [version, _, _, result, ..] if version != request[0] || result == OTHER_VERSION => Err(Failure::Silent),
        [NAT_PMP, _, _, NAT_PMP_OFFLINE, ..] | [PCP, _, _, PCP_OFFLINE, ..] => Err(Failure::Offline),
        [_, _, _, result, ..] if result != SUCCESS => Err(Failure::Refused(protocol, result.into())),
        [_, operation, ..] if operation == request[1] | ANSWER && answer.len() >= length => Ok(&answer[..length]),
        _ => Err(Failure::Garbled(protocol)),
    }
}

async fn exchange(Wish { route, .. }: Wish, request: &[u8]) -> Result<Vec<u8>, Failure> {
    let exchanged = async {
        let socket = UdpSocket::bind((route.own, 0)).await?;
        socket.connect(route.on_link(route.router, PORT)).await?;
        let mut answer = vec![0; MESSAGE_LIMIT];
        for wait in WAITS_MS.map(Duration::from_millis) {
            socket.send(request).await?;
            if let Ok(length) = timeout(wait, socket.recv(&mut answer)).await {
                answer.truncate(length?);
                return Ok(answer);
            }
        }
        Err(std::io::ErrorKind::TimedOut.into())
    };
    exchanged.await.map_err(|error: std::io::Error| {
        tracing::debug!(%error, router = %route.router, "no answer by PCP or NAT-PMP");
        Failure::Silent
    })
}

/// For fuzzing: parses `answer` as each kind of PCP and NAT-PMP answer. Returns whether any parser accepted it.
#[cfg(feature = "testing")]
#[must_use]
pub fn parse_pcp(own: IpAddr, answer: &[u8]) -> bool {
    let wish = Wish { route: crate::os::route::Route { own, router: own, interface: 0 }, port: 4701, nonce: [7; 12] };
    granted(&map_request(wish, 0, 0), answer).is_ok()
        | nat_pmp_address(answer).is_ok()
        | nat_pmp_granted(wish, Ipv4Addr::UNSPECIFIED, answer).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::route::Route;

    #[test]
    fn only_a_whole_answer_to_this_request_is_a_grant() {
        let route = Route { own: [10, 0, 0, 2].into(), router: [10, 0, 0, 1].into(), interface: 0 };
        let request = map_request(Wish { route, port: 4701, nonce: [7; 12] }, 4800, 90);
        let answer = [&[2, 0x81], &request[2..56], &[203, 0, 113, 7]].concat();
        assert_eq!(granted(&request, &answer), Ok(Grant { outside: ([203, 0, 113, 7], 4800).into(), seconds: 90 }));
        let garbled = Failure::Garbled(Protocol::Pcp);
        (0..answer.len()).for_each(|length| assert_eq!(granted(&request, &answer[..length]), Err(garbled)));
        for (at, byte, why) in [
            (0, 0, Failure::Silent),
            (1, 1, garbled),
            (3, 2, Failure::Refused(Protocol::Pcp, 2)),
            (3, 7, Failure::Offline),
            (24, 0, garbled),
            (41, 0, garbled),
        ] {
            let mut changed = answer.clone();
            changed[at] = byte;
            assert_eq!(granted(&request, &changed), Err(why));
        }
    }
}
