//! Whom the ledger asks, and when it repairs.

use potluck_proto::member::{RemovalReason, RemovalStatement};
use potluck_proto::verdict::shortfall::Reason;

use super::*;
use crate::repair::policy::agenda::{ASSESSMENT_BATCH, Agenda};
use crate::repair::policy::grace::UPLOAD_GRACE;
use crate::repair::policy::ledger::{MAX_ASSESSED_PER_PASS, RepairOutcome};
use crate::repair::policy::plan::RepairStep;
use crate::repair::policy::refusals::RefusalReason;

const THREE_DAYS: u64 = 3 * 24 * 60;

fn reasons(counts: &StripeCounts) -> Vec<Reason> {
    Reason::ALL.into_iter().zip(counts.short).filter(|(_, short)| short.stripes > 0).map(|(reason, _)| reason).collect()
}

fn numbered(number: usize) -> StripeId {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&(number as u64).to_be_bytes());
    StripeId(id)
}

#[test]
fn a_whole_stripe_is_asked_about_once_and_counted_by_its_first_holder() {
    let (mut world, mut ledger) = World::new(20, 0);
    assert_eq!(world.pass(&mut ledger).whole, 1);
    assert_eq!(world.looks, [(AssessmentCause::Change, vec![1, 2, 3, 4, 5])]);
    assert_eq!((world.pass(&mut ledger).whole, world.looks.len()), (1, 0));
    let (mut world, mut ledger) = World::new(20, 1);
    assert_eq!([world.pass(&mut ledger), world.pass(&mut ledger)], [StripeCounts::default(); 2]);
}

#[test]
fn a_lost_shard_is_repaired_at_once_and_costs_no_more_questions_in_a_larger_cluster() {
    for nodes in [12, 200] {
        let (mut world, mut ledger) = World::settled(nodes, 0);
        world.held.remove(&4);
        assert!(world.look(&mut ledger, AssessmentCause::Loss).plans.is_empty());
        assert_eq!(ledger.queue.take_all(), [STRIPE]);
        let steps = world.look(&mut ledger, AssessmentCause::Repair).plans.remove(0).1.steps;
        assert!(matches!(&steps[..], [RepairStep::Rebuild { index: 4, targets }] if targets[0] == world.walk[4]));
        assert_eq!(
            world.looks[1..],
            [AssessmentCause::Loss, AssessmentCause::Repair].map(|cause| (cause, (1..12).collect()))
        );
    }
}

#[test]
fn everybody_is_asked_only_if_fewer_than_k_believed_shards_answer() {
    let (mut world, ledger) = World::settled(20, 0);
    world.held.retain(|place, _| *place < 3);
    let answers = world.answers(&ledger, AssessmentCause::Search);
    let enough = |stripe: &StripeId, scheme| ledger.enough_shards(stripe, scheme);
    assert_eq!(answers.short_of(enough, |_, _, _| true), []);
    assert_eq!(answers.short_of(enough, |_, node, _| node != world.walk[2]), [STRIPE]);
}

#[test]
fn a_shard_on_a_fallback_node_is_found_and_not_rebuilt() {
    let (mut world, mut ledger) = World::new(20, 0);
    world.held.remove(&4);
    world.held.insert(9, 4);
    assert_eq!(world.pass(&mut ledger).whole, 1);
    assert!(matches!(world.looks[..], [(AssessmentCause::Change, _), (AssessmentCause::Search, _)]));
    // It moves far away, and the mover says so.
    world.held.remove(&9);
    world.held.insert(19, 4);
    ledger.apply_view(&world.at(), [(STRIPE, [world.walk[9], world.walk[19]].into())].into());
    assert_eq!(world.pass(&mut ledger).whole, 1);
    assert_eq!(world.looks, [(AssessmentCause::Change, vec![9, 19])]);
    assert!(world.look(&mut ledger, AssessmentCause::Repair).plans.is_empty());
    assert_eq!(world.places(&ledger.nodes_to_alert(&world.at(), &STRIPE, None)), [1, 2, 3, 4, 5, 19]);
    assert_eq!(ledger.nodes_to_alert(&world.at(), &numbered(1), None).len(), 19, "nothing is known of that one");
}

#[test]
fn fewer_remaining_shards_shorten_the_wait_for_absent_holders() {
    for (asleep, minutes) in [(&[5][..], THREE_DAYS), (&[4, 5], THREE_DAYS / 3 * 2), (&[3, 4, 5], THREE_DAYS / 3)] {
        let (mut world, mut ledger) = World::settled(12, 0);
        world.set_up(asleep, false);
        assert_eq!(reasons(&world.pass(&mut ledger)), [Reason::Away]);
        assert_eq!(world.minutes_until_queued(&mut ledger), minutes);
    }
}

