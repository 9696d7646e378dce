//! Derives cluster-level facts from the nodes' reports and the member table: weak redundancy, failing disks, nodes that
//! are down or stolen, and members who have left. `rules/cluster.rs` turns them into problems.
//!
//! In the structs here, `label` names a node for the terminal, and `name` for the web UI. A *member* is a person, whose
//! nodes share a zone, and whose *share* is how much they may store. A node that is declared *lost* counts again if it
//! returns, whereas an *evicted* one is expelled for good.

use potluck_proto::capacity::cluster::{CapacityModel, ClusterChange, NeededDisks, outdated_nodes};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberStatus, MemberTable, SignedRecord};
use potluck_proto::stripe::Scheme;
use potluck_proto::time_units::DAY_MS;
use potluck_proto::verdict::MemberState;
use potluck_proto::wire::StatusReply;

use super::reports::NodeReports;

/// For this long after a member has reported a node lost, the member is presumed to be recovering, and is not listed as
/// departed.
const RECOVERING_MS: u64 = 30 * DAY_MS;

/// The cluster's condition, from one member's point of view.
#[derive(Debug, Default)]
pub(crate) struct ClusterOutlook {
    /// One of this member's nodes can invite, so the member probably has the cluster key.
    pub(crate) is_operator: bool,
    /// The cluster has three or more nodes, but tolerates only one failure.
    pub(crate) misses_goal: bool,
    /// A scheme that tolerates more failures, if one is possible.
    pub(crate) safer_scheme: Option<SchemeOffer>,
    /// The disks that the cluster needs in order to tolerate one more failure.
    pub(crate) needed_disks: Option<NeededDisks>,
    /// A larger disk would not raise this member's share.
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
    /// The stolen nodes that this member can evict, and the member's own while they are still on the ring.
    pub(crate) stolen: Vec<StolenNode>,
    /// This member's nodes that have been evicted.
    pub(crate) evicted: Vec<NodeId>,
}

#[derive(Debug)]
pub(crate) struct StolenNode {
    pub(crate) node: NodeId,
    pub(crate) label: String,
    pub(crate) name: String,
}

/// A node of this member for which the member must decide whether it publishes its address on the DHT.
#[derive(Debug)]
pub(crate) struct DhtChoice {
    pub(crate) label: String,
    pub(crate) name: String,
    /// It already publishes, by the founder's choice under version 0.5. If false, no reachable node publishes.
    pub(crate) publishes: bool,
}

/// A node of this member whose disk is smaller than the capacity that it offers.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    pub(crate) label: String,
    pub(crate) name: String,
    /// The bytes that the disk really has space for.
    pub(crate) holds_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct OfflineNode {
    pub(crate) node: NodeId,
    pub(crate) label: String,
    pub(crate) name: String,
    /// The shortest absence that any reachable node reports for it; 0 if there is no report.
    pub(crate) away_ms: u64,
}

impl OfflineNode {
    fn all(reports: &NodeReports) -> Vec<Self> {
        let away = reports.overview.members.iter().filter(|member| member.state == MemberState::Away);
        Vec::from_iter(away.map(|member| {
            let absences = reports.replies().flat_map(|(_, status)| &status.absences);
            let times = absences.filter(|absence| absence.node == member.id.as_bytes()[..]).map(|absence| absence.ms);
            Self {
                node: member.id,
                label: reports.label(member.id),
                name: reports.ui_label(member.id),
                away_ms: times.min().unwrap_or(0),
            }
        }))
    }
}

/// A node that cannot write to its disk.
#[derive(Debug)]
pub(crate) struct FailingDisk {
    pub(crate) label: String,
    pub(crate) name: String,
    /// The node belongs to this member.
    pub(crate) is_own: bool,
}

/// A node reports `full` whenever it accepts no data. Write failures despite free space indicate a failing disk.
fn has_failing_disk(status: &StatusReply) -> bool {
    let has_space = status.used.saturating_add(status.trash) < status.capacity / 10 * 9;
    status.full && has_space && status.store.as_ref().is_some_and(|store| store.failures > 0)
}

/// An alternative erasure coding scheme that the cluster could switch to.
#[derive(Debug)]
pub(crate) struct SchemeOffer {
    pub(crate) scheme: Scheme,
    /// A description of the capacity that this member would have with it.
    pub(crate) price: String,
}

#[derive(Debug)]
pub(crate) struct DepartedMember {
    pub(crate) name: String,
    pub(crate) vault: VaultId,
    pub(crate) taken_bytes: u64,
}

