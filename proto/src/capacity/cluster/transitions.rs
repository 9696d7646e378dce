//! The rules by which a cluster changes its scheme automatically.
//!
//! An automatic change never lets new data tolerate fewer failures than the old scheme does on the same nodes. Unless
//! the ring forces it, a change also requires that everybody's data still fits, and that nobody loses much capacity.
//!
//! - A *decision* is a scheme together with a *reserve*: the space that a very small cluster keeps free for a further
//!   copy. `is_recorded` means that the nodes' votes decide; otherwise the planner's proposal applies.
//! - A *choice* is a scheme that a person has picked.
//! - A *share* is how much a member (a person) may store.
//! - A node is *vetted* once it has been known for 30 days, or the cluster key has confirmed it.

use super::{CapacityModel, overhead};
use crate::capacity::planner::{failures_tolerated, replication_scheme};
use crate::capacity::shares::{AccountDraft, SHARE_FRACTION};
use crate::records::advertisement::{CapacityReserve, RingDecision, SchemeDecision, SchemeVote};
use crate::stripe::Scheme;

/// Data fits if it can still grow by this factor. Its current growth rate is no guide, as first backups take weeks.
pub(crate) const GROWTH: f64 = 1.25;

/// This fraction of a value counts as equal to it. Disks of the same nominal size differ by less.
const NEARLY_ALL: f64 = 0.99;

/// The fraction of their capacity that a change of scheme must leave every member.
const MIN_CAPACITY_KEPT: f64 = 0.95;

/// The lower fraction that is enough if the change tolerates a second failure, or gains much capacity in total.
const MIN_CAPACITY_KEPT_FOR_GAIN: f64 = 1.0 / 3.0;

/// The factor by which the total capacity must grow to count as such a gain.
const MAJOR_GAIN: f64 = 1.25;

/// A limit that a change of scheme must respect: a member's share, a quota, or all disks together. In bytes of shards.
struct Budget {
    limit: f64,
    taken: f64,
}

impl CapacityModel {
    /// Makes the changes that a changed ring forces, without a vote. If the ring is the previous one again, its scheme
    /// comes back. A scheme with more shards than the ring has nodes is narrowed, and one without parity gets a second
    /// copy.
    pub(crate) fn follow_ring(&mut self) {
        if !self.is_recorded {
            self.decision = self.planner().scheme().into();
            return;
        }
        let machines = self.nodes.len();
        let current = RingDecision { decision: self.decision, ring: self.ring_hash };
        let vote =
            SchemeVote { current, former: self.former, choice: 0 }.on_ring(self.hash_of_ring(), self.voters().count());
        self.decision = vote.current.decision;
        self.ring_hash = vote.current.ring;
        self.former = vote.former;

        let old = self.decision;
        if old.scheme.n() > machines {
            let losses = failures_tolerated(old.scheme, machines);
            let best = self.planner().ranked().into_iter().find(|scheme| scheme.m() >= losses);
            self.decision.scheme = best.or(Scheme::new(1, losses).ok()).unwrap_or(replication_scheme(1));
        } else if old.scheme.m() == 0 && machines > 1 {
            self.decision.scheme = replication_scheme(2);
        }
        if machines < 3 && (old.scheme.n() > 2 || old.reserve == CapacityReserve::Kept) {
            // Keep space free for the third copy, which repair adds again when a third node joins.
            self.decision.reserve = CapacityReserve::ForThree;
        }
    }

    /// Adopts the best scheme that stops nobody's backups. Returns whether the decision has changed.
    ///
    /// Call this only if [`CapacityModel::has_seen_all_voters`] is true.
    pub fn improve_if_harmless(&mut self) -> bool {
        let before = self.decision;
        while let Some(scheme) = self.next_scheme() {
            self.decision = scheme.into();
        }
        if self.has_usage && self.nodes.len() > 2 && self.decision.reserve == CapacityReserve::ForThree {
            // The scheme stays at two copies, but repair adds the third copy that the headers of older stripes name.
            // Keep the reserve for it, unless that would use up a member's share.
            let fits_third_copy = |budget: &Budget| 1.5 * budget.taken <= MIN_CAPACITY_KEPT * budget.limit;
            let is_kept = self.budgets(self.decision).iter().all(fits_third_copy);
            self.decision.reserve = if is_kept { CapacityReserve::Kept } else { CapacityReserve::None };
        }
        self.decision != before
    }

    /// Whether the nodes would support a better scheme. Only the usage reports show whether it would harm somebody.
    #[must_use]
    pub fn has_better_scheme(&self) -> bool {
        !self.better_schemes().is_empty()
    }

    /// Whether the current scheme is a person's choice. A choice stands until the number of nodes changes.
    pub(crate) fn is_chosen(&self) -> bool {
        self.choice.is_some_and(|other| other.scheme == self.scheme() && other.nodes == self.nodes.len())
    }

