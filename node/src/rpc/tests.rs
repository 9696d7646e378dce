//! No call tells a device about another vault's stripes. Also tests quotas, live set numbers and memory for replies.

use std::path::Path;

use potluck_proto::cert::{DeviceCert, VaultCert};
use potluck_proto::coding::block_tree;
use potluck_proto::human::ByteSize;
use potluck_proto::id::{Digest, VaultId};
use potluck_proto::key::SecretKey;
use potluck_proto::stripe::{Scheme, SignedHeader, StripeHeader, shard_len};
use potluck_proto::time_units::DAY_MS;
use potluck_sys::executor::Executor;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;
use crate::config::{HttpAddress, Settings};
use crate::identity;
use crate::node::Node;
use crate::parts::Parts;
use crate::store::ShardKey;
use crate::store::segments::SegmentStore;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};

fn key(seed: u8) -> SecretKey {
    SecretKey::from_seed(&[seed; 32])
}

/// The only node of its cluster, with its shards in memory.
async fn node(folder: &Path) -> Node {
    node_with(folder, |_| {}).await
}

/// The same, with a store that `fill` has written to before the start.
async fn node_with(folder: &Path, fill: impl FnOnce(&SegmentStore)) -> Node {
    identity::found(folder, None, 0, &mut StdRng::seed_from_u64(1)).unwrap();
    let settings = Settings {
        listen: Some(([127, 0, 0, 1], 0).into()),
        http: Some(HttpAddress::Off),
        capacity: Some(ByteSize(1 << 30)),
        ..Settings::default()
    };
    let config = settings.finish(folder.into()).unwrap();
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let store = Arc::new(SegmentStore::simulated(disk, 1 << 30).unwrap());
    fill(&store);
    let parts = Parts {
        store: Arc::new(move |_, _, _| Ok(store.clone())),
        executor: Executor::inline(),
        seed: Some(1),
        ..Parts::real(&config)
    };
    Node::start(config, parts).await.unwrap()
}

/// A 1+3 stripe of the vault with this key. Each shard is the data itself.
fn stripe(vault: &SecretKey, data: &[u8]) -> SignedHeader {
    let writer = key(9);
    let shard_len = shard_len(data.len(), 1);
    assert_eq!(shard_len, data.len());
    let device = DeviceCert::issue(vault, writer.public().into(), Rights::ALL, 0, 0);
    StripeHeader {
        vault: device.vault(),
        device,
        born: 0,
        created_ms: 0,
        scheme: Scheme::new(1, 3).unwrap(),
        shard_len: shard_len as u32,
        data_len: data.len() as u32,
        shards: vec![Digest(*blake3::hash(data).as_bytes()); 4],
    }
    .sign(&writer)
}

fn device_of_vault(vault: &SecretKey) -> Caller {
    device_with(vault, Rights::ALL)
}

fn device_with(vault: &SecretKey, rights: Rights) -> Caller {
    let cert = DeviceCert::issue(vault, key(7).public().into(), rights, 0, 0);
    Caller { key: key(7).public(), role: PeerRole::Device(cert), address: ([127, 0, 0, 1], 1).into() }
}

