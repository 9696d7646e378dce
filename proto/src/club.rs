//! A cluster's scheme, and what a change of its machines or members would do. Rules: client/manual/every-day/shares.md.
//!
//! Each node signs a vote, and the median vote is in force (`record`). A node changes its vote only if that stops
//! nobody's backups (`moves`). A preview applies the same functions to the changed cluster (`change`), and `advice` has
//! what a person is offered. All of it is pure.

mod advice;
mod change;
mod moves;
mod prospect;
mod record;
#[cfg(test)]
mod tests;
mod words;

use std::collections::{BTreeMap, BTreeSet};

pub use self::change::{Change, Consequences, MemberRoom, NeededDisks};
pub use self::prospect::Prospect;
pub use self::record::{ChoiceError, VOTERS_LIMIT, outdated_nodes};
use crate::advertisement::{Decision, Reserve, RingDecision};
use crate::id::{NodeId, VaultId};
use crate::member::{Aged, MemberTable, SchemeChoice, SignedRecord};
use crate::planner::{Planner, copies};
use crate::shares::{self, BOOKS_READ, CREDIT, Disk, Disks, Draft};
use crate::stripe::Scheme;
use crate::wire::{Books, StatusReply};

/// The machines and members of a cluster, and its scheme.
#[derive(Debug, Clone)]
pub struct Club {
    decision: Decision,
    /// The ring that the decision holds for, and what held before that ring.
    ring_hash: u64,
    former: Option<RingDecision>,
    /// The nodes' votes decide. If not, the planner does at each change.
    is_recorded: bool,
    choice: Option<SchemeChoice>,
    /// It has never had a second machine.
    is_founding: bool,
    has_shares: bool,
    disks: Vec<Disk>,
    /// Those on the ring.
    machines: BTreeMap<NodeId, ClubMachine>,
    members: Vec<Draft>,
    /// What the members take is known. If not, a move must suit full shares.
    has_books: bool,
    /// The part of its usable space that each member has earned, by its zone.
    merits: BTreeMap<String, f64>,
}

#[derive(Debug, Clone, Default)]
struct ClubMachine {
    /// It is being vetted, and the others can do without it.
    is_new: bool,
    /// Bytes of shards.
    held: u64,
    is_full: bool,
    is_hidden: bool,
    invites: bool,
    /// The ring that its last vote was for.
    voted_on: Option<u64>,
}

impl Club {
    /// The cluster as far as its table tells, for somebody who has known the `aged` machines for long.
    #[must_use]
    pub fn of(table: &MemberTable, aged: &Aged) -> Self {
        let has_vetted_nodes = aged.vetted_nodes(table).is_some();
        let machine = |record: &SignedRecord| {
            let node = record.node();
            let machine = ClubMachine {
                is_new: has_vetted_nodes && !aged.vets(table, &node),
                held: record.used(),
                is_full: record.full,
                is_hidden: table.way(&node).is_hidden(),
                // Only the founder's certificate has no limit.
                invites: record.cert.capacity_limit() == 0 || table.delegation(&node).is_some(),
                voted_on: record::vote_of(table, &node).map(|vote| vote.present.ring),
            };
            (node, machine)
        };
        let mut club = Self {
            decision: copies(1).into(),
            ring_hash: 0,
            former: None,
            is_recorded: false,
            choice: table.scheme_choice(),
            is_founding: table.records().count() == 1,
            has_shares: table.has_shares(),
            disks: Disk::all(table),
            machines: table.members().filter(|record| !record.leaving).map(machine).collect(),
            members: Vec::new(),
            has_books: !table.has_shares(),
            merits: BTreeMap::new(),
        };
        club.members = shares::drafts(table, &club.disks(), &[]);
        club.ring_hash = club.hash_of_ring();
        if let Some(vote) = club.median_vote(table) {
            club.decision = vote.present.decision;
            club.former = vote.former;
            club.is_recorded = true;
        }
        club.follow_machines();
        club
    }

