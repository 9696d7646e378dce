//! Damaged shards count as missing, and still give their intact blocks to readers and to repair.

use std::collections::{BTreeMap, BTreeSet};

use potluck_engine::cluster::ReadError;
use potluck_node::config::Settings;
use potluck_node::store::{ShardKey, VerifyBy};
use potluck_proto::coding::block_tree::BLOCK_LEN;
use potluck_proto::human::Span;
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::shards::{StripeClient, listed_indices, ready, whole};
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{create, noise, prune, remove, store, wait_for_live_set};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{LIMIT, count};
use crate::{seconds, seed};

/// Rows of the stripes here.
const ROWS: u64 = 4;

const BLOCK: u64 = BLOCK_LEN as u64;

fn scheme() -> Scheme {
    Scheme::new(2, 2).unwrap()
}

/// A cluster with one stripe that is known to be complete.
async fn one_stripe(network: sim::Network, nodes: usize) -> (SimCluster, StripeClient, StripeId) {
    let (cluster, mut writer) = ready(network, seed(), nodes, nodes, quick()).await;
    let (stripe, _) = writer.put(scheme(), (2 * ROWS * BLOCK) as usize).await.unwrap();
    let is_complete = |cluster: &SimCluster| {
        (0..nodes).flat_map(|number| cluster.store(number).shards_of(&stripe)).all(|it| it.complete)
    };
    cluster.until("the stripe is proved", seconds(900), is_complete).await.unwrap();
    (cluster, writer, stripe)
}

fn holder(cluster: &SimCluster, key: ShardKey) -> usize {
    let holds =
        |number: &usize| cluster.store(*number).shards_of(&key.stripe).iter().any(|held| held.index == key.index);
    (0..cluster.len()).find(holds).unwrap()
}

/// Spoils one block, and lets its node find that out.
fn rot(cluster: &SimCluster, number: usize, key: ShardKey, row: u64) {
    assert!(cluster.damage_row(number, key, row) && cluster.store(number).verify(key).is_err());
}

fn damaged_bytes(cluster: &SimCluster) -> u64 {
    (0..cluster.len()).map(|number| cluster.store(number).usage().damaged).sum()
}

#[test]
fn a_stripe_whose_shards_are_all_damaged_in_different_rows_is_read_and_repaired() {
    for is_known in [false, true] {
        sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
            let (cluster, writer, stripe) = one_stripe(network, 5).await;
            for index in 0..4 {
                let key = ShardKey { stripe, index };
                let number = holder(&cluster, key);
                // Each row keeps exactly k intact blocks.
                assert!(cluster.damage_row(number, key, index as u64));
                assert!(cluster.damage_row(number, key, (index as u64 + 1) % ROWS));
                assert!(!is_known || cluster.store(number).verify(key).is_err());
            }
            assert_eq!(listed_indices(&cluster, &stripe).is_empty(), is_known);
            writer.read_all().await.unwrap();
            // Checking with `whole` would find the damage for the nodes.
            let is_done = |cluster: &SimCluster| {
                count(cluster, |status| status.repaired_shards) >= 4 && damaged_bytes(cluster) == 0
            };
            cluster.until("all shards are rebuilt", seconds(600), is_done).await.unwrap();
            assert!(whole(&cluster, &stripe, scheme()));
            let is_counted = |cluster: &SimCluster| count(cluster, |status| status.stripes_whole) == 1;
            cluster.until("the status is right", seconds(600), is_counted).await.unwrap();
        });
    }
}

/// A stripe, and the intact blocks on running nodes as pairs of a row and a shard's index.
struct Damaged {
    stripe: StripeId,
    scheme: Scheme,
    intact: BTreeSet<(u64, usize)>,
}

impl Damaged {
    fn can_decode(&self, row: u64) -> bool {
        self.intact.range((row, 0)..(row + 1, 0)).count() >= self.scheme.k()
    }

