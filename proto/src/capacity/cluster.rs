//! A model of the cluster's nodes, members and usage, which decides the erasure scheme for new data.
//!
//! Each node signs a vote on the scheme. The votes are ordered by parity shards and then by data shards, and the median
//! is in force (`voting`). A node changes its vote only if everybody keeps enough space (`transitions`). `preview`
//! applies the same rules to a hypothetical change, and `advice` finds the schemes that a person is offered. The
//! candidates come from `capacity::planner`, which judges a scheme by the disks alone.
//!
//! A *member* is a person. All of their nodes are in one zone, so the zone's name identifies them. Their *share* is how
//! much they may store. It is a part of the space that their nodes provide, and they earn it by keeping those nodes
//! reliable. The `shares` module computes it.
//!
//! A very small cluster stores plain copies, and adds a copy for each node that joins. So that these will fit, it keeps
//! a part of its space free, the *reserve*. The nodes vote on the scheme and the reserve together, as one *decision*.
//!
//! For example, two nodes use the scheme 1+1 and upload two copies. But they write 1+2 into the stripe headers, so that
//! repair sees a missing copy, and adds it when a third node joins.
//!
//! | nodes | copies of new data | `CapacityReserve` | space that may be filled |
//! |---|---|---|---|
//! | 1 | 1 | `ForThreeCopies` | 1/3 |
//! | 1, too full for three copies | 1 | `ForTwoCopies` | 1/2 |
//! | 2 | 2, and a third that counts as missing | `ForThreeCopies` | 2/3 |
//! | 3 | 3, and repair adds the third to older stripes | `None` | all |
//! | 3, if three copies would cost a member too much | 2 | `KeptAfterThirdNode` | 2/3 |

mod advice;
mod budgets;
mod changes;
mod hypothetical;
mod limits;
mod offer_estimate;
mod preview;
mod preview_text;
mod succession;
#[cfg(test)]
mod tests;
mod transitions;
mod voting;

use std::collections::{BTreeMap, BTreeSet};

use self::budgets::Budgets;
pub use self::changes::ClusterChange;
pub use self::hypothetical::PlannedCluster;
use self::limits::MemberLimits;
pub use self::offer_estimate::OfferEstimate;
pub use self::preview::{ChangePreview, MemberCapacity, NeededDisks};
pub use self::succession::{SUCCESSOR_WAIT, awaits_successor};
pub use self::voting::{SchemeChoiceError, VOTERS_LIMIT};
use super::planner::{SchemePlanner, replication_scheme};
use super::shares;
use super::shares::{AccountUsage, MAX_USAGE_REPORTS, MemberDisk, NEWCOMER_SHARE_FRACTION, UsableSpace};
use crate::id::{NodeId, VaultId};
use crate::member::{AgedNodes, MemberTable, SchemeChoice, SignedRecord};
use crate::records::advertisement::{CapacityReserve, RingDecision, SchemeDecision};
use crate::stripe::Scheme;
use crate::wire::{StatusReply, UsageReport};

/// The transport refuses nodes that run a release before 0.6.
const OLDEST_SUPPORTED_MINOR_VERSION: u32 = 6;

/// Nodes before 0.7 vote for schemes that leave no spare node.
const FIRST_MINOR_VERSION_WITH_SPARE_NODE: u32 = 7;

/// A model of a cluster's nodes, members and scheme at one moment. It can be cloned and changed to try out
/// alternatives.
#[derive(Debug, Clone)]
pub struct CapacityModel {
    /// The current scheme and reserve.
    decision: SchemeDecision,
    /// A hash of the ring that the decision applies to.
    ring_hash: u64,
    /// The decision for the previous ring.
    previous_decision: Option<RingDecision>,
    /// Whether the nodes' votes decide the scheme. If not, `SchemePlanner` computes it from the disks and uptimes.
    is_decided_by_votes: bool,
    /// Whether the cluster is so new that no voter has cast a vote or has restarted.
    awaits_first_vote: bool,
    /// The scheme that a person has last chosen by hand. It need not be in force any more.
    choice: Option<SchemeChoice>,
    /// Whether the cluster has never had a second node.
    has_only_had_one_node: bool,
    /// Whether shares are enforced.
    has_shares: bool,
    /// The disks that count for shares. A lost node's disk is included, because the share that it earned falls slowly.
    member_disks: Vec<MemberDisk>,
    /// The nodes on the ring.
    nodes: BTreeMap<NodeId, ModelNode>,
    /// What each member stores and has earned. A vault with a fixed quota has an entry of its own.
    members: Vec<AccountUsage>,
    /// Whether the members' usage is known, or does not matter because shares are off. If not, a change of scheme must
    /// assume that all shares are full.
    is_usage_known: bool,
    /// For each member's zone, the share that they have earned, as a fraction of their nodes' usable space.
    earned_fractions: BTreeMap<String, f64>,
}

