//! The findings from which the verdict on the data's safety is chosen, and how several of them combine. Each head
//! replica reports a *count* of which nodes hold a vault's stripes, and each count yields findings on that vault.
//!
//! A stripe's *spare* shards are its reachable shards beyond the k that a read needs: the failures that it tolerates.

use std::collections::{BTreeMap, BTreeSet};

use super::quorums::MissingQuorum;
use crate::id::{NodeId, VaultId};

/// An amount of data, and the vaults that it belongs to.
#[derive(Debug, Clone, Default)]
pub(super) struct DataAmount {
    pub(crate) bytes: u64,
    pub(crate) vaults: BTreeSet<VaultId>,
}

impl DataAmount {
    fn add(&mut self, other: &Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.vaults.extend(&other.vaults);
    }
}

/// What is known of the weakest data of a vault, or of all vaults.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// A lower bound of the spare shards of all stripes that are not known to be unreadable. It is negative if some
    /// stripe may have fewer than k reachable shards, but that is not proven.
    pub(crate) spare: Option<i64>,
    /// The data that has only that many spare shards.
    pub(crate) weakest: DataAmount,
    /// The data that cannot be read now.
    pub(crate) unreadable: Option<DataAmount>,
    /// At least `nodes_needed` of the `awaited` nodes must return before everything can be read.
    pub(crate) nodes_needed: u32,
    pub(crate) awaited: BTreeSet<NodeId>,
    /// Absent nodes that may be the only holders of stripes that no count lists.
    pub(crate) possible_sole_holders: BTreeSet<NodeId>,
    /// Whether some stripes have not been counted yet, but will be in a moment.
    pub(crate) is_count_pending: bool,
    /// Whether the real amounts may be larger.
    pub(crate) may_understate_amounts: bool,
    /// The zones that have several holders of some stripe, and without which it is unreadable.
    pub(crate) critical_zones: BTreeSet<String>,
    /// The vaults that cannot save a backup now.
    pub(crate) without_quorum: BTreeMap<VaultId, MissingQuorum>,
}

impl Findings {
    /// Adds readable data with this many `spare` shards. Only the weakest data is kept.
    pub(super) fn add_readable(&mut self, spare: i64, amount: &DataAmount) {
        if self.spare.is_none_or(|fewest| spare < fewest) {
            self.spare = Some(spare);
            self.weakest = DataAmount::default();
        }
        if self.spare == Some(spare) {
            self.weakest.add(amount);
        }
    }

    /// Adds data that cannot be read until `needed` of the `awaited` nodes are back.
    pub(super) fn add_unreadable(
        &mut self,
        amount: &DataAmount,
        needed: u32,
        awaited: impl IntoIterator<Item = NodeId>,
    ) {
        self.unreadable.get_or_insert_default().add(amount);
        self.nodes_needed = self.nodes_needed.max(needed);
        self.awaited.extend(awaited);
    }

    /// Combines findings on different data, whose amounts add up.
    pub(super) fn worst(all: impl IntoIterator<Item = Self>) -> Self {
        let mut worst = Self::default();
        for findings in all {
            if let Some(spare) = findings.spare {
                worst.add_readable(spare, &findings.weakest);
            }
            if let Some(amount) = &findings.unreadable {
                worst.add_unreadable(amount, findings.nodes_needed, findings.awaited);
            }
            worst.possible_sole_holders.extend(findings.possible_sole_holders);
            worst.critical_zones.extend(findings.critical_zones);
            worst.without_quorum.extend(findings.without_quorum);
            worst.is_count_pending |= findings.is_count_pending;
            worst.may_understate_amounts |= findings.may_understate_amounts;
        }
        worst
    }

    /// Combines findings on the same data. Each amount is the largest one found, not the sum.
    pub(super) fn worst_of_same_data(all: Vec<Self>) -> Self {
        let fewest_spare = all.iter().filter_map(|findings| findings.spare).min();
        let with_fewest_spare = all.iter().filter(|findings| findings.spare == fewest_spare);
        let weakest_bytes = with_fewest_spare.map(|findings| findings.weakest.bytes).max().unwrap_or(0);
        let unreadable_amounts = all.iter().filter_map(|findings| findings.unreadable.as_ref());
        let unreadable_bytes = unreadable_amounts.map(|amount| amount.bytes).max().unwrap_or(0);

        // `worst` adds the amounts up, so replace its sums.
        let mut worst = Self::worst(all);
        worst.weakest.bytes = weakest_bytes;
        if let Some(amount) = &mut worst.unreadable {
            amount.bytes = unreadable_bytes;
        }
        worst
    }
}
