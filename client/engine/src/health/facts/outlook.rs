//! Derives cluster-level facts from the nodes' reports and the member table: weak redundancy, failing disks, nodes that
//! are down or stolen, and members who have left. `rules/cluster.rs` turns them into problems.
//!
//! A *member* is a person, whose nodes share a zone, and whose *share* is how much they may store. The *operator* is
//! the member with the cluster key. A node that is declared *lost* counts again if it returns, whereas an *evicted* one
//! is expelled for good. In `overview.members`, `MemberStatus` and `MemberState`, "member" means a node instead.

use potluck_proto::capacity::cluster::{ClusterChange, NeededDisks, outdated_nodes};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberStatus, MemberTable, SignedRecord};
use potluck_proto::stripe::Scheme;
use potluck_proto::time_units::DAY_MS;
use potluck_proto::verdict::MemberState;
use potluck_proto::verdict::node_problems::storage_fault;
use potluck_proto::wire::StatusReply;

use super::reports::NodeReports;

/// For this long after a member has reported a node lost, the member is presumed to be recovering, and is not listed as
/// departed.
const RECOVERING_MS: u64 = 30 * DAY_MS;

/// The cluster's condition, from one member's point of view.
#[derive(Debug, Default)]
pub(crate) struct ClusterFacts {
    /// One of this member's nodes can invite, so the member probably has the cluster key.
    pub(crate) is_operator: bool,
    /// The nodes could tolerate two failures, but stay with a scheme that tolerates fewer and that nobody has chosen.
    pub(crate) tolerates_only_one_failure: bool,
    /// A scheme that tolerates more failures, if one is possible.
    pub(crate) safer_scheme: Option<SchemeOffer>,
    /// The disks that the cluster needs in order to tolerate one more failure.
    pub(crate) needed_disks: Option<NeededDisks>,
    /// A larger disk would not raise this member's share, because the other members' disks are the limit.
    pub(crate) is_limited_by_others: bool,
    /// A scheme that would give this member more capacity.
    pub(crate) higher_capacity_scheme: Option<SchemeOffer>,
    /// The labels of the nodes that run an unsupported version.
    pub(crate) outdated: Vec<String>,
    /// No node of the cluster can invite.
    pub(crate) lacks_inviter: bool,
    /// This member has had a node, and has none now.
    pub(crate) has_no_node: bool,
    /// The other members who no longer have a node, but whose backups still use space.
    pub(crate) departed: Vec<DepartedMember>,
    pub(crate) failing_disks: Vec<FailingDisk>,
    pub(crate) small_disks: Vec<SmallDisk>,
    /// The labels of this member's nodes that publish their addresses on the DHT.
    pub(crate) on_dht: Vec<String>,
    /// This member's nodes for which the member has yet to decide about the DHT.
    pub(crate) dht_choices: Vec<DhtChoice>,
    /// The nodes that are down. It is only filled if this member can declare them lost.
    pub(crate) offline: Vec<OfflineNode>,
    /// The stolen nodes to report. The operator gets all that are not evicted yet. Any other member gets only their
    /// own, and only while those are on the ring.
    pub(crate) stolen: Vec<StolenNode>,
    /// This member's nodes that have been evicted.
    pub(crate) evicted: Vec<NodeId>,
}

/// The two names of a node.
#[derive(Debug)]
pub(crate) struct NodeNames {
    pub(crate) terminal: String,
    pub(crate) web_ui: String,
}

impl NodeNames {
    fn of(reports: &NodeReports, node: NodeId) -> Self {
        Self { terminal: reports.label(node), web_ui: reports.ui_label(node) }
    }
}

#[derive(Debug)]
pub(crate) struct StolenNode {
    pub(crate) node: NodeId,
    pub(crate) names: NodeNames,
}

/// A node of this member for which the member must decide whether it publishes its address on the DHT.
#[derive(Debug)]
pub(crate) struct DhtChoice {
    pub(crate) names: NodeNames,
    /// If true, the node already publishes, because version 0.5 let the founder decide that for all nodes. If false,
    /// neither it nor any other reachable node publishes.
    pub(crate) publishes: bool,
}

