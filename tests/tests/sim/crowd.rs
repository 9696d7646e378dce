//! A member table that no message holds. The made-up members have left, so that the real nodes are a quorum.

use std::collections::BTreeMap;

use potluck_proto::member::MEMBER_LIMIT;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{self, Code, request};
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::crowd::synthetic_members;
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{compare, create, noise, open_on_another_device, store};

use crate::{seconds, seed};

#[test]
#[ignore = "slow"]
fn among_ten_thousand_a_node_joins_a_vault_is_recovered_and_only_changes_travel() {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let mut sim = SimCluster::found(network, seed(), quick()).await.unwrap();
        let session = create(&mut sim, Scheme::new(1, 0).unwrap()).await.unwrap();
        let files = BTreeMap::from([("photo", noise(1, 100_000))]);
        store(&session, &files).await;
        let founder = sim.node(0).unwrap().membership().clone();
        let key = sim.node(0).unwrap().identity().cluster_key.clone().unwrap();
        // Their vaults are left out: two nodes would be the head replicas of them all.
        let machines = |numbers, life| wire::Table {
            vaults: Vec::new(),
            admin_records: Vec::new(),
            ..synthetic_members(&key, numbers, life, true)
        };
        founder.merge(&machines(0..10_000, 1));

        let recovered = open_on_another_device(&mut sim, &session).await;
        compare(&recovered, &files).await;
        founder.merge(&machines(0..100, 2));
        let sent = || sim.node(0).unwrap().endpoint().stats().bytes_out;
        let before = sent();
        assert_eq!(recovered.cluster().connect().await.unwrap().digest, founder.view().digest);
        assert!(sent() - before < 100 * 400);

        sim.grow(2, 2).await.unwrap();
        let newcomer = sim.node(1).unwrap().membership().clone();
        let agree = |_: &SimCluster| newcomer.view().digest == founder.view().digest;
        sim.until("the newcomer has the table", seconds(60), agree).await.unwrap();

        let peer = newcomer.view().peer(&sim.id(0)).unwrap();
        let unpaged = wire::Members::default();
        let endpoint = sim.node(1).unwrap().endpoint();
        let refused = endpoint.call(&peer, request::Kind::Members(unpaged), Vec::new(), seconds(10)).await;
        assert_eq!(refused.unwrap_err().code(), Some(Code::UnsupportedVersion));
        founder.merge(&machines(10_000..MEMBER_LIMIT as u64, 1));
        assert!(format!("{:#}", sim.invite(false).await.unwrap_err()).contains("as large as it can be"));
    });
}
