//! Computes how much more a vault can store, given its quota and the nodes' free space, and how much of that a backup,
//! a prune or a *recode* (rewriting old data with the current scheme) may use.
//!
//! Quotas and disks count *shard bytes*, which include parity. Most results here are *file bytes*, which do not. A
//! vault's quota is either fixed in its certificate, or is its member's *share*: the space that the member earns by
//! offering space to the others. The *lasting* share excludes space that is only borrowed from other members.
//!
//! `session.scheme()` is the chosen or planned scheme, and `scheme_choice().effective()` is what a writer can use now.
//! If too few nodes have space or are up, an upload stores fewer shards, down to the scheme's `degraded_minimum`.

use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::capacity::planner::{SchemePlanner, capacity_for_stripes, free_shard_space};
use potluck_proto::cert::VaultCert;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::member::{FILL_PARTS, MemberTable};
use potluck_proto::stripe::Scheme;

use crate::cluster::Cluster;
use crate::cluster::status::NodeStatus;
use crate::session::Session;
use crate::session::quota::Quota;

/// Bytes per data shard that a prune may move beyond the quota. Nodes allow a small excess, so that a full vault can be
/// pruned. The next prune moves more.
const PRUNE_QUOTA_EXCESS: u64 = 8 << 20;

/// A nightly recode leaves 1/N of the quota and of the cluster's capacity free.
const RECODE_HEADROOM_DIVISOR: u64 = 3;

/// A recode of data without parity, or one that frees as much as it takes, leaves only 1/N free.
const MIN_HEADROOM_DIVISOR: u64 = 10;

/// Padding and the nodes' logs take 1/N of the disk space.
const OVERHEAD_DIVISOR: u64 = 10;

/// If not all large files fit, they leave 1/N of the quota free for the small files of later backups.
const SMALL_FILE_RESERVE_DIVISOR: u64 = 50;

/// Reports the vault's quota and the free space on the nodes.
#[derive(Clone, Copy)]
pub struct Capacity<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Returns the handle for querying quota and free space.
    #[must_use]
    pub fn capacity(&self) -> Capacity<'_> {
        Capacity { session: self }
    }
}

impl Quota {
    /// Returns the file bytes that fit if the quota may be exceeded slightly. It grants half of the excess that a prune
    /// may use.
    pub(crate) fn free_with_excess(self, scheme: Scheme) -> u64 {
        Self { limit: self.limit.saturating_add(PRUNE_QUOTA_EXCESS / 2 * scheme.n() as u64), ..self }.free_bytes(scheme)
    }

    /// Returns the file bytes that are reserved for small files.
    pub(crate) fn small_file_reserve(self, scheme: Scheme) -> u64 {
        self.total_file_bytes(scheme) / SMALL_FILE_RESERVE_DIVISOR
    }

    /// Returns the file bytes that the whole quota holds.
    fn total_file_bytes(self, scheme: Scheme) -> u64 {
        Self { used: 0, ..self }.free_bytes(scheme)
    }

    /// Returns the file bytes that a prune may move while their old copies stay for the deletion grace period, during
    /// which backups add `growth`.
    fn movable_during_grace_period(self, scheme: Scheme, growth: u64) -> u64 {
        let free = self.free_bytes(scheme);
        if free == 0 {
            // No backup fits anyway, so use the excess that the nodes allow.
            return PRUNE_QUOTA_EXCESS * scheme.k() as u64;
        }
        // Keep the expected growth free, but at least half of the free space and a tenth of the quota.
        let tenth_of_quota = self.small_file_reserve(scheme) * (SMALL_FILE_RESERVE_DIVISOR / 10);
        let headroom = growth.max(free / 2).max(tenth_of_quota);
        // Always move a little, so that stripes with hardly any live data are freed.
        free.saturating_sub(headroom).max(free / 10)
    }

