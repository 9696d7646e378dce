//! The live set by which a node collects one vault's garbage (it *follows* that live set), and the deletion grace
//! period. This file does no I/O.
//!
//! Each stripe has a `last_needed` number: the newest live set under which the vault may have needed it. It starts as
//! the newest live set that a writer has named for the stripe. When live set N is the first to omit the stripe, the
//! number is raised to N - 1. The stripe becomes garbage once this node has followed a live set later than
//! `last_needed` for the whole grace period.
//!
//! The number travels with repaired shards. So a node needs one date for each live set, and none for each stripe.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::clocks::DualTimestamp;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::StripeId;
use potluck_proto::live_set::LiveSet;

/// The value of `delay_elapsed` for a vault without a grace period.
const NO_GRACE_PERIOD: u64 = u64::MAX;

/// The tags that precede `delay_elapsed` in a stored record. Version 0.3 wrote the second, and no dates.
const TAG_WITH_DATES: &[u8; 8] = b"potwaits";
const TAG_WITHOUT_DATES: &[u8; 8] = b"potdelay";

/// The maximum number of live sets with their own date. Further ones wait as long as the newest.
const MAX_DATES: usize = 512;

/// A vault's newest live set, and how far this node has applied it.
#[derive(Debug, Clone)]
pub(crate) struct FollowedLiveSet {
    /// The stripe that contains the live set.
    pub(crate) list: StripeId,
    pub(crate) live_set: Arc<LiveSet>,
    /// All local shards that it makes garbage are in the trash.
    pub(crate) is_applied: bool,
    /// The bytes of shards that were in their grace period when it was last applied.
    pub(crate) bytes_in_grace_period: u64,
    /// The newest live set whose grace period is over.
    delay_elapsed: u64,
    /// The value of `delay_elapsed` on most other nodes. They would refuse the shards that it makes garbage.
    pub(crate) delay_elapsed_elsewhere: u64,
    /// The live sets that are still in their grace period, and since when this node has followed each.
    dated: Vec<(u64, DualTimestamp)>,
    /// Set until the raised `last_needed` numbers are on disk.
    pending_raise: Option<PendingRaise>,
}

/// The raise of `last_needed` that is still to be saved for the stripes that a new live set omits.
#[derive(Debug, Clone)]
struct PendingRaise {
    /// The last live set that was applied. The stripes that it omitted already have their number.
    applied: Option<Arc<LiveSet>>,
    last_needed: u64,
}

/// Whether a vault still needs a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    Needed,
    /// The stripe is in its grace period. The value is its `last_needed` number.
    InGracePeriod(u64),
    Garbage,
}

impl FollowedLiveSet {
    /// Begins to follow a live set after the `last` one. `list` is the stripe that contains it.
    pub(crate) fn after(last: Option<&Self>, list: StripeId, live_set: LiveSet, now: DualTimestamp) -> Self {
        let applied =
            last.and_then(|last| last.pending_raise.as_ref().map_or(Some(&last.live_set), |it| it.applied.as_ref()));
        // A different live set with the same number must wait for a whole grace period of its own, so `last_needed` is
        // at least the number of the last one.
        let last_needed = live_set.number().saturating_sub(1).max(last.map_or(0, |last| last.live_set.number()));
        let pending_raise = Some(PendingRaise { applied: applied.cloned(), last_needed });
        let (delay_elapsed, delay_elapsed_elsewhere, mut dated) = last
            .map(|last| (last.delay_elapsed(), last.delay_elapsed_elsewhere, last.dated.clone()))
            .unwrap_or_default();
        dated.retain(|(number, _)| *number < live_set.number());
        dated.truncate(MAX_DATES - 1);
        dated.push((live_set.number(), now));
        Self {
            list,
            live_set: Arc::new(live_set),
            is_applied: false,
            bytes_in_grace_period: 0,
            delay_elapsed,
            delay_elapsed_elsewhere,
            dated,
            pending_raise,
        }
    }

    /// Returns the newest live set whose grace period is over.
    pub(crate) fn delay_elapsed(&self) -> u64 {
        self.delay_elapsed.min(self.live_set.number())
    }

    /// Returns whether the grace period of the newest live set is still running.
    pub(crate) fn is_in_grace_period(&self) -> bool {
        self.delay_elapsed < self.live_set.number()
    }

