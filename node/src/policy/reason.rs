//! Explains why a stripe still lacks shards, as a pure function of what repair knows.
//!
//! The reason of every such stripe appears in the node's status and metrics, so that none stays unrepaired unnoticed.

use potluck_proto::short::Reason;
use tokio::time::Instant;

use super::plan::Hindrance;

/// What repair knows about a stripe that lacks shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Known {
    /// Why its plan has no steps; `None` if it has some.
    pub hindrance: Option<Hindrance>,
    /// Whether its rebuilt shards did not match its header.
    pub malformed: bool,
    /// Whether its grace period is still running.
    pub waits: bool,
    /// Whether nodes refuse its shards because its vault has used up its quota.
    pub over_quota: bool,
    /// Whether this node reaches more than half of the ring.
    pub majority: bool,
}

/// Returns why the stripe is not whole yet.
#[must_use]
pub fn reason(facts: Known) -> Reason {
    match facts.hindrance {
        _ if facts.malformed => Reason::Malformed,
        None if facts.waits => Reason::Away,
        None => Reason::Repairing,
        Some(Hindrance::Sleepers) => Reason::Away,
        // The unreachable nodes may have the shards, or the free space.
        Some(_) if !facts.majority => Reason::CutOff,
        Some(Hindrance::Shards) => Reason::TooFewShards,
        Some(Hindrance::Nodes) => Reason::TooFewNodes,
        Some(Hindrance::Room) if facts.over_quota => Reason::Quota,
        Some(Hindrance::Room) => Reason::Full,
    }
}

/// How much a stripe lacks, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lack {
    /// Why the shards are still missing.
    pub reason: Reason,
    /// Bytes of its missing shards.
    pub bytes: u64,
    /// When repair stops waiting for absent holders, if it is waiting.
    pub until: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACTS: Known = Known { hindrance: None, malformed: false, waits: false, over_quota: false, majority: true };

    #[test]
    fn a_plan_with_steps_is_being_repaired_or_waiting() {
        assert_eq!(reason(FACTS), Reason::Repairing);
        assert_eq!(reason(Known { waits: true, ..FACTS }), Reason::Away);
        // A minority repairs too, since an extra shard does no harm.
        assert_eq!(reason(Known { majority: false, ..FACTS }), Reason::Repairing);
        assert_eq!(reason(Known { malformed: true, ..FACTS }), Reason::Malformed);
    }

    #[test]
    fn a_plan_without_steps_names_its_obstacle() {
        let of = |hindrance, facts| reason(Known { hindrance: Some(hindrance), ..facts });
        let expected = [
            (Hindrance::Sleepers, Reason::Away),
            (Hindrance::Shards, Reason::TooFewShards),
            (Hindrance::Nodes, Reason::TooFewNodes),
            (Hindrance::Room, Reason::Full),
        ];
        for (hindrance, reason) in expected {
            assert_eq!(of(hindrance, FACTS), reason);
            assert_eq!(of(hindrance, Known { malformed: true, ..FACTS }), Reason::Malformed);
        }
        assert_eq!(of(Hindrance::Room, Known { over_quota: true, ..FACTS }), Reason::Quota);
        assert_eq!(of(Hindrance::Nodes, Known { over_quota: true, ..FACTS }), Reason::TooFewNodes);
        let alone = Known { majority: false, ..FACTS };
        assert_eq!(of(Hindrance::Nodes, alone), Reason::CutOff);
        assert_eq!(of(Hindrance::Sleepers, alone), Reason::Away);
    }
}
