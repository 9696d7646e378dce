//! Space: how much puts may take, so that deletions and compaction always find some.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use potluck_proto::stripe::DATA_LIMIT;

use super::SegmentStore;
use super::disk::Space;
use super::format::Kind;
use super::log::lock;
use super::table::SegmentFacts;
use crate::store::StoreError;

/// Disk space that the node leaves free: the smaller of this many bytes and a twentieth of the disk, but three segments
/// at the least. Deletions and compaction may use it.
const RESERVE_BYTES: u64 = 512 << 20;

/// Puts between two questions to the disk how much is free.
const ASK_DISK_EVERY: u32 = 64;

/// Below so many free bytes, the reserve apart, the disk is asked at each put.
const ASK_DISK_BELOW: u64 = 1 << 30;

/// What the node wants to have at hand for puts, as a part of what it offers: a twentieth. With less, what the trash
/// and dead records take is worth the work of freeing it.
const AT_HAND: u64 = 20;

/// What segments take beside records, as a part of their bytes: header and padding come to a tenth where segments are
/// small, and compaction does not free them.
const OVERHEAD: u64 = 10;

/// Room that words and heads, which come many at once, must find in a segment.
const WORDS_BYTES: u64 = 64 << 10;

/// What puts may still take.
pub(super) struct Room {
    /// Bytes that are left of those that there were.
    left: u64,
    /// Puts since it was looked up.
    asked: u32,
}

/// How urgently space is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// There is enough.
    None,
    /// There is less than the node wants to have at hand.
    Some,
    /// Puts are about to be refused.
    Urgent,
}

/// What bounds puts, in bytes.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// What the node offers, less what the log needs beside shards.
    offered: u64,
    /// The part of it that is in use.
    used: u64,
    /// What the disk has.
    free: u64,
    /// The part of it that is for deletions and compaction.
    reserve: u64,
}

impl Bounds {
    /// The same once so much was freed.
    fn less(self, freed: u64) -> Self {
        Self { used: self.used.saturating_sub(freed), free: self.free.saturating_add(freed), ..self }
    }

    /// What puts may take.
    fn room(self) -> u64 {
        self.offered.saturating_sub(self.used).min(self.free.saturating_sub(self.reserve))
    }

    /// What must be freed before puts may take so much.
    fn lacking(self, wanted: u64) -> u64 {
        let of_the_offer = self.used.saturating_add(wanted).saturating_sub(self.offered);
        of_the_offer.max(self.reserve.saturating_add(wanted).saturating_sub(self.free))
    }
}

/// Bytes of a disk that puts leave free. One segment of them is compaction's alone.
pub(super) fn reserve(total: u64, segment_bytes: u64) -> u64 {
    RESERVE_BYTES.min(total / 20).max(3 * segment_bytes)
}

/// What must be dead of a segment to be worth the copying, in percent of its bytes: the less space there is, the less.
fn dead_percent(need: Need) -> u64 {
    match need {
        Need::None => 50,
        Need::Some => 25,
        Need::Urgent => 10,
    }
}

/// The segments whose emptying pays: never the one that is written, nor one that must stay, nor one of which more
/// counts than the `room` in bytes that there is for copies.
fn worth(
    segments: &BTreeMap<u64, SegmentFacts>,
    active: Option<u64>,
    need: Need,
    room: u64,
) -> impl Iterator<Item = (&u64, &SegmentFacts)> {
    segments
        .iter()
        .filter(move |(segment, facts)| active != Some(**segment) && !facts.keep && facts.live <= room)
        .filter(move |(_, facts)| facts.dead() * 100 >= facts.bytes * dead_percent(need))
}

/// The segment whose emptying pays most, if one pays.
fn choose(segments: &BTreeMap<u64, SegmentFacts>, active: Option<u64>, need: Need, room: u64) -> Option<u64> {
    worth(segments, active, need, room)
        // The share, in thousandths: a nearly dead one costs least per byte that comes back.
        .max_by_key(|(_, facts)| facts.dead() * 1000 / facts.bytes.max(1))
        .map(|(segment, _)| *segment)
}

impl SegmentStore {
    /// The segment that compaction takes next, if it has so much room for copies.
    pub(super) fn worth_emptying(&self, need: Need, room: u64) -> Option<u64> {
        choose(lock(&self.table).segments(), self.log.active(), need, room)
    }

    /// An error if a put of so many bytes is to be refused.
    pub(super) fn check_space(&self, incoming: u64) -> Result<(), StoreError> {
        if self.log.is_refused() {
            return Err(StoreError::Full);
        }
        let mut room = lock(&self.room);
        // Others may write to the disk too; asking it each time would cost small puts as much as all else.
        let known = room.take().filter(|room| room.asked < ASK_DISK_EVERY && room.left > ASK_DISK_BELOW);
        let known = match known {
            Some(known) => known,
            None => Room { left: self.room()?, asked: 0 },
        };
        let granted = known.left.checked_sub(incoming);
        *room = Some(Room { left: granted.unwrap_or(known.left), asked: known.asked + 1 });
        self.tight.store(granted.is_none(), Ordering::Relaxed);
        granted.map(|_| ()).ok_or(StoreError::Full)
    }

