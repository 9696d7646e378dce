//! Decides which answers of head replicas form a quorum, and which heads win. Sends nothing.
//!
//! An answer counts on its own only if the replica is settled and has the caller's list. Heads count from any sender:
//! they are signed, so a liar can withhold one but not forge one.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::head::{Causality, HeadSet, SignedHead};
use potluck_proto::id::{HeadId, NodeId};
use potluck_proto::quorum::head_faults;
use potluck_proto::replica::{Heard, Owed, ReplicaList};
use potluck_proto::wire::{self, Code};

/// One replica's answer.
#[derive(Debug, Clone)]
pub(super) enum Answer {
    /// It reported its heads.
    Told {
        /// Its list, and whether it is settled.
        heard: Heard,
        /// The genuine heads that it holds.
        heads: Vec<SignedHead>,
        /// Heads of revoked devices. They count only if enough replicas hold them to have acknowledged them. Otherwise
        /// a thief could sign one today and have a single replica present it.
        revoked: Vec<SignedHead>,
        /// For a write: the head is on its disk.
        accepted: bool,
    },
    Refused(wire::Error),
    /// It was not reached.
    Away,
}

/// All answers to one question.
#[derive(Debug, Clone)]
pub(super) struct Tally {
    list: ReplicaList,
    answers: BTreeMap<NodeId, Answer>,
}

/// The result of a write.
#[derive(Debug, Clone)]
pub(super) enum WriteVerdict {
    /// A quorum of every relevant list has the head.
    Acknowledged {
        /// Replicas of the list that have it.
        replicas: usize,
        /// A quorum of them is settled.
        settled: bool,
    },
    /// A newer head includes it.
    Dominated,
    /// So many replicas refuse that a quorum is impossible.
    Refused(wire::Error),
    /// Too few have it.
    Missing,
}

impl Tally {
    pub(super) fn new(list: ReplicaList) -> Self {
        Self { list, answers: BTreeMap::new() }
    }

    pub(super) fn list(&self) -> &ReplicaList {
        &self.list
    }