    /// Returns the file bytes that may be recoded automatically from the `old` scheme to the `new` one, while backups
    /// add `growth`. Less is kept free if the data does not grow, since it then needs the space only until the next
    /// prune, or if it has no parity, since that is urgent.
    fn recode_budget(self, old: Scheme, new: Scheme, growth: u64) -> u64 {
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

/// Returns the quota in the newest known certificate, or else the current share of the vault's member. `None` if there
/// is no limit, or if no node reports usage.
async fn quota_of(cluster: &Cluster, vault: VaultId) -> Option<Quota> {
    if cluster.members().view().table.admin_records().is_limited_by_share(&vault) {
        let account = cluster.reports().account(vault).await?;
        return Some(Quota { limit: account.allowed_bytes?, used: account.stored_bytes });
    }
    Some(Quota { limit: certificate_quota(cluster, vault)?, used: cluster.reports().used_bytes(vault).await? })
}

/// Returns the quota in the vault's certificate, in which 0 means unlimited.
fn certificate_quota(cluster: &Cluster, vault: VaultId) -> Option<u64> {
    cluster.members().view().table.vault(&vault).map(VaultCert::quota).filter(|limit| *limit > 0)
}

impl Capacity<'_> {
    /// The vault's shard bytes on all nodes, estimated from those that answer; `None` if none does.
    pub async fn used_on_nodes(self) -> Option<u64> {
        self.session.inner.cluster.reports().used_bytes(self.session.vault_id()).await
    }

    /// Returns the file bytes that still fit on the nodes, judging by the member table alone, without any request.
    #[must_use]
    pub(crate) fn free_with_full_parity(self) -> u64 {
        fit_with_full_parity(self.shard_space_from_table(), self.session.scheme())
    }

    /// Whether the cluster has set a quota for the vault.
    #[must_use]
    pub fn has_quota(self) -> bool {
        certificate_quota(self.session.cluster(), self.session.vault_id()).is_some()
            || self
                .session
                .cluster()
                .members()
                .view()
                .table
                .admin_records()
                .is_limited_by_share(&self.session.vault_id())
    }

    /// The vault's quota, if the cluster has set one and can say how much of it is used.
    pub async fn quota(self) -> Option<Quota> {
        quota_of(self.session.cluster(), self.session.vault_id()).await
    }

    /// Returns the file bytes that the nodes can store before they refuse an upload, judging by the status replies in
    /// `nodes`, or else by the member table.
    pub(crate) fn free_with_reduced_parity(self, nodes: Option<&[NodeStatus]>) -> u64 {
        let shard_space = match nodes {
            Some(nodes) => shard_space_from_replies(nodes),
            None => self.shard_space_from_table(),
        };
        fit_with_reduced_parity(shard_space, self.session.scheme())
    }

    /// Returns the file bytes of disk space that large files must leave free for all members' small files.
    pub(crate) fn reserve_on_disks(self) -> u64 {
        SchemePlanner::of(&self.session.cluster().members().table()).capacity(self.session.scheme_choice().effective())
            / SMALL_FILE_RESERVE_DIVISOR
    }

    /// Returns the free shard bytes of each node that is not leaving, according to the member table.
    fn shard_space_from_table(self) -> Vec<u64> {
        let table = self.session.inner.cluster.members().view().table;
        let staying = table.members().filter(|record| !record.leaving);
        staying.map(|record| free_shard_space(record, None)).collect()
    }

    /// Returns the file bytes that may be recoded automatically. A wider scheme takes more space, so a part stays free
    /// for backups, which are expected to add `growth` bytes. Data with parity is not recoded while some nodes are too
    /// new to be trusted (*unvetted*) and the others suffice.
    pub(crate) async fn recode_budget(self, growth: u64) -> u64 {
        let old_scheme = self.session.scheme_choice().recorded_weakest_scheme();
        let has_parity = old_scheme.m() > 0;
        let uploads_avoid_unvetted_nodes = || self.session.cluster().members().can_exclude_unvetted();
        if has_parity && uploads_avoid_unvetted_nodes() {
            return 0;
        }
        let new_scheme = self.session.scheme();
        let table = self.session.cluster().members().view().table;
        let (quota, nodes) = tokio::join!(self.quota(), self.session.inner.cluster.reports().status());

        // The old stripes count against a share until they are finally deleted, about a month later. Borrowed space may
        // be gone by then, so use only the lasting share.
        let has_share = table.admin_records().is_limited_by_share(&self.session.vault_id());
        let lasting_share = if has_parity && has_share {
            self.cluster_from_reports(&nodes).long_term_share(&self.session.vault_id())
        } else {
            u64::MAX
        };
        let expects_third_copy = self.expects_third_copy(&table, new_scheme);
        let by_quota = quota.map_or(u64::MAX, |quota| {
            let usable_limit = if expects_third_copy { quota.limit / 3 * 2 } else { quota.limit };
            Quota { limit: usable_limit.min(lasting_share), ..quota }.recode_budget(old_scheme, new_scheme, growth)
        });

        let headroom_divisor = if has_parity { RECODE_HEADROOM_DIVISOR } else { MIN_HEADROOM_DIVISOR };
        let disk_headroom = SchemePlanner::of(&table).capacity(new_scheme) / headroom_divisor;
        let by_disks = free_on_nodes(&nodes, new_scheme).saturating_sub(disk_headroom);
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

    /// Returns the cluster's capacity model, updated with these nodes' status replies.
    #[must_use]
    pub(crate) fn cluster_from_reports(self, nodes: &[NodeStatus]) -> CapacityModel {
        let members = self.session.cluster().members();
        let reports = nodes.iter().filter_map(|node| Some((node.node, node.reply()?)));
        CapacityModel::clone(&members.cluster_plan()).with_status_replies(&members.view().table, reports)
    }

    /// Returns the file bytes that fit on the nodes' disks now, or `None` if the member table shows that `new_bytes`
    /// bytes clearly fit.
    pub(crate) async fn free_if_tight(self, new_bytes: u64) -> Option<u64> {
        let scheme = self.session.scheme_choice().effective();
        // The member table gives each node's usage only in steps of 1/`FILL_PARTS`, so allow for an error of two steps.
        let uncertainty =
            SchemePlanner::of(&self.session.cluster().members().table()).capacity(scheme) / FILL_PARTS * 2;
        let fit_after_overhead =
            |free| fit_with_reduced_parity(free, scheme) / OVERHEAD_DIVISOR * (OVERHEAD_DIVISOR - 1);
        if new_bytes.saturating_add(uncertainty) <= fit_after_overhead(self.shard_space_from_table()) {
            return None;
        }
        Some(fit_after_overhead(shard_space_from_replies(&self.session.cluster().reports().status().await)))
    }

    /// Returns the file bytes that a prune can move before it has freed any. A prune that runs out of space frees
    /// nothing.
    ///
    /// `growth` is what backups add during one deletion grace period.
    pub(crate) async fn repack_budget(self, growth: u64) -> u64 {
        let scheme = self.session.scheme_choice().effective();
        // Data that is moved while many nodes are offline would lose parity for good.
        if self.session.cluster().count_reachable() < self.session.scheme().degraded_minimum()
            && scheme != self.session.scheme()
        {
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

/// Returns the file bytes that still fit on the members with all their parity. For an offline member, its last record
/// is used.
#[must_use]
pub(crate) fn free_on_nodes(nodes: &[NodeStatus], scheme: Scheme) -> u64 {
    fit_with_full_parity(shard_space_from_replies(nodes), scheme)
}

/// Returns the free shard bytes of each node that has answered and is not leaving.
fn shard_space_from_replies(nodes: &[NodeStatus]) -> Vec<u64> {
    let staying = nodes.iter().filter(|node| !node.record.leaving && node.answer.is_some());
    staying.map(|node| free_shard_space(&node.record, node.reply())).collect()
}

/// Returns the file bytes that uploads can store in the nodes' `free` space. Once the small nodes are full, uploads
/// continue with less parity.
fn fit_with_reduced_parity(free: Vec<u64>, scheme: Scheme) -> u64 {
    let with_full_parity = fit_with_full_parity(free.clone(), scheme);
    let remaining_space = free.into_iter().map(|free| free.saturating_sub(with_full_parity / scheme.k() as u64));
    with_full_parity.saturating_add(capacity_for_stripes(
        remaining_space.collect(),
        scheme.k(),
        scheme.degraded_minimum(),
    ))
}

/// File bytes that fit into the nodes' `free` space. No node takes more than one shard of each stripe.
fn fit_with_full_parity(free: Vec<u64>, scheme: Scheme) -> u64 {
    capacity_for_stripes(free, scheme.k(), scheme.n())
}

/// File bytes that fit into half of the nodes' `free` space. Each shard of a stripe needs its own node.
fn fit_in_half_of_free_space(mut free: Vec<u64>, scheme: Scheme) -> u64 {
    free.sort_unstable();
    // Divide the nodes into groups that can each hold a stripe, the largest first. A group's smallest node limits it.
    let usable_per_group = free.rchunks_exact(scheme.degraded_minimum()).map(|nodes| nodes[0] / 2);
    usable_per_group.fold(0, u64::saturating_add).saturating_mul(scheme.k() as u64)
}

/// How much an upload may still store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum QuotaAllowance {
    /// The cluster has not been asked yet.
    Unknown,
    /// Unlimited.
    Unlimited,
    /// File bytes left under this quota.
    Left(u64, Quota),
}

impl QuotaAllowance {
    /// Asks the cluster for the quota, and subtracts `buffered_bytes`, the file bytes that are buffered but not sent
    /// yet.
    pub(crate) async fn ask(cluster: &Cluster, vault: VaultId, scheme: Scheme, buffered_bytes: usize) -> Self {
        match quota_of(cluster, vault).await {
            Some(quota) => Self::Left(quota.free_bytes(scheme).saturating_sub(buffered_bytes as u64), quota),
            None => Self::Unlimited,
        }
    }

    /// Reserves file bytes. Returns `false` if the caller must ask the cluster again.
    pub(crate) fn try_reserve(&mut self, bytes: u64) -> bool {
        match self {
            Self::Unknown => false,
            Self::Unlimited => true,
            Self::Left(left, _) if *left >= bytes => {
                *left -= bytes;
                true
            }
            Self::Left(..) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_shard_bytes_and_reports_file_bytes() {
        let scheme = Scheme::new(4, 4).unwrap();
        assert_eq!(Quota { limit: 1000, used: 200 }.free_bytes(scheme), 400);
        assert_eq!(Quota { limit: 1000, used: 2000 }.free_bytes(scheme), 0);
        assert_eq!(Quota { limit: u64::MAX, used: 0 }.free_bytes(scheme), u64::MAX / 2);
    }

    #[test]
    fn a_nearly_used_share_stops_only_a_recode_that_takes_more_of_it() {
        let room = |k, m| {
            Quota { limit: 1500, used: 1200 }.recode_budget(Scheme::new(k, m).unwrap(), Scheme::new(2, 3).unwrap(), 0)
        };
        assert_eq!([room(1, 2), room(2, 2)], [60, 0]);
    }

    #[test]
    fn repeated_recodes_leave_space_for_the_next_backups() {
        let [old, new] = [0, 1].map(|m| Scheme::new(1, m).unwrap());
        for (growth, left) in [(0, 100), (250, 250)] {
            let mut quota = Quota { limit: 2000, used: 900 };
            (0..30).for_each(|_| quota.used += 2 * quota.recode_budget(old, new, growth));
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
        let moved = |room| worth_moving(all.clone(), room).map(|stripe| stripe.stripe.0[0]).collect::<Vec<_>>();
        assert_eq!(moved(u64::MAX), [4, 2, 3, 1]);
        assert_eq!(moved(60), [4, 2, 3]);
        assert_eq!(moved(9), [4]);
    }

    #[test]
    fn free_space_excludes_parity_and_what_no_other_node_can_match() {
        let room = |free: &[u64]| fit_with_full_parity(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[100, 9000, 100, 100]), room(&[9000, 90, 90, 90, 90])], [300, 200, 240]);
        assert_eq!([room(&[]), room(&[9000; 3])], [0, 0]);
        assert!(room(&[u64::MAX; 9]) > 1 << 62);
    }

    #[test]
    fn one_full_node_does_not_stop_puts() {
        let room = |free: &[u64]| fit_with_reduced_parity(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[10, 100, 100, 100]), room(&[0, 100, 100, 100])], [300, 200, 200]);
        assert_eq!(room(&[0, 0, 100, 100]), 0);
    }

    #[test]
    fn one_large_disk_among_full_ones_adds_no_space() {
        let room = |free: &[u64]| fit_in_half_of_free_space(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[9000, 100, 10, 0]), room(&[9000, 9000])], [200, 10, 0]);
    }
}
