//! A vault's quota and the room left in it.

use potluck_proto::cert::VaultCert;
use potluck_proto::club::Club;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::member::FILL_PARTS;
use potluck_proto::planner::{Planner, free_on, room_for_shards};
use potluck_proto::stripe::Scheme;

use crate::cluster::Cluster;
use crate::cluster::status::NodeStatus;
use crate::session::Session;
use crate::session::quota::Quota;

/// Bytes per data shard that a prune may move beyond the quota. Nodes allow a small excess, so that a full vault can be
/// pruned. The next prune moves more.
const MOVED_ABOVE: u64 = 8 << 20;

/// A nightly recode leaves one part in so many of the quota and of the cluster's room.
const KEPT_FREE: u64 = 3;

/// The same for a recode that is urgent, or that frees as much as it takes.
const KEPT_AT_LEAST: u64 = 10;

/// Padding and the nodes' logs take one part in so many of the room on the disks.
const WASTED: u64 = 10;

/// Large files that do not all fit leave one part in so many of the quota, for the small files of the next nights.
const RESERVED: u64 = 50;

/// Reports the vault's quota and the free space on the nodes.
#[derive(Clone, Copy)]
pub struct Capacity<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Reports the vault's quota and the free space on the nodes.
    #[must_use]
    pub fn capacity(&self) -> Capacity<'_> {
        Capacity { session: self }
    }
}

impl Quota {
    /// The same for a file that another program needs in order to make room. A prune keeps half of what it may move.
    pub(crate) fn room_with_grace(self, scheme: Scheme) -> u64 {
        Self { limit: self.limit.saturating_add(MOVED_ABOVE / 2 * scheme.n() as u64), ..self }.room(scheme)
    }

    /// File bytes that are kept for small files.
    pub(crate) fn reserve(self, scheme: Scheme) -> u64 {
        Self { used: 0, ..self }.room(scheme) / RESERVED
    }

    /// File bytes that a prune may move although their old copies stay for a delay, in which backups add `growth`.
    fn room_to_move_early(self, scheme: Scheme, growth: u64) -> u64 {
        let room = self.room(scheme);
        match room.saturating_sub(growth.max(room / 2).max(5 * self.reserve(scheme))) {
            // No backup fits anyway.
            _ if room == 0 => MOVED_ABOVE * scheme.k() as u64,
            // A little always moves, so that stripes with hardly any live data are freed.
            spare => spare.max(room / 10),
        }
    }

    /// File bytes that may go from an `old` scheme to a `new` one unasked, while backups add `growth`. Data that does
    /// not grow by it needs the room only until the prune, and data without parity is urgent.
    fn room_to_recode(self, old: Scheme, new: Scheme, growth: u64) -> u64 {
        let grows = new.n() * old.k() > old.n() * new.k();
        let kept = self.limit / if grows && old.m() > 0 { KEPT_FREE } else { KEPT_AT_LEAST };
        // A first backup that took many nights looks like fast growth.
        let growth = growth.min(Self { used: 0, ..self }.room(new) / KEPT_FREE);
        Self { limit: self.limit - kept, ..self }.room(new).min(self.room(new).saturating_sub(growth))
    }
}

/// The quota in the newest known certificate, or else what the vault's member is allowed now. `None` if there is no
/// limit, or if no node reports usage.
async fn quota_of(cluster: &Cluster, vault: VaultId) -> Option<Quota> {
    if cluster.members().view().table.admin_records().has_share(&vault) {
        let account = cluster.reports().account(vault).await?;
        return Some(Quota { limit: account.allowed_bytes?, used: account.taken_bytes });
    }
    Some(Quota { limit: limit_of(cluster, vault)?, used: cluster.reports().used(vault).await? })
}

fn limit_of(cluster: &Cluster, vault: VaultId) -> Option<u64> {
    cluster.members().view().table.vault(&vault).map(VaultCert::quota).filter(|limit| *limit > 0)
}

