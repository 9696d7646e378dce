//! Casts and counts the nodes' votes on the cluster's scheme. The median vote is in force.
//!
//! Each *vetted* node (known for 30 days, or confirmed by the cluster key) puts its vote into its *advertisement*, a
//! signed entry of the member table. So no particular node has to be up for the scheme to change, and a stolen node
//! that may invite has one vote like any other. A cluster whose votes decide is said to *record* its scheme; in any
//! other, the *planner* computes it. Layout: FORMAT.md, "Advertisements".
//!
//! A vote has a *decision* for the current ring and one for the `former` ring. A decision is a scheme with a *reserve*,
//! the space that a very small cluster keeps free for further copies. A *choice* is a scheme that a person has picked.

use super::CapacityModel;
use crate::capacity::planner::failures_tolerated;
use crate::id::NodeId;
use crate::member::{MemberTable, SignedRecord};
use crate::records::advertisement::{CapacityReserve, RingDecision, SchemeVote};
use crate::stripe::Scheme;

/// A cluster with more vetted nodes than this does not vote. There, one node hardly changes the planner's result.
pub const VOTERS_LIMIT: usize = 32;

/// With this many sixteenths of the disk in use, a founder stores more than a share would hold with three copies.
const TOO_FULL_FOR_THREE: u8 = 3;

/// Why a person may not choose a scheme for the cluster.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "their messages describe them")]
pub enum SchemeChoiceError {
    #[error("a cluster of more than {VOTERS_LIMIT} machines records no scheme: see 'potluck vault scheme'")]
    TooLarge,
    #[error("{scheme} needs {} machines, and the club has {machines}", scheme.n())]
    TooWide { scheme: Scheme, machines: usize },
    #[error("{0} has less parity than data, so a backup would need nearly all machines")]
    TooLittleParity(Scheme),
}

pub(crate) fn vote_of(table: &MemberTable, node: &NodeId) -> Option<SchemeVote> {
    table.advertisement(node)?.capabilities.vote
}

/// Returns the members whose last record names a version before 0.6. The transport refuses them until they upgrade.
pub fn outdated_nodes(table: &MemberTable) -> impl Iterator<Item = NodeId> + '_ {
    table.members().filter(|record| record.is_older_than(6)).map(SignedRecord::node)
}

impl SchemeVote {
    /// Translates this vote to the `ring` with this hash, which has `vetted` vetted nodes.
    ///
    /// If the ring is the previous one again, the previous decision comes back, unless it tolerates fewer failures on
    /// the vetted nodes alone: a thief could make up a node that looks like a lost one. If it has at least as much
    /// parity, and is weaker only until new nodes are vetted, it stays in `former` and comes back then.
    pub(crate) fn on_ring(self, ring: u64, vetted: usize) -> Self {
        let losses = |decided: &RingDecision| failures_tolerated(decided.decision.scheme, vetted);
        let before = if self.current.ring == ring { None } else { Some(self.current) };
        let staying = RingDecision { ring, ..self.current };
        let (current, former) = match self.former.filter(|former| former.ring == ring) {
            Some(former) if losses(&former) >= losses(&self.current) => (former, before),
            Some(former) if former.decision.scheme.m() >= self.current.decision.scheme.m() => (staying, Some(former)),
            _ => (staying, before.or(self.former)),
        };
        Self { current, former, choice: self.choice }
    }
}

