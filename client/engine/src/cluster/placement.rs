//! Decides which node gets which shard during a *put*, the upload of a stripe, as nodes accept, refuse, lag or fail.
//! Sends nothing.
//!
//! Shard i goes to the i-th node of the stripe's preference list, its home. A home that is down, fails, refuses or is
//! slow is replaced by a *spare*: the next node after the n-th (n = k + m). Each node gets one shard, so n stored
//! shards are on n distinct nodes. With no spare left, the put waits for slow nodes, but not for those that have long
//! been *silent*: they acknowledge no packets at all.
//!
//! The caller sends each shard that `Placement::next` returns, reports the replies to `on_stored` and `on_failed`, and
//! stops once there is an `outcome`.
//!
//! A node is *ready* if it is believed to be up and to accept shards. A preference list is passed as pairs of a node
//! and whether it is ready.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

use super::calls::{GIVE_UP_AFTER, SUSPECT_AFTER};

/// Most attempts per node.
const MAX_ATTEMPTS: u32 = 3;

/// A node is slow only if it takes this many times as long as the slowest success, since a slow uplink delays all.
const SLOW_FACTOR: u32 = 2;

/// How a node failed to take its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PutFailure {
    /// The node is up and may accept the shard later.
    Busy,
    /// The node is unreachable or timed out. It is retried only if the put would otherwise fail.
    Unreachable,
    /// The node refuses for good, for example because it is full or the vault is over quota.
    Refused,
}

/// The result of a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PutOutcome {
    /// Every shard is on a node of its own.
    Whole,
    /// Enough shards are stored, and no node is left for the rest.
    Degraded,
    /// Too few shards are stored.
    TooFew,
}

/// What a put has done with one node. `index` is that of the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CandidateState {
    Untried,
    Sending {
        index: usize,
        since: Instant,
        /// A spare may get the shard too.
        is_slow: bool,
        /// The put waits for this node only if it would otherwise fail.
        is_long_silent: bool,
    },
    Stored {
        index: usize,
    },
    /// The node has failed, and may be asked again from `until` on.
    Waiting {
        index: usize,
        until: Instant,
        failure: PutFailure,
    },
    /// The node has refused for good, or has used up its attempts.
    Excluded,
}

/// How far one shard has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShardProgress {
    /// The shard is neither stored nor in flight.
    Unassigned,
    /// The shard is in flight, but only to slow nodes.
    Slow,
    /// The shard is stored, or in flight to a node that is not slow.
    OnTrack,
}

#[derive(Debug, Clone)]
struct Candidate {
    node: NodeId,
    /// The node is believed to be up and to accept shards.
    ready: bool,
    state: CandidateState,
    tries: u32,
}

/// A put in progress.
#[derive(Debug, Clone)]
pub(super) struct Placement {
    scheme: Scheme,
    candidates: Vec<Candidate>,
    /// The duration of the slowest success.
    slowest_success: Duration,
}

/// Swaps ready `vetted` nodes (long-standing members) in for other homes, until k + 1 shards go to vetted nodes.
///
/// One member could invite many new nodes, and then withdraw them together with their own. The stripe must still be
/// readable then. With 2+2 and two vetted homes, for example, one of the other two homes is replaced. A displaced home
/// becomes a spare, and gets its shard later from repair.
pub(super) fn prefer_vetted(
    scheme: Scheme,
    preference_list: &mut Vec<(NodeId, bool)>,
    vetted: impl Iterator<Item = NodeId>,
) {
    let vetted = BTreeSet::from_iter(vetted);
    let home_count = scheme.n().min(preference_list.len());

    // Find the positions of the unvetted homes, those that are not ready first, and keep as many as must be replaced.
    let mut homes_to_replace = Vec::from_iter((0..home_count).filter(|position| {
        let (node, _) = preference_list[*position];
        !vetted.contains(&node)
    }));
    homes_to_replace.sort_by_key(|position| {
        let (_, is_ready) = preference_list[*position];
        is_ready
    });
    let vetted_home_count = home_count - homes_to_replace.len();
    homes_to_replace.truncate((scheme.k() + 1).saturating_sub(vetted_home_count));

    // Find the positions of the vetted spares, and the vetted nodes that are not in the list at all.
    let mut unlisted_vetted = vetted;
    let mut vetted_spares = Vec::new();
    for (position, (node, _)) in preference_list.iter().enumerate() {
        let is_vetted = unlisted_vetted.remove(node);
        if is_vetted && position >= home_count {
            vetted_spares.push(position);
        }
    }
    // A flood of new nodes may have pushed vetted nodes off the list, so append them as further ready spares.
    for node in unlisted_vetted.into_iter().take(homes_to_replace.len()) {
        vetted_spares.push(preference_list.len());
        preference_list.push((node, true));
    }
    for (home, spare) in homes_to_replace.into_iter().zip(vetted_spares) {
        preference_list.swap(home, spare);
    }
}