    /// Ends the grace period of the live sets that are older than `delay`, and of those up to `freed`, which the owner
    /// has released early. Returns whether a date had to be corrected.
    pub(crate) fn advance_grace_period(&mut self, delay: Duration, freed: u64, now: DualTimestamp) -> bool {
        let corrected = self.dated.iter_mut().filter_map(|(_, since)| since.backfill(now).then_some(())).count();
        let lasted = self.dated.iter().filter(|(_, since)| since.has_elapsed(delay, now)).map(|(number, _)| *number);
        let delay_elapsed =
            if delay.is_zero() { NO_GRACE_PERIOD } else { lasted.fold(freed, u64::max).min(self.live_set.number()) };
        if delay_elapsed > self.delay_elapsed {
            self.delay_elapsed = delay_elapsed;
            self.is_applied = false;
        }
        self.dated.retain(|(number, _)| *number > self.delay_elapsed);
        corrected > 0
    }

    /// Returns how much of the newest live set's grace period is left.
    pub(crate) fn grace_period_left(&self, delay: Duration, now: DualTimestamp) -> Duration {
        self.dated.last().map_or(Duration::ZERO, |(_, since)| since.remaining(delay, now))
    }

    /// Returns a value that changes whenever the liveness of some stripe may change.
    pub(crate) fn version(&self) -> (StripeId, u64) {
        (self.list, self.delay_elapsed)
    }

    /// Records that the live set is applied to all local stripes, and that `waiting` bytes are in their grace period.
    pub(crate) fn mark_applied(&mut self, waiting: u64) {
        self.is_applied = true;
        self.pending_raise = None;
        self.bytes_in_grace_period = waiting;
    }

    /// Returns whether the vault needs a stripe with this `last_needed` number.
    pub(crate) fn liveness(&self, stripe: &StripeId, last_needed: u64) -> Liveness {
        let leaves_out = |live_set: &LiveSet| live_set.is_unreferenced(stripe, last_needed, last_needed);
        if !leaves_out(&self.live_set) {
            return Liveness::Needed;
        }
        // Apply the raise that is not saved yet, unless the last applied live set omitted the stripe too.
        let raised = self.pending_raise.as_ref().filter(|it| !it.applied.as_deref().is_some_and(leaves_out));
        let last_needed = raised.map_or(last_needed, |it| it.last_needed);
        if last_needed < self.delay_elapsed { Liveness::Garbage } else { Liveness::InGracePeriod(last_needed) }
    }

