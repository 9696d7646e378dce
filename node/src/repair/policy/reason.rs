//! Explains why a stripe still lacks shards, as a pure function of what repair knows.
//!
//! The reason of every such stripe appears in the node's status and metrics, so that none stays unrepaired unnoticed.

use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

use super::plan::RepairObstacle;

/// What repair knows about a stripe that lacks shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShortageFacts {
    /// Why its repair plan has no steps (shards to revive or rebuild); `None` if it has some.
    pub(crate) obstacle: Option<RepairObstacle>,
    /// Whether its rebuilt shards did not match its header.
    pub(crate) malformed: bool,
    /// Whether repair is still waiting for absent nodes to return.
    pub(crate) waits: bool,
    /// Whether nodes refuse its shards because its vault has used up its quota.
    pub(crate) over_quota: bool,
    /// Whether this node reaches more than half of the ring.
    pub(crate) majority: bool,
}

/// Returns why the stripe still lacks shards.
#[must_use]
pub(crate) fn reason(facts: ShortageFacts) -> Reason {
    match facts.obstacle {
        _ if facts.malformed => Reason::Malformed,
        None if facts.waits => Reason::Away,
        None => Reason::Repairing,
        Some(RepairObstacle::AbsentHolders) => Reason::Away,
        // The unreachable nodes may have the shards, or the free space.
        Some(_) if !facts.majority => Reason::CutOff,
        Some(RepairObstacle::TooFewShards) => Reason::TooFewShards,
        Some(RepairObstacle::TooFewNodes) => Reason::TooFewNodes,
        Some(RepairObstacle::NoSpace) if facts.over_quota => Reason::Quota,
        Some(RepairObstacle::NoSpace) => Reason::Full,
    }
}

/// How much a stripe lacks, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deficit {
    /// Why the shards are still missing.
    pub(crate) reason: Reason,
    /// Bytes of its missing shards.
    pub(crate) bytes: u64,
    /// When repair stops waiting for absent holders, if it is waiting.
    pub(crate) until: Option<Instant>,
    /// Whether repair is waiting, but has too few nodes with free space to restore all n shards afterwards.
    pub(crate) is_blocked: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACTS: ShortageFacts =
        ShortageFacts { obstacle: None, malformed: false, waits: false, over_quota: false, majority: true };

    #[test]
    fn a_plan_with_steps_is_being_repaired_or_waiting() {
        assert_eq!(reason(FACTS), Reason::Repairing);
        assert_eq!(reason(ShortageFacts { waits: true, ..FACTS }), Reason::Away);
        // A minority repairs too, since an extra shard does no harm.
        assert_eq!(reason(ShortageFacts { majority: false, ..FACTS }), Reason::Repairing);
        assert_eq!(reason(ShortageFacts { malformed: true, ..FACTS }), Reason::Malformed);
    }

    #[test]
    fn a_plan_without_steps_names_its_obstacle() {
        let of = |hindrance, facts| reason(ShortageFacts { obstacle: Some(hindrance), ..facts });
        let expected = [
            (RepairObstacle::AbsentHolders, Reason::Away),
            (RepairObstacle::TooFewShards, Reason::TooFewShards),
            (RepairObstacle::TooFewNodes, Reason::TooFewNodes),
            (RepairObstacle::NoSpace, Reason::Full),
        ];
        for (hindrance, reason) in expected {
            assert_eq!(of(hindrance, FACTS), reason);
            assert_eq!(of(hindrance, ShortageFacts { malformed: true, ..FACTS }), Reason::Malformed);
        }
        assert_eq!(of(RepairObstacle::NoSpace, ShortageFacts { over_quota: true, ..FACTS }), Reason::Quota);
        assert_eq!(of(RepairObstacle::TooFewNodes, ShortageFacts { over_quota: true, ..FACTS }), Reason::TooFewNodes);
        let alone = ShortageFacts { majority: false, ..FACTS };
        assert_eq!(of(RepairObstacle::TooFewNodes, alone), Reason::CutOff);
        assert_eq!(of(RepairObstacle::AbsentHolders, alone), Reason::Away);
    }
}
