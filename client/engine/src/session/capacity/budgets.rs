//! Computes how much data a prune may repack, and how much may be *recoded* (rewritten with the current scheme). Both
//! write new stripes before the old ones are deleted, so they must leave space for backups.
//!
//! Each budget is the smaller of what the vault's quota and the nodes' disks allow. Budgets are in file bytes, which
//! exclude parity. A quota may be the member's *share*: the space earned by offering space to the others. An *unvetted*
//! node is too new to be trusted.

use potluck_proto::capacity::planner::{SchemePlanner, free_shard_space};
use potluck_proto::id::StripeId;
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;

use super::disk_fit::fit_in_half_of_free_space;
use super::{Capacity, PRUNE_QUOTA_EXCESS, free_file_bytes_from_replies};
use crate::session::quota::Quota;

/// Multiplying `Quota::small_file_reserve` (a fiftieth of the quota) by this gives a tenth of the quota.
const SMALL_FILE_RESERVES_PER_TENTH: u64 = super::SMALL_FILE_RESERVE_DIVISOR / 10;

/// A nightly recode leaves 1/N of the quota and of the cluster's capacity free.
const RECODE_HEADROOM_DIVISOR: u64 = 3;

/// A recode of data without parity, or one that frees as much as it takes, leaves only 1/N free.
const MIN_HEADROOM_DIVISOR: u64 = 10;

impl Quota {
    /// Returns the file bytes that a prune may move while their old copies stay for the deletion grace period, during
    /// which backups add `growth`.
    fn movable_during_grace_period(self, scheme: Scheme, growth: u64) -> u64 {
        let free = self.free_bytes(scheme);
        if free == 0 {
            // No backup fits anyway, so use the small excess over the quota that the nodes allow for each shard.
            return PRUNE_QUOTA_EXCESS * scheme.k() as u64;
        }
        // Keep the expected growth free, but at least half of the free space and a tenth of the quota.
        let tenth_of_quota = self.small_file_reserve(scheme) * SMALL_FILE_RESERVES_PER_TENTH;
        let headroom = growth.max(free / 2).max(tenth_of_quota);
        // Always move a little, so that stripes with hardly any live data are freed.
        free.saturating_sub(headroom).max(free / 10)
    }

    /// Returns the file bytes that may be recoded automatically from the `old` scheme to the `new` one, while backups
    /// add `growth`. A third of the quota normally stays free. A tenth is enough if the new scheme has no more
    /// overhead, since the space then returns with the next prune, or if the old scheme has no parity, since recoding
    /// is then urgent.
    fn recodable_bytes(self, old: Scheme, new: Scheme, growth: u64) -> u64 {
        // This compares the overheads n/k of the two schemes, without division.
        let takes_more_space = new.n() * old.k() > old.n() * new.k();
        let has_parity = old.m() > 0;
        let headroom_divisor =
            if takes_more_space && has_parity { RECODE_HEADROOM_DIVISOR } else { MIN_HEADROOM_DIVISOR };
        let leaving_headroom = Self { limit: self.limit - self.limit / headroom_divisor, ..self }.free_bytes(new);
        // Cap the growth, because a first backup that took many nights looks like fast growth.
        let growth = growth.min(self.total_file_bytes(new) / RECODE_HEADROOM_DIVISOR);
        let leaving_growth = self.free_bytes(new).saturating_sub(growth);
        leaving_headroom.min(leaving_growth)
    }
}

