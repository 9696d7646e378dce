//! The sweep that a node follows for one vault, and what the vault's delay still keeps from it. It only decides.
//!
//! A stripe's *mark* is the newest sweep under which a state may have needed it: the greater of `born` and `touched`.
//! A sweep that is the first to leave a stripe out raises its mark to the number before its own. The stripe is
//! condemned once a later sweep than its mark is *ripe*: a quorum of replicas has known that sweep for the whole delay.
//! Marks travel with repaired shards, and all nodes hear of ripeness together, so none keeps a date for a stripe.

use std::sync::Arc;

use potluck_proto::id::{ID_LEN, StripeId};
use potluck_proto::sweep::Sweep;

/// The ripe sweep of a vault without a delay.
pub(crate) const AT_ONCE: u64 = u64::MAX;

/// Precedes the ripe sweep's number in a record.
const DELAYED: &[u8; 8] = b"potdelay";

#[derive(Debug, Clone)]
pub(crate) struct Followed {
    /// The stripe that contains its list.
    pub(crate) list: StripeId,
    pub(crate) sweep: Arc<Sweep>,
    /// All local shards that it condemns are in the trash.
    pub(crate) done: bool,
    /// Bytes of shards that only the delay kept when it was last applied.
    pub(crate) waiting: u64,
    ripe: u64,
    /// Set until the marks are on disk.
    unmarked: Option<Unmarked>,
}

#[derive(Debug, Clone)]
struct Unmarked {
    /// The last sweep that was applied. What that one left out has its mark.
    applied: Option<Arc<Sweep>>,
    mark: u64,
}

/// What a sweep means for a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Needed,
    /// Only the delay keeps it, with this mark.
    Waiting(u64),
    Condemned,
}

impl Followed {
    /// Begins to follow a sweep after the `last` one.
    pub(crate) fn after(last: Option<&Self>, list: StripeId, sweep: Sweep, ripe: u64) -> Self {
        let applied = last.and_then(|last| last.unmarked.as_ref().map_or(Some(&last.sweep), |it| it.applied.as_ref()));
        // Another list under the same number must not profit from that number's age.
        let mark = sweep.number().saturating_sub(1).max(last.map_or(0, |last| last.sweep.number()));
        let (unmarked, ripe) =
            (Some(Unmarked { applied: applied.cloned(), mark }), last.map_or(0, Self::ripe).max(ripe));
        Self { list, sweep: Arc::new(sweep), done: false, waiting: 0, ripe, unmarked }
    }

    /// The newest sweep that need not wait.
    pub(crate) fn ripe(&self) -> u64 {
        self.ripe.min(self.sweep.number())
    }

    /// Whether the delay of the newest sweep is still running.
    pub(crate) fn waits(&self) -> bool {
        self.ripe < self.sweep.number()
    }

    pub(crate) fn ripen(&mut self, ripe: u64) {
        if self.waits() && ripe > self.ripe {
            (self.ripe, self.done) = (ripe, false);
        }
    }

    /// Names all that [`Self::fate`] depends on.
    pub(crate) fn version(&self) -> (StripeId, u64) {
        (self.list, self.ripe)
    }

    /// Notes that all local stripes have met their fate.
    pub(crate) fn applied(&mut self, waiting: u64) {
        (self.done, self.unmarked, self.waiting) = (true, None, waiting);
    }

    pub(crate) fn fate(&self, stripe: &StripeId, mark: u64) -> Fate {
        let leaves_out = |sweep: &Sweep| sweep.condemns(stripe, mark, mark);
        if !leaves_out(&self.sweep) {
            return Fate::Needed;
        }
        let raised = self.unmarked.as_ref().filter(|it| !it.applied.as_deref().is_some_and(leaves_out));
        let mark = raised.map_or(mark, |it| it.mark);
        if mark < self.ripe { Fate::Condemned } else { Fate::Waiting(mark) }
    }