#[test]
fn a_stripe_that_waits_is_blocked_at_once_if_too_few_nodes_are_left() {
    let away = Reason::ALL.iter().position(|reason| *reason == Reason::Away).unwrap();
    for (nodes, asleep, blocked) in [(6, &[5][..], 1), (7, &[5], 0), (7, &[4, 5], 1), (8, &[4, 5], 0)] {
        let (mut world, mut ledger) = World::settled(nodes, 0);
        world.set_up(asleep, false);
        let waiting = world.pass(&mut ledger).short[away];
        assert_eq!((waiting.stripes, waiting.blocked), (1, blocked), "{nodes} nodes without {asleep:?}");
    }
}

#[test]
fn an_absent_holder_is_waited_for_after_a_restart_and_between_two_passes() {
    let (mut world, mut ledger) = World::new(12, 0);
    world.set_up(&[5], false);
    assert!(world.minutes_until_queued(&mut ledger) >= THREE_DAYS);
    let (mut world, mut ledger) = World::settled(12, 0);
    world.set_up(&[5], false);
    assert!(world.look(&mut ledger, AssessmentCause::Repair).plans.is_empty());
}

#[test]
fn a_holder_that_returns_in_time_cancels_the_repair() {
    let (mut world, mut ledger) = World::settled(12, 0);
    world.set_up(&[3, 4, 5], false);
    world.minutes_until_queued(&mut ledger);
    world.set_up(&[3, 4], true);
    assert!(world.look(&mut ledger, AssessmentCause::Repair).plans.is_empty());
    assert_eq!(ledger.led_short_stripe_count(), 0);
}

#[test]
fn a_replaced_disk_is_not_waited_for_and_later_holders_take_over_in_turn() {
    for (me, minutes) in [(0, 0), (1, 10), (2, 20)] {
        let (mut world, mut ledger) = World::settled(12, me);
        world.now += Duration::from_secs(1);
        world.held.remove(&5);
        world.wiped.insert(5);
        world.set_up(&[5], true);
        assert_eq!(world.minutes_until_queued(&mut ledger), minutes);
    }
}

#[test]
fn later_holders_join_the_repair_of_large_shards_in_the_next_pass() {
    for (me, minutes) in [(0, 0), (1, 1), (2, 1)] {
        let (mut world, mut ledger) = World::new(12, me);
        world.shard_len = 1 << 20;
        world.pass(&mut ledger);
        world.now += Duration::from_secs(1);
        world.held.remove(&5);
        world.wiped.insert(5);
        world.set_up(&[5], true);
        assert_eq!(world.minutes_until_queued(&mut ledger), minutes);
    }
}

#[test]
fn a_silent_holder_is_asked_again_before_its_shard_is_rebuilt() {
    let (mut world, mut ledger) = World::settled(12, 0);
    world.silent.insert(5);
    world.look(&mut ledger, AssessmentCause::Verify);
    assert_eq!(world.minutes_until_queued(&mut ledger), 1);
    assert_eq!(world.looks, [(AssessmentCause::Change, vec![5])]);
}

#[test]
fn an_upload_is_given_time_and_then_assessed_again() {
    let (mut world, mut ledger) = World::new(12, 0);
    world.complete = false;
    world.held.remove(&5);
    world.pass(&mut ledger);
    assert!(ledger.queue.is_empty());
    world.now += UPLOAD_GRACE;
    assert_eq!(ledger.agenda.next(), Some(world.now));
    assert_eq!(world.minutes_until_queued(&mut ledger), 0);
}

#[test]
fn a_stripe_once_seen_whole_is_never_taken_for_a_dead_upload() {
    let (mut world, mut ledger) = World::new(12, 0);
    world.complete = false;
    world.pass(&mut ledger);
    world.set_up(&[2, 3, 4, 5], false);
    let counts = world.pass(&mut ledger);
    assert_eq!((counts.unreadable, reasons(&counts)), (1, vec![Reason::TooFewShards]));
    assert_eq!(world.pass(&mut RepairLedger::new(world.view.clone())).unconfirmed, 1);
}