impl Capacity<'_> {
    /// The vault's shard bytes on all nodes, estimated from those that answer; `None` if none does.
    pub async fn on_nodes(self) -> Option<u64> {
        self.session.inner.cluster.reports().used(self.session.vault_id()).await
    }

    /// Like [`room_on_nodes`], but by the members' records alone. It asks nobody.
    #[must_use]
    pub fn room_by_records(self) -> u64 {
        room_when_spread(self.rooms_by_records(), self.session.scheme())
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

    /// File bytes that the nodes take before they refuse a put. Without `nodes`, the members' records decide.
    pub(crate) fn room_for_puts(self, nodes: Option<&[NodeStatus]>) -> u64 {
        room_for_puts(nodes.map_or_else(|| self.rooms_by_records(), rooms), self.session.scheme())
    }

    /// File bytes that large files leave on the disks, for all members' small files.
    pub(crate) fn reserve_on_disks(self) -> u64 {
        Planner::of(&self.session.cluster().members().table()).room(self.session.scheme_choice().for_now()) / RESERVED
    }

    fn rooms_by_records(self) -> Vec<u64> {
        let table = self.session.inner.cluster.members().view().table;
        let staying = table.members().filter(|record| !record.leaving);
        staying.map(|record| free_on(record, None)).collect()
    }

    /// Bytes that may be stored again unasked. A wider scheme takes more space, so a part stays free for backups.
    /// Data with parity stays where it is while machines are vetted.
    pub(crate) async fn room_to_recode(self, growth: u64) -> u64 {
        let old = self.session.scheme_choice().weakest_known();
        if old.m() > 0 && self.session.cluster().members().has_vetted_nodes() {
            return 0;
        }
        let scheme = self.session.scheme();
        let table = self.session.cluster().members().view().table;
        let (quota, nodes) = tokio::join!(self.quota(), self.session.inner.cluster.reports().status());
        // The old form counts for a month. By then a loan may have ended, and a share may have fallen.
        let is_charged_twice = old.m() > 0 && table.admin_records().has_share(&self.session.vault_id());
        let lasting =
            if is_charged_twice { self.club_by(&nodes).lasting_share(&self.session.vault_id()) } else { u64::MAX };
        // Stripes from a cluster of two name a third copy. Repair adds that once a third machine has joined.
        let has_newcomer = table.members().any(|record| !self.session.cluster().members().is_vetted(&record.node()));
        let keeps_third =
            has_newcomer && scheme.n() == 2 && table.members().count() > 2 && table.admin_records().has_shares();
        let limit = |quota: Quota| lasting.min(if keeps_third { quota.limit / 3 * 2 } else { quota.limit });
        let quota = quota.map(|quota| Quota { limit: limit(quota), ..quota });
        let by_quota = quota.map(|quota| quota.room_to_recode(old, scheme, growth));
        let kept = Planner::of(&table).room(scheme) / if old.m() > 0 { KEPT_FREE } else { KEPT_AT_LEAST };
        let on_nodes = room_on_nodes(&nodes, scheme).saturating_sub(kept);
        on_nodes.min(by_quota.unwrap_or(u64::MAX))
    }

    /// The cluster as these nodes report it.
    #[must_use]
    pub fn club_by(self, nodes: &[NodeStatus]) -> Club {
        let members = self.session.cluster().members();
        let reports = nodes.iter().filter_map(|node| Some((node.node, node.reply()?)));
        Club::clone(&members.club()).with_reports(&members.view().table, reports)
    }

    /// File bytes that the nodes' disks take now; `None` if their records show that so many `new` bytes fit.
    pub(crate) async fn room_if_tight(self, new: u64) -> Option<u64> {
        let scheme = self.session.scheme_choice().for_now();
        let unsure = Planner::of(&self.session.cluster().members().table()).room(scheme) / FILL_PARTS * 2;
        let after_waste = |free| room_for_puts(free, scheme) / WASTED * (WASTED - 1);
        if new.saturating_add(unsure) <= after_waste(self.rooms_by_records()) {
            return None;
        }
        Some(after_waste(rooms(&self.session.cluster().reports().status().await)))
    }

    /// Bytes that a prune can move before it has freed any. A prune that runs out of room frees nothing.
    ///
    /// `growth` is what the backups of one delay add.
    pub(crate) async fn room_to_move(self, growth: u64) -> u64 {
        let scheme = self.session.scheme_choice().for_now();
        // Data that is moved while many nodes sleep would lose parity for good.
        if self.session.cluster().count_reached() < self.session.scheme().degraded_minimum()
            && scheme != self.session.scheme()
        {
            return 0;
        }
        let (quota, nodes) = tokio::join!(self.quota(), self.session.inner.cluster.reports().status());
        let by_quota = quota.map(|quota| match self.session.access().guard().delay.is_zero() {
            true => quota.room(scheme).saturating_add(MOVED_ABOVE * scheme.k() as u64),
            false => quota.room_to_move_early(scheme, growth),
        });
        let free = nodes.iter().filter_map(|node| Some(free_on(&node.record, Some(node.reply()?))));
        room_on_disks(free.collect(), scheme).min(by_quota.unwrap_or(u64::MAX))
    }
}

