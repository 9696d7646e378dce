//! Requests a port mapping by PCP (RFC 6887) or its predecessor NAT-PMP (RFC 6886): one datagram to the router, and one
//! back. The router's unsolicited announcements are ignored.
//!
//! Routers require a request to come from the address that it maps. The crate `crab_nat` is not used because it always
//! binds the wildcard address, so that an IPv6 request would leave from a temporary address instead of the stable one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use bytes::{Buf, BufMut};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

use super::request::{Grant, MappingRequest};
use super::{MappingFailure, Protocol};

const PORT: u16 = 5351;

/// The timeout of each attempt, in milliseconds.
const ATTEMPT_TIMEOUTS_MS: [u64; 3] = [250, 500, 1000];

/// Longest message, in bytes.
const MESSAGE_LIMIT: usize = 1100;

/// The protocol versions, in a message's first byte.
const NAT_PMP: u8 = 0;
const PCP: u8 = 2;

/// The opcodes, in the second byte. A response has the highest bit set.
const ADDRESS: u8 = 0;
const MAP: u8 = 1;
const RESPONSE: u8 = 0x80;

/// The result codes, in a response's fourth byte. "Offline" means that the router has no uplink.
const SUCCESS: u8 = 0;
const UNSUPPORTED_VERSION: u8 = 1;
const NAT_PMP_OFFLINE: u8 = 3;
const PCP_OFFLINE: u8 = 7;

const UDP: u8 = 17;

/// A router says how long its error will last. This caps that time, in seconds.
const MAX_ERROR_LIFETIME_S: u32 = 86_400;

/// The router's last PCP error. The same request must not be sent again while it lasts (RFC 6887, 8.3).
#[derive(Default)]
pub(super) struct PcpErrorCache(Option<CachedError>);

struct CachedError {
    request: MappingRequest,
    until: Instant,
    error: MappingFailure,
}

/// Requests a mapping by PCP, preferring `external_port`. Passing 0 for that and for `seconds` deletes the mapping.
pub(super) async fn map(
    mapping: MappingRequest,
    external_port: u16,
    seconds: u32,
    error_cache: &mut PcpErrorCache,
) -> Result<Grant, MappingFailure> {
    if let Some(cached) = &error_cache.0
        && cached.request == mapping
        && Instant::now() < cached.until
    {
        return Err(cached.error);
    }
    let request = map_request(mapping, external_port, seconds);
    let response = exchange(mapping, &request).await?;
    parse_grant(&request, &response).inspect_err(|why| {
        // Bytes 4 to 7 of an error response say for how many seconds the error will last.
        if let (MappingFailure::Refused(..) | MappingFailure::Offline, Some(mut lifetime)) = (why, response.get(4..8)) {
            let lifetime = Duration::from_secs(lifetime.get_u32().min(MAX_ERROR_LIFETIME_S).into());
            error_cache.0 = Some(CachedError { request: mapping, until: Instant::now() + lifetime, error: *why });
        }
    })
}

/// Like [`map`], but by NAT-PMP.
pub(super) async fn map_by_nat_pmp(
    mapping: MappingRequest,
    external_port: u16,
    seconds: u32,
) -> Result<Grant, MappingFailure> {
    let ip = parse_nat_pmp_address(&exchange(mapping, &[NAT_PMP, ADDRESS]).await?)?;
    let mut request = vec![NAT_PMP, MAP, 0, 0];
    request.put_u16(mapping.port);
    request.put_u16(external_port);
    request.put_u32(seconds);
    parse_nat_pmp_grant(mapping, ip, &exchange(mapping, &request).await?)
}

/// Parses the router's external address. The response has 12 bytes: a header of 8, and the address.
fn parse_nat_pmp_address(response: &[u8]) -> Result<Ipv4Addr, MappingFailure> {
    Ok((&check_response(&[NAT_PMP, ADDRESS], response, 12)?[8..]).get_u32().into())
}

/// Parses a granted mapping. The response has 16 bytes: a header of 8, the internal and the external port with 2 each,
/// and the lifetime with 4.
fn parse_nat_pmp_grant(mapping: MappingRequest, ip: Ipv4Addr, response: &[u8]) -> Result<Grant, MappingFailure> {
    let mut rest = &check_response(&[NAT_PMP, MAP], response, 16)?[8..];
    if rest.get_u16() != mapping.port {
        return Err(MappingFailure::Garbled(Protocol::NatPmp));
    }
    Ok(Grant { outside: (ip, rest.get_u16()).into(), seconds: rest.get_u32() })
}

/// Encodes a MAP request (RFC 6887, 7.1 and 11.1):
///
/// | bytes | contents |
/// |---|---|
/// | 0 to 3 | version, opcode, and two reserved bytes |
/// | 4 to 7 | lifetime in seconds |
/// | 8 to 23 | this machine's address |
/// | 24 to 35 | nonce |
/// | 36 to 39 | IP protocol, and three reserved bytes |
/// | 40 to 43 | internal port, external port |
/// | 44 to 59 | external address |
fn map_request(mapping: MappingRequest, external_port: u16, seconds: u32) -> Vec<u8> {
    // PCP writes every address as IPv6. The unspecified one, `any`, leaves the external address to the router.
    let (own, any) = match mapping.route.own {
        IpAddr::V4(own) => (own.to_ipv6_mapped(), Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()),
        IpAddr::V6(own) => (own, Ipv6Addr::UNSPECIFIED),
    };
    let mut request = vec![PCP, MAP, 0, 0];
    request.put_u32(seconds);
    request.put_u128(own.into());
    request.put_slice(&mapping.nonce);
    request.put_slice(&[UDP, 0, 0, 0]);
    request.put_u16(mapping.port);
    request.put_u16(external_port);
    request.put_u128(any.into());
    request
}

