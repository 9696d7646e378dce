//! A damaged shard counts as missing, and still gives its intact blocks.

use potluck_proto::coding::block_tree::BLOCK_LEN;

use super::super::damaged::RecordRanges;
use super::*;

/// A stripe whose shards have three blocks.
fn three_blocks(salt: u8) -> Stripe {
    stripe(salt, 2 * 3 * BLOCK_LEN)
}

/// Changes the byte at this offset of a shard that is held.
pub(super) fn flip(disk: &FaultyDisk, store: &SegmentStore, key: ShardKey, offset: u64) {
    let entry = readable_entry(store, &key).unwrap();
    assert!(disk.corrupt_byte(&segment_name(entry.location.segment), RecordRanges::of(&entry).payload.start + offset));
}

/// The blocks of the stripe's first shard that a reader would accept.
fn intact_blocks(store: &SegmentStore, stripe: &Stripe) -> Vec<u64> {
    assert_eq!(store.shards_of(&stripe.0.id()), [], "it counts as missing");
    let read = store.read_impaired(key(stripe, 0), 0..0).unwrap();
    read.tree.verify(&stripe.0.shards[0]).unwrap();
    let blocks = (0..).zip(read.data.chunks(BLOCK_LEN));
    blocks.filter(|(number, block)| read.tree.check_block(*number, block).is_ok()).map(|(number, _)| number).collect()
}

#[test]
fn intact_blocks_outlive_a_crash_a_scrub_and_a_compaction_until_the_shard_is_replaced() {
    for is_found_before_the_crash in [false, true] {
        let disk = double(1);
        let stripe = three_blocks(1);
        let filler = three_blocks(2);
        let store = open(&disk);
        put(&store, &stripe, 0).unwrap();
        for index in 0..3 {
            put(&store, &filler, index).unwrap();
            store.trash(key(&filler, index), 0).unwrap();
            assert!(store.delete(key(&filler, index), 0).unwrap());
        }
        flip(&disk, &store, key(&stripe, 0), BLOCK_LEN as u64 + 5);
        if is_found_before_the_crash {
            assert_eq!(
                scrub::Scrubber::new(&store).step(scrub::ScrubCursor::default(), u64::MAX).unwrap().damaged_stripes,
                [stripe.0.id()].into()
            );
            assert_eq!(intact_blocks(&store, &stripe), [0, 2]);
        }
        disk.power_cycle();
        drop(store);
        let store = open(&disk);
        assert_eq!(intact_blocks(&store, &stripe), [0, 2]);
        assert!(
            scrub::Scrubber::new(&store)
                .step(scrub::ScrubCursor::default(), u64::MAX)
                .unwrap()
                .damaged_stripes
                .is_empty()
        );
        assert_eq!(store.compact().unwrap().map(|compacted| compacted.segment), Some(1));
        assert_eq!(intact_blocks(&store, &stripe), [0, 2]);
        disk.power_cycle();
        drop(store);
        let store = open(&disk);
        assert!(store.recovery_report().is_whole(), "a copy of known damage is no new gap");
        assert_eq!(intact_blocks(&store, &stripe), [0, 2]);
        assert!(put(&store, &stripe, 0).unwrap());
        assert!(!store.delete_damaged(key(&stripe, 0)).unwrap());
        drop(store);
        let store = open(&disk);
        assert_eq!((store.verify(key(&stripe, 0)).is_ok(), store.usage().damaged), (true, 0));
    }
}

#[test]
fn a_sector_that_the_disk_cannot_read_costs_one_block() {
    let disk = double(1);
    let stripe = three_blocks(1);
    let store = open(&disk);
    put(&store, &stripe, 0).unwrap();
    let payload = RecordRanges::of(&readable_entry(&store, &key(&stripe, 0)).unwrap()).payload;
    disk.make_unreadable(&segment_name(1), payload.start + 5);
    assert!(matches!(store.verify(key(&stripe, 0)), Err(StoreError::Unreadable(_))));
    assert_eq!(intact_blocks(&store, &stripe), [1, 2]);
    disk.power_cycle();
    drop(store);
    assert_eq!(intact_blocks(&open(&disk), &stripe), [1, 2]);
}

#[test]
fn damage_in_front_of_the_payload_costs_no_block() {
    let stripe = three_blocks(1);
    let tree_at = RECORD_HEADER_LEN + stripe.0.bytes().len();
    for offset in [20, RECORD_HEADER_LEN + 20, tree_at + 40] {
        let disk = double(1);
        let store = open(&disk);
        put(&store, &stripe, 0).unwrap();
        let place = readable_entry(&store, &key(&stripe, 0)).unwrap().location;
        assert!(disk.corrupt_byte(&segment_name(place.segment), place.offset + offset as u64));
        assert!(matches!(store.verify(key(&stripe, 0)), Err(StoreError::Corrupt(_))));
        assert_eq!(intact_blocks(&store, &stripe), [0, 1, 2], "{offset}");
    }
}

#[test]
fn a_shard_that_version_0_6_marked_damaged_is_served_again_and_keeps_its_state() {
    let disk = double(1);
    let stripe = three_blocks(1);
    let key = key(&stripe, 0);
    let store = open(&disk);
    put(&store, &stripe, 0).unwrap();
    store.revive_and_protect(key, 7).unwrap();
    store.set_complete(key).unwrap();
    let held = store.shards_of(&key.stripe);
    flip(&disk, &store, key, 5);
    let tombstone = RecordHeader { damaged: true, ..RecordHeader::bare(RecordKind::Delete, key.stripe.0, 0) };
    store.log.append(PendingRecord::new(&disk, tombstone, &[], &[], &[])).unwrap();
    drop(store);
    let store = open(&disk);
    assert_eq!(intact_blocks(&store, &stripe), [1, 2]);
    assert_eq!(store.impaired_shards(&key.stripe), held, "with a lower mark, an older sweep would condemn it");
}
