//! Decides which of a gateway's concurrent large uploads may append its next chunks to the open stripe, which is called
//! *packing*. One such batch is a *turn*, and a *ticket* identifies each upload. This module does no I/O.
//!
//! The oldest upload goes first, so that on a slow uplink one finishes soon, instead of all of them timing out.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long an upload keeps its position while it receives and encrypts its next chunks. This bounds the delay that a
/// slow client causes.
const REFILL_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// An upload that has waited this long gets priority. Many clients give up after five minutes without progress.
const OVERDUE_AFTER: Duration = Duration::from_secs(120);

/// The number of turns for which an overdue upload has priority: about 16 MiB.
const PRIORITY_TURNS: u8 = 7;

#[derive(Debug, Clone, Copy)]
struct QueueEntry {
    /// Whether the upload has chunks to pack. Otherwise it is receiving its next ones.
    is_waiting: bool,
    /// When `is_waiting` was last set.
    since: Instant,
    /// The remaining turns for which it has priority.
    priority_turns: u8,
}

impl QueueEntry {
    fn is_overdue(&self, now: Instant) -> bool {
        self.is_waiting && now >= self.since + OVERDUE_AFTER
    }
}

/// The large uploads by ticket. Older uploads have lower tickets.
#[derive(Debug, Default)]
pub(super) struct UploadQueue {
    uploads: BTreeMap<u64, QueueEntry>,
    last_ticket: u64,
}

impl UploadQueue {
    pub(super) fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Records that the upload has chunks to pack.
    pub(super) fn wait(&mut self, ticket: u64, now: Instant) {
        let priority_turns = self.uploads.get(&ticket).map_or(0, |entry| entry.priority_turns);
        self.uploads.insert(ticket, QueueEntry { is_waiting: true, since: now, priority_turns });
    }

    /// Records that the upload has packed its chunks.
    pub(super) fn end_turn(&mut self, ticket: u64, now: Instant) {
        if let Some(entry) = self.uploads.get_mut(&ticket) {
            let priority_turns = if entry.is_overdue(now) { PRIORITY_TURNS } else { entry.priority_turns };
            *entry = QueueEntry { is_waiting: false, since: now, priority_turns: priority_turns.saturating_sub(1) };
        }
    }

    pub(super) fn leave(&mut self, ticket: u64) {
        self.uploads.remove(&ticket);
    }

    /// Returns the ticket whose turn it is: the oldest upload with priority, or else the oldest one. On a slow uplink,
    /// an upload that is still receiving keeps its position for `REFILL_GRACE_PERIOD`.
    pub(super) fn first(&self, now: Instant, is_uplink_fast: bool) -> Option<u64> {
        let rank = |(&ticket, entry): (&u64, &QueueEntry)| {
            let is_eligible = entry.is_waiting || (!is_uplink_fast && now < entry.since + REFILL_GRACE_PERIOD);
            let has_priority = entry.priority_turns > 0 || entry.is_overdue(now);
            // The smallest rank wins, and `false` sorts first.
            is_eligible.then_some((!has_priority, ticket))
        };
        self.uploads.iter().filter_map(rank).min().map(|(_, ticket)| ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_goes_first_unless_it_is_slow_or_another_is_overdue() {
        let mut queue = UploadQueue::default();
        let now = Instant::now();
        let old = queue.next_ticket();
        let young = queue.next_ticket();
        queue.wait(young, now);
        queue.wait(old, now);
        queue.end_turn(old, now);
        assert_eq!([queue.first(now, false), queue.first(now, true)], [Some(old), Some(young)]);
        assert_eq!(queue.first(now + REFILL_GRACE_PERIOD, false), Some(young));
        queue.wait(old, now + REFILL_GRACE_PERIOD);
        let overdue = now + OVERDUE_AFTER;
        assert_eq!(
            [queue.first(now + REFILL_GRACE_PERIOD, true), queue.first(overdue, true)],
            [Some(old), Some(young)]
        );
        for _ in 0..PRIORITY_TURNS {
            assert_eq!(queue.first(overdue, false), Some(young));
            queue.end_turn(young, overdue);
            queue.wait(young, overdue);
        }
        assert_eq!(queue.first(overdue, false), Some(old));
        queue.leave(old);
        assert_eq!(queue.first(overdue, false), Some(young));
    }
}
