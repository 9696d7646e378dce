//! Tests that the default scheme leaves a spare node, and when it does not.

use super::*;

const WITHOUT_SPARE_RULE: &str = "potluck 0.6.0";

/// Returns a cluster of equal nodes that has grown under 0.6.
fn grown_under_0_6(node_count: usize) -> VotingCluster {
    let mut cluster = VotingCluster::of(&[]);
    for _ in 0..node_count {
        cluster.join(1000, WITHOUT_SPARE_RULE);
    }
    cluster
}

fn start(cluster: &mut VotingCluster, numbers: Range<usize>) {
    for number in numbers {
        cluster.run(number, 1000, NEW, (&key(99)).into());
    }
}

#[test]
fn a_cluster_that_is_founded_at_once_gets_the_scheme_of_one_that_has_grown() {
    for (node_count, expected) in (5..).zip(["2+2", "2+2", "3+3", "3+3", "4+4", "4+4", "5+5", "5+5"]) {
        // The founder may or may not have voted before the others join.
        for mut cluster in [VotingCluster::of(&[]), VotingCluster::of(&[1000])] {
            let started_count = cluster.0.records().count();
            start(&mut cluster, started_count..node_count);
            cluster.all_vote();
            assert_eq!(cluster.model().scheme(), scheme(expected), "{node_count} nodes, {started_count} before");
        }
    }
}

#[test]
fn a_small_disk_is_no_spare_node_and_costs_no_capacity() {
    for (large_count, expected) in [(4, "2+2"), (6, "2+2"), (7, "3+3"), (8, "3+3")] {
        for small_size in [5, 200] {
            let mut cluster = VotingCluster::of(&vec![1000; large_count]);
            cluster.join(small_size, NEW);
            assert_eq!(cluster.model().scheme(), scheme(expected), "{large_count} large nodes and {small_size} GB");
        }
    }
}

#[test]
fn the_rule_holds_once_all_voters_run_0_7() {
    for (upgraded_count, expected) in [(0, "3+3"), (4, "3+3"), (5, "2+2")] {
        let mut cluster = grown_under_0_6(5);
        start(&mut cluster, 0..upgraded_count);
        cluster.join(1000, NEW);
        assert_eq!(cluster.model().scheme(), scheme(expected), "{upgraded_count} upgraded");
    }
    let mut model = VotingCluster::of(&[1000; 6]).model();
    model.apply(&[ClusterChange::Join { zone: "new".into(), capacity: 1000 * GB }]);
    model.decision = scheme("2+2").into();
    let newcomer = model.nodes.get_mut(&node(5)).unwrap();
    newcomer.is_excluded_from_vote = true;
    newcomer.ignores_spare_rule = true;
    assert!(!model.has_better_scheme(), "a node without a vote neither ends the rule nor counts as spare");
}

#[test]
fn an_existing_cluster_keeps_its_parity_and_is_offered_the_alternative() {
    for (node_count, kept, offered) in [(6, "3+3", "2+2"), (8, "4+4", "3+3"), (12, "6+6", "5+5")] {
        let mut cluster = grown_under_0_6(node_count);
        start(&mut cluster, 0..node_count);
        cluster.all_vote();
        let model = cluster.model();
        assert_eq!(model.scheme(), scheme(kept));
        assert_eq!(model.scheme_with_spare_node(), Some(scheme(offered)));
        assert!(model.schemes_to_offer().contains(&scheme(offered)));

        // The next node becomes the spare, and the one after it does not use that up.
        for _ in 0..2 {
            cluster.join(1000, NEW);
            assert_eq!((cluster.model().scheme(), cluster.model().scheme_with_spare_node()), (scheme(kept), None));
        }
    }
}

#[test]
fn a_cluster_that_loses_its_spare_node_keeps_its_parity() {
    let mut cluster = VotingCluster::of(&[1000; 7]);
    cluster.lose(6);
    assert_eq!(cluster.model().scheme(), scheme("3+3"));
}

#[test]
fn a_person_may_choose_the_full_width() {
    let mut cluster = VotingCluster::of(&[1000; 6]);
    assert!(cluster.model().schemes_to_offer().contains(&scheme("3+3")));
    cluster.0.merge(&cluster.0.admin_records().choose_scheme(&key(99), scheme("3+3")));
    cluster.all_vote();
    assert_eq!(cluster.model().scheme(), scheme("3+3"));
}

#[test]
fn a_planned_cluster_gets_the_scheme_of_a_real_one() {
    let unequal = [1000, 500, 1000, 4000, 2000, 2000, 300, 2000, 1000];
    for gigabytes in [&[1000; 9][..], &unequal, &[1600, 1600, 100, 100]] {
        let mut cluster = VotingCluster::of(&[]);
        let mut capacities = Vec::new();
        for size in gigabytes {
            cluster.join(*size, NEW);
            capacities.push(size * GB);
            assert_eq!(PlannedCluster::of_disks(&capacities, 0.8).scheme, cluster.model().scheme(), "{capacities:?}");
        }
    }
    assert_eq!(PlannedCluster::of_disks(&[1000 * GB; 8], 0.4).scheme, scheme("2+6"));
}

#[test]
fn the_estimate_of_another_scheme_counts_the_space_that_it_takes() {
    let cluster = VotingCluster::of(&[1000; 4]);
    let waits_for_new_node = |gigabytes: u64| {
        let reply = StatusReply { used: gigabytes * GB, ..StatusReply::default() };
        let replies = [&reply; 4].into_iter();
        SchemePlanner::estimate_after_recode(&cluster.0, replies, scheme("2+2"), scheme("1+2")).replacement_ms > 0
    };
    assert_eq!([400, 500].map(waits_for_new_node), [false, true]);
}
