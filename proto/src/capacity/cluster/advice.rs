//! Finds the schemes that a person is offered when the cluster does not change its scheme by itself.
//!
//! The cluster changes automatically only if no member (a person) loses much capacity. A trade-off needs a person's
//! decision. A member's *share* is how much they may store. The *planner* rates schemes by the nodes' capacities and
//! uptime alone. A node is *unvetted* during its first 30 days. A scheme's *overhead* is n / k.

use super::budgets::GROWTH_MARGIN;
use super::{CapacityModel, overhead};
use crate::id::VaultId;
use crate::stripe::Scheme;

impl CapacityModel {
    /// Returns a safer scheme into which everybody's data fits, but which costs too much capacity to be adopted
    /// automatically. It either tolerates a second failure, or makes files more available on nodes that are often off.
    #[must_use]
    pub fn safer_scheme(&self) -> Option<Scheme> {
        let current = self.scheme();
        let planner = self.without_unvetted_nodes().planner();
        let changes_automatically = self.is_decided_by_votes && !self.is_manually_chosen();

        let mut candidates = if current.m() < 2 { self.better_schemes() } else { Vec::new() };
        let recommended = planner.recommended_scheme();
        if changes_automatically && planner.capped_availability(recommended) > planner.capped_availability(current) {
            candidates.push(recommended);
        }

        let safer = candidates.into_iter().find(|new| new.m() > current.m() && self.budgets().data_fits(*new))?;
        self.is_scheme_stable().then_some(safer)
    }

    /// Whether the nodes could tolerate two failures, but will stay with a weaker scheme that nobody has chosen.
    #[must_use]
    pub fn could_tolerate_two_failures(&self) -> bool {
        self.scheme().m() < 2 && self.has_better_scheme() && self.is_scheme_stable()
    }

    /// Whether the cluster will keep its scheme unless a person chooses another.
    fn is_scheme_stable(&self) -> bool {
        let mut improved_model = self.clone();
        improved_model.improve_if_harmless();
        improved_model.scheme() == self.scheme()
    }

    /// Returns the safest scheme that lets a vault's member store a quarter more (`GROWTH_MARGIN`) than their present
    /// limit or usage. It never gives up tolerating two failures.
    #[must_use]
    pub fn scheme_with_more_capacity(&self, vault: &VaultId) -> Option<Scheme> {
        if !self.is_decided_by_votes {
            return None;
        }
        let member_index = self.members.iter().position(|member| member.account.vaults.contains(vault))?;
        let current_limit = self.limits().long_term(self.decision)[member_index];
        let wanted_bytes = GROWTH_MARGIN * self.members[member_index].uncapped_bytes().max(current_limit);
        let gives_wanted_bytes = |new: Scheme| {
            // Limits are in bytes of shards, and a scheme with more overhead needs more of those for the same files.
            let overhead_growth = (overhead(new) / overhead(self.scheme())).max(1.0);
            self.limits().long_term(new.into())[member_index] >= wanted_bytes * overhead_growth
        };
        let min_parity = self.scheme().m().min(2);
        let mut safest_first = self.schemes_to_offer().into_iter().rev();
        safest_first.find(|new| new.m() >= min_parity && gives_wanted_bytes(*new))
    }

    /// Whether doubling the disks of a vault's member would raise their share by more than a quarter. A node holds only
    /// one shard of each stripe, so a disk that is far larger than all others cannot be filled, and adds nothing.
    #[must_use]
    pub fn would_larger_disk_raise_share(&self, vault: &VaultId) -> bool {
        let member = self.members.iter().find(|member| member.account.vaults.contains(vault));
        let Some(zone) = member.and_then(|member| member.zone.as_deref()) else { return false };
        let mut enlarged_model = self.clone();
        for disk in enlarged_model.disks.iter_mut().filter(|disk| disk.profile.zone == zone) {
            disk.profile.capacity = disk.profile.capacity.saturating_mul(2);
        }
        enlarged_model.limits().fully_earned_share(zone) > GROWTH_MARGIN * self.limits().fully_earned_share(zone)
    }

    /// Returns the schemes that are worth showing to a person, the weakest first.
    #[must_use]
    pub fn schemes_to_offer(&self) -> Vec<Scheme> {
        let planner = self.planner();
        let max_parity = self.scheme().m().max(planner.target_parity()) + 1;
        let mut schemes = Vec::from_iter((1..=max_parity).flat_map(|min_parity| planner.best_with_parity(min_parity)));
        schemes.push(self.scheme());
        schemes.extend(self.safer_scheme());
        schemes.sort_by_key(|scheme| (scheme.m(), scheme.k()));
        schemes.dedup();
        schemes
    }
}
