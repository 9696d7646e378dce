//! Computes whether the stored stripes fit on a set of nodes, with at most one shard of each stripe on a node.
//!
//! The *column* of some stripes is the size of one shard of each, which is the most that one node can hold of them. A
//! node's *space* is the bytes of shards that it could hold in all: those that it has, and its free space.

use std::collections::BTreeMap;

use crate::capacity::planner::free_shard_space;
use crate::member::{MemberTable, SignedRecord};
use crate::stripe::Scheme;
use crate::verdict::{MemberState, MemberSummary, Replies, total};
use crate::wire::StatusReply;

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
    /// Sums the vaults in the head replicas' reports. Where replicas differ, the largest figure counts.
    pub(super) fn of(replies: &Replies<'_>) -> Self {
        let mut bytes_by_vault = BTreeMap::new();
        let mut pruned_by_vault = BTreeMap::new();
        for vault in replies.values().filter_map(|status| status.count.as_ref()).flat_map(|count| &count.vaults) {
            let pruned_bytes: &mut u64 = pruned_by_vault.entry(vault.vault).or_default();
            *pruned_bytes = vault.pruned_bytes.max(*pruned_bytes);
            for part in &vault.schemes {
                let bytes: &mut u64 = bytes_by_vault.entry((part.needed, part.width, vault.vault)).or_default();
                *bytes = part.bytes.max(*bytes);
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
        let factor = 1.0 + total(pruned_by_vault.into_values()) as f64 / needed_bytes.max(1.0);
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
        let bytes_beyond = Vec::from_iter((0..self.max_width().unwrap_or(0)).map(|large_count| {
            let beyond = |group: &StripeGroup| group.column_bytes * group.scheme.n().saturating_sub(large_count) as f64;
            self.groups.iter().map(beyond).sum::<f64>()
        }));
        let fits_on_smallest = |node_count: &usize| {
            let mut limits = bytes_beyond.iter().enumerate();
            limits.all(|(large_count, bytes)| *bytes <= space_of_smallest[node_count.saturating_sub(large_count)])
        };
        let needed_count = (0..=spaces.len()).find(fits_on_smallest)?;
        Some(spaces.len() - needed_count)
    }
}
