//! Scenarios with the real node and client on a simulated network, in virtual time.

mod churn;
mod cluster;
mod crowd;
mod ending;
mod excess;
mod family;
mod homes;
mod objects;
mod pause;
mod promises;
mod prune;
mod quota;
mod reading;
mod recovery;
mod repair;
mod resuming;
mod routers;
mod short;
mod sleep;
mod theft;
mod time_left;
mod transport;
mod vault;
mod waiting;

use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The seed of every scenario, unless `POTLUCK_SIM_SEED` names another.
fn seed() -> u64 {
    potluck_tests::sim::seed(23)
}
