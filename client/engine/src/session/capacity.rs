//! Computes how much more a vault can store, given its quota and the nodes' free space, and how much of that a backup,
//! a prune or a *recode* (rewriting old data with the current scheme) may use.
//!
//! Quotas and disks count *shard bytes*, which include parity. Most results here are *file bytes*, which do not. A
//! vault's quota is either fixed in its certificate, or is its member's *share*: the space that the member earns by
//! offering space to the others.

use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::capacity::planner::{SchemePlanner, capacity_for_stripes, free_shard_space};
use potluck_proto::cert::VaultCert;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::member::FILL_PARTS;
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
    pub(crate) fn reserve(self, scheme: Scheme) -> u64 {
        Self { used: 0, ..self }.free_bytes(scheme) / SMALL_FILE_RESERVE_DIVISOR
    }

    /// Returns the file bytes that a prune may move while their old copies stay for the deletion grace period, during
    /// which backups add `growth`.
    fn movable_during_grace_period(self, scheme: Scheme, growth: u64) -> u64 {
        let room = self.free_bytes(scheme);
        if room == 0 {
            // No backup fits anyway, so use the excess that the nodes allow.
            return PRUNE_QUOTA_EXCESS * scheme.k() as u64;
        }
        // Keep the expected growth free, but at least half of the free space and a tenth of the quota.
        let kept_free = growth.max(room / 2).max(5 * self.reserve(scheme));
        // Always move a little, so that stripes with hardly any live data are freed.
        room.saturating_sub(kept_free).max(room / 10)
    }

    /// Returns the file bytes that may be recoded automatically from the `old` scheme to the `new` one, while backups
    /// add `growth`. Less is kept free if the data does not grow, since it then needs the space only until the next
    /// prune, or if it has no parity, since that is urgent.
    fn recode_budget(self, old: Scheme, new: Scheme, growth: u64) -> u64 {
        let grows = new.n() * old.k() > old.n() * new.k();
        let kept = self.limit / if grows && old.m() > 0 { RECODE_HEADROOM_DIVISOR } else { MIN_HEADROOM_DIVISOR };
        // Cap the growth, because a first backup that took many nights looks like fast growth.
        let growth = growth.min(Self { used: 0, ..self }.free_bytes(new) / RECODE_HEADROOM_DIVISOR);
        Self { limit: self.limit - kept, ..self }.free_bytes(new).min(self.free_bytes(new).saturating_sub(growth))
    }
}

/// Returns the quota in the newest known certificate, or else the current share of the vault's member. `None` if there
/// is no limit, or if no node reports usage.
async fn quota_of(cluster: &Cluster, vault: VaultId) -> Option<Quota> {
    if cluster.members().view().table.admin_records().has_share(&vault) {
        let account = cluster.reports().account(vault).await?;
        return Some(Quota { limit: account.allowed_bytes?, used: account.taken_bytes });
    }
    Some(Quota { limit: limit_of(cluster, vault)?, used: cluster.reports().used_bytes(vault).await? })
}

/// Returns the quota in the vault's certificate, in which 0 means unlimited.
fn limit_of(cluster: &Cluster, vault: VaultId) -> Option<u64> {
    cluster.members().view().table.vault(&vault).map(VaultCert::quota).filter(|limit| *limit > 0)
}

