//! Plans for stripes in every state, and a property: carrying plans out always ends in a whole stripe.

use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

use super::*;

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

fn nodes(numbers: impl IntoIterator<Item = u8>) -> Vec<NodeId> {
    numbers.into_iter().map(node).collect()
}

/// Nodes 1.. hold index 0..; the preference list is `1..=walk`.
struct World {
    scheme: Scheme,
    walk: Vec<NodeId>,
    up: BTreeSet<NodeId>,
    live: BTreeMap<NodeId, BTreeSet<usize>>,
    asleep: BTreeMap<NodeId, BTreeSet<usize>>,
    trash: BTreeMap<NodeId, BTreeSet<usize>>,
    evicted: BTreeMap<NodeId, BTreeSet<usize>>,
    complete: bool,
}

impl World {
    fn new(walk: u8, k: usize, m: usize) -> Self {
        let scheme = Scheme::new(k, m).unwrap();
        let walk = nodes(1..=walk);
        let live = walk.iter().take(scheme.n()).enumerate().map(|(index, node)| (*node, BTreeSet::from([index])));
        World {
            scheme,
            up: walk.iter().copied().collect(),
            live: live.collect(),
            walk,
            asleep: BTreeMap::new(),
            trash: BTreeMap::new(),
            evicted: BTreeMap::new(),
            complete: true,
        }
    }

    fn facts(&self) -> StripeFacts<'_> {
        StripeFacts {
            scheme: self.scheme,
            preference_list: &self.walk,
            rebuild_targets: &self.walk,
            up: &self.up,
            live: &self.live,
            absent: &self.asleep,
            trash: &self.trash,
            uncounted: &self.evicted,
            was_ever_readable: self.complete,
        }
    }

    fn down(mut self, numbers: &[u8]) -> Self {
        for number in numbers {
            self.up.remove(&node(*number));
        }
        self
    }

    fn plan(&self) -> RepairPlan {
        plan(&self.facts())
    }
}

#[test]
fn fallback_nodes_are_tried_in_their_order() {
    let world = World::new(9, 2, 3).down(&[2]);
    let plan = |rebuild_targets: &[NodeId]| plan(&StripeFacts { rebuild_targets, ..world.facts() }).steps;
    let targets = nodes([8, 6, 7]);
    let rebuild_targets = nodes([1, 8, 3, 2, 4, 5, 6, 7]);
    assert_eq!(plan(&rebuild_targets), [RepairStep::Rebuild { index: 1, targets }]);
    assert_eq!(plan(&[]), []);
}

#[test]
fn a_plan_without_steps_names_its_obstacle() {
    let hindrance = |world: &World| (world.plan().steps.len(), world.plan().missing, world.plan().obstacle);
    assert_eq!(hindrance(&World::new(6, 2, 2)), (0, 0, None));
    assert_eq!(hindrance(&World::new(6, 2, 2).down(&[1])), (1, 1, None));
    assert_eq!(hindrance(&World::new(4, 2, 2).down(&[1])), (0, 1, Some(RepairObstacle::TooFewNodes)));
    assert_eq!(hindrance(&World::new(6, 2, 2).down(&[1, 2, 3])), (0, 3, Some(RepairObstacle::TooFewShards)));
    let world = World::new(6, 2, 2).down(&[1]);
    let plan = plan(&StripeFacts { rebuild_targets: &[], ..world.facts() });
    assert_eq!((plan.steps.len(), plan.obstacle), (0, Some(RepairObstacle::NoSpace)));
    let mut world = World::new(9, 2, 4).down(&[1]);
    world.asleep.insert(node(1), BTreeSet::from([0]));
    world.live.remove(&node(1));
    assert_eq!(hindrance(&world), (0, 1, Some(RepairObstacle::AbsentHolders)));
}

#[test]
fn no_copy_is_dropped_that_would_be_rebuilt() {
    let mut world = World::new(5, 2, 2).down(&[4]);
    // The third home also has the fourth's shard.
    world.live.insert(node(3), BTreeSet::from([2, 3]));
    world.live.remove(&node(4));
    assert!(matches!(&world.plan().steps[..], [RepairStep::Rebuild { targets, .. }] if *targets == [node(5)]));
    world.live.insert(node(5), BTreeSet::from([2]));
    assert_eq!((world.plan().condition, moves_to_homes(&world.facts(), node(5))), (StripeCondition::Whole, Vec::new()));
    world.up.insert(node(4));
    world.live.insert(node(4), BTreeSet::from([3]));
    assert_eq!(moves_to_homes(&world.facts(), node(5)), [(2, ShardMove::Release { home: node(3) })]);
}

