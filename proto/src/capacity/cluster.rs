//! A model of the cluster's nodes, members and usage, which decides the erasure scheme for new data.
//!
//! Each node signs a vote on the scheme, and the median vote is in force (`voting`). A node changes its vote only if
//! that stops nobody's backups (`transitions`). `preview` applies the same rules to a hypothetical change, and `advice`
//! finds the schemes that a person is offered.
//!
//! - A *member* is a person, identified by the zone of their nodes.
//! - A *share* is how much a member may store. Members *earn* it by serving reliably, and may *borrow* unused space
//!   beyond it. The rules for users are in client/manual/every-day/shares.md.
//! - A *decision* is a scheme together with a *reserve*: space that a very small cluster keeps free for further copies.
//! - A node is *vetted* once it has been known for 30 days, or the cluster key has confirmed it. Only those nodes vote.
//! - The *planner* proposes a scheme from the nodes' capacities and uptime alone.

mod advice;
mod offer_estimate;
mod preview;
mod preview_text;
#[cfg(test)]
mod tests;
mod transitions;
mod voting;

use std::collections::{BTreeMap, BTreeSet};

pub use self::offer_estimate::OfferEstimate;
pub use self::preview::{ChangePreview, ClusterChange, MemberCapacity, NeededDisks};
pub use self::voting::{SchemeChoiceError, VOTERS_LIMIT, outdated_nodes};
use super::planner::{SchemePlanner, replication_scheme};
use super::shares;
use super::shares::{AccountDraft, INITIAL_CREDIT, MAX_USAGE_REPORTS, MemberDisk, UsableSpace};
use crate::id::{NodeId, VaultId};
use crate::member::{AgedNodes, MemberTable, SchemeChoice, SignedRecord};
use crate::records::advertisement::{CapacityReserve, RingDecision, SchemeDecision};
use crate::stripe::Scheme;
use crate::wire::{StatusReply, UsageReport};

/// A model of a cluster's nodes, members and scheme at one moment. It can be cloned and changed to try out
/// alternatives.
#[derive(Debug, Clone)]
pub struct CapacityModel {
    /// The current scheme and reserve.
    decision: SchemeDecision,
    /// A hash of the ring that the decision applies to.
    ring_hash: u64,
    /// The decision for the previous ring.
    former: Option<RingDecision>,
    /// Whether the nodes' votes decide the scheme. If not, the planner does at each change.
    is_recorded: bool,
    /// The scheme that a person has last chosen.
    choice: Option<SchemeChoice>,
    /// Whether the cluster has never had a second node.
    is_founding: bool,
    /// Whether shares are enforced.
    has_shares: bool,
    /// The disks that count for shares, including those of lost nodes.
    disks: Vec<MemberDisk>,
    /// The nodes on the ring.
    nodes: BTreeMap<NodeId, ModelNode>,
    /// What each member stores and has earned.
    members: Vec<AccountDraft>,
    /// Whether the members' usage is known. If not, a change of scheme must assume that all shares are full.
    has_usage: bool,
    /// The fraction of their usable space that each member has earned as a share, by zone.
    earned_fractions: BTreeMap<String, f64>,
}

/// What the model needs of a node on the ring, besides its disk.
#[derive(Debug, Clone, Default)]
struct ModelNode {
    /// Whether the node is not vetted yet, while enough others are vetted for the cluster to do without it.
    is_unvetted: bool,
    /// The bytes of shards that the node holds.
    held: u64,
    is_full: bool,
    /// Whether the node cannot be dialled from outside its LAN.
    is_behind_nat: bool,
    /// Whether the node can invite.
    invites: bool,
    /// The hash of the ring that the node's last vote was for.
    voted_on: Option<u64>,
}

