//! Merging loses nothing and does not depend on who merges.

use std::collections::BTreeMap;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, Digest, HeadId, StripeId};
use proptest::prelude::{ProptestConfig, Strategy, any, prop, prop_assert, prop_assert_eq, proptest};

use super::{CommitHistory, Conflict, MergeResult, MergeSide, copy_name, merge, merge_with_history, original_of};
use crate::vault::NodeStore;
use crate::vault::commit::{Commit, CommitParent, RootPointer};
use crate::vault::entry::{ChunkRef, Content, Entry, EntryKind};
use crate::vault::keys::{VaultKeys, VaultSecret};
use crate::vault::memory::{MemoryStore, now};
use crate::vault::pointer::{PendingPointer, StripeRef};
use crate::vault::tree::{Root, Scan, TreeChange, apply};

/// A path's number, then its content and time; `None` removes it.
type Edits = BTreeMap<u8, Option<(u8, u8)>>;

struct World {
    keys: VaultKeys,
    store: MemoryStore,
}

impl World {
    fn new() -> Self {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        Self { store: MemoryStore::new(&keys), keys }
    }

    fn edit(&mut self, root: &Root, edits: &Edits) -> Root {
        let entry = |(content, time): (u8, u8)| Entry {
            mtime_ns: time.into(),
            ..Entry::inline(EntryKind::File, vec![content])
        };
        let change = |(number, edit): (&u8, &Option<(u8, u8)>)| (Bytes::from(vec![b'f', *number]), edit.map(entry));
        let changes: Vec<TreeChange> = edits.iter().map(change).collect();
        now(apply(&mut self.store, &self.keys, root, changes)).unwrap()
    }

    fn merge(&mut self, base: &Root, ours: &MergeSide, theirs: &MergeSide) -> (MergeSide, MergeResult) {
        let merged = now(merge(&self.store, &self.keys, base, ours, theirs)).unwrap();
        let files = now(apply(&mut self.store, &self.keys, &ours.files, merged.changes.clone())).unwrap();
        let side = MergeSide { files, device: "merger".into(), time_ms: ours.time_ms.max(theirs.time_ms) + 1 };
        (side, merged)
    }

    fn all(&self, root: &Root) -> BTreeMap<Bytes, Entry> {
        let mut scan = Scan::new(&self.keys, root, Bytes::new());
        std::iter::from_fn(|| now(scan.next(&self.store)).unwrap()).collect()
    }
}

fn side(files: Root, device: &str, time_ms: u64) -> MergeSide {
    MergeSide { files, device: device.into(), time_ms }
}

fn id(root: &Root) -> Option<ChunkId> {
    root.as_ref().map(|root| root.id)
}