    /// Records an answer.
    pub(super) fn take(&mut self, node: NodeId, answer: Answer) {
        self.answers.insert(node, answer);
        let mut holders: BTreeMap<HeadId, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, answer) in &self.answers {
            if let Answer::Told { heads, revoked, .. } = answer {
                heads.iter().chain(revoked).for_each(|head| _ = holders.entry(head.id()).or_default().insert(*node));
            }
        }
        for answer in self.answers.values_mut() {
            if let Answer::Told { heads, revoked, .. } = answer {
                heads.extend(revoked.extract_if(.., |head| self.list.may_have_acknowledged(&holders[&head.id()])));
            }
        }
    }

    fn told(&self) -> impl Iterator<Item = (NodeId, &Heard, &[SignedHead], bool)> {
        self.answers.iter().filter_map(|(node, answer)| match answer {
            Answer::Told { heard, heads, accepted, .. } => Some((*node, heard, &heads[..], *accepted)),
            Answer::Refused(_) | Answer::Away => None,
        })
    }

    /// Replicas of the list that answered at all.
    pub(super) fn answered(&self) -> usize {
        self.told().filter(|(node, ..)| self.list.contains(node)).count()
    }

    /// Replicas of the list that have not reported their heads.
    pub(super) fn silent(&self) -> impl Iterator<Item = NodeId> {
        let told = |node: &NodeId| matches!(self.answers.get(node), Some(Answer::Told { .. }));
        self.list.members().filter(move |node| !told(node))
    }

    /// Whether the call to a node has neither returned nor failed yet.
    pub(super) fn is_awaited(&self, node: &NodeId) -> bool {
        !self.answers.contains_key(node)
    }

    /// Replicas that are settled on our list.
    pub(super) fn settled(&self) -> usize {
        let id = self.list.id();
        self.told().filter(|(node, heard, ..)| self.list.contains(node) && heard.settled && heard.list == id).count()
    }

    /// Whether a read has its quorum.
    pub(super) fn has_quorum(&self) -> bool {
        self.settled() >= self.list.quorum()
    }

    /// Whether more replicas than could be lying report a loss that none of `heads` accepts.
    pub(super) fn behind(&self, heads: &HeadSet) -> bool {
        let accepted = heads.losses();
        let says = |answer: &Answer| matches!(answer, Answer::Told { heard, .. } if heard.loss > accepted);
        let say = self.answers.iter().filter(|(node, answer)| self.list.contains(node) && says(answer));
        say.count() > head_faults(self.list.len())
    }

    /// A replica that holds another list, to exchange members with.
    pub(super) fn other_list(&self) -> Option<NodeId> {
        let id = self.list.id();
        let differs = |answer: &Answer| match answer {
            Answer::Told { heard, .. } => heard.list != id,
            Answer::Refused(error) => error.code() == Code::StaleList,
            Answer::Away => false,
        };
        self.answers.iter().find(|(_, answer)| differs(answer)).map(|(node, _)| *node)
    }

    /// Adds all reported heads to `heads`.
    pub(super) fn heads_into(&self, heads: &mut HeadSet) {
        for head in self.told().flat_map(|(_, _, heads, _)| heads) {
            heads.offer(head.clone());
        }
    }

    /// Whether a quorum of the list is known to hold `head` as maximal.
    pub(super) fn quorum_holds(&self, head: &HeadId) -> bool {
        let holds = |heads: &[SignedHead]| heads.iter().any(|held| held.id() == *head);
        let holders = self.told().filter(|(node, _, heads, _)| self.list.contains(node) && holds(heads));
        holders.count() >= self.list.quorum()
    }

    /// Whether a quorum holds each maximal head, so that no write-back is needed.
    pub(super) fn is_agreed(&self) -> bool {
        let mut heads = HeadSet::default();
        self.heads_into(&mut heads);
        heads.iter().all(|head| self.quorum_holds(&head.id()))
    }

    /// Replicas of the list that accepted the head.
    pub(super) fn accepted(&self) -> usize {
        self.takers().iter().filter(|node| self.list.contains(node)).count()
    }

    fn takers(&self) -> BTreeSet<NodeId> {
        let id = self.list.id();
        self.told().filter(|(_, heard, _, accepted)| *accepted && heard.list == id).map(|(node, ..)| node).collect()
    }

    /// Earlier lists that also need a quorum, because an accepting replica has not caught up with them yet.
    fn past_lists(&self) -> BTreeSet<Owed<'_>> {
        let unsettled = self.told().filter(|(_, heard, _, accepted)| *accepted && !heard.settled);
        unsettled.flat_map(|(_, heard, ..)| Owed::all(&heard.past)).collect()
    }

    /// Nodes of earlier lists that were not asked yet.
    pub(super) fn more_to_ask(&self) -> BTreeSet<NodeId> {
        let past = self.past_lists().into_iter().flat_map(|owed| owed.list.members());
        past.filter(|node| !self.list.contains(node) && !self.answers.contains_key(node)).collect()
    }

    /// The result of writing `head`, so far.
    pub(super) fn written(&self, head: &SignedHead) -> WriteVerdict {
        let takers = self.takers();
        let has_quorum =
            |owed: Owed<'_>| owed.list.members().filter(|node| takers.contains(node)).count() >= owed.quorum();
        let id = self.list.id();
        let settled = |(node, heard, _, accepted): &(NodeId, &Heard, &[SignedHead], bool)| {
            *accepted && heard.settled && heard.list == id && self.list.contains(node)
        };
        let settled = self.told().filter(settled).count() >= self.list.quorum();
        if self.accepted() >= self.list.quorum() && (settled || self.past_lists().into_iter().all(has_quorum)) {
            return WriteVerdict::Acknowledged { replicas: self.accepted(), settled };
        }
        let newer = |other: &SignedHead| head.compare(other) == Causality::Before;
        if self.told().any(|(_, _, heads, _)| heads.iter().any(newer)) {
            return WriteVerdict::Dominated;
        }
        // A refusal needs more replicas than could be lying, and so many that the rest are not a quorum.
        let final_refusal = |answer: &&Answer| matches!(answer, Answer::Refused(error) if is_final(error.code()));
        let refusals = self.answers.iter().filter(|(node, _)| self.list.contains(node)).map(|(_, answer)| answer);
        let refusals: Vec<&Answer> = refusals.filter(final_refusal).collect();
        let replicas = self.list.len();
        if refusals.len() > head_faults(replicas)
            && replicas - refusals.len() < self.list.quorum()
            && let Some(Answer::Refused(error)) = refusals.first()
        {
            return WriteVerdict::Refused(error.clone());
        }
        WriteVerdict::Missing
    }
}

