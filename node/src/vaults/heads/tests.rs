//! Which heads a node trusts, from peers and from its own disk.

use potluck_proto::cert::{DeviceCert, Revocation, VaultCert};
use potluck_proto::head::{Head, VersionVector};
use potluck_proto::id::Digest;
use potluck_proto::key::SecretKey;
use potluck_proto::member::MemberTable;

use super::*;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};
use crate::store::segments::log::segment_name;

/// Another node.
const OTHER: NodeId = NodeId([9; 32]);

fn key(seed: u8) -> SecretKey {
    SecretKey::from_seed(&[seed; 32])
}

fn store_on(disk: &FaultyDisk) -> Arc<SegmentStore> {
    Arc::new(SegmentStore::simulated(disk.clone(), 1 << 30).unwrap())
}

/// The heads that a store holds, on a node that knows of one vault.
fn open(store: Arc<SegmentStore>) -> (HeadReplicas, Arc<Membership>) {
    let table = MemberTable::new(key(1).public().into());
    let membership = Arc::new(Membership::open(store.clone(), key(2), table, Arc::new(|| 0)).unwrap());
    membership.add_vault(VaultCert::issue(&key(1), key(5).public().into(), 0, 0));
    (HeadReplicas::open(store, Executor::inline(), membership.clone(), Arc::new(|| 0), 0).unwrap(), membership)
}

/// An exchange request that carries one device's head.
fn brought(counter: u64) -> wire::ExchangeHeads {
    let vault = key(5);
    let laptop = key(6);
    let device = DeviceCert::issue(&vault, laptop.public().into(), Rights::ALL, 0, 0);
    let mut vector = VersionVector::default();
    vector.set(1, counter);
    let cluster = key(1).public().into();
    let live_set_hash = Digest([0; 32]);
    let head = Head { cluster, device, vector, live_set: 0, live_set_hash, created_ms: 0, root: vec![] };
    let vault = Bytes::copy_from_slice(&vault.public().0);
    let heads = vec![head.sign(&laptop).bytes().clone()];
    wire::ExchangeHeads { vault, heads, ..Default::default() }
}

#[tokio::test]
async fn nobody_brings_a_head_that_a_revoked_device_has_signed_since() {
    let (heads, membership) = open(store_on(&FaultyDisk::new(1, 1 << 30, Faults::default())));
    let before = brought(1);
    assert_eq!(heads.exchange(OTHER, &before).await.unwrap().heads, before.heads);
    let revocations = vec![Revocation::issue(&key(5), key(6).public().into(), 0).as_bytes().clone()];
    assert_eq!(membership.merge(&wire::Table { revocations, ..Default::default() }).added, 1);
    let after = heads.exchange(OTHER, &brought(u64::MAX)).await.unwrap();
    assert_eq!(after.heads, before.heads, "the thief's changes nothing");
    assert_eq!(heads.exchange(OTHER, &before).await.unwrap().heads, before.heads, "what was written before counts");
}

#[test]
fn a_new_head_and_a_new_list_change_a_vaults_mark() {
    let mut replica = Replica::default();
    let mark = |replica: &Replica| digests::fingerprint(&VaultId([5; 32]), replica);
    let mut marks = BTreeSet::from([mark(&replica)]);
    for counter in 1..3 {
        replica.write(SignedHead::decode(brought(counter).heads.remove(0)).unwrap()).unwrap();
        assert!(marks.insert(mark(&replica)));
    }
    replica.switch_list(&ReplicaList::new([OTHER]), None);
    assert!(marks.insert(mark(&replica)));
    assert!(marks.contains(&mark(&Replica::decode(&replica.encode()).unwrap())));
}

/// Damages the newest head record, either after recovery or before it, when an older record takes its place.
#[tokio::test]
async fn a_node_whose_disk_has_lost_heads_says_that_it_has_forgotten() {
    let vault = key(5).public().0;
    let ask = wire::ReadHeads { vault: Bytes::copy_from_slice(&vault), ..Default::default() };
    for is_read_first in [false, true] {
        let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
        let store = store_on(&disk);
        let (heads, membership) = open(store.clone());
        for counter in [1, 2] {
            heads.exchange(OTHER, &brought(counter)).await.unwrap();
        }
        assert!(!heads.read(&ask).await.unwrap().memory.unwrap().forgotten);
        let place = store.with_table(|table| table.fact(RecordKind::Head, vault)).unwrap().location;
        // Something was acknowledged after it.
        membership.persist().unwrap();
        // After a clean shutdown the footer lists every record. After a crash only readable ones are known.
        let disk = if is_read_first { disk } else { disk.copy() };
        drop((heads, membership, store));
        let spoil = || assert!(disk.corrupt_byte(&segment_name(place.segment), place.offset + 250));
        if !is_read_first {
            spoil();
        }
        let store = store_on(&disk);
        if is_read_first {
            spoil();
        }
        let told = open(store).0.read(&ask).await.unwrap();
        assert!(told.memory.unwrap().forgotten && !told.settled);
        let held = if is_read_first { Vec::new() } else { brought(1).heads };
        assert_eq!(told.heads, held);
    }
}
