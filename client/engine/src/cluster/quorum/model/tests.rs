//! Runs the checker on each scenario, and shows with injected bugs that it finds violations.

use potluck_proto::replica::{PAST_LIMIT, ReplicaList};
use stateright::{Checker, Model};

use super::scenario::{ALL_STAY, NODES, ONE_JOINS_ONE_LOST, THREE_JOIN, TWO_ARE_LOST, TWO_LEAVE};
use super::state::FaultBudget;
use super::{HEAD_SURVIVES, InjectedBug, ReplicationModel};
use crate::cluster::quorum::tests::node;

/// Search depth where an exhaustive search would take hours.
const MAX_DEPTH: usize = 9;

const ONE_FAULT_EACH: FaultBudget = FaultBudget { failures: 1, slow_settles: 1, lost_answers: 1, rollbacks: 0 };

/// One node fails and returns, and one answer is lost.
#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_a_failure_and_a_lost_answer() {
    let budget = FaultBudget { slow_settles: 0, ..ONE_FAULT_EACH };
    let exhaustive =
        ReplicationModel { budget, ..ReplicationModel::of(ONE_JOINS_ONE_LOST) }.checker().spawn_bfs().join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_settling_step_by_step() {
    let budget = FaultBudget { lost_answers: 0, ..ONE_FAULT_EACH };
    let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(ONE_JOINS_ONE_LOST) }
        .checker()
        .spawn_bfs()
        .join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
    // Combining all faults with a concurrent write needs a depth limit.
    let depth_limited = ReplicationModel { budget: ONE_FAULT_EACH, ..ReplicationModel::of(ONE_JOINS_ONE_LOST) }
        .checker()
        .target_max_depth(MAX_DEPTH)
        .spawn_bfs()
        .join();
    println!("{} states within {MAX_DEPTH} events", depth_limited.unique_state_count());
    depth_limited.assert_no_discovery(HEAD_SURVIVES);
}

/// A loss stays known until it is accepted, even if all other replicas have joined since.
#[test]
fn the_loss_of_a_quorum_is_always_reported() {
    let budget = FaultBudget { failures: 1, ..FaultBudget::default() };
    let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(TWO_ARE_LOST) }
        .checker()
        .spawn_bfs()
        .join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

/// One other node is away in the meantime.
#[test]
fn orderly_departures_are_never_reported_as_a_loss() {
    let budget = FaultBudget { failures: 1, ..FaultBudget::default() };
    let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(TWO_LEAVE) }
        .checker()
        .spawn_bfs()
        .join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_the_rollback_of_a_node() {
    let budget = FaultBudget { failures: 1, rollbacks: 1, ..FaultBudget::default() };
    for scenario in [ALL_STAY, ONE_JOINS_ONE_LOST] {
        let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(scenario) }
            .checker()
            .spawn_bfs()
            .join();
        println!("{} states", exhaustive.unique_state_count());
        exhaustive.assert_properties();
    }
    let unaware = ReplicationModel {
        budget,
        starts_acknowledged: true,
        bug: Some(InjectedBug::MissesRollback),
        ..ReplicationModel::of(ALL_STAY)
    };
    unaware.checker().spawn_bfs().join().assert_any_discovery(HEAD_SURVIVES);
}

/// The founders see more lists than the `PAST_LIMIT` that a replica keeps. Each of those lists has a quorum without the
/// two nodes that hold the head.
#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_more_list_changes_than_a_replica_keeps() {
    // A set of nodes is a bit mask, in which bits 0 and 1 are the two nodes that hold the head.
    let subset = |bits: u8| ReplicaList::new((0..NODES as u8).filter(|number| bits >> number & 1 == 1).map(node));
    let has_quorum_without_head = |bits: &u8| (bits >> 2).count_ones() as usize >= subset(*bits).quorum();
    let model = ReplicationModel {
        budget: FaultBudget { failures: 2, ..FaultBudget::default() },
        starts_acknowledged: true,
        ..ReplicationModel::of(THREE_JOIN)
    };
    let proper_subsets = 1..(1u8 << NODES) - 1;
    model.memo().transient_lists =
        proper_subsets.rev().filter(has_quorum_without_head).take(PAST_LIMIT).map(subset).collect();
    assert_eq!(model.memo().transient_lists.len(), PAST_LIMIT);
    let exhaustive = model.checker().spawn_bfs().join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

#[test]
#[ignore = "slow"]
fn replicas_that_settle_without_asking_are_found_to_forget() {
    let hasty = || ReplicationModel {
        bug: Some(InjectedBug::SettlesWithoutAsking),
        ..ReplicationModel::of(ONE_JOINS_ONE_LOST)
    };
    hasty().checker().spawn_bfs().join().assert_any_discovery(HEAD_SURVIVES);
    // The depth-limited search finds the bug too.
    let hasty = ReplicationModel { budget: ONE_FAULT_EACH, starts_acknowledged: true, ..hasty() };
    hasty.checker().target_max_depth(MAX_DEPTH).spawn_bfs().join().assert_any_discovery(HEAD_SURVIVES);
}