/// Whether a retry is pointless.
fn is_final(code: Code) -> bool {
    match code {
        Code::StaleList | Code::Overloaded | Code::Stopping | Code::Internal | Code::NotFound => false,
        Code::Unspecified
        | Code::BadRequest
        | Code::UnsupportedVersion
        | Code::NotAdmitted
        | Code::Revoked
        | Code::ForeignCluster
        | Code::Corrupt
        | Code::Full
        | Code::Quota
        | Code::InviteUnknown
        | Code::InviteExpired
        | Code::InviteUsed
        | Code::Condemned
        | Code::Forbidden
        | Code::StaleSweep
        | Code::VaultEnded => true,
    }
}

#[cfg(test)]
mod model;

#[cfg(test)]
mod tests {
    use super::*;
    use potluck_proto::cert::{DeviceCert, Rights};
    use potluck_proto::head::{Head, LOSSES, VersionVector};
    use potluck_proto::id::{ClusterId, Digest};
    use potluck_proto::key::SecretKey;

    pub(super) fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    pub(super) fn head(counter: u64) -> SignedHead {
        let vault = SecretKey::from_seed(&[1; 32]);
        let device = SecretKey::from_seed(&[2; 32]);
        let cert = DeviceCert::issue(&vault, device.public().into(), Rights::ALL, 0, 0);
        let mut vector = VersionVector::default();
        vector.set(1, counter);
        let cluster = ClusterId([3; 32]);
        let live_set_hash = Digest([0; 32]);
        Head { cluster, device: cert, vector, live_set: 0, live_set_hash, created_ms: 0, root: Vec::new() }
            .sign(&device)
    }

    fn five() -> ReplicaList {
        ReplicaList::new((0..5).map(node))
    }

    fn told(list: &ReplicaList, settled: bool, accepted: bool, heads: &[SignedHead]) -> Answer {
        let heard = Heard { list: list.id(), settled, past: Vec::new(), loss: 0, forgotten: false };
        Answer::Told { heard, heads: heads.to_vec(), revoked: Vec::new(), accepted }
    }

    #[test]
    fn what_a_revoked_device_wrote_counts_if_it_may_have_been_acknowledged() {
        let list = ReplicaList::new((0..7).map(node));
        let mut tally = Tally::new(list.clone());
        let mut told = |number: u8, counters: &[u64]| {
            let heard = Heard { list: list.id(), settled: true, past: Vec::new(), loss: 0, forgotten: false };
            let revoked = counters.iter().map(|counter| head(*counter)).collect();
            tally.take(node(number), Answer::Told { heard, heads: Vec::new(), revoked, accepted: false });
            let mut heads = HeadSet::default();
            tally.heads_into(&mut heads);
            heads.iter().map(SignedHead::id).collect::<Vec<_>>()
        };
        assert_eq!(told(0, &[9]), [], "a single one may lie");
        assert_eq!(told(1, &[1]), []);
        assert_eq!(told(7, &[9]), [], "this one is no replica");
        assert_eq!(told(2, &[1]), [head(1).id()], "of any five that answer, two have what was acknowledged");
        assert_eq!(told(3, &[]), [head(1).id()]);
    }

