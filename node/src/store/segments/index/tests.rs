//! The index answers correctly or not at all.

use super::*;
use crate::store::VaultTag;
use crate::store::segments::format::{BLOCK, RecordKind, TrashTime};

impl SegmentIndex {
    /// Whether sled works.
    fn works(&self) -> bool {
        !matches!(*lock(&self.db), Db::Failed)
    }

    /// Entries rejected since startup.
    fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

const STORE: StoreId = StoreId([3; 16]);

fn records(segment: u64, count: u32) -> Vec<RecordHeader> {
    let mut offset = BLOCK as u64;
    let records = (0..count).map(|number| {
        let kind = [RecordKind::Shard, RecordKind::Delete, RecordKind::Trash, RecordKind::Padding, RecordKind::Head]
            [number as usize % 5];
        let sequence = segment << 32 | u64::from(number);
        let mut header = RecordHeader::bare(kind, [number as u8; 32], 0);
        (header.store, header.segment, header.offset) = (STORE, segment, offset);
        (header.sequence, header.generation) = (sequence, sequence);
        header.payload_hash = Digest([0; 32]);
        match kind {
            RecordKind::Shard => {
                (header.index, header.scheme, header.protected_through_live_set, header.complete) =
                    (7, (5, 3), 1 << 40, true);
                (header.stripe_header_len, header.tree_len, header.payload_len) = (300, 64, 100_000 + number);
                header.vault = VaultTag([number as u8; 8]);
            }
            RecordKind::Delete => (header.generation, header.damaged) = (sequence - 1, true),
            RecordKind::Trash => header.trashed = Some(TrashTime::Since(1 << 40)),
            RecordKind::Padding => (header.key, header.payload_len) = ([0; 32], 77),
            _ => header.payload_len = 1 + number,
        }
        offset += header.record_len();
        header
    });
    records.collect()
}

fn mark() -> SegmentFingerprint {
    SegmentFingerprint { len: 1 << 20, record_count: 1_000, footer_hash: Digest([9; 32]) }
}

/// The indexed headers, with the payload hash zeroed.
fn given(index: &SegmentIndex, segment: u64) -> Option<Vec<RecordHeader>> {
    let rows = index.get(segment, mark())?;
    Some(rows.headers().map(|header| RecordHeader { payload_hash: Digest([0; 32]), ..header }).collect())
}

#[test]
fn an_entry_is_returned_only_for_a_matching_segment() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("index");
    let index = SegmentIndex::open(&path, STORE);
    for segment in [1, 2, 300] {
        index.put(segment, mark(), &records(segment, 1_000));
    }
    drop(index);
    let index = SegmentIndex::open(&path, STORE);
    assert!(!index.covers(2));
    assert_eq!(given(&index, 2).unwrap(), records(2, 1_000));
    assert!(index.covers(2));
    assert!(given(&index, 3).is_none());
    let other = |mark| assert!(index.get(2, mark).is_none());
    other(SegmentFingerprint { len: 1, ..mark() });
    other(SegmentFingerprint { record_count: 999, ..mark() });
    other(SegmentFingerprint { footer_hash: Digest([8; 32]), ..mark() });
    other(SegmentFingerprint::unsealed(1 << 20));
    assert_eq!(index.refused(), 4);
    // A shorter entry replaces the old one completely.
    index.put(2, mark(), &records(2, 3));
    assert_eq!(given(&index, 2).unwrap(), records(2, 3));
    index.retain(&BTreeSet::from([2, 9]));
    assert!(given(&index, 1).is_none() && given(&index, 300).is_none() && given(&index, 2).is_some());
    index.close_until_needed();
    index.close_until_needed();
    assert!(given(&index, 2).is_some(), "resting twice does not disable it");
    index.close_until_needed();
    index.remove(2);
    assert!(given(&index, 2).is_none() && !index.covers(2));
    drop(index);
    let index = SegmentIndex::open(&path, STORE);
    index.put(1, mark(), &records(1, 10));
    drop(index);
    assert!(given(&SegmentIndex::open(&path, StoreId([4; 16])), 1).is_none(), "another store's");
}

