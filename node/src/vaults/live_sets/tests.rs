//! A live set finds the condemned stripes with few disk reads.

use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::coding::block_tree;
use potluck_proto::id::Digest;
use potluck_proto::key::SecretKey;
use potluck_proto::stripe::{Scheme, StripeHeader};

use super::collection::{ListStatus, list_status};
use super::*;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};

/// Stripes of each vault here.
const STRIPES: u8 = 40;

/// Stores a 1+1 stripe of a vault. Each shard is the data itself.
fn store_stripe(store: &SegmentStore, vault: &SecretKey, number: u8) -> StripeId {
    let writer = SecretKey::from_seed(&[9; 32]);
    let data = Bytes::from(vec![number; 1024]);
    let device = DeviceCert::issue(vault, writer.public().into(), Rights::ALL, 0, 0);
    let header = StripeHeader {
        vault: device.vault(),
        device,
        born: 0,
        created_ms: 0,
        scheme: Scheme::new(1, 1).unwrap(),
        shard_len: data.len() as u32,
        data_len: data.len() as u32,
        shards: vec![Digest::of(&data); 2],
    };
    let header = header.sign(&writer);
    assert!(store.put(&header, 0, &data, &block_tree::chaining_values(&data), 0).unwrap());
    header.id()
}

#[test]
fn a_prune_reads_no_more_than_what_its_list_lacks() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let open = || Arc::new(SegmentStore::simulated(disk.clone(), 1 << 30).unwrap());
    let store = open();
    let keys = [1, 2].map(|seed| SecretKey::from_seed(&[seed; 32]));
    let stripes = keys
        .each_ref()
        .map(|vault| (0..STRIPES).map(|number| store_stripe(&store, vault, number)).collect::<Vec<StripeId>>());
    drop(store);
    let store = open();
    let live_sets = LiveSets::open(store.clone());
    let vaults = keys.each_ref().map(|vault| VaultId::from(vault.public()));
    live_sets.follow(vaults[0], StripeId([7; 32]), LiveSet::new(1, &stripes[0][3..]), DualTimestamp::default());
    live_sets.with_followed(&vaults[0], |followed| {
        followed.advance_grace_period(std::time::Duration::ZERO, 0, DualTimestamp::default())
    });
    // The other live set was applied long ago, and its vault has many newer stripes.
    live_sets.follow(vaults[1], StripeId([8; 32]), LiveSet::new(1, &[]), DualTimestamp::default());
    live_sets.state.lock().followed.get_mut(&vaults[1]).unwrap().is_applied = true;

    let undone: BTreeSet<VaultId> = live_sets.pending_versions().into_keys().collect();
    let before = disk.reads();
    let sorted = live_sets.collect_garbage(&undone, &store.stripes(None, usize::MAX), 5).unwrap();
    let reads = disk.reads() - before;
    assert_eq!((sorted.trashed, sorted.headers_read), (3, 3));
    assert!((3..=6).contains(&reads), "{reads} reads for 3 of {} stripes", 2 * STRIPES);
    let trashed = store.trashed_until(5, None, usize::MAX);
    assert!(trashed.iter().map(|key| key.stripe).eq(stripes[0][..3].iter().copied().collect::<BTreeSet<_>>()));
    assert!(trashed.iter().all(|key| live_sets.was_trashed_as_garbage(&key.stripe)));
}

#[test]
fn only_what_no_list_has_is_looked_at_where_a_record_does_not_say_whose_it_is() {
    let [own, other, none] = [[1; 8], [2; 8], [0; 8]].map(VaultTag);
    let [listed, unlisted] = [1, 2].map(|number| StripeId([number; 32]));
    let lists = BTreeMap::from([(own, Arc::new(LiveSet::new(1, &[listed])))]);
    let told = |stripe, noted: &[VaultTag]| list_status(&lists, &stripe, noted.iter().copied());
    assert_eq!([told(listed, &[own]), told(unlisted, &[own])], [ListStatus::Needed, ListStatus::Unlisted]);
    assert_eq!([told(listed, &[other]), told(unlisted, &[other])], [ListStatus::Foreign, ListStatus::Foreign]);
    assert_eq!([told(listed, &[none]), told(unlisted, &[none])], [ListStatus::Needed, ListStatus::Unlisted]);
    // One of its shards was copied by a version that records the tag.
    assert_eq!(
        [told(unlisted, &[none, other]), told(unlisted, &[none, own])],
        [ListStatus::Foreign, ListStatus::Unlisted]
    );
}
