//! Balance, movement, zones and order of the walk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::{Strategy, any, prop_assert, prop_assert_eq, proptest};

use super::{NODE_BITS, POINTS_MAX, POINTS_MIN, Ring, RingEntry, point_count_for, positions};
use crate::id::{NodeId, StripeId, VaultId};
use crate::placement::assignment::assign;
use crate::stripe::{Scheme, SchemeError};

const GIB: u64 = 1 << 30;

fn node(number: u64) -> NodeId {
    NodeId(*blake3::hash(&number.to_le_bytes()).as_bytes())
}

fn key(number: u64) -> [u8; 32] {
    *blake3::keyed_hash(&[1; 32], &number.to_le_bytes()).as_bytes()
}

fn entry(number: u64, zone: &str, capacity: u64) -> RingEntry {
    RingEntry { node: node(number), zone: zone.into(), capacity }
}

fn equal(count: u64) -> Vec<RingEntry> {
    (0..count).map(|number| entry(number, "", 100 * GIB)).collect()
}

/// The walk as FORMAT.md defines it, in the plainest way.
fn reference_walk(entries: &[RingEntry], key: &[u8; 32], zone_cap: usize, zone_limit: usize) -> Vec<NodeId> {
    let mut points: Vec<(u64, NodeId)> = entries
        .iter()
        .flat_map(|entry| {
            positions(&entry.node, point_count_for(entry.capacity)).map(|position| (position, entry.node))
        })
        .collect();
    points.sort();
    let mut first = [0; 8];
    first.copy_from_slice(&key[..8]);
    let from = u64::from_le_bytes(first) >> NODE_BITS;
    let split = points.partition_point(|(position, _)| *position < from);
    points.rotate_left(split);
    let zone_of = |node: &NodeId| {
        let zone = entries.iter().find(|entry| entry.node == *node).map(|entry| entry.zone.clone());
        zone.filter(|zone| !zone.is_empty()).unwrap_or_else(|| node.to_string())
    };

    let mut left: Vec<NodeId> = Vec::new();
    for (_, node) in points {
        if !left.contains(&node) {
            left.push(node);
        }
    }
    let mut order = Vec::new();
    let mut taken: BTreeMap<String, usize> = BTreeMap::new();
    for limit in [zone_cap, zone_limit, usize::MAX] {
        left.retain(|node| {
            let count = taken.entry(zone_of(node)).or_default();
            let skip = *count >= limit;
            if !skip {
                *count += 1;
                order.push(*node);
            }
            skip
        });
    }
    order
}

fn entries() -> impl Strategy<Value = Vec<RingEntry>> {
    vec((0usize..5, 0..200 * GIB), 1..30).prop_map(|nodes| {
        let zones = ["", "attic", "cellar", "garage", "shed"];
        (0..).zip(nodes).map(|(number, (zone, capacity))| entry(number, zones[zone], capacity)).collect()
    })
}

