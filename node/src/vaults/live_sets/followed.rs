//! The live set that a node follows for one vault, and what the vault's delay still keeps from it. It only decides.
//!
//! A stripe's *mark* is the newest live set under which a state may have needed it: the greater of `born` and
//! `touched`. A live set that is the first to leave a stripe out raises its mark to the number before its own. The
//! stripe is condemned once a later live set than its mark is *ripe*: this node has followed that live set for the
//! whole delay. Marks travel with repaired shards, so a node keeps a date for each live set, and none for a stripe.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::clocks::Stamp;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::StripeId;
use potluck_proto::live_set::LiveSet;

/// The ripe live set of a vault without a delay.
const AT_ONCE: u64 = u64::MAX;

/// Precedes the ripe live set's number in a record. Version 0.3 wrote the second, and no dates.
const WAITS: &[u8; 8] = b"potwaits";
const DELAYED: &[u8; 8] = b"potdelay";

/// Most live sets with a date of their own. Further ones wait as long as the newest.
const DATED: usize = 512;

#[derive(Debug, Clone)]
pub(crate) struct Followed {
    /// The stripe that contains its list.
    pub(crate) list: StripeId,
    pub(crate) live_set: Arc<LiveSet>,
    /// All local shards that it condemns are in the trash.
    pub(crate) done: bool,
    /// Bytes of shards that only the delay kept when it was last applied.
    pub(crate) waiting: u64,
    delay_elapsed: u64,
    /// The newest live set that most other nodes call ripe. They would refuse what only it has condemned.
    pub(crate) delay_elapsed_elsewhere: u64,
    /// The later live sets than the ripe one, and since when this node follows each.
    dated: Vec<(u64, Stamp)>,
    /// Set until the marks are on disk.
    unmarked: Option<Unmarked>,
}

#[derive(Debug, Clone)]
struct Unmarked {
    /// The last live set that was applied. What that one left out has its mark.
    applied: Option<Arc<LiveSet>>,
    mark: u64,
}

/// What a live set means for a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Needed,
    /// Only the delay keeps it, with this mark.
    Waiting(u64),
    Condemned,
}

impl Followed {
    /// Begins to follow a live set after the `last` one.
    pub(crate) fn after(last: Option<&Self>, list: StripeId, live_set: LiveSet, now: Stamp) -> Self {
        let applied =
            last.and_then(|last| last.unmarked.as_ref().map_or(Some(&last.live_set), |it| it.applied.as_ref()));
        // Another list under the same number must not profit from that number's age.
        let mark = live_set.number().saturating_sub(1).max(last.map_or(0, |last| last.live_set.number()));
        let unmarked = Some(Unmarked { applied: applied.cloned(), mark });
        let (delay_elapsed, delay_elapsed_elsewhere, mut dated) = last
            .map(|last| (last.delay_elapsed(), last.delay_elapsed_elsewhere, last.dated.clone()))
            .unwrap_or_default();
        dated.retain(|(number, _)| *number < live_set.number());
        dated.truncate(DATED - 1);
        dated.push((live_set.number(), now));
        Self {
            list,
            live_set: Arc::new(live_set),
            done: false,
            waiting: 0,
            delay_elapsed,
            delay_elapsed_elsewhere,
            dated,
            unmarked,
        }
    }

    /// The newest live set that need not wait.
    pub(crate) fn delay_elapsed(&self) -> u64 {
        self.delay_elapsed.min(self.live_set.number())
    }

    /// Whether the delay of the newest live set is still running.
    pub(crate) fn waits(&self) -> bool {
        self.delay_elapsed < self.live_set.number()
    }

    /// Ends the wait of the live sets that have outlasted the `delay`, or are `freed`. Returns whether a date has
    /// changed.
    pub(crate) fn ripen(&mut self, delay: Duration, freed: u64, now: Stamp) -> bool {
        let mended = self.dated.iter_mut().filter_map(|(_, since)| since.mend(now).then_some(())).count();
        let lasted = self.dated.iter().filter(|(_, since)| since.has_lasted(delay, now)).map(|(number, _)| *number);
        let delay_elapsed =
            if delay.is_zero() { AT_ONCE } else { lasted.fold(freed, u64::max).min(self.live_set.number()) };
        if delay_elapsed > self.delay_elapsed {
            (self.delay_elapsed, self.done) = (delay_elapsed, false);
        }
        self.dated.retain(|(number, _)| *number > self.delay_elapsed);
        mended > 0
    }

    /// How long the newest live set still waits.
    pub(crate) fn left(&self, delay: Duration, now: Stamp) -> Duration {
        self.dated.last().map_or(Duration::ZERO, |(_, since)| since.left(delay, now))
    }

    /// Names all that [`Self::fate`] depends on.
    pub(crate) fn version(&self) -> (StripeId, u64) {
        (self.list, self.delay_elapsed)
    }

