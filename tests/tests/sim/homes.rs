//! A good neighbour: what backups, restores and repair cost the homes' lines and disks, with the defaults.

mod idle;
mod mount;

use potluck_node::config::Settings;
use potluck_node::metrics::Metrics;
use potluck_proto::human::{ByteSize, Span};
use potluck_tests::cluster::SimCluster;
use potluck_tests::homes::nightly::{Night, NightlyBackups};
use potluck_tests::homes::writing::WriteCase;
use potluck_tests::homes::{Homes, path_between_homes, repairing};
use potluck_tests::shards::{listed_indices, whole};
use potluck_tests::sim;
use potluck_tests::vaults::{have_settled, noise};
use tokio::time::sleep;

use crate::{seconds, seed};

fn among(count: usize, settings: Settings, scenario: impl AsyncFnOnce(Homes)) {
    sim::run(seed(), path_between_homes(), seconds(86_400), |network| async move {
        let mut homes = Homes::new(network, seed(), count, settings).await.unwrap();
        if count == 5 {
            // The scenarios want a shard of each stripe in each home.
            homes.choose(2, 3).await.unwrap();
        }
        homes.cluster.until("the replicas settle", seconds(120), have_settled).await.unwrap();
        scenario(homes).await;
    });
}

fn sum(cluster: &SimCluster, figure: impl Fn(&Metrics) -> u64) -> u64 {
    cluster.running().map(|node| figure(node.metrics())).sum()
}

fn is_whole(cluster: &SimCluster) -> bool {
    let store = cluster.store(0);
    store.stripes(None, 1000).iter().all(|stripe| whole(cluster, stripe, store.shards_of(stripe)[0].scheme))
}

/// Bytes of four full stripes with two pieces of data and three spare ones.
const FOUR_STRIPES: usize = 40 << 20;

#[test]
#[ignore = "slow"]
fn most_bytes_leave_the_house_once_and_half_of_them_never_come_back_in() {
    among(5, Settings::default(), async |homes| {
        let file = noise(1, 2 * FOUR_STRIPES);
        let up = homes.store("file", &file).await.unwrap();
        // The first stripe, the last full one and the remainder go directly, with twice the bytes. Headers add 7 %.
        assert!(up.own <= 1.5 && is_whole(&homes.cluster), "{up:?}");
        assert_eq!(sum(&homes.cluster, |metrics| metrics.repaired_bytes.get()), 0);
        let down = homes.restore("file", &file).await.unwrap();
        assert!(down.others < 0.65, "{down:?}");
    });
}

#[test]
#[ignore = "slow"]
fn the_device_sends_what_a_helper_has_taken_and_not_delivered() {
    among(5, Settings::default(), async |homes| {
        let cluster = &homes.cluster;
        let file = noise(1, FOUR_STRIPES);
        let ips: Vec<_> = (1..5).map(|number| cluster.ip(number)).collect();
        cluster.network.partition(&ips, &ips);
        let up = homes.store("file", &file).await.unwrap();
        assert!(up.own > 2.2 && is_whole(cluster), "{up:?}");
    });
}

#[test]
#[ignore = "slow"]
fn a_slow_helper_gives_up_at_once_and_repair_waits_for_the_writer() {
    let result = WriteCase::new(&[5.0, 0.3, 0.3], 32 << 20).run(seed()).unwrap();
    assert!(result.rate > 0.4 * 5.0 && result.rebuilt == 0, "{result:?}");
}

#[test]
#[ignore = "slow"]
fn helpers_keep_their_owners_budget() {
    among(3, Settings { helper_budget: Some(ByteSize(10_000_000)), ..Settings::default() }, async |homes| {
        homes.store("file", &noise(1, 48 << 20)).await.unwrap();
        let helped = Vec::from_iter(homes.cluster.running().map(|node| node.metrics().helped_bytes.get() >> 22));
        assert!(helped[0] == 0 && helped[1..].iter().all(|it| (1..=2).contains(it)), "{helped:?} times 4 MiB");
    });
}

#[test]
#[ignore = "slow"]
fn short_backups_use_earlier_rates_even_on_a_slower_uplink() {
    sim::run(seed(), path_between_homes(), seconds(86_400), async |network| {
        let mut backups = NightlyBackups::new(network, seed(), 4).await.unwrap();
        let usual = Night { bytes: 30 << 20, own_uplink: 20.0, node_uplinks: 200.0 };
        // Each night, with the most that it may send for each byte. The first has no rates, and the last a wrong one.
        let nights = [(usual, 1.8), (usual, 1.15), (Night { own_uplink: 2.0, ..usual }, 1.4)];
        for (night, max_sent) in nights {
            let result = backups.back_up(night).await.unwrap();
            assert!(result.sent <= max_sent, "{night:?}: {result:?}");
        }
    });
}

#[test]
fn a_friends_own_upload_slows_no_backup() {
    let case = WriteCase { helps: false, ..WriteCase::new(&[20.0; 3], 8 << 20) };
    let beside = WriteCase { households: &[2], ..case }.run(seed()).unwrap();
    assert!(beside.rate > 5.0 && beside.household > 0.8, "{beside:?}");
}