impl SchemeOffer {
    /// Previews what `scheme` would mean for the vault `own`. `club` is the model of the cluster's capacity.
    fn of(club: &CapacityModel, own: &VaultId, scheme: Scheme) -> Option<Self> {
        let members = club.preview(&[ClusterChange::Choose(scheme)]).members;
        Some(Self { scheme, price: members.iter().find(|member| member.vaults.contains(own))?.describe_change() })
    }
}

impl ClusterOutlook {
    /// Derives the facts for the member with the vault `own`.
    pub(super) fn of(reports: &NodeReports, table: &MemberTable, own: VaultId, now_ms: u64) -> Self {
        let club = &reports.club;
        let offer = |scheme| SchemeOffer::of(club, &own, scheme);
        let misses_goal = club.misses_goal();
        let has_departed = |vault: &VaultId| {
            table.admin_records().has_departed(vault)
                && table.admin_records().has_share(vault)
                && !table.vault_states().has_ended(vault)
        };
        let others = reports.shares.accounts().iter().filter(|account| !account.vaults.contains(&own));
        let is_recovering = |vault: &VaultId| {
            let zone = table.admin_records().owner(vault).map(|owner| owner.zone.as_str());
            let mut recent =
                table.losses().reported_lost().filter(|report| report.issued_ms.abs_diff(now_ms) < RECOVERING_MS);
            recent.any(|report| Some(report.record.cert.zone()) == zone)
        };
        let departed = others.filter_map(|account| {
            let vault = account.vaults.iter().copied().find(|vault| has_departed(vault) && !is_recovering(vault))?;
            Some(DepartedMember { name: account.name.clone(), vault, taken_bytes: account.taken_bytes })
        });

        let is_own = |node: &NodeId| {
            table
                .admin_records()
                .owner(&own)
                .zip(table.record(node))
                .is_some_and(|(owner, record)| owner.zone == record.cert.zone())
        };
        let failing_disks = reports.replies().filter(|(_, status)| has_failing_disk(status));
        let failing_disks = failing_disks.map(|(node, _)| FailingDisk {
            label: reports.label(node),
            name: reports.ui_label(node),
            is_own: is_own(&node),
        });
        let small_disks = reports.replies().filter(|(node, _)| is_own(node)).filter_map(|(node, status)| {
            Some(SmallDisk {
                label: reports.label(node),
                name: reports.ui_label(node),
                holds_bytes: status.disk_holds?,
            })
        });

        let reachability = || reports.replies().filter_map(|(node, status)| Some((node, status.reach.as_ref()?)));
        let on_dht = reachability().filter(|(node, reach)| is_own(node) && reach.is_on_dht);
        let is_findable = reachability().any(|(_, reach)| reach.is_on_dht);
        let dht_choices = reachability()
            .filter(|(node, reach)| is_own(node) && reach.is_dht_undecided && (reach.is_on_dht || !is_findable))
            .map(|(node, reach)| DhtChoice {
                label: reports.label(node),
                name: reports.ui_label(node),
                publishes: reach.is_on_dht,
            });

        let is_operator = reports.inviters.iter().any(is_own);
        let should_report = |node: &NodeId| match table.status(node) {
            Some(MemberStatus::Member) => is_operator || is_own(node),
            // The thief can switch a lost node on, and it then counts as a member again.
            Some(MemberStatus::Lost) => is_operator,
            _ => false,
        };
        let stolen = table
            .records()
            .map(SignedRecord::node)
            .filter(|node| table.losses().is_stolen(node) && should_report(node));
        let is_evicted = |node: &NodeId| is_own(node) && table.status(node) == Some(MemberStatus::Evicted);
        Self {
            is_operator,
            evicted: table.records().map(SignedRecord::node).filter(is_evicted).collect(),
            misses_goal,
            safer_scheme: club.safer_scheme().and_then(offer),
            needed_disks: misses_goal.then(|| club.disks_for_more_parity()).flatten(),
            is_limited_by_others: !club.gains_by_giving(&own),
            higher_capacity_scheme: club.scheme_with_more_capacity(&own).and_then(offer),
            outdated: outdated_nodes(table).map(|node| reports.label(node)).collect(),
            // Conclude this only if all nodes have answered, since an absent one may have the cluster key.
            lacks_inviter: reports.inviters.is_empty() && reports.overview.stripes.silent == 0,
            has_no_node: has_departed(&own),
            departed: departed.collect(),
            failing_disks: failing_disks.collect(),
            small_disks: small_disks.collect(),
            on_dht: on_dht.map(|(node, _)| reports.label(node)).collect(),
            dht_choices: dht_choices.collect(),
            offline: if is_operator { OfflineNode::all(reports) } else { Vec::new() },
            stolen: stolen
                .map(|node| StolenNode { node, label: reports.label(node), name: reports.ui_label(node) })
                .collect(),
        }
    }
}
