//! Where shards come from and go to.

mod old_copies;

use super::*;
use crate::repair::policy::moves::{Handoff, STEADY_AFTER};
use crate::repair::policy::plan::ShardMove;
use crate::repair::policy::refusals::RefusalReason;

/// This node, the ninth of the preference list, is the fallback for the home of shard 4.
fn as_fallback() -> (World, RepairLedger) {
    let (mut world, mut ledger) = World::new(10, 8);
    world.held.remove(&4);
    world.held.insert(8, 4);
    world.pass(&mut ledger);
    (world, ledger)
}

fn moves(world: &mut World, ledger: &mut RepairLedger, cause: AssessmentCause, is_full: bool) -> Vec<ShardMove> {
    let found = world.look(ledger, cause);
    ledger.plan_moves(&world.at(), &found, cause, is_full).into_iter().map(|(.., what)| what).collect()
}

fn table_without(world: &World, place: usize) -> MemberTable {
    let mut table = MemberTable::new(world.view.table.cluster());
    for record in world.view.table.records().filter(|record| record.node() != world.walk[place]) {
        table.add_record(record.clone());
    }
    table
}

fn refuse(world: &World, place: usize) {
    world.refusals.add(world.walk[place], RefusalReason::NoSpace { len: 1 }, &world.view.table, world.now);
}

#[test]
fn a_home_that_arrives_is_asked_once() {
    let (mut world, mut ledger) = as_fallback();
    for (is_up, looks) in [(false, vec![]), (true, vec![(AssessmentCause::Change, vec![4])]), (true, vec![])] {
        world.set_up(&[4], is_up);
        world.pass(&mut ledger);
        assert_eq!(world.looks, looks);
    }
}

#[test]
fn a_shard_goes_home_only_after_all_holders_were_asked() {
    let (mut world, mut ledger) = as_fallback();
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Change, false), []);
    assert_eq!(ledger.agenda.take(world.now), Some((AssessmentCause::Verify, vec![STRIPE])));
    assert_eq!(
        moves(&mut world, &mut ledger, AssessmentCause::Verify, false),
        [ShardMove::Send { home: world.walk[4] }]
    );
    refuse(&world, 4);
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Verify, false), []);
}

#[test]
fn a_copy_stays_until_its_home_is_steady_or_the_disk_is_full() {
    let (mut world, mut ledger) = as_fallback();
    world.held.insert(4, 4);
    let hand = [ShardMove::Release { home: world.walk[4] }];
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Verify, false), []);
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Verify, true), hand);
    world.now += STEADY_AFTER;
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Verify, false), hand);
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Change, false), [], "not on memory alone");
}

#[test]
fn a_rebuilt_shard_stays_for_a_month_after_its_home_was_long_away() {
    let (mut world, mut ledger) = as_fallback();
    world.held.insert(4, 4);
    world.now += STEADY_AFTER;
    let hand = [ShardMove::Release { home: world.walk[4] }];
    (0..200).for_each(|hour| world.scores.sample_uptime([(world.walk[4], hour > 80)], hour * 3_600_000));
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Verify, false), []);
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Verify, true), hand);
    (200..800).for_each(|hour| world.scores.sample_uptime([(world.walk[4], true)], hour * 3_600_000));
    assert_eq!(moves(&mut world, &mut ledger, AssessmentCause::Verify, false), hand);
}

#[test]
fn a_leaving_node_prefers_the_home_and_makes_do_with_any_free_node() {
    let (mut world, mut ledger) = as_fallback();
    let mut handoff = |world: &mut World| {
        world
            .look(&mut ledger, AssessmentCause::Search)
            .placement(&world.at(), &STRIPE)
            .departure_handoffs()
            .remove(0)
            .1
    };
    assert_eq!(handoff(&mut world), Handoff::Send([4, 6, 7, 9].map(|place| world.walk[place]).into()));
    refuse(&world, 4);
    assert_eq!(handoff(&mut world), Handoff::Send([6, 7, 9].map(|place| world.walk[place]).into()));
    for (place, is_home) in [(6, false), (4, true)] {
        world.held.insert(place, 4);
        assert_eq!(handoff(&mut world), Handoff::Drop { keeper: world.walk[place], is_home });
    }
}

#[test]
fn a_leaving_node_makes_do_with_a_node_whose_shard_is_a_duplicate() {
    let (mut world, mut ledger) = as_fallback();
    [4, 7, 9].into_iter().for_each(|place| refuse(&world, place));
    world.held.insert(6, 0);
    let handoff = world
        .look(&mut ledger, AssessmentCause::Search)
        .placement(&world.at(), &STRIPE)
        .departure_handoffs()
        .remove(0)
        .1;
    // The other holder of that shard will do too, in case this one is full.
    assert_eq!(handoff, Handoff::Send(vec![world.walk[6], world.walk[0]]));
}

