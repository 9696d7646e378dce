//! What the cluster lacks, and what a person could choose for it.

use potluck_proto::club::{Change, Club, NeededDisks, outdated_nodes};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberTable, SignedRecord, Standing};
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::State;
use potluck_proto::wire::StatusReply;

use super::reports::Reports;

/// For so long after its words have reported its machine, nobody is offered to end a member's backups.
const RECOVERING_MS: u64 = 30 * 86_400_000;

/// The cluster, as one member sees it.
#[derive(Debug, Default)]
pub(crate) struct ClubOutlook {
    /// A machine of this member invites. The cluster's key is used on such a machine.
    pub(crate) governs: bool,
    /// Three or more machines survive only one loss.
    pub(crate) misses_goal: bool,
    pub(crate) safer: Option<SchemeOffer>,
    pub(crate) needed_disks: Option<NeededDisks>,
    /// A larger disk would not raise this member's share.
    pub(crate) is_limited_by_others: bool,
    pub(crate) roomier: Option<SchemeOffer>,
    /// The labels of the machines that cannot record a scheme.
    pub(crate) outdated: Vec<String>,
    pub(crate) lacks_inviter: bool,
    /// This member has had a machine, and has none.
    pub(crate) gives_nothing: bool,
    /// The other members of that kind whose backups still take room.
    pub(crate) departed: Vec<DepartedMember>,
    pub(crate) failing_disks: Vec<FailingDisk>,
    pub(crate) small_disks: Vec<SmallDisk>,
    /// The labels of this member's machines that publish their addresses on the DHT.
    pub(crate) on_dht: Vec<String>,
    pub(crate) dht_choices: Vec<DhtChoice>,
    /// The machines that are away, if this member can retire them.
    pub(crate) absent: Vec<AbsentMachine>,
    /// Those that this member can evict, and its own while they are on the ring.
    pub(crate) stolen: Vec<StolenMachine>,
    /// This member's machines that are shut out for good.
    pub(crate) evicted: Vec<NodeId>,
}

#[derive(Debug)]
pub(crate) struct StolenMachine {
    pub(crate) node: NodeId,
    pub(crate) label: String,
    /// For the page, here and below.
    pub(crate) name: String,
}

/// A machine of this member that needs a yes or a no about the DHT.
#[derive(Debug)]
pub(crate) struct DhtChoice {
    pub(crate) label: String,
    pub(crate) name: String,
    /// It publishes by the founder's choice, as it did under 0.5. Otherwise no machine that answers does.
    pub(crate) publishes: bool,
}

/// A machine of this member whose disk holds less than it offers.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    pub(crate) label: String,
    pub(crate) name: String,
    pub(crate) holds_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct AbsentMachine {
    pub(crate) node: NodeId,
    pub(crate) label: String,
    pub(crate) name: String,
    /// For how long no node that answers has seen it; 0 if none says.
    pub(crate) away_ms: u64,
}

impl AbsentMachine {
    fn all(reports: &Reports) -> Vec<Self> {
        let away = reports.overview.members.iter().filter(|member| member.state == State::Away);
        Vec::from_iter(away.map(|member| {
            let absences = reports.replies().flat_map(|(_, status)| &status.absences);
            let times = absences.filter(|absence| absence.node == member.id.as_bytes()[..]).map(|absence| absence.ms);
            Self {
                node: member.id,
                label: reports.label(member.id),
                name: reports.plain_label(member.id),
                away_ms: times.min().unwrap_or(0),
            }
        }))
    }
}

/// A machine that cannot write to its disk.
#[derive(Debug)]
pub(crate) struct FailingDisk {
    pub(crate) label: String,
    pub(crate) name: String,
    /// It is a machine of this member.
    pub(crate) is_own: bool,
}

/// A node calls itself full whenever it takes nothing. Failed writes with space to spare show another cause.
fn has_failing_disk(status: &StatusReply) -> bool {
    let has_space = status.used.saturating_add(status.trash) < status.capacity / 10 * 9;
    status.full && has_space && status.store.as_ref().is_some_and(|store| store.failures > 0)
}

