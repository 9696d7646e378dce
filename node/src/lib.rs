//! Potluck's storage node as a library. A node stores shards for vaults whose contents it cannot read.
//!
//! Start at [`node::Node`], which creates the subsystems and starts their tasks. Each subsystem has one folder, with
//! its state and its tasks, and imports only from the subsystems before it in this list:
//!
//! | module | purpose |
//! |---|---|
//! | `store` | the log of shards on the disk |
//! | `context` | settings, identity, socket, executor, metrics and clocks |
//! | `membership` | the member table, gossip, and this node's own record |
//! | `throttle`, `alerts` | the rate limit for background work; hints for repair |
//! | `vaults` | heads, garbage collection and quotas |
//! | `inventory` | which stripes exist, and which nodes hold their shards |
//! | `repair` | rebuilding, rebalancing and audits |
//! | `storage` | scrub, compaction and the trash |
//! | `network` | reachability and discovery |
//! | `monitoring` | the status, the cluster overview and the HTTP server |
//! | `rpc` | the handlers of incoming calls |
//!
//! To test a program against real nodes, use [`node::loopback::LoopbackCluster`].

pub mod admin;
pub mod alerts;
mod autosave;
pub mod config;
pub mod context;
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
pub mod repair;
pub mod rpc;
pub mod simulate;
mod storage;
pub mod store;
pub mod throttle;
pub mod vaults;

#[cfg(feature = "testing")]
pub use crate::inventory::testing::parse_inventory;

/// Returns the time of day in milliseconds since 1970. It may be wrong, so no decision about data rests on it alone.
pub type WallClock = std::sync::Arc<dyn Fn() -> u64 + Send + Sync>;
