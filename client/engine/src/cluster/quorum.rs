//! Decides which replies of head replicas form a quorum, and which heads win. This file sends nothing.
//!
//! - The *replica list* (`list`) is the set of nodes that keep a vault's heads. It changes as nodes join and leave.
//! - A replica is *settled* once it has caught up after the last change of the list. Only settled replicas that have
//!   the caller's list count towards a read's quorum.
//! - An unsettled replica names the *past lists* whose heads it has yet to fetch. A write that relies on that replica
//!   needs a quorum of each past list too.
//! - A head *includes* another if its version vector is at least as new in every entry. A head is *maximal* if no other
//!   head includes it.
//!
//! Heads count from any sender. They are signed, so a liar can withhold one but not forge one.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::head::{Causality, HeadSet, SignedHead};
use potluck_proto::id::{HeadId, NodeId};
use potluck_proto::placement::quorum::head_faults;
use potluck_proto::replica::{ReplicaAnswer, ReplicaList, RequiredList};
use potluck_proto::wire::{self, Code};

/// One replica's reply.
#[derive(Debug, Clone)]
pub(super) enum ReplicaReply {
    /// The replica reported its heads.
    Heads {
        /// The replica's list, and whether it is settled.
        status: ReplicaAnswer,
        /// The genuine heads that it holds.
        heads: Vec<SignedHead>,
        /// Heads of revoked devices. One counts only if so many replicas hold it that it may have reached a write
        /// quorum before the revocation. Otherwise a thief could sign one today and have a single replica present it.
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
    replies: BTreeMap<NodeId, ReplicaReply>,
}

/// The result of a write.
#[derive(Debug, Clone)]
pub(super) enum WriteOutcome {
    /// A quorum has the head, and so does a quorum of each past list that is still needed.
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
        Self { list, replies: BTreeMap::new() }
    }

    pub(super) fn list(&self) -> &ReplicaList {
        &self.list
    }

    /// Records a node's reply.
    pub(super) fn record(&mut self, node: NodeId, reply: ReplicaReply) {
        self.replies.insert(node, reply);
        self.promote_revoked_heads();
    }

