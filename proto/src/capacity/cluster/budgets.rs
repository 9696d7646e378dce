//! Checks whether a change of scheme would leave everybody enough space.
//!
//! A *budget* is a limit on stored bytes, together with the bytes that count against it. There is one budget for each
//! member's *share* (the space that a person earns with their nodes), one for each fixed quota, and one for all disks
//! together. A change must pass for every budget.
//!
//! Budgets are in bytes of shards. Dividing by a scheme's *overhead*, n / k, turns them into bytes of files.

use super::{CapacityModel, overhead};
use crate::capacity::shares::{AccountDraft, SHARE_FRACTION, UsableSpace};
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
            let for_same_capacity = NEARLY_ALL * budget.limit;
            let for_growing_data = GROWTH_MARGIN * budget.used;
            new_limit >= recoding_growth * for_same_capacity.min(for_growing_data)
        };
        let nodes_with_space = self.model.nodes.values().filter(|node| !node.is_full).count();
        nodes_with_space >= new.n() && self.all_pass(new, fits)
    }

    /// Whether every budget has space for a third copy of data that has two.
    pub(super) fn third_copy_fits(&self) -> bool {
        let fits = |budget: &Budget| THIRD_COPY_GROWTH * budget.used <= MIN_CAPACITY_KEPT * budget.limit;
        self.list(self.model.decision).iter().all(fits)
    }

    /// Whether `check` accepts each current budget, together with the limit that the `new` scheme would give it.
    fn all_pass(&self, new: Scheme, check: impl Fn(&Budget, f64) -> bool) -> bool {
        let new_budgets = self.list(new.into());
        let current_budgets = self.list(self.model.decision);
        current_budgets.iter().zip(new_budgets).all(|(budget, new_budget)| check(budget, new_budget.limit))
    }

    /// Returns all budgets under the scheme and reserve of `decision`, always in the same order.
    fn list(&self, decision: SchemeDecision) -> Vec<Budget> {
        let space = self.model.usable_space_under(decision);
        let mut budgets = self.share_budgets(&space);
        budgets.extend(self.active_members().filter_map(|member| self.quota_budget(member, &space)));
        budgets.push(self.cluster_budget(&space));
        budgets
    }

    /// Returns a budget for each member who has a node, even if they have no vault yet. A zone identifies a member.
    fn share_budgets(&self, space: &UsableSpace) -> Vec<Budget> {
        let mut budgets = Vec::new();
        for (zone, contribution) in space.contributions() {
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
    fn quota_budget(&self, member: &AccountDraft, space: &UsableSpace) -> Option<Budget> {
        let quota = member.account.allowed_bytes?;
        Some(Budget { limit: (space.total() as f64).min(quota as f64), used: self.bytes_needed_by(member) })
    }

    /// Returns the budget for all disks together. Its limit is the space that shares can take.
    fn cluster_budget(&self, space: &UsableSpace) -> Budget {
        let on_fullest_node = self.model.nodes.values().map(|node| node.stored_bytes).max().unwrap_or(0);
        Budget {
            limit: SHARE_FRACTION * space.fillable_fraction * space.total() as f64,
            used: self.without_third_copies(self.model.stored_bytes(), on_fullest_node),
        }
    }

    fn active_members(&self) -> impl Iterator<Item = &AccountDraft> {
        self.model.members.iter().filter(|member| member.is_active)
    }

    /// Returns the bytes of shards that a member's data needs. Unknown usage is infinite, so that the budget counts as
    /// full.
    fn bytes_needed_by(&self, member: &AccountDraft) -> f64 {
        if !self.model.has_usage {
            return f64::INFINITY;
        }
        let on_fullest_node = member.bytes_by_node.values().copied().max().unwrap_or(0);
        // Data that is on only one node so far needs space for a second copy.
        let needed_bytes = member.uncapped_bytes().max(2.0 * on_fullest_node as f64);
        self.without_third_copies(needed_bytes, on_fullest_node)
    }

    /// Reduces `total_bytes` to two copies of what the fullest node holds, while space is reserved for a third copy.
    ///
    /// Repair may have added third copies already. They must not count here, because the checks add their cost.
    fn without_third_copies(&self, total_bytes: f64, on_fullest_node: u64) -> f64 {
        let awaits_third_copy = self.model.decision.reserve == CapacityReserve::ForThreeCopies;
        if awaits_third_copy && on_fullest_node > 0 {
            total_bytes.min(2.0 * on_fullest_node as f64)
        } else {
            total_bytes
        }
    }
}
