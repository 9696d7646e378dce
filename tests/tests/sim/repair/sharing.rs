//! Holders that share a repair.

use bytes::Bytes;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{self, request};
use potluck_tests::cluster::quick;
use potluck_tests::shards::{ready, whole};
use potluck_tests::sim::{self, NetConfig};

use super::LIMIT;
use crate::{seconds, seed};

#[test]
fn a_node_that_announces_every_repair_and_does_none_prevents_none() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready(network, seed(), 7, 7, quick()).await;
        let scheme = Scheme::new(2, 3).unwrap();
        for _ in 0..4 {
            writer.put(scheme, 400_000).await.unwrap();
        }
        cluster.destroy(5).await;
        cluster.destroy(6).await;
        let node = cluster.node(0).unwrap();
        let peers = Vec::from_iter((1..5).map(|number| node.membership().view().peer(&cluster.id(number)).unwrap()));
        let began = tokio::time::Instant::now();
        while !writer.put.keys().all(|stripe| whole(&cluster, stripe, scheme)) {
            assert!(began.elapsed() < seconds(600), "repair does not end");
            for (stripe, index) in writer.put.keys().flat_map(|stripe| (0..5).map(move |index| (stripe, index))) {
                let stripe = Bytes::copy_from_slice(stripe.as_bytes());
                for peer in &peers {
                    let offer = wire::Rebuilding { stripe: stripe.clone(), index, takes_ms: 0, yields: false };
                    let call = request::Kind::Rebuilding(offer);
                    node.endpoint().call(peer, call, Vec::new(), seconds(30)).await.unwrap();
                }
            }
        }
    });
}
