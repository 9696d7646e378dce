//! Tests that the preview of a node's replacement holds, although the removal comes before the join.

use super::*;

const HOUR_MS: u64 = 3_600_000;

fn evict(cluster: &mut VotingCluster, number: usize, now_ms: u64) {
    cluster.0.add_removal(RemovalStatement::issue(&key(99), node(number), RemovalReason::Evicted, now_ms));
}

/// Starts node `number` with the zone and the disk of node `former`.
fn start_successor(cluster: &mut VotingCluster, number: usize, former: usize, now_ms: u64) {
    let mut record = MemberRecord::clone(cluster.0.record(&node(former)).unwrap());
    record.cert = MemberCert::issue(&key(99), node(number), record.cert.zone(), u64::MAX, now_ms);
    cluster.0.add_record(record.sign(&key(number)));
}

#[test]
fn votes_wait_an_hour_for_the_successor_of_an_evicted_node() {
    let mut cluster = VotingCluster::of(&[100; 5]);
    // The second time, the member's first node must not count as the successor of the second.
    for (evicted, now_ms) in [(4, 100 * HOUR_MS), (5, 200 * HOUR_MS)] {
        assert!(!awaits_successor(&cluster.0, now_ms));
        evict(&mut cluster, evicted, now_ms);
        assert!(awaits_successor(&cluster.0, now_ms + HOUR_MS / 2), "node {evicted}");
        assert!(!awaits_successor(&cluster.0, now_ms + HOUR_MS));
        start_successor(&mut cluster, evicted + 1, evicted, now_ms);
        assert!(!awaits_successor(&cluster.0, now_ms + HOUR_MS / 2));
    }
}

#[test]
fn a_preview_names_the_scheme_that_comes_if_the_successor_is_late() {
    let mut cluster = VotingCluster::of(&[1600, 1600, 100, 100]);
    let join = ClusterChange::Join { zone: "1".into(), capacity: 1600 * GB };
    let preview = cluster.model().preview(&[join.clone(), ClusterChange::DeclareLostOrEvict(node(1))]);
    assert_eq!(preview.scheme, "1+1");
    assert_eq!(cluster.model().preview(&[join]).scheme_if_successor_is_late, None);

    evict(&mut cluster, 1, 0);
    cluster.all_vote();
    start_successor(&mut cluster, 4, 1, 2 * HOUR_MS);
    cluster.all_vote();
    assert_eq!(cluster.model().scheme().m(), 2);
    assert_eq!(preview.scheme_if_successor_is_late, Some(cluster.model().scheme().to_string()));
    assert!(preview.to_string().contains("does not run within an hour"), "{preview}");
}
