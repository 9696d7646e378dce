//! Harnesses for Potluck's whole-system tests and benchmarks.
//!
//! There are two ways to run a cluster: `cluster` on the simulated network in virtual time, and `process` as
//! real processes. Four scenarios build on the simulated one: `churn` (constant failures),
//! `life` (random user activity, checked by an independent oracle), `homes` (throughput between home connections) and
//! `family` (the cost of jobs on a very large vault). The other modules are fixtures and helpers.

pub mod churn;
pub mod cluster;
pub mod crowd;
pub mod dashboard;
pub mod family;
pub mod homes;
pub mod http;
pub mod life;
pub mod locks;
pub mod mount;
pub mod peers;
pub mod process;
pub mod prometheus;
pub mod raw_key;
pub mod shards;
pub mod store_writer;
pub mod vaults;

pub use potluck_simnet as sim;
// Only tests use these. Cargo.toml says why they are normal dependencies.
use {mimalloc as _, proptest as _, shuttle as _, stateright as _};
