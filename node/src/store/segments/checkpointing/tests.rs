//! A start from the checkpoint opens few files, and ends up with the table that the segments give.

use std::sync::Arc;

use super::*;
use crate::store::segments::disk::Disk;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};
use crate::store::segments::format::BLOCK;
use crate::store::segments::table::LogTable;
use crate::store::segments::tests::{Stripe, key, options, put, stripe};
use crate::store::{StoreError, VerifyBy};

const SEGMENTS: usize = 2 * NEWEST_SEGMENTS_SKIPPED + SEGMENTS_PER_STEP;

fn open(disk: &FaultyDisk) -> SegmentStore {
    SegmentStore::open(Arc::new(disk.clone()), options(2 * BLOCK as u64)).unwrap()
}

fn write(store: &SegmentStore) {
    while Checkpointer::new(store).write_step().unwrap() > 0 {}
}

fn verify(store: &SegmentStore) {
    while Checkpointer::new(store).verify_some_segments(7).unwrap() > 0 {}
}

/// A disk with a checkpoint, and with the segments 1, 2 and so on for these stripes.
fn filled() -> (FaultyDisk, Vec<Stripe>) {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let store = open(&disk);
    let stripes = Vec::from_iter((0..SEGMENTS).map(|salt| stripe(salt as u8, 1_000)));
    stripes.iter().for_each(|stripe| assert!(put(&store, stripe, 0).unwrap()));
    drop(store);
    write(&open(&disk));
    (disk, stripes)
}

/// The table of a start without the checkpoint.
fn from_segments(disk: &FaultyDisk) -> LogTable {
    let copy = disk.copy();
    copy.unlink(&CheckpointFile::of(1).name()).unwrap();
    open(&copy).with_table(LogTable::clone)
}

#[test]
fn a_start_opens_only_the_newest_segments() {
    let (disk, stripes) = filled();
    let before = disk.reads();
    let store = open(&disk);
    assert_eq!(store.recovery_report().cached_segments as usize, SEGMENTS - NEWEST_SEGMENTS_SKIPPED);
    assert!(disk.reads() - before <= 3 * NEWEST_SEGMENTS_SKIPPED as u64 + 4, "{} reads", disk.reads() - before);
    assert_eq!(store.with_table(LogTable::clone), from_segments(&disk));
    verify(&store);
    assert_eq!((store.lost_count(), Checkpointer::new(&store).write_step().unwrap()), (0, 0));
    assert_eq!(store.read(key(&stripes[0], 0), 0..0, VerifyBy::Store).unwrap().data, stripes[0].1[0]);
}

#[test]
fn a_truncated_segment_is_detected_after_startup_and_read_at_the_next() {
    let (disk, stripes) = filled();
    disk.cut(&segment_name(3), BLOCK as u64 + 300).unwrap();
    disk.open(&segment_name(3)).unwrap().sync_data().unwrap();
    let store = open(&disk);
    verify(&store);
    assert_eq!(store.losses.take_stripes(), [stripes[2].0.id()].into());
    assert!(matches!(store.verify(key(&stripes[2], 0)), Err(StoreError::NotFound)));
    write(&store);
    drop(store);
    let store = open(&disk);
    assert_eq!(store.recovery_report().gaps.iter().map(|gap| gap.segment).collect::<Vec<_>>(), [3]);
    assert_eq!(store.with_table(LogTable::clone), from_segments(&disk));
}

#[test]
fn lists_of_deleted_segments_are_ignored_even_if_their_numbers_are_reused() {
    let (disk, stripes) = filled();
    disk.unlink(&segment_name(5)).unwrap();
    assert!(open(&disk).shards_of(&stripes[4].0.id()).is_empty());
    (10..=SEGMENTS as u64).for_each(|segment| disk.unlink(&segment_name(segment)).unwrap());
    assert!(put(&open(&disk), &stripes[50], 1).unwrap());
    assert!(disk.has(&segment_name(10)));
    let store = open(&disk);
    assert!(store.shards_of(&stripes[9].0.id()).is_empty());
    assert_eq!(store.shards_of(&stripes[50].0.id()).len(), 1);
}

