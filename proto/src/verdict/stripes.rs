//! Sums the stripe statistics in the members' status replies, for `cluster status` and the metrics.
//!
//! Each node regularly *surveys* (checks the shards of) the stripes for which it is the first holder that is up, so
//! each stripe is counted once. A stripe's *spare* shards are its reachable shards beyond the k that a read needs.

use std::collections::BTreeSet;

use super::node_problems::{NodeProblemKind, storage_fault};
use super::shortfall::Reason;
use super::{Replies, shortfall, total};
use crate::human::pluralize;
use crate::id::NodeId;
use crate::member::MemberTable;
use crate::wire::{Shortfall, StatusReply};

/// The number of buckets in the histogram of spare shards.
pub const SPARE_BUCKETS: usize = 16;

/// A survey that is older than this is stale. Nodes survey once a minute by default.
const MAX_SURVEY_AGE_MS: u64 = 10 * 60_000;

/// A stripe of up to this many shards may be whole on fewer nodes: under the scheme 1+1, its third copy is optional.
const MAX_WIDTH_WITH_OPTIONAL_COPY: usize = 3;

/// Stripes by condition, summed over the nodes that answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StripeTotals {
    /// Stripes whose shards are all on nodes that are up.
    pub whole: u64,
    /// Stripes with some shards on nodes that are temporarily away.
    pub waiting: u64,
    /// Stripes with missing shards.
    pub degraded: u64,
    /// Stripes with missing or unreachable shards that tolerate at most one more failure.
    pub at_risk: u64,
    /// Stripes with fewer than k reachable shards.
    pub unreadable: u64,
    /// Stripes that were never seen complete, most likely from interrupted uploads.
    pub unconfirmed: u64,
    /// Stripes whose rebuilt shards do not match the header.
    pub malformed: u64,
    /// Stripes that have not been surveyed yet.
    pub unknown: u64,
    /// Members, whether they answered or not.
    pub member_count: u64,
    /// Members that did not answer.
    pub silent_node_count: u64,
    /// Whether so many members are silent that some stripes may be counted by no node.
    pub may_miss_stripes: bool,
    /// Nodes whose survey is missing, stale, or from before nodes came or went.
    pub unsurveyed_node_count: u64,
    /// Nodes that cannot write. Repair takes them for full.
    pub unwritable_node_count: u64,
    /// Nodes that can write, but have no free space.
    pub full_node_count: u64,
    /// Shards that the nodes hold.
    pub shards: u64,
    /// The remaining repair time of the busiest node, in milliseconds.
    pub repair_left_ms: u64,
    /// The same, but only for the work that can run now. The rest has to wait, for example for absent nodes.
    pub unblocked_repair_left_ms: u64,
    /// Stripes queued for repair.
    pub queued: u64,
    /// Stripes by the number of shards that they can still lose. The last bucket includes higher numbers.
    pub by_spare: Vec<u64>,
    /// Shards that have yet to move off leaving nodes.
    pub leaving_shards: u64,
    /// Shards moving to new homes because nodes joined or left.
    pub moving_shards: u64,
    /// Why stripes still lack shards. Reasons that need an operator come first.
    pub shortfalls: Vec<Shortfall>,
}

impl StripeTotals {
    /// Sums the `replies`. `min_stripe_width` is the fewest shards that any stripe has.
    pub(super) fn sum(table: &MemberTable, replies: &Replies<'_>, min_stripe_width: usize) -> Self {
        let members: BTreeSet<NodeId> = table.members().map(|record| record.node()).collect();
        let sum = |figure: &dyn Fn(&StatusReply) -> u64| total(replies.values().map(|status| figure(status)));
        let bucket_count =
            replies.values().map(|status| status.stripes_by_spare.len().min(SPARE_BUCKETS)).max().unwrap_or(0);
        let bucket = |spare: usize| sum(&|status| status.stripes_by_spare.get(spare).copied().unwrap_or(0));
        let silent_count = members.len() - replies.len();
        // A reply's `margin` is the node's summary of its stripes and its repair work.
        let unblocked_repair_times = replies.values().filter_map(|status| Some(status.margin.as_ref()?.repairing_ms));
        let mut shortfalls = shortfall::sum(replies.values().flat_map(|status| &status.shortfalls));
        // A stripe is *blocked* if the nodes that are up could not make it whole. Version 0.6 does not report that. But
        // all waiting stripes are blocked if even the narrowest has more shards than there are answering nodes.
        let narrowest = replies.values().filter_map(|status| status.margin.as_ref()?.narrowest).min();
        if narrowest.is_some_and(|width| width as usize > replies.len().max(MAX_WIDTH_WITH_OPTIONAL_COPY)) {
            for shortfall in shortfalls.iter_mut().filter(|shortfall| shortfall.reason() == Reason::Away) {
                shortfall.blocked = shortfall.stripes;
            }
        }
        Self {
            whole: sum(&|status| status.stripes_whole),
            waiting: sum(&|status| status.stripes_waiting),
            degraded: sum(&|status| status.stripes_degraded),
            at_risk: sum(&|status| status.stripes_at_risk),
            unreadable: sum(&|status| status.stripes_unreadable),
            unconfirmed: sum(&|status| status.stripes_unconfirmed),
            malformed: sum(&|status| status.stripes_malformed),
            unknown: sum(&|status| status.stripes_unknown),
            member_count: members.len() as u64,
            silent_node_count: silent_count as u64,
            may_miss_stripes: silent_count >= min_stripe_width,
            unsurveyed_node_count: count_stale_surveys(&members, replies),
            unwritable_node_count: sum(&|status| u64::from(storage_fault(status).is_some())),
            full_node_count: sum(&|status| u64::from(NodeProblemKind::Full.find_in(status).is_some())),
            shards: sum(&|status| status.shards),
            repair_left_ms: replies.values().map(|status| status.repair_left_ms).max().unwrap_or(0),
            unblocked_repair_left_ms: unblocked_repair_times.max().unwrap_or(0),
            queued: sum(&|status| status.repair_queue),
            by_spare: (0..bucket_count).map(bucket).collect(),
            leaving_shards: sum(&|status| if status.leaving { status.shards } else { 0 }),
            moving_shards: sum(&|status| status.moving_shards),
            shortfalls,
        }
    }

