//! Port mapping: asks the router to open a port, by PCP, NAT-PMP or UPnP-IGD, for IPv4 and IPv6.
//!
//! Nothing is sent unless `port_mapping` is on and the node listens on all addresses. Only the default route's router
//! is asked, and only for the node's own port. A granted mapping does not prove that peers get through.

mod lease;
mod pcp;
pub(crate) mod renew;
mod request;
pub(crate) mod state;
mod upnp;

#[cfg(feature = "testing")]
pub use self::{pcp::parse_pcp, upnp::parse_upnp};
pub use crate::core::mapping::{Failure, Mapping, Protocol, State};