fn edits() -> impl Strategy<Value = Edits> {
    let edit = prop::option::weighted(0.7, (0u8..4, 0u8..4));
    prop::collection::btree_map(0u8..24, edit, 0..24)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn merging_is_commutative_and_loses_nothing(
        start in edits(), left in edits(), right in edits(), times in any::<(bool, bool)>(), ancestor in any::<bool>(),
    ) {
        let mut world = World::new();
        let start = world.edit(&None, &start);
        let ours = side(world.edit(&start, &left), "left", times.0.into());
        let theirs = side(world.edit(&start, &right), "right", times.1.into());
        let base = if ancestor { start } else { None };
        let (merged, report) = world.merge(&base, &ours, &theirs);
        let (mirrored, mirror) = world.merge(&base, &theirs, &ours);
        prop_assert_eq!(id(&merged.files), id(&mirrored.files));
        prop_assert_eq!(&report.conflicts, &mirror.conflicts);

        let (old, result) = (world.all(&base), world.all(&merged.files));
        for side in [&ours, &theirs] {
            for (key, entry) in world.all(&side.files) {
                if old.get(&key) == Some(&entry) {
                    continue;
                }
                let copies = report.conflicts.iter().filter(|conflict| conflict.path == key).map(|conflict| &conflict.copy);
                let found = std::iter::once(&key).chain(copies).any(|at| {
                    result.get(at).is_some_and(|kept| kept.content_id(&world.keys) == entry.content_id(&world.keys))
                });
                prop_assert!(found, "{key:?} of {}", side.device);
            }
        }
        // A path that only one side removed is gone, and no path is invented.
        let (ours, theirs) = (world.all(&ours.files), world.all(&theirs.files));
        for (key, entry) in &old {
            let (our, their) = (ours.get(key), theirs.get(key));
            if (our.is_none() && their == Some(entry)) || (their.is_none() && our == Some(entry)) {
                prop_assert!(!result.contains_key(key));
            }
        }
        let copies = report.conflicts.iter().map(|conflict| &conflict.copy);
        let known: std::collections::BTreeSet<_> = ours.keys().chain(theirs.keys()).chain(copies).collect();
        prop_assert!(result.keys().all(|key| known.contains(key)));
    }

    #[test]
    fn merging_is_idempotent(start in edits(), left in edits(), right in edits()) {
        let mut world = World::new();
        let base = world.edit(&None, &start);
        let ours = side(world.edit(&base, &left), "left", 1);
        let theirs = side(world.edit(&base, &right), "right", 2);
        prop_assert_eq!(world.merge(&base, &ours, &ours.clone()).1, MergeResult::default());
        let (merged, _) = world.merge(&base, &ours, &theirs);
        // In a second merge with either side, that side is the ancestor.
        for side in [&ours, &theirs] {
            let (again, report) = world.merge(&side.files, &merged, side);
            prop_assert_eq!(id(&again.files), id(&merged.files));
            prop_assert_eq!(report, MergeResult::default());
        }
    }

    #[test]
    fn without_conflicts_the_order_does_not_matter(start in edits(), all in edits(), whose in any::<[u8; 24]>()) {
        let mut world = World::new();
        let base = world.edit(&None, &start);
        let mut part = |mask: u8| {
            // A path may be changed by several sides, in the same way.
            let mine = |number: &u8| whose[usize::from(*number)] & mask != 0;
            let edits: Edits = all.iter().filter(|(number, _)| mine(number)).map(|(&n, &edit)| (n, edit)).collect();
            side(world.edit(&base, &edits), "device", mask.into())
        };
        let (a, b, c) = (part(1), part(2), part(4));
        let (ab, _) = world.merge(&base, &a, &b);
        let (left, report) = world.merge(&base, &ab, &c);
        let (bc, _) = world.merge(&base, &b, &c);
        let (right, _) = world.merge(&base, &a, &bc);
        prop_assert_eq!(id(&left.files), id(&right.files));
        prop_assert!(report.conflicts.is_empty());
    }
}

/// Clashing names such as `a` and `a/`, and names that sort between them.
const NESTED: [&str; 8] = ["a", "a!", "a!/x", "a/", "a/b", "a/b/c", "a/b/d", "b"];

