//! What a change would do to a cluster, before anybody makes it.

use serde::{Deserialize, Serialize};

use super::{Club, ClubMachine, overhead};
use crate::id::{NodeId, VaultId};
use crate::member::SchemeChoice;
use crate::planner::{Machine, fits};
use crate::shares::{Account, Disk, Draft};
use crate::stripe::Scheme;

/// Something that a member is about to do. Capacities are bytes.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Change {
    /// A machine joins for the member of this `zone`.
    Join { zone: String, capacity: u64 },
    /// A machine gives more or less.
    Resize { node: NodeId, capacity: u64 },
    /// A machine hands its data over, and goes.
    Leave(NodeId),
    /// A machine is declared lost, or evicted.
    Retire(NodeId),
    /// A member's vault is ended.
    End(VaultId),
    /// A person chooses the scheme.
    Choose(Scheme),
}

/// A cluster after a change, once its new machines are vetted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consequences {
    /// The scheme for new data, as "k+m".
    pub scheme: String,
    /// The scheme that follows by itself with somewhat less data, or more uptime. The books are no more than an
    /// estimate while a machine is silent or new, and one holiday weighs much in a young machine's uptime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_scheme: Option<String>,
    /// The scheme that comes instead if an eighth more is stored by then. Vetting takes weeks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fuller_scheme: Option<String>,
    /// How many machines new data may lose.
    pub losses: usize,
    /// The same before the change.
    pub losses_before: usize,
    /// Those that still back up.
    pub members: Vec<MemberRoom>,
    /// An estimate of the bytes that the nodes send each other.
    pub moved_bytes: u64,
    /// The machines that remain lack the room for what is stored.
    #[serde(default)]
    pub overfills: bool,
    /// No machine can be dialled from outside any more.
    pub loses_way_in: bool,
    /// No machine can invite any more.
    pub loses_inviter: bool,
}

/// The bytes of files that a member can keep without borrowing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRoom {
    /// The member.
    pub name: String,
    /// Its vaults.
    #[serde(skip)]
    pub vaults: Vec<VaultId>,
    /// `None` for a newcomer.
    pub room_before: Option<u64>,
    /// After the change, for good.
    pub room: u64,
    /// Right after the change. A share falls only slowly.
    pub room_at_first: u64,
    /// Its room falls below what it stores.
    pub is_crowded_out: bool,
    /// It has a share, but no machine that earns it.
    #[serde(default)]
    pub gives_nothing: bool,
}

/// So many more machines, each with so many bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[expect(missing_docs, reason = "the struct describes them")]
pub struct NeededDisks {
    pub machines: usize,
    pub bytes: u64,
}

impl Consequences {
    /// Whether somebody's backups may stop, or the cluster loses something that it cannot do without.
    #[must_use]
    pub fn is_harmful(&self) -> bool {
        self.loses_way_in || self.loses_inviter || self.members.iter().any(|member| member.is_crowded_out)
    }
}

impl Club {
    /// What these changes would do together.
    #[must_use]
    pub fn foresee(&self, changes: &[Change]) -> Consequences {
        let mut after = self.clone();
        let moved = after.apply(changes);
        let limits_before = self.limits(self.decision);
        let limits_at_first = after.limits_at_first();
        let mut members = Vec::new();
        for (at, (member, limit)) in after.members.iter().zip(after.limits(after.decision)).enumerate() {
            let before = limits_before.get(at).copied();
            let has_machine = after.ring().any(|(disk, _)| Some(&disk.machine.zone) == member.zone.as_ref());
            members.extend((member.is_active && before.is_none_or(|before| before + limit > 0.0)).then(|| {
                MemberRoom {
                    name: member.account.name.clone(),
                    vaults: member.account.vaults.clone(),
                    room_before: before.map(|limit| (limit / overhead(self.scheme())) as u64),
                    room: (limit / overhead(after.scheme())) as u64,
                    room_at_first: (limits_at_first[at] / overhead(after.scheme())) as u64,
                    is_crowded_out: limit < member.reported() && Some(limit) < before,
                    gives_nothing: member.has_share && !has_machine,
                }
            }));
        }
        Consequences {
            scheme: after.scheme().to_string(),
            later_scheme: after
                .scheme_with_less_data()
                .or_else(|| after.scheme_with_more_uptime())
                .map(|scheme| scheme.to_string()),
            fuller_scheme: Some(self.scheme_with_more_data(changes))
                .filter(|scheme| *scheme != after.scheme())
                .map(|scheme| scheme.to_string()),
            losses: after.scheme().m(),
            losses_before: self.scheme().m(),
            members,
            moved_bytes: moved as u64,
            overfills: self.fits_on(self) && !self.fits_on(&after),
            loses_way_in: self.has_way_in() && !after.has_way_in(),
            loses_inviter: self.inviters().next().is_some() && after.inviters().next().is_none(),
        }
    }

