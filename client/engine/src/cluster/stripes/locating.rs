//! Finds out which nodes hold some stripes' shards. Nothing is proved: this believes what nodes say.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::SHARDS_LIMIT;

use crate::cluster::Cluster;
use crate::cluster::missing::ASKED_AT_ONCE;

/// Where the shards of some stripes are.
#[derive(Debug, Default)]
pub(crate) struct Locations {
    /// How many of the shards each node holds.
    pub(crate) shards: BTreeMap<NodeId, u64>,
    /// How many more nodes the weakest stripe can lose. `None` if it cannot be read now.
    pub(crate) may_fail: Option<usize>,
    /// The members that did not answer.
    pub(crate) silent: BTreeSet<NodeId>,
}

/// What the nodes hold of one stripe.
#[derive(Debug, Clone, Default)]
struct StripeHolders {
    /// Each holder's shards, by their indices.
    indices: Vec<BTreeSet<u32>>,
    /// The shards that a read needs; 0 if no node knows the stripe.
    needed: usize,
}

impl StripeHolders {
    /// Too careful only where two nodes hold the same shard, which passes.
    fn may_fail(&self) -> Option<usize> {
        let mut left = BTreeSet::from_iter(self.indices.iter().flatten()).len().checked_sub(self.needed)?;
        let mut held = Vec::from_iter(self.indices.iter().map(BTreeSet::len));
        held.sort_unstable();
        let is_spared = |shards: &usize| left.checked_sub(*shards).map(|rest| left = rest).is_some();
        (self.needed > 0).then_some(held.into_iter().rev().take_while(is_spared).count())
    }
}

impl Cluster {
    /// Asks all members that are not known to be away.
    pub(crate) async fn locate(&self, stripes: &[StripeId]) -> Locations {
        let members = self.members().view().holders();
        let silent = members.iter().copied().filter(|node| self.is_away(node)).collect();
        let mut found = Locations { silent, may_fail: Some(SHARDS_LIMIT), ..Locations::default() };
        for some in stripes.chunks(ASKED_AT_ONCE) {
            let mut holders = vec![StripeHolders::default(); some.len()];
            for (node, holdings) in self.holdings_of_members(some, &mut found.silent).await {
                let held = holders.iter_mut().zip(holdings).filter(|(_, it)| !it.live.is_empty());
                for (stripe, holding) in held {
                    let indices = BTreeSet::from_iter(holding.live.into_iter().take(SHARDS_LIMIT));
                    *found.shards.entry(node).or_default() += indices.len() as u64;
                    stripe.indices.push(indices);
                    stripe.needed = stripe.needed.max(holding.needed as usize);
                }
            }
            // `None` is less than any number.
            found.may_fail = holders.iter().map(StripeHolders::may_fail).fold(found.may_fail, Option::min);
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
            StripeHolders { needed, indices: held.iter().map(|it| it.iter().copied().collect()).collect() }.may_fail()
        };
        assert_eq!(may_fail(2, &[&[0], &[1], &[2], &[3]]), Some(2));
        assert_eq!(may_fail(2, &[&[0], &[1, 2], &[3]]), Some(1));
        assert_eq!(may_fail(2, &[&[0], &[1]]), Some(0));
        assert_eq!([may_fail(2, &[&[0], &[0]]), may_fail(0, &[])], [None, None]);
    }
}
