//! Adds up the nodes' usage reports into one account for each member.
//!
//! A *member* is a person, identified by the zone of their nodes. Their *share* is the space that they may use, which
//! they *earn* by offering space and serving it reliably. All vaults that use a member's share go into one account. Any
//! other vault, such as one with a fixed quota, gets an account of its own.
//!
//! A node's usage report says how many bytes of shards each vault stores on that node, and how many each member has
//! earned. Some nodes send no report and some may lie, so sums are not simply added. `UsableSpace`, which knows the
//! size of each node, extrapolates to the missing nodes and caps outliers.

use std::collections::BTreeMap;

use super::{MemberAccount, UsableSpace, member_hash};
use crate::cert::VaultCert;
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::wire::usage_report::Earned;
use crate::wire::{UsageReport, VAULTS_LIMIT, vault_prefix};

/// What the usage reports say about one account. The account's limits have not been computed yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccountUsage {
    pub(crate) account: MemberAccount,
    /// The zone of the member's nodes.
    pub(crate) zone: Option<String>,
    /// Whether a share of the cluster's space applies, rather than a fixed quota or no limit.
    pub(crate) has_share: bool,
    /// Whether at least one of the vaults is still in use, rather than ended for good.
    pub(crate) is_active: bool,
    /// The bytes that the member has earned. If the member's nodes serve worse, this falls only slowly.
    pub(crate) earned_bytes: Option<f64>,
    /// The bytes that the member earns by how the nodes serve now, without that slow fall.
    pub(crate) latest_earned_bytes: Option<f64>,
    /// The average growth, in bytes per day.
    pub(crate) daily_growth: f64,
    /// The bytes stored on each node that has sent a report.
    pub(crate) bytes_by_node: BTreeMap<NodeId, u64>,
}

impl AccountUsage {
    /// Returns the stored bytes, without capping any node's report.
    ///
    /// For example, one node reports 500 GB and two others 10 GB each. `account.stored_bytes` caps the first at 20 GB,
    /// twice the largest report outside the top third, so that a lying node cannot use up a share. But a check that the
    /// data fits must assume that all 520 GB are real.
    pub(crate) fn stored_bytes_trusting_reports(&self) -> f64 {
        self.bytes_by_node.values().map(|bytes| *bytes as f64).sum::<f64>().max(self.account.stored_bytes as f64)
    }

    fn add_vault(&mut self, vault: VaultId, usage: VaultUsage) {
        for (node, on_node) in usage.by_node {
            let sum = self.bytes_by_node.entry(node).or_default();
            *sum = sum.saturating_add(on_node.bytes);
        }
        self.account.vaults.push(vault);
        self.account.stored_bytes = self.account.stored_bytes.saturating_add(usage.bytes);
        self.daily_growth += usage.daily_growth;
    }
}

/// Identifies an account. All of a member's vaults that use their share have the same key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AccountKey<'a> {
    zone: Option<&'a str>,
    /// Set for a vault without a share, which gets an account of its own.
    separate_vault: Option<VaultId>,
}

/// The estimated size and daily growth of a vault on all nodes, and the reports that they are based on.
#[derive(Default)]
struct VaultUsage {
    bytes: u64,
    daily_growth: f64,
    by_node: BTreeMap<NodeId, UsageOnNode>,
}

/// The size and daily growth of a vault on one node.
struct UsageOnNode {
    bytes: u64,
    daily_growth: i64,
}

/// Groups the vaults into accounts, and adds up what the usage reports say about each.
pub(crate) fn usage_by_account(
    table: &MemberTable,
    space: &UsableSpace,
    reports: &[(NodeId, &UsageReport)],
) -> Vec<AccountUsage> {
    let mut vault_usages = usage_by_vault(space, reports);
    // `raised` is the part of the earned bytes that remains only because they fall slowly.
    let latest_earned = earned_by_member(table, reports, |entry| entry.bytes.saturating_sub(entry.raised));
    let slowly_falling_earned = earned_by_member(table, reports, |entry| entry.bytes);

    let mut accounts: BTreeMap<AccountKey<'_>, AccountUsage> = BTreeMap::new();
    for cert in table.vaults() {
        let vault = cert.vault();
        let zone = table.admin_records().owner(&vault).map(|owner| owner.zone.as_str());
        let has_share = table.admin_records().is_limited_by_share(&vault);
        let bytes_of_member = |by_member: &BTreeMap<u64, u64>| Some(*by_member.get(&member_hash(zone?))? as f64);
        let key = AccountKey { zone, separate_vault: (!has_share).then_some(vault) };
        let account_usage = accounts.entry(key).or_insert_with(|| AccountUsage {
            account: empty_account(table, cert),
            zone: zone.map(String::from),
            has_share,
            earned_bytes: bytes_of_member(&slowly_falling_earned),
            latest_earned_bytes: bytes_of_member(&latest_earned),
            ..AccountUsage::default()
        });
        account_usage.is_active |= !table.vault_states().has_ended(&vault);
        account_usage.add_vault(vault, vault_usages.remove(&vault_prefix(&vault)).unwrap_or_default());
    }
    accounts.into_values().collect()
}