impl Capacity<'_> {
    /// The vault's shard bytes on all nodes, estimated from those that answer; `None` if none does.
    pub async fn used_on_nodes(self) -> Option<u64> {
        self.session.inner.cluster.reports().used_bytes(self.session.vault_id()).await
    }

    /// Returns the file bytes that still fit on the nodes, judging by the member table alone, without any request.
    #[must_use]
    pub(crate) fn free_by_member_table(self) -> u64 {
        fit_with_full_parity(self.free_per_member(), self.session.scheme())
    }

    /// Whether the cluster has set a quota for the vault.
    #[must_use]
    pub fn has_quota(self) -> bool {
        limit_of(self.session.cluster(), self.session.vault_id()).is_some()
            || self.session.cluster().members().view().table.admin_records().has_share(&self.session.vault_id())
    }

    /// The vault's quota, if the cluster has set one and can say how much of it is used.
    pub async fn quota(self) -> Option<Quota> {
        quota_of(self.session.cluster(), self.session.vault_id()).await
    }

    /// Returns the file bytes that the nodes can store before they refuse an upload, judging by the status replies in
    /// `nodes`, or else by the member table.
    pub(crate) fn free_for_puts(self, nodes: Option<&[NodeStatus]>) -> u64 {
        room_for_puts(nodes.map_or_else(|| self.free_per_member(), free_per_node), self.session.scheme())
    }

    /// Returns the file bytes of disk space that large files must leave free for all members' small files.
    pub(crate) fn reserve_on_disks(self) -> u64 {
        SchemePlanner::of(&self.session.cluster().members().table()).capacity(self.session.scheme_choice().effective())
            / SMALL_FILE_RESERVE_DIVISOR
    }

    fn free_per_member(self) -> Vec<u64> {
        let table = self.session.inner.cluster.members().view().table;
        let staying = table.members().filter(|record| !record.leaving);
        staying.map(|record| free_shard_space(record, None)).collect()
    }

    /// Returns the file bytes that may be recoded automatically. A wider scheme takes more space, so a part stays free
    /// for backups, which are expected to add `growth` bytes. Data with parity is not recoded while some nodes are too
    /// new to be trusted (*unvetted*) and the others suffice.
    pub(crate) async fn recode_budget(self, growth: u64) -> u64 {
        let old = self.session.scheme_choice().weakest_known();
        if old.m() > 0 && self.session.cluster().members().has_vetted_nodes() {
            return 0;
        }
        let scheme = self.session.scheme();
        let table = self.session.cluster().members().view().table;
        let (quota, nodes) = tokio::join!(self.quota(), self.session.inner.cluster.reports().status());
        // The old stripes count against the share for another month. So use only the part of the share that lasts,
        // without space that is borrowed from other members.
        let is_charged_twice = old.m() > 0 && table.admin_records().has_share(&self.session.vault_id());
        let lasting = if is_charged_twice {
            self.cluster_from_reports(&nodes).lasting_share(&self.session.vault_id())
        } else {
            u64::MAX
        };
        // Stripes from a cluster of two get a third copy from repair once a third node has joined. Leave a third of the
        // quota free for it.
        let has_newcomer = table.members().any(|record| !self.session.cluster().members().is_vetted(&record.node()));
        let keeps_third =
            has_newcomer && scheme.n() == 2 && table.members().count() > 2 && table.admin_records().has_shares();
        let limit = |quota: Quota| lasting.min(if keeps_third { quota.limit / 3 * 2 } else { quota.limit });
        let quota = quota.map(|quota| Quota { limit: limit(quota), ..quota });
        let by_quota = quota.map(|quota| quota.recode_budget(old, scheme, growth));
        let kept = SchemePlanner::of(&table).capacity(scheme)
            / if old.m() > 0 { RECODE_HEADROOM_DIVISOR } else { MIN_HEADROOM_DIVISOR };
        let on_nodes = free_on_nodes(&nodes, scheme).saturating_sub(kept);
        on_nodes.min(by_quota.unwrap_or(u64::MAX))
    }

    /// Returns the cluster's capacity model, updated with these nodes' status replies.
    #[must_use]
    pub(crate) fn cluster_from_reports(self, nodes: &[NodeStatus]) -> CapacityModel {
        let members = self.session.cluster().members();
        let reports = nodes.iter().filter_map(|node| Some((node.node, node.reply()?)));
        CapacityModel::clone(&members.cluster_plan()).with_status_replies(&members.view().table, reports)
    }

    /// Returns the file bytes that fit on the nodes' disks now, or `None` if the member table shows that `new` bytes
    /// clearly fit.
    pub(crate) async fn free_if_tight(self, new: u64) -> Option<u64> {
        let scheme = self.session.scheme_choice().effective();
        // The member table gives each node's usage only in steps of 1/`FILL_PARTS`, so allow for an error of two steps.
        let uncertainty =
            SchemePlanner::of(&self.session.cluster().members().table()).capacity(scheme) / FILL_PARTS * 2;
        let after_waste = |free| room_for_puts(free, scheme) / OVERHEAD_DIVISOR * (OVERHEAD_DIVISOR - 1);
        if new.saturating_add(uncertainty) <= after_waste(self.free_per_member()) {
            return None;
        }
        Some(after_waste(free_per_node(&self.session.cluster().reports().status().await)))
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
        fit_in_half(free.collect(), scheme).min(by_quota.unwrap_or(u64::MAX))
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

/// Picks the stripes that free the most per byte moved, moving at most `room` bytes in total.
pub(crate) fn worth_moving(mut stripes: Vec<SparseStripe>, mut room: u64) -> impl Iterator<Item = SparseStripe> {
    // The key is the ratio of live to dead bytes, as a fixed-point number.
    stripes.sort_by_key(|stripe| stripe.live.saturating_mul(1 << 20) / stripe.dead.max(1));
    stripes.into_iter().filter(move |stripe| {
        let fits = stripe.live <= room;
        if fits {
            room -= stripe.live;
        }
        fits
    })
}

/// Returns the file bytes that still fit on the members with all their parity. For an offline member, its last record
/// is used.
#[must_use]
pub(crate) fn free_on_nodes(nodes: &[NodeStatus], scheme: Scheme) -> u64 {
    fit_with_full_parity(free_per_node(nodes), scheme)
}

fn free_per_node(nodes: &[NodeStatus]) -> Vec<u64> {
    let staying = nodes.iter().filter(|node| !node.record.leaving && node.answer.is_some());
    staying.map(|node| free_shard_space(&node.record, node.reply())).collect()
}

/// Returns the file bytes that uploads can store in the nodes' `free` space. Once the small nodes are full, uploads
/// continue with less parity.
fn room_for_puts(free: Vec<u64>, scheme: Scheme) -> u64 {
    let whole = fit_with_full_parity(free.clone(), scheme);
    let left = free.into_iter().map(|free| free.saturating_sub(whole / scheme.k() as u64));
    whole.saturating_add(capacity_for_stripes(left.collect(), scheme.k(), scheme.degraded_minimum()))
}

/// File bytes that fit into the nodes' `free` space. No node takes more than one shard of each stripe.
fn fit_with_full_parity(free: Vec<u64>, scheme: Scheme) -> u64 {
    capacity_for_stripes(free, scheme.k(), scheme.n())
}

/// File bytes that fit into half of the nodes' `free` space. Each shard of a stripe needs its own node.
fn fit_in_half(mut free: Vec<u64>, scheme: Scheme) -> u64 {
    free.sort_unstable();
    // Divide the nodes into groups that can each hold a stripe, the largest first. A group's smallest node limits it.
    let least = free.rchunks_exact(scheme.degraded_minimum()).map(|nodes| nodes[0] / 2);
    least.fold(0, u64::saturating_add).saturating_mul(scheme.k() as u64)
}

/// How much an upload may still store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum QuotaAllowance {
    /// The cluster has not been asked yet.
    Unknown,
    /// Unlimited.
    Any,
    /// File bytes left under this quota.
    Left(u64, Quota),
}

impl QuotaAllowance {
    /// Asks the cluster for the quota, and subtracts `open`, the file bytes that are buffered but not sent yet.
    pub(crate) async fn ask(cluster: &Cluster, vault: VaultId, scheme: Scheme, open: usize) -> Self {
        match quota_of(cluster, vault).await {
            Some(quota) => Self::Left(quota.free_bytes(scheme).saturating_sub(open as u64), quota),
            None => Self::Any,
        }
    }

    /// Reserves file bytes. Returns `false` if the caller must ask the cluster again.
    pub(crate) fn take(&mut self, bytes: u64) -> bool {
        match self {
            Self::Unknown => false,
            Self::Any => true,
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
        let room = |free: &[u64]| room_for_puts(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[10, 100, 100, 100]), room(&[0, 100, 100, 100])], [300, 200, 200]);
        assert_eq!(room(&[0, 0, 100, 100]), 0);
    }

    #[test]
    fn one_large_disk_among_full_ones_adds_no_space() {
        let room = |free: &[u64]| fit_in_half(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[9000, 100, 10, 0]), room(&[9000, 9000])], [200, 10, 0]);
    }
}