/// A mostly dead stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sparse {
    pub(crate) stripe: StripeId,
    /// Bytes to move.
    pub(crate) live: u64,
    /// Bytes freed by moving them.
    pub(crate) dead: u64,
}

/// Picks the stripes that free the most per byte moved, moving at most `room` bytes in total.
pub(crate) fn worth_moving(mut stripes: Vec<Sparse>, mut room: u64) -> impl Iterator<Item = Sparse> {
    stripes.sort_by_key(|stripe| stripe.live.saturating_mul(1 << 20) / stripe.dead.max(1));
    stripes.into_iter().filter(move |stripe| room.checked_sub(stripe.live).map(|left| room = left).is_some())
}

/// File bytes that still fit on the members with all their parity. A member that is away counts by its last record.
#[must_use]
pub fn room_on_nodes(nodes: &[NodeStatus], scheme: Scheme) -> u64 {
    room_when_spread(rooms(nodes), scheme)
}

fn rooms(nodes: &[NodeStatus]) -> Vec<u64> {
    let staying = nodes.iter().filter(|node| !node.record.leaving && node.answer.is_some());
    staying.map(|node| free_on(&node.record, node.reply())).collect()
}

/// File bytes that puts can store. Once the small nodes are full, a put goes on with less parity.
fn room_for_puts(free: Vec<u64>, scheme: Scheme) -> u64 {
    let whole = room_when_spread(free.clone(), scheme);
    let left = free.into_iter().map(|free| free.saturating_sub(whole / scheme.k() as u64));
    whole.saturating_add(room_for_shards(left.collect(), scheme.k(), scheme.degraded_minimum()))
}

/// File bytes that fit into the nodes' `free` space. No node takes more than one shard of each stripe.
fn room_when_spread(free: Vec<u64>, scheme: Scheme) -> u64 {
    room_for_shards(free, scheme.k(), scheme.n())
}

/// File bytes that fit into half of the nodes' `free` space. Each shard of a stripe needs its own node.
fn room_on_disks(mut free: Vec<u64>, scheme: Scheme) -> u64 {
    free.sort_unstable();
    let least = free.rchunks_exact(scheme.degraded_minimum()).map(|nodes| nodes[0] / 2);
    least.fold(0, u64::saturating_add).saturating_mul(scheme.k() as u64)
}

/// How much an upload may still store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Allowance {
    /// Not asked for yet.
    Unknown,
    /// Unlimited.
    Any,
    /// File bytes left under this quota.
    Left(u64, Quota),
}

impl Allowance {
    /// Asks the cluster, and subtracts the `open` bytes that are not sent yet.
    pub(crate) async fn ask(cluster: &Cluster, vault: VaultId, scheme: Scheme, open: usize) -> Self {
        match quota_of(cluster, vault).await {
            Some(quota) => Self::Left(quota.room(scheme).saturating_sub(open as u64), quota),
            None => Self::Any,
        }
    }