/// What the model needs of a node on the ring, besides its disk.
#[derive(Debug, Clone, Default)]
struct ModelNode {
    /// Whether the node is too new to vote. A node is *vetted*, and votes, once it has been known for 30 days or the
    /// cluster key has confirmed it. While too few nodes are vetted, all vote.
    is_excluded_from_vote: bool,
    /// The bytes of shards that the node holds.
    stored_bytes: u64,
    is_full: bool,
    /// Whether the node cannot be dialled from outside its LAN.
    is_behind_nat: bool,
    can_invite: bool,
    /// Whether the node runs a release whose votes leave no spare node.
    ignores_spare_rule: bool,
    /// The hash of the ring that the node's last vote was for.
    last_voted_ring: Option<u64>,
}

impl CapacityModel {
    /// Builds the model from the member table alone. `aged_nodes` are those that the caller has known for 30 days.
    #[must_use]
    pub fn of(table: &MemberTable, aged_nodes: &AgedNodes) -> Self {
        let has_enough_vetted_nodes = aged_nodes.vetted_count_if_sufficient(table).is_some();
        let model_node = |record: &SignedRecord| {
            let id = record.node();
            let node = ModelNode {
                is_excluded_from_vote: has_enough_vetted_nodes && !aged_nodes.is_vetted(table, &id),
                stored_bytes: record.used(),
                is_full: record.full,
                is_behind_nat: table.routes().reachability(&id).is_behind_nat(),
                can_invite: record.cert.is_founder() || table.delegations().permission(&id).is_some(),
                ignores_spare_rule: record.is_older_than(FIRST_MINOR_VERSION_WITH_SPARE_NODE),
                last_voted_ring: voting::vote_of(table, &id).map(|vote| vote.current.ring_hash),
            };
            (id, node)
        };
        let mut model = Self {
            // A placeholder: counting the votes needs the rest of the model.
            decision: replication_scheme(1).into(),
            ring_hash: 0,
            previous_decision: None,
            is_decided_by_votes: false,
            awaits_first_vote: false,
            choice: table.admin_records().scheme_choice(),
            has_only_had_one_node: table.records().count() == 1,
            has_shares: table.admin_records().are_shares_enforced(),
            member_disks: MemberDisk::all(table),
            nodes: table.members().filter(|record| !record.leaving).map(model_node).collect(),
            members: Vec::new(),
            is_usage_known: !table.admin_records().are_shares_enforced(),
            earned_fractions: BTreeMap::new(),
        };

        model.members = shares::usage_by_account(table, &model.usable_space(), &[]);
        model.ring_hash = model.hash_of_ring();
        // Replace the placeholder decision by the median vote. Without one, `adapt_scheme_to_ring` asks the planner.
        if let Some(vote) = model.median_vote(table) {
            model.decision = vote.current.decision;
            model.previous_decision = vote.previous;
            model.is_decided_by_votes = true;
        } else {
            model.awaits_first_vote = model.voters().count() <= VOTERS_LIMIT && model.abstention_count(table) == 0;
        }
        model.adapt_scheme_to_ring();
        model
    }

    /// Adds what the members store and have earned, from the nodes' usage reports.
    #[must_use]
    pub fn with_usage_reports<'a>(
        mut self,
        table: &MemberTable,
        reports: impl IntoIterator<Item = (NodeId, &'a UsageReport)>,
    ) -> Self {
        let reports = Vec::from_iter(reports.into_iter().take(MAX_USAGE_REPORTS));
        let space = self.usable_space();
        self.members = shares::usage_by_account(table, &space, &reports);

        let reported_bytes = shares::total_bytes_by_node(&reports);
        for (id, bytes) in &reported_bytes {
            self.nodes.entry(*id).and_modify(|node| node.stored_bytes = *bytes);
        }
        self.is_usage_known |= !reports.is_empty() && !self.lacks_report_of_dominant_node(&reported_bytes);
        self.update_earned_fractions(&space);
        self
    }

