//! Decides which replies of head replicas form a quorum, and which heads win. This file sends nothing.
//!
//! The *replica list* (`list`) is the set of nodes that keep a vault's heads. It changes as nodes join and leave. A
//! reply counts towards a read's quorum only if the replica has the caller's list and is *settled*: it has caught up
//! since that list last changed. An unsettled replica names the earlier lists that it still has to catch up with, and a
//! write that relies on it needs a quorum of those too.
//!
//! Heads count from any sender. They are signed, so a liar can withhold one but not forge one. A head is *maximal* if
//! no other head includes it.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::head::{Causality, HeadSet, SignedHead};
use potluck_proto::id::{HeadId, NodeId};
use potluck_proto::placement::quorum::head_faults;
use potluck_proto::replica::{ReplicaAnswer, ReplicaList, RequiredList};
use potluck_proto::wire::{self, Code};

/// One replica's answer.
#[derive(Debug, Clone)]
pub(super) enum ReplicaReply {
    /// The replica reported its heads.
    Heads {
        /// The replica's list, and whether it is settled.
        heard: ReplicaAnswer,
        /// The genuine heads that it holds.
        heads: Vec<SignedHead>,
        /// Heads of revoked devices. One counts only if so many replicas hold it that it may have been acknowledged
        /// before the revocation. Otherwise a thief could sign one today and have a single replica present it.
        revoked: Vec<SignedHead>,
        /// For a write: the head is on its disk.
        accepted: bool,
    },
    Refused(wire::Error),
    /// The replica was not reached.
    Unreachable,
}

/// A reply that reported heads, with its sender.
struct HeadReport<'a> {
    node: NodeId,
    status: &'a ReplicaAnswer,
    heads: &'a [SignedHead],
    accepted: bool,
}
/// The replies to one read or write of heads.
#[derive(Debug, Clone)]
pub(super) struct QuorumTally {
    list: ReplicaList,
    answers: BTreeMap<NodeId, ReplicaReply>,
}

/// The result of a write.
#[derive(Debug, Clone)]
pub(super) enum WriteOutcome {
    /// A quorum has the head, and so does a quorum of each earlier list that is still needed.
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
    Undecided,
}

impl QuorumTally {
    pub(super) fn new(list: ReplicaList) -> Self {
        Self { list, answers: BTreeMap::new() }
    }

    pub(super) fn list(&self) -> &ReplicaList {
        &self.list
    }