/// Makes the node at `place` one that is not vetted yet.
fn make_new(world: &mut World, place: usize) {
    let keys = Vec::from_iter((0..=10).map(|seed| SecretKey::from_seed(&[seed; 32])));
    let key_at = |place: usize| keys.iter().find(|key| world.walk[place] == key.public().into()).unwrap();
    let mut table = table_without(world, place);
    // Only a delegate's guest is new.
    table.merge(&table.delegations().sign_permission(&keys[0], world.walk[0]));
    let delegate =
        potluck_proto::cert::Issuer { key: key_at(0), delegation: table.delegations().permission(&world.walk[0]) };
    let cert = MemberCert::issue(delegate, world.walk[place], "", 0, 0);
    let guest = MemberRecord { cert, ..MemberRecord::clone(world.view.table.record(&world.walk[place]).unwrap()) };
    assert!(table.add_record(guest.sign(key_at(place))));
    world.view = Arc::new(View::new(world.view.me, &table, world.view.ring.clone(), world.view.up.clone()));
}

#[test]
fn a_leaving_node_makes_a_second_copy_if_only_an_unvetted_node_has_the_shard() {
    let (mut world, mut ledger) = as_fallback();
    make_new(&mut world, 4);
    world.held.insert(4, 4);
    let handoff = world
        .look(&mut ledger, AssessmentCause::Search)
        .placement(&world.at(), &STRIPE)
        .departure_handoffs()
        .remove(0)
        .1;
    let takers = [6, 7, 9].map(|place| world.walk[place]).into();
    assert_eq!(handoff, Handoff::CopyThenDrop { keeper: world.walk[4], takers });
}

#[test]
fn a_stripe_does_without_a_leaving_nodes_shard_that_fits_nowhere() {
    let (mut world, mut ledger) = as_fallback();
    let remaining = Arc::new(table_without(&world, 8).ring());
    world.view = Arc::new(View::new(world.view.me, &world.view.table, remaining, world.view.up.clone()));
    for is_forgone in [false, false, true] {
        [4, 6, 7, 9].into_iter().for_each(|place| refuse(&world, place));
        let handoff = world
            .look(&mut ledger, AssessmentCause::Search)
            .placement(&world.at(), &STRIPE)
            .departure_handoffs()
            .remove(0)
            .1;
        assert_eq!(
            is_forgone,
            matches!(&handoff, Handoff::DropWithoutReplacement(holders) if holders.len() == 5),
            "{handoff:?}"
        );
    }
}

#[test]
fn a_move_is_reported_to_the_holders_and_homes_that_are_up() {
    let (mut world, mut ledger) = as_fallback();
    world.held.insert(9, 1);
    world.set_up(&[1], false);
    let found = world.look(&mut ledger, AssessmentCause::Search);
    assert_eq!(world.places(&found.placement(&world.at(), &STRIPE).nodes_to_notify()), [0, 2, 3, 4, 5, 9]);
}

#[test]
fn a_rebuild_reads_its_own_shard_first_and_distrusted_ones_last() {
    let (mut world, mut ledger) = as_fallback();
    (0..3).for_each(|_| world.scores.record_audit(world.walk[0], false));
    // The scheme has no such index.
    world.held.insert(7, 6);
    let found = world.look(&mut ledger, AssessmentCause::Repair);
    let sources = found.placement(&world.at(), &STRIPE).sources(|node| world.place(node));
    assert_eq!(sources.iter().map(|(node, _)| world.place(node)).collect::<Vec<_>>(), [8, 1, 2, 3, 5, 0]);
}

#[test]
fn no_more_is_rebuilt_than_nodes_take_and_suspect_ones_come_last() {
    let (mut world, mut ledger) = World::settled(10, 0);
    let found = world.look(&mut ledger, AssessmentCause::Repair);
    refuse(&world, 6);
    world.scores.record_audit(world.walk[7], false);
    let mut to_rebuild: Vec<_> = (0..4).map(|index| (index, world.walk[6..].to_vec())).collect();
    found.placement(&world.at(), &STRIPE).choose_targets(&mut to_rebuild, |node| *node == world.walk[8]);
    assert_eq!(to_rebuild, [0, 1, 2].map(|index| (index, [9, 8, 7].map(|place| world.walk[place]).to_vec())));
}

#[test]
fn a_repair_is_a_precaution_only_for_an_absent_home_and_with_a_shard_to_spare() {
    for (away, is_precaution) in [(&[][..], false), (&[1], true), (&[1, 2], true), (&[1, 2, 3], false)] {
        let (mut world, mut ledger) = World::settled(10, 0);
        world.set_up(away, false);
        let found = world.look(&mut ledger, AssessmentCause::Search);
        assert_eq!(found.placement(&world.at(), &STRIPE).is_precaution(), is_precaution, "{away:?}");
    }
}
