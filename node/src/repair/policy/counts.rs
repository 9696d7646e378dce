//! The counts that repair produces in a pass over all local stripes, for the node's status and metrics: stripes by
//! their condition, and stripes that lack shards by the reason.

pub use potluck_proto::verdict::SPARE_BUCKETS;
use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

use super::plan::StripeCondition;
use super::reason::Deficit;

/// Counts of the stripes for which this node is the first reachable holder in the preference list, so that each stripe
/// is counted once in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StripeCounts {
    /// Stripes with all shards on nodes that are up.
    pub(crate) whole: u64,
    /// Stripes with some shards on temporarily absent nodes.
    pub(crate) waiting: u64,
    /// Stripes with missing shards.
    pub(crate) degraded: u64,
    /// Stripes that tolerate at most one more failure.
    pub(crate) at_risk: u64,
    /// Stripes with fewer than k reachable shards.
    pub(crate) unreadable: u64,
    /// Abandoned uploads.
    pub(crate) unconfirmed: u64,
    /// Stripes whose rebuilt shards do not match their header.
    pub(crate) malformed: u64,
    /// Local stripes whose other holders were not asked yet.
    pub(crate) unknown: u64,
    /// Readable stripes by how many more shards they may lose. The last bucket includes all higher numbers.
    pub(crate) by_spare: [u64; SPARE_BUCKETS],
    /// Whether this node is over its capacity, and no other node accepts its excess shards.
    pub(crate) is_stuck: bool,
    /// The stripes that lack shards, by reason, in the order of `Reason::ALL`.
    pub(crate) short: [DeficitTotal; Reason::ALL.len()],
}

/// The totals of the stripes that lack shards for the same reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeficitTotal {
    /// The number of stripes.
    pub(crate) stripes: u64,
    /// Bytes of their missing shards.
    pub(crate) bytes: u64,
    /// When the first of them is repaired if no holder returns.
    pub(crate) until: Option<Instant>,
    /// How many of them wait for absent holders, and have no nodes to be rebuilt on.
    pub(crate) blocked: u64,
}

impl StripeCounts {
    /// Counts a stripe that lacks shards.
    pub(super) fn add_deficit(&mut self, lack: &Deficit) {
        let Some(position) = Reason::ALL.iter().position(|reason| *reason == lack.reason) else { return };
        let short = &mut self.short[position];
        short.stripes += 1;
        short.bytes += lack.bytes;
        short.blocked += u64::from(lack.is_blocked);
        short.until = short.until.into_iter().chain(lack.until).min();
    }

    /// Counts a stripe that is in this `condition`, and that may lose `spare` more shards.
    pub(super) fn count(&mut self, condition: StripeCondition, spare: usize) {
        if condition < StripeCondition::Unreadable {
            self.by_spare[spare.min(SPARE_BUCKETS - 1)] += 1;
        }
        let counter = match condition {
            StripeCondition::Whole => &mut self.whole,
            StripeCondition::Waiting => &mut self.waiting,
            StripeCondition::Degraded => &mut self.degraded,
            StripeCondition::AtRisk => &mut self.at_risk,
            StripeCondition::Unreadable => &mut self.unreadable,
            StripeCondition::Unconfirmed => &mut self.unconfirmed,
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
        let mut counts = StripeCounts::default();
        let lack = |reason, seconds: Option<u64>| Deficit {
            reason,
            bytes: 100,
            until: seconds.map(|seconds| now + Duration::from_secs(seconds)),
            is_blocked: seconds == Some(50),
        };
        let lacks = [(Reason::Away, Some(50)), (Reason::Full, None), (Reason::Away, Some(20)), (Reason::Away, None)];
        lacks.iter().for_each(|(reason, seconds)| counts.add_deficit(&lack(*reason, *seconds)));
        let short = Reason::ALL.into_iter().zip(counts.short).filter(|(_, short)| short.stripes > 0);
        let full = DeficitTotal { stripes: 1, bytes: 100, until: None, blocked: 0 };
        let away = DeficitTotal { stripes: 3, bytes: 300, until: Some(now + Duration::from_secs(20)), blocked: 1 };
        assert_eq!(short.collect::<Vec<_>>(), [(Reason::Full, full), (Reason::Away, away)]);
    }
}