/// Parses the response to a MAP request. It has the layout of the request, and must repeat its nonce, protocol and
/// internal port.
fn parse_grant(request: &[u8], response: &[u8]) -> Result<Grant, MappingFailure> {
    let response = check_response(request, response, request.len())?;
    // Bytes 24 to 35 are the nonce, byte 36 is the protocol, and bytes 40 and 41 are the internal port.
    if response[24..37] != request[24..37] || response[40..42] != request[40..42] {
        return Err(MappingFailure::Garbled(Protocol::Pcp));
    }
    // The external port and address follow from byte 42. Bytes 4 to 7 are the lifetime in seconds.
    let mut outside = &response[42..];
    let port = outside.get_u16();
    let ip = Ipv6Addr::from(outside.get_u128());
    Ok(Grant { outside: (ip.to_canonical(), port).into(), seconds: (&response[4..]).get_u32() })
}

/// Checks a response's version, result code and opcode, and returns its first `length` bytes.
fn check_response<'a>(request: &[u8], response: &'a [u8], length: usize) -> Result<&'a [u8], MappingFailure> {
    let protocol = if request[0] == PCP { Protocol::Pcp } else { Protocol::NatPmp };
    match *response {
        // The router does not speak this protocol. That counts as no answer, so that the caller goes on to the next
        // protocol without reporting a refusal.
        [version, _, _, result, ..] if version != request[0] || result == UNSUPPORTED_VERSION => {
            Err(MappingFailure::NoAnswer)
        }
        [NAT_PMP, _, _, NAT_PMP_OFFLINE, ..] | [PCP, _, _, PCP_OFFLINE, ..] => Err(MappingFailure::Offline),
        [_, _, _, result, ..] if result != SUCCESS => Err(MappingFailure::Refused(protocol, result.into())),
        [_, operation, ..] if operation == request[1] | RESPONSE && response.len() >= length => Ok(&response[..length]),
        _ => Err(MappingFailure::Garbled(protocol)),
    }
}

/// Sends a request to the router, with retries, and returns the first response.
async fn exchange(MappingRequest { route, .. }: MappingRequest, request: &[u8]) -> Result<Vec<u8>, MappingFailure> {
    let exchanged = async {
        let socket = UdpSocket::bind((route.own, 0)).await?;
        socket.connect(route.on_link(route.router, PORT)).await?;
        let mut response = vec![0; MESSAGE_LIMIT];
        for wait in ATTEMPT_TIMEOUTS_MS.map(Duration::from_millis) {
            socket.send(request).await?;
            if let Ok(length) = timeout(wait, socket.recv(&mut response)).await {
                response.truncate(length?);
                return Ok(response);
            }
        }
        Err(std::io::ErrorKind::TimedOut.into())
    };
    exchanged.await.map_err(|error: std::io::Error| {
        tracing::debug!(%error, router = %route.router, "no answer by PCP or NAT-PMP");
        MappingFailure::NoAnswer
    })
}

/// For fuzzing: parses `response` as each kind of PCP and NAT-PMP answer. Returns whether any parser accepted it.
#[cfg(feature = "testing")]
#[must_use]
pub fn parse_pcp(own: IpAddr, response: &[u8]) -> bool {
    let mapping = MappingRequest {
        route: crate::os::route::DefaultRoute { own, router: own, interface: 0 },
        port: 4701,
        nonce: [7; 12],
    };
    parse_grant(&map_request(mapping, 0, 0), response).is_ok()
        | parse_nat_pmp_address(response).is_ok()
        | parse_nat_pmp_grant(mapping, Ipv4Addr::UNSPECIFIED, response).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::route::DefaultRoute;

    #[test]
    fn only_a_whole_answer_to_this_request_is_a_grant() {
        let route = DefaultRoute { own: [10, 0, 0, 2].into(), router: [10, 0, 0, 1].into(), interface: 0 };
        let request = map_request(MappingRequest { route, port: 4701, nonce: [7; 12] }, 4800, 90);
        let response = [&[2, 0x81], &request[2..56], &[203, 0, 113, 7]].concat();
        assert_eq!(
            parse_grant(&request, &response),
            Ok(Grant { outside: ([203, 0, 113, 7], 4800).into(), seconds: 90 })
        );
        let garbled = MappingFailure::Garbled(Protocol::Pcp);
        (0..response.len()).for_each(|length| assert_eq!(parse_grant(&request, &response[..length]), Err(garbled)));
        for (at, byte, why) in [
            (0, 0, MappingFailure::NoAnswer),
            (1, 1, garbled),
            (3, 2, MappingFailure::Refused(Protocol::Pcp, 2)),
            (3, 7, MappingFailure::Offline),
            (24, 0, garbled),
            (41, 0, garbled),
        ] {
            let mut changed = response.clone();
            changed[at] = byte;
            assert_eq!(parse_grant(&request, &changed), Err(why));
        }
    }
}
