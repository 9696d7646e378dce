//! The counts that a repair pass produces for the node's status and metrics: stripes by their condition, and stripes
//! that lack shards by the reason.

use potluck_proto::short::Reason;
pub use potluck_proto::verdict::SPARES;
use tokio::time::Instant;

use super::plan::Condition;
use super::reason::Lack;

/// Counts of the stripes whose first holder is this node, so that each stripe is counted once in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Stripes with all shards on nodes that are up.
    pub whole: u64,
    /// Stripes with some shards on temporarily absent nodes.
    pub waiting: u64,
    /// Stripes with missing shards.
    pub degraded: u64,
    /// Stripes that tolerate at most one more failure.
    pub at_risk: u64,
    /// Stripes with fewer than k reachable shards.
    pub unreadable: u64,
    /// Abandoned uploads.
    pub unconfirmed: u64,
    /// Stripes whose rebuilt shards do not match their header.
    pub malformed: u64,
    /// Local stripes that were not assessed yet.
    pub unknown: u64,
    /// Readable stripes by how many more shards they may lose. The last bucket includes all higher numbers.
    pub by_spare: [u64; SPARES],
    /// Whether this node is over its capacity, and no other node accepts its excess shards.
    pub is_stuck: bool,
    /// The stripes that lack shards, by reason, in the order of `Reason::ALL`.
    pub short: [Short; Reason::ALL.len()],
}

/// The totals of the stripes that lack shards for one reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Short {
    /// The number of stripes.
    pub stripes: u64,
    /// Bytes of their missing shards.
    pub bytes: u64,
    /// When the first of them is repaired if no holder returns.
    pub until: Option<Instant>,
}

impl Counts {
    /// Counts a stripe that lacks shards.
    pub(super) fn lacks(&mut self, lack: &Lack) {
        let Some(position) = Reason::ALL.iter().position(|reason| *reason == lack.reason) else { return };
        let short = &mut self.short[position];
        short.stripes += 1;
        short.bytes += lack.bytes;
        short.until = short.until.into_iter().chain(lack.until).min();
    }

    /// Counts a stripe in this condition that may lose `spare` more shards.
    pub(super) fn count(&mut self, condition: Condition, spare: usize) {
        if condition < Condition::Unreadable {
            self.by_spare[spare.min(SPARES - 1)] += 1;
        }
        let counter = match condition {
            Condition::Whole => &mut self.whole,
            Condition::Waiting => &mut self.waiting,
            Condition::Degraded => &mut self.degraded,
            Condition::AtRisk => &mut self.at_risk,
            Condition::Unreadable => &mut self.unreadable,
            Condition::Unconfirmed => &mut self.unconfirmed,
        };
        *counter += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn deficits_are_summed_by_reason_and_keep_the_earliest_deadline() {
        let now = Instant::now();
        let mut counts = Counts::default();
        let lack = |reason, seconds: Option<u64>| Lack {
            reason,
            bytes: 100,
            until: seconds.map(|seconds| now + Duration::from_secs(seconds)),
        };
        let lacks = [(Reason::Away, Some(50)), (Reason::Full, None), (Reason::Away, Some(20)), (Reason::Away, None)];
        lacks.iter().for_each(|(reason, seconds)| counts.lacks(&lack(*reason, *seconds)));
        let short = Reason::ALL.into_iter().zip(counts.short).filter(|(_, short)| short.stripes > 0);
        let full = Short { stripes: 1, bytes: 100, until: None };
        let away = Short { stripes: 3, bytes: 300, until: Some(now + Duration::from_secs(20)) };
        assert_eq!(short.collect::<Vec<_>>(), [(Reason::Full, full), (Reason::Away, away)]);
    }
}