    /// Records a reply. Heads of revoked devices become valid once enough replicas have reported them.
    pub(super) fn record(&mut self, node: NodeId, answer: ReplicaReply) {
        self.answers.insert(node, answer);
        let mut holders: BTreeMap<HeadId, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, answer) in &self.answers {
            if let ReplicaReply::Heads { heads, revoked, .. } = answer {
                for head in heads.iter().chain(revoked) {
                    holders.entry(head.id()).or_default().insert(*node);
                }
            }
        }
        for answer in self.answers.values_mut() {
            if let ReplicaReply::Heads { heads, revoked, .. } = answer {
                heads.extend(revoked.extract_if(.., |head| self.list.may_have_acknowledged(&holders[&head.id()])));
            }
        }
    }

    /// Returns the replies that reported heads.
    fn reports(&self) -> impl Iterator<Item = HeadReport<'_>> {
        self.answers.iter().filter_map(|(node, answer)| match answer {
            ReplicaReply::Heads { heard, heads, accepted, .. } => {
                Some(HeadReport { node: *node, status: heard, heads, accepted: *accepted })
            }
            ReplicaReply::Refused(_) | ReplicaReply::Unreachable => None,
        })
    }

    /// Counts the replicas of the list that reported their heads.
    pub(super) fn answered(&self) -> usize {
        self.reports().filter(|report| self.list.contains(&report.node)).count()
    }

    /// Replicas of the list that have not reported their heads.
    pub(super) fn silent(&self) -> impl Iterator<Item = NodeId> {
        let reports = |node: &NodeId| matches!(self.answers.get(node), Some(ReplicaReply::Heads { .. }));
        self.list.members().filter(move |node| !reports(node))
    }

    /// Whether the call to a node has neither returned nor failed yet.
    pub(super) fn is_awaited(&self, node: &NodeId) -> bool {
        !self.answers.contains_key(node)
    }

    /// Counts the replicas that are settled on the caller's list.
    pub(super) fn settled(&self) -> usize {
        self.settled_reports().count()
    }

    fn settled_reports(&self) -> impl Iterator<Item = HeadReport<'_>> {
        let id = self.list.id();
        self.reports()
            .filter(move |report| self.list.contains(&report.node) && report.status.settled && report.status.list == id)
    }

    /// Whether a read has its quorum.
    pub(super) fn has_quorum(&self) -> bool {
        self.settled() >= self.list.quorum()
    }

    /// Whether the vault may have lost acknowledged heads, because too many replicas were lost at once. That needs
    /// reports from more replicas than could be lying, of a loss that none of `heads` records as accepted by the owner.
    pub(super) fn is_behind(&self, heads: &HeadSet) -> bool {
        let accepted = heads.losses();
        let reports_loss =
            |answer: &ReplicaReply| matches!(answer, ReplicaReply::Heads { heard, .. } if heard.loss > accepted);
        let reporting = self.answers.iter().filter(|(node, answer)| self.list.contains(node) && reports_loss(answer));
        reporting.count() > head_faults(self.list.len())
    }

    /// Returns a replica that has another list, so that the caller can exchange member tables with it.
    pub(super) fn other_list(&self) -> Option<NodeId> {
        let id = self.list.id();
        let differs = |answer: &ReplicaReply| match answer {
            ReplicaReply::Heads { heard, .. } => heard.list != id,
            ReplicaReply::Refused(error) => error.code() == Code::StaleList,
            ReplicaReply::Unreachable => false,
        };
        self.answers.iter().find(|(_, answer)| differs(answer)).map(|(node, _)| *node)
    }

    /// Adds all reported heads to `heads`.
    pub(super) fn heads_into(&self, heads: &mut HeadSet) {
        for head in self.reports().flat_map(|report| report.heads) {
            heads.offer(head.clone());
        }
    }

    /// Whether a quorum of the list is known to hold `head` as maximal.
    pub(super) fn quorum_holds(&self, head: &HeadId) -> bool {
        let holds = |heads: &[SignedHead]| heads.iter().any(|held| held.id() == *head);
        let holders = self.reports().filter(|report| self.list.contains(&report.node) && holds(report.heads));
        holders.count() >= self.list.quorum()
    }

    /// Whether a quorum holds each maximal head, so that a read need not write any of them back.
    pub(super) fn is_agreed(&self) -> bool {
        let mut heads = HeadSet::default();
        self.heads_into(&mut heads);
        heads.iter().all(|head| self.quorum_holds(&head.id()))
    }

    /// Counts the replicas of the list that accepted the head.
    pub(super) fn accepted(&self) -> usize {
        self.acceptors().iter().filter(|node| self.list.contains(node)).count()
    }

    /// Returns the nodes that accepted the head under the caller's list.
    fn acceptors(&self) -> BTreeSet<NodeId> {
        let id = self.list.id();
        self.reports().filter(|report| report.accepted && report.status.list == id).map(|report| report.node).collect()
    }

    /// Returns the earlier lists that also need a quorum, because an accepting replica has not caught up with them yet.
    fn past_lists(&self) -> BTreeSet<RequiredList<'_>> {
        let unsettled = self.reports().filter(|report| report.accepted && !report.status.settled);
        unsettled.flat_map(|report| RequiredList::all(&report.status.past)).collect()
    }

    /// Nodes of earlier lists that were not asked yet.
    pub(super) fn more_to_ask(&self) -> BTreeSet<NodeId> {
        let past = self.past_lists().into_iter().flat_map(|owed| owed.list.members());
        past.filter(|node| !self.list.contains(node) && !self.answers.contains_key(node)).collect()
    }

    /// Evaluates the replies so far to a write of `head`.
    pub(super) fn write_outcome(&self, head: &SignedHead) -> WriteOutcome {
        let acceptors = self.acceptors();
        let has_quorum = |owed: RequiredList<'_>| {
            owed.list.members().filter(|node| acceptors.contains(node)).count() >= owed.quorum()
        };
        let settled = self.settled_reports().filter(|report| report.accepted).count() >= self.list.quorum();
        if self.accepted() >= self.list.quorum() && (settled || self.past_lists().into_iter().all(has_quorum)) {
            return WriteOutcome::Acknowledged { replicas: self.accepted(), settled };
        }

        let newer = |other: &SignedHead| head.compare(other) == Causality::Before;
        if self.reports().any(|report| report.heads.iter().any(newer)) {
            return WriteOutcome::Dominated;
        }

        // A refusal needs more replicas than could be lying, and so many that the rest are not a quorum.
        let final_refusal =
            |answer: &&ReplicaReply| matches!(answer, ReplicaReply::Refused(error) if is_final(error.code()));
        let refusals = self.answers.iter().filter(|(node, _)| self.list.contains(node)).map(|(_, answer)| answer);
        let refusals: Vec<&ReplicaReply> = refusals.filter(final_refusal).collect();
        let replicas = self.list.len();
        if refusals.len() > head_faults(replicas)
            && replicas - refusals.len() < self.list.quorum()
            && let Some(ReplicaReply::Refused(error)) = refusals.first()
        {
            return WriteOutcome::Refused(error.clone());
        }
        WriteOutcome::Undecided
    }
}

