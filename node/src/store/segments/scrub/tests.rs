//! A pass finds all bit rot, repairs what it can and resumes from its cursor.

use std::sync::Arc;

use super::*;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};
use crate::store::segments::log::segment_name;
use crate::store::segments::tests::{key, options, put, stripe};
use crate::store::{ShardKey, ShardState, VerifyBy};

fn whole_pass(store: &SegmentStore, most: u64) -> (ScrubResult, usize) {
    let mut all = ScrubResult::default();
    let mut steps = 0;
    let mut at = Some(ScrubCursor::default());
    while let Some(from) = at {
        let step = Scrubber::new(store).step(from, most).unwrap();
        assert!(step.next.is_none_or(|next| next > from), "it gets on");
        all.bytes += step.bytes;
        all.rewritten_count += step.rewritten_count;
        all.damaged_stripes.extend(step.damaged_stripes);
        all.damaged_metadata.extend(step.damaged_metadata);
        (steps, at) = (steps + 1, step.next);
    }
    (all, steps)
}

#[test]
fn a_pass_reads_all_live_records_and_finds_bit_rot() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let open = || SegmentStore::open(Arc::new(disk.clone()), options(300 << 10)).unwrap();
    let store = open();
    let stripes: Vec<_> = (0..12).map(|salt| stripe(salt, 80_000)).collect();
    for stripe in &stripes {
        put(&store, stripe, 0).unwrap();
        put(&store, stripe, 1).unwrap();
    }
    store.put_fact(RecordKind::Head, [1; 32], b"a head").unwrap();
    store.trash(key(&stripes[3], 1), 99).unwrap();
    store.trash(key(&stripes[4], 1), 5).unwrap();
    assert!(store.delete(key(&stripes[4], 1), 5).unwrap());
    drop(store);
    let store = open();
    let (sound, steps) = whole_pass(&store, 1);
    assert_eq!((sound.damaged_stripes.len(), sound.damaged_metadata.len(), sound.rewritten_count), (0, 0, 0));
    assert!(sound.bytes >= 23 * 40_000, "{}", sound.bytes);
    assert!(steps > 23, "{steps}");
    assert_eq!(whole_pass(&store, u64::MAX).0.bytes, sound.bytes);

    let place = |key: &ShardKey| store.with_table(|table| table.entry(key).unwrap().location);
    let rotten = key(&stripes[7], 0);
    assert!(disk.corrupt_byte(&segment_name(place(&rotten).segment), place(&rotten).offset + 9_000));
    let head = store.with_table(|table| table.fact(RecordKind::Head, [1; 32]).unwrap().location);
    assert!(disk.corrupt_byte(&segment_name(head.segment), head.offset + 200));
    let said = store.with_table(|table| table.entry(&key(&stripes[3], 1)).unwrap().state_record.unwrap());
    assert!(disk.corrupt_byte(&segment_name(said.segment), said.offset + 50));
    let (found, _) = whole_pass(&store, 100_000);
    assert_eq!(found.damaged_stripes, BTreeSet::from([stripes[7].0.id()]));
    assert_eq!(found.damaged_metadata, BTreeSet::from([(RecordKind::Head, [1; 32])]));
    assert_eq!(found.rewritten_count, 1);
    assert!(matches!(store.verify(rotten), Err(StoreError::NotFound)));
    store.put_fact(RecordKind::Head, [1; 32], b"a head").unwrap();
    let again = whole_pass(&store, 100_000).0;
    assert_eq!((again.damaged_stripes.len(), again.damaged_metadata.len(), again.rewritten_count), (0, 0, 0));
    // The rewritten state record survives a restart.
    drop(store);
    let held = open().shards_of(&stripes[3].0.id());
    assert_eq!(held[1].state, ShardState::Trash { since_ms: 99 });
}

#[test]
fn a_damaged_shard_is_found_even_without_a_record_list() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let store = SegmentStore::open(Arc::new(disk.clone()), options(300 << 10)).unwrap();
    let stripes: Vec<_> = (0..9).map(|salt| stripe(salt, 80_000)).collect();
    stripes.iter().for_each(|stripe| assert!(put(&store, stripe, 0).unwrap()));
    let place = store.with_table(|table| table.entry(&key(&stripes[2], 0)).unwrap().location);
    let name = segment_name(place.segment);
    let len = super::super::disk::Disk::open(&disk, &name).unwrap().len().unwrap();
    assert!(disk.corrupt_byte(&name, place.offset + 20) && disk.corrupt_byte(&name, len - 4_000));
    assert_eq!(whole_pass(&store, 1 << 20).0.damaged_stripes, BTreeSet::from([stripes[2].0.id()]));
}

#[test]
fn a_read_error_does_not_stop_the_pass() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let open = || SegmentStore::open(Arc::new(disk.clone()), options(300 << 10)).unwrap();
    let store = open();
    let stripes: Vec<_> = (0..12).map(|salt| stripe(salt, 80_000)).collect();
    stripes.iter().for_each(|stripe| assert!(put(&store, stripe, 0).unwrap()));
    store.trash(key(&stripes[1], 0), 99).unwrap();
    drop(store);
    let store = open();
    let entry = |salt: usize| store.with_table(|table| table.entry(&key(&stripes[salt], 0)).unwrap());
    // Make unreadable: a shard, its state record, and the header of a segment with another, corrupt shard.
    let gone = entry(1).location;
    let said = entry(1).state_record.unwrap();
    let rotten = entry(11).location;
    disk.make_unreadable(&segment_name(gone.segment), gone.offset + 9_000);
    disk.make_unreadable(&segment_name(said.segment), said.offset);
    assert!(disk.corrupt_byte(&segment_name(rotten.segment), rotten.offset + 9_000));
    let lost = whole_pass(&store, 1).0.damaged_stripes;
    assert!(lost.contains(&stripes[11].0.id()), "{lost:?}");
    drop(store);
    disk.make_unreadable(&segment_name(gone.segment), 0);
    let store = open();
    assert!(store.recovery_report().unusable.is_empty(), "{:?}", store.recovery_report());
    assert_eq!(store.read(key(&stripes[0], 0), 0..0, VerifyBy::Store).unwrap().data, stripes[0].1[0]);
}
