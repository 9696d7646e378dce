//! Decides which large upload packs its next chunks. Pure.
//!
//! The oldest goes first, so that on a slow line one is answered soon, rather than all of them too late.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long an upload keeps its place while it reads and seals its next chunks. No slow client holds others up longer.
const BREATH: Duration = Duration::from_millis(500);

/// After this wait an upload goes first for so many turns, which is about 16 MiB. Many clients give up after five
/// minutes in which no byte was taken and no answer came.
const OVERDUE: (Duration, u8) = (Duration::from_secs(120), 7);

#[derive(Debug, Clone, Copy)]
struct Place {
    /// It has chunks to pack. Otherwise it gets its next ones.
    waits: bool,
    since: Instant,
    /// The turns for which it still goes first.
    favours: u8,
}

impl Place {
    fn is_overdue(&self, now: Instant) -> bool {
        self.waits && now >= self.since + OVERDUE.0
    }
}

/// The large uploads, by tickets that tell their age.
#[derive(Debug, Default)]
pub(super) struct Queue {
    uploads: BTreeMap<u64, Place>,
    tickets: u64,
}

impl Queue {
    pub(super) fn ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    /// The upload has chunks to pack.
    pub(super) fn wait(&mut self, ticket: u64, now: Instant) {
        let favours = self.uploads.get(&ticket).map_or(0, |place| place.favours);
        self.uploads.insert(ticket, Place { waits: true, since: now, favours });
    }

    /// It has packed them.
    pub(super) fn step_away(&mut self, ticket: u64, now: Instant) {
        if let Some(place) = self.uploads.get_mut(&ticket) {
            let favours = if place.is_overdue(now) { OVERDUE.1 } else { place.favours };
            *place = Place { waits: false, since: now, favours: favours.saturating_sub(1) };
        }
    }

    pub(super) fn leave(&mut self, ticket: u64) {
        self.uploads.remove(&ticket);
    }

    /// Whose turn it is. A line that `is_quick` waits for nobody.
    pub(super) fn first(&self, now: Instant, is_quick: bool) -> Option<u64> {
        let rank = |(&ticket, place): (&u64, &Place)| {
            let is_there = place.waits || (!is_quick && now < place.since + BREATH);
            is_there.then_some((place.favours == 0 && !place.is_overdue(now), ticket))
        };
        self.uploads.iter().filter_map(rank).min().map(|(_, ticket)| ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_goes_first_unless_it_dawdles_or_another_is_overdue() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let old = queue.ticket();
        let young = queue.ticket();
        queue.wait(young, now);
        queue.wait(old, now);
        queue.step_away(old, now);
        assert_eq!([queue.first(now, false), queue.first(now, true)], [Some(old), Some(young)]);
        assert_eq!(queue.first(now + BREATH, false), Some(young));
        queue.wait(old, now + BREATH);
        assert_eq!([queue.first(now + BREATH, true), queue.first(now + OVERDUE.0, true)], [Some(old), Some(young)]);
        for _ in 0..OVERDUE.1 {
            assert_eq!(queue.first(now + OVERDUE.0, false), Some(young));
            queue.step_away(young, now + OVERDUE.0);
            queue.wait(young, now + OVERDUE.0);
        }
        assert_eq!(queue.first(now + OVERDUE.0, false), Some(old));
        queue.leave(old);
        assert_eq!(queue.first(now + OVERDUE.0, false), Some(young));
    }
}
