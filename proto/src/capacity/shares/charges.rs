//! Finds how many of each member's stored bytes are *charged*, that is, count against the member's share of the
//! cluster's space. An *account* has the figures for all vaults of one member.
//!
//! A node holds only one shard of each stripe, so stripes can fill only a part of a disk that is far larger than the
//! others. That part is its *usable* space. Bytes outside it take no space from anybody, and are not charged.
//!
//! A *silent* node is one that has sent no usage report. An account's `stored_bytes` already includes a guess that such
//! nodes are as full as the average. A wrong guess must not stop a backup, so there is also a lower bound for the
//! charge.

use std::collections::BTreeMap;

use super::{AccountUsage, UsableSpace, compute_shares};
use crate::id::NodeId;

/// The small weight of a member's total size when uncharged bytes are divided. It is the tie-breaker when no member's
/// data is spread unevenly.
const TOTAL_SIZE_WEIGHT: f64 = 0.001;

/// What an account may store, and what counts against that.
pub(super) struct Demand {
    /// The bytes that the member may store; `None` if no share applies.
    pub(super) share: Option<f64>,
    /// The stored bytes that count against the share.
    pub(super) charged: f64,
}

/// Returns the demand of each account. `node_totals` has the total bytes on each node that has reported.
///
/// The reports do not say whose bytes lie outside the usable space. So those bytes are divided among the members by how
/// unevenly each one's data is spread. For example, with three copies on disks of 10, 3 and 3 TB, one member stores 5,
/// 1 and 1 TB, and another 1 TB on each. Then 4 TB lie outside, nearly all of which count as the first member's. So
/// each member is charged about 3 TB.
pub(super) fn compute_demands(
    space: &UsableSpace,
    usages: &[AccountUsage],
    node_totals: &BTreeMap<NodeId, u64>,
) -> Vec<Demand> {
    let stored_bytes: f64 = usages.iter().map(|usage| usage.account.stored_bytes as f64).sum();
    let weight_of = |usage: &AccountUsage| {
        space.bytes_beyond_full_stripes(&usage.bytes_by_node) + TOTAL_SIZE_WEIGHT * usage.account.stored_bytes as f64
    };
    let total_weight = usages.iter().map(weight_of).sum::<f64>().max(1.0);
    let uncharged_per_weight = space.bytes_outside_usable_space(stored_bytes, node_totals) / total_weight;
    let demand_of = |(usage, share): (&AccountUsage, Option<f64>)| {
        let uncharged_bytes = uncharged_per_weight * weight_of(usage);
        Demand { share, charged: (usage.account.stored_bytes as f64 - uncharged_bytes).max(0.0) }
    };
    usages.iter().zip(compute_shares(space, usages)).map(demand_of).collect()
}

/// Returns the bytes that are certainly charged to each account, whatever the silent nodes hold.
///
/// Silent nodes cannot simply count as empty, since all data would then look unevenly spread, and nothing would be
/// charged. So each is first assumed to be as full as the emptiest node that has reported. The assumed bytes are
/// subtracted again at the end, because repair may already have rebuilt them on the other nodes.
///
/// For example, two of three equal nodes report 10 and 8 GB. The average guess makes that 27 GB, and the low guess
/// 26 GB. The charge is computed for 26 GB, and the assumed 8 GB are subtracted, which leaves at most 18 GB.
pub(super) fn charged_lower_bounds(
    space: &UsableSpace,
    usages: &[AccountUsage],
    node_totals: &BTreeMap<NodeId, u64>,
) -> Vec<f64> {
    if space.has_sampled_reports() {
        // The cluster is so large that only a sample of its nodes is asked. A silent node need not be down, and the
        // average is a good guess.
        return compute_demands(space, usages, node_totals).iter().map(|demand| demand.charged).collect();
    }
    let mut usages = usages.to_vec();
    let mut assumed_totals = node_totals.clone();
    let mut assumed_by_account = Vec::new();
    for usage in &mut usages {
        assumed_by_account.push(assume_minimum_on_silent_nodes(space, usage, node_totals, &mut assumed_totals));
    }
    let demands = compute_demands(space, &usages, &assumed_totals);
    let without_assumed = |(demand, assumed_bytes): (&Demand, u64)| (demand.charged - assumed_bytes as f64).max(0.0);
    demands.iter().zip(assumed_by_account).map(without_assumed).collect()
}

/// Replaces an account's average guess for the silent nodes by a low one, and adds that to `assumed_totals`. Returns
/// how many of the account's bytes are still guessed.
fn assume_minimum_on_silent_nodes(
    space: &UsableSpace,
    usage: &mut AccountUsage,
    node_totals: &BTreeMap<NodeId, u64>,
    assumed_totals: &mut BTreeMap<NodeId, u64>,
) -> u64 {
    let reported_bytes = usage.bytes_by_node.values().copied().fold(0, u64::saturating_add);
    let mut low_estimate = reported_bytes;
    for (node, bytes) in space.min_bytes_on_silent_nodes(&usage.bytes_by_node, node_totals) {
        usage.bytes_by_node.insert(node, bytes);
        let node_total = assumed_totals.entry(node).or_default();
        *node_total = node_total.saturating_add(bytes);
        low_estimate = low_estimate.saturating_add(bytes);
    }
    usage.account.stored_bytes = usage.account.stored_bytes.min(low_estimate);
    usage.account.stored_bytes.saturating_sub(reported_bytes)
}