    /// Moves each head of a revoked device to the valid heads, once so many replicas have reported it that it may have
    /// been acknowledged.
    fn promote_revoked_heads(&mut self) {
        let mut holders: BTreeMap<HeadId, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, reply) in &self.replies {
            if let ReplicaReply::Heads { heads, revoked, .. } = reply {
                for head in heads.iter().chain(revoked) {
                    holders.entry(head.id()).or_default().insert(*node);
                }
            }
        }
        for reply in self.replies.values_mut() {
            if let ReplicaReply::Heads { heads, revoked, .. } = reply {
                heads.extend(revoked.extract_if(.., |head| self.list.may_have_acknowledged(&holders[&head.id()])));
            }
        }
    }

    /// Returns the replies that reported heads.
    fn reports(&self) -> impl Iterator<Item = HeadReport<'_>> {
        self.replies.iter().filter_map(|(node, reply)| match reply {
            ReplicaReply::Heads { status, heads, accepted, .. } => {
                Some(HeadReport { node: *node, status, heads, accepted: *accepted })
            }
            ReplicaReply::Refused(_) | ReplicaReply::Unreachable => None,
        })
    }

    /// Counts the replicas of the list that reported their heads.
    pub(super) fn answered_count(&self) -> usize {
        self.reports().filter(|report| self.list.contains(&report.node)).count()
    }

    /// Returns the replicas of the list that have not reported their heads, including those that have refused.
    pub(super) fn silent(&self) -> impl Iterator<Item = NodeId> {
        let reports = |node: &NodeId| matches!(self.replies.get(node), Some(ReplicaReply::Heads { .. }));
        self.list.members().filter(move |node| !reports(node))
    }

    /// Whether the call to a node has neither returned nor failed yet.
    pub(super) fn is_awaited(&self, node: &NodeId) -> bool {
        !self.replies.contains_key(node)
    }

    /// Counts the replicas that are settled on the caller's list.
    pub(super) fn settled_count(&self) -> usize {
        self.settled_reports().count()
    }

    fn settled_reports(&self) -> impl Iterator<Item = HeadReport<'_>> {
        let id = self.list.id();
        self.reports()
            .filter(move |report| self.list.contains(&report.node) && report.status.settled && report.status.list == id)
    }

    /// Whether a read has its quorum.
    pub(super) fn has_quorum(&self) -> bool {
        self.settled_count() >= self.list.quorum()
    }

    /// Whether the vault may have lost acknowledged heads, because too many replicas were lost at once.
    ///
    /// Replicas number such losses, and the owner accepts a loss by recording its number in a head. If the replicas
    /// report loss 2 and `heads` record only loss 1, the second loss is still open. It is believed only if more
    /// replicas report it than could be lying.
    pub(super) fn may_have_lost_heads(&self, heads: &HeadSet) -> bool {
        let last_accepted_loss = heads.accepted_loss_count();
        let witnesses = self
            .reports()
            .filter(|report| self.list.contains(&report.node) && report.status.loss_number > last_accepted_loss);
        let max_faulty_replicas = head_faults(self.list.len());
        witnesses.count() > max_faulty_replicas
    }

    /// Returns a replica that has another list, so that the caller can exchange member tables with it.
    pub(super) fn node_with_other_list(&self) -> Option<NodeId> {
        let id = self.list.id();
        let differs = |reply: &ReplicaReply| match reply {
            ReplicaReply::Heads { status, .. } => status.list != id,
            ReplicaReply::Refused(error) => error.code() == Code::StaleList,
            ReplicaReply::Unreachable => false,
        };
        self.replies.iter().find(|(_, reply)| differs(reply)).map(|(node, _)| *node)
    }

    /// Adds all reported heads to `heads`.
    pub(super) fn add_reported_heads_to(&self, heads: &mut HeadSet) {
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

    /// Whether a quorum holds each maximal head, so that a read need not send any of them to the other replicas.
    pub(super) fn needs_no_write_back(&self) -> bool {
        let mut heads = HeadSet::default();
        self.add_reported_heads_to(&mut heads);
        heads.iter().all(|head| self.quorum_holds(&head.id()))
    }

    /// Counts the replicas of the list that accepted the head.
    pub(super) fn accepted_count(&self) -> usize {
        self.acceptors().iter().filter(|node| self.list.contains(node)).count()
    }

    /// Returns the nodes that accepted the head under the caller's list.
    fn acceptors(&self) -> BTreeSet<NodeId> {
        let id = self.list.id();
        self.reports().filter(|report| report.accepted && report.status.list == id).map(|report| report.node).collect()
    }

    /// Returns the past lists that also need a quorum, because an accepting replica has not caught up with them yet.
    fn past_lists(&self) -> BTreeSet<RequiredList<'_>> {
        let unsettled = self.reports().filter(|report| report.accepted && !report.status.settled);
        unsettled.flat_map(|report| RequiredList::all(&report.status.past)).collect()
    }

    /// Returns the nodes of past lists that were not asked yet.
    pub(super) fn more_to_ask(&self) -> BTreeSet<NodeId> {
        let past = self.past_lists().into_iter().flat_map(|past_list| past_list.list.members());
        past.filter(|node| !self.list.contains(node) && !self.replies.contains_key(node)).collect()
    }

    /// Evaluates the replies so far to a write of `head`.
    pub(super) fn write_outcome(&self, head: &SignedHead) -> WriteOutcome {
        let acceptors = self.acceptors();
        let has_quorum = |past_list: RequiredList<'_>| {
            past_list.list.members().filter(|node| acceptors.contains(node)).count() >= past_list.quorum()
        };
        let settled = self.settled_reports().filter(|report| report.accepted).count() >= self.list.quorum();
        let replicas = self.accepted_count();
        // A settled quorum has already caught up with the past lists, so the write need not reach those.
        if replicas >= self.list.quorum() && (settled || self.past_lists().into_iter().all(has_quorum)) {
            return WriteOutcome::Acknowledged { replicas, settled };
        }

        let is_newer = |other: &SignedHead| head.compare(other) == Causality::Before;
        if self.reports().any(|report| report.heads.iter().any(is_newer)) {
            return WriteOutcome::Dominated;
        }

        match self.decisive_refusal() {
            Some(error) => WriteOutcome::Refused(error.clone()),
            None => WriteOutcome::Undecided,
        }
    }

    /// Returns a permanent refusal, if more replicas have refused than could be lying, and the rest are not a quorum.
    fn decisive_refusal(&self) -> Option<&wire::Error> {
        let mut refusals = Vec::new();
        for (node, reply) in &self.replies {
            if let ReplicaReply::Refused(error) = reply
                && self.list.contains(node)
                && is_permanent(error.code())
            {
                refusals.push(error);
            }
        }
        let max_faulty_replicas = head_faults(self.list.len());
        let remaining_replicas = self.list.len() - refusals.len();
        let is_decisive = refusals.len() > max_faulty_replicas && remaining_replicas < self.list.quorum();
        if is_decisive { refusals.first().copied() } else { None }
    }
}

