//! Machines whose usual clock goes on while they sleep, as on Windows.

use potluck_node::config::Settings;
use potluck_proto::human::Span;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::sim::{self, NetConfig};

use crate::{seconds, seed};

#[test]
fn a_sleep_is_no_running_time_and_loses_no_peer_before_news_could_come() {
    sim::run(seed(), NetConfig::homes(), seconds(7200), async |network| {
        let settings = Settings { lost_after: Some(Span(seconds(600))), ..quick() };
        let sleep = seconds(3600);
        let mut cluster = SimCluster::found(network, seed(), settings).await.unwrap();
        cluster.grow(4, 4).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        cluster.stop(3).await;
        tokio::time::sleep(seconds(130)).await;
        cluster.running().for_each(|node| node.context().sleep_through(sleep));
        tokio::time::advance(sleep).await;
        tokio::time::sleep(seconds(20)).await;
        let ring = |cluster: &SimCluster| cluster.running().map(|node| node.membership().view().ring.len()).min();
        assert!(cluster.running().all(|node| (150_000..600_000).contains(&node.context().running_ms())));
        assert_eq!(ring(&cluster), Some(4));
        // The absence counts by date. In running time, over seven minutes would be left.
        cluster.until("the vote", seconds(180), |cluster| ring(cluster) == Some(3)).await.unwrap();
    });
}
