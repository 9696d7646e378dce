//! Acquires, renews and releases one port mapping, by any protocol. The caller decides when.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::request::{Grant, LEASE_S, Wish};
use super::{Failure, Protocol, State, pcp, upnp};

/// Bounds on the time between renewals. Only a renewal reveals a new external address or a lost mapping.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));

/// The router service that holds a lease.
#[derive(Clone)]
enum Lessor {
    Pcp,
    NatPmp,
    Upnp(upnp::Service),
}

/// A port that is open.
pub(super) struct Lease {
    pub(super) wish: Wish,
    pub(super) ends: Instant,
    outside: SocketAddr,
    lessor: Lessor,
}

impl Lease {
    /// Tries each protocol, cheapest first. If all fail, returns the error of the last one that answered.
    pub(super) async fn get(wish: Wish) -> Result<Self, Failure> {
        let mut failure = Failure::Silent;
        for protocol in [Protocol::Pcp, Protocol::NatPmp, Protocol::Upnp] {
            let lessors = match protocol {
                Protocol::Pcp => vec![Lessor::Pcp],
                Protocol::NatPmp if wish.route.own.is_ipv6() => continue,
                Protocol::NatPmp => vec![Lessor::NatPmp],
                Protocol::Upnp => upnp::services(wish.route).await.into_iter().map(Lessor::Upnp).collect(),
            };
            for lessor in lessors {
                match Self::ask(wish, lessor, wish.port).await {
                    settled @ (Ok(_) | Err(Failure::Shared(_))) => return settled,
                    Err(Failure::Silent) => {}
                    Err(why) => failure = why,
                }
            }
        }
        Err(failure)
    }

    pub(super) async fn renewed(&self) -> Result<Self, Failure> {
        Self::ask(self.wish, self.lessor.clone(), self.outside.port()).await
    }

    async fn ask(wish: Wish, mut lessor: Lessor, outside_port: u16) -> Result<Self, Failure> {
        let Grant { outside, seconds } = match &mut lessor {
            Lessor::Pcp => pcp::map(wish, outside_port, LEASE_S).await?,
            Lessor::NatPmp => pcp::map_by_nat_pmp(wish, outside_port, LEASE_S).await?,
            Lessor::Upnp(service) => service.open(wish.port, outside_port).await?,
        };
        let ends = Instant::now() + Duration::from_secs(seconds.min(LEASE_S).into());
        let lease = Self { wish, ends, outside, lessor };
        let useless = match outside.ip() {
            ip if ip.is_unspecified() => Failure::Offline,
            ip if !is_public(ip) => Failure::Shared(ip),
            _ if outside.port() == 0 || seconds == 0 => Failure::Garbled(lease.protocol()),
            _ => return Ok(lease),
        };
        lease.give_back().await;
        Err(useless)
    }

    pub(super) async fn give_back(self) {
        let closed = match &self.lessor {
            Lessor::Pcp => pcp::map(self.wish, 0, 0).await.map(drop),
            Lessor::NatPmp => pcp::map_by_nat_pmp(self.wish, 0, 0).await.map(drop),
            Lessor::Upnp(service) => service.close(self.outside.port()).await,
        };
        if let Err(error) = closed {
            tracing::debug!(%error, outside = %self.outside, "the router did not remove the mapping");
        }
    }

    pub(super) fn state(&self) -> State {
        State::Opened { outside: self.outside, protocol: self.protocol() }
    }

    /// The time to the next renewal: half the remaining lifetime (RFC 6887, 11.2.1).
    pub(super) fn pause(&self, now: Instant) -> Duration {
        (self.ends.saturating_duration_since(now) / 2).clamp(PAUSE.0, PAUSE.1)
    }

    fn protocol(&self) -> Protocol {
        match self.lessor {
            Lessor::Pcp => Protocol::Pcp,
            Lessor::NatPmp => Protocol::NatPmp,
            Lessor::Upnp(_) => Protocol::Upnp,
        }
    }
}

/// Whether an address is globally routable.
fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            // The first range is carrier-grade NAT (RFC 6598), and the second is DS-Lite (RFC 6333).
            let is_special = matches!(ip.octets(), [100, 64..128, ..] | [192, 0, 0, _] | [0 | 127 | 224.., ..]);
            !(is_special || ip.is_private() || ip.is_link_local())
        }
        IpAddr::V6(ip) => matches!(ip.segments()[0], 0x2000..0x4000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_homes_and_providers_are_not_public() {
        for ip in ["10.0.0.1", "100.64.0.1", "100.127.9.9", "192.0.0.2", "127.0.0.1", "224.0.0.1", "fd00::1", "::1"] {
            assert!(!is_public(ip.parse().unwrap()), "{ip}");
        }
        for ip in ["203.0.113.7", "100.128.0.1", "2001:db8::7"] {
            assert!(is_public(ip.parse().unwrap()), "{ip}");
        }
    }
}