impl Placement {
    /// Starts a put along a preference list. Each node's flag says whether it is known to be up and accepting shards.
    pub(super) fn new(scheme: Scheme, preference_list: impl IntoIterator<Item = (NodeId, bool)>) -> Self {
        let candidate = |(node, ready)| Candidate { node, ready, state: CandidateState::Untried, tries: 0 };
        Self {
            scheme,
            candidates: preference_list.into_iter().map(candidate).collect(),
            slowest_success: Duration::ZERO,
        }
    }

    /// Returns the next shard to send and its node, and marks it as in flight.
    pub(super) fn next(&mut self, now: Instant) -> Option<(usize, NodeId)> {
        let n = self.scheme.n();
        let mut found = (0..n).find_map(|index| Some((index, self.candidate_for(index, now)?)));
        // Turn to nodes that have failed or are not ready only if the put cannot succeed without them.
        if found.is_none() && self.has_too_few() {
            found = (0..n).find_map(|index| Some((index, self.last_resort(index, now)?)));
        }
        let (index, position) = found?;
        let candidate = &mut self.candidates[position];
        candidate.tries += 1;
        candidate.state = CandidateState::Sending { index, since: now, is_slow: false, is_long_silent: false };
        Some((index, candidate.node))
    }

    fn progress(&self, index: usize) -> ShardProgress {
        let mut progress = ShardProgress::Unassigned;
        for candidate in &self.candidates {
            match candidate.state {
                CandidateState::Stored { index: stored } if stored == index => return ShardProgress::OnTrack,
                CandidateState::Sending { index: sent, is_slow: false, .. } if sent == index => {
                    return ShardProgress::OnTrack;
                }
                CandidateState::Sending { index: sent, is_slow: true, .. } if sent == index => {
                    progress = ShardProgress::Slow
                }
                _ => {}
            }
        }
        progress
    }

    /// Returns the position of the node that should get shard `index` now, if any: its home, or else a spare, or else
    /// a node that was busy and is due for a retry.
    fn candidate_for(&self, index: usize, now: Instant) -> Option<usize> {
        let n = self.scheme.n();
        let progress = self.progress(index);
        // Do not resend a slow shard while most shards are still unstored. This device's uplink is then the cause, and
        // sending more would make it worse.
        let is_uplink_slow = progress == ShardProgress::Slow && 2 * self.stored_shards().len() < n;
        if progress == ShardProgress::OnTrack || is_uplink_slow {
            return None;
        }
        let is_ready_and_untried =
            |candidate: &Candidate| candidate.ready && candidate.state == CandidateState::Untried;
        // The home of a shard is at the position that equals the shard's index.
        if self.candidates.get(index).is_some_and(is_ready_and_untried) {
            return Some(index);
        }
        if let Some(spare) = self.candidates.iter().skip(n).position(is_ready_and_untried) {
            return Some(n + spare);
        }
        // The slow node may still succeed, and nodes that have failed are no better.
        if progress == ShardProgress::Slow {
            None
        } else {
            self.candidate_to_retry(index, now, |failure| failure == PutFailure::Busy)
        }
    }

    /// Returns the position of a node that has failed or is not ready, for a shard that no node has been given.
    fn last_resort(&self, index: usize, now: Instant) -> Option<usize> {
        if self.progress(index) != ShardProgress::Unassigned {
            return None;
        }
        let is_untried = |candidate: &Candidate| candidate.state == CandidateState::Untried;
        self.candidate_to_retry(index, now, |_| true).or_else(|| self.candidates.iter().position(is_untried))
    }