#[test]
fn opening_waits_for_an_index_that_is_still_closing() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("index");
    let index = SegmentIndex::open(&path, STORE);
    index.put(1, mark(), &records(1, 10));
    drop(index);
    wait_until_closed(&path, std::thread::yield_now).unwrap();
    // Imitate sled's threads, which sometimes release the lock only while the next instance waits.
    let locked = File::open(path.join("db")).unwrap();
    locked.lock().unwrap();
    let mut held = Some(locked);
    drop(open_sled_after(&path, || drop(held.take())).unwrap());
    assert!(held.is_none());
    assert_eq!(given(&SegmentIndex::open(&path, STORE), 1).unwrap(), records(1, 10));
}

#[test]
fn missing_and_corrupt_entries_are_detected() {
    let folder = tempfile::tempdir().unwrap();
    let index = SegmentIndex::open(&folder.path().join("index"), STORE);
    let lose: [&dyn Fn(&sled::Db); 4] = [
        &|db| _ = db.remove(key(5, 1)).unwrap(),
        &|db| _ = db.remove(key(5, 0)).unwrap(),
        &|db| {
            let mut piece = db.get(key(5, 2)).unwrap().unwrap().to_vec();
            piece[100] ^= 4;
            db.insert(key(5, 2), piece).unwrap();
        },
        &|db| _ = db.insert(key(5, 9), &b"more"[..]).unwrap(),
    ];
    for lose in lose {
        index.put(5, mark(), &records(5, 1_000));
        assert!(given(&index, 5).is_some());
        let done = index.with_db(|db| {
            lose(db);
            Ok(())
        });
        assert!(done.is_some());
        assert!(given(&index, 5).is_none());
    }
}

#[test]
fn a_panic_disables_the_index_and_moves_it_aside() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("index");
    let index = SegmentIndex::open(&path, STORE);
    index.put(1, mark(), &records(1, 10));
    assert_eq!(index.with_db(|_| -> Result<(), sled::Error> { panic!("as sled does") }), None);
    assert!(!index.works() && !index.covers(1) && given(&index, 1).is_none());
    assert!(!path.exists());
    drop(index);
    let index = SegmentIndex::open(&path, STORE);
    assert!(index.works() && given(&index, 1).is_none());
}

#[test]
fn leftovers_of_a_killed_process_do_not_prevent_opening() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("index");
    SegmentIndex::open(&path, STORE).put(1, mark(), &records(1, 10));
    std::fs::write(path.join("snap.00000000000000FF.generating"), b"half a snapshot").unwrap();
    let index = SegmentIndex::open(&path, STORE);
    assert!(index.works() && given(&index, 1).is_some());
    drop(index);
    // A file where the folder should be, twice.
    for _ in 0..2 {
        std::fs::remove_dir_all(&path).unwrap();
        std::fs::write(&path, b"nonsense").unwrap();
        let index = SegmentIndex::open(&path, STORE);
        assert!(index.works() && given(&index, 1).is_none());
        assert_eq!(std::fs::read(path.with_extension("damaged")).unwrap(), b"nonsense");
    }
}

/// The layout of FORMAT.md, "Index", written here field by field.
#[test]
fn an_entry_is_as_documented() {
    assert_eq!(key(0x0102, 3), [0, 0, 0, 0, 0, 0, 1, 2, 0, 3]);
    let head = [
        &2_u16.to_le_bytes()[..],
        &STORE.0,
        &7_u64.to_le_bytes(),
        &(1_u64 << 20).to_le_bytes(),
        &1_000_u32.to_le_bytes(),
        &[9; 32],
        &[5; 32],
    ];
    assert_eq!(encode_header(STORE, 7, mark(), Digest([5; 32])), head.concat());
    // A shard, a tombstone, a trash record and padding.
    let records = records(7, 4);
    let row = |record: &RecordHeader, flags: u8, rest: &[u8]| {
        [
            &[record.kind as u8][..],
            &(record.sequence as u32).to_le_bytes(),
            &record.payload_len.to_le_bytes(),
            &record.key,
            &[record.index, flags, record.scheme.0, record.scheme.1],
            &record.stripe_header_len.to_le_bytes(),
            &record.tree_len.to_le_bytes(),
            &record.generation.to_le_bytes(),
            &record.protected_through_live_set.to_le_bytes(),
            rest,
        ]
        .concat()
    };
    let padding = [&[9][..], &3_u32.to_le_bytes(), &77_u32.to_le_bytes()].concat();
    let trashed = (1_u64 << 40 | 1 << 63).to_le_bytes();
    let rows = [row(&records[0], 1, &[0; 8]), row(&records[1], 4, &[]), row(&records[2], 2, &trashed), padding];
    assert_eq!(encode_rows(&records), rows.concat());
}