    /// Adds what the members take and have earned.
    #[must_use]
    pub fn with_books<'a>(mut self, table: &MemberTable, books: impl IntoIterator<Item = (NodeId, &'a Books)>) -> Self {
        let books = Vec::from_iter(books.into_iter().take(BOOKS_READ));
        let disks = self.disks();
        let contributions = disks.contributions();
        self.members = shares::drafts(table, &disks, &books);
        let heard = shares::held(&books);
        for (node, held) in &heard {
            self.machines.entry(*node).and_modify(|machine| machine.held = *held);
        }
        // A machine with more than all the others has single copies, which only its own books show.
        let half = self.held() / 2.0;
        let hides_data = self.machines.iter().any(|(node, it)| !heard.contains_key(node) && it.held as f64 > half);
        self.has_books |= !books.is_empty() && !hides_data;
        for member in &self.members {
            let Some((zone, own)) = member.zone.as_deref().and_then(|zone| contributions.get_key_value(zone)) else {
                continue;
            };
            let merit = member.earning.map_or(CREDIT, |earned| earned / own.usable.max(1.0));
            self.merits.insert((*zone).into(), merit.min(1.0));
        }
        self
    }

    /// The same from the nodes' reports, which also say who has the cluster's key.
    #[must_use]
    pub fn with_reports<'a>(
        mut self,
        table: &MemberTable,
        reports: impl IntoIterator<Item = (NodeId, &'a StatusReply)>,
    ) -> Self {
        let mut books = Vec::new();
        for (node, report) in reports {
            books.extend(report.books.as_ref().map(|books| (node, books)));
            if let Some(machine) = self.machines.get_mut(&node) {
                machine.invites |= report.governs;
                machine.held = report.used;
                machine.is_full = report.full;
            }
        }
        self.with_books(table, books)
    }

    /// The scheme for new data.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        self.decision.scheme
    }

    /// The scheme that new stripes name. On two machines they name a third copy, so that repair can add it later.
    #[must_use]
    pub fn signed_scheme(&self) -> Scheme {
        if self.machines.len() == 2 && self.decision.reserve == Reserve::ForThree { copies(3) } else { self.scheme() }
    }

    /// The scheme by which a put places a stripe that names this one.
    #[must_use]
    pub fn placed_as(&self, signed: Scheme) -> Scheme {
        if signed == self.signed_scheme() { self.scheme() } else { signed }
    }

    /// What the shares are worked out from.
    #[must_use]
    pub fn disks(&self) -> Disks {
        // Repair adds third copies as soon as a third machine runs. The vote on that machine may take weeks.
        let is_undecided = self.decision.reserve == Reserve::ForThree && self.machines.len() > 2;
        self.disks_for(if is_undecided { self.scheme().into() } else { self.decision })
    }

    /// The number of vetted machines, if some others are new and these can do without them.
    #[must_use]
    pub fn vetted_nodes(&self) -> Option<usize> {
        Some(self.machines.values().filter(|machine| !machine.is_new).count()).filter(|all| *all < self.machines.len())
    }

    /// The bytes of shards that a vault's member can count on without borrowing, once its data is spread evenly.
    ///
    /// Its account leaves bytes out while a few nodes report far more than the others. After a recode, those count too.
    #[must_use]
    pub fn lasting_share(&self, vault: &VaultId) -> u64 {
        let foreseen = self.foresee(&[]).members.into_iter().find(|member| member.vaults.contains(vault));
        let files = foreseen.and_then(|member| member.room_before).unwrap_or(0);
        let share = (files / self.scheme().k() as u64).saturating_mul(self.scheme().n() as u64);
        let member = self.members.iter().find(|member| member.account.vaults.contains(vault));
        let uncounted = member.map_or(0, |it| (it.reported() as u64).saturating_sub(it.account.taken_bytes));
        share.saturating_sub(uncounted)
    }

    /// The machines that can invite.
    pub fn inviters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.machines.iter().filter(|(_, machine)| machine.invites).map(|(node, _)| *node)
    }

    /// Whether some machine may be dialled from outside.
    #[must_use]
    pub fn has_way_in(&self) -> bool {
        self.machines.values().any(|machine| !machine.is_hidden)
    }

    fn disks_for(&self, decision: Decision) -> Disks {
        let part = match (decision.reserve, self.machines.len()) {
            (Reserve::ForTwo, 1) if self.is_founding => 1.0 / 2.0,
            (Reserve::ForThree, 1) if self.is_founding => 1.0 / 3.0,
            (Reserve::ForThree | Reserve::Kept, 2..) => 2.0 / 3.0,
            // The survivor of two keeps no room: both members must go on there.
            _ => 1.0,
        };
        Disks::new(self.disks.clone(), decision.scheme, part)
    }

    fn ring(&self) -> impl Iterator<Item = (&Disk, &ClubMachine)> {
        self.disks.iter().filter_map(|disk| Some((disk, self.machines.get(&disk.node)?)))
    }

    fn planner(&self) -> Planner {
        Planner::new(self.ring().map(|(disk, _)| disk.machine.clone()))
    }

    /// The cluster without the machines that are being vetted. A thief may have made their disks up.
    fn vetted(&self) -> Self {
        let mut club = self.clone();
        let new = BTreeSet::from_iter(club.machines.extract_if(.., |_, it| it.is_new).map(|(node, _)| node));
        club.disks.retain(|disk| !new.contains(&disk.node));
        club
    }

    /// The part of its usable space that a member has earned.
    fn merit(&self, zone: &str) -> f64 {
        self.merits.get(zone).copied().unwrap_or(CREDIT)
    }

    /// The bytes of shards that a member's machines are good for if they serve well.
    fn whole_share(&self, zone: &str) -> f64 {
        let disks = self.disks();
        disks.contributions().get(zone).map_or(0.0, |own| disks.share(*own, CREDIT * own.usable))
    }

    /// The bytes of shards that each member may take without borrowing, for good.
    fn limits(&self, decision: Decision) -> Vec<f64> {
        self.limits_above(decision, |_| 0.0)
    }

    /// The same while a member may count as having earned more than its machines do, as that falls slowly.
    fn limits_at_first(&self) -> Vec<f64> {
        self.limits_above(self.decision, |member| member.earned.unwrap_or(0.0))
    }

    fn limits_above(&self, decision: Decision, least_earned: fn(&Draft) -> f64) -> Vec<f64> {
        let disks = self.disks_for(decision);
        let contributions = disks.contributions();
        let mut members = self.members.clone();
        for member in &mut members {
            // A member whose machines are all lost has only what it has earned so far.
            let own = member.zone.as_deref().and_then(|zone| contributions.get_key_value(zone));
            if let Some((zone, own)) = own.filter(|(_, own)| own.usable > 0.0) {
                member.earned = Some(least_earned(member).max(own.usable * self.merit(zone)));
            } else {
                member.earned.get_or_insert(0.0);
            }
        }
        let limit = |(member, share): (&Draft, Option<f64>)| {
            let quota = member.account.allowed_bytes.unwrap_or(u64::MAX);
            share.unwrap_or(quota as f64).min(disks.room() as f64)
        };
        members.iter().zip(shares::shares(&disks, &members)).map(limit).collect()
    }

    fn held(&self) -> f64 {
        self.machines.values().map(|machine| machine.held as f64).sum()
    }
}

/// Bytes stored for each byte of files.
fn overhead(scheme: Scheme) -> f64 {
    scheme.n() as f64 / scheme.k() as f64
}
