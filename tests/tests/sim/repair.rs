//! Shards on the simulated network: put, lose nodes, repair, read; damage, partitions, return, leaving.

mod alerts;
mod damaged;
mod retrial;
mod sharing;

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_node::config::Settings;
use potluck_node::metrics::label::AuditResult;
use potluck_node::repair::policy::audit_schedule::{AUDIT_CYCLE, ROUND_INTERVAL};
use potluck_node::store::{ShardKey, ShardState};
use potluck_proto::coding::block_tree::hash_shard;
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::StatusReply;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::shards::{StripeClient, listed_indices, ready, repair_reads, verified_indices, whole};
use potluck_tests::sim::{self, NetConfig};
use tokio::time::Instant;

use crate::{seconds, seed};

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(4 * 3600);

fn scheme() -> Scheme {
    Scheme::new(5, 3).unwrap()
}

/// A cluster of `count` nodes in 4 zones with a few stripes of different lengths.
async fn stored(network: sim::Network, count: usize) -> (SimCluster, StripeClient) {
    stored_with(network, count, quick()).await
}

async fn stored_with(network: sim::Network, count: usize, settings: Settings) -> (SimCluster, StripeClient) {
    let (cluster, mut writer) = ready(network, seed(), count, 4, settings).await;
    for len in [1, 511, 70_000, 400_000, 1_500_000, 65_536 * 5] {
        let (_, placed) = writer.put(scheme(), len).await.unwrap();
        assert_eq!((placed.losses_survived, placed.degraded), (3, false));
    }
    assert_eq!(rebuilt(&cluster), [], "seed {}: nothing was lost yet", seed());
    (cluster, writer)
}

/// A cluster of `count` nodes with `stripes` stripes of 2+2.
async fn pairs(
    network: sim::Network,
    seed: u64,
    count: usize,
    settings: Settings,
    stripes: usize,
) -> (SimCluster, StripeClient) {
    let (cluster, mut writer) = ready(network, seed, count, count, settings).await;
    for _ in 0..stripes {
        writer.put(Scheme::new(2, 2).unwrap(), 70_000).await.unwrap();
    }
    (cluster, writer)
}

async fn all_whole(cluster: &SimCluster, writer: &StripeClient, limit: Duration) {
    let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
    let whole = |cluster: &SimCluster| stripes.iter().all(|stripe| whole(cluster, stripe, scheme()));
    cluster.until("every stripe is whole", limit, whole).await.unwrap();
}

/// Sums a status field over all running nodes.
fn count(cluster: &SimCluster, of: impl Fn(&StatusReply) -> u64) -> u64 {
    cluster.running().map(|node| of(&node.status())).sum()
}

#[test]
#[ignore = "slow"]
fn m_nodes_die_with_their_disks_twice_and_nothing_is_lost() {
    let config = NetConfig { loss: 0.01, ..NetConfig::homes() };
    sim::run(seed(), config, LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 14).await;
        for deaths in [[2, 5, 9], [3, 6, 10]] {
            for number in deaths {
                cluster.destroy(number).await;
            }
            writer.read_all().await.unwrap();
            all_whole(&cluster, &writer, seconds(600)).await;
        }
        writer.read_all().await.unwrap();
    });
}

/// The repair queue takes so long that other holders of a stripe step in. Still, little is rebuilt twice and no node
/// exceeds its budget.
#[test]
#[ignore = "slow"]
fn what_one_node_repairs_no_other_does() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let scheme = Scheme::new(4, 2).unwrap();
        const BUDGET: u64 = 256 << 10;
        let settings = Settings { background_budget: Some(ByteSize(BUDGET)), ..quick() };
        let mut cluster = SimCluster::found(network, seed(), settings).await.unwrap();
        cluster.grow(8, 4).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let mut writer = StripeClient::admitted(&mut cluster, seed()).await.unwrap();
        for _ in 0..80 {
            writer.put(scheme, 1 << 20).await.unwrap();
        }
        let lost = cluster.store(3).usage().shards;
        cluster.destroy(3).await;
        let began = Instant::now();
        let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
        let whole = |cluster: &SimCluster| stripes.iter().all(|stripe| whole(cluster, stripe, scheme));
        cluster.until("every stripe is whole", seconds(3600), whole).await.unwrap();
        let rebuilt: u64 = cluster.running().map(|node| node.metrics().repaired_shards.get()).sum();
        assert!(rebuilt <= lost + lost / 8, "{rebuilt} shards were rebuilt for {lost} that were lost");
        // Metrics record each repair: its time in the queue, and the time from detection until the stripe is whole.
        let metrics = || cluster.running().map(|node| node.metrics());
        let begun: u64 = metrics().map(|metrics| metrics.repair_wait_seconds.get_sample_count()).sum();
        let done: u64 = metrics().map(|metrics| metrics.repair_seconds.get_sample_count()).sum();
        assert!(begun >= done && done * 10 >= lost * 9, "{begun} begun, {done} done, of {lost}");
        // A rebuilding node has one sibling, fetches the others and sends the result: one stripe's data in all.
        let least = seconds((lost << 20) / BUDGET / cluster.running().count() as u64);
        assert!(began.elapsed() >= least, "{:?} for what takes {least:?}", began.elapsed());
        // No single node exceeds its budget either. A burst may use one second's worth.
        let most = (began.elapsed().as_secs() + 2) * BUDGET;
        for node in cluster.running() {
            let moved = node.metrics().repaired_shards.get() << 20;
            assert!(moved <= most, "{moved} bytes by a node that may move {most}");
        }
    });
}