#[tokio::test]
async fn a_device_is_told_nothing_of_another_vaults_stripes() {
    let folder = tempfile::tempdir().unwrap();
    let node = node(folder.path()).await;
    let rpc = node.rpc();
    let data = Bytes::from(vec![5; 128 << 10]);
    let header = stripe(&key(3), &data);
    let (_, tree) = block_tree::hash_shard(&data);
    assert!(rpc.store.put(&header, 2, &data, &tree, 0).unwrap());
    let id = Bytes::copy_from_slice(header.id().as_bytes());
    let get = wire::GetShard { stripe: id.clone(), index: Some(2), ..Default::default() };
    let check = wire::CheckShard { stripe: id.clone(), index: 2 };
    let prove = |offset| wire::ProveShard { stripe: id.clone(), index: 2, offset };
    let have = wire::HaveShards { stripes: vec![id.clone()], hold: None };
    let alert = wire::Alert { stripe: id.clone(), moved: Vec::new() };

    let stranger = device_of_vault(&key(4));
    // Its member has no node.
    assert_eq!(shards::get_gift(rpc, &stranger, get.clone()).await.unwrap_err().code(), Code::Forbidden);
    assert_eq!(shards::list_given(rpc, &stranger, have.clone()).await.unwrap_err().code(), Code::Forbidden);
    assert_eq!(shards::get(rpc, &stranger, get.clone()).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(shards::check(rpc, &stranger, check.clone()).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(shards::prove(rpc, &stranger, prove(0)).await.unwrap_err().code(), Code::NotFound);
    let told = shards::list(rpc, &stranger, have.clone()).await.unwrap();
    assert_eq!(told.holdings, [wire::Holding::default()]);
    rpc.repair.alerts.take_losses();
    shards::alert(rpc, &stranger, alert.clone()).await.unwrap();
    assert!(rpc.repair.alerts.take_losses().is_empty());

    let cert = rpc.ctx.identity.cert.clone();
    let peer = Caller { key: key(2).public(), role: PeerRole::Node(cert), address: ([127, 0, 0, 1], 1).into() };
    for caller in [device_of_vault(&key(3)), peer] {
        assert_eq!(shards::get(rpc, &caller, get.clone()).await.unwrap().payload.concat().len(), data.len());
        assert!(shards::check(rpc, &caller, check.clone()).await.unwrap().sound);
        let last = data.len() as u64 - 1;
        let len = data.len() as u64;
        let proof = shards::prove(rpc, &caller, prove(last)).await.unwrap();
        assert!(potluck_proto::coding::proof::verify_proof(
            &header.shards[2],
            len,
            last,
            &proof.chunk,
            &proof.siblings
        ));
        for behind in [len, u64::MAX] {
            assert_eq!(shards::prove(rpc, &caller, prove(behind)).await.unwrap_err().code(), Code::BadRequest);
        }
        let told = shards::list(rpc, &caller, have.clone()).await.unwrap();
        assert_eq!(told.holdings[0].live, [2]);
        shards::alert(rpc, &caller, alert.clone()).await.unwrap();
        assert!(rpc.repair.alerts.take_losses().contains(&header.id()));
    }
    node.stop().await;
}

#[tokio::test]
async fn a_device_that_may_only_read_stores_nothing_and_holds_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let node = node(folder.path()).await;
    let rpc = node.rpc();
    let data = Bytes::from(vec![5; 1024]);
    let header = stripe(&key(3), &data);
    let id = Bytes::copy_from_slice(header.id().as_bytes());
    let put = || {
        let call = wire::PutShard { header: header.bytes().clone(), index: 1, ..Default::default() };
        request::Kind::PutShard(call)
    };
    let hold = || request::Kind::HaveShards(wire::HaveShards { stripes: vec![id.clone()], hold: Some(1) });
    let reader = device_with(&key(3), Rights::READ);
    for call in [put(), hold()] {
        assert_eq!(answer(rpc, &reader, call, data.clone()).await.unwrap_err().code(), Code::Forbidden);
    }
    assert!(rpc.store.shards_of(&header.id()).is_empty());
    // A device that may write is judged by its stripe, whose vault is not in this cluster.
    let writer = device_with(&key(3), Rights::READ.union(Rights::WRITE));
    assert_eq!(answer(rpc, &writer, put(), data.clone()).await.unwrap_err().code(), Code::NotAdmitted);
    node.stop().await;
}

#[tokio::test]
async fn a_vault_stores_no_more_here_than_its_quota_lets_it_whoever_sends() {
    let folder = tempfile::tempdir().unwrap();
    let node = node(folder.path()).await;
    let rpc = node.rpc();
    let vault = VaultId::from(key(3).public());
    let operator = Caller {
        key: rpc.ctx.identity.key.public(),
        role: PeerRole::Node(rpc.ctx.identity.cert.clone()),
        address: ([127, 0, 0, 1], 1).into(),
    };
    let cluster_key = rpc.ctx.identity.cluster_key.as_ref().unwrap();
    rpc.membership.add_vault(VaultCert::issue(cluster_key, vault, 0, 5));
    let id = Bytes::copy_from_slice(vault.as_bytes());
    let set = async |bytes| {
        let quota = wire::admin::Quota { vault: id.clone(), bytes };
        operator::admin(
            rpc,
            &operator,
            wire::Admin { kind: Some(wire::admin::Kind::Quota(quota)), ..Default::default() },
        )
        .await
        .unwrap();
    };
    let put = async |caller: &Caller, fill: u8| {
        let data = Bytes::from(vec![fill; 8 << 20]);
        let header = stripe(&key(3), &data);
        let call = wire::PutShard { header: header.bytes().clone(), index: 1, ..Default::default() };
        answer(rpc, caller, request::Kind::PutShard(call), data)
            .await
            .map(|_| header.id())
            .map_err(|error| error.code())
    };
    let used = async || {
        let call = request::Kind::VaultUse(wire::VaultUse { vault: id.clone() });
        match answer(rpc, &device_of_vault(&key(3)), call, Bytes::new()).await.unwrap().reply {
            reply::Kind::VaultUse(reply) => reply.bytes,
            other => panic!("{other:?}"),
        }
    };
    let device = device_of_vault(&key(3));
    let first = put(&device, 1).await.unwrap();
    // The only node gets the whole quota, and the reserve on top.
    set(8 << 20).await;
    for fill in 2..=5 {
        put(&device, fill).await.unwrap();
    }
    assert_eq!(used().await, 40 << 20);
    for caller in [&device, &operator] {
        assert_eq!(put(caller, 6).await, Err(Code::Quota));
    }
    // A repeated put adds nothing, and the trash does not count.
    put(&device, 1).await.unwrap();
    rpc.store.trash(ShardKey { stripe: first, index: 1 }, 1).unwrap();
    assert_eq!(used().await, 32 << 20);
    put(&device, 6).await.unwrap();
    assert_eq!(put(&device, 1).await, Err(Code::Quota), "what comes back from the trash counts");
    set(0).await;
    put(&device, 1).await.unwrap();
    assert_eq!(used().await, 48 << 20);
    node.stop().await;
}

#[tokio::test]
async fn a_whole_shard_is_reserved_for_at_its_full_length() {
    let folder = tempfile::tempdir().unwrap();
    let node = node(folder.path()).await;
    let data = Bytes::from(vec![5; 9 << 20]);
    let header = stripe(&key(3), &data);
    let (_, tree) = block_tree::hash_shard(&data);
    assert!(node.store().put(&header, 0, &data, &tree, 0).unwrap());
    let service = NodeService(Arc::downgrade(node.rpc()));
    let reserved = |stripe: &[u8], index, length| {
        let call = wire::GetShard { stripe: Bytes::copy_from_slice(stripe), index, length, ..Default::default() };
        service.answer_bytes(&request::Kind::GetShard(call))
    };
    let held = header.id();
    assert!(reserved(held.as_bytes(), Some(0), 0) >= data.len());
    assert!(reserved(held.as_bytes(), None, 0) >= data.len());
    assert!(reserved(held.as_bytes(), Some(0), 1000) < 1 << 20);
    // A missing shard reserves nothing.
    assert_eq!(reserved(held.as_bytes(), Some(1), 0), 0);
    assert_eq!(reserved(b"short", None, 0), 0);
    node.stop().await;
}

#[tokio::test]
async fn a_node_that_cannot_become_empty_says_so_when_it_is_asked_to_leave() {
    let folder = tempfile::tempdir().unwrap();
    let node = node(folder.path()).await;
    let rpc = node.rpc();
    let operator = Caller {
        key: rpc.ctx.identity.key.public(),
        role: PeerRole::Node(rpc.ctx.identity.cert.clone()),
        address: ([127, 0, 0, 1], 1).into(),
    };
    let leave = wire::Admin { kind: Some(wire::admin::Kind::Leave(wire::admin::Leave {})), ..Default::default() };
    let data = Bytes::from(vec![5; 1024]);
    let header = stripe(&key(3), &data);
    let (_, tree) = block_tree::hash_shard(&data);
    assert!(rpc.store.put(&header, 0, &data, &tree, 0).unwrap());
    let said = operator::admin(rpc, &operator, leave.clone()).await.unwrap().text;
    assert!(said.contains("1 of the stripes") && said.contains("2 nodes"), "{said}");
    assert!(node.is_leaving() && !node.has_left());
    rpc.store.trash(ShardKey { stripe: header.id(), index: 0 }, 0).unwrap();
    assert!(rpc.store.delete(ShardKey { stripe: header.id(), index: 0 }, 1).unwrap());
    assert_eq!(operator::admin(rpc, &operator, leave).await.unwrap().text, "");
    node.stop().await;
}

/// A stripe stored under such a number would outlive every prune, even after the device is revoked.
#[tokio::test]
async fn a_device_names_no_live_set_that_its_vault_has_not_come_to() {
    let folder = tempfile::tempdir().unwrap();
    let node = node(folder.path()).await;
    let rpc = node.rpc();
    let cluster_key = rpc.ctx.identity.cluster_key.as_ref().unwrap();
    rpc.membership.add_vault(VaultCert::issue(cluster_key, VaultId::from(key(3).public()), 0, 5));
    let peer = Caller {
        key: key(2).public(),
        role: PeerRole::Node(rpc.ctx.identity.cert.clone()),
        address: ([127, 0, 0, 1], 1).into(),
    };
    let device = device_of_vault(&key(3));
    let put = async |caller: &Caller, born, live_set| {
        let data = Bytes::from(vec![live_set as u8; 1024]);
        let header = StripeHeader { born, ..(*stripe(&key(3), &data)).clone() }.sign(&key(9));
        let call = wire::PutShard { header: header.bytes().clone(), index: 1, live_set, ..Default::default() };
        answer(rpc, caller, request::Kind::PutShard(call), data)
            .await
            .map(|_| header.id())
            .map_err(|error| error.code())
    };
    // A pruning device names the next live set.
    let stripe = put(&device, 1, 1).await.unwrap();
    for (born, live_set) in [(0, 3), (3, 0), (u64::MAX, 0), (0, u64::MAX)] {
        assert_eq!(put(&device, born, live_set).await, Err(Code::BadRequest), "{born} {live_set}");
    }
    let hold = async |caller: &Caller, live_set| {
        let stripes = vec![Bytes::copy_from_slice(stripe.as_bytes())];
        let call = request::Kind::HaveShards(wire::HaveShards { stripes, hold: Some(live_set) });
        answer(rpc, caller, call, Bytes::new()).await.map(drop).map_err(|error| error.code())
    };
    assert_eq!([hold(&device, 1).await, hold(&device, 99).await], [Ok(()), Err(Code::BadRequest)]);
    assert_eq!(rpc.vaults.live_sets.max_protected_through(&stripe), 1);
    // Nodes are believed, which saves stripes that have few shards.
    assert_eq!(hold(&peer, 99).await, Ok(()));
    put(&peer, 5, 77).await.unwrap();
    node.stop().await;
}

/// An older record holds the end of its trash time. With a shorter `trash_time`, the start is days in the future.
#[tokio::test]
async fn the_trash_sets_the_running_time_only_where_that_is_lost() {
    for (written, days) in [(Some(DAY_MS), 1), (None, 6)] {
        let folder = tempfile::tempdir().unwrap();
        let fill = |store: &SegmentStore| {
            let data = Bytes::from(vec![5; 128 << 10]);
            let header = stripe(&key(3), &data);
            store.put(&header, 0, &data, &block_tree::hash_shard(&data).1, 0).unwrap();
            store.trash(ShardKey { stripe: header.id(), index: 0 }, 6 * DAY_MS).unwrap();
            if let Some(running_ms) = written {
                std::fs::write(folder.path().join(identity::RUNNING_TIME_FILE), running_ms.to_le_bytes()).unwrap();
            }
        };
        let node = node_with(folder.path(), fill).await;
        assert_eq!(node.context().running_ms() / DAY_MS, days);
        node.stop().await;
    }
}
