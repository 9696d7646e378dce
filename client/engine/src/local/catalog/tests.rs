//! Tests of the catalog on a real disk.

use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, DeviceId, Digest, StripeId};
use potluck_proto::live_set::LiveSet;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::chunks::{ChunkIndex, ChunkIndexIdentity, LivenessBasis, NewestLiveSet};
use super::journal::JobJournal;
use super::*;
use crate::vault::entry::ChunkRef;
use crate::vault::keys::VaultSecret;
use crate::vault::pointer::Pointer;

const NO_LIVE_SET: NewestLiveSet = NewestLiveSet { number: 0, hash: Digest([0; 32]), contents: None };

fn open(folder: &Path) -> Arc<Catalog> {
    Arc::new(Catalog::new(folder.join("catalog"), &VaultSecret::from_bytes([3; 32]).keys()))
}

fn index(catalog: &Arc<Catalog>, generation: u8, followed: NewestLiveSet) -> ChunkIndex {
    let owner = ChunkIndexIdentity { device: DeviceId([1; 32]), is_nightly: false, generation: [generation; 32] };
    ChunkIndex::open(catalog.clone(), &owner, followed).unwrap()
}

fn stripe(number: u8) -> StripeId {
    StripeId([number; 32])
}

fn chunk(number: u8, in_stripe: u8) -> (ChunkRef, Pointer) {
    let at = Pointer { stripe: stripe(in_stripe), offset: number.into(), len: 9, hash: Digest([number; 32]) };
    (ChunkRef { id: ChunkId([number; 32]), size: 70_000, pointer: at.into() }, at)
}

fn found<const N: usize>(index: &ChunkIndex, numbers: [u8; N]) -> [bool; N] {
    numbers.map(|number| index.find(&ChunkId([number; 32]), &|_| true).is_some())
}

#[test]
fn uncommitted_stripes_are_used_only_after_adoption() {
    let folder = tempfile::tempdir().unwrap();
    let first = index(&open(folder.path()), 1, NO_LIVE_SET);
    first.add_uncommitted(0, &[chunk(1, 7)], &[]);
    first.set_committed();
    first.add_uncommitted(0, &[chunk(2, 8)], &[]);
    first.add_uncommitted(0, &[chunk(3, 9)], &[]);
    assert_eq!(found(&first, [1, 2, 3, 4]), [true, true, true, false]);
    // The first writer is killed.
    let second = index(&open(folder.path()), 1, NO_LIVE_SET);
    assert_eq!(
        (second.uncommitted(), found(&second, [1, 2, 3])),
        ([stripe(8), stripe(9)].into(), [true, false, false])
    );
    second.allow_uncommitted([stripe(9)]);
    second.set_committed();
    assert_eq!((second.uncommitted(), found(&second, [1, 2, 3])), ([stripe(8)].into(), [true, false, true]));
    second.remove_stripes(&[stripe(8)]);
    assert_eq!((second.uncommitted().len(), second.stripes()), (0, [stripe(7), stripe(9)].into()));
}

/// The catalog does not follow the live set here, as if that write had been lost.
#[test]
fn records_that_the_live_set_omits_are_not_used() {
    let folder = tempfile::tempdir().unwrap();
    let [older, newer] = [Digest([1; 32]), Digest([2; 32])];
    let catalog = open(folder.path());
    let bases = [
        LivenessBasis::StoredUnder(1),
        LivenessBasis::StoredUnder(2),
        LivenessBasis::ReferencedUnder(older),
        LivenessBasis::ReferencedUnder(newer),
        LivenessBasis::Unknown,
        LivenessBasis::Unknown,
    ];
    for (number, basis) in (1..).zip(bases) {
        index(&catalog, 1, NO_LIVE_SET).add(basis, &mut [chunk(number, number)], &[]);
    }
    let listed =
        index(&catalog, 1, NewestLiveSet { number: 2, hash: newer, contents: Some(LiveSet::new(2, &[stripe(6)])) });
    assert_eq!(found(&listed, [1, 2, 3, 4, 5, 6]), [false, true, false, true, false, true]);
    assert_eq!(
        found(&index(&catalog, 1, NewestLiveSet { number: 2, hash: newer, contents: None }), [2, 4, 6]),
        [true, true, false]
    );
}

#[test]
fn following_a_live_set_deletes_only_the_records_of_dead_stripes() {
    let folder = tempfile::tempdir().unwrap();
    let list = Digest([1; 32]);
    let catalog = open(folder.path());
    let [(_, dead), (_, live)] = [chunk(1, 7), chunk(1, 8)];
    catalog.store_objects(&[(dead, Bytes::from("dead")), (live, Bytes::from("live"))]);
    catalog.store_footprint(1, &dead.stripe, b"of the dead");
    index(&catalog, 1, NO_LIVE_SET).add(LivenessBasis::Unknown, &mut [chunk(1, 8), chunk(2, 7)], &[live]);
    index(&catalog, 1, NO_LIVE_SET).add(LivenessBasis::Unknown, &mut [chunk(1, 7)], &[dead]);
    catalog.apply_live_set(&list, &LiveSet::new(1, &[stripe(8)]), &Default::default());
    let index = index(&catalog, 1, NewestLiveSet { number: 1, hash: list, contents: catalog.live_set(&list) });
    assert_eq!((index.find(&ChunkId([1; 32]), &|_| true), found(&index, [2])), (Some(chunk(1, 8).0), [false]));
    assert_eq!(
        [dead, live].map(|at| (catalog.has_object(&at), index.is_subtree_indexed(&at.into()))),
        [(false, false), (true, true)]
    );
    assert_eq!((catalog.footprint(1), catalog.live_set(&Digest([2; 32]))), (None, None));
    assert_eq!([i64::MIN, i64::MAX].map(|start| catalog.stripes_with_objects(start, 9)), [[stripe(8)]; 2]);
}