/// Two homes hold duplicates, and another node must send a shard home. It sends it once, although it remembers only
/// that each home holds some shard, and although that home once failed to prove this one.
#[test]
#[ignore = "slow"]
fn what_is_sent_home_is_not_sent_again_and_again() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        // A copy stays until its home has been up this long.
        let settings = Settings { lost_after: Some(Span(seconds(7200))), ..quick() };
        let (cluster, mut writer) = ready(network, seed(), 7, 7, settings).await;
        let scheme = Scheme::new(2, 3).unwrap();
        let ring = cluster.node(0).unwrap().membership().view().ring.clone();
        let mut sent_home = Vec::new();
        for _ in 0..5 {
            let (header, shards, _) = writer.stripe(scheme, 1000).unwrap();
            let homes = ring.stripe_preference_list(&header.id(), scheme).take(5);
            sent_home.push((header.id(), homes[4]));
            for (home, held) in homes.iter().zip([&[0, 4][..], &[3], &[2, 3], &[0, 1], &[1, 2]]) {
                let number = (0..7).find(|number| cluster.id(*number) == *home).unwrap();
                for &index in held {
                    let (_, tree) = hash_shard(&shards[index]);
                    cluster.store(number).put(&header, index, &shards[index], &tree, 0).unwrap();
                }
            }
        }
        tokio::time::sleep(seconds(60)).await;
        for node in cluster.running() {
            sent_home.iter().for_each(|(stripe, home)| node.repair().failed_audits.add(*stripe, *home, 4));
        }
        tokio::time::sleep(seconds(7000)).await;
        let sent: u64 = cluster.running().map(|node| node.metrics().rebalanced_shards.get()).sum();
        assert!((5..=10).contains(&sent), "{sent} shards were sent, of 5 that had to be");
    });
}

/// When repair becomes possible after a long outage, later holders still wait for their turn.
#[test]
#[ignore = "slow"]
fn what_can_be_repaired_again_is_repaired_by_one() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready(network, seed(), 9, 9, quick()).await;
        let scheme = Scheme::new(3, 3).unwrap();
        for _ in 0..30 {
            writer.put(scheme, 70_000).await.unwrap();
        }
        let lost: u64 = [1, 2].map(|number| cluster.store(number).usage().shards).iter().sum();
        for number in 1..7 {
            cluster.stop(number).await;
        }
        tokio::time::sleep(seconds(1800)).await;
        for number in 3..7 {
            cluster.start(number).await.unwrap();
        }
        let whole = |cluster: &SimCluster| writer.put.keys().all(|stripe| whole(cluster, stripe, scheme));
        cluster.until("every stripe is whole", seconds(600), whole).await.unwrap();
        let rebuilt: u64 = cluster.running().map(|node| node.metrics().repaired_shards.get()).sum();
        assert!(rebuilt <= lost + lost / 4, "{rebuilt} shards were rebuilt for {lost} that were lost");
    });
}