/// Returns the total bytes on each node that has sent a report.
pub(crate) fn total_bytes_by_node(reports: &[(NodeId, &UsageReport)]) -> BTreeMap<NodeId, u64> {
    let total_bytes = |report: &UsageReport| {
        let vault_entries = &report.taken;
        vault_entries.iter().map(|entry| entry.bytes).fold(0, u64::saturating_add)
    };
    reports.iter().map(|(node, report)| (*node, total_bytes(report))).collect()
}

/// Returns an account that has only the owner's name and the quota of the vault with this certificate.
fn empty_account(table: &MemberTable, cert: &VaultCert) -> MemberAccount {
    let vault = cert.vault();
    let name = table.admin_records().owner_name(&vault).map_or_else(|| vault.short(), String::from);
    let allowed_bytes = Some(cert.quota()).filter(|quota| *quota > 0);
    MemberAccount { name, allowed_bytes, ..MemberAccount::default() }
}

/// Returns the usage of each vault, keyed by the prefix of its id.
fn usage_by_vault(space: &UsableSpace, reports: &[(NodeId, &UsageReport)]) -> BTreeMap<u64, VaultUsage> {
    let mut by_vault: BTreeMap<u64, BTreeMap<NodeId, UsageOnNode>> = BTreeMap::new();
    // A report's `taken` has an entry for each vault, with its bytes and their `daily` growth.
    for (node, report) in reports {
        for vault_entry in report.taken.iter().take(VAULTS_LIMIT) {
            let usage = UsageOnNode { bytes: vault_entry.bytes, daily_growth: vault_entry.daily };
            by_vault.entry(vault_entry.vault).or_default().insert(*node, usage);
        }
    }

    let add_up = |by_node: BTreeMap<NodeId, UsageOnNode>| {
        let estimate_total = |bytes_of: fn(&UsageOnNode) -> u64| {
            let reported_bytes = reports.iter().map(|(node, _)| (*node, by_node.get(node).map_or(0, bytes_of)));
            space.estimate_total(&Vec::from_iter(reported_bytes))
        };
        // The estimate takes no negative figures, so growth and shrinkage are estimated apart.
        let growth = estimate_total(|usage| usage.daily_growth.max(0).unsigned_abs());
        let shrinkage = estimate_total(|usage| usage.daily_growth.min(0).unsigned_abs());
        let bytes = estimate_total(|usage| usage.bytes);
        VaultUsage { bytes, daily_growth: growth as f64 - shrinkage as f64, by_node }
    };
    by_vault.into_iter().map(|(vault, by_node)| (vault, add_up(by_node))).collect()
}

/// Returns what each member has earned, keyed by `member_hash`: the median of what the other members' nodes report.
/// `bytes_of` picks the number from a report's entry.
fn earned_by_member(
    table: &MemberTable,
    reports: &[(NodeId, &UsageReport)],
    bytes_of: fn(&Earned) -> u64,
) -> BTreeMap<u64, u64> {
    let mut by_member: BTreeMap<u64, BTreeMap<NodeId, u64>> = BTreeMap::new();
    for (node, report) in reports {
        let reporting_member = table.record(node).map(|record| member_hash(record.cert.zone()));
        for entry in report.earned.iter().take(VAULTS_LIMIT).filter(|entry| Some(entry.member) != reporting_member) {
            by_member.entry(entry.member).or_default().insert(*node, bytes_of(entry));
        }
    }
    let median = |by_node: BTreeMap<NodeId, u64>| {
        let mut figures: Vec<u64> = by_node.into_values().collect();
        figures.sort_unstable();
        figures[figures.len() / 2]
    };
    by_member.into_iter().map(|(member, by_node)| (member, median(by_node))).collect()
}
