//! Finds the schemes that a person is offered when the cluster does not change its scheme by itself.
//!
//! The nodes vote for another scheme only if no member (a person) loses much capacity. Any other trade of capacity
//! against safety needs a person's decision. These methods of `CapacityModel`, the model of a cluster's disks and
//! usage, find the trades that are worth offering. A cluster of more than 32 vetted nodes does not vote, and computes
//! its scheme.
//!
//! A scheme is *better* if `planner/ranking.rs` ranks it higher: first by tolerating two failures, then mainly by
//! capacity.

use super::budgets::GROWTH_MARGIN;
use super::{CapacityModel, overhead};
use crate::capacity::planner::SAFE_PARITY;
use crate::id::VaultId;
use crate::stripe::Scheme;

impl CapacityModel {
    /// Returns a safer scheme into which everybody's data fits, but which costs too much capacity to be adopted
    /// automatically. It either tolerates a second failure, or makes files more available on nodes that are often off.
    #[must_use]
    pub fn safer_scheme(&self) -> Option<Scheme> {
        let mut candidates = if self.scheme().m() < SAFE_PARITY { self.better_schemes() } else { Vec::new() };
        candidates.extend(self.more_available_scheme());

        let has_more_parity = |scheme: &Scheme| scheme.m() > self.scheme().m();
        let safer = candidates.into_iter().filter(has_more_parity).find(|scheme| self.budgets().data_fits(*scheme))?;
        // There is no need to ask a person if the cluster is about to change its scheme anyway.
        self.is_scheme_stable().then_some(safer)
    }

    /// Returns the scheme that is recommended for these nodes, if files would be readable more of the time with it.
    /// Availability beyond the planner's target of 85 % makes no difference.
    pub(super) fn more_available_scheme(&self) -> Option<Scheme> {
        // A cluster that does not vote computes its scheme, and a scheme that a person has chosen is not questioned.
        if !self.is_decided_by_votes || self.is_manually_chosen() {
            return None;
        }
        let planner = self.without_unvetted_nodes().planner();
        let recommended = planner.recommended_scheme();
        let is_more_available =
            planner.availability_up_to_target(recommended) > planner.availability_up_to_target(self.scheme());
        is_more_available.then_some(recommended)
    }

    /// Returns a narrower scheme that leaves a spare node, if the current one leaves none. The cluster never moves to
    /// it by itself, as it has less parity or less capacity. It tolerates at least two failures.
    #[must_use]
    pub fn scheme_with_spare_node(&self) -> Option<Scheme> {
        let planner = self.planner();
        if planner.leaves_spare_node(self.scheme()) {
            return None;
        }
        let mut narrower = planner.ranked_schemes().into_iter().filter(|scheme| scheme.n() < self.scheme().n());
        narrower.find(|scheme| scheme.m() >= SAFE_PARITY && planner.leaves_spare_node(*scheme))
    }

    /// Whether the nodes could tolerate two failures, but will stay with a weaker scheme that nobody has chosen.
    #[must_use]
    pub fn could_tolerate_two_failures(&self) -> bool {
        self.scheme().m() < SAFE_PARITY && self.has_better_scheme() && self.is_scheme_stable()
    }

    /// Whether the cluster will keep its scheme unless a person chooses another.
    fn is_scheme_stable(&self) -> bool {
        let mut improved_model = self.clone();
        // Make the changes that the nodes would vote for by themselves.
        improved_model.improve_if_harmless();
        improved_model.scheme() == self.scheme()
    }

    /// Returns the safest scheme that lets a vault's member store a quarter more (`GROWTH_MARGIN`) than they may store
    /// now, or than they do store if that is more. It never gives up tolerating two failures.
    #[must_use]
    pub fn scheme_with_more_capacity(&self, vault: &VaultId) -> Option<Scheme> {
        if !self.is_decided_by_votes {
            return None;
        }
        let member_index = self.members.iter().position(|member| member.account.vaults.contains(vault))?;
        // The member's share or quota under the current scheme and reserve, once what they have earned has adjusted.
        let current_limit = self.limits().long_term(self.decision)[member_index];
        let wanted_bytes =
            GROWTH_MARGIN * self.members[member_index].stored_bytes_trusting_reports().max(current_limit);
        let gives_wanted_bytes = |candidate: Scheme| {
            // Limits are in bytes of shards. A scheme with more overhead (n / k) needs more of those for the same
            // files.
            let overhead_growth = (overhead(candidate) / overhead(self.scheme())).max(1.0);
            self.limits().long_term(candidate.into())[member_index] >= wanted_bytes * overhead_growth
        };
        let min_parity = self.scheme().m().min(SAFE_PARITY);
        let mut safest_first = self.schemes_to_offer().into_iter().rev();
        safest_first.find(|candidate| candidate.m() >= min_parity && gives_wanted_bytes(*candidate))
    }

    /// Whether doubling the disks of a vault's member would let them store over a quarter more. A node holds only
    /// one shard of each stripe, so a disk that is far larger than all others cannot be filled, and adds nothing.
    #[must_use]
    pub fn would_larger_disk_raise_share(&self, vault: &VaultId) -> bool {
        let member = self.members.iter().find(|member| member.account.vaults.contains(vault));
        // A member's disks are those in the member's zone.
        let Some(zone) = member.and_then(|member| member.zone.as_deref()) else { return false };
        let mut enlarged_model = self.clone();
        for disk in enlarged_model.member_disks.iter_mut().filter(|disk| disk.profile.zone == zone) {
            disk.profile.capacity = disk.profile.capacity.saturating_mul(2);
        }
        enlarged_model.limits().fully_earned_share(zone) > GROWTH_MARGIN * self.limits().fully_earned_share(zone)
    }

    /// Returns the schemes that are worth showing to a person, the weakest first.
    #[must_use]
    pub fn schemes_to_offer(&self) -> Vec<Scheme> {
        let planner = self.planner();
        // Offer up to one more parity shard than the cluster has, or than a cluster of its size should have.
        let max_parity = self.scheme().m().max(planner.target_parity()) + 1;
        let mut schemes = Vec::from_iter((1..=max_parity).flat_map(|min_parity| planner.best_with_parity(min_parity)));
        schemes.push(self.scheme());
        schemes.extend(self.safer_scheme());
        schemes.extend(self.scheme_with_spare_node());
        schemes.sort_by_key(|scheme| (scheme.m(), scheme.k()));
        schemes.dedup();
        schemes
    }
}
