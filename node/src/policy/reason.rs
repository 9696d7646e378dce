//! Explains why a stripe still lacks shards, as a pure function of what repair knows.
//!
//! Every short stripe's reason goes to the node's status and metrics, so none stays short unnoticed.

use potluck_proto::short::Reason;
use tokio::time::Instant;

use super::plan::Hindrance;

/// The facts about a short stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Known {
    /// Why its plan has no steps; `None` if it has some.
    pub hindrance: Option<Hindrance>,
    /// Its rebuilt shards did not match its header.
    pub malformed: bool,
    /// Its repair is not due yet.
    pub waits: bool,
    /// Nodes refuse its shards because its vault has used up its quota.
    pub over_quota: bool,
    /// Whether this node reaches more than half of the ring.
    pub majority: bool,
}

/// Why the stripe is not whole yet.
#[must_use]
pub fn reason(known: Known) -> Reason {
    match known.hindrance {
        _ if known.malformed => Reason::Malformed,
        None if known.waits => Reason::Away,
        None => Reason::Repairing,
        Some(Hindrance::Sleepers) => Reason::Away,
        // The unreachable nodes may have the shards, or the room.
        Some(_) if !known.majority => Reason::CutOff,
        Some(Hindrance::Shards) => Reason::TooFewShards,
        Some(Hindrance::Nodes) => Reason::TooFewNodes,
        Some(Hindrance::Room) if known.over_quota => Reason::Quota,
        Some(Hindrance::Room) => Reason::Full,
    }
}

/// How much a stripe lacks, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lack {
    /// Why it is still short.
    pub reason: Reason,
    /// Bytes of its missing shards.
    pub bytes: u64,
    /// When repair stops waiting for absent holders, if it is waiting.
    pub until: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: Known = Known { hindrance: None, malformed: false, waits: false, over_quota: false, majority: true };

    #[test]
    fn what_has_steps_is_repaired_now_or_waits() {
        assert_eq!(reason(KNOWN), Reason::Repairing);
        assert_eq!(reason(Known { waits: true, ..KNOWN }), Reason::Away);
        // A minority repairs too, since an extra shard does no harm.
        assert_eq!(reason(Known { majority: false, ..KNOWN }), Reason::Repairing);
        assert_eq!(reason(Known { malformed: true, ..KNOWN }), Reason::Malformed);
    }

    #[test]
    fn what_has_none_says_what_would_help() {
        let of = |hindrance, known| reason(Known { hindrance: Some(hindrance), ..known });
        let expected = [
            (Hindrance::Sleepers, Reason::Away),
            (Hindrance::Shards, Reason::TooFewShards),
            (Hindrance::Nodes, Reason::TooFewNodes),
            (Hindrance::Room, Reason::Full),
        ];
        for (hindrance, reason) in expected {
            assert_eq!(of(hindrance, KNOWN), reason);
            assert_eq!(of(hindrance, Known { malformed: true, ..KNOWN }), Reason::Malformed);
        }
        assert_eq!(of(Hindrance::Room, Known { over_quota: true, ..KNOWN }), Reason::Quota);
        assert_eq!(of(Hindrance::Nodes, Known { over_quota: true, ..KNOWN }), Reason::TooFewNodes);
        let alone = Known { majority: false, ..KNOWN };
        assert_eq!(of(Hindrance::Nodes, alone), Reason::CutOff);
        assert_eq!(of(Hindrance::Sleepers, alone), Reason::Away);
    }
}
