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
//! - A *draft* is a member's account before its limits are computed.
//! - A *silent* node is one that has sent no usage report.

mod disks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::Serialize;

pub(crate) use self::disks::MemberDisk;
pub use self::disks::UsableSpace;
use crate::id::{Digest, NodeId, VaultId};
use crate::member::MemberTable;
use crate::verdict::{VAULTS_LIMIT, vault_prefix};
use crate::wire::UsageReport;
use crate::wire::usage_report::Earned;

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

/// The small weight of a member's total size when uncharged bytes are divided. It decides if all data is spread evenly.
const EVEN_WEIGHT: f64 = 0.001;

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
    pub given_bytes: u64,
    /// The bytes that the member's vaults store.
    pub taken_bytes: u64,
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

/// An account whose limits have not been computed yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccountDraft {
    pub(crate) account: MemberAccount,
    /// The zone of the member's nodes.
    pub(crate) zone: Option<String>,
    /// Whether a share applies, rather than a quota or no limit.
    pub(crate) has_share: bool,
    /// Whether at least one of the vaults has not been ended.
    pub(crate) is_active: bool,
    /// What the member's nodes have earned, as the other members' nodes report it.
    pub(crate) earned: Option<f64>,
    /// What the member earns at present. `earned` may be higher, because it falls only slowly.
    pub(crate) earning: Option<f64>,
    /// The average growth, in bytes per day.
    pub(crate) daily_growth: f64,
    /// The bytes stored on each node that has sent a report.
    pub(crate) bytes_by_node: BTreeMap<NodeId, u64>,
}

impl AccountDraft {
    /// Returns the stored bytes, trusting every report. The account itself caps a node that reports far more than the
    /// others, and so misses data that has only one copy. That is right for a limit, but not for checking that data
    /// fits.
    pub(crate) fn reported(&self) -> f64 {
        self.bytes_by_node.values().map(|bytes| *bytes as f64).sum::<f64>().max(self.account.taken_bytes as f64)
    }
}

/// Returns the share of each draft; `None` where no share applies. Shares do not depend on what anybody stores.
pub(crate) fn shares(disks: &UsableSpace, drafts: &[AccountDraft]) -> Vec<Option<f64>> {
    let contributions = disks.contributions();
    // A member who owns all nodes competes with nobody.
    let has_rivals = |zone: &str| contributions.iter().any(|(other, it)| *other != zone && it.given > 0);
    let share = |draft: &AccountDraft| {
        let zone = draft.zone.as_deref()?;
        let own =
            if draft.is_active { contributions.get(zone).copied().unwrap_or_default() } else { Default::default() };
        let is_limited = draft.has_share && (has_rivals(zone) || disks.awaits_friends());
        is_limited.then(|| disks.share(own, draft.earned.unwrap_or(INITIAL_CREDIT * own.usable)))
    };
    drafts.iter().map(share).collect()
}

/// An account's demand on the usable space.
struct Demand {
    share: Option<f64>,
    /// The stored bytes that occupy usable space. The rest lies on parts of large disks that no other disk can match.
    charged: f64,
}

/// Returns the demand of each draft. `held` has the total bytes on each node that has reported.
fn demands(disks: &UsableSpace, drafts: &[AccountDraft], held: &BTreeMap<NodeId, u64>) -> Vec<Demand> {
    let taken: f64 = drafts.iter().map(|draft| draft.account.taken_bytes as f64).sum();
    // The bytes outside the usable space are not charged. They are credited to those whose data is spread least evenly.
    let uneven =
        |draft: &AccountDraft| disks.uneven(&draft.bytes_by_node) + EVEN_WEIGHT * draft.account.taken_bytes as f64;
    let uncharged_fraction = disks.bytes_outside(taken, held) / drafts.iter().map(uneven).sum::<f64>().max(1.0);
    let charged =
        |draft: &AccountDraft| (draft.account.taken_bytes as f64 - uncharged_fraction * uneven(draft)).max(0.0);
    drafts.iter().zip(shares(disks, drafts)).map(|(draft, share)| Demand { share, charged: charged(draft) }).collect()
}