/// A node of this member whose disk is smaller than the capacity that it offers.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    pub(crate) names: NodeNames,
    /// The bytes that the disk really has space for.
    pub(crate) actual_capacity_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct OfflineNode {
    pub(crate) node: NodeId,
    pub(crate) names: NodeNames,
    /// The shortest absence that any reachable node reports for it; 0 if there is no report.
    pub(crate) away_ms: u64,
}

impl OfflineNode {
    fn all(reports: &NodeReports) -> Vec<Self> {
        let down_nodes = reports.overview.members.iter().filter(|node| node.state == MemberState::Away);
        Vec::from_iter(down_nodes.map(|node| {
            let absences = reports.replies().flat_map(|(_, status)| &status.absences);
            let own_absences = absences.filter(|absence| absence.node == node.id.as_bytes()[..]);
            let away_ms = own_absences.map(|absence| absence.ms).min().unwrap_or(0);
            Self { node: node.id, names: NodeNames::of(reports, node.id), away_ms }
        }))
    }
}

/// A node that cannot write to its disk.
#[derive(Debug)]
pub(crate) struct FailingDisk {
    pub(crate) names: NodeNames,
    /// The node belongs to this member.
    pub(crate) is_own: bool,
}

/// An alternative erasure coding scheme that the cluster could switch to.
#[derive(Debug)]
pub(crate) struct SchemeOffer {
    pub(crate) scheme: Scheme,
    /// A description of the capacity that this member would have with it.
    pub(crate) capacity_change: String,
}

#[derive(Debug)]
pub(crate) struct DepartedMember {
    pub(crate) name: String,
    pub(crate) vault: VaultId,
    /// The space that the member's backups take on the nodes.
    pub(crate) taken_bytes: u64,
}

impl ClusterFacts {
    /// Derives the facts for the member with the vault `own_vault`.
    pub(super) fn of(reports: &NodeReports, table: &MemberTable, own_vault: VaultId, now_ms: u64) -> Self {
        let view = MemberView { reports, table, own_vault };
        let capacity_model = &reports.capacity_model;
        let tolerates_only_one_failure = capacity_model.could_tolerate_two_failures();
        let is_operator = reports.inviters.iter().any(|node| view.is_own(node));
        Self {
            is_operator,
            tolerates_only_one_failure,
            safer_scheme: capacity_model.safer_scheme().and_then(|scheme| view.preview_scheme(scheme)),
            needed_disks: if tolerates_only_one_failure { capacity_model.disks_for_more_parity() } else { None },
            is_limited_by_others: !capacity_model.would_larger_disk_raise_share(&own_vault),
            higher_capacity_scheme: capacity_model
                .scheme_with_more_capacity(&own_vault)
                .and_then(|scheme| view.preview_scheme(scheme)),
            outdated: outdated_nodes(table).map(|node| reports.label(node)).collect(),
            // Conclude this only if all nodes have answered, since an absent one may have the cluster key.
            lacks_inviter: reports.inviters.is_empty() && reports.down_node_count() == 0,
            has_no_node: view.has_departed(&own_vault),
            departed: view.departed_members(now_ms),
            failing_disks: view.failing_disks(),
            small_disks: view.small_disks(),
            on_dht: view.own_nodes_on_dht(),
            dht_choices: view.dht_choices(),
            offline: if is_operator { OfflineNode::all(reports) } else { Vec::new() },
            stolen: view.stolen_nodes(is_operator),
            evicted: view.evicted_nodes(),
        }
    }
}

/// The nodes' reports and the member table, as the owner of `own_vault` sees them. Each method computes a field of
/// `ClusterFacts`, or helps with that.
struct MemberView<'a> {
    reports: &'a NodeReports,
    table: &'a MemberTable,
    own_vault: VaultId,
}

