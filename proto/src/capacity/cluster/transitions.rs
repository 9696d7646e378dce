//! The rules by which a cluster changes its scheme automatically.
//!
//! Each node applies these rules to its `CapacityModel`, a model of the cluster's disks and usage, and votes for the
//! resulting scheme. There are two kinds of change:
//!
//! - The ring forces one. For example, four nodes use 2+2 and one is lost, so new data gets 1+2.
//! - A better scheme becomes possible, such as 2+2 instead of 1+2 when a fourth node joins. It is adopted only if it is
//!   *harmless*: everybody's data still fits, and nobody loses much capacity.
//!
//! Neither kind lets new data tolerate fewer failures than the old scheme does on the same nodes.
//!
//! A better scheme may be wider only if it leaves a *spare node* for repair (`planner/spare.rs`). So six equal nodes
//! stay at 2+2, and seven move to 3+3. A forced change ignores that rule: it keeps as much parity as it can, and every
//! release must derive the same scheme from the same votes.
//!
//! The nodes vote on a *decision*, which is the scheme together with a *reserve*. Two nodes use 1+1, and their reserve
//! (`ForThreeCopies`) is the space for the third copy that repair adds when a third node joins. Three nodes normally
//! go on to 1+2, which needs no reserve. If they stay at 1+1, they keep that space free (`KeptAfterThirdNode`), unless
//! a member would then be full.
//!
//! A node is *vetted*, and may vote, once it has been known for 30 days or the cluster key has confirmed it.

use super::CapacityModel;
use super::budgets::{MIN_CAPACITY_KEPT, NEARLY_ALL};
use crate::capacity::planner::{SAFE_PARITY, SchemePlanner, failures_tolerated, replication_scheme};
use crate::records::advertisement::{CapacityReserve, RingDecision, SchemeVote};
use crate::stripe::Scheme;

/// A change with a major benefit must leave every member this fraction of their capacity. Other changes must leave
/// `MIN_CAPACITY_KEPT`.
const MIN_CAPACITY_KEPT_FOR_GAIN: f64 = 1.0 / 3.0;

/// The factor by which the total capacity must grow to count as a major benefit.
const MAJOR_GAIN: f64 = 1.25;

impl CapacityModel {
    /// Makes the changes that a changed ring forces. They take effect at once, without a new vote.
    pub(crate) fn adapt_scheme_to_ring(&mut self) {
        if !self.is_decided_by_votes {
            // The cluster is too large to vote, or too few nodes have voted yet. So the disks and uptimes alone decide.
            self.decision = self.scheme_without_votes().into();
            return;
        }
        self.restore_decision_of_returning_ring();

        // Stored stripes have a third shard if the scheme had one, or if repair has added it under 1+1.
        let had_third_copy = self.scheme().n() > 2 || self.decision.reserve == CapacityReserve::KeptAfterThirdNode;
        self.decision.scheme = self.scheme_fitted_to_node_count();
        if self.nodes.len() < 3 && had_third_copy {
            // Keep space free for the third copy, which repair adds again when a third node joins.
            self.decision.reserve = CapacityReserve::ForThreeCopies;
        }
    }

    /// Returns the scheme of a cluster whose votes do not decide, which is normally the planner's best.
    ///
    /// In a new cluster the scheme must also leave a spare node. The first votes will be for this scheme, and later
    /// votes never give up parity, so they could not make it narrower.
    fn scheme_without_votes(&self) -> Scheme {
        let planner = self.planner();
        let best = planner.best_scoring_scheme();
        let needs_spare_node = self.awaits_first_vote && self.follows_spare_rule() && !planner.is_narrow_enough(best);
        if needs_spare_node { planner.founding_scheme() } else { best }
    }

    /// Whether automatic changes must leave a spare node. Release 0.6 lacks that rule. While any voter runs it, all
    /// nodes ignore the rule, so that their votes agree.
    fn follows_spare_rule(&self) -> bool {
        self.nodes.values().all(|node| node.is_excluded_from_vote || !node.ignores_spare_rule)
    }

    /// Makes the decision refer to the current ring, and remembers the old one as the previous decision. If the current
    /// ring is the previous one again, because a lost node has returned, the previous decision comes back instead.
    fn restore_decision_of_returning_ring(&mut self) {
        // `SchemeVote::adjusted_to_ring` implements this rule, so wrap the decisions in a vote, whose `choice_number`
        // is unused here. `self.ring_hash` is still the old ring's, and `hash_of_ring` computes the current ring's.
        let current = RingDecision { decision: self.decision, ring_hash: self.ring_hash };
        let old_vote = SchemeVote { current, previous: self.previous_decision, choice_number: 0 };
        let vote = old_vote.adjusted_to_ring(self.hash_of_ring(), self.voters().count());
        self.decision = vote.current.decision;
        self.ring_hash = vote.current.ring_hash;
        self.previous_decision = vote.previous;
    }