    /// Whether a node that holds more than all others together has sent no report. Such a node has data without a
    /// second copy, which no other report shows.
    fn lacks_report_of_dominant_node(&self, reported_bytes: &BTreeMap<NodeId, u64>) -> bool {
        let half_of_all_bytes = self.stored_bytes() / 2.0;
        let mut unreported_nodes = self.nodes.iter().filter(|(id, _)| !reported_bytes.contains_key(id));
        unreported_nodes.any(|(_, node)| node.stored_bytes as f64 > half_of_all_bytes)
    }

    /// Expresses what each member has earned as a fraction of their usable space, so that a preview can apply it to
    /// hypothetical disk sizes.
    fn update_earned_fractions(&mut self, space: &UsableSpace) {
        let contributions = space.contributions();
        for member in &self.members {
            if let Some(zone) = member.zone.as_deref()
                && let Some(contribution) = contributions.get(zone)
            {
                let fraction = member
                    .latest_earned_bytes
                    .map_or(NEWCOMER_SHARE_FRACTION, |bytes| bytes / contribution.usable.max(1.0));
                self.earned_fractions.insert(zone.into(), fraction.min(1.0));
            }
        }
    }

    /// Adds the nodes' status replies. Besides the usage reports, they show which nodes are full or have the cluster
    /// key.
    #[must_use]
    pub fn with_status_replies<'a>(
        mut self,
        table: &MemberTable,
        replies: impl IntoIterator<Item = (NodeId, &'a StatusReply)>,
    ) -> Self {
        let mut reports = Vec::new();
        for (id, reply) in replies {
            reports.extend(reply.usage_report.as_ref().map(|report| (id, report)));
            if let Some(node) = self.nodes.get_mut(&id) {
                let has_cluster_key = reply.governs;
                node.can_invite |= has_cluster_key;
                node.stored_bytes = reply.used;
                node.is_full = reply.full;
            }
        }
        self.with_usage_reports(table, reports)
    }