    /// The first move that the cluster makes while its data shrinks to about half.
    fn scheme_with_less_data(&self) -> Option<Scheme> {
        let mut club = self.has_better_scheme().then(|| self.clone())?;
        club.machines.values_mut().for_each(|machine| machine.is_full = false);
        (0..5).find_map(|_| {
            club.scale_data(|bytes| bytes - bytes / 8);
            club.move_if_harmless();
            Some(club.scheme()).filter(|scheme| *scheme != self.scheme())
        })
    }

    /// The first move that the cluster makes while its machines come to be off less than half as often.
    fn scheme_with_more_uptime(&self) -> Option<Scheme> {
        let mut club = self.clone();
        (0..3).find_map(|_| {
            club.disks.iter_mut().for_each(|disk| disk.machine.uptime += (1.0 - disk.machine.uptime) / 4.0);
            club.move_if_harmless();
            Some(club.scheme()).filter(|scheme| *scheme != self.scheme())
        })
    }

    fn scheme_with_more_data(&self, changes: &[Change]) -> Scheme {
        let mut club = self.clone();
        club.scale_data(|bytes| bytes.saturating_add(bytes / 8));
        club.apply(changes);
        club.scheme()
    }

    fn scale_data(&mut self, scale: fn(u64) -> u64) {
        for member in &mut self.members {
            member.account.taken_bytes = scale(member.account.taken_bytes);
            member.spread.values_mut().for_each(|bytes| *bytes = scale(*bytes));
        }
        self.machines.values_mut().for_each(|machine| machine.held = scale(machine.held));
    }

    /// Whether what is stored fits on the machines of an `other` cluster.
    fn fits_on(&self, other: &Self) -> bool {
        fits(other.ring().map(|(disk, _)| disk.offered()), self.scheme().n(), self.held() as u64)
    }

    /// The bytes that a usual machine of this cluster gives.
    #[must_use]
    pub fn usual_capacity(&self) -> u64 {
        let all = self.capacities();
        all.get(all.len() / 2).copied().unwrap_or(0)
    }

    /// The fewest and smallest machines with which the cluster would move by itself to survive one more loss.
    #[must_use]
    pub fn disks_for_next_loss(&self) -> Option<NeededDisks> {
        let mut sizes = self.capacities();
        sizes.dedup();
        let mut offers = (1..=3).flat_map(|machines| sizes.iter().map(move |&bytes| NeededDisks { machines, bytes }));
        offers.find(|offer| {
            // No real zone has a line break.
            let join = |number| Change::Join { zone: format!("\n{number}"), capacity: offer.bytes };
            let mut after = self.clone();
            after.apply(&Vec::from_iter((0..offer.machines).map(join)));
            self.is_recorded && after.scheme().m() > self.scheme().m()
        })
    }

    fn capacities(&self) -> Vec<u64> {
        let mut all = Vec::from_iter(self.ring().map(|(disk, _)| disk.machine.capacity));
        all.sort_unstable();
        all
    }

