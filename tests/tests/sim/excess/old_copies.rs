//! The old copies of shards that have moved: they go early if their space is needed, but only for a proven copy.

use std::collections::BTreeMap;

use potluck_engine::session::Session;
use potluck_engine::vault::keyfile::Protection;
use potluck_node::store::ShardKey;
use potluck_proto::member::VETTING_PERIOD;
use potluck_proto::wire::OldCopies;
use potluck_tests::shards::listed_indices;
use potluck_tests::vaults;
use tokio::time::sleep;

use super::*;

const DAY_MS: u64 = 86_400_000;

/// The nodes that have the data before the fifth joins.
const OLD_NODES: std::ops::Range<usize> = 0..4;

/// The node that joins.
const NEW: usize = 4;

/// Enough time for several rounds of the trash.
const SOME_ROUNDS: Duration = Duration::from_secs(200);

const FILES: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

/// Four nodes with the default trash time, which hold a vault with ten files.
async fn four_nodes(network: Network) -> (SimCluster, Session) {
    let mut cluster = SimCluster::found(network, seed(), quick()).await.unwrap();
    cluster.grow(4, 4).await.unwrap();
    cluster.settled(seconds(60)).await.unwrap();
    let session = vaults::create(&mut cluster, scheme()).await.unwrap();
    for (number, name) in FILES.into_iter().enumerate() {
        vaults::store(&session, &BTreeMap::from([(name, vaults::noise(number as u64, 1 << 20))])).await;
    }
    (cluster, session)
}

/// Adds the fifth node, and waits until the others have trashed their copies of its shards.
async fn join_and_move(cluster: &mut SimCluster) {
    cluster.grow(5, 5).await.unwrap();
    sleep(2 * SOME_ROUNDS).await;
    assert!(trashed(cluster).len() >= 8, "seed {}: {:?}", seed(), trashed(cluster));
}

/// Returns each shard in an old node's trash, with the number of that node.
fn trashed(cluster: &SimCluster) -> Vec<(usize, ShardKey)> {
    let on =
        |number| cluster.store(number).trashed_until(u64::MAX, None, 1000).into_iter().map(move |key| (number, key));
    OLD_NODES.flat_map(on).collect()
}

fn has_shard(cluster: &SimCluster, number: usize, key: ShardKey) -> bool {
    cluster.store(number).shards_of(&key.stripe).iter().any(|shard| shard.index == key.index)
}

/// Returns whether a shard on the new node is so large that it belongs to one of the files.
fn has_file_data(cluster: &SimCluster, key: &ShardKey) -> bool {
    cluster.store(NEW).shards_of(&key.stripe).iter().any(|shard| shard.len > 400_000)
}

/// Returns the trashed copies of file data. Each is over a third of a simulated segment, so deleting it frees space. A
/// small shard may be too little of its segment for that, and then stays.
fn trashed_file_data(cluster: &SimCluster) -> Vec<(usize, ShardKey)> {
    Vec::from_iter(trashed(cluster).into_iter().filter(|(_, key)| has_file_data(cluster, key)))
}

fn old_copies(cluster: &SimCluster) -> Option<OldCopies> {
    OldCopies::of_nodes(&Vec::from_iter(OLD_NODES.map(|number| status(cluster, number))))
}

fn fill_old_nodes(cluster: &SimCluster) {
    for number in OLD_NODES {
        cluster.fill(number);
    }
}

#[test]
fn old_copies_go_when_their_space_is_needed_unless_the_new_holder_has_lost_the_shard() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, _session) = four_nodes(network).await;
        join_and_move(&mut cluster).await;

        // While there is space they stay, and the status says how much they hold and for how long.
        let copies = trashed(&cluster);
        let held = old_copies(&cluster).unwrap();
        assert_eq!(held.bytes, OLD_NODES.map(|number| status(&cluster, number).trash).sum::<u64>());
        assert!((6 * DAY_MS..7 * DAY_MS).contains(&held.left_ms) && !held.awaits_vetting, "{held:?}");

        // Unnoticed, the new holder loses one block each of some large shards, which audits alone would mostly miss.
        let of_files = trashed_file_data(&cluster);
        let lost = Vec::from_iter(of_files.iter().map(|(_, key)| *key).take(3));
        assert_eq!(lost.len(), 3, "seed {}", seed());
        for key in &lost {
            assert!(cluster.damage_row(NEW, *key, 1));
        }
        fill_old_nodes(&cluster);
        let are_others_gone = |cluster: &SimCluster| {
            of_files.iter().all(|(number, key)| lost.contains(key) || !has_shard(cluster, *number, *key))
        };
        cluster.until("the proven copies are deleted", 5 * SOME_ROUNDS, are_others_gone).await.unwrap();

        // The lost shards came back from the trash. Had their copies been deleted, they would have to be rebuilt.
        let are_whole = |cluster: &SimCluster| copies.iter().all(|(_, key)| whole(cluster, &key.stripe, scheme()));
        cluster.until("all stripes are whole", 5 * SOME_ROUNDS, are_whole).await.unwrap();
        assert_eq!(moved(&cluster)[1], 0, "seed {}", seed());
    });
}

