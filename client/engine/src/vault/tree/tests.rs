//! The tree against a BTreeMap, its independence of history, and the cost of a change.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use potluck_proto::id::ChunkId;
use proptest::prelude::{ProptestConfig, Strategy, any, prop, prop_assert, prop_assert_eq, proptest};

use super::{
    Diff, EntryDetail, ListedChild, Listing, NodeCache, PinnedNodes, Root, Scan, TreeChange, apply, get, lookup,
};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::keys::{VaultKeys, VaultSecret};
use crate::vault::memory::{MemoryStore, now};
use crate::vault::pointer::PendingPointer;
use crate::vault::{NodeStore, StoredObject, VaultError};

type Model = BTreeMap<Bytes, Entry>;

fn keys() -> VaultKeys {
    VaultSecret::from_bytes([3; 32]).keys()
}

fn key(number: u32) -> Bytes {
    format!("dir{}/sub{}/file{number}", number % 7, number % 3).into()
}

fn entry(number: u32) -> Entry {
    Entry { mtime_ns: number.into(), ..Entry::inline(EntryKind::File, number.to_le_bytes().to_vec()) }
}

fn insertions(model: &Model) -> Vec<TreeChange> {
    model.iter().map(|(key, entry)| (key.clone(), Some(entry.clone()))).collect()
}

fn many(count: u32) -> Model {
    (0..count).map(|number| (key(number), entry(number))).collect()
}

fn scan_all(store: &MemoryStore, keys: &VaultKeys, root: &Root, prefix: &[u8]) -> Vec<(Bytes, Entry)> {
    let mut scan = Scan::new(keys, root, Bytes::copy_from_slice(prefix));
    std::iter::from_fn(|| now(scan.next(store)).unwrap()).collect()
}

#[test]
fn the_size_below_a_prefix_is_that_of_its_entries() {
    let keys = keys();
    let model = many(5000);
    let mut store = MemoryStore::new(&keys);
    let root = now(apply(&mut store, &keys, &None, insertions(&model))).unwrap();
    for prefix in ["", "a", "dir0/", "dir3/", "dir3/sub1/", "dir3/sub1/file1", "dir6/", "dir6/sub2/", "dir7/", "z"] {
        let bytes =
            model.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes())).map(|(_, entry)| entry.size).sum();
        assert_eq!(now(super::size_below(&store, &keys, &root, prefix.as_bytes())).ok(), Some(bytes), "{prefix}");
    }
}

#[test]
fn a_comparison_notices_equal_ids_that_point_elsewhere() {
    let keys = keys();
    let mut store = MemoryStore::new(&keys);
    let root = now(apply(&mut store, &keys, &None, insertions(&many(3)))).unwrap();
    let mut forged = root.clone();
    forged.as_mut().unwrap().pointer.offset += 1;
    for (other, has_moved) in [(&root, false), (&forged, true)] {
        let mut diff = Diff::new(&keys, &root, other);
        assert_eq!((now(diff.next(&store)).unwrap(), diff.saw_relocated_data()), (None, has_moved));
    }
}

/// A store that has lost some objects.
struct Lossy<'a> {
    store: &'a MemoryStore,
    lost: &'a HashSet<PendingPointer>,
}

impl NodeStore for Lossy<'_> {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        match self.lost.contains(pointer) {
            true => Err(VaultError::Store("lost".into())),
            false => self.store.load(pointer).await,
        }
    }

    async fn store(&mut self, _: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        Err(VaultError::Store("only for reading".into()))
    }
}