proptest! {
    #[test]
    fn the_walk_is_as_defined_and_meets_each_node_once(
        entries in entries(), key in any::<[u8; 32]>(), zone_cap in 1usize..4, more in 0usize..4,
    ) {
        let ring = Ring::new(entries.clone());
        let walk = ring.preference_list(&key, zone_cap, zone_cap + more);
        let order: Vec<NodeId> = walk.iter().collect();
        prop_assert_eq!(&order, &reference_walk(&entries, &key, zone_cap, zone_cap + more));
        let different: BTreeSet<NodeId> = order.iter().copied().collect();
        prop_assert_eq!(different.len(), entries.len());
        prop_assert_eq!(order.len(), entries.len());
        prop_assert_eq!(walk.take(3), &order[..order.len().min(3)]);
    }

    #[test]
    fn among_some_it_is_the_walk_of_a_ring_of_them_alone(
        entries in entries(), key in any::<[u8; 32]>(), away in any::<u32>(), zone_cap in 1usize..4, more in 0usize..4,
    ) {
        let is_there = |number: usize| away >> number & 1 == 0;
        let some = entries.iter().enumerate().filter(|(number, _)| is_there(*number)).map(|(_, entry)| entry.clone());
        let (ring, some) = (Ring::new(entries.clone()), Ring::new(some));
        let expected: Vec<NodeId> = some.preference_list(&key, zone_cap, zone_cap + more).iter().collect();
        // Noting the nodes one by one gives the same result.
        let (at_once, mut noted) = (ring.present(|node| some.contains(node)), ring.present(|_| true));
        ring.nodes().iter().for_each(|node| ring.set_present(&mut noted, node, some.contains(node)));
        for present in [at_once, noted] {
            let found = ring.preference_list(&key, zone_cap, zone_cap + more).among(&present).iter();
            prop_assert_eq!(found.collect::<Vec<_>>(), expected.clone());
        }
    }

    #[test]
    fn without_zones_a_removal_changes_no_other_order(
        count in 2u64..40, removed in any::<u64>(), key in any::<[u8; 32]>(),
    ) {
        let removed = removed % count;
        let mut entries = equal(count);
        let mut before = Ring::new(entries.clone()).preference_list(&key, 1, 2).take(100);
        entries.remove(removed as usize);
        before.retain(|other| *other != node(removed));
        prop_assert_eq!(Ring::new(entries).preference_list(&key, 1, 2).take(100), before);
    }

    #[test]
    fn a_join_changes_at_most_one_home_also_with_zones(entries in entries(), key in any::<[u8; 32]>(), n in 1usize..12) {
        let mut fewer = entries.clone();
        let Some(newcomer) = fewer.pop() else { return Ok(()) };
        let before: BTreeSet<NodeId> = Ring::new(fewer).preference_list(&key, 2, 3).take(n).into_iter().collect();
        let after: BTreeSet<NodeId> = Ring::new(entries).preference_list(&key, 2, 3).take(n).into_iter().collect();
        let came: Vec<NodeId> = after.difference(&before).copied().collect();
        prop_assert!(came.is_empty() || came == [newcomer.node], "{:?}", came);
    }

    /// So changing a node's weight moves only the shards that this node gains or loses.
    #[test]
    fn more_room_on_a_node_brings_no_home_to_another(entries in entries(), key in any::<[u8; 32]>(), n in 1usize..12, times in 2u64..20) {
        let mut more = entries.clone();
        let Some(grown) = more.last_mut() else { return Ok(()) };
        grown.capacity = grown.capacity.max(16 * GIB) * times;
        let grown = grown.node;
        let homes = |entries| Ring::new(entries).preference_list(&key, 2, 3).take(n).into_iter().collect::<BTreeSet<NodeId>>();
        let (before, after) = (homes(entries), homes(more));
        let came: Vec<NodeId> = after.difference(&before).copied().collect();
        prop_assert!(came.is_empty() || came == [grown], "{:?}", came);
    }

    #[test]
    fn crowding_is_told_exactly(entries in entries(), key in any::<[u8; 32]>(), n in 0usize..35) {
        let ring = Ring::new(entries.clone());
        let walk = ring.preference_list(&key, 2, 4);
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for home in walk.take(n) {
            let zone = entries.iter().find(|entry| entry.node == home).map_or("", |entry| &entry.zone);
            *counts.entry(zone).or_default() += 1;
        }
        counts.remove("");
        prop_assert_eq!(walk.zones_crowded(n), counts.values().any(|&count| count > 2));
    }
}

#[test]
fn few_zones_are_filled_to_the_cap_then_to_m_then_further() -> Result<(), SchemeError> {
    let scheme = Scheme::new(5, 3)?;
    let zone_of: BTreeMap<NodeId, u64> = (0..60).map(|number| (node(number), number % 3)).collect();
    let ring = Ring::new((0..60).map(|number| entry(number, ["a", "b", "c"][(number % 3) as usize], 50 * GIB)));
    for stripe in 0..200 {
        let walk = ring.stripe_preference_list(&StripeId(key(stripe)), scheme);
        let most = |count: usize| {
            let mut counts = [0usize; 3];
            walk.iter().take(count).for_each(|home| counts[zone_of[&home] as usize] += 1);
            counts.into_iter().max().unwrap_or(0)
        };
        assert_eq!((most(6), most(9), most(10), most(60)), (2, 3, 4, 20));
        assert!(!walk.zones_crowded(6));
        assert!(walk.zones_crowded(7));
    }
    Ok(())
}

#[test]
fn equal_nodes_are_equally_full_and_a_join_moves_little() -> Result<(), SchemeError> {
    const STRIPES: u64 = 20_000;
    let scheme = Scheme::new(10, 4)?;
    let before = Ring::new(equal(100));
    let after = Ring::new(equal(101));
    let newcomer = node(100);
    let mut load: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut least = 0u64;
    let mut moved = 0u64;
    for stripe in (0..STRIPES).map(|number| StripeId(key(number))) {
        let homes = before.stripe_preference_list(&stripe, scheme).take(scheme.n());
        homes.iter().for_each(|home| *load.entry(*home).or_default() += 1);
        let held = assign(&homes, scheme.n(), |_| None);
        let holdings: BTreeMap<NodeId, _> =
            held.by_home().iter().map(|(home, index)| (*home, BTreeSet::from([*index]))).collect();
        let homes = after.stripe_preference_list(&stripe, scheme).take(scheme.n());
        least += u64::from(homes.contains(&newcomer));
        moved += assign(&homes, scheme.n(), |home| holdings.get(home)).missing_shards(&holdings).count() as u64;
    }
    let mean = (STRIPES * scheme.n() as u64) as f64 / 100.0;
    let fullest = load.values().max().map_or(0.0, |&fullest| fullest as f64 / mean);
    assert!(fullest <= 1.15, "fullest / mean = {fullest}");
    assert_eq!(load.len(), 100);
    assert_eq!(moved, least, "nothing moves but what the newcomer gets");
    let fair = (STRIPES * scheme.n() as u64) as f64 / 101.0;
    assert!((moved as f64) <= 1.10 * fair, "moved {moved}, the newcomer's fair part is {fair}");
    Ok(())
}