    fn can_be_repaired(&self) -> bool {
        (0..ROWS).all(|row| self.can_decode(row))
    }

    async fn assert_exactly_the_decodable_blocks_are_read(&self, writer: &StripeClient) {
        for block in 0..self.scheme.k() as u64 * ROWS {
            let row = block % ROWS;
            let range = block * BLOCK..(block + 1) * BLOCK;
            let stored = &writer.put[&self.stripe][range.start as usize..range.end as usize];
            let is_left = self.can_decode(row) || self.intact.contains(&(row, (block / ROWS) as usize));
            let is_right = writer.cluster.reader().read(self.stripe, range).await.ok().map(|bytes| bytes == stored);
            assert_eq!(is_right, is_left.then_some(true), "seed {}: block {block} of {:?}", seed(), self.intact);
        }
    }
}

#[test]
fn after_random_damage_all_decodable_blocks_are_read_and_all_decodable_stripes_are_repaired() {
    const NODES: usize = 6;
    const DEAD: usize = NODES - 1;
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready(network, seed(), NODES, NODES, quick()).await;
        let mut all = Vec::new();
        for (k, m) in [(1, 1), (1, 2), (2, 2), (2, 2), (2, 3), (2, 3), (3, 2), (3, 2)] {
            let scheme = Scheme::new(k, m).unwrap();
            let (stripe, _) = writer.put(scheme, k * (ROWS * BLOCK) as usize).await.unwrap();
            all.push(Damaged { stripe, scheme, intact: BTreeSet::new() });
        }
        let held_on = |cluster: &SimCluster, number: usize, stripe: &StripeId| cluster.store(number).shards_of(stripe);
        let are_complete = |cluster: &SimCluster| {
            all.iter()
                .all(|it| (0..NODES).flat_map(|number| held_on(cluster, number, &it.stripe)).all(|it| it.complete))
        };
        cluster.until("the stripes are proved", seconds(900), are_complete).await.unwrap();
        let mut rng = StdRng::seed_from_u64(seed());
        let mut shards = Vec::new();
        for (damaged, number) in (0..all.len()).flat_map(|damaged| (0..DEAD).map(move |number| (damaged, number))) {
            let Damaged { stripe, intact, .. } = &mut all[damaged];
            for held in held_on(&cluster, number, stripe) {
                let key = ShardKey { stripe: *stripe, index: held.index };
                for row in 0..ROWS {
                    if rng.random_ratio(1, 4) {
                        assert!(cluster.damage_row(number, key, row));
                    } else {
                        intact.insert((row, key.index));
                    }
                }
                shards.push((number, key));
            }
        }
        cluster.kill(DEAD).await;
        for damaged in &all {
            damaged.assert_exactly_the_decodable_blocks_are_read(&writer).await;
        }
        // A scrub finds the damage that no read has touched.
        for (number, key) in shards {
            let _ = cluster.store(number).verify(key);
        }
        let are_repaired = |cluster: &SimCluster| {
            all.iter().filter(|it| it.can_be_repaired()).all(|it| whole(cluster, &it.stripe, it.scheme))
        };
        cluster.until("all that can be repaired is whole", seconds(1800), are_repaired).await.unwrap();
        for damaged in &all {
            damaged.assert_exactly_the_decodable_blocks_are_read(&writer).await;
        }
    });
}