/// Whether a file has the name of a directory.
fn clashes(files: &BTreeMap<Bytes, Entry>) -> bool {
    let is_dir = |dir: &[u8]| files.keys().any(|key| key.starts_with(dir));
    files.keys().any(|key| !key.ends_with(b"/") && is_dir(&crate::vault::path::dir_of(key)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn a_file_and_a_directory_of_one_name_are_both_kept_under_names_of_their_own(
        start in any::<u8>(), left in any::<u8>(), right in any::<u8>(), contents in any::<(u8, u8)>(),
    ) {
        let mut world = World::new();
        // Omit names that clash with an earlier one.
        let mut state = |mask: u8, content: u8| {
            let mut files = BTreeMap::new();
            for (bit, name) in NESTED.iter().enumerate().filter(|(bit, _)| mask & (1 << bit) != 0) {
                let file = Entry { mtime_ns: 1, ..Entry::inline(EntryKind::File, vec![bit as u8, content % 2]) };
                let entry = if name.ends_with('/') { Entry::dir() } else { file };
                let key = Bytes::from(*name);
                files.insert(key.clone(), entry);
                if clashes(&files) {
                    files.remove(&key);
                }
            }
            let changes: Vec<TreeChange> = files.into_iter().map(|(key, entry)| (key, Some(entry))).collect();
            now(apply(&mut world.store, &world.keys, &None, changes)).unwrap()
        };
        let base = state(start, 0);
        let (ours, theirs) = (side(state(left, contents.0), "left", 1), side(state(right, contents.1), "right", 2));
        let (merged, report) = world.merge(&base, &ours, &theirs);
        let (mirrored, mirror) = world.merge(&base, &theirs, &ours);
        prop_assert_eq!(id(&merged.files), id(&mirrored.files));
        prop_assert_eq!(&report.conflicts, &mirror.conflicts);
        let (old, result) = (world.all(&base), world.all(&merged.files));
        prop_assert!(!clashes(&result), "{:?}", result.keys());
        for side in [&ours, &theirs] {
            let changed = world.all(&side.files).into_iter().filter(|(key, entry)| old.get(key) != Some(entry));
            for (key, entry) in changed {
                let kept = |at: &Bytes| result.get(at).map(Entry::identity) == Some(entry.identity());
                let copies = report.conflicts.iter().filter(|conflict| conflict.path == key);
                prop_assert!(kept(&key) || copies.map(|conflict| &conflict.copy).any(kept), "{key:?} of {}", side.device);
            }
        }
        let (again, report) = world.merge(&ours.files, &merged, &ours);
        prop_assert_eq!((id(&again.files), report), (id(&merged.files), MergeResult::default()));
    }
}

#[test]
fn conflict_copies_have_clear_names() {
    let side = side(None, "anna's/laptop", 1_700_000_000_000);
    let entry = Entry { mtime_ns: 1_795_253_000_000_000_000, ..Entry::inline(EntryKind::File, &b"x"[..]) };
    let name =
        |path: &str, number| String::from_utf8(copy_name(path.as_bytes(), &entry, &side, number).to_vec()).unwrap();
    assert_eq!(name("a/b.tar", 1), "a/b (conflict anna's-laptop 2026-11-21).tar");
    assert_eq!(name("b", 2), "b (conflict anna's-laptop 2026-11-21 2)");
    assert_eq!(name("a/.profile", 1), "a/.profile (conflict anna's-laptop 2026-11-21)");
    assert_eq!(name(&format!("a/{}.txt", "é".repeat(120)), 1).len(), 2 + 254);
    for (path, number) in [("a/b.tar", 1), ("b", 2), ("a (conflict x 2026-01-01)/.profile", 1)] {
        assert_eq!(
            (original_of(name(path, number).as_bytes()), original_of(path.as_bytes())),
            (Some(path.into()), None)
        );
    }
    assert_eq!(original_of(b"essay (conflict and peace).txt"), None);
    let deep = format!("{}/b", "d".repeat(4090));
    assert_eq!(name(&deep, 1), "b (conflict anna's-laptop 2026-11-21)");
}

#[test]
fn a_removed_directory_that_the_other_side_has_written_into_keeps_its_mode() {
    let mut world = World::new();
    let dir = Entry { mode: 0o700, ..Entry::dir() };
    let file = |text| Entry::inline(EntryKind::File, text);
    let mut tree = |entries: &[(&'static str, &Entry)]| {
        let changes = entries.iter().map(|(key, entry)| (Bytes::from(*key), Some((*entry).clone())));
        now(apply(&mut world.store, &world.keys, &None, changes)).unwrap()
    };
    let [base, written] =
        ["old", "new"].map(|text| tree(&[("a/", &dir), ("a/b/", &dir), ("a/b/f", &file(text)), ("a/c/", &dir)]));
    let removed = side(None, "left", 1);
    let written = side(written, "right", 2);
    for (ours, theirs) in [(&removed, &written), (&written, &removed)] {
        let merged = world.merge(&base, ours, theirs).0;
        let modes: Vec<_> = world.all(&merged.files).into_iter().map(|(key, entry)| (key, entry.mode)).collect();
        assert_eq!(modes, [("a/".into(), 0o700), ("a/b/".into(), 0o700), ("a/b/f".into(), 0)]);
    }
}

#[test]
fn a_conflict_copy_is_named_after_its_writer_and_not_after_the_last_commit() {
    let mut world = World::new();
    let base = world.edit(&None, &[(b'1', Some((0, 1)))].into());
    let [by_desk, by_laptop] = [1, 2].map(|version| world.edit(&base, &[(b'1', Some((version, version)))].into()));
    let by_nas = world.edit(&by_desk, &[(b'2', Some((0, 1)))].into());
    let mut tips: Vec<RootPointer> = Vec::new();
    for (files, host) in [(&base, "first"), (&by_desk, "desk"), (&by_nas, "nas")] {
        let parents = tips.iter().map(|commit| CommitParent { head: HeadId([0; 32]), commit: *commit }).collect();
        let files = files.clone();
        let vector = Default::default();
        let commit = Commit { files, snapshots: None, parents, vector, time_ms: 0, host: host.into() };
        let (id, pointer) = now(world.store.store(&commit)).unwrap();
        world.store.finish_stripe().unwrap();
        tips = vec![RootPointer { id, pointer: world.store.resolve(&pointer).unwrap() }];
    }
    let history = CommitHistory { tips, uncommitted_host: Some("laptop") };
    let copy = |uncommitted: Root| {
        let sides = [&side(uncommitted, "first", 0), &side(by_nas.clone(), "nas", 0)];
        let merged = now(merge_with_history(&world.store, &world.keys, (&base).into(), sides, Some(&history)));
        merged.unwrap().conflicts.remove(0).copy
    };
    assert_eq!(copy(by_laptop), "f1 (conflict desk 1970-01-01)");
}

/// The members of two groups, and two files that only readers write.
const MEMBERS: [&str; 7] = [".git/FETCH_HEAD", ".git/a", ".git/b", "x.db", "x.db-journal", "x.db-shm", "x.db-wal"];

/// A merge reads no contents.
const NOWHERE: PendingPointer =
    PendingPointer { stripe: StripeRef::Sealed(StripeId([0; 32])), offset: 0, len: 100, hash: Digest([0; 32]) };

/// What a state has at each of [`MEMBERS`]: nothing, or one of two contents.
type Members = [u8; MEMBERS.len()];

fn members() -> impl Strategy<Value = Members> {
    prop::array::uniform7(0u8..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn each_file_group_comes_from_one_side_and_no_changed_one_is_lost(
        start in members(), left in members(), right in members(),
    ) {
        let mut world = World::new();
        let mut state = |mut members: Members| {
            // SQLite leaves no journal without its database.
            if members[3] == 0 {
                members[4..].fill(0);
            }
            let present = MEMBERS.iter().zip(members).filter(|(_, content)| *content > 0);
            // Equal contents under two names would be a rename.
            let file = |key: &str, content| {
                let id = ChunkId(*blake3::keyed_hash(&[content; 32], key.as_bytes()).as_bytes());
                let chunk = ChunkRef { id, size: 512, pointer: NOWHERE };
                Some(Entry { size: 512, content: Content::Chunks(vec![chunk]), ..Entry::inline(EntryKind::File, "") })
            };
            let changes: Vec<TreeChange> = present.map(|(key, content)| (Bytes::from(*key), file(key, content))).collect();
            now(apply(&mut world.store, &world.keys, &None, changes)).unwrap()
        };
        let base = state(start);
        let ours = side(state(left), "left", 1);
        let theirs = side(state(right), "right", 2);
        let (merged, report) = world.merge(&base, &ours, &theirs);
        prop_assert_eq!(id(&merged.files), id(&world.merge(&base, &theirs, &ours).0.files));

        for (name, suffixes) in [(".git/", &["a", "b"][..]), ("x.db", &["", "-journal", "-wal"])] {
            let group = |root: &Root, name: &[u8]| {
                let mut files = world.all(root);
                Vec::from_iter(suffixes.iter().map(|suffix| files.remove(&[name, suffix.as_bytes()].concat()[..])))
            };
            let copies = report.conflicts.iter().filter(|conflict| conflict.path == name).map(|it| &it.copy[..]);
            let kept = Vec::from_iter(copies.chain([name.as_bytes()]).map(|name| group(&merged.files, name)));
            let sides = [&ours, &theirs].map(|side| group(&side.files, name.as_bytes()));
            prop_assert!(kept.iter().all(|state| sides.contains(state)), "{name} is mixed");
            // A side is also kept if the other has made all of its changes too.
            let old = group(&base, name.as_bytes());
            for state in sides.iter().filter(|state| state.iter().any(Option::is_some)) {
                let has_its_changes = |kept: &Vec<_>| (0..old.len()).all(|at| [&old[at], &kept[at]].contains(&&state[at]));
                prop_assert!(kept.iter().any(has_its_changes), "{name} is lost");
            }
        }
    }
}

#[test]
fn an_edit_of_a_file_that_the_other_side_has_renamed_is_reported() {
    let mut world = World::new();
    let mut tree = |key: &'static str, text: &'static str| {
        let file = (Bytes::from(key), Some(Entry::inline(EntryKind::File, text)));
        now(apply(&mut world.store, &world.keys, &None, [file])).unwrap()
    };
    let base = tree("drafts/book", "one");
    let edited = side(tree("drafts/book", "two"), "left", 1);
    let renamed = side(tree("final/novel", "one"), "right", 2);
    for (ours, theirs) in [(&edited, &renamed), (&renamed, &edited)] {
        let (merged, report) = world.merge(&base, ours, theirs);
        assert!(world.all(&merged.files).keys().eq(["drafts/book", "final/novel"]));
        assert_eq!(report.conflicts, [Conflict { path: "final/novel".into(), copy: "drafts/book".into() }]);
    }
}