#[test]
#[ignore = "slow"]
fn what_moves_to_a_new_node_is_told_while_it_does() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let settings = Settings { background_budget: Some(ByteSize(256 << 10)), ..quick() };
        let (mut cluster, mut writer) = ready(network, seed(), 6, 6, settings).await;
        for _ in 0..40 {
            writer.put(Scheme::new(2, 2).unwrap(), 1 << 20).await.unwrap();
        }
        let moving = |cluster: &SimCluster| count(cluster, |status| status.moving_shards);
        assert_eq!(moving(&cluster), 0);
        cluster.grow(8, 8).await.unwrap();
        cluster.until("shards are on their way", seconds(120), |cluster| moving(cluster) > 0).await.unwrap();
        let arrived = |cluster: &SimCluster| moving(cluster) == 0 && cluster.store(7).usage().shards > 0;
        cluster.until("they have arrived", seconds(600), arrived).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn what_a_stripe_lacks_is_rebuilt_from_one_read() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let scheme = Scheme::new(4, 4).unwrap();
        let [read, rebuilt, least] = repair_reads(network, seed(), scheme, 2).await.unwrap();
        assert!(
            rebuilt > 0 && (least..=least + least / 8).contains(&read),
            "{read} bytes read, {least} would do, for {rebuilt}"
        );
    });
}

/// A stand-in comes from the absent node's zone if possible, so losing a zone still costs each stripe one shard.
#[test]
fn no_zone_gets_more_than_it_should_while_a_node_is_away() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        const ZONES: usize = 4;
        let scheme = Scheme::new(2, 2).unwrap();
        let mut cluster = SimCluster::found(network, seed(), quick()).await.unwrap();
        cluster.grow(2 * ZONES, ZONES).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let mut writer = StripeClient::admitted(&mut cluster, seed()).await.unwrap();
        for _ in 0..20 {
            writer.put(scheme, 10_000).await.unwrap();
        }
        cluster.destroy(3).await;
        cluster.settled(seconds(60)).await.unwrap();
        writer.cluster.refresh().await.unwrap();
        for _ in 0..20 {
            writer.put(scheme, 10_000).await.unwrap();
        }
        let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
        let whole = |cluster: &SimCluster| stripes.iter().all(|stripe| whole(cluster, stripe, scheme));
        cluster.until("every stripe is whole", seconds(600), whole).await.unwrap();
        for (stripe, zone) in stripes.iter().flat_map(|stripe| (0..ZONES).map(move |zone| (stripe, zone))) {
            let others = (0..cluster.len()).filter(|number| *number != 3 && number % ZONES != zone);
            let held = others.flat_map(|number| cluster.store(number).shards_of(stripe));
            let left = held.filter(|held| held.state == ShardState::Live).map(|held| held.index);
            assert!(left.collect::<BTreeSet<_>>().len() >= 3, "{} without zone {zone}", stripe.short());
        }
    });
}

/// More than m holders of a stripe are evicted at once. Repair still reads their shards.
#[test]
#[ignore = "slow"]
fn what_evicted_nodes_hold_is_rebuilt_from() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 12).await;
        let stripe = *writer.put.keys().next().unwrap();
        let holds = |cluster: &SimCluster, number: usize| !cluster.store(number).shards_of(&stripe).is_empty();
        let evicted: Vec<usize> = (1..12).filter(|number| holds(&cluster, *number)).take(4).collect();
        assert_eq!(evicted.len(), 4);
        for number in &evicted {
            cluster.evict(*number).await.unwrap();
        }
        let kept: Vec<usize> = (0..12).filter(|number| !evicted.contains(number)).collect();
        let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
        let indices = |cluster: &SimCluster, stripe: &StripeId| {
            let held = kept.iter().flat_map(|number| cluster.store(*number).shards_of(stripe));
            held.filter(|held| held.state == ShardState::Live).map(|held| held.index).collect::<BTreeSet<_>>().len()
        };
        let whole = |cluster: &SimCluster| stripes.iter().all(|stripe| indices(cluster, stripe) == scheme().n());
        cluster.until("every stripe is whole without them", seconds(600), whole).await.unwrap();
        for number in evicted {
            cluster.destroy(number).await;
        }
        writer.cluster.refresh().await.unwrap();
        writer.read_all().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn damaged_shards_are_never_data_and_are_repaired() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = stored(network, 12).await;
        let mut damaged = 0;
        for stripe in writer.put.keys() {
            for number in (0..cluster.len()).filter(|number| number % 5 == 0) {
                for held in cluster.store(number).shards_of(stripe) {
                    assert!(cluster.damage_one_byte(number, ShardKey { stripe: *stripe, index: held.index }));
                    damaged += 1;
                }
            }
        }
        assert!(damaged > 0);
        writer.read_all().await.unwrap();
        all_whole(&cluster, &writer, seconds(3600)).await;
    });
}