#[test]
fn without_parity_a_bad_sector_costs_one_block_until_a_sibling_returns() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer, stripe) = one_stripe(network, 6).await;
        let [away, dead, weak] = [1, 2, 0].map(|index| holder(&cluster, ShardKey { stripe, index }));
        cluster.kill(away).await;
        cluster.kill(dead).await;
        rot(&cluster, weak, ShardKey { stripe, index: 0 }, 1);
        cluster.kill(weak).await;
        cluster.start(weak).await.unwrap();
        let is_reported = |cluster: &SimCluster| count(cluster, |status| status.stripes_unreadable) > 0;
        cluster.until("the stripe counts as unreadable", seconds(600), is_reported).await.unwrap();
        let fetched = || cluster.node(weak).unwrap().metrics().repair_read_bytes.get();
        tokio::time::sleep(seconds(120)).await;
        assert_eq!(fetched(), 0, "one sibling cannot rebuild a row, so it is not fetched");
        writer.cluster.refresh().await.unwrap();
        for block in 0..2 * ROWS {
            let range = block * BLOCK..(block + 1) * BLOCK;
            match writer.cluster.reader().read(stripe, range.clone()).await {
                Ok(bytes) => assert!(bytes == writer.put[&stripe][range.start as usize..range.end as usize]),
                Err(error) => assert!(block % ROWS == 1 && matches!(error, ReadError::Unreadable { .. }), "{block}"),
            }
        }
        assert!(writer.read_all().await.is_err());
        let has_left = |cluster: &SimCluster| {
            let view = cluster.node(weak).unwrap().membership().view();
            view.table.record(&view.me).is_some_and(|record| record.left)
        };
        cluster.node(weak).unwrap().leave().await.unwrap();
        tokio::time::sleep(seconds(300)).await;
        assert!(!has_left(&cluster), "it has the only copy of three blocks");
        cluster.start(away).await.unwrap();
        let is_repaired = |cluster: &SimCluster| whole(cluster, &stripe, scheme()) && damaged_bytes(cluster) == 0;
        cluster.until("the stripe is whole", seconds(1800), is_repaired).await.unwrap();
        cluster.until("the node has left", seconds(3600), has_left).await.unwrap();
    });
}

#[test]
fn a_damaged_shard_is_deleted_once_another_node_has_it() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, _, stripe) = one_stripe(network, 5).await;
        let key = ShardKey { stripe, index: 0 };
        let home = cluster.store(holder(&cluster, key));
        let read = home.read(key, 0..0, VerifyBy::Store).unwrap();
        let spare = (0..5).find(|number| cluster.store(*number).shards_of(&stripe).is_empty()).unwrap();
        cluster.store(spare).put(&home.header(&stripe).unwrap(), 0, &read.data, &read.tree, 0).unwrap();
        rot(&cluster, spare, key, 0);
        assert!(damaged_bytes(&cluster) > 0);
        cluster.until("it is deleted", seconds(120), |cluster| damaged_bytes(cluster) == 0).await.unwrap();
        assert_eq!(count(&cluster, |status| status.repaired_shards), 0);
    });
}

#[test]
fn what_is_left_of_a_lost_stripe_stays_until_it_is_pruned_and_the_trash_time_is_over() {
    sim::run(seed(), NetConfig::perfect(), LIMIT, |network| async move {
        let settings = Settings { trash_time: Some(Span(seconds(900))), ..quick() };
        let (mut cluster, _) = ready(network, seed(), 4, 4, settings).await;
        let session = create(&mut cluster, scheme()).await.unwrap();
        store(&session, &BTreeMap::from([("film", noise(1, 2_000_000))])).await;
        for number in 0..4 {
            for stripe in cluster.store(number).stripes(None, usize::MAX) {
                for held in cluster.store(number).shards_of(&stripe).iter().filter(|held| held.len > 300_000) {
                    rot(&cluster, number, ShardKey { stripe, index: held.index }, 1);
                }
            }
        }
        let kept = damaged_bytes(&cluster);
        tokio::time::sleep(seconds(1200)).await;
        assert!(kept > 2_000_000 && damaged_bytes(&cluster) == kept);
        remove(&session, "film").await;
        wait_for_live_set(&session, prune(&session).await, 4).await;
        tokio::time::sleep(seconds(800)).await;
        assert_eq!(damaged_bytes(&cluster), kept);
        cluster.until("its space is free", seconds(1800), |cluster| damaged_bytes(cluster) == 0).await.unwrap();
    });
}