    /// Bytes that puts may still take: of the capacity and of the disk, less what is kept for deletions and compaction.
    pub(super) fn room(&self) -> Result<u64, StoreError> {
        Ok(self.bounds(&self.disk.space()?).room())
    }

    /// What bounds puts on a disk with this space.
    fn bounds(&self, space: &Space) -> Bounds {
        Bounds {
            // Two segments are set aside before they are written.
            offered: self.capacity.saturating_sub((2 * self.segment_bytes).min(self.capacity / 10)),
            used: lock(&self.table).file_bytes(),
            free: space.free,
            reserve: reserve(space.total, self.segment_bytes),
        }
    }

    /// The same once compaction has freed what it can.
    fn bounds_after_compaction(&self, space: &Space) -> Bounds {
        let room = space.free + self.log.left();
        let freed = {
            let table = lock(&self.table);
            let worth = worth(table.segments(), self.log.active(), Need::Some, room);
            worth.map(|(_, facts)| facts.dead().saturating_sub(facts.bytes / OVERHEAD)).sum()
        };
        self.bounds(space).less(freed)
    }

    /// An error if words of deletion and heads have to wait: what a full disk has left is for compaction, as long as that can give something
    /// back. Where it cannot, deletions are what helps. Member records are few, and without its own no node comes up.
    pub(super) fn check_space_for_words(&self, kind: Kind) -> Result<(), StoreError> {
        let (left, free) = (self.log.left(), self.disk.space()?.free);
        if kind == Kind::Member || left > WORDS_BYTES || free >= 2 * self.segment_bytes {
            return Ok(());
        }
        if self.worth_emptying(Need::Urgent, free + left).is_some() { Err(StoreError::Full) } else { Ok(()) }
    }

    /// Bytes that the node wants to have at hand for puts, on a disk of so many.
    fn wanted(&self, total: u64) -> u64 {
        (self.capacity.min(total) / AT_HAND).max(2 * self.segment_bytes)
    }

    /// Whether space runs out: compaction is then content with less, and in a hurry in the end.
    #[must_use]
    pub fn need(&self) -> Need {
        let Ok(space) = self.disk.space() else { return Need::Urgent };
        match self.bounds(&space).room() {
            room if room < 2 * self.segment_bytes => Need::Urgent,
            room if room < self.wanted(space.total) => Need::Some,
            _ => Need::None,
        }
    }

    /// Bytes that must go from the trash for puts to find what the node wants to have at hand.
    #[must_use]
    pub fn lacking(&self) -> u64 {
        let lacking = |space: Space| self.bounds_after_compaction(&space).lacking(self.wanted(space.total));
        self.disk.space().map_or(0, lacking)
    }

    /// So many bytes of the trash can be had as soon as they are needed: with them the store is not full.
    pub fn set_ready(&self, bytes: u64) {
        self.ready.store(bytes, Ordering::Relaxed);
    }

    /// Bytes of the trash that can be had as soon as they are needed.
    #[must_use]
    pub fn ready(&self) -> u64 {
        self.ready.load(Ordering::Relaxed)
    }

    /// Whether puts are refused, at least of the longest shards: for want of space, or because the disk begins no new
    /// segment, or nothing is written any more. What can be had soon counts as space.
    #[must_use]
    pub fn full(&self) -> bool {
        // Whoever said that there is room, and then refused, would be sent the same again and again.
        let longest = DATA_LIMIT as u64 + DATA_LIMIT as u64 / 16;
        let least = |space: Space| longest.min(self.capacity.min(space.total) / 20);
        !self.disk.space().is_ok_and(|space| self.will_take(least(space)))
    }

    /// Whether a put of so many bytes has to wait: the last one found no space, and some can be had that is not free yet.
    #[must_use]
    pub fn must_wait(&self, bytes: u64) -> bool {
        // Asking the disk before each put would cost small ones as much as all else.
        self.tight.load(Ordering::Relaxed) && self.room().is_ok_and(|room| room < bytes) && self.will_take(bytes)
    }

    /// Whether there is room for a put of so many bytes, or will be as soon as what can be had is freed.
    #[must_use]
    pub fn will_take(&self, bytes: u64) -> bool {
        let room = |space: Space| self.bounds_after_compaction(&space).less(self.ready()).room();
        !self.is_closed() && !self.log.is_refused() && self.disk.space().is_ok_and(|space| room(space) >= bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_dead_goes_first_and_the_active_never() {
        let facts = |bytes, live| SegmentFacts { bytes, live, ..SegmentFacts::default() };
        let mut segments = BTreeMap::from([(1, facts(100, 60)), (2, facts(100, 30)), (3, facts(1000, 400))]);
        assert_eq!(choose(&segments, None, Need::None, 400), Some(2));
        assert_eq!(choose(&segments, Some(2), Need::None, 400), Some(3));
        assert_eq!(choose(&segments, Some(2), Need::Urgent, 399), Some(1));
        segments.insert(3, SegmentFacts { keep: true, ..facts(1000, 0) });
        assert_eq!(choose(&segments, Some(2), Need::None, 400), None);
        assert_eq!(choose(&segments, Some(2), Need::Some, 400), Some(1));
        segments.insert(1, facts(100, 80));
        assert_eq!([Need::Some, Need::Urgent].map(|need| choose(&segments, Some(2), need, 400)), [None, Some(1)]);
    }
}