    /// Returns the schemes that would improve on the current one, the best first.
    pub(crate) fn better_schemes(&self) -> Vec<Scheme> {
        if self.is_chosen() || !self.is_recorded {
            return Vec::new();
        }
        let old = self.scheme();
        // A scheme must be better both with and without the unvetted nodes, which a thief may have made up. The vetted
        // nodes alone may be too few for the scheme that suits the whole cluster.
        let planners = [self.vetted().planner(), self.planner()];
        let mut better = planners[0].ranked();
        better.retain(|new| new.m() >= old.m() && planners.iter().all(|other| other.rank(*new) > other.rank(old)));
        better.retain(|new| {
            planners.iter().all(|other| other.capped_availability(*new) >= NEARLY_ALL * other.capped_availability(old))
        });
        self.lost_choice().into_iter().chain(better).collect()
    }

    /// Returns a person's chosen scheme that had to be narrowed, once the cluster is as large again. A vote remembers
    /// only the previous ring, so after several changes of the ring it cannot bring that scheme back.
    fn lost_choice(&self) -> Option<Scheme> {
        let choice = self.choice.filter(|choice| choice.scheme.m() > self.scheme().m())?;
        (choice.nodes == self.nodes.len() && choice.nodes == self.voters().count()).then_some(choice.scheme)
    }

    /// Returns the best scheme that is harmless both with and without the unvetted nodes.
    fn next_scheme(&self) -> Option<Scheme> {
        let better = self.better_schemes();
        if better.is_empty() {
            return None;
        }
        let vetted = self.vetted();
        better
            .into_iter()
            .find(|new| [self, &vetted].iter().all(|model| model.keeps_capacities(*new) && model.data_fits(*new)))
    }

    /// Whether a `new` scheme leaves everybody enough of their capacity.
    fn keeps_capacities(&self, new: Scheme) -> bool {
        let old = self.scheme();
        let planner = self.planner();
        let gains_capacity = planner.capacity(new) as f64 >= MAJOR_GAIN * planner.capacity(old) as f64;
        let is_worth_capacity = old.m() < 2 || gains_capacity || self.lost_choice() == Some(new);
        let kept = if is_worth_capacity { MIN_CAPACITY_KEPT_FOR_GAIN } else { MIN_CAPACITY_KEPT };
        self.holds_for_all(new, |before, after| after / overhead(new) >= kept * before.limit / overhead(old))
    }

    /// Whether everybody's data can still grow with a `new` scheme, or has at least as much space as before.
    pub(crate) fn data_fits(&self, new: Scheme) -> bool {
        let old = self.scheme();
        // Stored data is recoded only if the new scheme is safer. It then grows by this factor.
        let recoded = if new.m() > old.m() { (overhead(new) / overhead(old)).max(1.0) } else { 1.0 };
        let nodes_with_space = self.nodes.values().filter(|machine| !machine.is_full).count();
        let fits =
            |before: &Budget, after: f64| after >= recoded * (NEARLY_ALL * before.limit).min(GROWTH * before.taken);
        nodes_with_space >= new.n() && self.holds_for_all(new, fits)
    }

    /// Whether `holds` is true for each current budget, given its limit under a `new` scheme.
    fn holds_for_all(&self, new: Scheme, holds: impl Fn(&Budget, f64) -> bool) -> bool {
        let after = self.budgets(new.into());
        self.budgets(self.decision).iter().zip(after).all(|(before, after)| holds(before, after.limit))
    }

    /// Returns all budgets under a decision. A member's share counts even if they have no vault yet.
    fn budgets(&self, decision: SchemeDecision) -> Vec<Budget> {
        let disks = self.disks_for(decision);
        let room = disks.total() as f64;
        let active = || self.members.iter().filter(|member| member.is_active);
        // While the decision is still two copies, repair may already have added third ones. Count only two, because the
        // callers add the cost of the third.
        let has_two_copies = self.decision.reserve == CapacityReserve::ForThree;
        let two_copies = |all: f64, most_on_one_node: Option<u64>| match most_on_one_node {
            Some(most) if has_two_copies && most > 0 => all.min(2.0 * most as f64),
            _ => all,
        };
        let taken = |member: &AccountDraft| {
            let most = member.bytes_by_node.values().copied().max();
            // Data that has only one copy so far needs space for the second.
            let needed = member.reported().max(2.0 * most.unwrap_or(0) as f64);
            if self.has_usage { two_copies(needed, most) } else { f64::INFINITY }
        };

        let shares = disks.contributions().into_iter().map(|(zone, own)| {
            let accounts = active().filter(|member| member.has_share && member.zone.as_deref() == Some(zone));
            Budget {
                limit: disks.share(own, own.usable * self.earned_fraction(zone)),
                taken: accounts.map(taken).sum(),
            }
        });
        let quotas = active().filter_map(|member| {
            Some(Budget { limit: room.min(member.account.allowed_bytes? as f64), taken: taken(member) })
        });
        let all = Budget {
            limit: SHARE_FRACTION * disks.shared_fraction * room,
            taken: two_copies(self.held(), self.nodes.values().map(|machine| machine.held).max()),
        };
        shares.chain(quotas).chain([all]).collect()
    }
}
