//! Files are deleted under an open store.

use std::sync::Arc;

use super::*;
use crate::store::segments::disk::Disk;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};
use crate::store::segments::table::Readability;
use crate::store::segments::tests::{key, options, put, stripe};
use crate::store::{ShardKey, ShardState};

#[test]
fn open_segments_are_salvaged_and_the_others_are_lost() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let open = || SegmentStore::open(Arc::new(disk.clone()), options(300 << 10)).unwrap();
    let store = open();
    store.put_fact(RecordKind::Head, [1; 32], b"a head").unwrap();
    let stripes: Vec<_> = (0..20).map(|salt| stripe(salt, 80_000)).collect();
    stripes.iter().for_each(|stripe| assert!(put(&store, stripe, 0).unwrap()));
    let keys: Vec<ShardKey> = stripes.iter().map(|stripe| key(stripe, 0)).collect();
    store.trash(keys[10], 7).unwrap();
    let segment_of = |key: &ShardKey| store.with_table(|table| table.entry(key).unwrap().location.segment);
    let closed = segment_of(&keys[0]);
    let read = segment_of(&keys[10]);
    let active = segment_of(&keys[19]);
    assert!(closed < read && read < active);
    let (lost, saved): (Vec<ShardKey>, Vec<ShardKey>) = keys.iter().partition(|key| segment_of(key) == closed);
    store.verify(keys[10]).unwrap();
    assert!(store.detect_vanished().unwrap().is_empty());

    let lineage = store.lineage();
    [closed, read, active].iter().for_each(|segment| disk.unlink(&segment_name(*segment)).unwrap());
    assert_eq!(store.detect_vanished().unwrap(), [closed, read, active]);
    assert_eq!([read, active].map(|segment| salvage(&store, segment).lost_shards), [0, 0]);
    assert_eq!(store.lineage(), lineage, "nothing is lost yet");
    let lost_metadata = [(RecordKind::Head, [1; 32])].into();
    assert_eq!(salvage(&store, closed), Salvaged { copied_bytes: 0, lost_shards: lost.len() as u64, lost_metadata });
    assert_ne!(store.lineage(), lineage);
    assert_eq!(store.losses.take_stripes(), lost.iter().map(|key| key.stripe).collect());
    assert_eq!(store.detect_vanished().unwrap(), [closed], "the head is not stored again yet");
    store.put_fact(RecordKind::Head, [1; 32], b"a head").unwrap();
    assert_eq!(salvage(&store, closed), Salvaged::default());
    assert!(store.detect_vanished().unwrap().is_empty());
    store.with_table(|table| table.check());

    drop(store);
    let store = open();
    assert!(saved.iter().all(|key| store.verify(*key).is_ok()));
    assert!(lost.iter().all(|key| store.shards_of(&key.stripe).is_empty()));
    assert_eq!(store.shards_of(&keys[10].stripe)[0].state, ShardState::Trash { since_ms: 7 });
}

#[test]
fn a_folder_that_is_away_for_a_while_loses_nothing() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let store = SegmentStore::open(Arc::new(disk.clone()), options(300 << 10)).unwrap();
    let stripes: Vec<_> = (0..9).map(|salt| stripe(salt, 80_000)).collect();
    stripes.iter().for_each(|stripe| assert!(put(&store, stripe, 0).unwrap()));
    let names = disk.list().unwrap();
    let lineage = store.lineage();
    names.iter().for_each(|name| disk.rename(name, &format!("away-{name}")).unwrap());
    assert_eq!(store.detect_vanished().unwrap_err().kind(), io::ErrorKind::NotFound);
    names.iter().for_each(|name| disk.rename(&format!("away-{name}"), name).unwrap());
    assert_eq!(salvage(&store, 1), Salvaged::default());
    assert!(store.detect_vanished().unwrap().is_empty());
    assert_eq!((store.usage().shards, store.lineage(), disk.list().unwrap()), (9, lineage, names));
}

#[test]
fn one_unreadable_shard_does_not_stop_the_salvage() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let store = SegmentStore::open(Arc::new(disk.clone()), options(1 << 20)).unwrap();
    let stripes: Vec<_> = (0..9).map(|salt| stripe(salt, 80_000)).collect();
    stripes.iter().for_each(|stripe| assert!(put(&store, stripe, 0).unwrap()));
    let bad = key(&stripes[4], 0);
    let place = store.with_table(|table| table.entry(&bad).unwrap().location);
    assert!(lock(&store.table).set_readability(bad, place, Readability::Unreadable));
    disk.unlink(&segment_name(place.segment)).unwrap();
    assert_eq!(store.detect_vanished().unwrap(), [place.segment]);
    assert_eq!((salvage(&store, place.segment).lost_shards, store.usage().shards), (1, 8));
}

#[test]
fn a_large_folder_is_listed_after_each_change_and_otherwise_seldom() {
    let at = |seconds| Some(vec![SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds)]);
    let looks = |segments| {
        let mut watch = FolderWatch::default();
        [at(1), at(1), at(1), at(1), at(1), at(2), at(2), None, None]
            .map(|it| u8::from(watch.record_check(segments, it)))
    };
    assert_eq!(looks(999), [1; 9]);
    assert_eq!(looks(2000), [1, 0, 0, 1, 0, 1, 0, 1, 1]);
}