#[derive(Debug)]
pub(crate) struct SchemeOffer {
    pub(crate) scheme: Scheme,
    /// This member's room with it, in words.
    pub(crate) price: String,
}

#[derive(Debug)]
pub(crate) struct DepartedMember {
    pub(crate) name: String,
    pub(crate) vault: VaultId,
    pub(crate) taken_bytes: u64,
}

impl SchemeOffer {
    fn of(club: &Club, own: &VaultId, scheme: Scheme) -> Option<Self> {
        let members = club.foresee(&[Change::Choose(scheme)]).members;
        Some(Self { scheme, price: members.iter().find(|member| member.vaults.contains(own))?.price() })
    }
}

impl ClubOutlook {
    pub(super) fn of(reports: &Reports, table: &MemberTable, own: VaultId, now_ms: u64) -> Self {
        let club = &reports.club;
        let offer = |scheme| SchemeOffer::of(club, &own, scheme);
        let misses_goal = club.misses_goal();
        let has_departed = |vault: &VaultId| {
            table.admin_records().has_departed(vault)
                && table.admin_records().has_share(vault)
                && !table.vault_states().ends(vault)
        };
        let others = reports.shares.accounts().iter().filter(|account| !account.vaults.contains(&own));
        let is_recovering = |vault: &VaultId| {
            let zone = table.admin_records().owner(vault).map(|owner| owner.zone.as_str());
            let mut lately =
                table.losses().reported_lost().filter(|report| report.issued_ms.abs_diff(now_ms) < RECOVERING_MS);
            lately.any(|report| Some(report.record.cert.zone()) == zone)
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
            name: reports.plain_label(node),
            is_own: is_own(&node),
        });
        let small_disks = reports.replies().filter(|(node, _)| is_own(node)).filter_map(|(node, status)| {
            Some(SmallDisk {
                label: reports.label(node),
                name: reports.plain_label(node),
                holds_bytes: status.disk_holds?,
            })
        });
        let reaches = || reports.replies().filter_map(|(node, status)| Some((node, status.reach.as_ref()?)));
        let on_dht = reaches().filter(|(node, reach)| is_own(node) && reach.is_on_dht);
        let is_findable = reaches().any(|(_, reach)| reach.is_on_dht);
        let dht_choices = reaches()
            .filter(|(node, reach)| is_own(node) && reach.is_dht_undecided && (reach.is_on_dht || !is_findable))
            .map(|(node, reach)| DhtChoice {
                label: reports.label(node),
                name: reports.plain_label(node),
                publishes: reach.is_on_dht,
            });
        let governs = reports.inviters.iter().any(is_own);
        let is_told = |node: &NodeId| match table.standing(node) {
            Some(Standing::Member) => governs || is_own(node),
            // The thief can switch it on, and it counts again.
            Some(Standing::Lost) => governs,
            _ => false,
        };
        let stolen =
            table.records().map(SignedRecord::node).filter(|node| table.losses().is_stolen(node) && is_told(node));
        let is_evicted = |node: &NodeId| is_own(node) && table.standing(node) == Some(Standing::Evicted);
        Self {
            governs,
            evicted: table.records().map(SignedRecord::node).filter(is_evicted).collect(),
            misses_goal,
            safer: club.safer().and_then(offer),
            needed_disks: misses_goal.then(|| club.disks_for_next_loss()).flatten(),
            is_limited_by_others: !club.gains_by_giving(&own),
            roomier: club.roomier(&own).and_then(offer),
            outdated: outdated_nodes(table).map(|node| reports.label(node)).collect(),
            // A machine that does not answer may have the cluster's key.
            lacks_inviter: reports.inviters.is_empty() && reports.overview.stripes.silent == 0,
            gives_nothing: has_departed(&own),
            departed: departed.collect(),
            failing_disks: failing_disks.collect(),
            small_disks: small_disks.collect(),
            on_dht: on_dht.map(|(node, _)| reports.label(node)).collect(),
            dht_choices: dht_choices.collect(),
            absent: if governs { AbsentMachine::all(reports) } else { Vec::new() },
            stolen: stolen
                .map(|node| StolenMachine { node, label: reports.label(node), name: reports.plain_label(node) })
                .collect(),
        }
    }
}
