//! Quotas on the simulated network: they limit devices, never repair, rebalancing or leaving, and lock no vault.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use potluck_engine::session::maintenance::pruning;
use potluck_engine::session::{Progress, SessionError};
use potluck_net::{CallError, frame_timeout};
use potluck_node::node::Node;
use potluck_node::store::{ShardKey, VerifyBy};
use potluck_proto::capacity::shares::UsableSpace;
use potluck_proto::cert::{Rights, VaultCert};
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{self, Code, request};
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::shards::{StripeClient, whole};
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{compare, create, noise, store, try_store};

use crate::{seconds, seed};

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(4 * 3600);

async fn three_small_nodes(network: sim::Network) -> SimCluster {
    let mut sim = SimCluster::found(network, seed(), quick()).await.unwrap();
    sim.grow(3, 3).await.unwrap();
    for number in 0..3 {
        sim.stop(number).await;
        sim.offer(number, 120_000_000);
        sim.start(number).await.unwrap();
    }
    sim.settled(seconds(60)).await.unwrap();
    sim
}

/// Waits until all nodes know a vault's quota.
async fn has_quota(sim: &SimCluster, vault: VaultId, bytes: u64) {
    let quota = |node: &Node| node.membership().view().table.vault(&vault).map(VaultCert::quota);
    let heard = |sim: &SimCluster| sim.running().all(|node| quota(node) == Some(bytes));
    sim.until("all know the quota", seconds(300), heard).await.unwrap();
}

/// Sends a shard from one node to another and returns the answer.
async fn bring(sim: &SimCluster, from: usize, to: usize, stripe: (&wire::PutShard, &Bytes)) -> Result<(), Code> {
    let node = sim.node(from).unwrap();
    let peer = node.membership().view().peer(&sim.id(to)).unwrap();
    let call = request::Kind::PutShard(stripe.0.clone());
    match node.endpoint().call(&peer, call, vec![stripe.1.clone()], frame_timeout(stripe.1.len())).await {
        Ok(_) => Ok(()),
        Err(CallError::Refused(refusal)) => Err(refusal.code()),
        Err(error) => panic!("seed {}: {error}", seed()),
    }
}

#[test]
#[ignore = "slow"]
fn no_quota_stops_repair_or_leaving_and_no_node_stores_its_own_past_it() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        const LEN: usize = 12 << 20;
        let scheme = Scheme::new(2, 2).unwrap();
        let mut sim = SimCluster::found(network, seed(), quick()).await.unwrap();
        sim.grow(7, 7).await.unwrap();
        sim.settled(seconds(60)).await.unwrap();
        let mut writer = StripeClient::admitted(&mut sim, seed()).await.unwrap();
        // About 55 MiB on each node: more than any vault may exceed its quota by.
        for _ in 0..16 {
            writer.put(scheme, LEN).await.unwrap();
        }
        let vault = writer.device.vault();
        let told = sim.set_quota(vault, 1 << 20).await.unwrap();
        assert!(told.contains("stores about") && told.contains("stays"), "{told}");
        has_quota(&sim, vault, 1 << 20).await;

        for number in [2, 5] {
            sim.destroy(number).await;
        }
        let stripes: Vec<StripeId> = writer.put.keys().copied().collect();
        let all = |sim: &SimCluster| stripes.iter().all(|stripe| whole(sim, stripe, scheme));
        sim.until("every stripe is whole", seconds(1800), all).await.unwrap();
        sim.node(3).unwrap().leave().await.unwrap();
        sim.until("a node has left", seconds(1800), |sim| sim.node(3).unwrap().has_left()).await.unwrap();
        sim.stop(3).await;
        sim.until("every stripe is whole without it", seconds(600), all).await.unwrap();
        writer.read_all().await.unwrap();

        // A node of the vault's owner passes off new stripes as repairs. The vault's reserve limits this.
        let before = sim.store(4).vault_bytes(&vault);
        let refused = loop {
            let (header, shards, _) = writer.stripe(scheme, LEN).unwrap();
            let call = wire::PutShard { header: header.bytes().clone(), ..Default::default() };
            if let Err(code) = bring(&sim, 1, 4, (&call, &shards[0])).await {
                break code;
            }
            // Node 4 may hand off other shards meanwhile, so check its total.
            let owned = sim.store(4).vault_bytes(&vault);
            assert!(owned <= before + (32 << 20), "seed {}: {before}, then {owned}", seed());
        };
        assert_eq!(refused, Code::Quota);
        // What a helper passes on is no repair, even once other nodes have the stripe.
        let (header, shards, _) = writer.stripe(scheme, LEN).unwrap();
        let helped =
            |index| wire::PutShard { header: header.bytes().clone(), index, helped: true, ..Default::default() };
        assert_eq!(bring(&sim, 1, 6, (&helped(1), &shards[1])).await, Ok(()));
        assert_eq!(bring(&sim, 1, 4, (&helped(0), &shards[0])).await, Err(Code::Quota));
        // A shard that was stored before is still accepted.
        let known = stripes[0];
        let store = sim.store(4);
        let header = store.header(&known).unwrap();
        let index = store.shards_of(&known)[0].index;
        let key = ShardKey { stripe: known, index };
        let shard = store.read(key, 0..0, VerifyBy::Store).unwrap().data;
        store.trash(key, 0).unwrap();
        let call = wire::PutShard { header: header.bytes().clone(), index: index as u32, ..Default::default() };
        assert_eq!(bring(&sim, 1, 4, (&call, &shard)).await, Ok(()));
    });
}

