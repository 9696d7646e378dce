//! When a club's scheme moves by itself, and what a person is offered otherwise.
//!
//! No move by itself lets new data survive fewer losses than the old scheme does on the same machines.

use super::{Club, Decision, Horizon, overhead};
use crate::id::{NodeId, VaultId};
use crate::planner::{copies, losses_survived, room_for_shards};
use crate::shares::{CREDIT, Draft};
use crate::stripe::Scheme;

/// Data fits if it has room to grow by this factor. Its present rate is no guide: first backups take weeks.
const GROWTH: f64 = 1.25;

/// This part of a figure is as good as all of it.
const AS_MUCH: f64 = 0.99;

/// Once data survives two losses, more of them must leave this part of the room. Not every vault has a promise.
const LEAST_ROOM: f64 = 0.5;

impl Club {
    /// Makes the moves that need no votes, as the table alone shows them to be needed or free.
    pub(super) fn follow_machines(&mut self) {
        if !self.is_recorded {
            self.decision = self.planner().scheme().into();
            return;
        }
        let machines = self.machines.len();
        let old = self.decision;
        if old.scheme.n() > machines || old.scheme.m() == 0 {
            let losses = losses_survived(old.scheme, machines).max(1);
            let planner = self.planner();
            let roomiest = planner.best_for(losses).into_iter().rev().max_by_key(|scheme| planner.room(*scheme));
            let whole_copies = Scheme::new(1, losses).ok().filter(|scheme| scheme.n() <= machines);
            self.decision.scheme = roomiest.or(whole_copies).unwrap_or(copies(1));
        }
        if old.scheme.n() > machines.max(2) {
            // Repair will add a third copy again.
            self.decision.awaited = if machines < 3 { 3 } else { 0 };
        }
        let vetted = self.vetted();
        let free = self.targets().into_iter().find(|scheme| self.is_free(*scheme) && vetted.is_free(*scheme));
        if machines >= 3 {
            self.decision = free.unwrap_or(self.scheme()).into();
        }
    }

    /// Takes the best scheme that harms nobody, and returns whether that is another one.
    pub fn move_if_harmless(&mut self) -> bool {
        let vetted = self.vetted();
        let next = self.targets().into_iter().find(|scheme| self.is_harmless(*scheme) && vetted.is_harmless(*scheme));
        self.decision = next.map_or(self.decision, Decision::from);
        next.is_some()
    }

    /// Whether the machines would carry a better scheme. Only the books tell whether it harms somebody.
    #[must_use]
    pub fn has_better_scheme(&self) -> bool {
        !self.targets().is_empty()
    }

    /// The better schemes, the best first. A person's choice stands until the number of machines changes.
    fn targets(&self) -> Vec<Scheme> {
        let old = self.scheme();
        let is_chosen = self.choice.is_some_and(|it| it.scheme == old && it.machines == self.machines.len());
        if is_chosen || !self.is_recorded {
            return Vec::new();
        }
        let planner = self.vetted().planner();
        let chosen = self.choice.map_or(0, |it| it.scheme.m());
        let levels = (old.m()..=planner.losses_wanted().max(old.m()).max(chosen)).rev();
        // The vetted machines alone may be too few for a scheme that suits the whole club.
        let whole = self.planner();
        let improves = |new: &Scheme| planner.improves(old, *new) && whole.improves(old, *new);
        levels.flat_map(|losses| planner.best_for(losses)).filter(improves).collect()
    }

    /// Whether no share would hold less, however full it is.
    fn is_free(&self, new: Scheme) -> bool {
        let before = self.without_third().disks();
        let after = self.disks_for(new.into());
        let paid_for = overhead(self.scheme()).max(self.decision.awaited.into());
        let stays_usable = |node: &NodeId| after.usable(node) as f64 >= AS_MUCH * before.usable(node) as f64;
        overhead(new) <= paid_for && self.machines.keys().all(stays_usable) && self.disks_have_room(new)
    }

    /// A club of two as it was before its third machine came. Any other club stays as it is.
    fn without_third(&self) -> Self {
        let mut club = self.clone();
        let awaits = |node: &NodeId| self.machines.get(node).is_some_and(|machine| machine.awaits_third);
        if self.decision.awaited == 3 && self.machines.keys().filter(|node| awaits(node)).count() == 2 {
            club.disks.retain(|disk| awaits(&disk.node));
        }
        club
    }

    fn is_harmless(&self, new: Scheme) -> bool {
        // Shares give way while a club is overfull, but a move outlasts that.
        self.keeps_rooms(new) && self.emptied().keeps_rooms(new) && self.data_fits(new)
    }

    /// The same club without any data.
    fn emptied(&self) -> Self {
        let mut club = self.clone();
        for machine in club.machines.values_mut() {
            machine.held = 0;
            machine.is_full = false;
        }
        for member in &mut club.members {
            member.account.taken_bytes = 0;
            member.spread.clear();
        }
        club
    }

    fn keeps_rooms(&self, new: Scheme) -> bool {
        let old = self.scheme();
        let planner = self.planner();
        let rooms = self.rooms(self.decision).into_iter().zip(self.rooms(new.into()));
        let keeps_promise =
            |(member, (before, after)): (&Draft, (f64, f64))| after >= AS_MUCH * before.min(self.promised(member));
        (old.m() < 2 || planner.room(new) as f64 >= LEAST_ROOM * planner.room(old) as f64)
            && self.members.iter().zip(rooms).all(keeps_promise)
    }

