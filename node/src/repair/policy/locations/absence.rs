//! Works out, from the cache of shard locations, how long repair still waits for a stripe's absent holders.
//!
//! An absent holder's shard is not rebuilt during a *grace period*. That is at most `max_grace`, the setting
//! `repair_lazy_after`, and shorter if the stripe has few spare shards. `policy::grace` has the rule.

use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

use super::{HolderStatus, LocationCache};
use crate::repair::policy::grace;
use crate::repair::policy::reason::Deficit;

impl LocationCache {
    /// Returns a stripe's indices on nodes that have been absent for less than `grace_period`, with those nodes.
    pub(crate) fn within_grace(
        &self,
        stripe: &StripeId,
        grace_period: Duration,
        now: Instant,
    ) -> impl Iterator<Item = (usize, NodeId)> {
        let within_grace = self.holders_of(stripe).filter(move |(_, holder)| holder.is_within_grace(grace_period, now));
        within_grace.map(|(index, holder)| (index, holder.node))
    }

    /// Returns how long repair waits for a stripe's absent holders: see `grace::absence_grace`.
    pub(in crate::repair::policy) fn absence_grace(
        &self,
        stripe: &StripeId,
        max_grace: Duration,
        now: Instant,
    ) -> Duration {
        // A holder that has just restarted or returned counts as up, or each restart could begin a rebuild.
        let up = self
            .holders_of(stripe)
            .filter(|(_, holder)| matches!(holder.status, HolderStatus::Up | HolderStatus::AssumedAndBack));
        // The rule counts a shard as spare while its holder has been absent only briefly, and passes that time in.
        let count_shards = |grace_period| up.count() + self.within_grace(stripe, grace_period, now).count();
        self.scheme(stripe).map_or(max_grace, |scheme| grace::absence_grace(scheme, max_grace, count_shards))
    }

    /// Returns when repair stops waiting for the first of a stripe's absent holders, if none of them returns.
    ///
    /// The grace period can shrink while it runs, because a holder's shard stops counting as a spare one after a third
    /// of `max_grace` (see `AT_RISK_DIVISOR`). For example, `max_grace` is 3 days, and a stripe has no spare shard
    /// without A and B:
    ///
    /// - A goes down on day 0, and B on day 0.5.
    /// - On day 1.5, B has been absent for a third of `max_grace`, so no shard is spare. The period shrinks to 1 day.
    /// - A has been absent for longer than that, so the wait ends on day 1.5.
    pub(in crate::repair::policy) fn waits_until(
        &self,
        stripe: &StripeId,
        max_grace: Duration,
        now: Instant,
    ) -> Option<Instant> {
        let current_grace = self.absence_grace(stripe, max_grace, now);
        let current_end = self.deficit_within_grace(stripe, current_grace, now)?.until?;
        let mut earliest_end = current_end;
        for (_, holder) in self.holders_of(stripe) {
            if let HolderStatus::AbsentSince(since) = holder.status
                && let Some(shrinks_at) = since.checked_add(max_grace / grace::AT_RISK_DIVISOR)
                && shrinks_at > now
            {
                let shortened_by = current_grace.saturating_sub(self.absence_grace(stripe, max_grace, shrinks_at));
                let shortened_end = current_end - shortened_by;
                // The wait cannot end before the moment that shortens it.
                earliest_end = earliest_end.min(shortened_end.max(shrinks_at));
            }
        }
        Some(earliest_end)
    }

    /// Returns how many bytes of a stripe are on holders within their grace period, and when the first such period
    /// ends. Returns `None` if there are no such holders.
    #[must_use]
    pub(crate) fn deficit_within_grace(
        &self,
        stripe: &StripeId,
        grace_period: Duration,
        now: Instant,
    ) -> Option<Deficit> {
        let absent = || self.holders_of(stripe).filter(|(_, holder)| holder.is_within_grace(grace_period, now));
        let since = absent().filter_map(|(_, holder)| match holder.status {
            HolderStatus::AbsentSince(since) => Some(since),
            HolderStatus::Up | HolderStatus::Lost | HolderStatus::AssumedAndBack => None,
        });
        let until = since.min()?.checked_add(grace_period);
        let len = self.stripes.get(stripe).map_or(0, |cached| cached.shard_len);
        Some(Deficit {
            reason: Reason::Away,
            bytes: absent().count() as u64 * u64::from(len),
            until,
            is_blocked: false,
        })
    }

    /// Returns the nodes that have lost their shard of a stripe, or have been absent for `grace_period` or longer.
    pub(crate) fn holders_to_replace(
        &self,
        stripe: &StripeId,
        grace_period: Duration,
        now: Instant,
    ) -> impl Iterator<Item = NodeId> {
        // An assessment removes a lost shard's holder from the slots, so it is remembered separately.
        let last_lost_holder =
            self.stripes.get(stripe).and_then(|cached| self.holders.get(usize::from(cached.last_lost_holder)));
        let holders = self.holders_of(stripe).map(|(_, holder)| holder);
        let absent =
            holders.filter(|holder| matches!(holder.status, HolderStatus::AbsentSince(_) | HolderStatus::Lost));
        absent
            .filter(move |holder| !holder.is_within_grace(grace_period, now))
            .chain(last_lost_holder)
            .map(|holder| holder.node)
    }
}