#[test]
fn a_whole_stripe_needs_nothing() {
    let plan = World::new(12, 5, 3).plan();
    assert_eq!((plan.condition, plan.reachable, plan.steps.len()), (StripeCondition::Whole, 8, 0));
    assert_eq!(plan.leaders, nodes(1..=8));
}

#[test]
fn losses_degrade_or_endanger_a_stripe_and_are_rebuilt_on_the_next_nodes() {
    let one = World::new(12, 5, 3).down(&[3]).plan();
    assert_eq!(one.condition, StripeCondition::Degraded);
    assert_eq!(one.steps, [RepairStep::Rebuild { index: 2, targets: nodes(9..=12) }]);
    let three = World::new(12, 5, 3).down(&[1, 3, 4]).plan();
    assert_eq!(three.condition, StripeCondition::AtRisk);
    assert_eq!(three.leaders[0], node(2));
    let targets = |step: &RepairStep| match step {
        RepairStep::Rebuild { index, targets } => (*index, targets[0]),
        RepairStep::Revive { .. } => panic!("nothing is in the trash"),
    };
    assert_eq!(three.steps.iter().map(targets).collect::<Vec<_>>(), [(0, node(9)), (2, node(10)), (3, node(11))]);
}

#[test]
fn an_absent_holder_is_not_replaced_however_few_are_up() {
    let mut world = World::new(20, 4, 8).down(&[1, 2, 3]);
    let sleeps = |number: u8| (node(number), BTreeSet::from([usize::from(number) - 1]));
    world.asleep = (1..=3).map(sleeps).collect();
    assert_eq!((world.plan().condition, world.plan().steps.len()), (StripeCondition::Waiting, 0));
    // One more is gone for good: that one is rebuilt, and no other.
    let mut world = world.down(&[4]);
    assert_eq!(world.plan().condition, StripeCondition::Degraded);
    assert!(matches!(world.plan().steps[..], [RepairStep::Rebuild { index: 3, .. }]));
    // Only k are left, and still only the lost shard is rebuilt.
    world = world.down(&[5, 6, 7, 8]);
    world.asleep.extend((5..=8).map(sleeps));
    let plan = world.plan();
    assert_eq!((plan.condition, plan.reachable, plan.steps.len()), (StripeCondition::AtRisk, 4, 1));
    assert!(matches!(plan.steps[0], RepairStep::Rebuild { index: 3, .. }));
}

#[test]
fn below_k_nothing_is_rebuilt_and_the_condition_depends_on_completeness() {
    let mut world = World::new(12, 5, 3).down(&[1, 2, 3, 4]);
    assert_eq!((world.plan().condition, world.plan().steps.len()), (StripeCondition::Unreadable, 0));
    world.complete = false;
    assert_eq!(world.plan().condition, StripeCondition::Unconfirmed);
}

#[test]
fn shards_on_evicted_nodes_are_sources_but_do_not_count() {
    let mut world = World::new(12, 5, 3).down(&[1, 2, 3, 4]);
    world.evicted.insert(node(20), BTreeSet::from([7]));
    assert_eq!(world.plan().steps, [], "index 7 is on a live node too");
    world.evicted.insert(node(21), BTreeSet::from([2]));
    let plan = world.plan();
    assert_eq!((plan.condition, plan.reachable), (StripeCondition::Unreadable, 4));
    let rebuilt: Vec<usize> = plan
        .steps
        .iter()
        .map(|step| match step {
            RepairStep::Rebuild { index, targets } => {
                assert!(!targets.contains(&node(20)) && !targets.contains(&node(21)));
                *index
            }
            RepairStep::Revive { .. } => panic!("nothing is in the trash"),
        })
        .collect();
    assert_eq!(rebuilt, [0, 1, 2, 3]);
    assert!(!plan.leaders.contains(&node(21)));
}