impl MemberView<'_> {
    /// Whether a node is in this member's zone.
    fn is_own(&self, node: &NodeId) -> bool {
        let Some(owner) = self.table.admin_records().owner(&self.own_vault) else { return false };
        self.table.record(node).is_some_and(|record| owner.zone == record.cert.zone())
    }

    /// Previews what `scheme` would mean for this member's capacity.
    fn preview_scheme(&self, scheme: Scheme) -> Option<SchemeOffer> {
        let members = self.reports.capacity_model.preview(&[ClusterChange::ChooseScheme(scheme)]).members;
        let own_preview = members.iter().find(|member| member.vaults.contains(&self.own_vault))?;
        Some(SchemeOffer { scheme, capacity_change: own_preview.describe_change() })
    }

    /// Whether a vault still has a share, although its owner no longer has a node.
    fn has_departed(&self, vault: &VaultId) -> bool {
        self.table.admin_records().has_departed(vault)
            && self.table.admin_records().is_limited_by_share(vault)
            && !self.table.vault_states().has_ended(vault)
    }

    /// Whether a node of the vault's owner has recently been reported lost.
    fn is_recovering(&self, vault: &VaultId, now_ms: u64) -> bool {
        let zone = self.table.admin_records().owner(vault).map(|owner| owner.zone.as_str());
        let mut recent_reports =
            self.table.losses().reported_lost().filter(|report| report.issued_ms.abs_diff(now_ms) < RECOVERING_MS);
        recent_reports.any(|report| Some(report.record.cert.zone()) == zone)
    }

    fn departed_members(&self, now_ms: u64) -> Vec<DepartedMember> {
        let other_accounts =
            self.reports.shares.accounts().iter().filter(|account| !account.vaults.contains(&self.own_vault));
        Vec::from_iter(other_accounts.filter_map(|account| {
            let vault =
                *account.vaults.iter().find(|vault| self.has_departed(vault) && !self.is_recovering(vault, now_ms))?;
            Some(DepartedMember { name: account.name.clone(), vault, taken_bytes: account.stored_bytes })
        }))
    }

    fn failing_disks(&self) -> Vec<FailingDisk> {
        let replies = self.reports.replies().filter(|(_, status)| storage_fault(status).is_some());
        replies
            .map(|(node, _)| FailingDisk { names: NodeNames::of(self.reports, node), is_own: self.is_own(&node) })
            .collect()
    }

    fn own_replies(&self) -> impl Iterator<Item = (NodeId, &StatusReply)> {
        self.reports.replies().filter(|(node, _)| self.is_own(node))
    }

    fn small_disks(&self) -> Vec<SmallDisk> {
        let mut disks = Vec::new();
        for (node, status) in self.own_replies() {
            // A node reports this figure only if its disk holds less than it offers.
            if let Some(actual_capacity_bytes) = status.disk_holds {
                disks.push(SmallDisk { names: NodeNames::of(self.reports, node), actual_capacity_bytes });
            }
        }
        disks
    }

    fn own_nodes_on_dht(&self) -> Vec<String> {
        self.own_replies().filter(|(_, status)| is_on_dht(status)).map(|(node, _)| self.reports.label(node)).collect()
    }

    /// Lists the member's undecided nodes for which the choice matters: the node publishes already, or no node does.
    fn dht_choices(&self) -> Vec<DhtChoice> {
        let is_any_node_on_dht = self.reports.replies().any(|(_, status)| is_on_dht(status));
        let mut choices = Vec::new();
        for (node, status) in self.own_replies() {
            let is_undecided = status.reach.as_ref().is_some_and(|reachability| reachability.is_dht_undecided);
            let publishes = is_on_dht(status);
            if is_undecided && (publishes || !is_any_node_on_dht) {
                choices.push(DhtChoice { names: NodeNames::of(self.reports, node), publishes });
            }
        }
        choices
    }

    fn stolen_nodes(&self, is_operator: bool) -> Vec<StolenNode> {
        let should_report = |node: &NodeId| match self.table.status(node) {
            Some(MemberStatus::Member) => is_operator || self.is_own(node),
            // The thief can switch a lost node on, and it is then back on the ring.
            Some(MemberStatus::Lost) => is_operator,
            _ => false,
        };
        let nodes = self.table.records().map(SignedRecord::node);
        let stolen = nodes.filter(|node| self.table.losses().is_stolen(node) && should_report(node));
        stolen.map(|node| StolenNode { node, names: NodeNames::of(self.reports, node) }).collect()
    }

    fn evicted_nodes(&self) -> Vec<NodeId> {
        let nodes = self.table.records().map(SignedRecord::node);
        nodes.filter(|node| self.is_own(node) && self.table.status(node) == Some(MemberStatus::Evicted)).collect()
    }
}

/// Whether a node publishes its address on the DHT.
fn is_on_dht(status: &StatusReply) -> bool {
    status.reach.as_ref().is_some_and(|reachability| reachability.is_on_dht)
}
