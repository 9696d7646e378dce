//! Computes each member's limit: their *share*, which they may always store, plus the unused space that they can
//! borrow.
//!
//! For example, three members provide 100 GB of usable space each. A share is 80 % of that, 80 GB. Shares and loans may
//! take 90 % of all space, 270 GB, which leaves 30 GB to lend. So one member may store 80 + 30 = 110 GB, as long as all
//! three together use less than half of the space.
//!
//! Only *charged* bytes count against a share or a loan. Normally all stored bytes are charged. But with two copies on
//! disks of 10, 2 and 2 TB, stripes can fill only 4 TB of the first disk, and bytes in the rest of it are not charged.
//! A `Demand` has one member's share and charged bytes.

use std::collections::BTreeMap;

use super::charges::{Demand, charged_lower_bounds, compute_demands};
use super::{AccountUsage, MemberAccount, UsableSpace};
use crate::id::NodeId;

/// Shares and loans together take at most this fraction of the usable space, so that no loan cuts into a share. The
/// rest is for padding, and for the ring's uneven placement.
const MAX_ALLOCATED_FRACTION: f64 = 0.9;

/// Nothing is lent once this fraction of the usable space is in use.
const LENDING_THRESHOLD: f64 = 0.5;

/// A member is warned this many days before reaching their limit.
const WARNING_DAYS: f64 = 31.0;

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
        // The space that a very small cluster reserves for future copies is not lent. A lone node is the exception: it
        // lends until it is half full (`LENDING_THRESHOLD`), which leaves the other half for the next member.
        let lendable_bytes =
            if space.is_lone_node_with_reserve() { usable_bytes } else { space.fillable_fraction * usable_bytes };
        // A member claims their whole share even if it is unused, plus what they have borrowed.
        let claimed_bytes: f64 = demands.iter().map(|demand| demand.charged.max(demand.share.unwrap_or(0.0))).sum();
        let charged_bytes: f64 = demands.iter().map(|demand| demand.charged).sum();
        Self {
            unclaimed: lendable_bytes.min(MAX_ALLOCATED_FRACTION * usable_bytes) - claimed_bytes,
            below_threshold: LENDING_THRESHOLD * lendable_bytes - charged_bytes,
        }
    }

    /// Returns how many more bytes a member with this share can store by borrowing, beyond those `charged` already.
    /// The loan ends when the cluster reaches `LENDING_THRESHOLD`, or when no unclaimed space is left.
    fn headroom(&self, share: f64, charged: f64) -> f64 {
        let ceiling_by_threshold = charged + self.below_threshold;
        let ceiling_by_claims = charged.max(share) + self.unclaimed;
        ceiling_by_threshold.min(ceiling_by_claims) - charged
    }
}

/// Computes the limits of these accounts, in their order, and the days until each is reached. An account without a
/// share keeps its quota as its limit, or has none. `node_totals` has the total bytes on each node that has reported.
pub(super) fn compute_limits(
    space: &UsableSpace,
    usages: &[AccountUsage],
    node_totals: &BTreeMap<NodeId, u64>,
) -> Vec<MemberAccount> {
    let demands = compute_demands(space, usages, node_totals);
    let lower_bounds = charged_lower_bounds(space, usages, node_totals);
    let pool = LendingPool::new(space, &demands);
    let contributions = space.contributions();

    let mut accounts = Vec::with_capacity(usages.len());
    for ((usage, demand), certainly_charged) in usages.iter().zip(&demands).zip(lower_bounds) {
        let mut account = usage.account.clone();
        let contribution = usage.zone.as_deref().and_then(|zone| contributions.get(zone));
        account.offered_bytes = contribution.map_or(0, |contribution| contribution.offered_bytes);
        if let Some(share) = demand.share {
            // The usage on nodes without a report is only a guess. The share is checked against the lower bound, so
            // that a wrong guess stops no backup within it. A loan is checked against the guess.
            let left_in_share = share - certainly_charged;
            let left_by_borrowing = pool.headroom(share, demand.charged) + discount_for_missing_reports(space, usage);
            account.share_bytes = Some(share as u64);
            account.allowed_bytes = Some((account.stored_bytes as f64 + left_in_share.max(left_by_borrowing)) as u64);
        }
        if let Some(allowed_bytes) = account.allowed_bytes {
            let days = (allowed_bytes as f64 - account.stored_bytes as f64) / usage.daily_growth;
            let is_near_limit = usage.daily_growth > 0.0 && (0.0..WARNING_DAYS).contains(&days);
            account.days_left = is_near_limit.then(|| days.ceil() as u64);
        }
        accounts.push(account);
    }
    accounts
}

/// Returns the bytes that do not count against a member's loan because `stored_bytes` only guesses them to be on nodes
/// without a usage report. Counting all of the guess could stop a backup needlessly, and counting none could let a loan
/// cut into a share. So half of it is discounted.
fn discount_for_missing_reports(space: &UsableSpace, usage: &AccountUsage) -> f64 {
    if space.has_sampled_reports() {
        // In so large a cluster, a node without a report was just not asked, and the guess is good.
        return 0.0;
    }
    let reported_bytes = usage.bytes_by_node.values().copied().fold(0, u64::saturating_add);
    let guessed_bytes = usage.account.stored_bytes.saturating_sub(reported_bytes);
    guessed_bytes as f64 / 2.0
}
