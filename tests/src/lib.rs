//! Harnesses for Potluck's whole-system tests and benchmarks.

pub mod churn;
pub mod cluster;
pub mod crowd;
pub mod dashboard;
pub mod family;
pub mod homes;
pub mod http;
pub mod life;
pub mod local;
pub mod mount;
pub mod peers;
pub mod process;
pub mod prometheus;
pub mod raw_key;
pub mod shards;
pub mod store_writer;
pub mod turn;
pub mod vaults;

pub use potluck_simnet as sim;
