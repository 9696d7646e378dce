//! Counts stripes by their condition, and short stripes by their reason.

use potluck_proto::short::Reason;
pub use potluck_proto::verdict::SPARES;
use tokio::time::Instant;

use super::plan::Condition;
use super::reason::Lack;

/// Counts of the stripes whose first holder is this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// All indices on nodes that are up.
    pub whole: u64,
    /// Some indices on briefly absent nodes.
    pub waiting: u64,
    /// Some missing.
    pub degraded: u64,
    /// Few left to lose.
    pub at_risk: u64,
    /// Fewer than k reachable.
    pub unreadable: u64,
    /// Abandoned uploads.
    pub unconfirmed: u64,
    /// Rebuilt bytes do not match the header.
    pub malformed: u64,
    /// Held here and not asked about yet.
    pub unknown: u64,
    /// Readable stripes by how many more shards they may lose. The last bucket includes all higher numbers.
    pub by_spare: [u64; SPARES],
    /// No node takes this node's excess shards.
    pub is_stuck: bool,
    /// The short stripes by reason, in the order of [`Reason::ALL`].
    pub short: [Short; Reason::ALL.len()],
}

/// Stripes that lack shards for one reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Short {
    /// Their number.
    pub stripes: u64,
    /// Bytes of their missing shards.
    pub bytes: u64,
    /// When the first of them is repaired if no holder returns.
    pub until: Option<Instant>,
}

impl Counts {
    /// Counts a short stripe.
    pub(super) fn lacks(&mut self, lack: &Lack) {
        let Some(place) = Reason::ALL.iter().position(|reason| *reason == lack.reason) else { return };
        let short = &mut self.short[place];
        short.stripes += 1;
        short.bytes += lack.bytes;
        short.until = short.until.into_iter().chain(lack.until).min();
    }

    /// Counts a stripe in this condition that may lose `spare` more shards.
    pub(super) fn count(&mut self, condition: Condition, spare: usize) {
        if condition < Condition::Unreadable {
            self.by_spare[spare.min(SPARES - 1)] += 1;
        }
        *match condition {
            Condition::Whole => &mut self.whole,
            Condition::Waiting => &mut self.waiting,
            Condition::Degraded => &mut self.degraded,
            Condition::AtRisk => &mut self.at_risk,
            Condition::Unreadable => &mut self.unreadable,
            Condition::Unconfirmed => &mut self.unconfirmed,
        } += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn what_stripes_lack_is_summed_by_reason_until_the_first_is_repaired() {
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
