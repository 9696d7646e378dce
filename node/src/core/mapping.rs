//! How this node's port mappings stand.

use std::net::SocketAddr;

use potluck_proto::sync::Mutex;

use crate::config::Config;
pub use crate::network::mapping::state::{Failure, Protocol, State};
use crate::os::route::Family;

/// The state of this node's port mappings.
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

    /// The state for one IP version.
    #[must_use]
    pub fn state_for(&self, family: Family) -> State {
        self.families.lock()[family as usize]
    }

    /// Adds the mapped addresses to those of a record.
    pub(crate) fn added_to(&self, addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
        self.state_for(Family::V4).added_to(self.state_for(Family::V6).added_to(addresses))
    }

    /// Returns whether the state changed.
    pub(crate) fn set(&self, family: Family, state: State) -> bool {
        let mut families = self.families.lock();
        std::mem::replace(&mut families[family as usize], state) != state
    }
}
