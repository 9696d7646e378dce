//! What a person is offered where the cluster does not move by itself.

use super::moves::GROWTH;
use super::{Club, overhead};
use crate::id::VaultId;
use crate::stripe::Scheme;

impl Club {
    /// A scheme that everybody's data fits, but that costs too much room to come by itself. It brings the second loss,
    /// or it makes files more readable on machines that are often off.
    #[must_use]
    pub fn safer(&self) -> Option<Scheme> {
        let old = self.scheme();
        let planner = self.vetted().planner();
        let is_open = self.is_recorded && !self.is_chosen();
        let steadier = planner.goal();
        let steadier = Some(steadier).filter(|new| is_open && planner.readable(*new) > planner.readable(old));
        let with_second_loss = self.better_schemes().into_iter().filter(|_| old.m() < 2);
        let safer = with_second_loss.chain(steadier).find(|new| new.m() > old.m() && self.data_fits(*new));
        safer.filter(|_| self.stays())
    }

    /// Whether three or more machines survive only one loss, and nobody has chosen that.
    #[must_use]
    pub fn misses_goal(&self) -> bool {
        self.scheme().m() < 2 && self.has_better_scheme() && self.stays()
    }

    fn stays(&self) -> bool {
        let mut later = self.clone();
        later.move_if_harmless();
        later.scheme() == self.scheme()
    }

    /// The safest scheme that gives a vault's member room to grow. Giving up the second loss is never advised.
    #[must_use]
    pub fn roomier(&self, vault: &VaultId) -> Option<Scheme> {
        let at = self.members.iter().position(|member| self.is_recorded && member.account.vaults.contains(vault))?;
        let taken = self.members[at].reported();
        let wanted = GROWTH * taken.max(self.limits(self.decision)[at]);
        let dearer = |new: Scheme| (overhead(new) / overhead(self.scheme())).max(1.0);
        let mut safe = self.choices().into_iter().filter(|new| new.m() >= self.scheme().m().min(2));
        safe.rfind(|new| self.limits((*new).into())[at] >= wanted * dearer(*new))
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
        larger.whole_share(zone) > GROWTH * self.whole_share(zone)
    }

    /// The schemes worth a person's look, the weakest first.
    #[must_use]
    pub fn choices(&self) -> Vec<Scheme> {
        let planner = self.planner();
        let levels = 1..=self.scheme().m().max(planner.losses_wanted()) + 1;
        let best = levels.flat_map(|losses| planner.best_for(losses));
        let mut all = Vec::from_iter(best.chain([self.scheme()]).chain(self.safer()));
        all.sort_by_key(|scheme| (scheme.m(), scheme.k()));
        all.dedup();
        all
    }
}