#[test]
#[ignore = "slow"]
fn a_quota_below_what_is_stored_locks_no_vault() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let mut sim = three_small_nodes(network).await;
        let session = create(&mut sim, Scheme::new(1, 2).unwrap()).await.unwrap();
        // 46 MiB on each node: more than any vault may exceed its quota by.
        let names = ["a", "b", "c"];
        let files: BTreeMap<&str, Vec<u8>> =
            (0..3).map(|number| (names[number], noise(number as u64, 16_000_000))).collect();
        store(&session, &files).await;
        let vault = session.vault_id();
        sim.set_quota(vault, 1 << 20).await.unwrap();
        has_quota(&sim, vault, 1 << 20).await;
        session.cluster().refresh().await.unwrap();

        for new in [noise(9, 1_000_000), b"a few bytes".to_vec()] {
            let refused = try_store(&session, &BTreeMap::from([("new", new)])).await;
            assert!(matches!(refused, Err(SessionError::OverQuota(_))), "seed {}: {refused:?}", seed());
        }
        for round in 0..20 {
            let mut writer = session.writer().await.unwrap();
            let (from, to) = if round % 2 == 0 { ("b", "d") } else { ("d", "b") };
            writer.rename(from, to).await.unwrap();
            writer.commit().await.unwrap();
        }
        session.devices().add("nas", Rights::READ, 0).await.unwrap();
        let mut writer = session.writer().await.unwrap();
        writer.remove("a", false).await.unwrap();
        writer.commit().await.unwrap();
        let writer = session.writer().await.unwrap();
        let plan = session.maintenance().plan_prune(writer.base(), 0.3).await.unwrap();
        let pruned = pruning::prune(writer, &plan, &Progress::default()).await.unwrap();
        session.liveness().announce_live_set(pruned.live_set).await;
        let freed = |sim: &SimCluster| (0..3).all(|number| sim.store(number).vault_bytes(&vault) < 40_000_000);
        sim.until("what was removed is in the trash", seconds(600), freed).await.unwrap();
        compare(&session, &BTreeMap::from([("b", noise(1, 16_000_000)), ("c", noise(2, 16_000_000))])).await;
    });
}

