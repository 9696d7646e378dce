//! When a cluster's scheme moves by itself.
//!
//! No such move lets new data survive fewer losses than the old scheme does on the same machines.

use super::{Club, overhead};
use crate::advertisement::{Decision, Reserve, RingDecision, SchemeVote};
use crate::planner::{copies, losses_survived};
use crate::shares::{Draft, SHARED};
use crate::stripe::Scheme;

/// Data fits if it has room to grow by this factor. Its present rate is no guide: first backups take weeks.
pub(super) const GROWTH: f64 = 1.25;

/// This part of a share is as good as all of it. Disks that were bought as equals differ by less.
const AS_MUCH: f64 = 0.99;

/// A move leaves everybody this part of their room.
const ROOM_KEPT: f64 = 0.95;

/// The same for a move that buys the second loss, or [`GAIN`] times the room in all.
const LEAST_ROOM_KEPT: f64 = 1.0 / 3.0;
const GAIN: f64 = 1.25;

/// Something that a move must not squeeze: a member's share, a quota, or all the disks together. In bytes of shards.
struct Stake {
    limit: f64,
    taken: f64,
}

impl Club {
    /// Makes the moves that need no votes: a scheme returns with its ring, and yields if it is wider than the ring.
    pub(super) fn follow_machines(&mut self) {
        if !self.is_recorded {
            self.decision = self.planner().scheme().into();
            return;
        }
        let machines = self.machines.len();
        let present = RingDecision { decision: self.decision, ring: self.ring_hash };
        let vote =
            SchemeVote { present, former: self.former, choice: 0 }.on_ring(self.hash_of_ring(), self.voters().count());
        self.decision = vote.present.decision;
        self.ring_hash = vote.present.ring;
        self.former = vote.former;

        let old = self.decision;
        if old.scheme.n() > machines {
            let losses = losses_survived(old.scheme, machines);
            let best = self.planner().ranked().into_iter().find(|scheme| scheme.m() >= losses);
            self.decision.scheme = best.or(Scheme::new(1, losses).ok()).unwrap_or(copies(1));
        } else if old.scheme.m() == 0 && machines > 1 {
            self.decision.scheme = copies(2);
        }
        if machines < 3 && (old.scheme.n() > 2 || old.reserve == Reserve::Kept) {
            // Repair will add a third copy again.
            self.decision.reserve = Reserve::ForThree;
        }
    }

    /// Moves to the best scheme that stops nobody's backups. Returns whether anything has changed.
    ///
    /// Ask [`Club::has_heard_all`] first.
    pub fn move_if_harmless(&mut self) -> bool {
        let before = self.decision;
        while let Some(scheme) = self.next_scheme() {
            self.decision = scheme.into();
        }
        if self.has_books && self.machines.len() > 2 && self.decision.reserve == Reserve::ForThree {
            // The cluster stays at two copies, but repair adds the third that the older stripes name. A member whom
            // that would stop needs the reserve now.
            let bears_third_copy = |stake: &Stake| 1.5 * stake.taken <= ROOM_KEPT * stake.limit;
            let is_kept = self.stakes(self.decision).iter().all(bears_third_copy);
            self.decision.reserve = if is_kept { Reserve::Kept } else { Reserve::None };
        }
        self.decision != before
    }

    /// Whether the machines would carry a better scheme. Only the books tell whether it harms somebody.
    #[must_use]
    pub fn has_better_scheme(&self) -> bool {
        !self.better_schemes().is_empty()
    }

    /// A person's choice stands until the number of machines changes.
    pub(super) fn is_chosen(&self) -> bool {
        self.choice.is_some_and(|it| it.scheme == self.scheme() && it.machines == self.machines.len())
    }

    /// The best comes first.
    pub(super) fn better_schemes(&self) -> Vec<Scheme> {
        if self.is_chosen() || !self.is_recorded {
            return Vec::new();
        }
        let old = self.scheme();
        // The vetted machines alone may be too few for a scheme that suits the whole cluster.
        let planners = [self.vetted().planner(), self.planner()];
        let mut better = planners[0].ranked();
        better.retain(|new| new.m() >= old.m() && planners.iter().all(|it| it.rank(*new) > it.rank(old)));
        better.retain(|new| planners.iter().all(|it| it.readable(*new) >= AS_MUCH * it.readable(old)));
        self.lost_choice().into_iter().chain(better).collect()
    }