    /// Returns the current scheme, unless it has more shards than there are nodes, or has no parity although there is a
    /// second node.
    fn scheme_fitted_to_node_count(&self) -> Scheme {
        let scheme = self.scheme();
        let node_count = self.nodes.len();
        if scheme.n() > node_count {
            best_scheme_tolerating(&self.planner(), failures_tolerated(scheme, node_count))
        } else if scheme.m() == 0 && node_count > 1 {
            replication_scheme(2)
        } else {
            scheme
        }
    }

    /// Adopts the best harmless scheme. Returns whether the decision has changed.
    ///
    /// Call this only if [`CapacityModel::has_seen_all_voters`] is true. Otherwise the new scheme might rely on a dead
    /// node.
    pub fn improve_if_harmless(&mut self) -> bool {
        let before = self.decision;
        while let Some(scheme) = self.best_harmless_scheme() {
            // A decision that is made from a scheme alone has no reserve.
            self.decision = scheme.into();
        }
        // Adopting a scheme has cleared the reserve. If it is still set, a third node has joined, but 1+1 stays.
        let stays_at_two_copies = self.nodes.len() > 2 && self.decision.reserve == CapacityReserve::ForThreeCopies;
        if self.is_usage_known && stays_at_two_copies {
            // Repair still adds a third copy to the older stripes. Keep space for it, unless a member would then be
            // full.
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
        let old_scheme = self.scheme();
        // A scheme must be better both with and without the unvetted nodes, which an attacker may have made up. The
        // vetted nodes alone may be too few for the scheme that suits the whole cluster.
        let vetted_planner = self.without_unvetted_nodes().planner();
        let full_planner = self.planner();
        let mut schemes = vetted_planner.ranked_schemes();
        let follows_spare_rule = self.follows_spare_rule();
        for planner in [vetted_planner, full_planner] {
            if follows_spare_rule {
                schemes.retain(|new_scheme| new_scheme.n() <= old_scheme.n() || planner.is_narrow_enough(*new_scheme));
            }
            schemes.retain(|new_scheme| is_improvement(&planner, old_scheme, *new_scheme));
        }
        self.choice_to_restore().into_iter().chain(schemes).collect()
    }

    /// Returns the scheme that a person chose and that the loss of nodes has reduced, once the cluster is as large
    /// again. A vote remembers only the previous ring, so after several changes of the ring it cannot bring that scheme
    /// back.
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
        candidates.into_iter().find(|new_scheme| self.is_harmless(*new_scheme) && vetted_model.is_harmless(*new_scheme))
    }

    /// Whether `new_scheme` leaves everybody enough of their capacity, and has space for their data.
    fn is_harmless(&self, new_scheme: Scheme) -> bool {
        let old_scheme = self.scheme();
        let planner = self.planner();
        let gains_much_capacity =
            planner.capacity(new_scheme) as f64 >= MAJOR_GAIN * planner.capacity(old_scheme) as f64;
        let is_too_weak_now = old_scheme.m() < SAFE_PARITY;
        let has_major_benefit = is_too_weak_now || gains_much_capacity || self.choice_to_restore() == Some(new_scheme);
        let min_fraction = if has_major_benefit { MIN_CAPACITY_KEPT_FOR_GAIN } else { MIN_CAPACITY_KEPT };
        self.budgets().keep_capacity(new_scheme, min_fraction) && self.budgets().data_fits(new_scheme)
    }
}

/// Returns the planner's best scheme that tolerates `failure_count` failures, or else plain copies that do.
fn best_scheme_tolerating(planner: &SchemePlanner, failure_count: usize) -> Scheme {
    let best = planner.ranked_schemes().into_iter().find(|scheme| scheme.m() >= failure_count);
    let plain_copies = Scheme::new(1, failure_count).ok();
    best.or(plain_copies).unwrap_or(replication_scheme(1))
}

/// Whether `new_scheme` ranks above `old_scheme`, without less parity or noticeably less availability.
fn is_improvement(planner: &SchemePlanner, old_scheme: Scheme, new_scheme: Scheme) -> bool {
    new_scheme.m() >= old_scheme.m()
        && planner.rank(new_scheme) > planner.rank(old_scheme)
        && planner.availability_up_to_target(new_scheme) >= NEARLY_ALL * planner.availability_up_to_target(old_scheme)
}