    /// Returns the record for the store. Layout: FORMAT.md, "History".
    ///
    /// Returns `None` if a restart from the record would skip raising some `last_needed` numbers.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let mut encoder = Encoder::new();
        encoder.raw(self.list.as_bytes());
        if self.is_in_grace_period() {
            encoder.raw(TAG_WITH_DATES).u64(self.delay_elapsed).varint(self.dated.len() as u64);
            for (number, since) in &self.dated {
                since.encode(encoder.u64(*number));
            }
        }
        encoder.raw(&self.live_set.encode());
        self.pending_raise.as_ref().is_none_or(|it| it.last_needed < self.delay_elapsed).then(|| encoder.into_bytes())
    }

    pub(crate) fn decode(kept: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(kept);
        let mut delay_elapsed = NO_GRACE_PERIOD;
        let mut dated = Vec::new();
        let list: StripeId = decoder.id("list")?;
        let [has_dates, has_none] =
            [TAG_WITH_DATES, TAG_WITHOUT_DATES].map(|tag| kept[list.0.len()..].starts_with(tag));
        if has_dates || has_none {
            decoder.raw("mark", TAG_WITH_DATES.len())?;
            delay_elapsed = decoder.u64("ripe")?;
        }
        for _ in 0..if has_dates { decoder.count("dates", MAX_DATES)? } else { 0 } {
            dated.push((decoder.u64("sweep")?, DualTimestamp::decode(&mut decoder)?));
        }
        let live_set = Arc::new(LiveSet::decode(decoder.raw("sweep", decoder.left())?)?);
        // A record without dates gets an impossible one. Correcting it restarts the grace period.
        dated.extend(has_none.then(|| (live_set.number(), DualTimestamp { wall_ms: None, running_ms: u64::MAX })));
        // The bytes in their grace period are not stored, so the live set is applied again to count them.
        Ok(Self {
            list,
            live_set,
            is_applied: delay_elapsed == NO_GRACE_PERIOD,
            bytes_in_grace_period: 0,
            delay_elapsed,
            delay_elapsed_elsewhere: 0,
            dated,
            pending_raise: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::id::ID_LEN;

    use super::*;

    const STRIPE: StripeId = StripeId([7; ID_LEN]);

    /// The model's delay, in steps of time.
    const DELAY: u64 = 2;

    /// A device that live sets as it likes, and a node with one stripe.
    #[derive(Clone, Debug, Default)]
    struct World {
        now: u64,
        /// Each live set's number, and whether it lists the stripe.
        live_sets: Vec<(u64, bool)>,
        /// When a state could last use the stripe.
        needed: u64,
        followed: Option<FollowedLiveSet>,
        record: Option<Vec<u8>>,
        last_needed: u64,
    }

    impl World {
        fn newest(&self) -> (u64, bool) {
            self.live_sets.last().copied().unwrap_or((0, true))
        }

        fn live_set(&mut self, leap: u64, lists: bool) {
            let (number, was_listed) = self.newest();
            if number + leap > 0 {
                // A writer holds a stripe before it lists it again.
                self.last_needed = if lists && !was_listed { number } else { self.last_needed };
                self.live_sets.push((number + leap, lists));
            }
        }

        fn look(&mut self) {
            let list = StripeId([self.live_sets.len() as u8; ID_LEN]);
            let (number, lists) = self.newest();
            let now = DualTimestamp { wall_ms: None, running_ms: self.now };
            if number > 0 && self.followed.as_ref().is_none_or(|followed| followed.list != list) {
                let live_set = LiveSet::new(number, lists.then_some(&STRIPE));
                self.followed = Some(FollowedLiveSet::after(self.followed.as_ref(), list, live_set, now));
            }
            self.followed.iter_mut().for_each(|it| _ = it.advance_grace_period(Duration::from_millis(DELAY), 0, now));
        }

        fn apply(&mut self) {
            let Some(followed) = &mut self.followed else { return };
            if let Liveness::InGracePeriod(last_needed) = followed.liveness(&STRIPE, self.last_needed) {
                self.last_needed = last_needed;
            }
            followed.mark_applied(0);
            self.record = followed.encode();
        }

        fn is_condemned(&self) -> bool {
            self.followed
                .as_ref()
                .is_some_and(|followed| followed.liveness(&STRIPE, self.last_needed) == Liveness::Garbage)
        }

        fn explore(mut self, steps: usize) {
            if self.newest().1 {
                self.needed = self.now;
            }
            if self.is_condemned() {
                return assert!(self.needed + DELAY <= self.now, "too early: {self:?}");
            }
            if steps == 0 {
                self.live_set(1, false);
                self.look();
                self.now += DELAY;
                self.look();
                return assert!(self.is_condemned(), "never: {self:?}");
            }
            for step in 0..9 {
                let mut next = self.clone();
                match step {
                    0 => next.now += 1,
                    1 => next.look(),
                    2 => next.apply(),
                    3 => next.followed = next.record.as_ref().map(|kept| FollowedLiveSet::decode(kept).unwrap()),
                    _ => next.live_set((step - 4) / 2, step % 2 == 1),
                }
                next.explore(steps - 1);
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn no_order_of_live_sets_and_restarts_condemns_a_stripe_early_or_never() {
        World::default().explore(7);
    }

    #[test]
    fn a_live_set_that_waited_in_version_0_3_waits_for_a_whole_delay() {
        let record = [&STRIPE.0[..], TAG_WITHOUT_DATES, &2_u64.to_le_bytes(), &LiveSet::new(5, &[]).encode()].concat();
        let mut followed = FollowedLiveSet::decode(&record).unwrap();
        let delay_elapsed = [100, 109, 110].map(|running_ms| {
            followed.advance_grace_period(Duration::from_millis(10), 0, DualTimestamp { wall_ms: None, running_ms });
            followed.delay_elapsed()
        });
        assert_eq!(delay_elapsed, [2, 2, 5]);
    }
}
