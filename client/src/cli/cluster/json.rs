//! `cluster status --json`: an object for each node, and one for the cluster. Scripts rely on every field and value.
//!
//! A *short* stripe lacks shards. A stripe's *spare* shards are those that it can still lose. A *silent* node has not
//! replied, and an *unsurveyed* one has not yet counted its stripes.

use potluck_engine::cluster::NodeStatus;
use potluck_engine::health::NodeReports;
use potluck_proto::member::MemberStatus;
use potluck_proto::verdict::node_problems::NodeProblemKind;
use potluck_proto::wire::Shortfall;
use serde_json::{Value, json};

use super::figures::{AwaySince, used_percent};
use super::risks::{Distrust, distrusted_nodes};

pub(super) fn objects(reports: &NodeReports, away_since_ms: &AwaySince) -> Vec<Value> {
    let distrust = distrusted_nodes(reports);
    let nodes = reports.nodes.iter().map(|node| {
        let distrust = distrust.get(&node.node).copied().unwrap_or_default();
        node_object(reports, node, distrust, away_since_ms.get(&node.node).copied())
    });
    nodes.chain([cluster_object(reports)]).collect()
}

/// Describes the whole cluster. The field `safety` holds the verdict, whereas the field `verdict` is only the condition
/// of the worst stripe.
fn cluster_object(reports: &NodeReports) -> Value {
    let stripes = &reports.overview.stripes;
    json!({
        "cluster": reports.cluster.to_string(),
        "scheme": reports.cluster_scheme().to_string(),
        "total_used_bytes": reports.overview.used_bytes,
        "total_capacity_bytes": reports.overview.capacity_bytes,
        "total_used_percent": used_percent(reports.overview.used_bytes, reports.overview.capacity_bytes),
        "safety": reports.overview.verdict,
        "verdict": stripes.worst_condition(),
        "stripes": Value::from_iter(stripes.conditions()),
        "short_stripes": short_object(&stripes.shortfalls),
        "stripes_by_spare_shards": stripes.by_spare,
        "spare_nodes": reports.overview.spare_nodes.count(reports.scheme),
        "repair_blocked": reports.overview.spare_nodes.blocked_repair().is_some(),
        "repair_queue": stripes.queued,
        "repair_left_ms": stripes.repair_left_ms,
        "leaving_shards": stripes.leaving_shards,
        "moving_shards": stripes.moving_shards,
        "trash_bytes": reports.sum(|status| status.trash),
        "trash_ready_bytes": reports.sum(|status| status.trash_ready),
        "old_copies_bytes": reports.old_copies().map_or(0, |copies| copies.bytes),
        "old_copies_left_ms": reports.old_copies().map(|copies| copies.left_ms),
        "nodes": stripes.member_count,
        "nodes_silent": stripes.silent_node_count,
        "nodes_unsurveyed": stripes.unsurveyed_node_count,
        "few_zones": reports.has_few_zones,
    })
}

/// The stripes that still lack shards, keyed by reason.
fn short_object(short: &[Shortfall]) -> Value {
    let parts = short.iter().map(|part| {
        let object = json!({ "stripes": part.stripes, "bytes": part.bytes, "wait_ms": part.wait_ms });
        (part.reason().name().to_string(), object)
    });
    parts.collect::<serde_json::Map<_, _>>().into()
}

/// Returns the value of a node's field `state`.
fn state(node: &NodeStatus) -> &'static str {
    match (node.status, node.reply()) {
        (MemberStatus::Left, _) => "left",
        (MemberStatus::Lost, _) => "lost",
        (MemberStatus::Evicted, _) => "evicted",
        (MemberStatus::Member, Some(status)) if status.leaving => "leaving",
        (MemberStatus::Member, Some(status)) if status.full => "up, full",
        (MemberStatus::Member, Some(_)) => "up",
        (MemberStatus::Member, None) => "down",
    }
}

/// Describes one node. `distrust` counts the other nodes that give it shards only as a last resort (`suspect`), or not
/// at all (`excluded`).
fn node_object(reports: &NodeReports, node: &NodeStatus, distrust: Distrust, away_since_ms: Option<u64>) -> Value {
    let member = reports.member(node.node);
    let counted = member.filter(|_| node.status == MemberStatus::Member);
    let mut value = json!({
        "node": node.node.to_string(),
        "name": member.and_then(|member| member.name.as_ref()),
        "label": reports.label(node.node),
        "zone": node.record.cert.zone(),
        "state": state(node),
        "storage_fault": member.and_then(|member| member.storage_fault).map(NodeProblemKind::name),
        "away_since_ms": away_since_ms,
        "used_percent": counted.and_then(|member| used_percent(member.used_bytes, member.capacity_bytes)),
        "addresses": node.record.addresses,
        "may_invite": reports.inviters.contains(&node.node),
        "suspect_to": distrust.suspect,
        "excluded_by": distrust.excluded,
    });
    match &node.answer {
        Some(Ok(status)) => {
            value["used_bytes"] = status.used.into();
            value["reached"] = member.and_then(|member| member.reachability.clone()).into();
            value["trash_bytes"] = status.trash.into();
            value["trash_ready_bytes"] = status.trash_ready.into();
            value["capacity_bytes"] = status.capacity.into();
            value["shards"] = status.shards.into();
            value["excess_bytes"] = status.excess.into();
            // The excess is what the node holds beyond its capacity. `u64::MAX` means that no other node takes it over.
            value["excess_left_ms"] = Some(status.excess_left_ms).filter(|left| *left != u64::MAX).into();
            value["software"] = status.software.clone().into();
            value["uptime_ms"] = status.uptime_ms.into();
            value["repaired_bytes"] = status.repaired_bytes.into();
            value["corrupt_shards"] = status.corrupt_shards.into();
            value["clock_ahead_ms"] = status.clock_ahead_ms.into();
        }
        no_reply => {
            // Without a reply, use the approximate figures in its member record.
            value["about_used_bytes"] = node.record.used().into();
            value["capacity_bytes"] = node.record.weight().into();
            value["software"] = node.record.software.clone().into();
            if let Some(Err(error)) = no_reply {
                value["error"] = error.to_string().into();
            }
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use potluck_proto::verdict::shortfall::Reason;

    use super::*;

    #[test]
    fn reasons_are_keys() {
        let parts = [Shortfall { reason: Reason::Full.into(), stripes: 1, ..Shortfall::default() }];
        assert_eq!(short_object(&parts), json!({ "full": { "stripes": 1, "bytes": 0, "wait_ms": 0 } }));
    }
}
