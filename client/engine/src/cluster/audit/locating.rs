//! Finds out which nodes hold the shards of some stripes, for `potluck stat`. The nodes' replies are taken on trust.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::SHARDS_LIMIT;

use crate::cluster::StripeAuditor;
use crate::cluster::missing::MAX_STRIPES_PER_REQUEST;

/// Where the shards of some stripes are.
#[derive(Debug, Default)]
pub(crate) struct ShardLocations {
    /// How many of the shards each node holds.
    pub(crate) shards: BTreeMap<NodeId, u64>,
    /// How many more node failures the weakest stripe tolerates. `None` if it cannot be read now.
    pub(crate) failures_tolerated: Option<usize>,
    /// The members that did not answer.
    pub(crate) silent: BTreeSet<NodeId>,
}

/// What the nodes hold of one stripe.
#[derive(Debug, Clone, Default)]
struct StripeHolders {
    /// Each holder's shards, by their indices.
    indices: Vec<BTreeSet<u32>>,
    /// The number of shards that a read needs (k); 0 if no node knows the stripe.
    needed: usize,
}

impl StripeHolders {
    /// Returns how many holders may fail, assuming that those with the most shards fail first. The result is too low
    /// only while two nodes hold the same shard, which is temporary.
    fn failures_tolerated(&self) -> Option<usize> {
        if self.needed == 0 {
            return None;
        }
        let distinct_shards = BTreeSet::from_iter(self.indices.iter().flatten()).len();
        let mut spare = distinct_shards.checked_sub(self.needed)?;
        let mut shard_counts = Vec::from_iter(self.indices.iter().map(BTreeSet::len));
        shard_counts.sort_unstable();

        let mut failures = 0;
        for shards in shard_counts.into_iter().rev() {
            let Some(rest) = spare.checked_sub(shards) else { break };
            spare = rest;
            failures += 1;
        }
        Some(failures)
    }
}

impl StripeAuditor<'_> {
    /// Asks the members for their shards of these stripes. Members that seem unreachable are not asked, and count as
    /// `silent`.
    pub(crate) async fn locate(self, stripes: &[StripeId]) -> ShardLocations {
        let members = self.cluster.members().view().all_members();
        let silent = members.iter().copied().filter(|node| self.cluster.is_down_or_unreachable(node)).collect();
        let mut found = ShardLocations { silent, failures_tolerated: Some(SHARDS_LIMIT), ..ShardLocations::default() };
        for batch in stripes.chunks(MAX_STRIPES_PER_REQUEST) {
            let mut holders = vec![StripeHolders::default(); batch.len()];
            for (node, holdings) in self.holdings_of_members(batch, &mut found.silent).await {
                let held = holders.iter_mut().zip(holdings).filter(|(_, it)| !it.live.is_empty());
                for (stripe, holding) in held {
                    let indices = BTreeSet::from_iter(holding.live.into_iter().take(SHARDS_LIMIT));
                    *found.shards.entry(node).or_default() += indices.len() as u64;
                    stripe.indices.push(indices);
                    stripe.needed = stripe.needed.max(holding.needed as usize);
                }
            }
            // Keep the minimum over all stripes. An unreadable stripe wins, because `None` is less than any number.
            found.failures_tolerated =
                holders.iter().map(StripeHolders::failures_tolerated).fold(found.failures_tolerated, Option::min);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_two_shards_counts_as_the_first_to_fail() {
        let may_fail = |needed, held: &[&[u32]]| {
            StripeHolders { needed, indices: held.iter().map(|it| it.iter().copied().collect()).collect() }
                .failures_tolerated()
        };
        assert_eq!(may_fail(2, &[&[0], &[1], &[2], &[3]]), Some(2));
        assert_eq!(may_fail(2, &[&[0], &[1, 2], &[3]]), Some(1));
        assert_eq!(may_fail(2, &[&[0], &[1]]), Some(0));
        assert_eq!([may_fail(2, &[&[0], &[0]]), may_fail(0, &[])], [None, None]);
    }
}
