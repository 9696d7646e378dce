//! Measures the repair of a lost node among homes with unequal uplinks, and computes the shortest time that those
//! allow.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use potluck_node::config::Settings;
use potluck_proto::human::ByteSize;
use tokio::time::{Instant, sleep};

use super::{Homes, MBIT, PAYLOAD_FRACTION, path_between_homes};
use crate::cluster::SimCluster;
use crate::shards::{listed_indices, whole};
use crate::sim;
use crate::vaults::{have_settled, noise, try_store};

const LIMIT: Duration = Duration::from_secs(86_400);

/// The measurements of a repair.
#[derive(Debug, Clone, Copy)]
pub struct RepairResult {
    /// From the moment at which the machine is declared lost, until every stripe is whole.
    pub seconds: f64,
    /// The lower bound for `seconds`, with the best choice among each stripe's holders.
    pub limit: f64,
    /// Bytes on all uplinks, per byte that repair must transfer.
    pub sent: f64,
}

/// A stripe that has lost a shard. Any k holders must each send one shard: k - 1 send theirs to the last, which sends
/// the rebuilt one.
struct StripeToRepair {
    holders: Vec<usize>,
    k: usize,
    shard: f64,
}

/// Returns the shortest possible repair time. Each set of uplinks must carry the shards that holders outside the set
/// cannot supply. By the max-flow min-cut theorem, the slowest set gives the time of the best assignment.
fn least_seconds(stripes: &[StripeToRepair], uplinks: &[f64]) -> f64 {
    let seconds = |set: usize| {
        let is_in = |home: &usize| set >> home & 1 == 1;
        let bytes = |it: &StripeToRepair| {
            it.shard * it.k.saturating_sub(it.holders.iter().filter(|it| !is_in(it)).count()) as f64
        };
        let rate: f64 = (0..uplinks.len()).filter(is_in).map(|home| uplinks[home]).sum();
        stripes.iter().map(bytes).sum::<f64>() / (rate * MBIT * PAYLOAD_FRACTION)
    };
    (1..1 << uplinks.len()).map(seconds).fold(0.0, f64::max)
}

/// Stores `bytes` bytes with the default scheme, and destroys one node. The others have these `uplinks`, in Mbit/s.
pub fn repair(seed: u64, uplinks: &[f64], bytes: usize) -> Result<RepairResult> {
    sim::run(seed, path_between_homes(), LIMIT, |network| async move {
        let lost = uplinks.len();
        let settings = Settings { helper_budget: Some(ByteSize(0)), ..Settings::default() };
        let mut homes = Homes::new(network, seed, lost + 1, settings).await?;
        homes.cluster.until("the replicas settle", Duration::from_secs(300), have_settled).await?;
        homes.set_uplink(0, (1000.0 * MBIT) as u64);
        try_store(&homes.session, &BTreeMap::from([("file", noise(1, bytes))])).await?;
        sleep(Duration::from_secs(120)).await;

        let store = homes.cluster.store(lost).clone();
        let mut stripes = Vec::new();
        let mut shorts = Vec::new();
        for stripe in store.stripes(None, usize::MAX) {
            // A stripe with a shard in each home has to wait for a new machine.
            let Some(held) = store.shards_of(&stripe).first().copied().filter(|it| it.scheme.n() <= lost) else {
                continue;
            };
            let holders = (0..lost).filter(|home| !homes.cluster.store(*home).shards_of(&stripe).is_empty()).collect();
            shorts.push(StripeToRepair { holders, k: held.scheme.k(), shard: held.len.into() });
            stripes.push((stripe, held.scheme));
        }
        homes.cluster.destroy(lost).await;
        sleep(Duration::from_secs(120)).await;
        uplinks.iter().enumerate().for_each(|(home, rate)| homes.set_uplink(home, (rate * MBIT) as u64));
        homes.cluster.declare_lost(lost).await?;
        let cluster = &homes.cluster;
        let began = Instant::now();
        let is_rebuilt =
            |it: &SimCluster| stripes.iter().all(|(id, scheme)| listed_indices(it, id).len() == scheme.n());
        cluster.until("all is rebuilt", LIMIT, is_rebuilt).await?;
        ensure!(stripes.iter().all(|(stripe, scheme)| whole(cluster, stripe, *scheme)), "a stripe is not whole");
        let sent: u64 = (0..lost).map(|home| cluster.network.uplink_stats(cluster.ip(home)).bytes).sum();
        Ok(RepairResult {
            seconds: began.elapsed().as_secs_f64(),
            limit: least_seconds(&shorts, uplinks),
            sent: sent as f64 / shorts.iter().map(|it| it.shard * it.k as f64).sum::<f64>(),
        })
    })
}