    /// Reserves file bytes. Returns `false` if the caller must ask the cluster again.
    pub(crate) fn take(&mut self, bytes: u64) -> bool {
        match self {
            Self::Unknown => false,
            Self::Any => true,
            Self::Left(left, _) => left.checked_sub(bytes).map(|less| *left = less).is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_shards_and_its_room_is_for_files() {
        let scheme = Scheme::new(4, 4).unwrap();
        assert_eq!(Quota { limit: 1000, used: 200 }.room(scheme), 400);
        assert_eq!(Quota { limit: 1000, used: 2000 }.room(scheme), 0);
        assert_eq!(Quota { limit: u64::MAX, used: 0 }.room(scheme), u64::MAX / 2);
    }

    #[test]
    fn a_nearly_used_share_stops_only_a_recode_that_takes_more_of_it() {
        let room = |k, m| {
            Quota { limit: 1500, used: 1200 }.room_to_recode(Scheme::new(k, m).unwrap(), Scheme::new(2, 3).unwrap(), 0)
        };
        assert_eq!([room(1, 2), room(2, 2)], [60, 0]);
    }

    #[test]
    fn night_after_night_a_recode_leaves_the_room_of_the_next_backups() {
        let [old, new] = [0, 1].map(|m| Scheme::new(1, m).unwrap());
        for (growth, left) in [(0, 100), (250, 250)] {
            let mut quota = Quota { limit: 2000, used: 900 };
            (0..30).for_each(|_| quota.used += 2 * quota.room_to_recode(old, new, growth));
            assert_eq!(quota.room(new), left);
        }
    }

    #[test]
    fn under_a_delay_a_prune_leaves_the_room_of_the_next_backups() {
        let moves = |used, growth| Quota { limit: 2000, used }.room_to_move_early(Scheme::new(1, 1).unwrap(), growth);
        assert_eq!([moves(1000, 0), moves(1000, 400), moves(1000, 900), moves(1800, 0)], [250, 100, 50, 10]);
        assert_eq!(moves(2000, 0), MOVED_ABOVE);
    }

    #[test]
    fn what_gives_back_most_moves_first_and_no_more_than_there_is_room_for() {
        let sparse = |number: u8, live, dead| Sparse { stripe: StripeId([number; 32]), live, dead };
        let all = vec![sparse(1, 60, 40), sparse(2, 10, 90), sparse(3, 50, 50), sparse(4, 0, 100)];
        let moved = |room| worth_moving(all.clone(), room).map(|stripe| stripe.stripe.0[0]).collect::<Vec<_>>();
        assert_eq!(moved(u64::MAX), [4, 2, 3, 1]);
        assert_eq!(moved(60), [4, 2, 3]);
        assert_eq!(moved(9), [4]);
    }

    #[test]
    fn room_leaves_out_parity_and_what_no_other_node_can_match() {
        let room = |free: &[u64]| room_when_spread(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[100, 9000, 100, 100]), room(&[9000, 90, 90, 90, 90])], [300, 200, 240]);
        assert_eq!([room(&[]), room(&[9000; 3])], [0, 0]);
        assert!(room(&[u64::MAX; 9]) > 1 << 62);
    }

    #[test]
    fn one_full_node_does_not_end_the_room_for_puts() {
        let room = |free: &[u64]| room_for_puts(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[10, 100, 100, 100]), room(&[0, 100, 100, 100])], [300, 200, 200]);
        assert_eq!(room(&[0, 0, 100, 100]), 0);
    }

    #[test]
    fn one_large_disk_among_full_ones_is_no_room() {
        let room = |free: &[u64]| room_on_disks(free.to_vec(), Scheme::new(2, 2).unwrap());
        assert_eq!([room(&[100; 6]), room(&[9000, 100, 10, 0]), room(&[9000, 9000])], [200, 10, 0]);
    }
}
