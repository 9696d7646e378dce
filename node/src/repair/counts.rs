//! How many stripes stand how, and why those that lack shards do still.

use potluck_proto::short::Reason;
use tokio::time::Instant;

use super::plan::Condition;
use super::reason::Lack;

/// Stripes are counted by so many numbers of shards that they have to spare.
pub const SPARES: usize = 16;

/// How many stripes stand how, of those that this node is first responsible for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// All indices on nodes that are up.
    pub whole: u64,
    /// Some indices with nodes that are away for a while.
    pub waiting: u64,
    /// Some missing.
    pub degraded: u64,
    /// Few left to lose.
    pub at_risk: u64,
    /// Fewer than k reachable.
    pub unreadable: u64,
    /// An upload that died.
    pub unconfirmed: u64,
    /// Rebuilt bytes do not match the header.
    pub malformed: u64,
    /// Held here and not asked about yet.
    pub unknown: u64,
    /// What making them whole takes of the background budget, in bytes.
    pub repair_bytes: u64,
    /// How many of them may lose how many more shards before they cannot be read: none, one, ...; the last so many or more.
    pub by_spare: [u64; SPARES],
    /// Nobody takes what this node holds beyond what it offers.
    pub is_stuck: bool,
    /// Those that lack shards, by why they do still, in the order of [`Reason::ALL`].
    pub short: [Short; Reason::ALL.len()],
}

/// Stripes that lack shards for one reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Short {
    /// How many.
    pub stripes: u64,
    /// Bytes of the shards that they lack.
    pub bytes: u64,
    /// When the first of them is repaired if nobody comes back.
    pub until: Option<Instant>,
}

impl Counts {
    /// Counts what a stripe lacks.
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
        let (now, mut counts) = (Instant::now(), Counts::default());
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
