//! Decides whether the votes on the scheme wait for a *successor*, the new node that a member sets up for a lost one.
//!
//! For example, when one of five nodes is replaced, the ring briefly has four. A scheme for those four would stay in
//! force after the fifth has joined, since the cluster never gives up parity by itself.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::id::NodeId;
use crate::member::{MemberStatus, MemberTable, SignedRecord};

/// How long votes wait for a successor.
pub const SUCCESSOR_WAIT: Duration = Duration::from_secs(3600);

/// Returns whether a node was replaced, or has just been evicted or reported lost, and its successor does not run yet.
#[must_use]
pub fn awaits_successor(table: &MemberTable, now_ms: u64) -> bool {
    let is_recent = |issued_ms: u64| u128::from(now_ms.abs_diff(issued_ms)) < SUCCESSOR_WAIT.as_millis();
    let recent_reports = table.losses().reported_lost().filter(|report| is_recent(report.issued_ms));
    let mut gone_nodes: BTreeSet<NodeId> = table.admin_records().replaced_nodes().map(|(node, _)| node).collect();
    gone_nodes.extend(recent_reports.map(|report| report.record.node()));
    let nodes = table.records().map(SignedRecord::node);
    gone_nodes.extend(nodes.filter(|node| table.evicted_at_ms(node).is_some_and(is_recent)));

    // A member's nodes share a zone. So any other node in that zone counts as a successor if it is still a member, or
    // if it joined later than the node that is gone.
    let has_successor = |gone: &SignedRecord| {
        let mut candidates = table.records().filter(|record| record.cert.zone() == gone.cert.zone());
        candidates.any(|record| {
            let is_member = table.status(&record.node()) == Some(MemberStatus::Member);
            !gone_nodes.contains(&record.node()) && (is_member || record.cert.issued_ms > gone.cert.issued_ms)
        })
    };
    gone_nodes.iter().filter_map(|node| table.record(node)).any(|gone| !has_successor(gone))
}