/// Whether a refusal with this code is permanent, so that a retry is pointless.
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
    use potluck_proto::cert::{DeviceCert, Rights};
    use potluck_proto::head::{ACCEPTED_LOSSES_SLOT, Head, VersionVector};
    use potluck_proto::id::{ClusterId, Digest};
    use potluck_proto::key::SecretKey;

    use super::*;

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

    fn reports(list: &ReplicaList, settled: bool, accepted: bool, heads: &[SignedHead]) -> ReplicaReply {
        let heard = ReplicaAnswer { list: list.id(), settled, past: Vec::new(), loss: 0, forgotten: false };
        ReplicaReply::Heads { heard, heads: heads.to_vec(), revoked: Vec::new(), accepted }
    }

    #[test]
    fn a_revoked_devices_head_counts_if_it_may_have_been_acknowledged() {
        let list = ReplicaList::new((0..7).map(node));
        let mut tally = QuorumTally::new(list.clone());
        let mut reports = |number: u8, counters: &[u64]| {
            let heard = ReplicaAnswer { list: list.id(), settled: true, past: Vec::new(), loss: 0, forgotten: false };
            let revoked = counters.iter().map(|counter| head(*counter)).collect();
            tally.record(node(number), ReplicaReply::Heads { heard, heads: Vec::new(), revoked, accepted: false });
            let mut heads = HeadSet::default();
            tally.heads_into(&mut heads);
            heads.iter().map(SignedHead::id).collect::<Vec<_>>()
        };
        assert_eq!(reports(0, &[9]), [], "a single one may lie");
        assert_eq!(reports(1, &[1]), []);
        assert_eq!(reports(7, &[9]), [], "this one is no replica");
        assert_eq!(reports(2, &[1]), [head(1).id()], "of any five that answer, two have what was acknowledged");
        assert_eq!(reports(3, &[]), [head(1).id()]);
    }

    #[test]
    fn only_settled_answers_under_the_same_list_make_a_read() {
        let mut tally = QuorumTally::new(five());
        tally.record(node(0), reports(&five(), true, false, &[head(1)]));
        tally.record(node(1), reports(&five(), true, false, &[]));
        tally.record(node(2), reports(&five(), false, false, &[]));
        tally.record(node(9), reports(&five(), true, false, &[]));
        assert!(!tally.has_quorum(), "one is unsettled, one is no replica");
        assert_eq!(tally.other_list(), None);
        tally.record(node(3), reports(&ReplicaList::new([node(3)]), true, false, &[]));
        assert!(!tally.has_quorum());
        assert_eq!(tally.other_list(), Some(node(3)));
        tally.record(node(4), reports(&five(), true, false, &[head(1)]));
        assert!(tally.has_quorum());
        assert!(!tally.quorum_holds(&head(1).id()), "two of five");
        tally.record(node(2), reports(&five(), false, false, &[head(1)]));
        assert!(tally.quorum_holds(&head(1).id()));
    }

    #[test]
    fn a_write_needs_a_quorum_and_those_of_the_lists_that_unsettled_takers_name() {
        let mut tally = QuorumTally::new(five());
        (0..2).for_each(|number| tally.record(node(number), reports(&five(), true, true, &[head(1)])));
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Undecided));
        let past = ReplicaList::new((4..7).map(node));
        let heard = ReplicaAnswer { list: five().id(), settled: false, past: vec![past], loss: 0, forgotten: false };
        tally.record(node(4), ReplicaReply::Heads { heard, heads: vec![head(1)], revoked: Vec::new(), accepted: true });
        assert!(
            matches!(tally.write_outcome(&head(1)), WriteOutcome::Undecided),
            "one of the three of the earlier list"
        );
        assert_eq!(tally.more_to_ask(), BTreeSet::from([node(5), node(6)]));
        tally.record(node(5), reports(&five(), true, true, &[head(1)]));
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Acknowledged { replicas: 3, settled: false }));
        tally.record(node(2), reports(&five(), true, true, &[head(1)]));
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Acknowledged { replicas: 4, settled: true }));
    }

    #[test]
    fn a_write_needs_all_nodes_of_a_merged_list() {
        let mut tally = QuorumTally::new(five());
        let past = vec![five(); potluck_proto::replica::PAST_LIMIT];
        for number in 0..5 {
            assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Undecided), "after {number} answers");
            let heard =
                ReplicaAnswer { list: five().id(), settled: false, past: past.clone(), loss: 0, forgotten: false };
            tally.record(
                node(number),
                ReplicaReply::Heads { heard, heads: vec![head(1)], revoked: Vec::new(), accepted: true },
            );
        }
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Acknowledged { replicas: 5, settled: false }));
    }

    #[test]
    fn a_newer_head_dominates_but_a_bare_no_does_not() {
        let mut tally = QuorumTally::new(five());
        tally.record(node(0), reports(&five(), true, false, &[]));
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Undecided));
        tally.record(node(1), reports(&five(), true, false, &[head(2)]));
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Dominated));
    }

    #[test]
    fn a_vault_is_behind_until_a_head_accepts_that() {
        let mut tally = QuorumTally::new(five());
        let heard = ReplicaAnswer { list: five().id(), settled: true, past: Vec::new(), loss: 2, forgotten: false };
        tally.record(node(0), ReplicaReply::Heads { heard, heads: Vec::new(), revoked: Vec::new(), accepted: false });
        tally.record(node(1), reports(&five(), true, false, &[head(1)]));
        let behind = |accepted: u64| {
            let mut vector = VersionVector::default();
            vector.set(ACCEPTED_LOSSES_SLOT, accepted);
            let mut heads = HeadSet::default();
            heads.offer(Head { vector, ..(*head(1)).clone() }.sign(&SecretKey::from_seed(&[2; 32])));
            tally.is_behind(&heads)
        };
        assert_eq!([1, 2, 3].map(behind), [true, false, false]);
    }

    #[test]
    fn refusals_end_a_write_only_when_no_quorum_is_left() {
        let mut tally = QuorumTally::new(five());
        let no = |code| ReplicaReply::Refused(wire::Error::new(code, "no"));
        (0..2).for_each(|number| tally.record(node(number), no(Code::Revoked)));
        tally.record(node(2), no(Code::Overloaded));
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Undecided));
        tally.record(node(3), no(Code::Revoked));
        assert!(matches!(tally.write_outcome(&head(1)), WriteOutcome::Refused(error) if error.code() == Code::Revoked));
    }
}
