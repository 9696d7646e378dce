//! The live set by which a node collects one vault's garbage (it *follows* that live set), and the deletion grace
//! period. This file does no I/O.
//!
//! Each prune publishes a *live set* with the next number: the list of the stripes that the vault still needs. A stripe
//! that it omits must survive for the whole grace period. A timer for each stripe would be lost when repair moves a
//! shard. So each shard carries a live set number, `last_needed`, and the node records when it began to follow each
//! live set.
//!
//! For example, a stripe is written while live set 3 is the newest, so its `last_needed` is 3. Live sets 4 and 5 list
//! it, and 6 omits it. The node then *raises* its `last_needed` to 5. The stripe becomes garbage once the node has
//! followed a live set above 5 for the whole grace period.
//!
//! A live set is *applied* once the node has checked all its stripes against it: it has saved the raised numbers, and
//! moved the garbage to the trash. It is applied again whenever a grace period ends, since that makes more garbage.
//!
//! Until the raised numbers are saved, a `PendingRaise` stands in for them. If live set 7 arrives before 6 is applied,
//! the node no longer knows which of the two first omitted the stripe. It raises the number to 6, which only keeps the
//! stripe for longer.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::clocks::DualTimestamp;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::StripeId;
use potluck_proto::live_set::LiveSet;

/// The value of `grace_ended_through` for a vault without a grace period.
const NO_GRACE_PERIOD: u64 = u64::MAX;

/// The tags that precede `grace_ended_through` in a stored record. Version 0.3 wrote the second, and did not store when
/// each grace period began.
const TAG_WITH_STARTS: &[u8; 8] = b"potwaits";
const TAG_WITHOUT_STARTS: &[u8; 8] = b"potdelay";

/// The maximum number of live sets with their own start of the grace period. Further ones wait as long as the newest.
const MAX_GRACE_PERIODS: usize = 512;

/// A vault's newest live set, and how far this node has applied it.
#[derive(Debug, Clone)]
pub(crate) struct FollowedLiveSet {
    /// The stripe in which the live set itself is stored.
    pub(crate) stripe: StripeId,
    pub(crate) live_set: Arc<LiveSet>,
    /// It is applied, and no grace period has ended since. While this is false, the local stripes must be checked
    /// again.
    pub(crate) is_applied: bool,
    /// The bytes of shards that were in their grace period when it was last applied.
    pub(crate) bytes_in_grace_period: u64,
    /// The number of the newest live set whose grace period is over, or `NO_GRACE_PERIOD`.
    grace_ended_through: u64,
    /// The same number on most other nodes. Repair leaves alone what is garbage there, since those nodes would refuse
    /// its shards.
    pub(crate) grace_ended_elsewhere_through: u64,
    /// The live sets that are still in their grace period, oldest first.
    grace_periods: Vec<GracePeriod>,
    /// Set until the raised `last_needed` numbers are on disk.
    pending_raise: Option<PendingRaise>,
}

/// The running grace period of one live set.
#[derive(Debug, Clone)]
struct GracePeriod {
    live_set_number: u64,
    /// When this node began to follow the live set, by the wall clock and by its running time.
    since: DualTimestamp,
}

/// The raise of `last_needed` that is still to be saved for the stripes that a new live set omits.
#[derive(Debug, Clone)]
struct PendingRaise {
    /// The last live set that was applied at least once. The stripes that it omitted already have their number.
    previously_applied: Option<Arc<LiveSet>>,
    /// The number to which the newly omitted stripes are raised.
    last_needed: u64,
}

/// A value that changes whenever the liveness of some stripe may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LivenessVersion {
    live_set_stripe: StripeId,
    grace_ended_through: u64,
}

