//! Port mapping: asks the router to open a port, by PCP, NAT-PMP or UPnP-IGD, for IPv4 and IPv6.
//!
//! Nothing is sent unless `port_mapping` is on and the node listens on all addresses. Only the default route's router
//! is asked, and only for the node's own port. A granted mapping does not prove that peers get through.

mod lease;
mod pcp;
pub(crate) mod renew;
mod request;
mod state;
mod upnp;

use std::net::SocketAddr;

use potluck_proto::sync::Mutex;

pub(crate) use self::state::{MappingFailure, Protocol, State};
#[cfg(feature = "testing")]
pub use self::{pcp::parse_pcp, upnp::parse_upnp};
use crate::config::Config;
use crate::os::route::IpFamily;

/// The state of this node's port mappings.
#[derive(Debug)]
pub(crate) struct Mapping {
    families: Mutex<[State; 2]>,
}

impl Mapping {
    pub(crate) fn new(config: &Config, listening: SocketAddr) -> Self {
        let initial_state = |listens_on_family: bool| {
            let listens_on_all_addresses = listens_on_family && listening.ip().is_unspecified();
            if !listens_on_all_addresses {
                State::NotApplicable
            } else if config.port_mapping {
                State::Asking
            } else {
                State::Off
            }
        };
        // The wildcard `[::]` serves IPv4 too.
        let listens_on_ipv4 = true;
        let families = [initial_state(listens_on_ipv4), initial_state(listening.is_ipv6())];
        Self { families: Mutex::new(families) }
    }

    /// The state for one IP version.
    #[must_use]
    pub(crate) fn state_for(&self, family: IpFamily) -> State {
        self.families.lock()[family as usize]
    }

    /// Adds the mapped addresses to those that the node publishes.
    pub(crate) fn with_mapped_addresses(&self, addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
        self.state_for(IpFamily::V4).with_mapped_address(self.state_for(IpFamily::V6).with_mapped_address(addresses))
    }

    /// Sets the state for one IP version. Returns whether it changed.
    pub(crate) fn set(&self, family: IpFamily, state: State) -> bool {
        let mut families = self.families.lock();
        std::mem::replace(&mut families[family as usize], state) != state
    }
}