#[test]
fn a_new_generation_starts_empty_and_rejects_old_writers() {
    let folder = tempfile::tempdir().unwrap();
    let catalog = open(folder.path());
    let (_, object) = chunk(9, 7);
    let old = index(&catalog, 1, NO_LIVE_SET);
    assert!(old.add(LivenessBasis::Unknown, &mut [chunk(1, 7)], &[object]));
    let new = index(&catalog, 2, NO_LIVE_SET);
    assert!(
        !old.add(LivenessBasis::Unknown, &mut [chunk(2, 7)], &[])
            && new.add(LivenessBasis::Unknown, &mut [chunk(3, 7)], &[])
    );
    old.flush_lookup_table();
    new.flush_lookup_table();
    assert_eq!((found(&new, [1, 2, 3]), new.is_subtree_indexed(&object.into())), ([false, false, true], false));
}

#[tokio::test]
async fn a_journal_keeps_what_was_saved_until_it_ends_or_expires() {
    let folder = tempfile::tempdir().unwrap();
    let at = |day: u64, job: &[u8]| JobJournal::open(open(folder.path()), Arc::new(move || day * 86_400_000), &[job]);
    for job in [b"a", b"b"] {
        let journal = at(0, job);
        journal.set(1, b"saved");
        journal.save();
        journal.set(2, b"");
        assert!(journal.has(2));
    }
    assert_eq!([1, 2].map(|name| at(14, b"a").note(name)), [Some(b"saved".to_vec()), None]);
    at(14, b"a").clear();
    assert_eq!(
        [at(14, b"a"), at(14, b"b"), at(14, b"c"), at(15, b"b")].map(|it| it.has_saved()),
        [false, true, false, false]
    );
}

#[test]
fn damage_gives_misses_and_never_a_wrong_record() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("catalog").join(FILE);
    let mut chunks = Vec::from_iter((0..=255).map(|it| chunk(it, it / 4)));
    index(&open(folder.path()), 1, NO_LIVE_SET).add(LivenessBasis::Unknown, &mut chunks, &[]);
    open(folder.path()).store_footprint(1, &stripe(1), b"a secret footprint");
    assert_eq!(found(&index(&open(folder.path()), 1, NO_LIVE_SET), [0, 255]), [true; 2]);
    let sound = std::fs::read(&path).unwrap();
    assert!(!sound.windows(8).any(|bytes| bytes == b"a secret" || bytes == [200; 8]), "it is not encrypted");
    let mut misses = 0;
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut bytes = sound.clone();
        let at = rng.random_range(0..bytes.len());
        match seed % 4 {
            0 => bytes.truncate(at),
            1 => bytes[at / 4096 * 4096..][..4096].fill(0),
            2 => bytes[..seed as usize * 8].fill(7),
            _ => (0..200).for_each(|_| bytes[rng.random_range(100..sound.len())] ^= 1 << rng.random_range(0..8)),
        }
        std::fs::write(&path, bytes).unwrap();
        let catalog = open(folder.path());
        let owner = ChunkIndexIdentity { device: DeviceId([1; 32]), is_nightly: false, generation: [1; 32] };
        let index = ChunkIndex::open(catalog.clone(), &owner, NO_LIVE_SET);
        for (chunk, _) in &chunks {
            let found = index.as_ref().and_then(|index| index.find(&chunk.id, &|_| true));
            misses += usize::from(found.is_none());
            assert!(found.is_none_or(|found| found == *chunk), "seed {seed}");
        }
        assert!(catalog.footprint(1).is_none_or(|found| found == b"a secret footprint"), "seed {seed}");
        drop((catalog, index));
        // The next job has a catalog again.
        let catalog = open(folder.path());
        let keeps =
            || catalog.store_objects(&[(chunk(1, 99).1, Bytes::from("new"))]) && catalog.has_object(&chunk(1, 99).1);
        assert!(keeps() || keeps(), "seed {seed}");
    }
    assert!(misses > 0);
}

#[test]
fn probe_recovers_after_a_fault_and_ignores_concurrent_writers() {
    let folder = tempfile::tempdir().unwrap();
    let obstacle = folder.path().join("catalog").join(FILE);
    std::fs::create_dir_all(&obstacle).unwrap();
    let catalog = open(folder.path());
    assert!(matches!(catalog.probe(), Some(CatalogFault::Unusable { .. })));
    std::fs::remove_dir(obstacle).unwrap();
    assert_eq!(catalog.probe(), None);
    assert!(catalog.first_fault().is_some());
    assert_eq!(open(folder.path()).write(|_| Ok(catalog.probe())), Some(None));
}