#[test]
#[ignore = "slow"]
fn nodes_hold_a_device_to_its_share_without_the_founder_and_still_repair_its_data() {
    sim::run(seed(), NetConfig::perfect(), LIMIT, |network| async move {
        const LEN: usize = 4 << 20;
        let scheme = Scheme::new(1, 1).unwrap();
        let mut sim = three_small_nodes(network).await;
        // This writer asks for no share, like a released program.
        let mut writer = StripeClient::admitted(&mut sim, seed()).await.unwrap();
        let vault = writer.device.vault();
        let other = create(&mut sim, scheme).await.unwrap();
        for (vault, number) in [(vault, 1), (other.vault_id(), 2)] {
            sim.give_share(vault, number).await.unwrap();
        }
        let all_know = |sim: &SimCluster| {
            sim.running().all(|node| node.membership().view().table.admin_records().is_limited_by_share(&vault))
        };
        sim.until("all know of the share", seconds(60), all_know).await.unwrap();
        sim.stop(0).await;
        let refusal = loop {
            match writer.put(scheme, LEN).await {
                // As fast as a home's line.
                Ok(_) => tokio::time::sleep(seconds(3)).await,
                Err(error) => break format!("{error:?}"),
            }
        };
        assert!(refusal.contains("used up its share"), "seed {}: {refusal}", seed());
        // Half of the room is lent. The manual allows the reserve beyond that, the puts of ten seconds, and half of
        // what the absent node is guessed to hold.
        let half = UsableSpace::of(&sim.node(1).unwrap().membership().view().table, scheme).usable(&sim.id(1)) / 2;
        let owned = sim.store(1).vault_bytes(&vault);
        let most = half + half / 5 + (32 << 20) + 4 * LEN as u64;
        assert!((half..most).contains(&owned), "seed {}: {owned} bytes, not {half} to {most}", seed());
        store(&other, &BTreeMap::from([("photo", noise(1, LEN))])).await;

        sim.start(0).await.unwrap();
        sim.destroy(2).await;
        let all = |sim: &SimCluster| writer.put.keys().all(|stripe| whole(sim, stripe, scheme));
        sim.until("every stripe is whole", seconds(1800), all).await.unwrap();
    });
}

#[test]
fn a_shard_on_its_way_to_a_newcomer_is_charged_once() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let mut sim = three_small_nodes(network).await;
        let session = create(&mut sim, Scheme::new(1, 1).unwrap()).await.unwrap();
        let vault = session.vault_id();
        for number in 0..30 {
            store(&session, &BTreeMap::from([("photo", noise(number, 400_000))])).await;
        }
        let before = session.cluster().reports().used_bytes(vault).await.unwrap();
        sim.grow(4, 4).await.unwrap();
        while sim.store(3).vault_bytes(&vault) < before / 4 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        session.cluster().refresh().await.unwrap();
        let used = session.cluster().reports().used_bytes(vault).await.unwrap();
        assert!(used.abs_diff(before) < before / 10, "seed {}: {before} bytes have become {used}", seed());
    });
}

#[test]
fn a_founders_backups_without_parity_take_no_room_on_the_first_friends_disk() {
    sim::run(seed(), NetConfig::perfect(), LIMIT, |network| async move {
        let mut sim = SimCluster::found(network, seed(), quick()).await.unwrap();
        let mut writer = StripeClient::admitted(&mut sim, seed()).await.unwrap();
        sim.give_share(writer.device.vault(), 0).await.unwrap();
        for _ in 0..24 {
            writer.put(Scheme::new(1, 0).unwrap(), 1000).await.unwrap();
        }
        sim.grow(2, 2).await.unwrap();
        tokio::time::sleep(seconds(300)).await;
        assert_eq!(sim.store(1).usage().shards, 0);
        writer.read_all().await.unwrap();

        sim.operate(wire::admin::Kind::Shares(wire::admin::Shares { on: false })).await.unwrap();
        sim.stop(0).await;
        sim.start(0).await.unwrap();
        sim.until("without shares they move", seconds(600), |sim| sim.store(1).usage().shards > 0).await.unwrap();
    });
}
