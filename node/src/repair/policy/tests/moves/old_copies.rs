//! When the old copy of a shard that has moved may go early.

use super::*;
use crate::repair::policy::moves::{OldCopies, Placement};

/// The shard that has moved from this node to its home, which has the same place in the preference list.
const MOVED: usize = 4;

/// Returns a world in which the shard has moved, and a census with the local copy in this `state`.
fn after_move(state: ShardState) -> (World, Census) {
    let (world, _) = as_fallback();
    let mut census = Census::new(world.view.me, &[ShardInfo { state, ..world.mine() }], false).unwrap();
    for (index, home) in (0..6).zip(&world.walk) {
        census.add(*home, &[index], &[]);
        census.homes.insert(*home);
    }
    (world, census)
}

/// Returns the place of the node on whose proof the trashed copy may be deleted, after a `change`.
fn keeper_after(change: impl FnOnce(&mut World, &mut Census)) -> Option<usize> {
    let (mut world, mut census) = after_move(ShardState::Trash { since_ms: 0 });
    change(&mut world, &mut census);
    let up = world.view.up.keys().copied().collect();
    let keeper = Placement::new(&world.at(), &up, &STRIPE, &census).keeper_for_early_deletion(MOVED);
    keeper.map(|node| world.place(&node))
}

#[test]
fn a_copy_goes_early_only_for_a_sound_live_one() {
    assert_eq!(keeper_after(|_, _| ()), Some(MOVED));
    assert_eq!(keeper_after(|world, _| world.set_up(&[MOVED], false)), None);
    assert_eq!(keeper_after(|world, census| census.ignore_claim(world.walk[MOVED], MOVED)), None);
    assert_eq!(keeper_after(|world, _| world.scores.record_audit(world.walk[MOVED], false)), None);
    // The keeper counts for only one of its two shards.
    assert_eq!(keeper_after(|world, census| census.add(world.walk[MOVED], &[0], &[])), None);
    let in_both_trashes = |world: &mut World, census: &mut Census| {
        census.live.remove(&world.walk[MOVED]);
        census.add(world.walk[MOVED], &[], &[MOVED as u32]);
    };
    assert_eq!(keeper_after(in_both_trashes), None);
    let keeper_leaves = |world: &mut World, _: &mut Census| {
        let ring = Arc::new(table_without(world, MOVED).ring());
        world.view = Arc::new(View::new(world.view.me, &world.view.table, ring, world.view.up.clone()));
    };
    assert_eq!(keeper_after(keeper_leaves), None);
}

#[test]
fn no_copy_goes_early_while_a_home_or_holder_is_being_vetted() {
    assert_eq!(keeper_after(|world, _| make_new(world, MOVED)), None);
    assert_eq!(keeper_after(|world, _| make_new(world, 2)), None);
    assert_eq!(keeper_after(|world, _| make_new(world, 9)), Some(MOVED), "it has no part in this stripe");
    let absent_holder_is_new = |world: &mut World, census: &mut Census| {
        make_new(world, 9);
        census.absent.insert(world.walk[9], [1].into());
    };
    assert_eq!(keeper_after(absent_holder_is_new), None);
}

#[test]
fn no_copy_goes_early_in_a_grace_period_or_a_minority_or_without_a_spare_shard() {
    assert_eq!(keeper_after(|_, census| census.is_vault_being_deleted = true), None);
    assert_eq!(keeper_after(|world, _| world.set_up(&[0, 6, 7, 9], false)), Some(MOVED));
    assert_eq!(keeper_after(|world, _| world.set_up(&[0, 1, 6, 7, 9], false)), None, "half of the ring");
    assert_eq!(keeper_after(|world, _| world.set_up(&[0, 1], false)), Some(MOVED));
    assert_eq!(keeper_after(|world, _| world.set_up(&[0, 1, 2], false)), None, "only k shards");
}

#[test]
fn a_live_copy_is_reported_with_its_wait_and_a_short_node_skips_that_unless_it_is_for_vetting() {
    for (is_short_of_space, awaits_vetting) in [(false, false), (true, false), (true, true)] {
        let (mut world, census) = after_move(ShardState::Live);
        if awaits_vetting {
            make_new(&mut world, MOVED);
        }
        world.now += STEADY_AFTER / 4;
        let up = world.view.up.keys().copied().collect();
        let context = RepairContext { is_short_of_space, ..world.at() };
        let placement = Placement::new(&context, &up, &STRIPE, &census);
        let wait = if is_short_of_space { Duration::ZERO } else { STEADY_AFTER / 4 * 3 + world.config.trash_time };
        assert_eq!(placement.live_old_copies(), OldCopies { bytes: SHARD_LEN.into(), wait, awaits_vetting });
        assert_eq!(placement.rebalance(false).len(), usize::from(is_short_of_space && !awaits_vetting));
    }
}
