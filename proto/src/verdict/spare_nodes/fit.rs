//! Computes whether the stored stripes fit on a set of nodes, with at most one shard of each stripe on a node.
//!
//! The *column* of some stripes is the size of one shard of each, which is the most that one node can hold of them. A
//! node's *space* is the bytes of shards that it could hold in all: those that it has, and its free space.

use std::collections::{BTreeMap, BTreeSet};

use crate::capacity::planner::free_shard_space;
use crate::member::{MemberTable, SignedRecord};
use crate::stripe::Scheme;
use crate::verdict::{MemberState, MemberSummary, Replies, total};
use crate::wire::{SCHEMES_LIMIT, StatusReply, VaultCount, vault_prefix};

/// So many other replicas overrule a figure that only one reports. With fewer, a single liar could hide stripes.
const MIN_OVERRULING_REPORTS: usize = 2;

/// A node that is up, and whose shards count.
pub(super) struct UpNode<'a> {
    pub(super) member: &'a MemberSummary,
    pub(super) record: &'a SignedRecord,
    pub(super) status: &'a StatusReply,
    /// The bytes of shards that it could hold in all.
    pub(super) space: u64,
}

impl<'a> UpNode<'a> {
    /// Returns the nodes that have answered, except those that leave or are excluded.
    pub(super) fn all(table: &'a MemberTable, replies: &Replies<'a>, members: &'a [MemberSummary]) -> Vec<Self> {
        let mut nodes = Vec::new();
        for member in members.iter().filter(|member| matches!(member.state, MemberState::Up | MemberState::Full)) {
            if let Some(record) = table.record(&member.id)
                && let Some(status) = replies.get(&member.id).copied()
            {
                let space = member.used_bytes.saturating_add(free_shard_space(record, Some(status)));
                nodes.push(Self { member, record, status, space });
            }
        }
        nodes
    }
}

/// The stripes of one scheme.
#[derive(Clone, Copy)]
pub(super) struct StripeGroup {
    pub(super) scheme: Scheme,
    pub(super) column_bytes: f64,
}

/// All stored stripes, grouped by scheme.
pub(super) struct StoredStripes {
    pub(super) groups: Vec<StripeGroup>,
}

impl StoredStripes {
    /// Sums the table's vaults in the head replicas' reports.
    pub(super) fn of(table: &MemberTable, replies: &Replies<'_>) -> Self {
        let mut bytes_by_vault = BTreeMap::new();
        let mut pruned_bytes = Vec::new();
        for (vault, reports) in reports_by_vault(table, replies) {
            pruned_bytes.extend(credible_figure(&reports, |part| Some(part.pruned_bytes)));
            let named = reports.iter().flat_map(|report| report.part.schemes.iter().take(SCHEMES_LIMIT));
            for (k, n) in BTreeSet::from_iter(named.map(|stripes| (stripes.needed, stripes.width))) {
                let bytes_in = |part: &VaultCount| {
                    let mut schemes = part.schemes.iter().take(SCHEMES_LIMIT);
                    schemes.find(|stripes| stripes.needed == k && stripes.width == n).map(|stripes| stripes.bytes)
                };
                if let Some(bytes) = credible_figure(&reports, bytes_in) {
                    bytes_by_vault.insert((k, n, vault), bytes);
                }
            }
        }
        let mut groups: Vec<StripeGroup> = Vec::new();
        for ((k, n, _), bytes) in bytes_by_vault {
            let Ok(scheme) = Scheme::new(k as usize, n.saturating_sub(k) as usize) else { continue };
            let column_bytes = (bytes as f64 / f64::from(k)).max(1.0);
            match groups.last_mut() {
                Some(group) if group.scheme == scheme => group.column_bytes += column_bytes,
                _ => groups.push(StripeGroup { scheme, column_bytes }),
            }
        }

        // Data in its deletion grace period takes space, and is repaired too. But its schemes do not count, or a recode
        // would seem to have had no effect until the period ends.
        let needed_bytes: f64 = groups.iter().map(|group| group.column_bytes * group.scheme.k() as f64).sum();
        let factor = 1.0 + total(pruned_bytes) as f64 / needed_bytes.max(1.0);
        for group in &mut groups {
            group.column_bytes *= factor;
        }
        Self { groups }
    }