/// Whether a refusal with this code is permanent, so that a retry is pointless.
fn is_permanent(code: Code) -> bool {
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
        let status = ReplicaAnswer { list: list.id(), settled, past: Vec::new(), loss_number: 0, forgotten: false };
        ReplicaReply::Heads { status, heads: heads.to_vec(), revoked: Vec::new(), accepted }
    }

    #[test]
    fn a_revoked_devices_head_counts_if_it_may_have_been_acknowledged() {
        let list = ReplicaList::new((0..7).map(node));
        let mut tally = QuorumTally::new(list.clone());
        let mut reports = |number: u8, counters: &[u64]| {
            let status =
                ReplicaAnswer { list: list.id(), settled: true, past: Vec::new(), loss_number: 0, forgotten: false };
            let revoked = counters.iter().map(|counter| head(*counter)).collect();
            tally.record(node(number), ReplicaReply::Heads { status, heads: Vec::new(), revoked, accepted: false });
            let mut heads = HeadSet::default();
            tally.add_reported_heads_to(&mut heads);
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
        assert_eq!(tally.node_with_other_list(), None);
        tally.record(node(3), reports(&ReplicaList::new([node(3)]), true, false, &[]));
        assert!(!tally.has_quorum());
        assert_eq!(tally.node_with_other_list(), Some(node(3)));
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
        let status =
            ReplicaAnswer { list: five().id(), settled: false, past: vec![past], loss_number: 0, forgotten: false };
        tally
            .record(node(4), ReplicaReply::Heads { status, heads: vec![head(1)], revoked: Vec::new(), accepted: true });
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
            let status = ReplicaAnswer {
                list: five().id(),
                settled: false,
                past: past.clone(),
                loss_number: 0,
                forgotten: false,
            };
            tally.record(
                node(number),
                ReplicaReply::Heads { status, heads: vec![head(1)], revoked: Vec::new(), accepted: true },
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
        let status =
            ReplicaAnswer { list: five().id(), settled: true, past: Vec::new(), loss_number: 2, forgotten: false };
        tally.record(node(0), ReplicaReply::Heads { status, heads: Vec::new(), revoked: Vec::new(), accepted: false });
        tally.record(node(1), reports(&five(), true, false, &[head(1)]));
        let behind = |accepted: u64| {
            let mut vector = VersionVector::default();
            vector.set(ACCEPTED_LOSSES_SLOT, accepted);
            let mut heads = HeadSet::default();
            heads.offer(Head { vector, ..(*head(1)).clone() }.sign(&SecretKey::from_seed(&[2; 32])));
            tally.may_have_lost_heads(&heads)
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