/// Dropping any lost nodes gives the same tree as never inserting their entries.
#[test]
fn a_tree_without_lost_nodes_is_as_if_they_had_never_been() {
    let keys = keys();
    let mut store = MemoryStore::new(&keys);
    let model = many(1500);
    let root = now(apply(&mut store, &keys, &None, insertions(&model))).unwrap();
    let mut walk = super::Walk::new(&keys, &root);
    let mut nodes = Vec::new();
    while let Some(part) = now(walk.next(&store)).unwrap() {
        if let super::TreeItem::Subtree(_, node) = part {
            nodes.push(node.pointer);
        }
    }
    assert!(nodes.len() > 40);
    for turn in 0..60 {
        // Lose a single node, or every n-th. The first is the root.
        let is_lost = |at: usize| if turn < 40 { at == turn } else { at % (turn - 36) == 3 };
        let lost: HashSet<_> =
            nodes.iter().enumerate().filter(|(at, _)| is_lost(*at)).map(|(_, pointer)| *pointer).collect();
        let missing = now(super::LostEntries::of(&store, &keys, &root, &lost, &mut HashSet::new())).unwrap();
        let mut scan = Scan::new(&keys, &root, Bytes::new());
        let mut left = Model::new();
        let lossy = Lossy { store: &store, lost: &lost };
        loop {
            match now(scan.next(&lossy)) {
                Ok(Some((key, entry))) => _ = left.insert(key, entry),
                Ok(None) => break,
                Err(_) => assert!(scan.skip().is_some()),
            }
        }
        assert_eq!(missing.entries as usize, model.len() - left.len(), "{turn}");
        let rest = now(super::without_lost(&mut store, &keys, &root, &missing)).unwrap();
        let fresh = now(apply(&mut store, &keys, &None, insertions(&left))).unwrap();
        assert_eq!(rest.map(|root| root.id), fresh.map(|root| root.id), "{turn}");
    }
}

#[test]
fn a_sieve_finds_what_a_scan_does_and_skips_what_trees_share() {
    let keys = keys();
    let fits = |key: &[u8]| key.ends_with(b"7");
    let mut store = MemoryStore::new(&keys);
    let older = now(apply(&mut store, &keys, &None, insertions(&many(9000)))).unwrap();
    let newer = now(apply(&mut store, &keys, &older, [(key(17), None)])).unwrap();
    for (prefix, reads_leaves) in [("", true), ("", false), ("dir3/", true), ("dir3/sub2/file1", true), ("e", true)] {
        let mut sieve = super::TreeSearch::new(prefix.into());
        let [first, second] = [(&newer, reads_leaves), (&older, true)].map(|(root, reads_leaves)| {
            sieve.begin(root, reads_leaves);
            Vec::from_iter(std::iter::from_fn(|| now(sieve.next(&store, &keys, &fits))).flatten().map(Result::unwrap))
        });
        let mut expected = scan_all(&store, &keys, &newer, prefix.as_bytes());
        expected.retain(|(key, _)| reads_leaves && fits(key));
        assert_eq!(first, expected, "{prefix}");
        assert!(second.contains(&(key(17), entry(17))) != (prefix == "e") && second.len() < 50, "{prefix}");
    }
}

/// Searches as a mount does: it loads what the search lacks, and tries again.
fn seek(
    store: &MemoryStore,
    loaded: &mut PinnedNodes,
    cache: &NodeCache,
    root: &Root,
    from: &[u8],
) -> Option<(Bytes, EntryKind)> {
    loop {
        match loaded.seek(cache, root, from, EntryDetail::Kind) {
            Ok(found) => return found.map(|(key, entry)| (key, entry.kind)),
            Err(node) => now(loaded.load(store, &keys(), &node)).unwrap(),
        }
    }
}

#[test]
fn names_are_found_again_without_their_leaves_and_only_in_their_own_tree() {
    let keys = keys();
    let cache = NodeCache::default();
    let mut store = MemoryStore::new(&keys);
    let older = many(1500);
    let mut newer = older.clone();
    (0..1500).step_by(200).for_each(|number| _ = newer.remove(&key(number)));
    newer.extend([7, 700, 1700].map(|number| (key(number), Entry::symlink("target"))));
    let trees = [older, newer].map(|model| (now(apply(&mut store, &keys, &None, insertions(&model))).unwrap(), model));
    let places = trees[0].1.keys().flat_map(|key| [key.clone(), [key, &b"\0"[..]].concat().into()]);
    let places: Vec<Bytes> = [Bytes::new()].into_iter().chain(places).collect();
    let [first, second] = [(); 2].map(|()| {
        let mut loaded = PinnedNodes::default();
        store.take_counts();
        for (from, (root, model)) in places.iter().flat_map(|from| trees.iter().map(move |tree| (from, tree))) {
            let expected = model.range(from.clone()..).next().map(|(key, entry)| (key.clone(), entry.kind));
            assert_eq!(seek(&store, &mut loaded, &cache, root, from), expected);
            assert_eq!(seek(&store, &mut loaded, &cache, root, from), expected, "from the latest leaf");
        }
        store.take_counts().1
    });
    assert!(second * 8 < first, "{first} nodes were loaded, and then {second}");
}