    /// Notes that all local stripes have met their fate.
    pub(crate) fn applied(&mut self, waiting: u64) {
        (self.done, self.unmarked, self.waiting) = (true, None, waiting);
    }

    pub(crate) fn fate(&self, stripe: &StripeId, mark: u64) -> Fate {
        let leaves_out = |live_set: &LiveSet| live_set.condemns(stripe, mark, mark);
        if !leaves_out(&self.live_set) {
            return Fate::Needed;
        }
        let raised = self.unmarked.as_ref().filter(|it| !it.applied.as_deref().is_some_and(leaves_out));
        let mark = raised.map_or(mark, |it| it.mark);
        if mark < self.delay_elapsed { Fate::Condemned } else { Fate::Waiting(mark) }
    }

    /// The record for the store, unless a restart from it would skip marks. Layout: FORMAT.md, "History".
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let mut encoder = Encoder::new();
        encoder.raw(self.list.as_bytes());
        if self.waits() {
            encoder.raw(WAITS).u64(self.delay_elapsed).varint(self.dated.len() as u64);
            self.dated.iter().for_each(|(number, since)| since.encode(encoder.u64(*number)));
        }
        encoder.raw(&self.live_set.encode());
        self.unmarked.as_ref().is_none_or(|it| it.mark < self.delay_elapsed).then(|| encoder.into_bytes())
    }

    pub(crate) fn decode(kept: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(kept);
        let mut delay_elapsed = AT_ONCE;
        let mut dated = Vec::new();
        let list: StripeId = decoder.id("list")?;
        let [has_dates, has_none] = [WAITS, DELAYED].map(|mark| kept[list.0.len()..].starts_with(mark));
        if has_dates || has_none {
            decoder.raw("mark", WAITS.len())?;
            delay_elapsed = decoder.u64("ripe")?;
        }
        for _ in 0..if has_dates { decoder.count("dates", DATED)? } else { 0 } {
            dated.push((decoder.u64("sweep")?, Stamp::decode(&mut decoder)?));
        }
        let live_set = Arc::new(LiveSet::decode(decoder.raw("sweep", decoder.left())?)?);
        // Its delay begins anew, once the date is mended.
        dated.extend(has_none.then(|| (live_set.number(), Stamp { wall_ms: None, running_ms: u64::MAX })));
        // What waits is counted again.
        Ok(Self {
            list,
            live_set,
            done: delay_elapsed == AT_ONCE,
            waiting: 0,
            delay_elapsed,
            delay_elapsed_elsewhere: 0,
            dated,
            unmarked: None,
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
        followed: Option<Followed>,
        record: Option<Vec<u8>>,
        mark: u64,
    }

    impl World {
        fn newest(&self) -> (u64, bool) {
            self.live_sets.last().copied().unwrap_or((0, true))
        }

        fn live_set(&mut self, leap: u64, lists: bool) {
            let (number, was_listed) = self.newest();
            if number + leap > 0 {
                // A writer holds a stripe before it lists it again.
                self.mark = if lists && !was_listed { number } else { self.mark };
                self.live_sets.push((number + leap, lists));
            }
        }

        fn look(&mut self) {
            let list = StripeId([self.live_sets.len() as u8; ID_LEN]);
            let (number, lists) = self.newest();
            let now = Stamp { wall_ms: None, running_ms: self.now };
            if number > 0 && self.followed.as_ref().is_none_or(|followed| followed.list != list) {
                let live_set = LiveSet::new(number, lists.then_some(&STRIPE));
                self.followed = Some(Followed::after(self.followed.as_ref(), list, live_set, now));
            }
            self.followed.iter_mut().for_each(|it| _ = it.ripen(Duration::from_millis(DELAY), 0, now));
        }

        fn apply(&mut self) {
            let Some(followed) = &mut self.followed else { return };
            if let Fate::Waiting(mark) = followed.fate(&STRIPE, self.mark) {
                self.mark = mark;
            }
            followed.applied(0);
            self.record = followed.encode();
        }

        fn is_condemned(&self) -> bool {
            self.followed.as_ref().is_some_and(|followed| followed.fate(&STRIPE, self.mark) == Fate::Condemned)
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
                    3 => next.followed = next.record.as_ref().map(|kept| Followed::decode(kept).unwrap()),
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
        let record = [&STRIPE.0[..], DELAYED, &2_u64.to_le_bytes(), &LiveSet::new(5, &[]).encode()].concat();
        let mut followed = Followed::decode(&record).unwrap();
        let delay_elapsed = [100, 109, 110].map(|running_ms| {
            followed.ripen(Duration::from_millis(10), 0, Stamp { wall_ms: None, running_ms });
            followed.delay_elapsed()
        });
        assert_eq!(delay_elapsed, [2, 2, 5]);
    }
}
