//! A port that the router opens on request: by PCP, NAT-PMP or UPnP-IGD, for IPv4 and for IPv6.
//!
//! Nothing is sent unless `port_mapping` is on and the node listens on all addresses. Only the router of the default
//! route is asked for a port, and only for the node's own. That the router says yes does not prove that others get in.

mod lease;
mod pcp;
pub(crate) mod renew;
mod state;
mod upnp;

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

pub use self::state::{Failure, Protocol, State};
use crate::config::Config;
use crate::route::Family;

/// What the router has done for this node.
#[derive(Debug)]
pub struct Mapping {
    families: Mutex<[State; 2]>,
}

impl Mapping {
    pub(crate) fn new(config: &Config, listening: SocketAddr) -> Self {
        let first = |is_served: bool| match (config.port_mapping, is_served && listening.ip().is_unspecified()) {
            (_, false) => State::NotApplicable,
            (false, true) => State::Off,
            (true, true) => State::Asking,
        };
        let families = [first(true), first(listening.is_ipv6())];
        Self { families: Mutex::new(families) }
    }

    /// The state for one version of IP.
    #[must_use]
    pub fn state_for(&self, family: Family) -> State {
        self.families.lock().unwrap_or_else(PoisonError::into_inner)[family as usize]
    }

    /// A record's addresses with those that the router has opened.
    pub(crate) fn added_to(&self, addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
        self.state_for(Family::V4).added_to(self.state_for(Family::V6).added_to(addresses))
    }

    /// True if the state is news.
    fn set(&self, family: Family, state: State) -> bool {
        let mut families = self.families.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut families[family as usize], state) != state
    }
}