    /// Returns the position of a failed node whose retry is due, and for whose failure `is_retried` holds. Prefers the
    /// node that was tried with shard `index` before, which may already have it.
    fn candidate_to_retry(&self, index: usize, now: Instant, is_retried: impl Fn(PutFailure) -> bool) -> Option<usize> {
        let shard_due_for_retry = |candidate: &Candidate| match candidate.state {
            CandidateState::Waiting { index, until, failure } if until <= now && is_retried(failure) => Some(index),
            _ => None,
        };
        let same = self.candidates.iter().position(|candidate| shard_due_for_retry(candidate) == Some(index));
        same.or_else(|| self.candidates.iter().position(|candidate| shard_due_for_retry(candidate).is_some()))
    }

    /// Whether the shards stored and in flight are too few even for a degraded put.
    fn has_too_few(&self) -> bool {
        let mut is_covered = [false; potluck_proto::stripe::SHARDS_LIMIT];
        for candidate in &self.candidates {
            if let CandidateState::Stored { index } | CandidateState::Sending { index, .. } = candidate.state {
                is_covered[index] = true;
            }
        }
        is_covered.iter().filter(|&&covered| covered).count() < self.scheme.degraded_minimum()
    }

    fn candidate_mut(&mut self, node: NodeId) -> Option<&mut Candidate> {
        self.candidates.iter_mut().find(|candidate| candidate.node == node)
    }

    /// Records that a node has its shard on disk.
    pub(super) fn on_stored(&mut self, node: NodeId, now: Instant) {
        if let Some(candidate) = self.candidate_mut(node)
            && let CandidateState::Sending { index, since, .. } = candidate.state
        {
            candidate.state = CandidateState::Stored { index };
            self.slowest_success = self.slowest_success.max(now.saturating_duration_since(since));
        }
    }

    /// Records that a node has shown that it holds a shard which a helper node delivered.
    pub(super) fn on_proved(&mut self, index: usize, node: NodeId) {
        if let Some(candidate) = self.candidate_mut(node) {
            candidate.state = CandidateState::Stored { index };
        }
    }

    /// The shards that would be sent first, with their nodes.
    pub(super) fn initial_assignment(&self, now: Instant) -> Vec<(usize, NodeId)> {
        let mut copy = self.clone();
        std::iter::from_fn(|| copy.next(now)).collect()
    }

    /// Marks pending nodes as slow, so that their shards may be sent to spares too. A node is slow if it is silent, or
    /// takes longer than both `slow_after` and `SLOW_FACTOR` times the slowest success. `silence` returns how long a
    /// node has been silent.
    pub(super) fn mark_slow_nodes(
        &mut self,
        now: Instant,
        slow_after: Duration,
        silence: impl Fn(&NodeId) -> Duration,
    ) {
        let slow_after = slow_after.max(self.slowest_success * SLOW_FACTOR);
        for candidate in &mut self.candidates {
            if let CandidateState::Sending { since, is_slow, is_long_silent, .. } = &mut candidate.state {
                let silence = silence(&candidate.node);
                *is_slow = silence >= SUSPECT_AFTER || now.saturating_duration_since(*since) >= slow_after;
                *is_long_silent = silence >= GIVE_UP_AFTER;
            }
        }
    }

    /// Nodes that were sent a shard and have not answered.
    pub(super) fn sending(&self) -> impl Iterator<Item = NodeId> {
        let sending = |candidate: &&Candidate| matches!(candidate.state, CandidateState::Sending { .. });
        self.candidates.iter().filter(sending).map(|candidate| candidate.node)
    }

    /// Records that a node did not accept its shard. `retry_at` is the earliest time to ask it again.
    pub(super) fn on_failed(&mut self, node: NodeId, failure: PutFailure, retry_at: Instant) {
        let Some(candidate) = self.candidate_mut(node) else { return };
        let CandidateState::Sending { index, .. } = candidate.state else { return };
        candidate.state = if failure == PutFailure::Refused || candidate.tries >= MAX_ATTEMPTS {
            CandidateState::Excluded
        } else {
            CandidateState::Waiting { index, until: retry_at, failure }
        };
    }