#[test]
fn the_trash_is_revived_before_anything_is_rebuilt() {
    let mut world = World::new(12, 5, 3).down(&[3]);
    world.trash.insert(node(11), BTreeSet::from([2]));
    assert_eq!(world.plan().steps, [RepairStep::Revive { node: node(11), index: 2 }]);
    // Also when only the trash brings it back to k.
    let mut world = World::new(12, 5, 3).down(&[1, 2, 3, 4]);
    world.trash.insert(node(11), BTreeSet::from([2]));
    assert_eq!(world.plan().steps[0], RepairStep::Revive { node: node(11), index: 2 });
}

#[test]
fn a_stripe_that_is_only_in_the_trash_is_revived_by_its_holders() {
    // Four homes took over from four others, and were lost all at once.
    let mut world = World::new(8, 2, 2).down(&[1, 2, 3, 4]);
    for (number, index) in [(7, 0), (6, 1), (8, 2), (9, 3)] {
        world.trash.insert(node(number), BTreeSet::from([index]));
    }
    world.up.insert(node(9));
    let plan = world.plan();
    assert_eq!(plan.leaders, nodes([6, 7, 8, 9]));
    let revived: BTreeSet<usize> = plan
        .steps
        .iter()
        .filter_map(|step| if let RepairStep::Revive { index, .. } = step { Some(*index) } else { None })
        .collect();
    assert_eq!(revived, BTreeSet::from([0, 1, 2, 3]));
}

#[test]
fn with_fewer_nodes_than_shards_each_live_node_holds_one() {
    let world = World::new(8, 5, 3).down(&[6, 7, 8]);
    assert_eq!(world.plan().steps, []);
    assert_eq!(world.plan().condition, StripeCondition::AtRisk);
    let mut world = World::new(8, 5, 3).down(&[8]);
    world.live.remove(&node(7));
    assert_eq!(world.plan().steps, [RepairStep::Rebuild { index: 6, targets: nodes([7]) }]);
}

#[test]
fn two_indices_on_one_node_are_spread_over_two() {
    let mut world = World::new(12, 5, 3);
    world.live.remove(&node(2));
    world.live.insert(node(1), BTreeSet::from([0, 1]));
    let plan = world.plan();
    assert_eq!((plan.condition, plan.reachable), (StripeCondition::Degraded, 8));
    assert!(
        matches!(&plan.steps[..], [RepairStep::Rebuild { index: 1, targets }] if targets[0] == node(2)),
        "{:?}",
        plan.steps
    );
    // A further copy does not hide it: eight indices on seven nodes.
    world.live.insert(node(3), BTreeSet::from([2, 0]));
    assert_eq!(world.plan().condition, StripeCondition::Degraded);
    // On an eighth node it does: 0 counts there, 1 on node 1.
    world.live.insert(node(9), BTreeSet::from([0]));
    assert_eq!(world.plan().condition, StripeCondition::Whole);
}

#[test]
fn as_many_holders_are_remembered_as_count() {
    let mut world = World::new(4, 2, 1);
    world.live.insert(node(1), BTreeSet::from([0, 2]));
    world.live.insert(node(3), BTreeSet::from([0]));
    assert_eq!(world.plan().condition, StripeCondition::Whole);
    let holders: BTreeMap<NodeId, usize> = one_holder_per_index(&world.facts()).into_iter().collect();
    assert_eq!(holders, BTreeMap::from([(node(1), 2), (node(2), 1), (node(3), 0)]));
}

#[test]
fn surplus_goes_home_and_is_handed_over() {
    // Node 9 stood in for node 3, which came back empty.
    let mut world = World::new(12, 5, 3);
    world.live.remove(&node(3));
    world.live.insert(node(9), BTreeSet::from([2]));
    assert_eq!(moves_to_homes(&world.facts(), node(9)), [(2, ShardMove::Send { home: node(3) })]);
    world.live.insert(node(3), BTreeSet::from([2]));
    assert_eq!(moves_to_homes(&world.facts(), node(9)), [(2, ShardMove::Release { home: node(3) })]);
    assert_eq!(moves_to_homes(&world.facts(), node(3)), []);
    world.up.remove(&node(3));
    assert_eq!(moves_to_homes(&world.facts(), node(9)), []);
}