    #[test]
    fn only_settled_answers_under_the_same_list_make_a_read() {
        let mut tally = Tally::new(five());
        tally.take(node(0), told(&five(), true, false, &[head(1)]));
        tally.take(node(1), told(&five(), true, false, &[]));
        tally.take(node(2), told(&five(), false, false, &[]));
        tally.take(node(9), told(&five(), true, false, &[]));
        assert!(!tally.has_quorum(), "one is unsettled, one is no replica");
        assert_eq!(tally.other_list(), None);
        tally.take(node(3), told(&ReplicaList::new([node(3)]), true, false, &[]));
        assert!(!tally.has_quorum());
        assert_eq!(tally.other_list(), Some(node(3)));
        tally.take(node(4), told(&five(), true, false, &[head(1)]));
        assert!(tally.has_quorum());
        assert!(!tally.quorum_holds(&head(1).id()), "two of five");
        tally.take(node(2), told(&five(), false, false, &[head(1)]));
        assert!(tally.quorum_holds(&head(1).id()));
    }

    #[test]
    fn a_write_needs_a_quorum_and_those_of_the_lists_that_unsettled_takers_name() {
        let mut tally = Tally::new(five());
        (0..2).for_each(|number| tally.take(node(number), told(&five(), true, true, &[head(1)])));
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Missing));
        let past = ReplicaList::new((4..7).map(node));
        let heard = Heard { list: five().id(), settled: false, past: vec![past], loss: 0, forgotten: false };
        tally.take(node(4), Answer::Told { heard, heads: vec![head(1)], revoked: Vec::new(), accepted: true });
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Missing), "one of the three of the earlier list");
        assert_eq!(tally.more_to_ask(), BTreeSet::from([node(5), node(6)]));
        tally.take(node(5), told(&five(), true, true, &[head(1)]));
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Acknowledged { replicas: 3, settled: false }));
        tally.take(node(2), told(&five(), true, true, &[head(1)]));
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Acknowledged { replicas: 4, settled: true }));
    }

    #[test]
    fn a_write_needs_all_nodes_of_a_merged_list() {
        let mut tally = Tally::new(five());
        let past = vec![five(); potluck_proto::replica::PAST_LIMIT];
        for number in 0..5 {
            assert!(matches!(tally.written(&head(1)), WriteVerdict::Missing), "after {number} answers");
            let heard = Heard { list: five().id(), settled: false, past: past.clone(), loss: 0, forgotten: false };
            tally.take(node(number), Answer::Told { heard, heads: vec![head(1)], revoked: Vec::new(), accepted: true });
        }
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Acknowledged { replicas: 5, settled: false }));
    }

    #[test]
    fn a_newer_head_dominates_but_a_bare_no_does_not() {
        let mut tally = Tally::new(five());
        tally.take(node(0), told(&five(), true, false, &[]));
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Missing));
        tally.take(node(1), told(&five(), true, false, &[head(2)]));
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Dominated));
    }

    #[test]
    fn a_vault_is_behind_until_a_head_accepts_that() {
        let mut tally = Tally::new(five());
        let heard = Heard { list: five().id(), settled: true, past: Vec::new(), loss: 2, forgotten: false };
        tally.take(node(0), Answer::Told { heard, heads: Vec::new(), revoked: Vec::new(), accepted: false });
        tally.take(node(1), told(&five(), true, false, &[head(1)]));
        let behind = |accepted: u64| {
            let mut vector = VersionVector::default();
            vector.set(LOSSES, accepted);
            let mut heads = HeadSet::default();
            heads.offer(Head { vector, ..(*head(1)).clone() }.sign(&SecretKey::from_seed(&[2; 32])));
            tally.behind(&heads)
        };
        assert_eq!([1, 2, 3].map(behind), [true, false, false]);
    }

    #[test]
    fn refusals_end_a_write_only_when_no_quorum_is_left() {
        let mut tally = Tally::new(five());
        let no = |code| Answer::Refused(wire::Error::new(code, "no"));
        (0..2).for_each(|number| tally.take(node(number), no(Code::Revoked)));
        tally.take(node(2), no(Code::Overloaded));
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Missing));
        tally.take(node(3), no(Code::Revoked));
        assert!(matches!(tally.written(&head(1)), WriteVerdict::Refused(error) if error.code() == Code::Revoked));
    }
}
