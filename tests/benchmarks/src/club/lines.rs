//! The repair of a dead node between homes, against what their lines allow. It runs in virtual time.
//!
//! The node that rebuilds a shard holds one of the k that it needs. So k shards cross an uplink: k - 1 to it, and the
//! new one from it. The floor keeps all lines busy.

use std::time::Duration;

use anyhow::Result;
use potluck_node::config::{HttpAddress, Settings};
use potluck_proto::human::Span;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::SimCluster;
use potluck_tests::homes::{UPLINK, path_between_homes};
use potluck_tests::shards::ready;
use potluck_tests::sim;
use tokio::time::Instant;

use crate::load::{bounded, plain};
use crate::{Effort, Figure, Goal};

/// Bytes of each shard, as on a real node.
const SHARD: usize = 3_000_000;

const NODES: usize = 5;
const LIMIT: Duration = Duration::from_secs(6 * 3600);

pub(crate) fn run(effort: Effort) -> Result<Vec<Figure>> {
    repair(effort, [UPLINK; NODES], Some(Goal::AtMost(1.25)))
}

/// The survivors have 20, 20, 10 and 5 Mbit/s.
pub(crate) fn unequal(effort: Effort) -> Result<Vec<Figure>> {
    repair(effort, [UPLINK, UPLINK, UPLINK / 2, UPLINK / 4, UPLINK], None)
}

/// The last node dies. The `uplinks` are in bytes per second.
fn repair(effort: Effort, uplinks: [u64; NODES], goal: Option<Goal>) -> Result<Vec<Figure>> {
    let scheme = Scheme::new(2, 2)?;
    let stripes = effort.bytes(2_000_000_000, 400_000_000) / (2 * SHARD as u64);
    sim::run(1, path_between_homes(), LIMIT, async move |network| {
        network.limit_packets(1472);
        let http = Some(HttpAddress::Off);
        let repair_lazy_after = Some(Span(Duration::from_secs(60)));
        let settings = Settings { http, repair_lazy_after, ..Settings::default() };
        let (mut cluster, mut writer) = ready(network, 1, NODES, NODES, settings).await;
        for _ in 0..stripes {
            writer.put(scheme, scheme.k() * SHARD).await?;
            writer.put.clear();
        }
        for (number, uplink) in uplinks.into_iter().enumerate() {
            cluster.network.limit_uplink(cluster.ip(number), uplink, uplink / 10);
        }
        tokio::time::sleep(Duration::from_secs(120)).await;
        let lost = cluster.store(NODES - 1).usage().shards;
        cluster.destroy(NODES - 1).await;
        let rebuilt = |it: &SimCluster| it.running().map(|node| node.metrics().repaired_shards.get()).sum::<u64>();
        // The start and the end take no time at a real size, so only the steady middle counts.
        let from = lost / 10;
        let to = lost * 7 / 10;
        cluster.until("repair runs", LIMIT, |it| rebuilt(it) >= from).await?;
        let began = Instant::now();
        let shown_ms = cluster.running().map(|node| node.status().repair_left_ms).max().unwrap_or(0);
        cluster.until("most is rebuilt", LIMIT, |it| rebuilt(it) >= to).await?;
        let a_shard = began.elapsed().as_secs_f64() / (to - from) as f64;
        cluster.until("all is rebuilt", LIMIT, |it| rebuilt(it) >= lost).await?;
        let shown = shown_ms as f64 / 1e3;
        let took = began.elapsed().as_secs_f64();
        let floor = (scheme.k() * SHARD) as f64 / uplinks[..NODES - 1].iter().sum::<u64>() as f64;
        let days = |a_shard: f64| a_shard * 4e12 / SHARD as f64 / 86_400.0;
        Ok(vec![
            plain("shards rebuilt", lost as f64, ""),
            Figure { goal, ..bounded("4 TB at that pace", days(a_shard), "days", days(floor)) },
            plain("the last nine tenths, with the end", took, "s"),
            bounded("the factor between the time shown and taken", (shown / took).max(took / shown), "", 2.0),
        ])
    })
}