#[test]
fn a_checkpoint_of_a_diverged_store_deletes_nothing() {
    // From the segment 3 on, the second past has other shards. A version without checkpoints has kept the old file.
    let (first, stripes) = filled();
    let name = CheckpointFile::of(1).name();
    let second = first.copy();
    (3..=SEGMENTS as u64).for_each(|segment| second.unlink(&segment_name(segment)).unwrap());
    let store = open(&second);
    stripes.iter().rev().take(SEGMENTS - 2).for_each(|stripe| assert!(put(&store, stripe, 1).unwrap()));
    assert!(put(&store, &stripes[3], 0).unwrap());
    drop(store);
    let expected = open(&second).with_table(LogTable::clone);
    let stale = first.open(&name).and_then(|file| file.read_at(0..file.len()?)).unwrap();
    crate::store::segments::disk::replace(&second, &name, &stale).unwrap();

    let store = open(&second);
    assert!(store.verify(key(&stripes[4], 0)).is_err(), "a read comes before the comparison");
    (0..SEGMENTS).for_each(|_| _ = store.compact_step().unwrap());
    verify(&store);
    write(&store);
    drop(store);
    let store = open(&second);
    for stripe in stripes.iter().map(|stripe| stripe.0.id()) {
        assert_eq!(store.shards_of(&stripe), expected.shards_of(&stripe));
    }
}

#[test]
fn a_segment_that_cannot_be_opened_for_now_is_compared_later() {
    let (disk, _) = filled();
    let store = open(&disk);
    disk.limit_handles(0);
    assert!(Checkpointer::new(&store).verify_some_segments(7).is_err() && store.lost_count() == 0);
    disk.limit_handles(9);
    assert_eq!(Checkpointer::new(&store).verify_some_segments(usize::MAX).unwrap(), SEGMENTS - NEWEST_SEGMENTS_SKIPPED);
}

#[test]
#[ignore = "slow"]
fn a_damaged_checkpoint_costs_only_time_and_is_written_again() {
    let (sound, _) = filled();
    let name = CheckpointFile::of(1).name();
    let expected = from_segments(&sound);
    let len = sound.open(&name).unwrap().len().unwrap();
    for offset in (0..40).chain((40..len - BLOCK as u64).step_by(997)) {
        let disk = sound.copy();
        assert!(disk.corrupt_byte(&name, offset));
        let store = open(&disk);
        assert_eq!(
            (store.recovery_report().cached_segments, &store.with_table(LogTable::clone)),
            (0, &expected),
            "at {offset}"
        );
        if offset == 0 {
            write(&store);
            assert_eq!(open(&disk).recovery_report().cached_segments as usize, SEGMENTS - NEWEST_SEGMENTS_SKIPPED);
        }
    }
}

#[test]
fn a_file_is_deleted_once_its_segments_are_removed() {
    let (disk, stripes) = filled();
    let store = open(&disk);
    for stripe in &stripes {
        store.trash(key(stripe, 0), 1).unwrap();
        assert!(store.delete(key(stripe, 0), 1).unwrap());
    }
    while store.compact().unwrap().is_some() {}
    verify(&store);
    write(&store);
    assert!(store.lost_count() == 0 && !disk.has(&CheckpointFile::of(1).name()));
}

#[test]
fn a_finished_file_takes_its_last_segments_and_an_unfinished_one_waits_for_more() {
    let all = Vec::from_iter(1020..1030);
    let mut checkpoint = Checkpoint::default();
    assert_eq!(next_file_to_write(&checkpoint, &all, &all[..4], 5), None);
    assert_eq!(
        next_file_to_write(&checkpoint, &all, &all[..6], 5),
        Some((CheckpointFile::of(0), vec![1020, 1021, 1022, 1023]))
    );
    checkpoint.list_counts.insert(CheckpointFile::of(0), 4);
    checkpoint.listed.extend(1020..1024);
    assert_eq!(next_file_to_write(&checkpoint, &all, &all[..8], 5), None);
    assert_eq!(
        next_file_to_write(&checkpoint, &all, &all[..10], 5),
        Some((CheckpointFile::of(1024), Vec::from_iter(1024..1029)))
    );
    assert_eq!(
        next_file_to_write(&checkpoint, &all[2..], &all[2..8], 5),
        Some((CheckpointFile::of(0), Vec::new())),
        "half of its lists are dead"
    );
}
