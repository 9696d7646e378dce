//! The rules by which a cluster changes its scheme automatically.
//!
//! An automatic change never lets new data tolerate fewer failures than the old scheme does on the same nodes. Unless
//! the ring forces it, a change also requires that everybody's data still fits, and that nobody loses much capacity.
//!
//! - A *decision* is a scheme together with a *reserve*: space that a very small cluster keeps free for a further copy.
//! - A *choice* is a scheme that a person has picked.
//! - The *planner* ranks schemes by the nodes' capacities and uptime. It decides alone if the nodes do not vote.
//! - A node is *vetted* once it has been known for 30 days, or the cluster key has confirmed it. Only those nodes vote.
//!
//! For example, two nodes store two copies (1+1). Their stripe headers name three, and the reserve `ForThreeCopies`
//! keeps space for the third. When a third node joins, repair adds that copy, and the cluster normally moves to 1+2. If
//! 1+2 would harm somebody, the scheme stays, and the reserve becomes `KeptAfterThirdNode`, or is given up if space is
//! short.

use super::CapacityModel;
use super::budgets::{MIN_CAPACITY_KEPT, NEARLY_ALL};
use crate::capacity::planner::{SchemePlanner, failures_tolerated, replication_scheme};
use crate::records::advertisement::{CapacityReserve, RingDecision, SchemeVote};
use crate::stripe::Scheme;

/// The fraction of their capacity that a change must leave every member if it brings a major benefit. Other changes
/// must leave `MIN_CAPACITY_KEPT`.
const MIN_CAPACITY_KEPT_FOR_GAIN: f64 = 1.0 / 3.0;

/// The factor by which the total capacity must grow to count as a major benefit.
const MAJOR_GAIN: f64 = 1.25;

impl CapacityModel {
    /// Makes the changes that a changed ring forces, without a vote. If the ring is the previous one again, its scheme
    /// comes back. A scheme with more shards than the ring has nodes is narrowed, and one without parity gets a second
    /// copy.
    pub(crate) fn adapt_scheme_to_ring(&mut self) {
        if !self.is_decided_by_votes {
            self.decision = self.planner().best_scheme().into();
            return;
        }
        let current = RingDecision { decision: self.decision, ring_hash: self.ring_hash };
        let old_vote = SchemeVote { current, former: self.previous_decision, choice_number: 0 };
        let vote = old_vote.adjusted_to_ring(self.hash_of_ring(), self.voters().count());
        self.decision = vote.current.decision;
        self.ring_hash = vote.current.ring_hash;
        self.previous_decision = vote.former;

        let node_count = self.nodes.len();
        let old = self.decision;
        if old.scheme.n() > node_count {
            self.decision.scheme = best_scheme_tolerating(&self.planner(), failures_tolerated(old.scheme, node_count));
        } else if old.scheme.m() == 0 && node_count > 1 {
            self.decision.scheme = replication_scheme(2);
        }
        let had_third_copy = old.scheme.n() > 2 || old.reserve == CapacityReserve::KeptAfterThirdNode;
        if node_count < 3 && had_third_copy {
            // Keep space free for the third copy, which repair adds again when a third node joins.
            self.decision.reserve = CapacityReserve::ForThreeCopies;
        }
    }

    /// Adopts the best scheme that stops nobody's backups. Returns whether the decision has changed.
    ///
    /// Call this only if [`CapacityModel::has_seen_all_voters`] is true.
    pub fn improve_if_harmless(&mut self) -> bool {
        let before = self.decision;
        while let Some(scheme) = self.best_harmless_scheme() {
            self.decision = scheme.into();
        }
        let stays_at_two_copies = self.nodes.len() > 2 && self.decision.reserve == CapacityReserve::ForThreeCopies;
        if self.has_usage && stays_at_two_copies {
            // Repair still adds a third copy to the older stripes. Keep space for it, unless that would use up a share.
            self.decision.reserve = if self.budgets().third_copy_fits() {
                CapacityReserve::KeptAfterThirdNode
            } else {
                CapacityReserve::None
            };
        }
        self.decision != before
    }