#[test]
fn failed_repairs_pause_ever_longer_until_a_node_arrives() {
    let (mut world, mut ledger) = World::settled(12, 0);
    world.set_up(&[3, 4, 5, 11], false);
    let pauses = [(); 6].map(|()| {
        let minutes = world.minutes_until_queued(&mut ledger);
        ledger.record_outcome(&world.at(), STRIPE, RepairOutcome::Incomplete, false);
        minutes
    });
    assert_eq!(pauses, [THREE_DAYS / 3, 1, 1, 2, 4, 8]);
    world.set_up(&[11], true);
    assert_eq!(world.minutes_until_queued(&mut ledger), 0);
    ledger.record_outcome(&world.at(), STRIPE, RepairOutcome::Malformed, false);
    assert_eq!(reasons(&world.pass(&mut ledger)), [Reason::Malformed]);
    assert!(ledger.queue.is_empty());
}

#[test]
fn nothing_is_rebuilt_that_no_node_would_take() {
    let (mut world, mut ledger) = World::settled(7, 0);
    world.set_up(&[3, 4, 5], false);
    world.pass(&mut ledger);
    world.now += world.config.repair_lazy_after;
    world.refusals.add(world.walk[6], RefusalReason::NoSpace { len: 1 }, &world.view.table, world.now);
    assert_eq!(reasons(&world.pass(&mut ledger)), [Reason::Full]);
    // So old a shortage is asked about once an hour.
    assert_eq!(world.minutes_until_queued(&mut ledger), 60);
}

#[test]
fn an_excluded_holder_does_not_count() {
    let (mut world, mut ledger) = World::settled(12, 0);
    (0..3).for_each(|_| world.scores.record_audit(world.walk[5], false));
    assert_eq!(world.minutes_until_queued(&mut ledger), 0);
}

#[test]
fn departures_start_a_pass_and_arrivals_only_for_a_stripe_in_danger() {
    let (mut world, mut ledger) = World::settled(12, 0);
    let mut is_pressing = |places: &[usize], is_up| {
        let before = world.view.clone();
        world.set_up(places, is_up);
        (ledger.needs_immediate_pass(&world.at(), &before), world.pass(&mut ledger)).0
    };
    assert_eq!([is_pressing(&[5], false), is_pressing(&[5], true)], [true, false]);
    assert_eq!([is_pressing(&[2, 3, 4, 5], false), is_pressing(&[5], true)], [true, true]);
}

#[test]
fn an_arrival_starts_a_pass_for_a_repair_that_lacks_nodes() {
    let (mut world, mut ledger) = World::settled(7, 0);
    world.held.remove(&5);
    world.set_up(&[5, 6], false);
    world.now += 2 * world.config.repair_lazy_after;
    world.pass(&mut ledger);
    world.now += 2 * world.config.repair_lazy_after;
    assert_eq!(reasons(&world.pass(&mut ledger)), [Reason::TooFewNodes]);
    let before = world.view.clone();
    world.set_up(&[6], true);
    assert!(ledger.needs_immediate_pass(&world.at(), &before));
}

#[test]
fn a_node_is_no_longer_cut_off_once_the_absent_are_declared_lost() {
    let (mut world, mut ledger) = World::settled(8, 0);
    world.set_up(&[4, 5, 6, 7], false);
    for _ in 0..2 {
        world.now += 2 * world.config.repair_lazy_after;
        world.pass(&mut ledger);
    }
    assert_eq!(reasons(&world.pass(&mut ledger)), [Reason::CutOff]);
    let mut table = (*world.view.table).clone();
    let lost = RemovalReason::Lost { generation: 1 };
    assert!(table.add_removal(RemovalStatement::issue(&SecretKey::from_seed(&[0; 32]), world.walk[7], lost, 0)));
    world.view = Arc::new(View::new(world.view.me, &table, Arc::new(table.ring()), world.view.up.clone()));
    assert_eq!(reasons(&world.pass(&mut ledger)), [Reason::TooFewNodes]);
}

#[test]
fn a_pass_asks_about_a_bounded_number_of_stripes() {
    let (world, mut ledger) = World::new(6, 0);
    ledger.begin_pass(&world.at());
    (0..MAX_ASSESSED_PER_PASS + 7).for_each(|number| ledger.count_or_schedule(&world.at(), numbered(number)));
    let batches: Vec<_> = std::iter::from_fn(|| Some(ledger.agenda.take(world.now)?.1.len())).collect();
    assert_eq!(batches, [ASSESSMENT_BATCH; MAX_ASSESSED_PER_PASS / ASSESSMENT_BATCH]);
    assert_eq!(
        (ledger.end_pass(|_| true).unknown, ledger.resume_after()),
        (7, Some(numbered(MAX_ASSESSED_PER_PASS - 1)))
    );
    assert!(!ledger.is_rebalanced(&world.view));
    ledger.begin_pass(&world.at());
    (0..MAX_ASSESSED_PER_PASS + 7).rev().for_each(|number| ledger.count_or_schedule(&world.at(), numbered(number)));
    ledger.end_pass(|_| true);
    assert!(ledger.is_rebalanced(&world.view), "passes that stay full must not hold up shedding for ever");
}

