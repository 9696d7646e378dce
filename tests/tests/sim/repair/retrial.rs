//! What becomes of a shard that has failed an audit.

use potluck_node::store::ShardKey;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::shards::{ready, whole};
use potluck_tests::sim::{self, NetConfig};

use super::{LIMIT, count};
use crate::{seconds, seed};

/// The holder has not noticed the one wrong byte, and would prove nearly any kibibyte.
#[test]
fn a_shard_that_has_failed_an_audit_counts_again_only_if_all_of_it_is_sound() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, mut writer) = ready(network, seed(), 5, 5, quick()).await;
        let scheme = Scheme::new(2, 2).unwrap();
        writer.put(scheme, 4 << 20).await.unwrap();
        tokio::time::sleep(seconds(60)).await;
        let stripe = *writer.put.keys().next().unwrap();
        // The doubter is the first holder, which repairs damage anyway. Another one would race it to a second target.
        let view = cluster.node(0).unwrap().membership().view();
        let holders = view.ring.stripe_preference_list(&stripe, scheme).take(scheme.n()).into_iter().map(|home| {
            let number = (0..5).find(|number| cluster.id(*number) == home).unwrap();
            (number, cluster.store(number).shards_of(&stripe)[0].index)
        });
        let [(doubter, _), sound, damaged, ..] = Vec::from_iter(holders)[..] else { panic!("too few holders") };
        assert!(cluster.damage_one_byte(damaged.0, ShardKey { stripe, index: damaged.1 }));
        for (number, index) in [sound, damaged] {
            cluster.node(doubter).unwrap().repair().failed_audits.add(stripe, cluster.id(number), index);
        }
        let rebuilt = |cluster: &SimCluster| count(cluster, |status| status.repaired_shards);
        cluster.until("a shard is rebuilt", seconds(600), |cluster| rebuilt(cluster) > 0).await.unwrap();
        tokio::time::sleep(seconds(600)).await;
        assert!(whole(&cluster, &stripe, scheme));
        assert_eq!(rebuilt(&cluster), 1, "only the damaged shard needs a rebuild, and only one");
    });
}
