//! Finds the schemes that a person is offered when the cluster does not change its scheme by itself.
//!
//! The cluster changes automatically only if no member (a person) loses much capacity. A trade-off needs a person's
//! decision. A member's *share* is how much they may store. `is_recorded` means that the nodes' votes decide the
//! scheme, and `is_chosen` that a person has picked it.

use super::transitions::GROWTH;
use super::{CapacityModel, overhead};
use crate::id::VaultId;
use crate::stripe::Scheme;

impl CapacityModel {
    /// Returns a safer scheme into which everybody's data fits, but which costs too much capacity to be adopted
    /// automatically. It either tolerates a second failure, or makes files more available on nodes that are often off.
    #[must_use]
    pub fn safer_scheme(&self) -> Option<Scheme> {
        let old = self.scheme();
        let planner = self.vetted().planner();
        let is_automatic = self.is_recorded && !self.is_chosen();

        let mut candidates = if old.m() < 2 { self.better_schemes() } else { Vec::new() };
        let goal = planner.goal();
        if is_automatic && planner.capped_availability(goal) > planner.capped_availability(old) {
            candidates.push(goal);
        }

        let safer = candidates.into_iter().find(|new| new.m() > old.m() && self.data_fits(*new))?;
        self.is_scheme_stable().then_some(safer)
    }

    /// Whether three or more nodes tolerate only one failure, although nobody has chosen that.
    #[must_use]
    pub fn misses_goal(&self) -> bool {
        self.scheme().m() < 2 && self.has_better_scheme() && self.is_scheme_stable()
    }

    /// Whether the cluster will keep its scheme unless a person chooses another.
    fn is_scheme_stable(&self) -> bool {
        let mut later = self.clone();
        later.improve_if_harmless();
        later.scheme() == self.scheme()
    }

    /// Returns the safest scheme that lets a vault's member store `GROWTH` times as much as their present limit or
    /// usage. It never gives up tolerating two failures.
    #[must_use]
    pub fn scheme_with_more_capacity(&self, vault: &VaultId) -> Option<Scheme> {
        let index = self.members.iter().position(|member| self.is_recorded && member.account.vaults.contains(vault))?;
        let taken = self.members[index].reported();
        let wanted = GROWTH * taken.max(self.limits(self.decision)[index]);
        let cost_factor = |new: Scheme| (overhead(new) / overhead(self.scheme())).max(1.0);
        let mut safe = self.choices().into_iter().filter(|new| new.m() >= self.scheme().m().min(2));
        safe.rfind(|new| self.limits((*new).into())[index] >= wanted * cost_factor(*new))
    }

    /// Whether a larger disk would raise the share of a vault's member. It would not if the others cannot match it.
    #[must_use]
    pub fn gains_by_giving(&self, vault: &VaultId) -> bool {
        let member = self.members.iter().find(|member| member.account.vaults.contains(vault));
        let Some(zone) = member.and_then(|member| member.zone.as_deref()) else { return false };
        let mut larger = self.clone();
        for disk in larger.disks.iter_mut().filter(|disk| disk.profile.zone == zone) {
            disk.profile.capacity = disk.profile.capacity.saturating_mul(2);
        }
        larger.whole_share(zone) > GROWTH * self.whole_share(zone)
    }

    /// Returns the schemes that are worth showing to a person, the weakest first.
    #[must_use]
    pub fn choices(&self) -> Vec<Scheme> {
        let planner = self.planner();
        let levels = 1..=self.scheme().m().max(planner.target_parity()) + 1;
        let best = levels.flat_map(|losses| planner.best_for(losses));
        let mut all = Vec::from_iter(best.chain([self.scheme()]).chain(self.safer_scheme()));
        all.sort_by_key(|scheme| (scheme.m(), scheme.k()));
        all.dedup();
        all
    }
}
