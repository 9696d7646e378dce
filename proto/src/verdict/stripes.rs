//! Sums the members' counts of stripes. Each stripe is counted by its first holder that is up.

use std::collections::BTreeSet;

use super::{Heard, total};
use crate::id::NodeId;
use crate::member::MemberTable;
use crate::short;
use crate::wire::{Short, StatusReply};

/// Buckets in the histogram of spare shards.
pub const SPARES: usize = 16;

/// An older count is stale. Nodes count once a minute by default.
const COUNT_OLD_MS: u64 = 10 * 60_000;

/// Stripes by condition, summed over the nodes that answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stripes {
    /// All shards are on nodes that are up.
    pub whole: u64,
    /// Some shards are on sleeping nodes.
    pub waiting: u64,
    /// Some shards are missing.
    pub degraded: u64,
    /// Shards are missing or asleep, and at most one is spare.
    pub at_risk: u64,
    /// Fewer than k shards are reachable.
    pub unreadable: u64,
    /// Never seen whole: most likely interrupted uploads.
    pub unconfirmed: u64,
    /// Rebuilt shards do not match the header.
    pub malformed: u64,
    /// Not looked at yet.
    pub unknown: u64,
    /// Members, whether they answered or not.
    pub members: u64,
    /// Members that did not answer.
    pub silent: u64,
    /// So many are silent that some stripes may be counted by no node.
    pub blind: bool,
    /// Nodes whose count is missing, old, or from before nodes came or went.
    pub unsurveyed: u64,
    /// Shards that the nodes hold.
    pub shards: u64,
    /// The remaining repair time of the busiest node, in milliseconds.
    pub repair_left_ms: u64,
    /// The same without the work that waits, as for sleeping nodes. Older nodes do not report this.
    pub repairing_ms: u64,
    /// Stripes queued for repair.
    pub queued: u64,
    /// Stripes by the number of shards that they can still lose. The last bucket includes higher numbers.
    pub by_spare: Vec<u64>,
    /// Shards that are still to move from nodes that leave.
    pub leaving_shards: u64,
    /// Shards moving to new homes because nodes joined or left.
    pub moving_shards: u64,
    /// Why stripes still lack shards; reasons that need an operator come first. Older nodes do not report this.
    pub short: Vec<Short>,
}

impl Stripes {
    pub(super) fn sum(table: &MemberTable, heard: &Heard<'_>, narrowest: usize) -> Self {
        let members: BTreeSet<NodeId> = table.members().map(|record| record.node()).collect();
        let sum = |figure: &dyn Fn(&StatusReply) -> u64| total(heard.values().map(|status| figure(status)));
        // A survey from before a node came up describes an outdated ring.
        let oldest_ms = heard.values().map(|status| status.uptime_ms).fold(COUNT_OLD_MS, u64::min);
        let is_current = |node: NodeId, status: &StatusReply| {
            let up = status.up.iter().filter_map(|id| NodeId::from_slice(id)).filter(|id| members.contains(id));
            let sees_the_same = if status.up.is_empty() {
                status.members_up == heard.len() as u64
            } else {
                up.chain([node]).collect::<BTreeSet<_>>().iter().eq(heard.keys())
            };
            sees_the_same && !status.survey_outdated && status.survey_age_ms <= oldest_ms
        };
        let buckets = heard.values().map(|status| status.stripes_by_spare.len().min(SPARES)).max().unwrap_or(0);
        let bucket = |spare: usize| sum(&|status| status.stripes_by_spare.get(spare).copied().unwrap_or(0));
        let silent = members.len() - heard.len();
        Self {
            whole: sum(&|status| status.stripes_whole),
            waiting: sum(&|status| status.stripes_waiting),
            degraded: sum(&|status| status.stripes_degraded),
            at_risk: sum(&|status| status.stripes_at_risk),
            unreadable: sum(&|status| status.stripes_unreadable),
            unconfirmed: sum(&|status| status.stripes_unconfirmed),
            malformed: sum(&|status| status.stripes_malformed),
            unknown: sum(&|status| status.stripes_unknown),
            members: members.len() as u64,
            silent: silent as u64,
            blind: silent >= narrowest,
            unsurveyed: heard.iter().filter(|(node, status)| !is_current(**node, status)).count() as u64,
            shards: sum(&|status| status.shards),
            repair_left_ms: heard.values().map(|status| status.repair_left_ms).max().unwrap_or(0),
            repairing_ms: heard.values().flat_map(|it| &it.margin).map(|it| it.repairing_ms).max().unwrap_or(0),
            queued: sum(&|status| status.repair_queue),
            by_spare: (0..buckets).map(bucket).collect(),
            leaving_shards: sum(&|status| if status.leaving { status.shards } else { 0 }),
            moving_shards: sum(&|status| status.moving_shards),
            short: short::sum(heard.values().flat_map(|status| &status.short)),
        }
    }

    /// The stripes that were once complete.
    #[must_use]
    pub fn total(&self) -> u64 {
        total([self.whole, self.waiting, self.degraded, self.at_risk, self.unreadable])
    }

    /// The counts under their names in metrics and JSON.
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

    /// The worst condition, as scripts know it from the field `verdict` of `cluster status --json`.
    #[must_use]
    pub fn released_verdict(&self) -> &'static str {
        let in_doubt = self.blind || (self.unconfirmed > 0 && self.silent > 0);
        if self.unreadable > 0 {
            "unreadable"
        } else if self.at_risk > 0 {
            "at risk"
        } else if in_doubt || self.unsurveyed > 0 || self.unknown > 0 || (self.total() == 0 && self.shards > 0) {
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
