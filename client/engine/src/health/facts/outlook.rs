//! What the club lacks, and what a person could choose for it.

use potluck_proto::club::{Change, Club, NeededDisks, outdated_nodes};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberTable, SignedRecord};
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::State;
use potluck_proto::wire::StatusReply;

use super::reports::Reports;

/// The club, as one member sees it.
#[derive(Debug, Default)]
pub(crate) struct ClubOutlook {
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
    /// The machines that are away, if this member can retire them.
    pub(crate) absent: Vec<AbsentMachine>,
    /// Those on the ring that are this member's, or that it can evict.
    pub(crate) stolen: Vec<StolenMachine>,
}

#[derive(Debug)]
pub(crate) struct StolenMachine {
    pub(crate) node: NodeId,
    pub(crate) label: String,
}

/// A machine of this member whose disk holds less than it offers.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    pub(crate) label: String,
    pub(crate) holds_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct AbsentMachine {
    pub(crate) node: NodeId,
    pub(crate) label: String,
    /// For how long no node that answers has seen it; 0 if none says.
    pub(crate) away_ms: u64,
}

impl AbsentMachine {
    fn all(reports: &Reports) -> Vec<Self> {
        let away = reports.overview.members.iter().filter(|member| member.state == State::Away);
        Vec::from_iter(away.map(|member| {
            let absences = reports.replies().flat_map(|(_, status)| &status.absences);
            let times = absences.filter(|absence| absence.node == member.id.as_bytes()[..]).map(|absence| absence.ms);
            Self { node: member.id, label: reports.label(member.id), away_ms: times.min().unwrap_or(0) }
        }))
    }
}

/// A machine that cannot write to its disk.
#[derive(Debug)]
pub(crate) struct FailingDisk {
    pub(crate) label: String,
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
    pub(super) fn of(reports: &Reports, table: &MemberTable, own: VaultId) -> Self {
        let club = &reports.club;
        let offer = |scheme| SchemeOffer::of(club, &own, scheme);
        let misses_goal = club.misses_goal();
        let has_departed = |vault: &VaultId| table.has_departed(vault) && table.has_share(vault) && !table.ends(vault);
        let others = reports.shares.accounts().iter().filter(|account| !account.vaults.contains(&own));
        let departed = others.filter_map(|account| {
            let vault = account.vaults.iter().copied().find(has_departed)?;
            Some(DepartedMember { name: account.name.clone(), vault, taken_bytes: account.taken_bytes })
        });
        let is_own = |node: &NodeId| {
            table.owner(&own).zip(table.record(node)).is_some_and(|(owner, record)| owner.zone == record.cert.zone())
        };
        let failing_disks = reports.replies().filter(|(_, status)| has_failing_disk(status));
        let failing_disks =
            failing_disks.map(|(node, _)| FailingDisk { label: reports.label(node), is_own: is_own(&node) });
        let small_disks = reports.replies().filter(|(node, _)| is_own(node)).filter_map(|(node, status)| {
            Some(SmallDisk { label: reports.label(node), holds_bytes: status.disk_holds? })
        });
        // The club's key is used on a machine that invites.
        let can_retire = reports.inviters.iter().any(is_own);
        let members = table.members().map(SignedRecord::node);
        let stolen = members.filter(|node| (can_retire || is_own(node)) && table.is_stolen(node));
        Self {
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
            absent: if can_retire { AbsentMachine::all(reports) } else { Vec::new() },
            stolen: stolen.map(|node| StolenMachine { node, label: reports.label(node) }).collect(),
        }
    }
}
