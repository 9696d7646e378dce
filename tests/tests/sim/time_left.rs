//! The time that repair has left, on lines that are slower than the nodes' budget.

use potluck_node::config::Settings;
use potluck_proto::human::ByteSize;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::homes::between;
use potluck_tests::shards::ready;
use potluck_tests::sim;
use tokio::time::Instant;

use crate::{seconds, seed};

/// Bytes per second.
const LINE: u64 = 100_000;

#[test]
fn the_time_that_is_shown_follows_the_lines() {
    sim::run(seed(), between(), seconds(7200), async |network| {
        let settings = Settings { background_budget: Some(ByteSize(6 * LINE)), ..quick() };
        let (mut cluster, mut writer) = ready(network, seed(), 5, 5, settings).await;
        for _ in 0..300 {
            writer.put(Scheme::new(2, 2).unwrap(), 200_000).await.unwrap();
        }
        (0..5).for_each(|number| cluster.network.limit_uplink(cluster.ip(number), LINE, LINE / 10));
        let lost = cluster.store(4).usage().shards;
        cluster.destroy(4).await;
        let rebuilt = |it: &SimCluster| it.running().map(|node| node.core().metrics.repaired_shards.get()).sum::<u64>();
        cluster.until("a third is rebuilt", seconds(1800), |it| rebuilt(it) >= lost / 3).await.unwrap();
        let (began, shown_ms) = (Instant::now(), cluster.running().map(|it| it.core().status().repair_left_ms).max());
        cluster.until("all is rebuilt", seconds(1800), |it| rebuilt(it) >= lost).await.unwrap();
        let (shown, took) = (shown_ms.unwrap() as f64 / 1e3, began.elapsed().as_secs_f64());
        assert!((0.5..2.0).contains(&(shown / took)), "seed {}: {shown} s were shown, and {took} s taken", seed());
    });
}
