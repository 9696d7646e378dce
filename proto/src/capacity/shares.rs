//! Computes each member's *share*: how much they may store, in proportion to the space that their nodes provide.
//!
//! The inputs are the member table and the nodes' *usage reports*, which say how much each vault stores on that node
//! and how much each member has *earned* by serving reliably. Devices and nodes all run this pure function, so no
//! authority is needed. All figures are bytes of shards. The rules and their reasons are in
//! client/manual/every-day/shares.md.
//!
//! - A *member* is a person, identified by the zone of their nodes. Beyond the share, a member may *borrow* space that
//!   nobody needs.
//! - The *usable* space is the part of the disks that whole stripes can fill; a large disk may have more. Only bytes
//!   within it are *charged* against a share.
//! - A *draft* is a member's account with its usage, before its limits are computed.
//! - A *silent* node is one that has sent no usage report. What it holds is guessed from the other reports.
//!
//! For example, three members provide 100 GB of usable space each, so each has a share of 80 GB. Shares and loans may
//! take 270 GB, which leaves 30 GB to lend. So one member may store 110 GB, as long as all three together stay below
//! the lending threshold of 150 GB.

mod accounts;
mod disks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::Serialize;

pub(crate) use self::accounts::{AccountDraft, build_drafts, total_bytes_by_node};
pub(crate) use self::disks::MemberDisk;
pub use self::disks::UsableSpace;
use crate::id::{Digest, NodeId, VaultId};
use crate::member::MemberTable;
use crate::wire::UsageReport;

/// The fraction of its usable space that a new node earns before others have observed it: a whole share.
pub const INITIAL_CREDIT: f64 = SHARE_FRACTION;

/// The most usage reports that are read. In a larger cluster they are a sample.
pub const MAX_USAGE_REPORTS: usize = 64;

/// A whole share is this fraction of a member's usable space.
pub(crate) const SHARE_FRACTION: f64 = 0.8;

/// Shares and loans together take at most this fraction of the usable space, so that no loan cuts into a share. The
/// rest is for padding, and for the ring's uneven placement.
const MAX_ALLOCATED_FRACTION: f64 = 0.9;

/// Nothing is lent once this fraction of the usable space is in use.
const LENDING_THRESHOLD: f64 = 0.5;

/// A member is warned this many days before reaching their limit.
const WARNING_DAYS: f64 = 31.0;

/// The small weight of a member's total size when uncharged bytes are divided. It is the tie-breaker when no member's
/// data is spread unevenly.
const TOTAL_SIZE_WEIGHT: f64 = 0.001;

/// A vault that stores fewer bytes than this counts as emptied.
const EMPTY_VAULT_BYTES: u64 = 256 << 10;

/// What one member provides and stores. A vault with a quota, or without a member, has an account of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct MemberAccount {
    /// The member's name, or the vault's short id.
    pub name: String,
    /// The member's vaults.
    #[serde(skip)]
    pub vaults: Vec<VaultId>,
    /// The bytes that the member's nodes offer.
    #[serde(rename = "given_bytes")]
    pub offered_bytes: u64,
    /// The bytes that the member's vaults store.
    #[serde(rename = "taken_bytes")]
    pub stored_bytes: u64,
    /// The bytes that the member may store whatever the others do; `None` if no share applies.
    pub share_bytes: Option<u64>,
    /// The current limit: the share plus what can be borrowed, or the quota. `None` if there is no limit.
    pub allowed_bytes: Option<u64>,
    /// The days until the current growth reaches that limit, if that is within a month.
    pub days_left: Option<u64>,
}

/// The accounts of all members, ordered by name. There are none while shares are off.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Shares(Vec<MemberAccount>);