    /// Whether everybody's data has room to grow with a `new` scheme, or no less than before.
    fn data_fits(&self, new: Scheme) -> bool {
        let dearer = (overhead(new) / overhead(self.scheme())).max(1.0);
        let limits = self.limits(self.decision, Horizon::Sure).into_iter().zip(self.limits(new.into(), Horizon::Sure));
        let fits = |(member, (before, after)): (&Draft, (f64, f64))| {
            // What is stored must fit in the new form. Until it is recoded, only its growth costs more.
            let taken = member.account.taken_bytes as f64;
            let wanted = taken * dearer.max(1.0 + (GROWTH - 1.0) * dearer);
            after >= wanted.min(dearer * AS_MUCH * before)
        };
        self.members.iter().zip(limits).all(fits) && self.disks_have_room(new)
    }

    /// A wider scheme needs free space on more machines.
    fn disks_have_room(&self, new: Scheme) -> bool {
        let free = self.ring().map(|(disk, it)| if it.is_full { 0 } else { disk.offered().saturating_sub(it.held) });
        let free = Vec::from_iter(free);
        let left = |scheme: Scheme| room_for_shards(free.clone(), scheme.k(), scheme.n()) as f64;
        let files = self.held() / overhead(self.scheme());
        let wanted = (GROWTH - 1.0) * files.max(self.planner().room(new) as f64 / 2.0);
        left(new) >= wanted.min(left(self.scheme()))
    }

    /// The bytes of files that each member could keep.
    fn rooms(&self, decision: Decision) -> Vec<f64> {
        self.limits(decision, Horizon::Sure).into_iter().map(|limit| limit / overhead(decision.scheme)).collect()
    }

    /// The bytes of files that a member counts on.
    fn promised(&self, member: &Draft) -> f64 {
        match (member.account.allowed_bytes, &member.zone) {
            _ if !member.is_active => 0.0,
            // A club of two has told it the room with three copies.
            (Some(quota), _) if self.machines.len() <= 3 => quota as f64 / 3.0,
            (Some(quota), _) => quota as f64,
            (None, Some(zone)) => {
                let own = self.ring().filter(|(disk, _)| disk.machine.zone == *zone);
                let promises = own.map(|(_, it)| it.promised.unwrap_or_else(|| self.promise(zone, self.decision)));
                promises.max().unwrap_or(0) as f64
            }
            (None, None) => 0.0,
        }
    }

    /// The bytes of files that a member's machines are good for before anybody has seen them serve.
    pub(super) fn promise(&self, zone: &str, decision: Decision) -> u64 {
        let disks = self.disks_for(decision);
        let usable = disks.contributions().get(zone).map_or(0.0, |own| own.usable);
        (CREDIT * disks.part * usable / overhead(decision.scheme)) as u64
    }

    /// The same for a `node` that has just joined, or gives more. It holds with each scheme that the others' promises
    /// allow, as the node cannot tell when their data will fit.
    pub(super) fn promise_to_newcomer(&self, node: NodeId, zone: &str) -> u64 {
        let mut later = self.emptied();
        later.machines.values_mut().for_each(|machine| machine.is_new = false);
        later.machines.entry(node).and_modify(|machine| machine.promised = Some(0));
        let allowed = later.targets().into_iter().filter(|new| later.keeps_rooms(*new));
        allowed.map(|new| self.promise(zone, new.into())).fold(self.promise(zone, self.decision), u64::min)
    }

    /// A safer scheme in which everybody's data fits, but which costs promised room. A person may choose it.
    #[must_use]
    pub fn safer(&self) -> Option<Scheme> {
        let safer = self.targets().into_iter().find(|new| new.m() > self.scheme().m() && self.data_fits(*new));
        safer.filter(|_| !self.clone().move_if_harmless())
    }

    /// Whether the club's machines should carry more losses than its scheme does, and nobody has chosen that.
    #[must_use]
    pub fn misses_goal(&self) -> bool {
        let is_weak = self.scheme().m() < self.vetted().planner().losses_wanted();
        is_weak && self.has_better_scheme() && !self.clone().move_if_harmless()
    }

    /// The safest scheme that gives a vault's member room to grow.
    #[must_use]
    pub fn roomier(&self, vault: &VaultId) -> Option<Scheme> {
        let at = self.members.iter().position(|member| self.is_recorded && member.account.vaults.contains(vault))?;
        let taken = self.members[at].account.taken_bytes as f64;
        let wanted = GROWTH * taken.max(self.limits(self.decision, Horizon::Sure)[at]);
        let dearer = |new: Scheme| (overhead(new) / overhead(self.scheme())).max(1.0);
        self.choices().into_iter().rfind(|new| self.limits((*new).into(), Horizon::Sure)[at] >= wanted * dearer(*new))
    }

    /// Whether a larger disk would raise the share of a vault's member. It does not if the others cannot match it.
    #[must_use]
    pub fn gains_by_giving(&self, vault: &VaultId) -> bool {
        let member = self.members.iter().find(|member| member.account.vaults.contains(vault));
        let Some(zone) = member.and_then(|member| member.zone.as_deref()) else { return false };
        let mut larger = self.clone();
        for disk in larger.disks.iter_mut().filter(|disk| disk.machine.zone == zone) {
            disk.machine.capacity = disk.machine.capacity.saturating_mul(2);
        }
        larger.promise(zone, self.decision) as f64 > GROWTH * self.promise(zone, self.decision) as f64
    }

    /// The schemes worth a person's look, the weakest first.
    #[must_use]
    pub fn choices(&self) -> Vec<Scheme> {
        let planner = self.planner();
        let levels = 1..=self.scheme().m().max(planner.losses_wanted()) + 1;
        let mut all = Vec::from_iter(levels.flat_map(|losses| planner.best_for(losses)).chain([self.scheme()]));
        all.sort_by_key(|scheme| (scheme.m(), scheme.k()));
        all.dedup();
        all
    }
}
