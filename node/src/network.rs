//! How other machines find and reach this one: its addresses, its router's port, the local beacon and the DHT.

pub(crate) mod beacon;
pub(crate) mod dht;
pub mod mapping;
pub mod reach;
pub mod rival;

pub use crate::os::route;