/// Returns whether `live_set` omits a stripe, and is newer than its `last_needed` number.
pub(super) fn omits(live_set: &LiveSet, stripe: &StripeId, last_needed: u64) -> bool {
    // `is_unreferenced` takes the numbers of the stripe's upload and of its last reuse. `last_needed` covers both.
    live_set.is_unreferenced(stripe, last_needed, last_needed)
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
    /// Begins to follow a live set, in place of the `previous` one. `stripe` contains the live set.
    pub(crate) fn follow(previous: Option<&Self>, stripe: StripeId, live_set: LiveSet, now: DualTimestamp) -> Self {
        let number = live_set.number();
        // The stripes that this live set omits were normally last needed by `number - 1`. But two devices that prune at
        // once can publish different live sets with the same number, so the previous one may have `number` itself.
        let last_needed = number.saturating_sub(1).max(previous.map_or(0, |previous| previous.live_set.number()));
        let previously_applied = previous.and_then(Self::last_applied_live_set).cloned();
        let mut grace_periods = previous.map(|previous| previous.grace_periods.clone()).unwrap_or_default();
        grace_periods.retain(|period| period.live_set_number < number);
        grace_periods.truncate(MAX_GRACE_PERIODS - 1);
        grace_periods.push(GracePeriod { live_set_number: number, since: now });
        Self {
            stripe,
            live_set: Arc::new(live_set),
            is_applied: false,
            bytes_in_grace_period: 0,
            grace_ended_through: previous.map_or(0, Self::newest_past_grace_period),
            grace_ended_elsewhere_through: previous.map_or(0, |previous| previous.grace_ended_elsewhere_through),
            grace_periods,
            pending_raise: Some(PendingRaise { previously_applied, last_needed }),
        }
    }

    /// Returns the newest live set whose raised numbers are on disk. That may be the followed one even while
    /// `is_applied` is false, after a grace period has ended.
    fn last_applied_live_set(&self) -> Option<&Arc<LiveSet>> {
        match &self.pending_raise {
            Some(raise) => raise.previously_applied.as_ref(),
            None => Some(&self.live_set),
        }
    }

    /// Returns `grace_ended_through` as a real live set number: without a grace period, that of the followed live set.
    pub(crate) fn newest_past_grace_period(&self) -> u64 {
        self.grace_ended_through.min(self.live_set.number())
    }

    /// Returns whether the grace period of the newest live set is still running.
    pub(crate) fn is_in_grace_period(&self) -> bool {
        self.grace_ended_through < self.live_set.number()
    }

    /// Ends the grace periods that have lasted for `length`. It also ends those of the live sets up to
    /// `waived_through`, as when the owner has asked for an immediate prune.
    ///
    /// It first corrects the periods' start times, and returns whether that changed any. They must then be saved.
    pub(crate) fn advance_grace_period(&mut self, length: Duration, waived_through: u64, now: DualTimestamp) -> bool {
        let has_corrected_start = self.correct_starts(now);
        let elapsed_periods = self.grace_periods.iter().filter(|period| period.since.has_elapsed(length, now));
        let newest_elapsed = elapsed_periods.map(|period| period.live_set_number).max().unwrap_or(0);
        let ended_through = if length.is_zero() {
            NO_GRACE_PERIOD
        } else {
            newest_elapsed.max(waived_through).min(self.live_set.number())
        };
        if ended_through > self.grace_ended_through {
            self.grace_ended_through = ended_through;
            self.is_applied = false;
        }
        self.grace_periods.retain(|period| period.live_set_number > self.grace_ended_through);
        has_corrected_start
    }

    /// Corrects each period's start that lacks its wall clock time, or whose running time lies in the future. Returns
    /// whether there was one.
    fn correct_starts(&mut self, now: DualTimestamp) -> bool {
        let mut has_corrected_start = false;
        for period in &mut self.grace_periods {
            has_corrected_start |= period.since.backfill(now);
        }
        has_corrected_start
    }

    /// Returns how much of the newest live set's grace period is left, given its total `length`.
    pub(crate) fn grace_period_left(&self, length: Duration, now: DualTimestamp) -> Duration {
        self.grace_periods.last().map_or(Duration::ZERO, |period| period.since.remaining(length, now))
    }

    pub(crate) fn version(&self) -> LivenessVersion {
        LivenessVersion { live_set_stripe: self.stripe, grace_ended_through: self.grace_ended_through }
    }

    /// Records that the live set is applied to all local stripes.
    pub(crate) fn mark_applied(&mut self, bytes_in_grace_period: u64) {
        self.is_applied = true;
        self.pending_raise = None;
        self.bytes_in_grace_period = bytes_in_grace_period;
    }

    /// Returns whether the vault needs a stripe with this `last_needed` number.
    pub(crate) fn liveness(&self, stripe: &StripeId, last_needed: u64) -> Liveness {
        if !omits(&self.live_set, stripe, last_needed) {
            return Liveness::Needed;
        }
        // A stripe that is newly omitted gets the raised number, even before that is saved.
        let mut last_needed = last_needed;
        if let Some(raise) = &self.pending_raise {
            let was_omitted_before = raise
                .previously_applied
                .as_deref()
                .is_some_and(|previously_applied| omits(previously_applied, stripe, last_needed));
            if !was_omitted_before {
                last_needed = raise.last_needed;
            }
        }
        if last_needed < self.grace_ended_through { Liveness::Garbage } else { Liveness::InGracePeriod(last_needed) }
    }

    /// Returns the record for the store. Layout: FORMAT.md, "History".
    ///
    /// Returns `None` if a pending raise still protects stripes, and the caller then leaves the older record on disk.
    /// The record has no place for the raise, so a restart would lose it. For example, a raise from 3 to 5 is pending,
    /// and the grace period of live set 4 is over. After a restart, the stripe would have the number 3 and be garbage.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let would_lose_raise =
            self.pending_raise.as_ref().is_some_and(|raise| raise.last_needed >= self.grace_ended_through);
        if would_lose_raise {
            return None;
        }
        let mut encoder = Encoder::new();
        encoder.raw(self.stripe.as_bytes());
        if self.is_in_grace_period() {
            encoder.raw(TAG_WITH_STARTS).u64(self.grace_ended_through).varint(self.grace_periods.len() as u64);
            for period in &self.grace_periods {
                period.since.encode(encoder.u64(period.live_set_number));
            }
        }
        encoder.raw(&self.live_set.encode());
        Some(encoder.into_bytes())
    }

    /// Reads a record of `encode`, or of version 0.3. The labels in error messages are older than the fields' names.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let stripe: StripeId = decoder.id("list")?;
        // A tag follows the id only if a grace period was running. Otherwise the live set follows directly.
        let after_id = &bytes[stripe.0.len()..];
        let has_starts = after_id.starts_with(TAG_WITH_STARTS);
        let is_legacy = after_id.starts_with(TAG_WITHOUT_STARTS);
        let mut grace_ended_through = NO_GRACE_PERIOD;
        if has_starts || is_legacy {
            decoder.raw("mark", TAG_WITH_STARTS.len())?;
            grace_ended_through = decoder.u64("ripe")?;
        }
        let mut grace_periods = Vec::new();
        if has_starts {
            for _ in 0..decoder.count("dates", MAX_GRACE_PERIODS)? {
                grace_periods.push(GracePeriod {
                    live_set_number: decoder.u64("sweep")?,
                    since: DualTimestamp::decode(&mut decoder)?,
                });
            }
        }
        let live_set = Arc::new(LiveSet::decode(decoder.raw("sweep", decoder.left())?)?);
        if is_legacy {
            // The start is unknown. `advance_grace_period` corrects one in the future to "now", which restarts the
            // period.
            let since = DualTimestamp { wall_ms: None, running_ms: u64::MAX };
            grace_periods.push(GracePeriod { live_set_number: live_set.number(), since });
        }
        // The bytes in their grace period are not stored, so the live set is applied again to count them.
        Ok(Self {
            stripe,
            live_set,
            is_applied: grace_ended_through == NO_GRACE_PERIOD,
            bytes_in_grace_period: 0,
            grace_ended_through,
            grace_ended_elsewhere_through: 0,
            grace_periods,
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

    /// A device that publishes live sets as it likes, and a node with one stripe.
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

        fn check_for_live_set(&mut self) {
            let list = StripeId([self.live_sets.len() as u8; ID_LEN]);
            let (number, lists) = self.newest();
            let now = DualTimestamp { wall_ms: None, running_ms: self.now };
            if number > 0 && self.followed.as_ref().is_none_or(|followed| followed.stripe != list) {
                let live_set = LiveSet::new(number, lists.then_some(&STRIPE));
                self.followed = Some(FollowedLiveSet::follow(self.followed.as_ref(), list, live_set, now));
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
                self.check_for_live_set();
                self.now += DELAY;
                self.check_for_live_set();
                return assert!(self.is_condemned(), "never: {self:?}");
            }
            for step in 0..9 {
                let mut next = self.clone();
                match step {
                    0 => next.now += 1,
                    1 => next.check_for_live_set(),
                    2 => next.apply(),
                    3 => next.followed = next.record.as_ref().map(|record| FollowedLiveSet::decode(record).unwrap()),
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
        let record = [&STRIPE.0[..], TAG_WITHOUT_STARTS, &2_u64.to_le_bytes(), &LiveSet::new(5, &[]).encode()].concat();
        let mut followed = FollowedLiveSet::decode(&record).unwrap();
        let delay_elapsed = [100, 109, 110].map(|running_ms| {
            followed.advance_grace_period(Duration::from_millis(10), 0, DualTimestamp { wall_ms: None, running_ms });
            followed.newest_past_grace_period()
        });
        assert_eq!(delay_elapsed, [2, 2, 5]);
    }
}
