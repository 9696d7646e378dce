//! The process may open only a few files.

use super::*;

const SEGMENT: u64 = 64 << 10;

/// A disk with a segment for each of these stripes.
fn filled(stripes: &[Stripe]) -> FaultyDisk {
    let disk = double(1);
    let store = SegmentStore::open(Arc::new(disk.clone()), options(SEGMENT)).unwrap();
    stripes.iter().for_each(|stripe| assert!(put(&store, stripe, 0).unwrap()));
    disk
}

fn is_out_of_files<T>(outcome: &Result<T, StoreError>) -> bool {
    matches!(outcome, Err(StoreError::Io(error)) if crate::os::is_out_of_files(error))
}

#[test]
fn reads_close_other_segments_and_a_put_names_the_true_cause() {
    let stripes = Vec::from_iter((0..12).map(|salt| stripe(salt, 100_000)));
    let disk = filled(&stripes);
    let store = SegmentStore::open(Arc::new(disk.clone()), options(SEGMENT)).unwrap();
    disk.limit_handles(4);
    for stripe in &stripes {
        assert_eq!(store.read(key(stripe, 0), 0..0, VerifyBy::Store).unwrap().data, stripe.1[0]);
    }
    let refused = put(&store, &stripes[0], 1);
    assert!(is_out_of_files(&refused), "{refused:?}");
    assert!(!store.is_full() && store.lost_count() == 0);
    assert!(put(&store, &stripes[0], 1).unwrap(), "the refusal has closed some files");
}

#[test]
fn a_start_fails_rather_than_count_segments_as_lost() {
    let disk = filled(&[stripe(1, 1_000)]);
    disk.limit_handles(0);
    assert!(is_out_of_files(&SegmentStore::open(Arc::new(disk), options(SEGMENT))));
}
