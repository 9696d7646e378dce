//! Estimates the cluster's annual probability of loss as it is now, and the time to rebuild each node.
//!
//! The planner's figure is for new data, on a cluster whose nodes are all up. Stored data may be weaker, because it has
//! another scheme or lacks shards. So the same model is also applied to the shards and nodes that answer, as if nothing
//! more were repaired or came back, and the worst result counts.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterOverview, MemberState, Replies, SafetyAnswer, id_prefix, replies_of_members, total};
use crate::capacity::planner::{NodeProfile, SchemePlanner};
use crate::id::NodeId;
use crate::member::MemberTable;
use crate::stripe::Scheme;
use crate::wire::StatusReply;

/// The durability of a cluster's weakest data, and the work that each node's failure would cause.
#[derive(Debug, Clone, PartialEq)]
pub struct RiskEstimate {
    /// The probability that the weakest vault loses data within a year. It is 1 while data is unreadable, and `None`
    /// while the verdict is unknown.
    pub yearly_loss: Option<f64>,
    /// For each node that is not lost, the milliseconds of transfers in which the others would rebuild its shards.
    pub transfer_ms: BTreeMap<NodeId, u64>,
}

impl RiskEstimate {
    /// Evaluates the `replies` from which `overview` was computed. `scheme` is the one for new data.
    #[must_use]
    pub fn of<'a>(
        table: &MemberTable,
        overview: &ClusterOverview,
        replies: impl IntoIterator<Item = (NodeId, &'a StatusReply)>,
        scheme: Scheme,
    ) -> Self {
        let replies = replies_of_members(table, replies);
        let schemes = effective_schemes(&replies, scheme, overview.verdict.tolerated_failures);
        let yearly_loss = match overview.verdict.answer {
            SafetyAnswer::Unknown => None,
            SafetyAnswer::No => Some(1.0),
            SafetyAnswer::Yes | SafetyAnswer::Careful => {
                let of_new_data = SchemePlanner::estimate_for_cluster(table, replies.values().copied(), scheme);
                let of_stored_data = worst_yearly_loss(table, overview, &replies, &schemes);
                let without_spare_node = overview.spare_nodes.stored_estimate().map_or(0.0, |it| it.yearly_loss);
                Some(of_new_data.yearly_loss.max(of_stored_data).max(without_spare_node))
            }
        };

        // A rebuild reads k shards, so the largest k is the slowest.
        let max_k = schemes.iter().map(|stored| stored.k()).fold(scheme.k(), usize::max);
        let rate = SchemePlanner::of(table).rebuild_rate(max_k, replies.values().map(|status| status.repair_rate));
        let not_lost = overview.members.iter().filter(|member| member.state != MemberState::Lost);
        let transfer_ms = not_lost.map(|member| (member.id, (member.used_bytes as f64 * 1e3 / rate) as u64)).collect();
        Self { yearly_loss, transfer_ms }
    }
}

/// Returns an *effective* scheme for each k of the stored stripes: k, plus the fewest parity shards that such a stripe
/// has on the nodes that answer. For example, 4+4 with two holders away is effectively 4+2.
///
/// `tolerated_failures` is what the verdict has proven for all data. No effective scheme has less parity than that.
fn effective_schemes(replies: &Replies<'_>, scheme: Scheme, tolerated_failures: Option<u64>) -> Vec<Scheme> {
    let Some(proven_parity) = tolerated_failures.map(|count| count as usize) else { return Vec::new() };
    let answering = BTreeSet::from_iter(replies.keys().map(|node| id_prefix(&node.0)));
    let mut parity_by_k = BTreeMap::new();
    for report in replies.values().filter_map(|status| status.count.as_ref()) {
        let is_up = |index: u32| report.sources.get(index as usize).is_some_and(|it| answering.contains(&it.node));
        // A report groups the stripes by their set of holders, and `needed` is their k. Skip possibly interrupted
        // uploads (`is_doubtful`), and the entry that merges all but the weakest sets (`is_rest`), which has no real k.
        for set in report.vaults.iter().flat_map(|vault| &vault.sets).filter(|set| !set.is_rest && !set.is_doubtful) {
            let k = set.needed as usize;
            let up_count = set.holders.iter().filter(|index| is_up(**index)).count();
            let parity = up_count.saturating_sub(k).max(proven_parity);
            parity_by_k.entry(k).and_modify(|least| *least = parity.min(*least)).or_insert(parity);
        }
    }
    // If the verdict is worse than all of these, a holder has lost shards since the reports were made. The verdict does
    // not say of which stripes, so assume those with the largest k, which are the most likely to lose further shards.
    if parity_by_k.values().all(|parity| *parity > proven_parity) {
        let largest_k = parity_by_k.keys().copied().fold(scheme.k(), usize::max);
        parity_by_k.insert(largest_k, proven_parity);
    }
    parity_by_k.into_iter().filter_map(|(k, parity)| Scheme::new(k, parity).ok()).collect()
}

/// Returns the highest annual probability of loss among `schemes`, on the nodes that have answered.
fn worst_yearly_loss(
    table: &MemberTable,
    overview: &ClusterOverview,
    replies: &Replies<'_>,
    schemes: &[Scheme],
) -> f64 {
    let staying = table.members().filter(|record| !record.leaving && replies.contains_key(&record.node()));
    let planner = SchemePlanner::new(staying.map(|record| NodeProfile::of(table, record)));
    let used_bytes = || overview.members.iter().filter(|it| it.state != MemberState::Lost).map(|it| it.used_bytes);
    let on_fullest_node = used_bytes().max().unwrap_or(0);
    let total_bytes = total(used_bytes());
    let yearly_loss = |scheme: &Scheme| {
        let rates = replies.values().map(|status| status.repair_rate);
        let transfer_ms = planner.transfer_time_ms(*scheme, on_fullest_node, rates);
        planner.estimate_with_rebuild(*scheme, transfer_ms, total_bytes).yearly_loss
    };
    schemes.iter().map(yearly_loss).fold(0.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Count, HolderSet, Source, VaultCount};

    #[test]
    fn a_loss_that_no_report_shows_yet_is_charged_to_the_largest_k() {
        let nodes = Vec::from_iter((0..8).map(|number| NodeId([number; 32])));
        let sources = nodes.iter().map(|node| Source { node: id_prefix(&node.0), ..Source::default() }).collect();
        let sets = vec![HolderSet { holders: (0..8).collect(), needed: 6, ..HolderSet::default() }];
        let count = Count { vaults: vec![VaultCount { sets, ..VaultCount::default() }], sources, ..Count::default() };
        let status = StatusReply { count: Some(count), ..StatusReply::default() };
        let replies = nodes.iter().map(|node| (*node, &status)).collect();
        let schemes = effective_schemes(&replies, Scheme::new(2, 2).unwrap(), Some(1));
        assert_eq!(schemes, [Scheme::new(6, 1).unwrap()]);
    }
}