    /// The record for the store, unless a restart from it would skip marks. Layout: FORMAT.md, "History".
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let delay = if self.waits() { [*DELAYED, self.ripe.to_le_bytes()].concat() } else { Vec::new() };
        let is_marked = self.unmarked.as_ref().is_none_or(|it| it.mark < self.ripe);
        is_marked.then(|| [&self.list.0[..], &delay, &self.sweep.encode()].concat())
    }

    pub(crate) fn decode(kept: &[u8]) -> Result<Self, String> {
        let (list, rest) = kept.split_first_chunk::<ID_LEN>().ok_or("cut short")?;
        let delayed = rest.strip_prefix(DELAYED).and_then(|rest| rest.split_first_chunk());
        let (ripe, sweep) = delayed.map_or((AT_ONCE, rest), |(ripe, sweep)| (u64::from_le_bytes(*ripe), sweep));
        let sweep = Arc::new(Sweep::decode(sweep).map_err(|error| error.to_string())?);
        // What waits is counted again.
        Ok(Self { list: StripeId(*list), sweep, done: delayed.is_none(), waiting: 0, ripe, unmarked: None })
    }
}

/// The newest sweep that a quorum calls ripe. A replica that knows of no delay says `None`.
pub(crate) fn ripe_by(replicas: impl Iterator<Item = Option<u64>>, quorum: usize) -> u64 {
    let mut said: Vec<u64> = replicas.map(|ripe| ripe.unwrap_or(AT_ONCE)).collect();
    said.sort_unstable();
    said.into_iter().rev().nth(quorum.saturating_sub(1)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRIPE: StripeId = StripeId([7; ID_LEN]);

    /// The model's delay, in steps of time.
    const DELAY: u64 = 2;

    /// A device that sweeps as it likes, the replicas, and a node with one stripe.
    #[derive(Clone, Debug, Default)]
    struct World {
        now: u64,
        /// Each sweep's number, whether it lists the stripe, and its time.
        sweeps: Vec<(u64, bool, u64)>,
        /// When a state could last use the stripe.
        needed: u64,
        followed: Option<Followed>,
        record: Option<Vec<u8>>,
        mark: u64,
    }

    impl World {
        fn newest(&self) -> (u64, bool) {
            self.sweeps.last().map_or((0, true), |(number, lists, _)| (*number, *lists))
        }

        fn sweep(&mut self, leap: u64, lists: bool) {
            let (number, was_listed) = self.newest();
            if leap == 0 {
                // A node that never saw the first list cannot know of it: see FORMAT.md, "History".
                self.look();
                self.apply();
            }
            if number + leap > 0 {
                // A writer holds a stripe before it lists it again.
                self.mark = if lists && !was_listed { number } else { self.mark };
                self.sweeps.push((number + leap, lists, self.now));
            }
        }

        fn look(&mut self) {
            let ripe = self.sweeps.iter().filter(|it| it.2 + DELAY <= self.now).map(|it| it.0).max().unwrap_or(0);
            let (list, (number, lists)) = (StripeId([self.sweeps.len() as u8; ID_LEN]), self.newest());
            match &mut self.followed {
                Some(followed) if followed.list == list => followed.ripen(ripe),
                _ if number == 0 => {}
                last => {
                    *last =
                        Some(Followed::after(last.as_ref(), list, Sweep::new(number, lists.then_some(&STRIPE)), ripe))
                }
            }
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
                self.sweep(1, false);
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
                    _ => next.sweep((step - 4) / 2, step % 2 == 1),
                }
                next.explore(steps - 1);
            }
        }
    }

    #[test]
    fn no_order_of_sweeps_and_restarts_condemns_a_stripe_early_or_never() {
        World::default().explore(7);
    }

    #[test]
    fn only_a_quorum_ends_a_delay() {
        assert_eq!(ripe_by([None, Some(3), Some(2)].into_iter(), 2), 3);
        assert_eq!(ripe_by([Some(9), Some(2)].into_iter(), 2), 2);
        assert_eq!(ripe_by([None].into_iter(), 2), 0);
    }
}