fn model_and_steps() -> impl Strategy<Value = Vec<BTreeMap<u32, Option<u32>>>> {
    let change = prop::option::weighted(0.6, any::<u32>());
    prop::collection::vec(prop::collection::btree_map(0u32..1500, change, 0..400), 1..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_tree_is_a_map_whatever_its_history(steps in model_and_steps(), finish in any::<bool>()) {
        let keys = keys();
        let mut store = MemoryStore::new(&keys);
        let (mut root, mut model): (Root, Model) = (None, Model::new());
        for step in &steps {
            let mut changes: Vec<TreeChange> = step.iter().map(|(&n, value)| (key(n), value.map(entry))).collect();
            changes.sort_by(|a, b| a.0.cmp(&b.0));
            for (key, change) in &changes {
                match change {
                    Some(entry) => model.insert(key.clone(), entry.clone()),
                    None => model.remove(key),
                };
            }
            let before = root.clone();
            root = now(apply(&mut store, &keys, &root, changes)).unwrap();
            if finish {
                store.finish_stripe().unwrap();
            }
            // The difference is exactly what changed.
            let mut diff = Diff::new(&keys, &before, &root);
            while let Some(difference) = now(diff.next(&store)).unwrap() {
                prop_assert_eq!(difference.right.as_ref(), model.get(&difference.key));
                prop_assert!(difference.left != difference.right);
            }
        }
        let expected: Vec<_> = model.clone().into_iter().collect();
        prop_assert_eq!(scan_all(&store, &keys, &root, b""), expected);
        for number in (0..1500).step_by(37) {
            prop_assert_eq!(now(get(&store, &keys, &root, &key(number))).unwrap(), model.get(&key(number)).cloned());
        }
        let totals = root.as_ref().map_or((0, 0), |root| (root.count, root.size));
        prop_assert_eq!(totals, (model.len() as u64, 4 * model.len() as u64));

        let fresh = now(apply(&mut store, &keys, &None, insertions(&model))).unwrap();
        prop_assert_eq!(fresh.as_ref().map(|root| (root.id, root.height)), root.as_ref().map(|root| (root.id, root.height)));
        prop_assert_eq!(now(Diff::new(&keys, &fresh, &root).next(&store)).unwrap(), None);
    }

    #[test]
    fn a_difference_gives_one_tree_from_the_other(left in 0u32..600, picks in prop::collection::btree_map(0u32..700, any::<bool>(), 0..60)) {
        let keys = keys();
        let mut store = MemoryStore::new(&keys);
        let left = now(apply(&mut store, &keys, &None, insertions(&many(left)))).unwrap();
        let mut changes: Vec<TreeChange> = picks.iter().map(|(&n, &set)| (key(n), set.then(|| entry(n + 9)))).collect();
        changes.sort_by(|a, b| a.0.cmp(&b.0));
        let right = now(apply(&mut store, &keys, &left, changes)).unwrap();
        let (mut diff, mut changes) = (Diff::new(&keys, &right, &left), Vec::new());
        while let Some(difference) = now(diff.next(&store)).unwrap() {
            changes.push((difference.key, difference.right));
        }
        let back = now(apply(&mut store, &keys, &right, changes)).unwrap();
        prop_assert_eq!(back.map(|root| root.id), left.map(|root| root.id));
    }
}

#[test]
fn a_change_costs_one_path_of_nodes() {
    let keys = keys();
    let mut store = MemoryStore::new(&keys);
    let root = now(apply(&mut store, &keys, &None, insertions(&many(50_000)))).unwrap();
    let height = usize::from(root.as_ref().unwrap().height);
    let (written, _) = store.take_counts();
    assert!((1000..2500).contains(&written), "{written} nodes for 50,000 entries");
    for number in 0..200 {
        let change = (key(number * 251), Some(entry(7_000_000)));
        let changed = now(apply(&mut store, &keys, &root, [change])).unwrap();
        let (written, loaded) = store.take_counts();
        assert_eq!((written, loaded), (height + 1, height + 1));
        let mut diff = Diff::new(&keys, &root, &changed);
        assert!(now(diff.next(&store)).unwrap().is_some());
        assert!(now(diff.next(&store)).unwrap().is_none());
        assert_eq!(store.take_counts().1, 2 * (height + 1));
        // Removing may join a node with its neighbour, at each height.
        now(apply(&mut store, &keys, &root, [(key(number * 251), None)])).unwrap();
        let (written, loaded) = store.take_counts();
        assert!(written <= 2 * (height + 1) && loaded <= 3 * (height + 1), "{written} {loaded}");
    }
    let same = now(apply(&mut store, &keys, &root, [(key(5), Some(entry(5))), (Bytes::from("no"), None)])).unwrap();
    assert_eq!((same, store.take_counts().0), (root, 0));
}

#[test]
fn locations_alone_can_be_rewritten() {
    let keys = keys();
    let mut store = MemoryStore::new(&keys);
    let (_, pointer) = store.put(&[1; 4000]).unwrap();
    let file = |offset| {
        let chunk = crate::vault::entry::ChunkRef {
            id: ChunkId([5; 32]),
            size: 4000,
            pointer: PendingPointer { offset, ..pointer },
        };
        Entry { size: 4000, content: crate::vault::entry::Content::Chunks(vec![chunk]), ..entry(0) }
    };
    let at = |offset| [(Bytes::from("a"), Some(file(offset)))];
    let first = now(apply(&mut store, &keys, &None, at(0))).unwrap();
    let moved = now(apply(&mut store, &keys, &first, at(9))).unwrap();
    assert_eq!(first.as_ref().map(|root| root.id), moved.as_ref().map(|root| root.id));
    let read = now(get(&store, &keys, &moved, b"a")).unwrap().unwrap();
    assert_eq!(read, file(9));
    assert_eq!(now(Diff::new(&keys, &first, &moved).next(&store)).unwrap(), None);
}

#[test]
fn listings_jump_over_subdirectories() {
    let keys = keys();
    let mut store = MemoryStore::new(&keys);
    let mut model = Model::new();
    for name in ["a", "a-b", "a/", "a/x", "b/y/z", "c/", "z"] {
        model.insert(name.into(), Entry::dir());
    }
    for number in 0..5000 {
        model.insert(format!("big/{number:05}").into(), entry(number));
    }
    let root = now(apply(&mut store, &keys, &None, insertions(&model))).unwrap();
    store.take_counts();
    let mut listing = Listing::new(&keys, &root, Bytes::new());
    let mut listed = Vec::new();
    while let Some(ListedChild { key, entry }) = now(listing.next(&store)).unwrap() {
        listed.push((String::from_utf8(key.to_vec()).unwrap(), entry.is_some()));
    }
    let top = [("a", true), ("a-b", true), ("a/", true), ("b/", false), ("big/", false), ("c/", true), ("z", true)];
    assert_eq!(listed, top.map(|(key, has_entry)| (key.to_string(), has_entry)));
    assert!(store.take_counts().1 < 12, "the big directory's nodes are jumped over");

    let mut listing = Listing::new(&keys, &root, "a/".into());
    assert_eq!(now(listing.next(&store)).unwrap().unwrap().key, "a/x");
    assert_eq!(now(listing.next(&store)).unwrap(), None);
    let found = |path| now(lookup(&store, &keys, &root, path)).unwrap().map(|(key, entry)| (key, entry.is_some()));
    assert_eq!(found("/a"), Some(("a".into(), true)));
    assert_eq!(found("a/"), Some(("a/".into(), true)));
    assert_eq!(found("b/y"), Some(("b/y/".into(), false)));
    assert_eq!(found("nothing"), None);
    assert_eq!(found(""), Some(("".into(), false)));
}

#[test]
fn bad_changes_leave_an_error() {
    let keys = keys();
    let mut store = MemoryStore::new(&keys);
    let mut fails = |changes: Vec<TreeChange>| now(apply(&mut store, &keys, &None, changes)).unwrap_err();
    let a = (Bytes::from("a"), Some(entry(1)));
    let b = (Bytes::from("b"), Some(entry(1)));
    assert!(matches!(fails(vec![b.clone(), a.clone()]), VaultError::Unsorted(_)));
    assert!(matches!(fails(vec![a.clone(), a]), VaultError::Unsorted(_)));
    assert!(matches!(fails(vec![(Bytes::new(), None)]), VaultError::Path(_)));
    let wrong = Entry { size: 99, ..entry(1) };
    assert!(matches!(fails(vec![(Bytes::from("b"), Some(wrong))]), VaultError::Entry { .. }));
}

/// Golden: FORMAT.md, "Tree node". Another id here would make every stored tree unreadable.
#[test]
fn a_leaf_is_as_documented() {
    use crate::vault::StoredObject;
    let items = super::NodeItems::Entries(vec![("ab".into(), Entry::dir()), ("ac".into(), Entry::dir())]);
    let node = super::node::TreeNode { height: 0, items };
    let golden = [1, 0, 0, 2, 0, 2, b'a', b'b', 3, 1, 1, 2, 1, 1, b'c', 3, 1, 1, 2];
    assert_eq!(node.encode(&crate::vault::pointer::PlaceholderTarget).unwrap(), golden);
    assert_eq!(node.id(&keys()).to_string(), "7a334335935025b3ea5419092f772e77dee6456d87a25687249b45aea6c6d603");
    let level = super::node::level;
    assert_eq!((0..100).filter(|&n| level(&keys(), &key(n)) > 0).collect::<Vec<_>>(), [22, 30]);
}

/// Golden: FORMAT.md, "Tree node".
#[test]
fn an_inner_node_is_as_documented() {
    use potluck_proto::id::{ChunkId, Digest, StripeId};

    use crate::vault::StoredObject;
    use crate::vault::pointer::{PendingPointer, PlaceholderTarget, StripeRef};
    let stripe = StripeRef::Sealed(StripeId([7; 32]));
    let pointer = PendingPointer { stripe, offset: 1, len: 2, hash: Digest([8; 32]) };
    let child = super::Subtree { id: ChunkId([6; 32]), height: 0, pointer, count: 3, size: 300 };
    let node = super::node::TreeNode { height: 1, items: super::NodeItems::Children(vec![("z".into(), child)]) };
    let head = [1, 0, 1, 1, 0, 1, b'z', 0];
    let golden = [&head[..], &[6; 32], &[3, 0xac, 2], &[1], &[7; 32], &[1, 0, 0, 0, 2, 0, 0, 0], &[8; 32]].concat();
    let bytes = node.encode(&PlaceholderTarget).unwrap();
    assert_eq!(bytes, golden);
    assert_eq!(super::node::TreeNode::decode(&bytes, stripe), Ok(node));
}

proptest! {
    #[test]
    fn any_bytes_are_read_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        let stripe = crate::vault::pointer::StripeRef::Open(0);
        let _ = super::node::TreeNode::decode(&bytes, stripe);
        // Past the version too.
        let _ = super::node::TreeNode::decode(&[&[1, 0][..], &bytes].concat(), stripe);
    }
}

#[test]
fn the_futures_can_move_between_threads() {
    fn check<T: Send>(_: &T) {}
    let keys = keys();
    let mut store = MemoryStore::new(&keys);
    check(&get(&store, &keys, &None, b"a"));
    check(&Diff::new(&keys, &None, &None).next(&store));
    check(&Listing::new(&keys, &None, Bytes::new()).next(&store));
    check(&apply(&mut store, &keys, &None, Vec::new()));
}
