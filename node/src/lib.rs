//! Potluck's storage node as a library: keeps shards for vaults whose contents it cannot read.
//!
//! [`node::Node`] puts the parts together; the binary and the client's `potluck node` are thin layers over it.

mod activity;
mod beacon;
pub mod capacity;
pub mod cli;
pub mod config;
pub mod core;
pub mod endings;
pub mod gate;
pub mod heads;
pub mod http;
pub mod identity;
pub mod import;
pub mod invites;
pub mod join;
pub mod log;
mod losses;
pub mod mapping;
pub mod membership;
pub mod metrics;
pub mod node;
pub mod overview;
mod owner;
pub mod page;
pub mod parcels;
pub mod parts;
pub mod quota;
pub mod reach;
pub mod repair;
mod rival;
mod roll;
pub mod route;
pub mod service;
pub mod simulate;
mod status;
pub mod store;
pub mod sweeps;
pub mod trash;
pub mod upkeep;
mod zone;

/// Milliseconds since 1970: for people, expiries and certificates, never for decisions about data.
pub type WallClock = std::sync::Arc<dyn Fn() -> u64 + Send + Sync>;
