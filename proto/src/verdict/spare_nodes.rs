//! Determines whether repair has a node to rebuild onto, and what would give it one.
//!
//! A node holds at most one shard of each stripe. So a *spare node* is one that the cluster could do without: all
//! stored stripes would fit on the other nodes that are up. That depends on the schemes of the stripes that are really
//! stored, which the head replicas report, and on the nodes' free space. Repair is *blocked* if the nodes that are up
//! cannot take all shards of a node that is away, lost, evicted, excluded or leaving.

mod fit;
mod remedies;
mod text;

use self::fit::{StoredStripes, UpNode};
pub use self::remedies::{LargerDisk, NewNodes, RecodeRemedy, SpareRemedies};
use super::shortfall::Reason;
use super::{MemberState, MemberSummary, Replies, StripeTotals};
use crate::capacity::planner::DurabilityEstimate;
use crate::member::MemberTable;
use crate::stripe::Scheme;

/// From this many nodes on, the default scheme leaves a node spare. Smaller clusters are not told to get one.
const MIN_NODES_FOR_SPARE: usize = 5;

/// Whether repair has nodes to rebuild onto.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SpareNodes {
    /// The nodes that are up and accept shards.
    accepting_count: usize,
    /// How many of the largest nodes that are up the stored stripes could do without.
    dispensable_count: usize,
    /// Set if repair is blocked, or if all nodes of a cluster that should have a spare one are up and none is spare.
    pub shortage: Option<SpareShortage>,
}

/// The lack of a node to rebuild onto.
#[derive(Debug, Clone, PartialEq)]
pub struct SpareShortage {
    /// Whether some shards need another node, and the nodes that are up cannot take them all.
    pub is_repair_blocked: bool,
    /// Whether there are enough nodes, but they have too little free space.
    pub lacks_space: bool,
    /// Whether that space is missing because nodes cannot write to their disks.
    is_due_to_storage_fault: bool,
    /// Whether the cluster is too small to have a spare node by default.
    pub(super) is_small_cluster: bool,
    /// What would end the shortage.
    pub remedies: SpareRemedies,
}

impl SpareNodes {
    /// Evaluates the members' `replies`. `members` and `stripes` are the summaries of the same replies.
    pub(super) fn of(
        table: &MemberTable,
        replies: &Replies<'_>,
        members: &[MemberSummary],
        stripes: &StripeTotals,
    ) -> Self {
        let count = |state| members.iter().filter(|member| member.state == state).count();
        let nodes = UpNode::all(table, replies, members);
        let stored = StoredStripes::of(table, replies);
        let dispensable_count = stored.dispensable_count(nodes.iter().map(|node| node.space));
        let mut spare_nodes = Self {
            accepting_count: count(MemberState::Up),
            dispensable_count: dispensable_count.unwrap_or(0),
            shortage: None,
        };
        let Some(max_width) = stored.max_width() else { return spare_nodes };

        // The stripes may fit in sum, although the only nodes without a shard of some stripe are full.
        let is_stopped_by_full_nodes = stripes.shortfalls.iter().any(|shortfall| {
            shortfall.reason() == Reason::Full || (shortfall.blocked > 0 && count(MemberState::Full) > 0)
        });
        let has_absent_node = count(MemberState::Away) > 0 || count(MemberState::Lost) > 0;
        // An evicted node is no longer a member, so only the stripes show that it is missing.
        let are_shards_missing = nodes.len() < max_width || !stripes.shortfalls.is_empty();
        // `stripes_fit` rests on estimated sizes, and may be false although every shard has a place. So it counts only
        // if something needs repair.
        let stripes_fit = dispensable_count.is_some();
        let needs_repair = has_absent_node || are_shards_missing;
        let is_repair_blocked = needs_repair && (!stripes_fit || is_stopped_by_full_nodes);
        let is_small_cluster = members.len() - count(MemberState::Lost) < MIN_NODES_FOR_SPARE;
        let deserves_note = count(MemberState::Away) == 0 && !is_small_cluster && spare_nodes.dispensable_count == 0;
        if is_repair_blocked || deserves_note {
            // A blocked repair must be able to finish. Otherwise the goal is to repair the next failure.
            let wanted_spare_count = usize::from(!is_repair_blocked);
            // If there are enough nodes for the widest stripe, the shortage must be one of space.
            let lacks_space = nodes.len() >= max_width + wanted_spare_count;
            let search =
                remedies::Search { table, nodes: &nodes, stored: &stored, stripes, wanted_spare_count, lacks_space };
            spare_nodes.shortage = Some(SpareShortage {
                is_repair_blocked,
                lacks_space,
                is_due_to_storage_fault: lacks_space && stripes.are_refusals_due_to_storage_faults(),
                is_small_cluster,
                remedies: search.remedies(),
            });
        }
        spare_nodes
    }

    /// Returns how many nodes are up and have room, beyond those that the stored stripes and new ones of `scheme` need.
    #[must_use]
    pub fn count(&self, scheme: Scheme) -> usize {
        if self.blocked_repair().is_some() {
            return 0;
        }
        self.dispensable_count.min(self.accepting_count.saturating_sub(scheme.n()))
    }

    /// Returns the durability of the stored data while no node is spare. Callers must not show a higher one.
    #[must_use]
    pub fn stored_estimate(&self) -> Option<&DurabilityEstimate> {
        let shortage = self.shortage.as_ref().filter(|shortage| !shortage.is_small_cluster)?;
        Some(&shortage.remedies.present)
    }

    /// Returns the shortage if it blocks repair now.
    #[must_use]
    pub fn blocked_repair(&self) -> Option<&SpareShortage> {
        self.shortage.as_ref().filter(|shortage| shortage.is_repair_blocked)
    }

    /// Returns the shortage if it is only a note, because no shard has to be rebuilt yet.
    #[must_use]
    pub fn note(&self) -> Option<&SpareShortage> {
        self.shortage.as_ref().filter(|shortage| !shortage.is_repair_blocked)
    }
}