/// Every shard on two of five nodes is damaged. After repair exactly one node looks after each stripe, because nodes
/// excluded for failed proofs are asked for their holdings again.
#[test]
#[ignore = "slow"]
fn after_all_was_damaged_each_stripe_is_counted_once() {
    // With some of these seeds, one node is excluded while another repairs.
    let first = sim::seed(1);
    (first..first + 5).for_each(|seed| sim::run(seed, NetConfig::homes(), LIMIT, |network| all_damaged(network, seed)));
}

async fn all_damaged(network: sim::Network, seed: u64) {
    let often = Some(Span(seconds(1)));
    let scrub_time = Some(Span(seconds(20)));
    let settings =
        Settings { lost_after: None, repair_lazy_after: often, survey_interval: often, scrub_time, ..quick() };
    let (mut cluster, writer) = pairs(network, seed, 5, settings, 20).await;
    // An absence leaves second copies on the stand-ins.
    cluster.kill(4).await;
    tokio::time::sleep(seconds(120)).await;
    cluster.start(4).await.unwrap();
    cluster.settled(seconds(60)).await.unwrap();
    let wrong = |status: &StatusReply| {
        status.stripes_degraded + status.stripes_at_risk + status.stripes_unreadable + status.stripes_unknown
    };
    let counted = |cluster: &SimCluster| count(cluster, |status| status.stripes_whole + 100 * wrong(status));
    cluster.until("all are counted", seconds(300), |cluster| counted(cluster) == 20).await.unwrap();
    let mut damaged = 0;
    for (stripe, number) in writer.put.keys().flat_map(|stripe| [(stripe, 1), (stripe, 2)]) {
        for held in cluster.store(number).shards_of(stripe) {
            assert!(cluster.damage_one_byte(number, ShardKey { stripe: *stripe, index: held.index }));
            damaged += 1;
        }
    }
    writer.read_all().await.unwrap();
    let found = |cluster: &SimCluster| count(cluster, |status| status.corrupt_shards);
    cluster.until("all are found", seconds(1200), |cluster| found(cluster) >= damaged).await.unwrap();
    // On its way the sum may be right by chance, so it is taken when the nodes trust each other again.
    tokio::time::sleep(seconds(600)).await;
    assert_eq!(counted(&cluster), 20, "seed {seed}");
}

/// No repair asks the first holder to prove its shard again, since a stand-in's copy keeps the stripe whole.
#[test]
fn a_whole_stripe_is_counted_once_although_its_first_holder_has_failed_an_audit() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = pairs(network, seed(), 5, Settings { lost_after: None, ..quick() }, 1).await;
        let stripe = *writer.put.keys().next().unwrap();
        let scheme = Scheme::new(2, 2).unwrap();
        let homes = cluster.node(0).unwrap().membership().view().ring.stripe_preference_list(&stripe, scheme).take(2);
        let [first, second] = [0, 1].map(|place| (0..5).find(|number| cluster.id(*number) == homes[place]).unwrap());
        cluster.kill(first).await;
        cluster.until("a stand-in has it", seconds(600), |cluster| whole(cluster, &stripe, scheme)).await.unwrap();
        cluster.start(first).await.unwrap();
        tokio::time::sleep(seconds(180)).await;
        let doubter = cluster.node(second).unwrap();
        doubter.repair().failed_audits.add(stripe, homes[0], cluster.store(first).shards_of(&stripe)[0].index);
        tokio::time::sleep(seconds(360)).await;
        assert_eq!((count(&cluster, |it| it.shards), count(&cluster, |it| it.stripes_whole)), (5, 1));
    });
}