impl CapacityModel {
    /// Returns the nodes whose votes count.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.iter().filter(|(_, machine)| !machine.is_unvetted).map(|(node, _)| node)
    }

    /// Whether the nodes' votes decide. If not, the planner does.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    /// Fails unless a person may choose this scheme.
    pub fn check_choice(&self, _table: &MemberTable, scheme: Scheme) -> Result<(), SchemeChoiceError> {
        match self.nodes.len() {
            _ if self.voters().count() > VOTERS_LIMIT => Err(SchemeChoiceError::TooLarge),
            machines if scheme.n() > machines => Err(SchemeChoiceError::TooWide { scheme, machines }),
            2.. if scheme.k() > scheme.m() => Err(SchemeChoiceError::TooLittleParity(scheme)),
            _ => Ok(()),
        }
    }

    /// Hashes the nodes' zones and capacities, but not their ids. So replacing a node by an equal one changes nothing.
    pub(crate) fn hash_of_ring(&self) -> u64 {
        let mut machines = Vec::from_iter(self.ring().map(|(disk, _)| (&disk.profile.zone, disk.profile.capacity)));
        machines.sort_unstable();
        let mut hasher = blake3::Hasher::new();
        for (zone, capacity) in machines {
            hasher.update(&(zone.len() as u64).to_le_bytes()).update(zone.as_bytes()).update(&capacity.to_le_bytes());
        }
        hasher.finalize().as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    /// Whether each voter has been seen since the ring last changed: it has voted on this ring, or it `is_up` now.
    ///
    /// A change of scheme must wait for that. Otherwise it could count both a dead node and its successor.
    #[must_use]
    pub fn has_seen_all_voters(&self, is_up: impl Fn(&NodeId) -> bool) -> bool {
        let mut voters = self.nodes.iter().filter(|(_, machine)| !machine.is_unvetted);
        self.is_recorded && voters.all(|(node, machine)| machine.voted_on == Some(self.ring_hash) || is_up(node))
    }

    /// Returns a node's vote as it applies to the current ring. A person's later choice replaces it.
    fn counted_vote(&self, table: &MemberTable, node: &NodeId) -> Option<SchemeVote> {
        let vote = vote_of(table, node)?;
        Some(match self.choice {
            Some(choice) if choice.number != vote.choice => SchemeVote {
                current: RingDecision { decision: choice.scheme.into(), ring: self.ring_hash },
                former: None,
                choice: choice.number,
            },
            _ => vote.on_ring(self.ring_hash, self.voters().count()),
        })
    }

    /// Returns the median vote. If the votes are split evenly, the safer scheme wins.
    ///
    /// Returns `None` if the cluster is too large to vote, or if fewer nodes have voted than have restarted without
    /// voting. So after an upgrade from a version that did not vote, the first vote does not decide alone.
    pub(crate) fn median_vote(&self, table: &MemberTable) -> Option<SchemeVote> {
        if self.voters().count() > VOTERS_LIMIT {
            return None;
        }
        let scheme = |vote: &SchemeVote| vote.current.decision.scheme;
        let mut votes = Vec::from_iter(self.voters().filter_map(|node| self.counted_vote(table, node)));
        // Ignore votes for a scheme with more data than parity shards, except for 1+0.
        votes.retain(|vote| scheme(vote).k() <= scheme(vote).m().max(1));
        votes.sort_by_key(|vote| (scheme(vote).m(), scheme(vote).k(), vote.current.decision.reserve));

        let has_restarted = |node: &NodeId| table.record(node).is_some_and(|record| record.start_count > 1);
        let silent = self.voters().filter(|node| has_restarted(node) && vote_of(table, node).is_none()).count();
        (!votes.is_empty() && votes.len() >= silent).then(|| votes[votes.len() / 2])
    }

    /// Returns the vote that `node` should cast for the current scheme; `None` if the cluster is too large to vote.
    #[must_use]
    pub fn vote(&self, table: &MemberTable, node: NodeId) -> Option<SchemeVote> {
        let record = table.record(&node)?;
        if !self.is_recorded && self.voters().count() > VOTERS_LIMIT {
            return None;
        }
        let earlier = self.counted_vote(table, &node);
        let mut decision = self.decision;
        if self.is_founding {
            // A founder who stored data before the first vote keeps the whole disk, without a reserve.
            let expects_friends = earlier.map_or(record.fill == 0, |_| decision.reserve != CapacityReserve::None);
            let reserve =
                if record.fill < TOO_FULL_FOR_THREE { CapacityReserve::ForThree } else { CapacityReserve::ForTwo };
            decision.reserve = if expects_friends { reserve } else { CapacityReserve::None };
        }
        let has_moved = earlier.is_some_and(|vote| vote.current.decision.scheme != decision.scheme);
        Some(SchemeVote {
            current: RingDecision { decision, ring: self.ring_hash },
            // Each node uses its own former vote. If it copied the median's, one stolen node could invent a history.
            former: earlier.and_then(|vote| vote.former).filter(|former| former.ring != self.ring_hash || !has_moved),
            choice: self.choice.map_or(0, |choice| choice.number),
        })
    }
}
