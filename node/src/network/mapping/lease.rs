//! Acquires, renews and releases one port mapping, by any protocol. The caller decides when.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::pcp::Ban;
use super::request::{Grant, LEASE_S, Wish, check_outside};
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
    pub(super) async fn get(wish: Wish, ban: &mut Ban) -> Result<Self, Failure> {
        let mut failure = Failure::Silent;
        for protocol in [Protocol::Pcp, Protocol::NatPmp, Protocol::Upnp] {
            let lessors = match protocol {
                Protocol::Pcp => vec![Lessor::Pcp],
                Protocol::NatPmp if wish.route.own.is_ipv6() => continue,
                Protocol::NatPmp => vec![Lessor::NatPmp],
                Protocol::Upnp => upnp::services(wish.route).await.into_iter().map(Lessor::Upnp).collect(),
            };
            for lessor in lessors {
                match Self::ask(wish, lessor, wish.port, ban).await {
                    Ok(lease) => return Ok(lease),
                    // A router may have a second line, which only UPnP can name.
                    Err(why @ Failure::Shared(_)) if protocol != Protocol::Upnp => return Err(why),
                    Err(Failure::Silent) => {}
                    Err(why) => failure = why,
                }
            }
        }
        Err(failure)
    }

    pub(super) async fn renewed(&self, ban: &mut Ban) -> Result<Self, Failure> {
        Self::ask(self.wish, self.lessor.clone(), self.outside.port(), ban).await
    }

    async fn ask(wish: Wish, mut lessor: Lessor, outside_port: u16, ban: &mut Ban) -> Result<Self, Failure> {
        let Grant { outside, seconds } = match &mut lessor {
            Lessor::Pcp => pcp::map(wish, outside_port, LEASE_S, ban).await?,
            Lessor::NatPmp => pcp::map_by_nat_pmp(wish, outside_port, LEASE_S).await?,
            Lessor::Upnp(service) => service.open(wish.port, outside_port).await?,
        };
        let ends = Instant::now() + Duration::from_secs(seconds.min(LEASE_S).into());
        let lease = Self { wish, ends, outside, lessor };
        let useless = match check_outside(outside.ip()) {
            Err(why) => why,
            _ if outside.port() == 0 || seconds == 0 => Failure::Garbled(lease.protocol()),
            _ => return Ok(lease),
        };
        lease.give_back().await;
        Err(useless)
    }

    /// Whether this mapping would stay in the router beside a `new` one. Only UPnP has several for one inner port.
    pub(super) fn is_left_by(&self, new: &Self) -> bool {
        self.protocol() == Protocol::Upnp && self.outside.port() != new.outside.port()
    }

    pub(super) async fn give_back(self) {
        let closed = match &self.lessor {
            Lessor::Pcp => pcp::map(self.wish, 0, 0, &mut Ban::default()).await.map(drop),
            Lessor::NatPmp => pcp::map_by_nat_pmp(self.wish, 0, 0).await.map(drop),
            Lessor::Upnp(service) => service.close(self.wish.port, self.outside.port()).await,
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

#[cfg(test)]
mod tests {
    use crate::network::mapping::request::is_public;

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
