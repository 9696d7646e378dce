//! A mount on a laptop whose line comes and goes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use potluck_engine::volume::VolumeError;
use potluck_node::config::Settings;
use potluck_tests::homes::laptop::{Laptop, LaptopMount};
use potluck_tests::homes::{Homes, path_between_homes};
use potluck_tests::sim;
use potluck_tests::vaults::{have_settled, newest, noise, read, store};
use tokio::time::{Instant, sleep};

use crate::{seconds, seed};

const PHOTO: usize = 1 << 20;

/// Four homes with the photos `a` to `d`, each in a stripe of its own, and a laptop's mount.
fn travelling(refresh: u64, scenario: impl AsyncFnOnce(&Homes, &Laptop, &LaptopMount)) {
    sim::run(seed(), path_between_homes(), seconds(3600), |network| async move {
        let mut homes = Homes::new(network, seed(), 4, Settings::default()).await.unwrap();
        homes.cluster.until("the replicas settle", seconds(120), have_settled).await.unwrap();
        for (number, name) in (0..).zip(["a", "b", "c", "d"]) {
            store(&homes.session, &BTreeMap::from([(name, noise(number, PHOTO))])).await;
        }
        let laptop = Laptop::new(&mut homes, 0).await.unwrap();
        let mount = laptop.mount(seconds(refresh)).await.unwrap();
        mount.find("a").await.unwrap();
        scenario(&homes, &laptop, &mount).await;
    });
}

fn homes_from(homes: &Homes, first: usize) -> Vec<IpAddr> {
    (first..homes.cluster.len()).map(|number| homes.cluster.ip(number)).collect()
}

#[test]
fn a_read_outlasts_a_routers_restart() {
    // The second mount does not ask for news meanwhile.
    for refresh in [5, 86_400] {
        travelling(refresh, async |homes, laptop, mount| {
            sleep(seconds(300)).await;
            homes.cluster.network.partition(&laptop.ips, &homes_from(homes, 0));
            let returns = async {
                sleep(seconds(45)).await;
                homes.cluster.network.heal();
            };
            let (photo, ()) = tokio::join!(mount.read("a"), returns);
            assert!(photo.unwrap() == noise(0, PHOTO));
        });
    }
}

#[test]
fn all_calls_wait_until_two_minutes_after_the_last_contact_and_then_fail_at_once() {
    // In the second round the laptop has a node of its own, which goes on answering.
    for own_nodes in [0, 1] {
        travelling(5, async |homes, laptop, mount| {
            let here = [laptop.ips.clone(), Vec::from_iter((0..own_nodes).map(|it| homes.cluster.ip(it)))].concat();
            homes.cluster.network.partition(&here, &homes_from(homes, own_nodes));
            let cut = Instant::now();
            let fails = async |name, after| {
                sleep(seconds(after)).await;
                assert_eq!(mount.read(name).await.err(), Some(VolumeError::Failed), "{name}");
                cut.elapsed()
            };
            for failed in <[_; 2]>::from(tokio::join!(fails("a", 0), fails("b", 100))) {
                assert!((seconds(115)..seconds(122)).contains(&failed), "{failed:?} with {own_nodes} own nodes");
            }
            let later = cut.elapsed() + seconds(60);
            let waited = fails("c", 60).await - later;
            assert!(waited < seconds(1), "{waited:?} with {own_nodes} own nodes");
            assert_eq!(mount.find(".snapshots/history/any").await, Err(VolumeError::Failed), "unknown is not none");

            homes.cluster.network.heal();
            sleep(seconds(60)).await;
            assert!(mount.read("d").await.unwrap() == noise(3, PHOTO));
            assert_eq!(mount.find(".snapshots/history/any").await, Err(VolumeError::NotFound));
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_small_save_does_not_wait_for_a_large_copy_that_follows_it() {
    travelling(5, async |homes, laptop, mount| {
        laptop.ips.iter().for_each(|ip| homes.cluster.network.limit_uplink(*ip, 2_500_000, 250_000));
        let film = noise(9, 33 << 20);
        mount.write("letter", 0, b"Dear all").await.unwrap();
        let open = mount.begin("film", &film).await.unwrap();
        sleep(seconds(5)).await;
        let stored = async |name| read(&newest(&homes.session).await.unwrap(), name).await.unwrap();
        assert_eq!(stored("letter").await.as_deref(), Some(&b"Dear all"[..]));
        assert!(stored("film").await.is_none() && mount.volume.pending_changes().changes == 1);
        mount.volume.fsync(open).await.unwrap();
        mount.volume.flush().await.unwrap();
        assert!(stored("film").await == Some(film));
    });
}