    /// Whether the nodes would support a better scheme, whether or not the members' data would fit into it.
    #[must_use]
    pub fn has_better_scheme(&self) -> bool {
        !self.better_schemes().is_empty()
    }

    /// Whether the current scheme is a person's choice. A choice stands until the number of nodes changes.
    pub(crate) fn is_manually_chosen(&self) -> bool {
        self.choice.is_some_and(|choice| choice.scheme == self.scheme() && choice.node_count == self.nodes.len())
    }

    /// Returns the schemes that would improve on the current one, the best first.
    pub(crate) fn better_schemes(&self) -> Vec<Scheme> {
        if self.is_manually_chosen() || !self.is_decided_by_votes {
            return Vec::new();
        }
        let old = self.scheme();
        // A scheme must be better both with and without the unvetted nodes, which an attacker may have made up. The
        // vetted nodes alone may be too few for the scheme that suits the whole cluster.
        let vetted_planner = self.without_unvetted_nodes().planner();
        let full_planner = self.planner();
        let mut schemes = vetted_planner.ranked_schemes();
        schemes.retain(|new| is_improvement(&vetted_planner, old, *new) && is_improvement(&full_planner, old, *new));
        self.choice_to_restore().into_iter().chain(schemes).collect()
    }

    /// Returns a person's chosen scheme that had to be narrowed, once the cluster is as large again. A vote remembers
    /// only the previous ring, so after several changes of the ring it cannot bring that scheme back.
    fn choice_to_restore(&self) -> Option<Scheme> {
        let choice = self.choice.filter(|choice| choice.scheme.m() > self.scheme().m())?;
        let is_as_large_again = choice.node_count == self.nodes.len() && choice.node_count == self.voters().count();
        is_as_large_again.then_some(choice.scheme)
    }

    /// Returns the best improvement that is harmless both with and without the unvetted nodes.
    fn best_harmless_scheme(&self) -> Option<Scheme> {
        let candidates = self.better_schemes();
        if candidates.is_empty() {
            return None;
        }
        let vetted_model = self.without_unvetted_nodes();
        candidates.into_iter().find(|new| self.is_harmless(*new) && vetted_model.is_harmless(*new))
    }

    /// Whether a `new` scheme leaves everybody enough of their capacity, and has space for their data.
    fn is_harmless(&self, new: Scheme) -> bool {
        let old = self.scheme();
        let planner = self.planner();
        let gains_much_capacity = planner.capacity(new) as f64 >= MAJOR_GAIN * planner.capacity(old) as f64;
        let is_too_weak_now = old.m() < 2;
        let has_major_benefit = is_too_weak_now || gains_much_capacity || self.choice_to_restore() == Some(new);
        let min_fraction = if has_major_benefit { MIN_CAPACITY_KEPT_FOR_GAIN } else { MIN_CAPACITY_KEPT };
        self.budgets().keep_capacity(new, min_fraction) && self.budgets().data_fits(new)
    }
}

/// Returns the planner's best scheme that tolerates `failure_count` failures, or else plain copies that do.
fn best_scheme_tolerating(planner: &SchemePlanner, failure_count: usize) -> Scheme {
    let best = planner.ranked_schemes().into_iter().find(|scheme| scheme.m() >= failure_count);
    let plain_copies = Scheme::new(1, failure_count).ok();
    best.or(plain_copies).unwrap_or(replication_scheme(1))
}

/// Whether the `new` scheme ranks above the `old` one, without less parity or noticeably less availability.
fn is_improvement(planner: &SchemePlanner, old: Scheme, new: Scheme) -> bool {
    new.m() >= old.m()
        && planner.rank(new) > planner.rank(old)
        && planner.capped_availability(new) >= NEARLY_ALL * planner.capped_availability(old)
}
