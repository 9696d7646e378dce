//! Which nodes are asked for a stripe after an alert about it.

use std::time::Duration;

use potluck_node::config::Settings;
use potluck_node::store::{ShardKey, VerifyBy};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::shards::StripeClient;
use potluck_tests::sim::{self, NetConfig};

use super::LIMIT;
use crate::seed;

/// Moves the shard of one node to another behind their backs.
fn displace(cluster: &SimCluster, stripe: StripeId, from: usize, to: usize) {
    let from = cluster.store(from);
    let to = cluster.store(to);
    let key = ShardKey { stripe, index: from.shards_of(&stripe)[0].index };
    let shard = from.read(key, 0..0, VerifyBy::Store).unwrap();
    to.put(&from.header(&stripe).unwrap(), key.index, &shard.data, &shard.tree, 0).unwrap();
    from.trash(key, 0).unwrap();
    assert!(from.delete(key, 0).unwrap());
}

#[test]
#[ignore = "slow"]
fn an_alert_asks_far_nodes_only_when_too_few_shards_are_near() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let settings = Settings { lost_after: None, survey_interval: None, ..quick() };
        let minute = Duration::from_secs(60);
        let scheme = Scheme::new(2, 1).unwrap();
        let mut cluster = SimCluster::found(network, seed(), settings).await.unwrap();
        cluster.grow(10, 10).await.unwrap();
        cluster.settled(minute).await.unwrap();
        let (stripe, _) = StripeClient::admitted(&mut cluster, seed()).await.unwrap().put(scheme, 1000).await.unwrap();
        let node = |number| cluster.node(number).unwrap();
        let walk = node(0).membership().view().ring.stripe_preference_list(&stripe, scheme).take(10);
        let walk: Vec<usize> =
            walk.iter().map(|id| (0..10).find(|number| cluster.id(*number) == *id).unwrap()).collect();
        let was_asked = |place: usize| {
            let metrics = node(walk[place]).metrics().text(minute, minute);
            !metrics.contains("requests_total{call=\"have_shards\",code=\"ok\"} 0\n")
        };
        cluster.until("it is counted", 2 * minute, |_| node(walk[0]).status().stripes_whole == 1).await.unwrap();

        node(walk[0]).repair().alerts.add_loss(stripe);
        cluster.until("the near nodes are asked", minute, |_| (1..6).all(was_asked)).await.unwrap();
        assert!(cluster.until("a far node is asked", minute, |_| (6..10).any(was_asked)).await.is_err());

        [(1, 6), (2, 7)].into_iter().for_each(|(from, to)| displace(&cluster, stripe, walk[from], walk[to]));
        node(walk[0]).repair().alerts.add_loss(stripe);
        cluster.until("all are asked", Duration::from_secs(5), |_| (6..10).all(was_asked)).await.unwrap();
        let are_home =
            |_: &SimCluster| walk[..3].iter().all(|home| !cluster.store(*home).shards_of(&stripe).is_empty());
        cluster.until("the shards are home", 10 * minute, are_home).await.unwrap();
        assert!(cluster.running().all(|node| node.status().repaired_shards == 0));
    });
}