/// Returns how much of its share each draft certainly uses. It is a lower bound, because a guess about silent nodes
/// must not stop a backup.
///
/// The calculation assumes that each silent node holds a minimum amount. Otherwise all data would look unevenly spread,
/// and lie outside the usable space. That minimum is subtracted again at the end, because repair may already have
/// rebuilt it on the other nodes.
fn surely_charged(disks: &UsableSpace, drafts: &[AccountDraft], held: &BTreeMap<NodeId, u64>) -> Vec<f64> {
    if disks.are_sampled() {
        return demands(disks, drafts, held).iter().map(|demand| demand.charged).collect();
    }
    let mut drafts = drafts.to_vec();
    let mut all_held = held.clone();
    let mut guesses = Vec::new();
    for AccountDraft { account, bytes_by_node, .. } in &mut drafts {
        let reported = bytes_by_node.values().copied().fold(0, u64::saturating_add);
        let mut least = reported;
        for (node, bytes) in disks.least_on_silent(bytes_by_node, held) {
            bytes_by_node.insert(node, bytes);
            let sum = all_held.entry(node).or_default();
            *sum = sum.saturating_add(bytes);
            least = least.saturating_add(bytes);
        }
        account.taken_bytes = account.taken_bytes.min(least);
        guesses.push(account.taken_bytes.saturating_sub(reported) as f64);
    }
    let demands = demands(disks, &drafts, &all_held);
    demands.iter().zip(guesses).map(|(demand, guess)| (demand.charged - guess).max(0.0)).collect()
}

/// Computes the limits of these drafts, in their order. `held` has the total bytes on each node that has reported.
fn compute_limits(disks: &UsableSpace, drafts: &[AccountDraft], held: &BTreeMap<NodeId, u64>) -> Vec<MemberAccount> {
    let demands = demands(disks, drafts, held);
    let sum = |figure: &dyn Fn(&Demand) -> f64| demands.iter().map(figure).sum::<f64>();
    let room = disks.total() as f64;
    // A lone founder may fill half of their node. The other half is for the first friend.
    let lendable = if disks.awaits_friends() { room } else { disks.shared_fraction * room };
    // `unlent` is the space that no share or loan claims, and `until_threshold` what can be stored before lending
    // stops.
    let unlent = lendable.min(MAX_ALLOCATED_FRACTION * room) - sum(&|it| it.charged.max(it.share.unwrap_or(0.0)));
    let until_threshold = LENDING_THRESHOLD * lendable - sum(&|it| it.charged);
    let contributions = disks.contributions();

    let account = |((draft, demand), surely_charged): ((&AccountDraft, &Demand), f64)| {
        let mut account = draft.account.clone();
        let taken = account.taken_bytes as f64;
        account.given_bytes = draft.zone.as_deref().and_then(|zone| contributions.get(zone)).map_or(0, |it| it.given);
        if let Some(share) = demand.share {
            let borrowing = (demand.charged + until_threshold).min(demand.charged.max(share) + unlent);
            account.share_bytes = Some(share as u64);
            // A loan must not cut into any share. So for borrowing, only half of what silent nodes are guessed to hold
            // is left out.
            let guessed =
                draft.bytes_by_node.values().fold(account.taken_bytes, |left, reported| left.saturating_sub(*reported));
            let forgiven = if disks.are_sampled() { 0.0 } else { guessed as f64 / 2.0 };
            let left = (share - surely_charged).max(borrowing - demand.charged + forgiven);
            account.allowed_bytes = Some((taken + left) as u64);
        }
        if let Some(allowed) = account.allowed_bytes {
            let days = (allowed as f64 - taken) / draft.daily_growth;
            let is_near = draft.daily_growth > 0.0 && (0.0..WARNING_DAYS).contains(&days);
            account.days_left = is_near.then(|| days.ceil() as u64);
        }
        account
    };
    drafts.iter().zip(&demands).zip(surely_charged(disks, drafts, held)).map(account).collect()
}

/// Returns the total bytes on each node that has sent a report.
pub(crate) fn held(reports: &[(NodeId, &UsageReport)]) -> BTreeMap<NodeId, u64> {
    let sum = |reports: &UsageReport| reports.taken.iter().map(|entry| entry.bytes).fold(0, u64::saturating_add);
    reports.iter().map(|(node, reports)| (*node, sum(reports))).collect()
}

impl Shares {
    /// Computes all accounts. Nodes without a usage report are assumed to hold as much as the others.
    pub fn of<'a>(
        table: &MemberTable,
        disks: &UsableSpace,
        reports: impl IntoIterator<Item = (NodeId, &'a UsageReport)>,
    ) -> Self {
        let reports: Vec<_> = reports.into_iter().take(MAX_USAGE_REPORTS).collect();
        if !table.admin_records().has_shares() || reports.is_empty() {
            return Self::default();
        }
        let mut accounts = compute_limits(disks, &drafts(table, disks, &reports), &held(&reports));
        accounts.sort_by(|left, right| left.name.cmp(&right.name));
        Self(accounts)
    }