    /// Returns the scheme for new data.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        self.decision.scheme
    }

    /// Returns the scheme for new stripe headers. With two nodes it names a third copy, so that repair can add it
    /// later.
    #[must_use]
    pub fn header_scheme(&self) -> Scheme {
        if self.nodes.len() == 2 && self.decision.reserve == CapacityReserve::ForThreeCopies {
            replication_scheme(3)
        } else {
            self.scheme()
        }
    }

    /// Returns the scheme by which an upload places a stripe whose header names `scheme_in_header`. It omits the third
    /// copy that `header_scheme` names on two nodes.
    #[must_use]
    pub fn placement_scheme_for(&self, scheme_in_header: Scheme) -> Scheme {
        if scheme_in_header == self.header_scheme() { self.scheme() } else { scheme_in_header }
    }

    /// Returns the part of each disk that stripes can fill. A node holds only one shard of each stripe, so a disk that
    /// is far larger than the others is partly unusable.
    #[must_use]
    pub fn usable_space(&self) -> UsableSpace {
        // Repair adds third copies as soon as a third node runs, but the votes may change only weeks later, when that
        // node is vetted. So release the reserve for those copies at once.
        let awaits_vote = self.decision.reserve == CapacityReserve::ForThreeCopies && self.nodes.len() > 2;
        let without_reserve = SchemeDecision::from(self.scheme());
        self.usable_space_under(if awaits_vote { without_reserve } else { self.decision })
    }

    /// Returns the number of nodes that vote, if some others are still too new to vote.
    #[must_use]
    pub fn vetted_node_count(&self) -> Option<usize> {
        let vetted_count = self.voters().count();
        (vetted_count < self.nodes.len()).then_some(vetted_count)
    }

    /// Returns the share of a vault's member in bytes of shards, minus the bytes that they store but that are not
    /// counted yet.
    ///
    /// If one node reports far more than the others, the excess is not counted, as that node may be lying. It will
    /// count once the data is spread over all nodes. So a share of 100 GB with 30 GB of such excess gives 70 GB.
    #[must_use]
    pub fn long_term_share(&self, vault: &VaultId) -> u64 {
        // A preview without changes has each member's present capacity for files.
        let capacity = self.preview(&[]).members.into_iter().find(|member| member.vaults.contains(vault));
        let file_bytes = capacity.and_then(|capacity| capacity.capacity_before).unwrap_or(0);
        let shard_bytes = (file_bytes / self.scheme().k() as u64).saturating_mul(self.scheme().n() as u64);

        let member = self.members.iter().find(|member| member.account.vaults.contains(vault));
        let uncounted_bytes = member.map_or(0, |member| {
            (member.stored_bytes_trusting_reports() as u64).saturating_sub(member.account.stored_bytes)
        });
        shard_bytes.saturating_sub(uncounted_bytes)
    }

    /// Returns the nodes that can invite.
    pub fn inviters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().filter(|(_, node)| node.can_invite).map(|(id, _)| *id)
    }

    /// Whether some node may be reachable from outside its LAN.
    #[must_use]
    pub(crate) fn has_reachable_node(&self) -> bool {
        self.nodes.values().any(|node| !node.is_behind_nat)
    }

    /// Returns the usable space under the scheme and the reserve of `decision`.
    fn usable_space_under(&self, decision: SchemeDecision) -> UsableSpace {
        // For example, two copies that will become three may fill 2/3 of the space now.
        let fillable_fraction = match (decision.reserve, self.nodes.len()) {
            (CapacityReserve::ForTwoCopies, 1) if self.has_only_had_one_node => 1.0 / 2.0,
            (CapacityReserve::ForThreeCopies, 1) if self.has_only_had_one_node => 1.0 / 3.0,
            (CapacityReserve::ForThreeCopies | CapacityReserve::KeptAfterThirdNode, 2..) => 2.0 / 3.0,
            // The survivor of two nodes keeps no reserve, because both members must continue to back up there.
            _ => 1.0,
        };
        UsableSpace::new(self.member_disks.clone(), decision.scheme, fillable_fraction)
    }

    /// Returns the nodes on the ring, each with its disk.
    fn ring_nodes(&self) -> impl Iterator<Item = (&MemberDisk, &ModelNode)> {
        self.member_disks.iter().filter_map(|disk| Some((disk, self.nodes.get(&disk.node)?)))
    }

    fn planner(&self) -> SchemePlanner {
        SchemePlanner::new(self.ring_nodes().map(|(disk, _)| disk.profile.clone()))
    }

    /// Returns the cluster without the nodes that are too new to vote. Whoever steals a node that can invite could make
    /// up such nodes.
    fn without_unvetted_nodes(&self) -> Self {
        let mut model = self.clone();
        let unvetted_ids =
            BTreeSet::from_iter(model.nodes.extract_if(.., |_, node| node.is_excluded_from_vote).map(|(id, _)| id));
        model.member_disks.retain(|disk| !unvetted_ids.contains(&disk.node));
        model
    }

    /// Returns the fraction of their usable space that a member has earned.
    fn earned_fraction(&self, zone: &str) -> f64 {
        self.earned_fractions.get(zone).copied().unwrap_or(NEWCOMER_SHARE_FRACTION)
    }

    /// Returns the handle that computes how much each member may store under one scheme.
    fn limits(&self) -> MemberLimits<'_> {
        MemberLimits { model: self }
    }

    /// Returns the handle that compares another scheme with the current one, to see if everybody keeps enough space.
    fn budgets(&self) -> Budgets<'_> {
        Budgets { model: self }
    }

    /// Returns the bytes of shards on all nodes.
    fn stored_bytes(&self) -> f64 {
        self.nodes.values().map(|node| node.stored_bytes as f64).sum()
    }
}

/// Returns the nodes that the transport refuses until they upgrade, going by the version in their last record.
pub fn outdated_nodes(table: &MemberTable) -> impl Iterator<Item = NodeId> + '_ {
    table.members().filter(|record| record.is_older_than(OLDEST_SUPPORTED_MINOR_VERSION)).map(SignedRecord::node)
}

/// Returns the bytes that a scheme stores for each byte of files.
fn overhead(scheme: Scheme) -> f64 {
    scheme.n() as f64 / scheme.k() as f64
}