#[test]
fn a_new_home_gets_its_shard_while_others_are_absent() {
    // Node 20 has joined at the front and displaced node 8. Two of the remaining homes are absent.
    let mut world = World::new(12, 5, 3).down(&[1, 5]);
    world.walk.insert(0, node(20));
    world.up.insert(node(20));
    for number in [1, 5] {
        let held = world.live.remove(&node(number)).unwrap();
        world.asleep.insert(node(number), held);
    }
    assert_eq!(moves_to_homes(&world.facts(), node(8)), [(7, ShardMove::Send { home: node(20) })]);
}

#[test]
fn a_node_off_the_ring_hands_all_over() {
    let mut world = World::new(12, 5, 3);
    world.walk.remove(0);
    let expected = [(0, ShardMove::Send { home: node(9) })];
    assert_eq!(moves_to_homes(&world.facts(), node(1)), expected);
}

proptest! {
    /// For any placement and any nodes up, following the plans makes the stripe whole in a few passes, with no steps
    /// left.
    #[test]
    fn carrying_out_a_plan_makes_the_stripe_whole(
        places in proptest::collection::vec((0u8..14, 0usize..8), 5..20),
        down in proptest::collection::btree_set(1u8..=14, 0..6),
        trash in any::<bool>(),
    ) {
        let mut world = World::new(14, 5, 3);
        world.live.clear();
        for (count, &(holder, index)) in places.iter().enumerate() {
            let map = if trash && count % 4 == 3 { &mut world.trash } else { &mut world.live };
            map.entry(node(holder + 1)).or_default().insert(index);
        }
        let world = world.down(&down.into_iter().collect::<Vec<_>>());
        let first = world.plan();
        let mut after = World { live: world.live.clone(), walk: world.walk.clone(), up: world.up.clone(), trash: world.trash.clone(), ..world };
        if first.reachable < 5 && !first.steps.iter().any(|step| matches!(step, RepairStep::Revive { .. })) {
            prop_assert!(first.steps.is_empty());
            return Ok(());
        }
        // A revival may put two indices on one node. The next pass separates them.
        for _ in 0..3 {
            for step in plan(&after.facts()).steps {
                match step {
                    RepairStep::Revive { node, index } => {
                        prop_assert!(after.trash.get_mut(&node).unwrap().remove(&index));
                        after.live.entry(node).or_default().insert(index);
                    }
                    RepairStep::Rebuild { index, targets } => {
                        prop_assert!(after.up.contains(&targets[0]));
                        prop_assert!(after.live.entry(targets[0]).or_default().insert(index), "it was there");
                    }
                }
            }
        }
        let second = plan(&after.facts());
        prop_assert!(second.reachable >= first.reachable);
        if first.reachable >= 5 {
            // At least eight of the fourteen nodes are up.
            prop_assert_eq!(second.condition, StripeCondition::Whole);
            prop_assert_eq!(second.steps, []);
        }
    }
}

#[test]
fn a_leaving_node_relies_on_single_shard_holders_and_finds_free_nodes() {
    let mut world = World::new(7, 2, 2).down(&[6]);
    let me = node(20);
    world.up.insert(me);
    world.live.insert(me, BTreeSet::from([1, 3]));
    world.live.insert(node(4), BTreeSet::from([0, 3]));
    assert!(sole_holders_of(&world.facts(), me, 1).eq([node(2)]));
    assert_eq!(sole_holders_of(&world.facts(), me, 3).next(), None, "its holder counts for another");
    assert!(free_nodes(&world.facts(), me).eq([node(5), node(7)]));
}

proptest! {
    /// The ledger remembers only the holders, and takes the first of them for the leader.
    #[test]
    fn the_leader_is_among_the_holders(held in any::<[(u8, u8); 6]>()) {
        let mut world = World::new(6, 2, 2);
        world.walk.reverse();
        let held = held.map(|(one, other)| BTreeSet::from([usize::from(one % 4), usize::from(other % 4)]));
        world.live = world.walk.iter().copied().zip(held).collect();
        let (plan, holders) = (world.plan(), BTreeMap::from_iter(one_holder_per_index(&world.facts())));
        prop_assert!(holders.contains_key(&plan.leaders[0]));
        prop_assert!(holders.iter().all(|(node, index)| world.live[node].contains(index)));
        prop_assert_eq!(BTreeSet::from_iter(holders.values()).len(), 4 - plan.missing);
    }
}