    /// Makes the changes, and the moves that follow once all machines are heard and vetted. Returns the moved bytes.
    pub(super) fn apply(&mut self, changes: &[Change]) -> f64 {
        self.machines.values_mut().for_each(|machine| machine.is_new = false);
        let moved = changes.iter().map(|change| self.alter(change)).sum();
        self.follow_machines();
        self.move_if_harmless();
        moved
    }

    /// Returns the bytes that move. The scheme does not follow yet, as a replacement is two changes at once.
    fn alter(&mut self, change: &Change) -> f64 {
        match change {
            Change::Join { zone, capacity } => self.join(zone, *capacity),
            Change::Resize { node, capacity } => {
                let before = self.part_on(node);
                let disk = self.disks.iter_mut().find(|disk| disk.node == *node);
                if let Some((disk, machine)) = disk.zip(self.machines.get_mut(node)) {
                    machine.is_full &= *capacity <= disk.machine.capacity;
                    disk.machine.capacity = *capacity;
                }
                (self.part_on(node) - before).abs() * self.held()
            }
            Change::Leave(node) => {
                self.disks.retain(|disk| disk.node != *node);
                self.remove(node)
            }
            Change::Retire(node) => {
                self.disks.iter_mut().for_each(|disk| disk.is_on_ring &= disk.node != *node);
                self.remove(node)
            }
            Change::End(vault) => {
                self.members.iter_mut().for_each(|member| member.is_active &= member.account.vaults != [*vault]);
                0.0
            }
            Change::Choose(scheme) => {
                self.decision = (*scheme).into();
                self.choice = Some(SchemeChoice { number: 0, scheme: *scheme, machines: self.machines.len() });
                0.0
            }
        }
    }

    /// The id that the next machine to join gets in a preview.
    pub(super) fn next_node(&self) -> NodeId {
        let mut ids = (0..=u8::MAX).map(|number| NodeId([number; 32]));
        ids.find(|node| self.disks.iter().all(|disk| disk.node != *node)).unwrap_or(NodeId([0; 32]))
    }

    fn join(&mut self, zone: &str, capacity: u64) -> f64 {
        let node = self.next_node();
        let gets_third_copy = self.signed_scheme() != self.scheme();
        let machine = Machine { capacity, zone: zone.into(), uptime: self.planner().uptime() };
        let is_first_of_member = self.ring().all(|(disk, _)| disk.machine.zone != zone);
        self.disks.push(Disk { node, machine, is_on_ring: true });
        self.machines.insert(node, ClubMachine { is_hidden: true, ..ClubMachine::default() });
        self.is_founding = false;
        if is_first_of_member {
            self.merits.remove(zone);
        }
        if self.members.iter().all(|member| member.zone.as_deref() != Some(zone)) {
            self.members.push(Draft {
                account: Account { name: zone.into(), ..Account::default() },
                zone: Some(zone.into()),
                has_share: self.has_shares,
                is_active: true,
                ..Draft::default()
            });
        }
        let part = if gets_third_copy { 0.5 } else { self.part_on(&node) };
        (part * self.held()).min(capacity as f64)
    }

    /// The part of all shards that belongs on a machine.
    fn part_on(&self, node: &NodeId) -> f64 {
        let disks = self.disks();
        disks.usable(node) as f64 / disks.room().max(1) as f64
    }

    /// The others take a machine's shards, unless each has a shard of every stripe already.
    fn remove(&mut self, node: &NodeId) -> f64 {
        let Some(gone) = self.machines.remove(node) else { return 0.0 };
        let others = self.machines.len() as u64;
        if others >= self.scheme().n() as u64 {
            self.machines
                .values_mut()
                .for_each(|machine| machine.held = machine.held.saturating_add(gone.held / others));
            return gone.held as f64;
        }
        for member in &mut self.members {
            member.account.taken_bytes -= member.account.taken_bytes / (others + 1);
            // What no other machine has is handed over.
            let held = member.spread.remove(node).unwrap_or(0);
            if let Some(most) = member.spread.values_mut().max() {
                *most = held.max(*most);
            }
        }
        0.0
    }
}