#[test]
fn the_agenda_gives_what_is_due_by_cause_and_keeps_the_rest() {
    let mut agenda = Agenda::default();
    let start = Instant::now();
    let time = |seconds| start + Duration::from_secs(seconds);
    for (number, seconds, cause) in [
        (1, 0, AssessmentCause::Verify),
        (2, 1, AssessmentCause::Loss),
        (2, 2, AssessmentCause::Loss),
        (3, 9, AssessmentCause::Loss),
    ] {
        agenda.add(numbered(number), time(seconds), cause);
    }
    let taken: Vec<_> = std::iter::from_fn(|| agenda.take(time(2))).collect();
    assert_eq!(taken, [(AssessmentCause::Loss, vec![numbered(2)]), (AssessmentCause::Verify, vec![numbered(1)])]);
    assert_eq!(agenda.next(), Some(time(9)));
}

#[test]
fn a_malformed_stripe_is_forgotten_with_its_shard() {
    let (mut world, mut ledger) = World::settled(8, 0);
    world.held.remove(&4);
    world.look(&mut ledger, AssessmentCause::Loss);
    ledger.record_outcome(&world.at(), STRIPE, RepairOutcome::Malformed, false);
    assert_eq!(world.pass(&mut ledger).malformed, 1);
    ledger.begin_pass(&world.at());
    assert_eq!(ledger.end_pass(|_| false).malformed, 0);
}

#[test]
fn an_unreported_new_shard_is_found_by_the_next_assessment() {
    let (mut world, mut ledger) = World::settled(12, 3);
    world.held.remove(&4);
    world.look(&mut ledger, AssessmentCause::Loss);
    assert!(ledger.has_short_stripes());
    world.held.insert(4, 4);
    world.now += world.config.survey_interval;
    world.pass(&mut ledger);
    assert_eq!((ledger.has_short_stripes(), world.looks), (false, vec![(AssessmentCause::Change, vec![4])]));
}

#[test]
fn a_fallback_node_that_misses_the_first_search_is_asked_again() {
    let (mut world, mut ledger) = World::new(20, 3);
    world.held.remove(&4);
    world.held.insert(9, 4);
    world.silent.insert(9);
    world.pass(&mut ledger);
    assert!(ledger.has_short_stripes());
    world.silent.clear();
    world.now += world.config.survey_interval;
    world.pass(&mut ledger);
    assert!(!ledger.has_short_stripes(), "it has asked {:?}", world.looks);
}

#[test]
fn a_later_holder_discovers_an_unreported_repair() {
    let (mut world, mut ledger) = World::settled(12, 3);
    world.held.remove(&4);
    world.look(&mut ledger, AssessmentCause::Loss);
    world.held.insert(9, 4);
    for is_short in [true, false] {
        world.now += world.config.survey_interval;
        world.pass(&mut ledger);
        assert_eq!(ledger.is_short(&STRIPE), is_short);
    }
}

#[test]
fn a_new_lineage_of_a_holder_ends_the_pause_of_a_short_stripe() {
    let (mut world, mut ledger) = World::settled(6, 0);
    world.held.retain(|place, _| *place < 5);
    world.look(&mut ledger, AssessmentCause::Loss);
    world.pass(&mut ledger);
    assert_eq!(world.looks, []);
    world.wiped.insert(2);
    ledger.record_lineage(&world.at(), world.walk[2], &world.lineage(2).unwrap());
    world.pass(&mut ledger);
    assert_eq!(ledger.locations.reachable(&STRIPE).count(), 5);
}

#[test]
fn a_shard_that_has_left_the_trash_unannounced_is_counted() {
    let (mut world, mut ledger) = World::settled(6, 5);
    let mut answers = world.answers(&ledger, AssessmentCause::Search);
    answers.stripes.get_mut(&STRIPE).unwrap().live.remove(&world.view.me);
    ledger.assess(&world.at(), AssessmentCause::Search, answers);
    assert!(ledger.is_short(&STRIPE));
    ledger.check_for_revived_shard(&world.at(), STRIPE, &[world.mine()]);
    world.pass(&mut ledger);
    assert!(!ledger.is_short(&STRIPE));
}