#[test]
#[ignore = "slow"]
fn below_k_is_an_error_that_names_numbers_and_ends_when_holders_return() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 8).await;
        cluster.kill(4).await;
        // No node can replace it, so checks of its stripes back off.
        tokio::time::sleep(seconds(3600)).await;
        for number in 5..8 {
            cluster.kill(number).await;
        }
        cluster.settled(seconds(60)).await.unwrap();
        let seen = |cluster: &SimCluster| count(cluster, |node| 100 * node.stripes_unreadable + node.repair_queue);
        cluster.until("each is known to wait, once", seconds(30), |cluster| seen(cluster) == 606).await.unwrap();
        // Reading the whole stripe needs five shards, and four nodes are up.
        let (stripe, content) = writer.put.iter().max_by_key(|(_, content)| content.len()).unwrap();
        let error = writer.cluster.reader().read(*stripe, 0..content.len() as u64).await.unwrap_err().to_string();
        assert!(error.contains('5') && error.contains('4'), "{error}");
        cluster.start(7).await.unwrap();
        cluster.settled(seconds(180)).await.unwrap();
        writer.cluster.refresh().await.unwrap();
        writer.read_all().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_node_that_returns_gets_its_shards_back_and_copies_are_given_up_after_proof() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 12).await;
        cluster.destroy(4).await;
        all_whole(&cluster, &writer, seconds(600)).await;
        let homes_of_4 = |cluster: &SimCluster| {
            let view = cluster.node(0).unwrap().membership().view();
            let homes =
                |stripe: &StripeId| view.ring.stripe_preference_list(stripe, scheme()).take(8).contains(&cluster.id(4));
            writer.put.keys().copied().filter(homes).collect::<Vec<_>>()
        };
        let expected = homes_of_4(&cluster);
        assert!(!expected.is_empty());
        cluster.start(4).await.unwrap();
        let home = |cluster: &SimCluster| {
            expected.iter().all(|stripe| {
                let found = verified_indices(cluster, stripe).unwrap();
                // One index each, on its home, and no second copy anywhere.
                found.len() == 8
                    && found.values().all(|nodes| nodes.len() == 1)
                    && found.values().any(|nodes| nodes.contains(&cluster.id(4)))
            })
        };
        cluster.until("the shards are home, once", seconds(1800), home).await.unwrap();
        writer.read_all().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_leaving_node_is_emptied_and_says_when_it_has_left() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 12).await;
        let before = cluster.store(7).usage().shards;
        assert!(before > 0);
        cluster.node(7).unwrap().leave().await.unwrap();
        let left = |cluster: &SimCluster| {
            let view = cluster.node(0).unwrap().membership().view();
            cluster.store(7).usage().shards == 0 && view.table.record(&cluster.id(7)).is_some_and(|record| record.left)
        };
        cluster.until("node 7 has left", seconds(1800), left).await.unwrap();
        cluster.destroy(7).await;
        all_whole(&cluster, &writer, seconds(60)).await;
        writer.read_all().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_node_leaves_also_where_the_next_home_of_what_it_holds_is_full() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 12).await;
        let stripe = writer.put.keys().find(|stripe| !cluster.store(7).shards_of(stripe).is_empty()).unwrap();
        let view = cluster.node(0).unwrap().membership().view();
        let next = view.ring.stripe_preference_list(stripe, scheme()).iter().nth(scheme().n()).unwrap();
        cluster.fill((0..cluster.len()).find(|number| cluster.id(*number) == next).unwrap());
        cluster.node(7).unwrap().leave().await.unwrap();
        let empty = |cluster: &SimCluster| cluster.store(7).usage().shards == 0;
        cluster.until("node 7 is empty", seconds(1800), empty).await.unwrap();
        cluster.destroy(7).await;
        all_whole(&cluster, &writer, seconds(60)).await;
        writer.read_all().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn what_a_node_says_it_holds_does_not_count_once_it_has_failed_to_prove_others() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = stored(network, 12).await;
        let liar = cluster.id(5);
        let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
        assert!(stripes.iter().any(|stripe| !cluster.store(5).shards_of(stripe).is_empty()));
        for node in cluster.running().filter(|node| node.id() != liar) {
            (0..60).for_each(|_| node.repair().scores.record_audit(liar, false));
        }
        let with_others = |cluster: &SimCluster, stripe: &StripeId| {
            let held = (0..12).filter(|number| *number != 5).flat_map(|number| cluster.store(number).shards_of(stripe));
            held.filter(|held| held.state == ShardState::Live).map(|held| held.index).collect::<BTreeSet<_>>().len()
        };
        let whole = |cluster: &SimCluster| stripes.iter().all(|stripe| with_others(cluster, stripe) == scheme().n());
        cluster.until("every stripe is whole without it", seconds(600), whole).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_minority_cut_off_trashes_nothing_and_the_rest_goes_on() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = stored(network, 12).await;
        let ips: Vec<_> = (0..12).map(|number| cluster.ip(number)).collect();
        let shards_before: Vec<u64> = (0..3).map(|number| cluster.store(number).usage().shards).collect();
        cluster.network.partition(&ips[..3], &ips[3..]);
        tokio::time::sleep(seconds(900)).await;
        for (number, before) in shards_before.iter().enumerate() {
            assert!(cluster.store(number).usage().shards >= *before, "node {number}");
        }
        cluster.network.heal();
        cluster.settled(seconds(900)).await.unwrap();
        all_whole(&cluster, &writer, seconds(600)).await;
        writer.read_all().await.unwrap();
    });
}