    /// A chosen scheme that had to yield, once the cluster is as large again. It needs this after several changes, as a
    /// vote remembers only the last one.
    fn lost_choice(&self) -> Option<Scheme> {
        let choice = self.choice.filter(|choice| choice.scheme.m() > self.scheme().m())?;
        (choice.machines == self.machines.len() && choice.machines == self.voters().count()).then_some(choice.scheme)
    }

    fn next_scheme(&self) -> Option<Scheme> {
        let better = self.better_schemes();
        let vetted = (!better.is_empty()).then(|| self.vetted())?;
        better.into_iter().find(|new| [self, &vetted].iter().all(|club| club.keeps_rooms(*new) && club.data_fits(*new)))
    }

    fn keeps_rooms(&self, new: Scheme) -> bool {
        let old = self.scheme();
        let planner = self.planner();
        let gains_room = planner.room(new) as f64 >= GAIN * planner.room(old) as f64;
        let is_worth_room = old.m() < 2 || gains_room || self.lost_choice() == Some(new);
        let kept = if is_worth_room { LEAST_ROOM_KEPT } else { ROOM_KEPT };
        self.holds_for_all(new, |before, after| after / overhead(new) >= kept * before.limit / overhead(old))
    }

    /// Whether everybody's data has room to grow with a `new` scheme, or no less than before.
    pub(super) fn data_fits(&self, new: Scheme) -> bool {
        let old = self.scheme();
        // Stored data follows only a safer scheme.
        let recoded = if new.m() > old.m() { (overhead(new) / overhead(old)).max(1.0) } else { 1.0 };
        let takers = self.machines.values().filter(|machine| !machine.is_full).count();
        let fits = |before: &Stake, after: f64| after >= recoded * (AS_MUCH * before.limit).min(GROWTH * before.taken);
        takers >= new.n() && self.holds_for_all(new, fits)
    }

    /// Tests each stake as it is, together with its limit under a `new` scheme.
    fn holds_for_all(&self, new: Scheme, holds: impl Fn(&Stake, f64) -> bool) -> bool {
        let after = self.stakes(new.into());
        self.stakes(self.decision).iter().zip(after).all(|(before, after)| holds(before, after.limit))
    }

    /// A machine counts even if its member has no vault yet.
    fn stakes(&self, decision: Decision) -> Vec<Stake> {
        let disks = self.disks_for(decision);
        let room = disks.room() as f64;
        let active = || self.members.iter().filter(|member| member.is_active);
        // Repair adds third copies without waiting for the votes. The rules count those as still to come.
        let has_two_copies = self.decision.reserve == Reserve::ForThree;
        let two_copies = |all: f64, most: Option<u64>| {
            most.filter(|most| has_two_copies && *most > 0).map_or(all, |most| all.min(2.0 * most as f64))
        };
        let taken = |member: &Draft| {
            let most = member.spread.values().copied().max();
            // Data that has only one copy yet needs room for the second.
            let needed = member.reported().max(2.0 * most.unwrap_or(0) as f64);
            if self.has_books { two_copies(needed, most) } else { f64::INFINITY }
        };
        let shares = disks.contributions().into_iter().map(|(zone, own)| {
            let accounts = active().filter(|member| member.has_share && member.zone.as_deref() == Some(zone));
            Stake { limit: disks.share(own, own.usable * self.merit(zone)), taken: accounts.map(taken).sum() }
        });
        let quotas = active().filter_map(|member| {
            Some(Stake { limit: room.min(member.account.allowed_bytes? as f64), taken: taken(member) })
        });
        let all = Stake {
            limit: SHARED * disks.part * room,
            taken: two_copies(self.held(), self.machines.values().map(|machine| machine.held).max()),
        };
        shares.chain(quotas).chain([all]).collect()
    }
}
