//! Reports how much more a vault can store, given its quota and the nodes' free space.
//!
//! Quotas and disks count *shard bytes*, which include parity. Most results here are *file bytes*, which do not. A
//! vault's quota is either fixed in its certificate, or is its member's *share*: the space that the member earns by
//! offering space to the others.
//!
//! A node's free space comes either from the member table, which is coarse but needs no request, or from the node's
//! reply to a status request.
//!
//! If some nodes are full, an upload omits some of its parity shards. Results *with reduced parity* allow for that.

mod budgets;
mod disk_fit;

use std::collections::BTreeMap;

use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::capacity::planner::{FreeCapacity, SchemePlanner, free_shard_space};
use potluck_proto::cert::VaultCert;
use potluck_proto::id::VaultId;
use potluck_proto::member::{FILL_PARTS, MemberTable};
use potluck_proto::stripe::Scheme;

pub(crate) use self::budgets::{SparseStripe, worth_moving};
use self::disk_fit::{fit_with_full_parity, fit_with_reduced_parity};
use crate::cluster::Cluster;
use crate::cluster::status::NodeStatus;
use crate::session::Session;
use crate::session::quota::Quota;

/// Nodes let a vault exceed its quota slightly, so that a full vault can be pruned. This is the excess that a prune may
/// use, for each shard of a stripe. With the scheme 4+2, that makes 48 MiB of shard bytes, or 32 MiB of file bytes.
const PRUNE_QUOTA_EXCESS: u64 = 8 << 20;

/// The tenths of the disk space that hold data. Padding and the nodes' logs take the rest.
const USABLE_TENTHS: u64 = 9;

/// If not all large files fit, they leave a fiftieth (2 %) of the quota free for the small files of later backups.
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
    /// Returns the file bytes that fit if the quota may be exceeded slightly, as the gateway allows for some files.
    /// They may use half of `PRUNE_QUOTA_EXCESS`, which leaves the other half for a prune.
    pub(crate) fn free_file_bytes_with_excess(self, scheme: Scheme) -> u64 {
        let excess_shard_bytes = PRUNE_QUOTA_EXCESS / 2 * scheme.n() as u64;
        Self { limit: self.limit.saturating_add(excess_shard_bytes), ..self }.free_bytes(scheme)
    }

    /// Returns the file bytes that are reserved for small files.
    pub(crate) fn small_file_reserve(self, scheme: Scheme) -> u64 {
        self.total_file_bytes(scheme) / SMALL_FILE_RESERVE_DIVISOR
    }

    /// Returns the file bytes that the whole quota holds.
    fn total_file_bytes(self, scheme: Scheme) -> u64 {
        Self { used: 0, ..self }.free_bytes(scheme)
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
    pub(crate) fn free_file_bytes_from_table(self) -> u64 {
        free_capacity(&self.session.cluster().members().table(), &[], self.session.scheme()).bytes
    }

    /// Whether the cluster has set a quota for the vault.
    #[must_use]
    pub fn has_quota(self) -> bool {
        let (cluster, vault) = (self.session.cluster(), self.session.vault_id());
        certificate_quota(cluster, vault).is_some()
            || cluster.members().view().table.admin_records().is_limited_by_share(&vault)
    }

    /// The vault's quota, if the cluster has set one and can say how much of it is used.
    pub async fn quota(self) -> Option<Quota> {
        quota_of(self.session.cluster(), self.session.vault_id()).await
    }

    /// Returns the file bytes that the nodes can store before they refuse an upload, judging by the status replies in
    /// `nodes`, or else by the member table.
    pub(crate) fn free_file_bytes_with_reduced_parity(self, nodes: Option<&[NodeStatus]>) -> u64 {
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

    /// Returns the cluster's capacity model, updated with these nodes' status replies.
    #[must_use]
    pub(crate) fn capacity_model_with_replies(self, nodes: &[NodeStatus]) -> CapacityModel {
        let members = self.session.cluster().members();
        let reports = nodes.iter().filter_map(|node| Some((node.node, node.reply()?)));
        CapacityModel::clone(&members.capacity_model()).with_status_replies(&members.view().table, reports)
    }

    /// Returns the file bytes that fit on the nodes' disks now, or `None` if the member table shows that `new_bytes`
    /// bytes clearly fit.
    pub(crate) async fn free_file_bytes_unless_ample(self, new_bytes: u64) -> Option<u64> {
        let scheme = self.session.scheme_choice().effective();
        let table = self.session.cluster().members().table();
        // The member table gives each node's usage only in steps of 1/`FILL_PARTS`, so allow for an error of two steps.
        let uncertainty = SchemePlanner::of(&table).capacity(scheme) / FILL_PARTS * 2;
        // Other files can fill a node's disk while its usage is still far below its capacity.
        let with_space = table.members().filter(|record| !record.leaving && !record.full);
        let certainly_free = with_space.map(|record| free_shard_space(record, None)).collect();
        let fit_after_overhead = |free| fit_with_reduced_parity(free, scheme) / 10 * USABLE_TENTHS;
        if new_bytes.saturating_add(uncertainty) <= fit_after_overhead(certainly_free) {
            return None;
        }
        Some(fit_after_overhead(shard_space_from_replies(&self.session.cluster().reports().status().await)))
    }
}

/// Returns the nodes' free space as users see it, in `potluck status` and in `df`. A node without a reply in `nodes` is
/// judged by its record in `table`.
pub(crate) fn free_capacity(table: &MemberTable, nodes: &[NodeStatus], scheme: Scheme) -> FreeCapacity {
    let replies: BTreeMap<_, _> = nodes.iter().filter_map(|node| Some((node.node, node.reply()?))).collect();
    FreeCapacity::of(table, scheme, |node| replies.get(node).copied())
}

/// Returns the file bytes that would fit with all their parity if the shards were placed ideally. With unequal disks,
/// that can be more than `free_capacity`, which follows the ring's placement.
fn free_file_bytes_from_replies(nodes: &[NodeStatus], scheme: Scheme) -> u64 {
    fit_with_full_parity(shard_space_from_replies(nodes), scheme)
}

/// Returns the free shard bytes of each node that has answered and is not leaving.
fn shard_space_from_replies(nodes: &[NodeStatus]) -> Vec<u64> {
    let staying = nodes.iter().filter(|node| !node.record.leaving && node.answer.is_some());
    staying.map(|node| free_shard_space(&node.record, node.reply())).collect()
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
}