/// The running nodes that have rebuilt shards since their start, and how many.
fn rebuilt(cluster: &SimCluster) -> Vec<(usize, u64)> {
    let running = (0..cluster.len()).filter_map(|number| Some((number, cluster.node(number)?)));
    running.map(|(number, node)| (number, node.status().repaired_shards)).filter(|(_, count)| *count > 0).collect()
}

/// Asserts that nothing is rebuilt for the next `for_s` seconds.
async fn nothing_is_rebuilt(cluster: &SimCluster, for_s: u64) {
    for second in 0..for_s {
        let rebuilt = rebuilt(cluster);
        assert!(rebuilt.is_empty(), "seed {}: rebuilt after {second} s, as (node, shards): {rebuilt:?}", seed());
        tokio::time::sleep(seconds(1)).await;
    }
}

/// The numbers of the nodes that are the stripe's homes, along its walk.
fn homes(cluster: &SimCluster, stripe: &StripeId) -> Vec<usize> {
    let view = cluster.node(0).unwrap().membership().view();
    let number_of = |id| (0..cluster.len()).find(|number| cluster.id(*number) == id).unwrap();
    view.ring.stripe_preference_list(stripe, scheme()).iter().take(scheme().n()).map(number_of).collect()
}

#[test]
#[ignore = "slow"]
fn an_upload_under_way_is_not_repaired() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, mut writer) = stored(network, 12).await;
        // All nodes survey every few seconds, so some survey overlaps a put.
        let began = Instant::now();
        while began.elapsed() < seconds(20) {
            writer.put(scheme(), 100_000).await.unwrap();
        }
        nothing_is_rebuilt(&cluster, 30).await;
        all_whole(&cluster, &writer, seconds(1)).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_node_that_returns_rebuilds_nothing_before_it_has_found_the_others() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 14).await;
        let homes = homes(&cluster, writer.put.keys().next().unwrap());
        // The stripe's first holder restarts and briefly cannot reach two other holders. The remaining six are a thin
        // margin, and two spare nodes could take shards.
        let ip = |number: &usize| cluster.ip(*number);
        let first = [ip(&homes[0])];
        let out_of_reach = [ip(&homes[6]), ip(&homes[7])];
        cluster.kill(homes[0]).await;
        cluster.network.partition(&first, &out_of_reach);
        cluster.start(homes[0]).await.unwrap();
        nothing_is_rebuilt(&cluster, 8).await;
        cluster.network.heal();
        nothing_is_rebuilt(&cluster, 100).await;
        cluster.settled(seconds(120)).await.unwrap();
        all_whole(&cluster, &writer, seconds(1)).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_starts_again_rebuilds_nothing() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 14).await;
        for number in 0..14 {
            cluster.kill(number).await;
        }
        // They start one by one, so the early ones see only a few peers.
        for number in 0..14 {
            cluster.start(number).await.unwrap();
            tokio::time::sleep(Duration::from_millis(700)).await;
        }
        nothing_is_rebuilt(&cluster, 100).await;
        cluster.settled(seconds(120)).await.unwrap();
        all_whole(&cluster, &writer, seconds(1)).await;
    });
}

/// Restarting the other nodes does not trigger repair of a sleeping node's shards.
#[test]
#[ignore = "slow"]
fn a_restart_does_not_forget_what_sleepers_keep() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let lost_after = Some(Span(seconds(36_000)));
        let lazy = Some(Span(seconds(2400)));
        let settings = Settings { lost_after, repair_lazy_after: lazy, ..quick() };
        let (mut cluster, writer) = pairs(network, seed(), 5, settings, 8).await;
        tokio::time::sleep(seconds(120)).await;
        cluster.stop(4).await;
        let asleep = Instant::now();
        cluster.settled(seconds(120)).await.unwrap();
        for number in 0..4 {
            cluster.stop(number).await;
            cluster.start(number).await.unwrap();
            cluster.settled(seconds(120)).await.unwrap();
        }
        assert!(cluster.store(4).usage().shards > 0);
        nothing_is_rebuilt(&cluster, 2400 - 60 - asleep.elapsed().as_secs()).await;
        let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
        let scheme = Scheme::new(2, 2).unwrap();
        let whole = |cluster: &SimCluster| stripes.iter().all(|stripe| whole(cluster, stripe, scheme));
        cluster.until("repair stops waiting for the absent node", seconds(1800), whole).await.unwrap();
    });
}