    /// Returns whether some nodes refuse shards, and all of them do so because they cannot write.
    #[must_use]
    pub fn are_refusals_due_to_storage_faults(&self) -> bool {
        self.unwritable_node_count > 0 && self.full_node_count == 0
    }

    /// Returns whether `shortfall` is reported as a lack of space, but is caused by nodes that cannot write.
    #[must_use]
    pub fn is_due_to_storage_fault(&self, shortfall: &Shortfall) -> bool {
        shortfall.reason() == Reason::Full && self.are_refusals_due_to_storage_faults()
    }

    /// Like `Shortfall::message`, but names a cause that only the replies of all nodes show.
    #[must_use]
    pub fn shortfall_message(&self, shortfall: &Shortfall) -> String {
        format!("{} {}", shortfall.stripes, self.shortfall_predicate(shortfall))
    }

    /// Returns that sentence without the number.
    #[must_use]
    pub fn shortfall_predicate(&self, shortfall: &Shortfall) -> String {
        if !self.is_due_to_storage_fault(shortfall) {
            return shortfall.predicate();
        }
        let nodes = pluralize(self.unwritable_node_count, "node", "nodes");
        format!("cannot be repaired while {nodes} cannot write to disk: have that checked, or add nodes")
    }

    /// Returns the number of stripes that were once complete.
    #[must_use]
    pub fn confirmed_stripe_count(&self) -> u64 {
        total([self.whole, self.waiting, self.degraded, self.at_risk, self.unreadable])
    }

    /// Returns the counts under their names in metrics and JSON.
    #[must_use]
    pub fn conditions(&self) -> [(&'static str, u64); 8] {
        [
            ("whole", self.whole),
            ("waiting", self.waiting),
            ("degraded", self.degraded),
            ("at_risk", self.at_risk),
            ("unreadable", self.unreadable),
            ("unconfirmed", self.unconfirmed),
            ("malformed", self.malformed),
            ("unknown", self.unknown),
        ]
    }

    /// Returns the worst condition, which is the field `verdict` of `cluster status --json`.
    #[must_use]
    pub fn worst_condition(&self) -> &'static str {
        // A stripe that looks like an interrupted upload may be a complete one, whose other shards are on silent nodes.
        let may_hide_losses = self.may_miss_stripes || (self.unconfirmed > 0 && self.silent_node_count > 0);
        // Shards without any stripe mean that the surveys have not covered them yet.
        let has_uncounted_shards = self.confirmed_stripe_count() == 0 && self.shards > 0;
        let is_survey_incomplete = self.unsurveyed_node_count > 0 || self.unknown > 0 || has_uncounted_shards;
        if self.unreadable > 0 {
            "unreadable"
        } else if self.at_risk > 0 {
            "at risk"
        } else if may_hide_losses || is_survey_incomplete {
            "not yet known"
        } else if self.degraded > 0 {
            "repairing"
        } else if self.by_spare.first().is_some_and(|count| *count > 0) {
            "nothing to spare"
        } else {
            "safe"
        }
    }
}

/// Counts the nodes whose last survey may not describe the cluster as it is now.
fn count_stale_surveys(members: &BTreeSet<NodeId>, replies: &Replies<'_>) -> u64 {
    // A survey from before some node's start was made without that node. So a survey must also be no older than the
    // shortest uptime.
    let max_age_ms = replies.values().map(|status| status.uptime_ms).fold(MAX_SURVEY_AGE_MS, u64::min);
    let is_current = |node: NodeId, status: &StatusReply| {
        sees_same_nodes_up(node, status, members, replies)
            && !status.survey_outdated
            && status.survey_age_ms <= max_age_ms
    };
    replies.iter().filter(|(node, status)| !is_current(**node, status)).count() as u64
}

/// Whether `node` considers exactly those members up that have sent the `replies`.
fn sees_same_nodes_up(node: NodeId, status: &StatusReply, members: &BTreeSet<NodeId>, replies: &Replies<'_>) -> bool {
    if status.up.is_empty() {
        // The reply does not list the nodes, so only their number can be compared.
        return status.members_up == replies.len() as u64;
    }
    let up_members = status.up.iter().filter_map(|id| NodeId::from_slice(id)).filter(|id| members.contains(id));
    up_members.chain([node]).collect::<BTreeSet<_>>().iter().eq(replies.keys())
}