    /// Returns the most shards of any stripe, or `None` if no stripe is reported.
    pub(super) fn max_width(&self) -> Option<usize> {
        self.groups.iter().map(|group| group.scheme.n()).max()
    }

    /// Returns the size of all shards.
    pub(super) fn shard_bytes(&self) -> f64 {
        self.groups.iter().map(|group| group.column_bytes * group.scheme.n() as f64).sum()
    }

    /// Returns the stripes as they would be if those that are wider than `scheme` were recoded to it.
    pub(super) fn recoded_to(&self, scheme: Scheme) -> Self {
        let recode = |group: &StripeGroup| {
            if group.scheme.n() <= scheme.n() {
                return *group;
            }
            StripeGroup { scheme, column_bytes: group.column_bytes * group.scheme.k() as f64 / scheme.k() as f64 }
        };
        Self { groups: self.groups.iter().map(recode).collect() }
    }

    /// Returns how many of the largest nodes with these `spaces` the stripes could do without, or `None` if they do not
    /// even fit on all.
    pub(super) fn dispensable_count(&self, spaces: impl IntoIterator<Item = u64>) -> Option<usize> {
        let mut spaces = Vec::from_iter(spaces);
        spaces.sort_unstable();
        // Element i is the space of the i smallest nodes.
        let mut space_of_smallest = vec![0.0];
        let mut sum = 0.0;
        for space in &spaces {
            sum += *space as f64;
            space_of_smallest.push(sum);
        }

        // However large i nodes are, they hold at most i shards of a stripe. Element i is what the others must hold.
        let max_width = self.max_width().unwrap_or(0);
        let mut columns_by_width = vec![0.0; max_width + 1];
        for group in &self.groups {
            columns_by_width[group.scheme.n()] += group.column_bytes;
        }
        let mut bytes_beyond = vec![0.0; max_width];
        let mut wider_columns = 0.0;
        let mut remaining_bytes = 0.0;
        for large_count in (0..max_width).rev() {
            wider_columns += columns_by_width[large_count + 1];
            remaining_bytes += wider_columns;
            bytes_beyond[large_count] = remaining_bytes;
        }
        let fits_on_smallest = |node_count: &usize| {
            let mut limits = bytes_beyond.iter().enumerate();
            limits.all(|(large_count, bytes)| *bytes <= space_of_smallest[node_count.saturating_sub(large_count)])
        };
        let needed_count = (0..=spaces.len()).find(fits_on_smallest)?;
        Some(spaces.len() - needed_count)
    }
}

/// One head replica's report on one vault.
struct SchemeReport<'a> {
    part: &'a VaultCount,
    /// Whether it would name every scheme that the vault has.
    is_complete: bool,
}

/// Returns the reports on each vault of the table, at most one from each node.
fn reports_by_vault<'a>(table: &MemberTable, replies: &Replies<'a>) -> BTreeMap<u64, Vec<SchemeReport<'a>>> {
    let mut by_vault = BTreeMap::from_iter(table.vaults().map(|cert| (vault_prefix(&cert.vault()), Vec::new())));
    for count in replies.values().filter_map(|status| status.count.as_ref()) {
        let mut seen_vaults = BTreeSet::new();
        for part in &count.vaults {
            if let Some(reports) = by_vault.get_mut(&part.vault)
                && seen_vaults.insert(part.vault)
            {
                // Version 0.6 reports stripes without their schemes.
                let omits_schemes = part.schemes.is_empty() && !part.sets.is_empty();
                reports.push(SchemeReport { part, is_complete: count.is_whole && !count.lags && !omits_schemes });
            }
        }
    }
    by_vault
}

/// Returns the largest `figure` in the reports on one vault, or the second largest if enough of the other reports are
/// complete. A single liar can then neither raise nor lower the result beyond the honest figures.
fn credible_figure(reports: &[SchemeReport<'_>], figure: impl Fn(&VaultCount) -> Option<u64>) -> Option<u64> {
    let mut figures = Vec::from_iter(reports.iter().map(|report| (figure(report.part), report.is_complete)));
    figures.sort_unstable();
    let (largest, _) = figures.pop()?;
    let complete_count = figures.iter().filter(|(_, is_complete)| *is_complete).count();
    if complete_count < MIN_OVERRULING_REPORTS {
        return largest;
    }
    let (second_largest, _) = figures.pop()?;
    second_largest
}
