//! How other machines find and reach this one: its addresses, its router's port, and the beacon in its own network.

pub(crate) mod beacon;
pub mod mapping;
pub mod reach;
#[doc(hidden)]
pub mod rival;

pub use crate::os::route;
