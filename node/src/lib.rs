//! Potluck's storage node as a library: keeps shards for vaults whose contents it cannot read.
//!
//! [`node::Node`] puts the parts together; the binary and the client's `potluck node` are thin layers over it.

pub mod admin;
mod alerts;
pub mod config;
mod context;
pub mod core;
pub mod identity;
mod inventory;
pub mod log;
pub mod membership;
pub mod metrics;
pub mod monitoring;
pub mod network;
pub mod node;
pub mod os;
pub mod parts;
pub mod policy;
pub mod repair;
pub mod rpc;
pub mod simulate;
pub mod storage;
pub mod store;
mod throttle;
pub mod vaults;

#[cfg(feature = "testing")]
pub use crate::inventory::testing::parse_inventory;

/// Milliseconds since 1970: for people, expiries and certificates, never for decisions about data.
pub type WallClock = std::sync::Arc<dyn Fn() -> u64 + Send + Sync>;