    /// Drops the members who have departed and store next to nothing, for display. The `own` vault's account stays.
    #[must_use]
    pub fn without_departed(mut self, table: &MemberTable, own: Option<VaultId>) -> Self {
        let has_left = |vault: &VaultId| Some(*vault) != own && table.admin_records().has_departed(vault);
        self.0.retain(|account| account.taken_bytes > EMPTY_VAULT_BYTES || !account.vaults.iter().all(has_left));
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

/// Groups the vaults into accounts, and adds up what the usage reports say about each.
pub(crate) fn drafts(
    table: &MemberTable,
    disks: &UsableSpace,
    reports: &[(NodeId, &UsageReport)],
) -> Vec<AccountDraft> {
    let mut taken = taken(disks, reports);
    let earning = earned(table, reports, |entry| entry.bytes.saturating_sub(entry.raised));
    let earned = earned(table, reports, |entry| entry.bytes);
    // Vaults with a share are grouped by zone. Every other vault gets a draft of its own.
    let mut drafts: BTreeMap<(Option<&str>, Option<VaultId>), AccountDraft> = BTreeMap::new();
    for cert in table.vaults() {
        let vault = cert.vault();
        let zone = table.admin_records().owner(&cert.vault()).map(|owner| owner.zone.as_str());
        let draft =
            drafts.entry((zone, (!table.admin_records().has_share(&vault)).then_some(vault))).or_insert_with(|| {
                let name = table.admin_records().owner_name(&vault).map_or_else(|| vault.short(), String::from);
                let allowed_bytes = Some(cert.quota()).filter(|quota| *quota > 0);
                AccountDraft {
                    account: MemberAccount { name, allowed_bytes, ..MemberAccount::default() },
                    zone: zone.map(String::from),
                    has_share: table.admin_records().has_share(&vault),
                    earned: zone.and_then(|zone| earned.get(&member_hash(zone))).map(|bytes| *bytes as f64),
                    earning: zone.and_then(|zone| earning.get(&member_hash(zone))).map(|bytes| *bytes as f64),
                    ..AccountDraft::default()
                }
            });
        draft.is_active |= !table.vault_states().has_ended(&vault);
        let VaultUsage { bytes, daily, by_node } = taken.remove(&vault_prefix(&vault)).unwrap_or_default();
        for (node, usage) in by_node {
            let sum = draft.bytes_by_node.entry(node).or_default();
            *sum = sum.saturating_add(usage.bytes);
        }
        draft.account.vaults.push(vault);
        draft.account.taken_bytes = draft.account.taken_bytes.saturating_add(bytes);
        draft.daily_growth += daily;
    }
    drafts.into_values().collect()
}

/// The estimated size and daily growth of a vault on all nodes, and the reports that they are based on.
#[derive(Default)]
struct VaultUsage {
    bytes: u64,
    daily: f64,
    by_node: BTreeMap<NodeId, UsageOnNode>,
}

/// The size and daily growth of a vault on one node.
struct UsageOnNode {
    bytes: u64,
    daily: i64,
}

/// Returns the usage of each vault, keyed by the prefix of its id.
fn taken(disks: &UsableSpace, reports: &[(NodeId, &UsageReport)]) -> BTreeMap<u64, VaultUsage> {
    let mut by_vault: BTreeMap<u64, BTreeMap<NodeId, UsageOnNode>> = BTreeMap::new();
    for (node, report) in reports {
        for entry in report.taken.iter().take(VAULTS_LIMIT) {
            by_vault
                .entry(entry.vault)
                .or_default()
                .insert(*node, UsageOnNode { bytes: entry.bytes, daily: entry.daily });
        }
    }

    let add_up = |by_node: BTreeMap<NodeId, UsageOnNode>| {
        let sum = |figure: fn(&UsageOnNode) -> u64| {
            disks.estimate_total(&Vec::from_iter(
                reports.iter().map(|(node, _)| (*node, by_node.get(node).map_or(0, figure))),
            ))
        };
        let grown = sum(|usage| usage.daily.max(0).unsigned_abs());
        let shrunk = sum(|usage| usage.daily.min(0).unsigned_abs());
        VaultUsage { bytes: sum(|usage| usage.bytes), daily: grown as f64 - shrunk as f64, by_node }
    };
    by_vault.into_iter().map(|(vault, by_node)| (vault, add_up(by_node))).collect()
}

/// Returns what each member has earned, keyed by `member_hash`: the median of what the other members' nodes report.
/// `figure` picks the number from a report's entry.
fn earned(table: &MemberTable, reports: &[(NodeId, &UsageReport)], figure: fn(&Earned) -> u64) -> BTreeMap<u64, u64> {
    let mut reported: BTreeMap<u64, BTreeMap<NodeId, u64>> = BTreeMap::new();
    for (node, reports) in reports {
        let own = table.record(node).map(|record| member_hash(record.cert.zone()));
        for entry in reports.earned.iter().take(VAULTS_LIMIT).filter(|entry| Some(entry.member) != own) {
            reported.entry(entry.member).or_default().insert(*node, figure(entry));
        }
    }
    let median = |reported: BTreeMap<NodeId, u64>| {
        let mut figures: Vec<u64> = reported.into_values().collect();
        figures.sort_unstable();
        figures[figures.len() / 2]
    };
    reported.into_iter().map(|(member, reported)| (member, median(reported))).collect()
}