/// Returns the hash that identifies a member in usage reports.
#[must_use]
pub fn member_hash(zone: &str) -> u64 {
    Digest::of(zone.as_bytes()).0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Returns the share of each draft; `None` where no share applies. Shares do not depend on what anybody stores.
pub(crate) fn compute_shares(space: &UsableSpace, drafts: &[AccountDraft]) -> Vec<Option<f64>> {
    let contributions = space.contributions();
    // A member who owns all nodes competes with nobody, and needs no limit unless space is kept for future members.
    let has_rivals = |zone: &str| {
        contributions.iter().any(|(other_zone, contribution)| *other_zone != zone && contribution.offered_bytes > 0)
    };
    let share_of = |draft: &AccountDraft| {
        let zone = draft.zone.as_deref()?;
        let contribution =
            if draft.is_active { contributions.get(zone).copied().unwrap_or_default() } else { Default::default() };
        let earned_bytes = draft.earned_bytes.unwrap_or(INITIAL_CREDIT * contribution.usable);
        let is_limited = draft.has_share && (has_rivals(zone) || space.is_lone_node_with_reserve());
        is_limited.then(|| space.share(contribution, earned_bytes))
    };
    drafts.iter().map(share_of).collect()
}

/// An account's demand on the usable space.
struct Demand {
    share: Option<f64>,
    /// The stored bytes that occupy usable space. The rest lies on parts of large disks that no other disk can match.
    charged: f64,
}

/// Returns the demand of each draft. `node_totals` has the total bytes on each node that has reported.
///
/// Bytes outside the usable space are not charged, such as most of 5 TB on a large disk beside two disks of 1 TB. The
/// reports do not say whose those bytes are, so they are divided by how unevenly each member's data is spread.
fn compute_demands(space: &UsableSpace, drafts: &[AccountDraft], node_totals: &BTreeMap<NodeId, u64>) -> Vec<Demand> {
    let stored_bytes: f64 = drafts.iter().map(|draft| draft.account.stored_bytes as f64).sum();
    let weight_of = |draft: &AccountDraft| {
        space.bytes_beyond_full_stripes(&draft.bytes_by_node) + TOTAL_SIZE_WEIGHT * draft.account.stored_bytes as f64
    };
    let total_weight = drafts.iter().map(weight_of).sum::<f64>().max(1.0);
    let uncharged_per_weight = space.bytes_outside(stored_bytes, node_totals) / total_weight;
    let demand_of = |(draft, share): (&AccountDraft, Option<f64>)| {
        let uncharged_bytes = uncharged_per_weight * weight_of(draft);
        Demand { share, charged: (draft.account.stored_bytes as f64 - uncharged_bytes).max(0.0) }
    };
    drafts.iter().zip(compute_shares(space, drafts)).map(demand_of).collect()
}

/// Returns how much of its share each draft certainly uses, because a guess about silent nodes must not stop a backup.
///
/// Silent nodes cannot simply count as empty, since all data would then look unevenly spread, and nothing would be
/// charged. So each is first assumed to be as full as the emptiest node that has reported. The assumed bytes are
/// subtracted again at the end, because repair may already have rebuilt them on the other nodes.
fn charged_lower_bounds(space: &UsableSpace, drafts: &[AccountDraft], node_totals: &BTreeMap<NodeId, u64>) -> Vec<f64> {
    if space.has_sampled_reports() {
        return compute_demands(space, drafts, node_totals).iter().map(|demand| demand.charged).collect();
    }
    let mut drafts = drafts.to_vec();
    let mut assumed_totals = node_totals.clone();
    let mut assumed_by_draft = Vec::new();
    for AccountDraft { account, bytes_by_node, .. } in &mut drafts {
        let reported_bytes = bytes_by_node.values().copied().fold(0, u64::saturating_add);
        let mut with_silent_nodes = reported_bytes;
        for (node, bytes) in space.min_bytes_on_silent_nodes(bytes_by_node, node_totals) {
            bytes_by_node.insert(node, bytes);
            let node_total = assumed_totals.entry(node).or_default();
            *node_total = node_total.saturating_add(bytes);
            with_silent_nodes = with_silent_nodes.saturating_add(bytes);
        }
        account.stored_bytes = account.stored_bytes.min(with_silent_nodes);
        assumed_by_draft.push(account.stored_bytes.saturating_sub(reported_bytes) as f64);
    }
    let demands = compute_demands(space, &drafts, &assumed_totals);
    demands
        .iter()
        .zip(assumed_by_draft)
        .map(|(demand, assumed_bytes)| (demand.charged - assumed_bytes).max(0.0))
        .collect()
}

/// The space that can still be lent. Either figure is negative once its limit is exceeded.
struct LendingPool {
    /// The bytes that no share or loan claims.
    unclaimed: f64,
    /// The bytes that can be stored before `LENDING_THRESHOLD` is reached.
    below_threshold: f64,
}

impl LendingPool {
    fn new(space: &UsableSpace, demands: &[Demand]) -> Self {
        let usable_bytes = space.total() as f64;
        // A very small cluster lends nothing of the space that it reserves for further copies. A lone node is the
        // exception: it may be filled to the threshold, and its other half is for the next member.
        let lendable_bytes =
            if space.is_lone_node_with_reserve() { usable_bytes } else { space.fillable_fraction * usable_bytes };
        let claimed_bytes: f64 = demands.iter().map(|demand| demand.charged.max(demand.share.unwrap_or(0.0))).sum();
        let charged_bytes: f64 = demands.iter().map(|demand| demand.charged).sum();
        Self {
            unclaimed: lendable_bytes.min(MAX_ALLOCATED_FRACTION * usable_bytes) - claimed_bytes,
            below_threshold: LENDING_THRESHOLD * lendable_bytes - charged_bytes,
        }
    }

    /// Returns how many more bytes a member with this share can store by borrowing, beyond those `charged` already.
    fn headroom(&self, share: f64, charged: f64) -> f64 {
        let ceiling_by_threshold = charged + self.below_threshold;
        let ceiling_by_claims = charged.max(share) + self.unclaimed;
        ceiling_by_threshold.min(ceiling_by_claims) - charged
    }
}

/// Computes the limits of these drafts, in their order. `node_totals` has the total bytes on each node that has
/// reported.
fn compute_limits(
    space: &UsableSpace,
    drafts: &[AccountDraft],
    node_totals: &BTreeMap<NodeId, u64>,
) -> Vec<MemberAccount> {
    let demands = compute_demands(space, drafts, node_totals);
    let lower_bounds = charged_lower_bounds(space, drafts, node_totals);
    let pool = LendingPool::new(space, &demands);
    let contributions = space.contributions();

    let mut accounts = Vec::with_capacity(drafts.len());
    for ((draft, demand), certainly_charged) in drafts.iter().zip(&demands).zip(lower_bounds) {
        let mut account = draft.account.clone();
        let contribution = draft.zone.as_deref().and_then(|zone| contributions.get(zone));
        account.offered_bytes = contribution.map_or(0, |contribution| contribution.offered_bytes);
        if let Some(share) = demand.share {
            let left_in_share = share - certainly_charged;
            let left_by_borrowing = pool.headroom(share, demand.charged) + discount_for_silent_nodes(space, draft);
            account.share_bytes = Some(share as u64);
            account.allowed_bytes = Some((account.stored_bytes as f64 + left_in_share.max(left_by_borrowing)) as u64);
        }
        if let Some(allowed_bytes) = account.allowed_bytes {
            let days = (allowed_bytes as f64 - account.stored_bytes as f64) / draft.daily_growth;
            let is_near_limit = draft.daily_growth > 0.0 && (0.0..WARNING_DAYS).contains(&days);
            account.days_left = is_near_limit.then(|| days.ceil() as u64);
        }
        accounts.push(account);
    }
    accounts
}

/// Returns the bytes that do not count against a member's loan because they are only guessed to be on silent nodes. It
/// is only half of the guess, since a loan must not cut into any share.
fn discount_for_silent_nodes(space: &UsableSpace, draft: &AccountDraft) -> f64 {
    if space.has_sampled_reports() {
        return 0.0;
    }
    let reported_bytes = draft.bytes_by_node.values().copied().fold(0, u64::saturating_add);
    let guessed_bytes = draft.account.stored_bytes.saturating_sub(reported_bytes);
    guessed_bytes as f64 / 2.0
}

impl Shares {
    /// Computes all accounts. Nodes without a usage report are assumed to hold as much as the others.
    pub fn of<'a>(
        table: &MemberTable,
        space: &UsableSpace,
        reports: impl IntoIterator<Item = (NodeId, &'a UsageReport)>,
    ) -> Self {
        let reports: Vec<_> = reports.into_iter().take(MAX_USAGE_REPORTS).collect();
        if !table.admin_records().are_shares_enforced() || reports.is_empty() {
            return Self::default();
        }
        let mut accounts = compute_limits(space, &build_drafts(table, space, &reports), &total_bytes_by_node(&reports));
        accounts.sort_by(|left, right| left.name.cmp(&right.name));
        Self(accounts)
    }

    /// Drops the members who have departed and store next to nothing, for display. The account of `own_vault`
    /// stays.
    #[must_use]
    pub fn without_departed(mut self, table: &MemberTable, own_vault: Option<VaultId>) -> Self {
        let has_left = |vault: &VaultId| Some(*vault) != own_vault && table.admin_records().has_departed(vault);
        self.0.retain(|account| account.stored_bytes > EMPTY_VAULT_BYTES || !account.vaults.iter().all(has_left));
        self
    }

    /// Returns all accounts.
    #[must_use]
    pub fn accounts(&self) -> &[MemberAccount] {
        &self.0
    }

    /// Returns the account that a vault belongs to.
    #[must_use]
    pub fn of_vault(&self, vault: &VaultId) -> Option<&MemberAccount> {
        self.0.iter().find(|account| account.vaults.contains(vault))
    }
}
