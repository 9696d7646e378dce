//! Nodes that offer less than they hold, on the simulated network: the excess moves to other nodes and stays there.

mod old_copies;

use std::time::Duration;

use potluck_node::config::Settings;
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::StatusReply;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::shards::{StripeClient, whole};
use potluck_tests::sim::{self, NetConfig, Network};

use crate::{seconds, seed};

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(12 * 3600);

/// Each node's initial capacity: small enough that all weigh the same on the ring.
const SMALL: u64 = 256 << 20;

/// One node's reduced capacity.
const LESS: u64 = 5_000_000;

fn scheme() -> Scheme {
    Scheme::new(2, 2).unwrap()
}

/// `count` small nodes that hold `stripes` stripes of 1 MiB.
async fn stored(network: Network, count: usize, stripes: usize) -> (SimCluster, StripeClient) {
    let lazy = Some(Span(seconds(600)));
    let lost_after = Some(Span(seconds(1800)));
    let survey_interval = Some(Span(seconds(60)));
    let budget = Some(ByteSize(1 << 20));
    let patient =
        Settings { repair_lazy_after: lazy, lost_after, survey_interval, background_budget: budget, ..quick() };
    let mut cluster = SimCluster::found(network, seed(), patient).await.unwrap();
    cluster.grow(count, count).await.unwrap();
    for number in 0..count {
        offer(&mut cluster, number, SMALL).await;
    }
    let mut writer = StripeClient::admitted(&mut cluster, seed()).await.unwrap();
    for _ in 0..stripes {
        writer.put(scheme(), 1 << 20).await.unwrap();
    }
    tokio::time::sleep(seconds(120)).await;
    (cluster, writer)
}

/// Restarts a node with a new capacity.
async fn offer(cluster: &mut SimCluster, number: usize, capacity: u64) {
    cluster.stop(number).await;
    cluster.offer(number, capacity);
    cluster.start(number).await.unwrap();
    cluster.settled(seconds(120)).await.unwrap();
}

fn status(cluster: &SimCluster, number: usize) -> StatusReply {
    cluster.node(number).unwrap().status()
}

fn all_whole(cluster: &SimCluster, writer: &StripeClient) -> bool {
    let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
    stripes.iter().all(|stripe| whole(cluster, stripe, scheme()))
}

/// The numbers of shards moved and rebuilt.
fn moved(cluster: &SimCluster) -> [u64; 2] {
    let metrics = || cluster.running().map(|node| node.metrics());
    [metrics().map(|it| it.rebalanced_shards.get()).sum(), metrics().map(|it| it.repaired_shards.get()).sum()]
}

#[test]
#[ignore = "slow"]
fn a_node_that_offers_less_than_it_holds_hands_on_what_is_too_much() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 8, 60).await;
        let held = status(&cluster, 4).used;
        assert!(held > 2 * LESS, "seed {}: {held} bytes", seed());
        assert_eq!(moved(&cluster), [0, 0], "seed {}", seed());
        offer(&mut cluster, 4, LESS).await;
        let told = status(&cluster, 4);
        assert!(told.full && told.excess > 0 && told.excess_left_ms < 60_000, "{told:?}");
        let done = |cluster: &SimCluster| status(cluster, 4).excess == 0;
        cluster.until("it holds what it offers", seconds(600), done).await.unwrap();
        assert!(all_whole(&cluster, &writer), "seed {}", seed());
        let left = status(&cluster, 4);
        let shard = (1 << 19) + (64 << 10);
        assert!((LESS - 2 * shard..=LESS).contains(&left.used), "no more went than had to: {left:?}");
        let is_freed = |cluster: &SimCluster| status(cluster, 4).trash == 0;
        cluster.until("its disk is freed without the trash time", seconds(300), is_freed).await.unwrap();
        // Each shard moved once, none was rebuilt, and none is sent back later.
        let sent = moved(&cluster);
        assert!(sent[0] <= (held - LESS) / (1 << 19) + 2 && sent[1] == 0, "seed {}: {sent:?}", seed());
        tokio::time::sleep(seconds(3600)).await;
        assert_eq!((moved(&cluster), status(&cluster, 4).shards), (sent, left.shards), "seed {}", seed());
        assert!(all_whole(&cluster, &writer), "seed {}", seed());
        writer.read_all().await.unwrap();
        // With room again, the node gets its shards back.
        offer(&mut cluster, 4, SMALL).await;
        let back = |cluster: &SimCluster| status(cluster, 4).used + (1 << 20) > held;
        cluster.until("its shards are back", seconds(1800), back).await.unwrap();
        assert!(all_whole(&cluster, &writer), "seed {}", seed());
    });
}

#[test]
#[ignore = "slow"]
fn where_no_other_node_can_take_it_the_status_says_so_and_nothing_moves() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 4, 20).await;
        offer(&mut cluster, 2, LESS).await;
        let stuck = |cluster: &SimCluster| status(cluster, 2).excess_left_ms == u64::MAX;
        cluster.until("it says that nobody takes it", seconds(600), stuck).await.unwrap();
        tokio::time::sleep(seconds(1200)).await;
        assert_eq!(moved(&cluster), [0, 0], "seed {}", seed());
        assert!(status(&cluster, 2).excess > 0 && all_whole(&cluster, &writer), "seed {}", seed());
        // A new node takes the excess, once the others have dropped their copies of the shards that moved to it first.
        cluster.grow(5, 5).await.unwrap();
        let done = |cluster: &SimCluster| status(cluster, 2).excess == 0;
        cluster.until("a fifth node takes it", seconds(3 * 3600), done).await.unwrap();
        assert!(all_whole(&cluster, &writer), "seed {}", seed());
    });
}