/// How often these nodes were asked what they hold.
fn asked(cluster: &SimCluster, numbers: impl Iterator<Item = usize>) -> u64 {
    let asked = |number| {
        let text = cluster.node(number).unwrap().metrics().text(Duration::ZERO, Duration::ZERO);
        let lines = text.lines().filter(|line| line.starts_with("potluck_requests_total{call=\"have_shards\""));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>()
    };
    numbers.map(asked).sum()
}

/// The number of passed audits.
fn audits(cluster: &SimCluster) -> u64 {
    cluster.running().map(|node| node.metrics().audits.with(AuditResult::Passed).get()).sum()
}

/// A stripe's id sets its turn in the cycle. Each holder is then challenged by one other.
#[test]
fn every_shard_is_audited_when_its_turn_comes() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = pairs(network, seed(), 4, Settings { survey_interval: None, ..quick() }, 40).await;
        let stripes = || writer.put.keys();
        let proved = |cluster: &SimCluster| {
            let holds = |number| stripes().flat_map(move |stripe| cluster.store(number).shards_of(stripe));
            (0..4).flat_map(holds).all(|held| held.complete)
        };
        cluster.until("every new stripe is proved", seconds(1200), proved).await.unwrap();
        // Jump days ahead, so that one stripe's turn falls in the middle of the wait.
        let cycle = AUDIT_CYCLE.as_millis() as f64;
        let wait = 300e3;
        let round = ROUND_INTERVAL.as_millis() as f64;
        let turn = |stripe: &StripeId| {
            let even = cycle * f64::from(u32::from_be_bytes(stripe.0[..4].try_into().unwrap())) / f64::from(u32::MAX);
            // The audits of five hours take place in the first of them.
            even - even % 18e6 * 0.8
        };
        let now = cluster.clock()() as f64;
        let ahead = (turn(stripes().nth(20).unwrap()) - now - wait).rem_euclid(cycle);
        (0..4).for_each(|number| cluster.set_clock(number, ahead as i64));
        let before = audits(&cluster);
        tokio::time::sleep(Duration::from_millis(2 * wait as u64)).await;
        // Each node checks for due stripes on its own schedule.
        let due = |margin: f64| {
            let since = |stripe: &StripeId| (turn(stripe) - now - ahead - margin).rem_euclid(cycle);
            4 * stripes().filter(|stripe| since(stripe) < 2.0 * (wait - margin)).count() as u64
        };
        let least = due(2.0 * round);
        let most = due(-2.0 * round);
        let met = audits(&cluster) - before;
        assert!(least > 0 && (least..=most).contains(&met), "{met} audits, not {least} to {most}");
    });
}

/// The other nodes' holdings are already known, so only the returning node is asked.
#[test]
#[ignore = "slow"]
fn only_a_returning_node_is_asked_what_it_holds() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        // Keep routine queries and rebuilds out of the count.
        let lost_after = Some(Span(seconds(36_000)));
        let lazy = Some(Span(seconds(3600)));
        let calm = Settings { lost_after, repair_lazy_after: lazy, ..quick() };
        let (mut cluster, writer) = stored_with(network, 16, calm).await;
        tokio::time::sleep(seconds(600)).await;
        let stay = || (0..16).filter(|number| number % 5 != 1);
        let before = asked(&cluster, stay());
        for number in [1, 6, 11] {
            cluster.kill(number).await;
            cluster.settled(seconds(120)).await.unwrap();
            cluster.start(number).await.unwrap();
            cluster.settled(seconds(120)).await.unwrap();
            all_whole(&cluster, &writer, seconds(120)).await;
        }
        let asked = asked(&cluster, stay()) - before;
        assert!(asked < 12 * 11, "{asked}: as if all remaining nodes had asked each other");
    });
}