#[test]
#[ignore = "slow"]
fn repair_does_not_wait_for_the_slowest_holder() {
    // With this seed, the slowest holder begins a repair before any node has measured its uplink.
    const SLOWEST_BEGINS: u64 = 26_672_586;
    for seed in [seed(), SLOWEST_BEGINS] {
        let repair = repairing::repair(seed, &[20.0, 20.0, 20.0, 0.3], 80 << 20).unwrap();
        // The slowest line takes three minutes for one shard.
        assert!(repair.seconds < 55.0, "seed {seed}: {repair:?}");
    }
}

#[test]
fn a_backup_goes_on_while_two_of_five_sleep() {
    among(5, Settings::default(), async |mut homes| {
        homes.cluster.stop(3).await;
        homes.cluster.stop(4).await;
        sleep(seconds(60)).await;
        // An older stripe may have a shard on the node that stays offline.
        let older = homes.cluster.store(0).stripes(None, 1000);
        homes.store("file", &noise(1, 100_000)).await.unwrap();
        let mut stripes = homes.cluster.store(0).stripes(None, 1000);
        stripes.retain(|stripe| !older.contains(stripe));
        assert!(!stripes.is_empty());
        assert!(homes.session.scheme_choice().weak_scheme_warning().unwrap().contains("coded 2+2"));
        homes.cluster.start(3).await.unwrap();
        homes
            .cluster
            .until("the sleeper has its shards", seconds(600), |cluster| {
                stripes.iter().all(|stripe| listed_indices(cluster, stripe).len() == 4)
            })
            .await
            .unwrap();
    });
}

/// An hour takes ten seconds here.
#[test]
#[ignore = "slow"]
fn sleep_costs_no_repair_and_a_loss_little_more_than_it_must() {
    let three_days = Some(Span(seconds(720)));
    let settings = Settings { repair_lazy_after: three_days, lost_after: three_days, ..Settings::default() };
    among(8, settings, async |mut homes| {
        homes.session.scheme_choice().set("4+4".parse().ok()).unwrap();
        homes.store("wide", &noise(1, 3 << 20)).await.unwrap();
        homes.session.scheme_choice().set("2+2".parse().ok()).unwrap();
        for number in 0..6 {
            homes.store(&format!("narrow {number}"), &noise(2 + number, 200_000)).await.unwrap();
        }
        let moved = |cluster: &SimCluster| sum(cluster, |it| it.repaired_bytes.get() + it.repair_read_bytes.get());
        let cluster = &mut homes.cluster;
        for sleepers in [[1, 2], [3, 4], [5, 6], [7, 1], [2, 5]] {
            sleep(seconds(90)).await;
            for number in sleepers {
                cluster.stop(number).await;
            }
            sleep(seconds(120)).await;
            assert_eq!(moved(cluster), 0, "{sleepers:?} sleep");
            for number in sleepers {
                cluster.start(number).await.unwrap();
            }
        }
        let held =
            cluster.store(7).stripes(None, 1000).into_iter().flat_map(|stripe| cluster.store(7).shards_of(&stripe));
        let floor: u64 = held.map(|held| u64::from(held.len) * (held.scheme.k() as u64 + 1)).sum();
        cluster.destroy(7).await;
        cluster.grow(9, 9).await.unwrap();
        cluster.until("all is whole", seconds(1200), is_whole).await.unwrap();
        let ratio = moved(cluster) as f64 / floor as f64;
        println!("repair has moved {ratio:.2} times what the loss needs");
        assert!((0.5..1.2).contains(&ratio), "{ratio}");
    });
}

#[test]
fn machines_leave_wide_stripes_until_no_shard_would_be_spare() {
    among(5, Settings::default(), async |homes| {
        let file = noise(1, 200_000);
        homes.store("file", &file).await.unwrap();
        let node = |number| homes.cluster.node(number).unwrap();
        node(4).leave().await.unwrap();
        homes.cluster.until("one has left", seconds(600), |_| node(4).has_left()).await.unwrap();
        // Each of these two alone could leave 2+3.
        node(2).leave().await.unwrap();
        node(3).leave().await.unwrap();
        assert!(
            homes
                .cluster
                .until("both have left", seconds(400), |_| node(2).has_left() && node(3).has_left())
                .await
                .is_err()
        );
        let _ = node(2).cancel_leave().await.unwrap() || node(3).cancel_leave().await.unwrap();
        homes
            .cluster
            .until("another has left", seconds(600), |_| node(2).has_left() || node(3).has_left())
            .await
            .unwrap();
        homes.restore("file", &file).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn an_idle_disk_rests_for_hours() {
    among(2, Settings::default(), async |homes| {
        homes.store("file", &noise(1, 200_000)).await.unwrap();
        let cluster = &homes.cluster;
        let mut states = Vec::new();
        for _ in 0..18 {
            sleep(seconds(1800)).await;
            let folder = std::fs::read_dir(&cluster.node(1).unwrap().identity().folder).unwrap();
            let written = folder.map(|file| file.unwrap().metadata().unwrap().modified().unwrap()).max();
            states.push((cluster.disk(1).reads(), cluster.disk(1).syncs(), written));
        }
        let longest = states.chunk_by(PartialEq::eq).map(<[_]>::len).max().unwrap();
        assert!((7..=9).contains(&longest), "{longest} half hours");
    });
}
