//! A *lease* is one port mapping that a router has granted for a limited time. This file acquires, renews and releases
//! it, by whichever protocol the router speaks. The task in the module `renew` decides when.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::pcp::PcpErrorCache;
use super::request::{Grant, LEASE_S, MappingRequest, check_external_ip};
use super::{MappingFailure, Protocol, State, pcp, upnp};

/// Bounds on the time between renewals. Only a renewal reveals a new external address or a lost mapping.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(120);

/// The service on the router that has granted a lease.
#[derive(Clone)]
enum RouterService {
    Pcp,
    NatPmp,
    Upnp(upnp::UpnpService),
}

/// A port mapping that the router has granted.
pub(super) struct Lease {
    pub(super) mapping: MappingRequest,
    pub(super) expires_at: Instant,
    /// The external address and port.
    outside: SocketAddr,
    service: RouterService,
}

impl Lease {
    /// Tries each protocol, cheapest first. If all fail, returns the error of the last one that answered. `error_cache`
    /// has the router's last PCP error, during which the same PCP request must not be repeated.
    pub(super) async fn get(mapping: MappingRequest, error_cache: &mut PcpErrorCache) -> Result<Self, MappingFailure> {
        let mut failure = MappingFailure::NoAnswer;
        for protocol in [Protocol::Pcp, Protocol::NatPmp, Protocol::Upnp] {
            let services = match protocol {
                Protocol::Pcp => vec![RouterService::Pcp],
                Protocol::NatPmp if mapping.route.own.is_ipv6() => continue,
                Protocol::NatPmp => vec![RouterService::NatPmp],
                Protocol::Upnp => upnp::services(mapping.route).await.into_iter().map(RouterService::Upnp).collect(),
            };
            for service in services {
                match Self::request_from(mapping, service, mapping.port, error_cache).await {
                    Ok(lease) => return Ok(lease),
                    // The router's external address is private, so no other protocol will help. UPnP goes on to its
                    // next service, which may belong to a second uplink.
                    Err(why @ MappingFailure::PrivateExternalAddress(_)) if protocol != Protocol::Upnp => {
                        return Err(why);
                    }
                    Err(MappingFailure::NoAnswer) => {}
                    Err(why) => failure = why,
                }
            }
        }
        Err(failure)
    }

    /// Asks the same service to extend this lease, at the same external port.
    pub(super) async fn renewed(&self, error_cache: &mut PcpErrorCache) -> Result<Self, MappingFailure> {
        Self::request_from(self.mapping, self.service.clone(), self.outside.port(), error_cache).await
    }

    /// Requests a mapping from one service. A grant that is useless, such as one on a private address, is released
    /// again.
    async fn request_from(
        mapping: MappingRequest,
        mut service: RouterService,
        external_port: u16,
        error_cache: &mut PcpErrorCache,
    ) -> Result<Self, MappingFailure> {
        let Grant { outside, seconds } = match &mut service {
            RouterService::Pcp => pcp::map(mapping, external_port, LEASE_S, error_cache).await?,
            RouterService::NatPmp => pcp::map_by_nat_pmp(mapping, external_port, LEASE_S).await?,
            RouterService::Upnp(service) => service.open(mapping.port, external_port).await?,
        };
        let expires_at = Instant::now() + Duration::from_secs(seconds.min(LEASE_S).into());
        let lease = Self { mapping, expires_at, outside, service };
        let why_useless = match check_external_ip(outside.ip()) {
            Err(why) => why,
            Ok(()) if outside.port() == 0 || seconds == 0 => MappingFailure::Garbled(lease.protocol()),
            Ok(()) => return Ok(lease),
        };
        lease.release().await;
        Err(why_useless)
    }

    /// Returns whether this mapping must be released explicitly after `new` has replaced it. Only UPnP keeps several
    /// mappings for one internal port.
    pub(super) fn needs_release_after(&self, new: &Self) -> bool {
        self.protocol() == Protocol::Upnp && self.outside.port() != new.outside.port()
    }

    /// Asks the router to remove the mapping. A failure is only logged.
    pub(super) async fn release(self) {
        let closed = match &self.service {
            // Zero for the port and the lifetime deletes the mapping.
            RouterService::Pcp => pcp::map(self.mapping, 0, 0, &mut PcpErrorCache::default()).await.map(drop),
            RouterService::NatPmp => pcp::map_by_nat_pmp(self.mapping, 0, 0).await.map(drop),
            RouterService::Upnp(service) => service.close(self.mapping.port, self.outside.port()).await,
        };
        if let Err(error) = closed {
            tracing::debug!(%error, outside = %self.outside, "the router did not remove the mapping");
        }
    }

    pub(super) fn state(&self) -> State {
        State::Opened { outside: self.outside, protocol: self.protocol() }
    }

    /// Returns the time until the next renewal: half the remaining lifetime (RFC 6887, 11.2.1).
    pub(super) fn time_until_renewal(&self, now: Instant) -> Duration {
        (self.expires_at.saturating_duration_since(now) / 2).clamp(MIN_RENEWAL_INTERVAL, MAX_RENEWAL_INTERVAL)
    }

    fn protocol(&self) -> Protocol {
        match self.service {
            RouterService::Pcp => Protocol::Pcp,
            RouterService::NatPmp => Protocol::NatPmp,
            RouterService::Upnp(_) => Protocol::Upnp,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::network::mapping::request::is_public;

    #[test]
    fn private_and_carrier_grade_nat_addresses_are_not_public() {
        for ip in ["10.0.0.1", "100.64.0.1", "100.127.9.9", "192.0.0.2", "127.0.0.1", "224.0.0.1", "fd00::1", "::1"] {
            assert!(!is_public(ip.parse().unwrap()), "{ip}");
        }
        for ip in ["203.0.113.7", "100.128.0.1", "2001:db8::7"] {
            assert!(is_public(ip.parse().unwrap()), "{ip}");
        }
    }
}
