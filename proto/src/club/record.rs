//! The votes that record a cluster's scheme.
//!
//! A vote is a part of the node's advertisement, which released nodes pass on unread. So no inviter has to be up, and a
//! stolen one has one vote like any other. Layout: FORMAT.md, "Whereabouts".

use super::Club;
use crate::advertisement::{Reserve, RingDecision, SchemeVote};
use crate::id::NodeId;
use crate::member::{MemberTable, SignedRecord};
use crate::planner::losses_survived;
use crate::stripe::Scheme;

/// A cluster with more vetted machines records no scheme. One machine hardly changes what the planner finds there.
pub const VOTERS_LIMIT: usize = 32;

/// With so many sixteenths of its disk in use, a founder has more than a share of three copies would hold.
const TOO_FULL_FOR_THREE: u8 = 3;

/// Why a cluster cannot take a scheme.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "their messages describe them")]
pub enum ChoiceError {
    #[error("a cluster of more than {VOTERS_LIMIT} machines records no scheme: see 'potluck vault scheme'")]
    TooLarge,
    #[error("{scheme} needs {} machines, and the club has {machines}", scheme.n())]
    TooWide { scheme: Scheme, machines: usize },
    #[error("{0} has less parity than data, so a backup would need nearly all machines")]
    TooLittleParity(Scheme),
}

pub(super) fn vote_of(table: &MemberTable, node: &NodeId) -> Option<SchemeVote> {
    table.advertisement(node)?.capabilities.vote
}

/// Returns the members whose last record names a version before 0.6. The transport refuses them until they upgrade.
pub fn outdated_nodes(table: &MemberTable) -> impl Iterator<Item = NodeId> + '_ {
    table.members().filter(|record| record.is_older_than(6)).map(SignedRecord::node)
}

impl SchemeVote {
    /// What this vote means on a `ring` with so many `vetted` machines. A scheme returns with its ring, unless it is
    /// weaker on those. A thief could make a machine up that looks like a lost one. So it may have to wait, as the
    /// former decision for the present ring.
    pub(super) fn on_ring(self, ring: u64, vetted: usize) -> Self {
        let losses = |held: &RingDecision| losses_survived(held.decision.scheme, vetted);
        let before = if self.present.ring == ring { None } else { Some(self.present) };
        let staying = RingDecision { ring, ..self.present };
        let (present, former) = match self.former.filter(|former| former.ring == ring) {
            Some(former) if losses(&former) >= losses(&self.present) => (former, before),
            Some(former) if former.decision.scheme.m() >= self.present.decision.scheme.m() => (staying, Some(former)),
            _ => (staying, before.or(self.former)),
        };
        Self { present, former, choice: self.choice }
    }
}

impl Club {
    pub(super) fn voters(&self) -> impl Iterator<Item = &NodeId> {
        self.machines.iter().filter(|(_, machine)| !machine.is_new).map(|(node, _)| node)
    }

    /// Whether the nodes' votes decide. If not, the planner does.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    /// Fails unless a person may choose this scheme.
    pub fn check_choice(&self, _table: &MemberTable, scheme: Scheme) -> Result<(), ChoiceError> {
        match self.machines.len() {
            _ if self.voters().count() > VOTERS_LIMIT => Err(ChoiceError::TooLarge),
            machines if scheme.n() > machines => Err(ChoiceError::TooWide { scheme, machines }),
            2.. if scheme.k() > scheme.m() => Err(ChoiceError::TooLittleParity(scheme)),
            _ => Ok(()),
        }
    }

    /// Stands for the machines' zones and sizes. So an equal replacement leaves it as it is.
    pub(super) fn hash_of_ring(&self) -> u64 {
        let mut machines = Vec::from_iter(self.ring().map(|(disk, _)| (&disk.machine.zone, disk.machine.capacity)));
        machines.sort_unstable();
        let mut hasher = blake3::Hasher::new();
        for (zone, capacity) in machines {
            hasher.update(&(zone.len() as u64).to_le_bytes()).update(zone.as_bytes()).update(&capacity.to_le_bytes());
        }
        hasher.finalize().as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    /// Whether each voter was heard since the ring last changed: it has voted on this ring, or it `is_up` now.
    ///
    /// A move must wait for that, or it could count on a dead machine beside its successor.
    #[must_use]
    pub fn has_heard_all(&self, is_up: impl Fn(&NodeId) -> bool) -> bool {
        let mut voters = self.machines.iter().filter(|(_, machine)| !machine.is_new);
        self.is_recorded && voters.all(|(node, machine)| machine.voted_on == Some(self.ring_hash) || is_up(node))
    }

    /// What a node's vote means now. A person's later choice takes its place.
    fn counted_vote(&self, table: &MemberTable, node: &NodeId) -> Option<SchemeVote> {
        let vote = vote_of(table, node)?;
        Some(match self.choice {
            Some(choice) if choice.number != vote.choice => SchemeVote {
                present: RingDecision { decision: choice.scheme.into(), ring: self.ring_hash },
                former: None,
                choice: choice.number,
            },
            _ => vote.on_ring(self.ring_hash, self.voters().count()),
        })
    }

    /// `None` unless as many nodes have voted as have just been upgraded. Between two
    /// halves the safer scheme wins.
    pub(super) fn median_vote(&self, table: &MemberTable) -> Option<SchemeVote> {
        if self.voters().count() > VOTERS_LIMIT {
            return None;
        }
        let scheme = |vote: &SchemeVote| vote.present.decision.scheme;
        let mut votes = Vec::from_iter(self.voters().filter_map(|node| self.counted_vote(table, node)));
        votes.retain(|vote| scheme(vote).k() <= scheme(vote).m().max(1));
        votes.sort_by_key(|vote| (scheme(vote).m(), scheme(vote).k(), vote.present.decision.reserve));
        let has_restarted = |node: &NodeId| table.record(node).is_some_and(|record| record.life > 1);
        let silent = self.voters().filter(|node| has_restarted(node) && vote_of(table, node).is_none()).count();
        (!votes.is_empty() && votes.len() >= silent).then(|| votes[votes.len() / 2])
    }

    /// The vote of a `node` for the present scheme; `None` if the cluster records none.
    #[must_use]
    pub fn vote(&self, table: &MemberTable, node: NodeId) -> Option<SchemeVote> {
        let record = table.record(&node)?;
        if !self.is_recorded && self.voters().count() > VOTERS_LIMIT {
            return None;
        }
        let earlier = self.counted_vote(table, &node);
        let mut decision = self.decision;
        if self.is_founding {
            // A founder who has filled its node before an upgrade keeps all of it.
            let awaits = earlier.map_or(record.fill == 0, |_| decision.reserve != Reserve::None);
            let reserve = if record.fill < TOO_FULL_FOR_THREE { Reserve::ForThree } else { Reserve::ForTwo };
            decision.reserve = if awaits { reserve } else { Reserve::None };
        }
        let has_moved = earlier.is_some_and(|vote| vote.present.decision.scheme != decision.scheme);
        Some(SchemeVote {
            present: RingDecision { decision, ring: self.ring_hash },
            // Each node goes by its own memory. In the median vote, one stolen node could make a past up.
            former: earlier.and_then(|vote| vote.former).filter(|former| former.ring != self.ring_hash || !has_moved),
            choice: self.choice.map_or(0, |choice| choice.number),
        })
    }
}