#[test]
#[ignore = "slow"]
fn no_old_copy_goes_in_a_minority_or_for_another_in_the_trash() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, _session) = four_nodes(network).await;
        join_and_move(&mut cluster).await;
        let copies = trashed(&cluster);
        let (former_holder, _) = copies[0];
        let others = Vec::from_iter(OLD_NODES.filter(|number| *number != former_holder));
        for number in &others {
            cluster.stop(*number).await;
        }
        cluster.settled(seconds(120)).await.unwrap();
        cluster.fill(former_holder);
        sleep(SOME_ROUNDS).await;
        assert!(copies.iter().all(|(number, key)| *number != former_holder || has_shard(&cluster, *number, *key)));
        assert_eq!(status(&cluster, former_holder).trash_ready, 0);

        // Repair may have rebuilt shards while the nodes were being stopped.
        let [_, rebuilt_before] = moved(&cluster);

        // Both holders now have each shard in their trash, and both need the space.
        for (_, key) in &copies {
            cluster.store(NEW).trash(*key, 0).unwrap();
        }
        cluster.fill(NEW);
        for number in &others {
            cluster.start(*number).await.unwrap();
            cluster.fill(*number);
        }
        for _ in 0..2 * SOME_ROUNDS.as_secs() {
            sleep(seconds(1)).await;
            for (number, key) in &copies {
                assert!(has_shard(&cluster, *number, *key) || has_shard(&cluster, NEW, *key), "seed {}", seed());
            }
        }
        assert!(copies.iter().all(|(_, key)| listed_indices(&cluster, &key.stripe).contains_key(&key.index)));
        assert_eq!(moved(&cluster)[1], rebuilt_before, "seed {}", seed());
    });
}

#[test]
#[ignore = "slow"]
fn old_copies_stay_on_full_disks_while_the_new_holder_is_being_vetted() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, _session) = four_nodes(network).await;
        let shard_counts =
            |cluster: &SimCluster| Vec::from_iter(OLD_NODES.map(|number| status(cluster, number).shards));
        let before = shard_counts(&cluster);
        cluster.delegate(1).await.unwrap();
        assert_eq!(cluster.admit_by(1, NEW).await.unwrap(), NEW);
        cluster.start(NEW).await.unwrap();
        sleep(SOME_ROUNDS).await;
        fill_old_nodes(&cluster);
        sleep(SOME_ROUNDS).await;
        assert_eq!(shard_counts(&cluster), before);
        let held = old_copies(&cluster).unwrap();
        let vetting_ms = VETTING_PERIOD.as_millis() as u64;
        assert!(held.awaits_vetting && (vetting_ms - DAY_MS..vetting_ms).contains(&held.left_ms), "{held:?}");
        assert!(held.bytes > status(&cluster, NEW).used / 2, "{held:?}");

        cluster.age(&[0, 1, 2, 3, NEW], VETTING_PERIOD).await.unwrap();
        fill_old_nodes(&cluster);
        let stored =
            |cluster: &SimCluster| shard_counts(cluster).iter().sum::<u64>() + trashed_file_data(cluster).len() as u64;
        let are_gone =
            |cluster: &SimCluster| stored(cluster) + status(cluster, NEW).shards <= before.iter().sum::<u64>();
        cluster.until("the old copies are deleted", 5 * SOME_ROUNDS, are_gone).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn old_copies_of_pruned_data_stay_during_its_grace_period() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = four_nodes(network).await;
        // A locked vault has a grace period.
        session.access().lock(Protection::Bare).await.unwrap();
        join_and_move(&mut cluster).await;
        let of_files = trashed_file_data(&cluster);
        assert!(!of_files.is_empty(), "seed {}", seed());
        let environment = cluster.device(1).unwrap().environment;
        let laptop = Session::open(&environment, session.folder().clone(), None).await.unwrap();
        for name in FILES {
            vaults::remove(&laptop, name).await;
        }
        vaults::wait_for_live_set(&laptop, vaults::prune(&laptop).await, 5).await;
        fill_old_nodes(&cluster);
        sleep(SOME_ROUNDS).await;
        assert!(of_files.iter().all(|(number, key)| has_shard(&cluster, *number, *key)), "seed {}", seed());
    });
}
