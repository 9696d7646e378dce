//! The time that repair takes and has left, on lines that are slower than the nodes' budget.

use potluck_node::config::Settings;
use potluck_proto::human::ByteSize;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::homes::path_between_homes;
use potluck_tests::shards::ready;
use potluck_tests::sim;
use tokio::time::Instant;

use crate::{seconds, seed};

/// Bytes per second.
const LINE: u64 = 100_000;

fn rebuilt(cluster: &SimCluster) -> u64 {
    cluster.running().map(|node| node.metrics().repaired_shards.get()).sum()
}

#[test]
#[ignore = "slow"]
fn the_time_that_is_shown_follows_the_lines() {
    sim::run(seed(), path_between_homes(), seconds(7200), async |network| {
        let settings = Settings { background_budget: Some(ByteSize(6 * LINE)), ..quick() };
        let (mut cluster, mut writer) = ready(network, seed(), 5, 5, settings).await;
        for _ in 0..300 {
            writer.put(Scheme::new(2, 2).unwrap(), 200_000).await.unwrap();
        }
        (0..5).for_each(|number| cluster.network.limit_uplink(cluster.ip(number), LINE, LINE / 10));
        let lost = cluster.store(4).usage().shards;
        cluster.destroy(4).await;
        cluster.until("a third is rebuilt", seconds(1800), |it| rebuilt(it) >= lost / 3).await.unwrap();
        let began = Instant::now();
        let shown_ms = cluster.running().map(|it| it.status().repair_left_ms).max();
        cluster.until("all is rebuilt", seconds(1800), |it| rebuilt(it) >= lost).await.unwrap();
        let shown = shown_ms.unwrap() as f64 / 1e3;
        let took = began.elapsed().as_secs_f64();
        assert!((0.5..2.0).contains(&(shown / took)), "seed {}: {shown} s were shown, and {took} s taken", seed());
    });
}

#[test]
#[ignore = "slow"]
fn a_slow_line_does_not_hold_up_the_repairs_of_the_others() {
    const SHARD: u64 = 200_000;
    sim::run(seed(), path_between_homes(), seconds(7200), async |network| {
        network.limit_packets(1472);
        let settings = Settings { background_budget: Some(ByteSize(20 * LINE)), ..quick() };
        let (mut cluster, mut writer) = ready(network, seed(), 5, 5, settings).await;
        for _ in 0..200 {
            writer.put(Scheme::new(2, 2).unwrap(), 2 * SHARD as usize).await.unwrap();
        }
        let lines = [8, 8, 8, 2].map(|factor| factor * LINE);
        for (number, line) in lines.into_iter().enumerate() {
            cluster.network.limit_uplink(cluster.ip(number), line, line / 10);
        }
        // The connections learn their lines, and the nodes stop giving way to the writer.
        tokio::time::sleep(seconds(60)).await;
        cluster.destroy(4).await;
        cluster.until("repair runs", seconds(1800), |it| rebuilt(it) >= 20).await.unwrap();
        let began = Instant::now();
        cluster.until("most is rebuilt", seconds(1800), |it| rebuilt(it) >= 100).await.unwrap();
        // Two shards cross a line for each one that is rebuilt.
        let floor = (80 * 2 * SHARD) as f64 / lines.iter().sum::<u64>() as f64;
        let ratio = began.elapsed().as_secs_f64() / floor;
        // Such short shards never fill a line. Eight seeds gave 2.1 to 2.4.
        assert!(ratio < 2.5, "seed {}: {ratio} times what the lines need", seed());
    });
}
