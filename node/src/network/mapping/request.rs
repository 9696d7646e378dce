//! The types that PCP, NAT-PMP and UPnP share: a request for a port mapping and the router's grant. Also decides
//! whether a granted address is publicly reachable.

use std::net::{IpAddr, SocketAddr};

use potluck_proto::key::SecretKey;

use super::MappingFailure;
use crate::os::route::DefaultRoute;

/// Requested lifetime of a mapping, in seconds. After a crash the port stays open this long.
pub(super) const LEASE_S: u32 = 3600;

/// A request to one router for one port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MappingRequest {
    pub(super) route: DefaultRoute,
    /// The port that the node listens on.
    pub(super) port: u16,
    /// PCP requires the same nonce to renew or delete a mapping. It is derived from the node key, so it survives a
    /// crash.
    pub(super) nonce: [u8; 12],
}

impl MappingRequest {
    pub(super) fn new(route: DefaultRoute, port: u16, key: &SecretKey) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("potluck 2026 port mapping nonce");
        let mut nonce = [0; 12];
        hasher.update(&*key.seed()).update(route.own.to_string().as_bytes()).finalize_xof().fill(&mut nonce);
        Self { route, port, nonce }
    }
}

/// The external address and lifetime that a router granted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) outside: SocketAddr,
    pub(super) seconds: u32,
}

/// Fails if a mapping at this external address would be useless: the router is offline, or behind another NAT.
pub(super) fn check_external_ip(ip: IpAddr) -> Result<(), MappingFailure> {
    if ip.is_unspecified() {
        Err(MappingFailure::Offline)
    } else if !is_public(ip) {
        Err(MappingFailure::PrivateExternalAddress(ip))
    } else {
        Ok(())
    }
}

/// Whether an address is globally routable.
pub(super) fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            // The first range is carrier-grade NAT (RFC 6598), and the second is DS-Lite (RFC 6333). The third has
            // "this network", loopback, multicast and the reserved addresses.
            let is_special = matches!(ip.octets(), [100, 64..128, ..] | [192, 0, 0, _] | [0 | 127 | 224.., ..]);
            !(is_special || ip.is_private() || ip.is_link_local())
        }
        IpAddr::V6(ip) => matches!(ip.segments()[0], 0x2000..0x4000),
    }
}
