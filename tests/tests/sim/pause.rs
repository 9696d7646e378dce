//! A node whose user has asked for quiet.

use std::collections::BTreeMap;

use potluck_node::throttle::PAUSE_FILE;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{compare, create, noise, store};

use crate::{seconds, seed};

#[test]
fn paused_nodes_serve_reads_and_repair_only_afterwards() {
    sim::run(seed(), NetConfig::homes(), seconds(7200), async |network| {
        let mut cluster = SimCluster::found(network, seed(), quick()).await.unwrap();
        cluster.grow(4, 4).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let session = create(&mut cluster, Scheme::new(2, 2).unwrap()).await.unwrap();
        let files = BTreeMap::from([("photo", noise(1, 1_000_000))]);
        store(&session, &files).await;
        let pause = |cluster: &SimCluster, until_ms: u64| {
            for node in cluster.running() {
                std::fs::write(node.identity().folder.join(PAUSE_FILE), until_ms.to_string()).unwrap();
            }
        };
        pause(&cluster, session.now_ms() + 7_200_000);
        cluster.destroy(3).await;
        cluster.start(3).await.unwrap();
        tokio::time::sleep(seconds(600)).await;
        compare(&session, &files).await;
        assert_eq!(cluster.store(3).usage().shards, 0);
        pause(&cluster, 0);
        cluster.until("the repair", seconds(60), |cluster| cluster.store(3).usage().live >= 500_000).await.unwrap();
    });
}