    pub(super) fn tries(&self, node: NodeId) -> u32 {
        self.candidates.iter().find(|candidate| candidate.node == node).map_or(0, |candidate| candidate.tries)
    }

    /// Returns when the next retry becomes due. Retries that are due already are ignored: `next` has found no shard for
    /// them, and that can only change with a reply.
    pub(super) fn next_retry(&self, now: Instant) -> Option<Instant> {
        self.retries().filter(|due| *due > now).min()
    }

    /// Returns the times of the planned retries. An unreachable node is retried only if the put would otherwise fail.
    fn retries(&self) -> impl Iterator<Item = Instant> {
        let has_too_few = self.has_too_few();
        self.candidates.iter().filter_map(move |candidate| match candidate.state {
            CandidateState::Waiting { until, failure, .. } if has_too_few || failure == PutFailure::Busy => Some(until),
            _ => None,
        })
    }

    /// The stored shards and their nodes, by index. If two nodes stored a shard, names the first in the preference
    /// list.
    pub(super) fn stored_shards(&self) -> Vec<(usize, NodeId)> {
        let mut stored = std::collections::BTreeMap::new();
        for candidate in &self.candidates {
            if let CandidateState::Stored { index } = candidate.state {
                stored.entry(index).or_insert(candidate.node);
            }
        }
        stored.into_iter().collect()
    }

    /// The result, once [`Placement::next`] returns nothing; `None` while the put continues.
    pub(super) fn outcome(&self) -> Option<PutOutcome> {
        if self.stored_shards().len() == self.scheme.n() {
            return Some(PutOutcome::Whole);
        }
        let may_still_reply =
            |candidate: &Candidate| matches!(candidate.state, CandidateState::Sending { is_long_silent: false, .. });
        if self.candidates.iter().any(may_still_reply) || self.retries().next().is_some() {
            return None;
        }
        // Wait for nodes that have long been silent only if the put would otherwise fail.
        let outcome = self.outcome_so_far();
        if outcome == PutOutcome::TooFew && self.sending().next().is_some() { None } else { Some(outcome) }
    }

