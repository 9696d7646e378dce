//! What is known of the weakest data, and how two such findings add up.

use std::collections::{BTreeMap, BTreeSet};

use super::quorums::MissingQuorum;
use crate::id::{NodeId, VaultId};

/// Some data.
#[derive(Debug, Clone, Default)]
pub(super) struct Amount {
    pub bytes: u64,
    pub vaults: BTreeSet<VaultId>,
}

impl Amount {
    fn add(&mut self, other: &Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.vaults.extend(&other.vaults);
    }
}

/// What is known of the weakest data of a vault, or of all vaults.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// A lower bound of the spare shards of all stripes that are not known to be unreadable.
    pub spare: Option<i64>,
    pub weakest: Amount,
    pub unreadable: Option<Amount>,
    /// At least `needed` of the `awaited` nodes must return before everything can be read.
    pub needed: u32,
    pub awaited: BTreeSet<NodeId>,
    /// Absent nodes that may have stripes to themselves, of which no count knows.
    pub hiding: BTreeSet<NodeId>,
    /// Some stripes will be counted in a moment.
    pub is_counting: bool,
    /// The amounts may be larger.
    pub is_understated: bool,
    /// The zones that have several holders of some stripe, and without which it is unreadable.
    pub vital: BTreeSet<String>,
    /// The vaults that can save no backup now.
    pub without_quorum: BTreeMap<VaultId, MissingQuorum>,
}

impl Findings {
    /// Adds data with so many `spare` shards.
    pub(super) fn lower(&mut self, spare: i64, amount: &Amount) {
        if self.spare.is_none_or(|fewest| spare < fewest) {
            (self.spare, self.weakest) = (Some(spare), Amount::default());
        }
        if self.spare == Some(spare) {
            self.weakest.add(amount);
        }
    }

    /// Adds data that cannot be read until `needed` of the `awaited` nodes are back.
    pub(super) fn lose(&mut self, amount: &Amount, needed: u32, awaited: impl IntoIterator<Item = NodeId>) {
        self.unreadable.get_or_insert_default().add(amount);
        self.needed = self.needed.max(needed);
        self.awaited.extend(awaited);
    }

    /// The findings on different data together.
    pub(super) fn worst(all: impl IntoIterator<Item = Self>) -> Self {
        let mut worst = Self::default();
        for found in all {
            found.spare.inspect(|spare| worst.lower(*spare, &found.weakest));
            found.unreadable.inspect(|amount| worst.lose(amount, found.needed, found.awaited));
            worst.hiding.extend(found.hiding);
            worst.vital.extend(found.vital);
            worst.without_quorum.extend(found.without_quorum);
            worst.is_counting |= found.is_counting;
            worst.is_understated |= found.is_understated;
        }
        worst
    }

    /// The same for several findings on the same data, whose bytes do not add up.
    pub(super) fn worst_of_same(all: Vec<Self>) -> Self {
        let most = |bytes: &dyn Fn(&Self) -> Option<u64>| all.iter().filter_map(bytes).max().unwrap_or(0);
        let fewest = all.iter().filter_map(|found| found.spare).min();
        let weakest = most(&|found| (found.spare == fewest).then_some(found.weakest.bytes));
        let unreadable = most(&|found| Some(found.unreadable.as_ref()?.bytes));
        let mut worst = Self::worst(all);
        worst.weakest.bytes = weakest;
        worst.unreadable.iter_mut().for_each(|amount| amount.bytes = unreadable);
        worst
    }
}