/// A sleeping home is no reason to ask every node about a stripe.
#[test]
#[ignore = "slow"]
fn a_starting_node_asks_only_likely_holders() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let lost_after = Some(Span(seconds(36_000)));
        let lazy = Some(Span(seconds(3600)));
        let calm = Settings { lost_after, repair_lazy_after: lazy, ..quick() };
        let (mut cluster, mut writer) = ready(network, seed(), 16, 4, calm).await;
        let (stripe, _) = writer.put(scheme(), 70_000).await.unwrap();
        tokio::time::sleep(seconds(600)).await;
        let homes = homes(&cluster, &stripe);
        cluster.stop(homes[3]).await;
        cluster.settled(seconds(120)).await.unwrap();
        tokio::time::sleep(seconds(60)).await;
        // The sleeper's stand-in, which depends on the zones, is a likely holder too.
        let view = cluster.node(homes[0]).unwrap().membership().view();
        let likely = view.ring.stripe_preference_list(&stripe, scheme()).among(view.up_on_ring()).take(scheme().n());
        let strangers: Vec<usize> =
            (0..16).filter(|number| !homes.contains(number) && !likely.contains(&cluster.id(*number))).collect();
        assert_eq!(strangers.len(), 16 - scheme().n() - 1);
        let before = asked(&cluster, strangers.iter().copied());
        cluster.stop(homes[0]).await;
        cluster.start(homes[0]).await.unwrap();
        cluster.settled(seconds(120)).await.unwrap();
        tokio::time::sleep(seconds(60)).await;
        assert_eq!(asked(&cluster, strangers.iter().copied()) - before, 0);
    });
}

/// The node still gossips, so the others see it as up.
#[test]
#[ignore = "slow"]
fn what_a_node_holds_that_does_not_answer_any_more_is_rebuilt() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = stored(network, 14).await;
        tokio::time::sleep(seconds(120)).await;
        let held = cluster.store(5).usage().shards;
        assert!(held > 0, "seed {}", seed());
        cluster.slow_down(5, seconds(3600));
        let elsewhere = |cluster: &SimCluster| {
            let spread = |stripe: &StripeId| {
                let told = listed_indices(cluster, stripe).into_values();
                told.filter(|nodes| nodes.iter().any(|node| *node != cluster.id(5))).count() == scheme().n()
            };
            writer.put.keys().all(spread)
        };
        cluster.until("all is whole without it", seconds(900), elsewhere).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_dead_first_holder_is_not_waited_for_though_the_second_has_just_started() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, writer) = stored(network, 12).await;
        let homes = homes(&cluster, writer.put.keys().next().unwrap());
        cluster.kill(homes[1]).await;
        cluster.destroy(homes[0]).await;
        cluster.start(homes[1]).await.unwrap();
        all_whole(&cluster, &writer, seconds(120)).await;
        assert!(!rebuilt(&cluster).is_empty());
        writer.read_all().await.unwrap();
    });
}

/// One holder establishes this by challenges, and the others adopt its result.
#[test]
#[ignore = "slow"]
fn every_holder_learns_that_a_stripe_was_whole_once() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = stored(network, 12).await;
        let complete = |cluster: &SimCluster| {
            let held = |number| writer.put.keys().flat_map(move |stripe| cluster.store(number).shards_of(stripe));
            (0..cluster.len()).flat_map(held).all(|held| held.complete)
        };
        cluster.until("all are complete", seconds(3600), complete).await.unwrap();
        let challenges = audits(&cluster);
        assert!(challenges < 200, "{challenges} for {} stripes", writer.put.len());
    });
}

#[test]
fn what_is_only_in_trash_is_brought_back_and_not_deleted() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = stored(network, 10).await;
        // As if every node that took over a shard had been lost after the trash time.
        for stripe in writer.put.keys() {
            for number in 0..cluster.len() {
                for held in cluster.store(number).shards_of(stripe) {
                    cluster.store(number).trash(ShardKey { stripe: *stripe, index: held.index }, 0).unwrap();
                }
            }
        }
        all_whole(&cluster, &writer, seconds(600)).await;
        writer.read_all().await.unwrap();
    });
}

#[test]
fn a_node_that_failed_a_proof_may_retry_before_the_shard_is_rebuilt() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, writer) = stored(network, 10).await;
        let stripe = *writer.put.keys().next().unwrap();
        let holds =
            |number: &usize| cluster.store(*number).shards_of(&stripe).first().map(|held| (*number, held.index));
        let (holder, index) = (0..cluster.len()).find_map(|number| holds(&number)).unwrap();
        for node in cluster.running() {
            node.repair().failed_audits.add(stripe, cluster.id(holder), index);
            node.repair().alerts.add_loss(stripe);
        }
        let settled = |cluster: &SimCluster| {
            // Only the repair's leader challenges again; the others keep their record for now.
            cluster.running().any(|node| node.repair().failed_audits.of(&stripe).is_empty())
        };
        cluster.until("somebody has asked again", seconds(600), settled).await.unwrap();
        assert_eq!(rebuilt(&cluster), []);
    });
}