impl CapacityModel {
    /// Builds the model from the member table alone. `aged` has the nodes that the caller has known for long enough.
    #[must_use]
    pub fn of(table: &MemberTable, aged: &AgedNodes) -> Self {
        let has_vetted_nodes = aged.vetted_nodes(table).is_some();
        let machine = |record: &SignedRecord| {
            let node = record.node();
            let machine = ModelNode {
                is_unvetted: has_vetted_nodes && !aged.is_vetted(table, &node),
                held: record.used(),
                is_full: record.full,
                is_behind_nat: table.routes().reachability(&node).is_behind_nat(),
                // Only the founder's certificate has no limit.
                invites: record.cert.capacity_limit() == 0 || table.delegations().delegation(&node).is_some(),
                voted_on: voting::vote_of(table, &node).map(|vote| vote.current.ring),
            };
            (node, machine)
        };
        let mut model = Self {
            decision: replication_scheme(1).into(),
            ring_hash: 0,
            former: None,
            is_recorded: false,
            choice: table.admin_records().scheme_choice(),
            is_founding: table.records().count() == 1,
            has_shares: table.admin_records().has_shares(),
            disks: MemberDisk::all(table),
            nodes: table.members().filter(|record| !record.leaving).map(machine).collect(),
            members: Vec::new(),
            has_usage: !table.admin_records().has_shares(),
            earned_fractions: BTreeMap::new(),
        };

        model.members = shares::drafts(table, &model.disks(), &[]);
        model.ring_hash = model.hash_of_ring();
        if let Some(vote) = model.median_vote(table) {
            model.decision = vote.current.decision;
            model.former = vote.former;
            model.is_recorded = true;
        }
        model.follow_ring();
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
        let disks = self.disks();
        let contributions = disks.contributions();
        self.members = shares::drafts(table, &disks, &reports);

        let reported = shares::held(&reports);
        for (node, held) in &reported {
            self.nodes.entry(*node).and_modify(|machine| machine.held = *held);
        }
        // A node that holds more than all others together has data without a second copy. Only its own report shows
        // that data, so without that report the usage stays unknown.
        let half = self.held() / 2.0;
        let hides_data = self.nodes.iter().any(|(node, it)| !reported.contains_key(node) && it.held as f64 > half);
        self.has_usage |= !reports.is_empty() && !hides_data;
        for member in &self.members {
            let Some((zone, own)) = member.zone.as_deref().and_then(|zone| contributions.get_key_value(zone)) else {
                continue;
            };
            let merit = member.earning.map_or(INITIAL_CREDIT, |earned| earned / own.usable.max(1.0));
            self.earned_fractions.insert((*zone).into(), merit.min(1.0));
        }
        self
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
        for (node, report) in replies {
            reports.extend(report.usage_report.as_ref().map(|usage| (node, usage)));
            if let Some(machine) = self.nodes.get_mut(&node) {
                machine.invites |= report.governs;
                machine.held = report.used;
                machine.is_full = report.full;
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
    pub fn signed_scheme(&self) -> Scheme {
        if self.nodes.len() == 2 && self.decision.reserve == CapacityReserve::ForThree {
            replication_scheme(3)
        } else {
            self.scheme()
        }
    }

    /// Returns the scheme by which an upload places a stripe whose header names `signed`. It omits the third copy that
    /// `signed_scheme` names on two nodes.
    #[must_use]
    pub fn placed_as(&self, signed: Scheme) -> Scheme {
        if signed == self.signed_scheme() { self.scheme() } else { signed }
    }

    /// Returns the usable space of each disk, from which the shares are computed.
    #[must_use]
    pub fn disks(&self) -> UsableSpace {
        // Repair adds third copies as soon as a third node runs, but the vote on that node may take weeks. So release
        // the reserve for those copies at once.
        let is_undecided = self.decision.reserve == CapacityReserve::ForThree && self.nodes.len() > 2;
        self.disks_for(if is_undecided { self.scheme().into() } else { self.decision })
    }

    /// Returns the number of vetted nodes, if some nodes are unvetted and enough are vetted to do without them.
    #[must_use]
    pub fn vetted_nodes(&self) -> Option<usize> {
        let vetted = self.nodes.values().filter(|machine| !machine.is_unvetted).count();
        (vetted < self.nodes.len()).then_some(vetted)
    }

    /// Returns the bytes of shards that a vault's member can store without borrowing, once their data is spread evenly.
    ///
    /// The member's account discounts the bytes of a node that reports far more than the others, as it may be lying.
    /// Once a recode has spread those bytes they count, so they are subtracted here.
    #[must_use]
    pub fn lasting_share(&self, vault: &VaultId) -> u64 {
        let previewed = self.preview(&[]).members.into_iter().find(|member| member.vaults.contains(vault));
        let files = previewed.and_then(|member| member.room_before).unwrap_or(0);
        let share = (files / self.scheme().k() as u64).saturating_mul(self.scheme().n() as u64);
        let member = self.members.iter().find(|member| member.account.vaults.contains(vault));
        let uncounted = member.map_or(0, |it| (it.reported() as u64).saturating_sub(it.account.taken_bytes));
        share.saturating_sub(uncounted)
    }

    /// Returns the nodes that can invite.
    pub fn inviters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().filter(|(_, machine)| machine.invites).map(|(node, _)| *node)
    }

    /// Whether some node may be reachable from outside its LAN.
    #[must_use]
    pub(crate) fn has_reachable_node(&self) -> bool {
        self.nodes.values().any(|machine| !machine.is_behind_nat)
    }

    /// Returns the usable space under a decision, of which the reserve keeps a part free.
    fn disks_for(&self, decision: SchemeDecision) -> UsableSpace {
        // `part` is the fraction that may be filled now. For example, two copies that will become three may fill 2/3.
        let part = match (decision.reserve, self.nodes.len()) {
            (CapacityReserve::ForTwo, 1) if self.is_founding => 1.0 / 2.0,
            (CapacityReserve::ForThree, 1) if self.is_founding => 1.0 / 3.0,
            (CapacityReserve::ForThree | CapacityReserve::Kept, 2..) => 2.0 / 3.0,
            // The survivor of two nodes keeps no reserve, because both members must continue to back up there.
            _ => 1.0,
        };
        UsableSpace::new(self.disks.clone(), decision.scheme, part)
    }

    /// Returns the nodes on the ring, each with its disk.
    fn ring(&self) -> impl Iterator<Item = (&MemberDisk, &ModelNode)> {
        self.disks.iter().filter_map(|disk| Some((disk, self.nodes.get(&disk.node)?)))
    }

    fn planner(&self) -> SchemePlanner {
        SchemePlanner::new(self.ring().map(|(disk, _)| disk.profile.clone()))
    }

    /// Returns the cluster without its unvetted nodes, whose disks a thief may have made up.
    fn vetted(&self) -> Self {
        let mut model = self.clone();
        let new = BTreeSet::from_iter(model.nodes.extract_if(.., |_, it| it.is_unvetted).map(|(node, _)| node));
        model.disks.retain(|disk| !new.contains(&disk.node));
        model
    }

    /// Returns the fraction of their usable space that a member has earned.
    fn earned_fraction(&self, zone: &str) -> f64 {
        self.earned_fractions.get(zone).copied().unwrap_or(INITIAL_CREDIT)
    }

    /// Returns a member's share in bytes of shards, assuming that their nodes serve reliably.
    fn whole_share(&self, zone: &str) -> f64 {
        let disks = self.disks();
        disks.contributions().get(zone).map_or(0.0, |own| disks.share(*own, INITIAL_CREDIT * own.usable))
    }

    /// Returns the bytes of shards that each member may store in the long run, without borrowing.
    fn limits(&self, decision: SchemeDecision) -> Vec<f64> {
        self.limits_above(decision, |_| 0.0)
    }

    /// Returns the limits right after a change. They may be higher, because what a member has earned falls only slowly.
    fn limits_at_first(&self) -> Vec<f64> {
        self.limits_above(self.decision, |member| member.earned.unwrap_or(0.0))
    }

    /// Returns each member's limit in bytes of shards, where each counts as having earned at least `least_earned`.
    fn limits_above(&self, decision: SchemeDecision, least_earned: fn(&AccountDraft) -> f64) -> Vec<f64> {
        let disks = self.disks_for(decision);
        let contributions = disks.contributions();
        let mut members = self.members.clone();
        for member in &mut members {
            // A member whose nodes are all lost has only what they have earned so far.
            let own = member.zone.as_deref().and_then(|zone| contributions.get_key_value(zone));
            if let Some((zone, own)) = own.filter(|(_, own)| own.usable > 0.0) {
                member.earned = Some(least_earned(member).max(own.usable * self.earned_fraction(zone)));
            } else {
                member.earned.get_or_insert(0.0);
            }
        }
        let limit = |(member, share): (&AccountDraft, Option<f64>)| {
            let quota = member.account.allowed_bytes.unwrap_or(u64::MAX);
            share.unwrap_or(quota as f64).min(disks.total() as f64)
        };
        members.iter().zip(shares::shares(&disks, &members)).map(limit).collect()
    }

    /// Returns the bytes of shards on all nodes.
    fn held(&self) -> f64 {
        self.nodes.values().map(|machine| machine.held as f64).sum()
    }
}

/// Returns the bytes that a scheme stores for each byte of files.
fn overhead(scheme: Scheme) -> f64 {
    scheme.n() as f64 / scheme.k() as f64
}
