//! Checks whether a change of scheme would leave everybody enough space.
//!
//! A *budget* is a limit on stored bytes, together with the bytes that count against it. There is one budget for each
//! member's *share* (the space that a person earns with their nodes), one for each fixed quota, and one for all disks
//! together. A change must pass for every budget. All of a member's nodes are in one zone, which identifies the member.
//!
//! Budgets are in bytes of shards. Dividing by a scheme's *overhead*, n / k, turns them into bytes of files.
//!
//! A cluster of two nodes is a special case. It stores two copies, and reserves a third of its space for the third copy
//! that repair adds when a third node joins. So 100 GB of files take 200 GB now, and 300 GB then.

use super::{CapacityModel, overhead};
use crate::capacity::shares::{AccountUsage, SHARE_FRACTION, UsableSpace};
use crate::records::advertisement::{CapacityReserve, SchemeDecision};
use crate::stripe::Scheme;

/// Data fits if it can still grow by this factor. Its current growth rate is no guide, as first backups take weeks.
pub(super) const GROWTH_MARGIN: f64 = 1.25;

/// This fraction of a value counts as equal to it. Disks of the same nominal size differ by less.
pub(super) const NEARLY_ALL: f64 = 0.99;

/// The fraction of their capacity that an ordinary change of scheme must leave every member.
pub(super) const MIN_CAPACITY_KEPT: f64 = 0.95;

/// The factor by which data grows when it goes from two copies to three.
const THIRD_COPY_GROWTH: f64 = 1.5;

/// A limit on bytes of shards, and the bytes that count against it.
struct Budget {
    limit: f64,
    used: f64,
}

/// The budgets of one model of a cluster.
pub(super) struct Budgets<'a> {
    pub(super) model: &'a CapacityModel,
}

impl Budgets<'_> {
    /// Whether every budget would hold at least `min_fraction` as many bytes of files with the `new` scheme as now.
    pub(super) fn keep_capacity(&self, new: Scheme, min_fraction: f64) -> bool {
        let old = self.model.scheme();
        self.all_pass(new, |budget, new_limit| new_limit / overhead(new) >= min_fraction * budget.limit / overhead(old))
    }

    /// Whether everybody's data can still grow with the `new` scheme, or has at least as much space as now.
    pub(super) fn data_fits(&self, new: Scheme) -> bool {
        let old = self.model.scheme();
        // Stored data is recoded only if the new scheme is safer. It then grows by this factor.
        let recoding_growth = if new.m() > old.m() { (overhead(new) / overhead(old)).max(1.0) } else { 1.0 };
        let fits = |budget: &Budget, new_limit: f64| {
            let keeps_present_capacity = new_limit >= recoding_growth * (NEARLY_ALL * budget.limit);
            let lets_data_grow = new_limit >= recoding_growth * (GROWTH_MARGIN * budget.used);
            keeps_present_capacity || lets_data_grow
        };
        let nodes_with_space = self.model.nodes.values().filter(|node| !node.is_full).count();
        nodes_with_space >= new.n() && self.all_pass(new, fits)
    }

    /// Whether every budget has space for a third copy of data that has two.
    pub(super) fn third_copy_fits(&self) -> bool {
        let fits = |budget: &Budget| THIRD_COPY_GROWTH * budget.used <= MIN_CAPACITY_KEPT * budget.limit;
        self.budgets_under(self.model.decision).iter().all(fits)
    }

    /// Whether `check` accepts each current budget, together with the limit that the `new` scheme would give it.
    fn all_pass(&self, new: Scheme, check: impl Fn(&Budget, f64) -> bool) -> bool {
        let new_budgets = self.budgets_under(new.into());
        let current_budgets = self.budgets_under(self.model.decision);
        current_budgets.iter().zip(new_budgets).all(|(budget, new_budget)| check(budget, new_budget.limit))
    }

    /// Returns all budgets under the scheme and reserve of `decision`, always in the same order.
    fn budgets_under(&self, decision: SchemeDecision) -> Vec<Budget> {
        let space = self.model.usable_space_under(decision);
        let mut budgets = self.share_budgets(&space);
        budgets.extend(self.active_members().filter_map(|member| self.quota_budget(member, &space)));
        budgets.push(self.cluster_budget(&space));
        budgets
    }

    /// Returns a budget for each member who has a node, even if they have no vault yet.
    fn share_budgets(&self, space: &UsableSpace) -> Vec<Budget> {
        let mut budgets = Vec::new();
        for (zone, contribution) in space.contributions() {
            // A share is the fraction of their own nodes' usable space that the member has earned by serving reliably.
            let earned_bytes = contribution.usable * self.model.earned_fraction(zone);
            let accounts =
                self.active_members().filter(|member| member.has_share && member.zone.as_deref() == Some(zone));
            budgets.push(Budget {
                limit: space.share(contribution, earned_bytes),
                used: accounts.map(|member| self.bytes_needed_by(member)).sum(),
            });
        }
        budgets
    }

    /// Returns the budget for a member's fixed quota, if they have one.
    fn quota_budget(&self, member: &AccountUsage, space: &UsableSpace) -> Option<Budget> {
        let quota = member.account.allowed_bytes?;
        Some(Budget { limit: (space.total() as f64).min(quota as f64), used: self.bytes_needed_by(member) })
    }

    /// Returns the budget for all disks together. Its limit is the sum of all shares, if they were fully earned.
    fn cluster_budget(&self, space: &UsableSpace) -> Budget {
        let on_fullest_node = self.model.nodes.values().map(|node| node.stored_bytes).max().unwrap_or(0);
        Budget {
            limit: SHARE_FRACTION * space.fillable_fraction * space.total() as f64,
            used: self.without_third_copies(self.model.stored_bytes(), on_fullest_node),
        }
    }

    fn active_members(&self) -> impl Iterator<Item = &AccountUsage> {
        self.model.members.iter().filter(|member| member.is_active)
    }

    /// Returns the bytes of shards that a member's data needs. Unknown usage is infinite, so that the budget counts as
    /// full.
    fn bytes_needed_by(&self, member: &AccountUsage) -> f64 {
        if !self.model.is_usage_known {
            return f64::INFINITY;
        }
        let on_fullest_node = member.bytes_by_node.values().copied().max().unwrap_or(0);
        // Data that is on only one node so far needs space for a second copy.
        let needed_bytes = member.stored_bytes_trusting_reports().max(2.0 * on_fullest_node as f64);
        self.without_third_copies(needed_bytes, on_fullest_node)
    }

    /// Returns `total_bytes` without any third copies, while the cluster is on its way from two copies to three. The
    /// fullest node holds one whole copy, so two copies are twice that.
    ///
    /// For example, repair has grown 200 GB to 250 GB so far. The checks multiply by 1.5 for the third copy, so they
    /// must start from 200 GB to arrive at 300 GB.
    fn without_third_copies(&self, total_bytes: f64, on_fullest_node: u64) -> f64 {
        let awaits_third_copy = self.model.decision.reserve == CapacityReserve::ForThreeCopies;
        if awaits_third_copy && on_fullest_node > 0 {
            total_bytes.min(2.0 * on_fullest_node as f64)
        } else {
            total_bytes
        }
    }
}