impl Capacity<'_> {
    /// Returns the file bytes that may be recoded automatically. A wider scheme takes more space, so a part stays free
    /// for backups, which are expected to add `growth` bytes.
    pub(crate) async fn recode_budget(self, growth: u64) -> u64 {
        let old_scheme = self.session.scheme_choice().recorded_weakest_scheme();
        let has_parity = old_scheme.m() > 0;
        // While uploads avoid the unvetted nodes, new stripes would not be spread over them. So recoding waits, unless
        // the data has no parity at all.
        let uploads_avoid_unvetted_nodes = || self.session.cluster().members().can_exclude_unvetted();
        if has_parity && uploads_avoid_unvetted_nodes() {
            return 0;
        }
        let new_scheme = self.session.scheme();
        let table = self.session.cluster().members().view().table;
        let (quota, nodes) = tokio::join!(self.quota(), self.session.inner.cluster.reports().status());

        // The limit by quota. The old stripes count against a share until they are deleted, about a month later, so use
        // the share as it may be by then. That is smaller if some of the member's stored bytes are not counted yet.
        let has_share = table.admin_records().is_limited_by_share(&self.session.vault_id());
        let long_term_share = if has_parity && has_share {
            self.capacity_model_with_replies(&nodes).long_term_share(&self.session.vault_id())
        } else {
            u64::MAX
        };
        let expects_third_copy = self.expects_third_copy(&table, new_scheme);
        let by_quota = quota.map_or(u64::MAX, |quota| {
            let usable_limit = if expects_third_copy { quota.limit / 3 * 2 } else { quota.limit };
            Quota { limit: usable_limit.min(long_term_share), ..quota }.recodable_bytes(old_scheme, new_scheme, growth)
        });

        // The limit by disk space.
        let headroom_divisor = if has_parity { RECODE_HEADROOM_DIVISOR } else { MIN_HEADROOM_DIVISOR };
        let disk_headroom = SchemePlanner::of(&table).capacity(new_scheme) / headroom_divisor;
        let by_disks = free_file_bytes_from_replies(&nodes, new_scheme).saturating_sub(disk_headroom);
        by_disks.min(by_quota)
    }

    /// Returns whether a third of the share must stay free for repair. When a third node joins a cluster of two, new
    /// stripes still get two copies while that node is unvetted, and repair adds the third copy.
    fn expects_third_copy(self, table: &MemberTable, scheme: Scheme) -> bool {
        let has_unvetted_node =
            table.members().any(|record| !self.session.cluster().members().is_vetted(&record.node()));
        has_unvetted_node
            && scheme.n() == 2
            && table.members().count() > 2
            && table.admin_records().are_shares_enforced()
    }

    /// Returns the file bytes that a prune may repack. They must fit into the space that is free now, because the prune
    /// frees the old stripes only at its end, and frees nothing if it runs out of space before.
    ///
    /// `growth` is what backups add during one deletion grace period.
    pub(crate) async fn repack_budget(self, growth: u64) -> u64 {
        let scheme = self.session.scheme_choice().effective();
        // Repack nothing while too few nodes are up for the configured scheme, which needs `degraded_minimum` of them.
        // Uploads then use a narrower `scheme`, so the repacked data would lose parity for good.
        let configured_scheme = self.session.scheme();
        let has_too_few_nodes = self.session.cluster().count_reachable() < configured_scheme.degraded_minimum();
        if has_too_few_nodes && scheme != configured_scheme {
            return 0;
        }
        let (quota, nodes) = tokio::join!(self.quota(), self.session.inner.cluster.reports().status());
        let by_quota = quota.map(|quota| {
            if self.session.access().lock_status().grace_period.is_zero() {
                quota.free_bytes(scheme).saturating_add(PRUNE_QUOTA_EXCESS * scheme.k() as u64)
            } else {
                quota.movable_during_grace_period(scheme, growth)
            }
        });
        let free = nodes.iter().filter_map(|node| Some(free_shard_space(&node.record, Some(node.reply()?))));
        fit_in_half_of_free_space(free.collect(), scheme).min(by_quota.unwrap_or(u64::MAX))
    }
}

/// A stripe of which little is still referenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SparseStripe {
    pub(crate) stripe: StripeId,
    /// Bytes to move.
    pub(crate) live: u64,
    /// Bytes freed by moving them.
    pub(crate) dead: u64,
}

/// Picks the stripes that free the most per byte moved, moving at most `budget` bytes in total.
pub(crate) fn worth_moving(mut stripes: Vec<SparseStripe>, mut budget: u64) -> impl Iterator<Item = SparseStripe> {
    // The key is the ratio of live to dead bytes, as a fixed-point number.
    stripes.sort_by_key(|stripe| stripe.live.saturating_mul(1 << 20) / stripe.dead.max(1));
    stripes.into_iter().filter(move |stripe| {
        let fits = stripe.live <= budget;
        if fits {
            budget -= stripe.live;
        }
        fits
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_used_share_stops_only_a_recode_that_takes_more_of_it() {
        let budget = |k, m| {
            Quota { limit: 1500, used: 1200 }.recodable_bytes(Scheme::new(k, m).unwrap(), Scheme::new(2, 3).unwrap(), 0)
        };
        assert_eq!([budget(1, 2), budget(2, 2)], [60, 0]);
    }

    #[test]
    fn repeated_recodes_leave_space_for_the_next_backups() {
        let [old, new] = [0, 1].map(|m| Scheme::new(1, m).unwrap());
        for (growth, left) in [(0, 100), (250, 250)] {
            let mut quota = Quota { limit: 2000, used: 900 };
            (0..30).for_each(|_| quota.used += 2 * quota.recodable_bytes(old, new, growth));
            assert_eq!(quota.free_bytes(new), left);
        }
    }

    #[test]
    fn with_a_grace_period_a_prune_leaves_space_for_the_next_backups() {
        let moves =
            |used, growth| Quota { limit: 2000, used }.movable_during_grace_period(Scheme::new(1, 1).unwrap(), growth);
        assert_eq!([moves(1000, 0), moves(1000, 400), moves(1000, 900), moves(1800, 0)], [250, 100, 50, 10]);
        assert_eq!(moves(2000, 0), PRUNE_QUOTA_EXCESS);
    }

    #[test]
    fn the_stripes_that_free_most_move_first_within_the_budget() {
        let sparse = |number: u8, live, dead| SparseStripe { stripe: StripeId([number; 32]), live, dead };
        let all = vec![sparse(1, 60, 40), sparse(2, 10, 90), sparse(3, 50, 50), sparse(4, 0, 100)];
        let moved = |budget| worth_moving(all.clone(), budget).map(|stripe| stripe.stripe.0[0]).collect::<Vec<_>>();
        assert_eq!(moved(u64::MAX), [4, 2, 3, 1]);
        assert_eq!(moved(60), [4, 2, 3]);
        assert_eq!(moved(9), [4]);
    }
}