#[test]
fn load_follows_weight() {
    const STRIPES: u64 = 40_000;
    // 20 nodes of 800 GiB and 60 of 100 GiB. With one shard per stripe, load is proportional to weight.
    let ring = Ring::new((0..80).map(|number| entry(number, "", if number < 20 { 800 } else { 100 } * GIB)));
    let heavy: BTreeSet<NodeId> = (0..20).map(node).collect();
    let on_heavy = (0..STRIPES)
        .filter(|&number| ring.preference_list(&key(number), 1, 0).iter().take(1).all(|home| heavy.contains(&home)));
    let part = on_heavy.count() as f64 / STRIPES as f64;
    let expected: f64 = heavy.iter().map(|node| ring.share(node)).sum();
    assert!((expected - 160.0 / 220.0).abs() < 1e-12);
    assert!((part / expected - 1.0).abs() < 0.03, "{part}, expected {expected}");
}

#[test]
fn points_are_absolute_and_bounded() {
    assert_eq!(point_count_for(0), POINTS_MIN);
    assert_eq!(point_count_for(16 * GIB), 64);
    assert_eq!(point_count_for(100 * GIB), 400);
    assert_eq!(point_count_for(u64::MAX), POINTS_MAX);
    let ring = Ring::new(equal(3));
    assert!(ring.points.is_sorted());
    assert_eq!(ring.points.len(), 1200);
}

#[test]
fn where_one_zone_would_take_too_much_with_it_there_are_too_few() {
    let scheme: Scheme = "4+4".parse().unwrap();
    let few = |nodes: u64, zones: u64| {
        let entries = (0..nodes).map(|number| entry(number, &(number % zones).to_string(), 100 * GIB));
        Ring::new(entries).has_few_zones(scheme)
    };
    assert!(few(12, 1) && few(12, 2) && !few(12, 6) && !few(12, 12));
    assert!(!few(7, 1), "whatever the zones, nodes are too few for the scheme");
}

#[test]
fn empty_and_repeated_entries() {
    let empty = Ring::new([]);
    assert!(empty.is_empty());
    assert_eq!(empty.preference_list(&key(1), 1, 1).take(5), []);
    assert!(!empty.preference_list(&key(1), 1, 1).zones_crowded(5));
    assert_eq!(empty.head_replicas(&VaultId([1; 32])), []);
    assert_eq!(empty.share(&node(1)), 0.0);

    let ring = Ring::new([entry(1, "a", 0), entry(2, "a", 0), entry(1, "b", GIB)]);
    assert_eq!((ring.len(), ring.contains(&node(2)), ring.contains(&node(3))), (2, true, false));
    assert!(!ring.preference_list(&key(1), 1, 1).zones_crowded(2), "the later entry of node 1 puts it elsewhere");
}

#[test]
fn head_replicas_leave_a_quorum_when_a_zone_goes() {
    let ring = Ring::new((0..40).map(|number| entry(number, &format!("zone {}", number % 8), 100 * GIB)));
    for vault in (0..50).map(|number| VaultId(key(number))) {
        let replicas = ring.head_replicas(&vault);
        assert_eq!(replicas.len(), 15);
        assert!(!ring.head_preference_list(&vault, 15).zones_crowded(15));
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn a_ring_that_follows_another_is_as_if_made_anew(
        [before, after] in [0, 1].map(|_| vec((0..20u64, 0..4u64, 0..3usize), 0..20)),
    ) {
        let entries = |of: &[(u64, u64, usize)]| -> Vec<RingEntry> {
            of.iter().map(|(number, size, zone)| entry(*number, ["", "a", "b"][*zone], size * 300 * GIB)).collect()
        };
        let old = Arc::new(Ring::new(entries(&before)));
        let (new, fresh) = (Ring::rebuild_if_changed(&old, entries(&after)), Ring::new(entries(&after)));
        prop_assert_eq!(&new.points, &fresh.points);
        prop_assert_eq!((&new.nodes, &new.zones, &new.point_counts), (&fresh.nodes, &fresh.zones, &fresh.point_counts));
        prop_assert_eq!(Arc::ptr_eq(&new, &old), old.entries_digest == fresh.entries_digest);
    }
}
