//! Decides which live set a merged state is based on, and which of the merged heads are late.
//!
//! Every head names the live set of the last prune that its writer knew. The head's state is *based on* that live set.
//! A node *enforces* the live set by which it collects garbage. Before a majority of the nodes can enforce a live set,
//! a quorum of head replicas must have agreed on it, and from then on that quorum refuses heads that do not know of the
//! prune.
//!
//! A refused head may still have reached a few replicas. It is *late*: it was never acknowledged, and its data may have
//! been deleted. All other heads are *timely*. For example:
//!
//! 1. Devices A and B prune at the same time, so each publishes its own live set with the number 5.
//! 2. A's head reaches a quorum first, and most nodes begin to enforce A's live set.
//! 3. B's head is now late, as is a head that is still based on live set 4. A head that merges both is timely.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use potluck_proto::head::{Causality, SignedHead, VersionVector};
use potluck_proto::id::Digest;
use potluck_proto::wire;

use crate::session::Session;

/// Identifies a live set. The default, with the number 0, means that the vault has never been pruned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::session) struct LiveSetId {
    /// Each prune increments the number. Concurrent prunes may use the same one.
    pub(in crate::session) number: u64,
    /// The id of the stripe that stores the live set, which is a hash.
    pub(in crate::session) hash: Digest,
}

impl LiveSetId {
    /// Returns the live set that a head's state is based on.
    pub(in crate::session) fn named_by(head: &SignedHead) -> Self {
        Self { number: head.live_set, hash: head.live_set_hash }
    }

    pub(in crate::session) fn number_and_hash(self) -> (u64, Digest) {
        (self.number, self.hash)
    }
}

/// A state's place in the vault's history: the live set that it is based on, and the commits that it includes.
pub(super) struct StatePosition<'a> {
    pub(super) live_set: LiveSetId,
    pub(super) vector: &'a VersionVector,
}

impl<'a> StatePosition<'a> {
    pub(super) fn from_head(head: &'a SignedHead) -> Self {
        Self { live_set: LiveSetId::named_by(head), vector: &head.vector }
    }

    /// Returns whether a prune that one of `states` is based on has made this state late.
    pub(super) fn is_late(&self, states: &[StatePosition<'_>], enforced: &EnforcedLiveSets) -> bool {
        states.iter().any(|rival| match rival.live_set.number.cmp(&self.live_set.number) {
            // The rival's prune is older than the one that this state knows.
            Ordering::Less => false,
            Ordering::Equal => {
                // Both may have pruned at once, like A and B in the example. A state that has merged the rival knows of
                // its prune.
                let is_concurrent_prune = rival.live_set.hash != self.live_set.hash;
                let includes_rival = matches!(rival.vector.compare(self.vector), Causality::Before | Causality::Equal);
                is_concurrent_prune && !includes_rival && enforced.has_majority(|live_set| *live_set == rival.live_set)
            }
            // This state has missed the rival's prune, which matters once a majority enforces a newer live set.
            Ordering::Greater => enforced.has_majority(|live_set| live_set.number > self.live_set.number),
        })
    }
}

/// The live sets that the nodes enforce.
#[derive(Default)]
pub(super) struct EnforcedLiveSets {
    /// One for each node that has answered.
    live_sets: Vec<LiveSetId>,
    /// The number of nodes in the ring.
    node_count: usize,
}

impl EnforcedLiveSets {
    /// Announces the newest live set of `states` to the nodes, and collects the live sets that they enforce. If all
    /// states are based on the same live set, none can be late, so no node is asked.
    pub(super) async fn announce_and_fetch(session: &Session, states: &[StatePosition<'_>]) -> Self {
        let distinct: BTreeSet<LiveSetId> = states.iter().map(|state| state.live_set).collect();
        let newest = match distinct.last() {
            Some(newest) if distinct.len() > 1 => newest,
            _ => return Self::default(),
        };
        let replies = session.liveness().announce_live_set(newest.number).await;
        let live_set_in = |reply: &wire::FollowLiveSetReply| LiveSetId {
            number: reply.live_set,
            hash: Digest::from_slice(&reply.list).unwrap_or_default(),
        };
        Self {
            live_sets: replies.iter().map(live_set_in).collect(),
            node_count: session.inner.cluster.members().ring().len(),
        }
    }

    /// Returns whether more than half of the ring's nodes enforce a matching live set.
    fn has_majority(&self, is_match: impl Fn(&LiveSetId) -> bool) -> bool {
        2 * self.live_sets.iter().filter(|live_set| is_match(live_set)).count() > self.node_count
    }

    /// Returns the live set for the merge of these states: the newest one of a timely state. Between two with the same
    /// number, the one that most nodes enforce wins. Until there is such a majority, the greater hash wins.
    pub(super) fn newest(&self, states: &[StatePosition<'_>]) -> Option<LiveSetId> {
        let timely = states.iter().filter(|state| !state.is_late(states, self)).map(|state| state.live_set);
        timely
            .max_by_key(|live_set| (live_set.number, self.has_majority(|enforced| enforced == live_set), live_set.hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two prunes of one number: the first was acknowledged, and most nodes enforce it.
    #[test]
    fn a_head_that_includes_the_first_of_two_prunes_is_not_late() {
        let vector = |entries: &[(u64, u64)]| {
            let mut vector = VersionVector::default();
            entries.iter().for_each(|&(number, counter)| vector.set(number, counter));
            vector
        };
        let [first, second, merged] = [&[(1, 1)][..], &[(2, 1)], &[(1, 1), (2, 2)]].map(vector);
        let ours = LiveSetId { number: 1, hash: Digest([1; 32]) };
        let theirs = LiveSetId { number: 1, hash: Digest([2; 32]) };
        let state = |live_set, vector| StatePosition { live_set, vector };
        let states = [state(ours, &first), state(theirs, &second)];
        let enforced = EnforcedLiveSets { live_sets: vec![ours; 3], node_count: 5 };
        assert_eq!(states.each_ref().map(|state| state.is_late(&states, &enforced)), [false, true]);
        assert_eq!(enforced.newest(&states), Some(ours));
        let early = EnforcedLiveSets { live_sets: vec![ours; 2], node_count: 5 };
        assert_eq!(states.each_ref().map(|state| state.is_late(&states, &early)), [false, false]);
        assert_eq!(early.newest(&states), Some(theirs));
        // A writer that merged them that early is based on the other list, and nodes switch to it later.
        let states = [state(ours, &first), state(theirs, &merged)];
        assert!(!states[1].is_late(&states, &enforced));
        let older = state(LiveSetId { number: 0, hash: Digest([0; 32]) }, &merged);
        assert!(older.is_late(&states, &enforced), "no replica takes what does not know of the sweep");
    }
}