    /// The result if the put stops now.
    pub(super) fn outcome_so_far(&self) -> PutOutcome {
        match self.stored_shards().len() {
            stored if stored == self.scheme.n() => PutOutcome::Whole,
            stored if stored >= self.scheme.degraded_minimum() => PutOutcome::Degraded,
            _ => PutOutcome::TooFew,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

    use super::*;

    const USUAL: Duration = Duration::from_secs(5);

    fn node(number: usize) -> NodeId {
        NodeId([number as u8; 32])
    }

    fn placement(scheme: &str, ready: &[bool]) -> Placement {
        let scheme = scheme.parse().unwrap();
        Placement::new(scheme, ready.iter().enumerate().map(|(number, &ready)| (node(number), ready)))
    }

    fn all(placement: &mut Placement, now: Instant) -> Vec<(usize, NodeId)> {
        std::iter::from_fn(|| placement.next(now)).collect()
    }

    #[tokio::test]
    async fn each_home_gets_its_index() {
        let now = Instant::now();
        let mut put = placement("2+2", &[true; 6]);
        assert_eq!(all(&mut put, now), (0..4).map(|index| (index, node(index))).collect::<Vec<_>>());
        (0..3).for_each(|number| put.on_stored(node(number), now));
        assert_eq!(put.outcome(), None);
        put.on_stored(node(3), now);
        assert_eq!(put.outcome(), Some(PutOutcome::Whole));
    }

    #[tokio::test]
    async fn down_slow_full_and_failed_homes_are_replaced_in_walk_order() {
        let now = Instant::now();
        let mut put = placement("2+2", &[true, false, true, true, true, true, true, true]);
        assert_eq!(all(&mut put, now), [(0, node(0)), (1, node(4)), (2, node(2)), (3, node(3))]);
        put.on_failed(node(2), PutFailure::Refused, now);
        assert_eq!(all(&mut put, now), [(2, node(5))]);
        put.on_failed(node(3), PutFailure::Unreachable, now);
        assert_eq!(all(&mut put, now), [(3, node(6))]);
        put.mark_slow_nodes(now + USUAL, USUAL, |_| Duration::ZERO);
        assert_eq!(all(&mut put, now), [], "nobody was quicker yet");
        [4, 5].into_iter().for_each(|number| put.on_stored(node(number), now));
        assert_eq!(all(&mut put, now), [(0, node(7))]);
        [0, 6, 7].into_iter().for_each(|number| put.on_stored(node(number), now));
        assert_eq!(put.outcome(), Some(PutOutcome::Whole));
        assert_eq!(put.stored_shards(), [(0, node(0)), (1, node(4)), (2, node(5)), (3, node(6))]);
    }

    #[tokio::test]
    async fn silent_nodes_are_replaced_and_then_not_waited_for() {
        let now = Instant::now();
        let mut put = placement("2+2", &[true; 5]);
        all(&mut put, now);
        let all_heard = |_: &NodeId| Duration::ZERO;
        let quiet = |silence, who: &'static [usize]| {
            move |asked: &NodeId| if who.iter().any(|who| node(*who) == *asked) { silence } else { Duration::ZERO }
        };
        put.mark_slow_nodes(now, USUAL, quiet(SUSPECT_AFTER, &[1]));
        assert_eq!((all(&mut put, now), put.outcome()), (vec![], None), "it may be this side that hears nothing");
        [0, 2, 3].into_iter().for_each(|number| put.on_stored(node(number), now));
        assert_eq!((all(&mut put, now), put.outcome()), (vec![(1, node(4))], None));
        put.mark_slow_nodes(now, USUAL, quiet(SUSPECT_AFTER, &[1, 4]));
        assert_eq!((all(&mut put, now), put.outcome()), (vec![], None), "they may be busy");
        put.mark_slow_nodes(now, USUAL, quiet(GIVE_UP_AFTER, &[1, 4]));
        assert_eq!((put.sending().count(), put.outcome()), (2, Some(PutOutcome::Degraded)));
        put.mark_slow_nodes(now, USUAL, all_heard);
        assert_eq!((put.sending().count(), put.outcome()), (2, None), "they are heard again");
        // With too few shards stored, the put waits for every node.
        let mut put = placement("2+2", &[true; 4]);
        all(&mut put, now);
        [0, 2].into_iter().for_each(|number| put.on_stored(node(number), now));
        put.mark_slow_nodes(now, USUAL, quiet(GIVE_UP_AFTER, &[1, 3]));
        assert_eq!((all(&mut put, now), put.outcome()), (vec![], None));
    }

    #[tokio::test]
    async fn a_slow_uplink_marks_no_node_as_slow() {
        let now = Instant::now();
        let minute = Duration::from_secs(60);
        let mut put = placement("2+2", &[true; 5]);
        all(&mut put, now);
        [0, 1].into_iter().for_each(|number| put.on_stored(node(number), now + minute));
        put.mark_slow_nodes(now + minute * 3 / 2, USUAL, |_| Duration::ZERO);
        assert_eq!(all(&mut put, now), []);
        put.on_stored(node(2), now + minute * 3 / 2);
        put.mark_slow_nodes(now + minute * 3, USUAL, |_| Duration::ZERO);
        assert_eq!(all(&mut put, now), [(3, node(4))]);
    }

    #[tokio::test]
    async fn too_few_nodes_up_is_degraded_without_reaching_for_the_others() {
        let now = Instant::now();
        let mut put = placement("2+2", &[true, false, true, true, false]);
        assert_eq!(all(&mut put, now), [(0, node(0)), (2, node(2)), (3, node(3))]);
        [0, 2, 3].into_iter().for_each(|number| put.on_stored(node(number), now));
        assert_eq!(put.next(now), None);
        assert_eq!(put.outcome(), Some(PutOutcome::Degraded));
    }

    #[tokio::test]
    async fn absent_nodes_are_the_last_resort() {
        let now = Instant::now();
        let mut put = placement("2+2", &[true, false, true, false]);
        assert_eq!(all(&mut put, now), [(0, node(0)), (2, node(2)), (1, node(1))]);
        [0, 2].into_iter().for_each(|number| put.on_stored(node(number), now));
        put.on_failed(node(1), PutFailure::Refused, now);
        assert_eq!(all(&mut put, now), [(1, node(3))]);
        put.on_failed(node(3), PutFailure::Unreachable, now + Duration::from_secs(1));
        assert_eq!((put.next(now), put.outcome()), (None, None));
        let later = put.next_retry(now).unwrap();
        assert_eq!(put.next(later), Some((1, node(3))));
        put.on_failed(node(3), PutFailure::Refused, later);
        assert_eq!(put.outcome(), Some(PutOutcome::TooFew));
    }

    #[tokio::test]
    async fn a_busy_node_is_asked_again_and_a_lost_one_only_if_it_must_be() {
        let now = Instant::now();
        let mut put = placement("1+2", &[true; 3]);
        all(&mut put, now);
        put.on_stored(node(0), now);
        put.on_failed(node(1), PutFailure::Busy, now + Duration::from_secs(1));
        put.on_failed(node(2), PutFailure::Unreachable, now + Duration::from_secs(1));
        let later = put.next_retry(now).unwrap();
        assert_eq!(all(&mut put, later), [(1, node(1))]);
        put.on_stored(node(1), now);
        assert_eq!((put.next(later), put.outcome()), (None, Some(PutOutcome::Degraded)));
    }

    #[tokio::test]
    async fn a_busy_node_whose_shard_is_on_its_way_elsewhere_wakes_nobody() {
        let now = Instant::now();
        let mut put = placement("1+1", &[true; 3]);
        all(&mut put, now);
        put.on_failed(node(1), PutFailure::Busy, now + USUAL);
        assert_eq!(all(&mut put, now), [(1, node(2))]);
        assert_eq!((put.next(now + USUAL), put.next_retry(now + USUAL), put.outcome()), (None, None, None));
    }

    proptest! {
        /// A put always ends, no node gets two shards, and the verdict matches the stored shards.
        #[test]
        fn every_put_ends_with_a_correct_verdict(
            k in 1usize..5, m in 0usize..4, ready in proptest::collection::vec(any::<bool>(), 1..12),
            outcomes in proptest::collection::vec(0u8..5, 256),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _guard = runtime.enter();
            let mut now = Instant::now();
            let scheme = Scheme::new(k, m).unwrap();
            let mut put = Placement::new(scheme, ready.iter().enumerate().map(|(number, &ready)| (node(number), ready)));
            let mut outcomes = outcomes.into_iter().cycle();
            let (mut sending, mut steps) = (Vec::new(), 0);
            let verdict = loop {
                steps += 1;
                prop_assert!(steps < 500);
                sending.extend(all(&mut put, now).into_iter().map(|(_, node)| node));
                if let Some(verdict) = put.outcome() {
                    break verdict;
                }
                match sending.pop() {
                    Some(sender) => match outcomes.next() {
                        Some(0 | 1) => put.on_stored(sender, now),
                        Some(2) => put.on_failed(sender, PutFailure::Refused, now),
                        Some(3) => put.on_failed(sender, PutFailure::Busy, now + Duration::from_secs(1)),
                        _ => {
                            put.mark_slow_nodes(now + USUAL, USUAL, |node| GIVE_UP_AFTER * u32::from(node.0[0] % 2));
                            sending.extend(all(&mut put, now).into_iter().map(|(_, node)| node));
                            put.on_failed(sender, PutFailure::Unreachable, now + Duration::from_secs(1));
                        }
                    },
                    None => now = put.next_retry(now).unwrap(),
                }
            };
            let stored = put.stored_shards();
            let nodes: BTreeSet<_> = stored.iter().map(|(_, node)| *node).collect();
            prop_assert_eq!(nodes.len(), stored.len());
            prop_assert_eq!(verdict, put.outcome_so_far());
            prop_assert!(stored.len() >= scheme.degraded_minimum() || put.outcome_so_far() == PutOutcome::TooFew);
        }
    }
}
