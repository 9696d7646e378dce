//! Space policy: limits puts so that deletions and compaction always have space, and picks the segment to compact.
//!
//! The log consists of files called *segments*. *Compaction* copies the live records out of one and deletes it, which
//! frees its *dead* (deleted or superseded) records.
//!
//! *Headroom* is what puts may still use, within both the configured capacity and the disk. The *reserve* is the free
//! disk space that they must leave.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use potluck_proto::stripe::DATA_LIMIT;

use super::SegmentStore;
use super::disk::StoreSpace;
use super::format::RecordKind;
use super::log::{lock, segment_number};
use super::table::SegmentStats;
use crate::store::StoreError;

/// Puts leave free the smaller of this many bytes and a twentieth of the disk, but at least three segments. Deletions
/// and compaction may use this reserve.
const RESERVE_BYTES: u64 = 512 << 20;

/// Puts between two queries of the free space.
const PUTS_PER_SPACE_QUERY: u32 = 64;

/// With less headroom than this, in bytes, every put queries the free space.
const MIN_CACHED_HEADROOM: u64 = 1 << 30;

/// The capacity of an open store can change only if its segment length is within this factor of the ideal for the new
/// capacity. Above 4.3 GB it always is.
const MAX_SEGMENT_MISMATCH: u64 = 4;

/// The target headroom for puts is the capacity divided by this. Below it, freeing trash and dead records pays off.
const HEADROOM_DIVISOR: u64 = 20;

/// Segment overhead, as a divisor. Headers and padding take a tenth of a small segment, and compaction cannot free it.
const OVERHEAD_DIVISOR: u64 = 10;

/// The space needed in the segment being written for a burst of small records: state changes, deletions and heads.
const SMALL_RECORD_BYTES: u64 = 64 << 10;

/// A cached estimate of the headroom.
pub(super) struct HeadroomEstimate {
    /// Bytes left.
    left: u64,
    /// Puts since it was looked up.
    puts: u32,
}

/// How urgently space is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpacePressure {
    /// There is enough.
    None,
    /// The headroom is below its target.
    Moderate,
    /// Puts are about to be refused.
    Urgent,
}

/// The limits on puts, in bytes.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// The offered capacity, less the space for preallocated segments.
    offered: u64,
    /// The part of it that is in use.
    used: u64,
    /// Free space on the disk.
    free: u64,
    /// The part of it that is for deletions and compaction.
    reserve: u64,
}

impl Bounds {
    /// Returns the bounds after freeing `freed` bytes.
    fn after_freeing(self, freed: u64) -> Self {
        Self { used: self.used.saturating_sub(freed), free: self.free.saturating_add(freed), ..self }
    }

    /// Returns the bytes available to puts.
    fn headroom(self) -> u64 {
        self.offered.saturating_sub(self.used).min(self.free.saturating_sub(self.reserve))
    }

    /// Returns how many bytes must be freed before puts have `wanted` bytes of headroom.
    fn lacking(self, wanted: u64) -> u64 {
        let over_capacity = self.used.saturating_add(wanted).saturating_sub(self.offered);
        over_capacity.max(self.reserve.saturating_add(wanted).saturating_sub(self.free))
    }
}

/// Returns the bytes of a disk that puts leave free. One segment's worth is only for compaction.
pub(super) fn reserve(total: u64, segment_bytes: u64) -> u64 {
    RESERVE_BYTES.min(total / 20).max(3 * segment_bytes)
}

/// Returns the headroom below which a store of `capacity` bytes reports itself full: the longest shard with its
/// overhead, or a twentieth of a small store. A node that reported free space and then refused would be sent the same
/// shard again and again.
fn full_below(capacity: u64) -> u64 {
    let longest = DATA_LIMIT as u64 + DATA_LIMIT as u64 / 16;
    longest.min(capacity / 20)
}

/// Returns the dead percentage from which a segment is worth compacting. It falls as space gets short.
fn dead_percent(need: SpacePressure) -> u64 {
    match need {
        SpacePressure::None => 50,
        SpacePressure::Moderate => 25,
        SpacePressure::Urgent => 10,
    }
}

/// Returns the segments worth compacting. Excludes the `active` one, which is being written, those that must be kept
/// because parts are unreadable, and those whose live records do not fit into `room` bytes.
fn candidates(
    segments: &BTreeMap<u64, SegmentStats>,
    active: Option<u64>,
    need: SpacePressure,
    room: u64,
) -> impl Iterator<Item = (&u64, &SegmentStats)> {
    segments
        .iter()
        .filter(move |(segment, facts)| active != Some(**segment) && !facts.keep && facts.live <= room)
        .filter(move |(_, facts)| facts.dead() * 100 >= facts.bytes * dead_percent(need))
}

/// Returns the best segment to compact, if any is worth it.
fn choose(segments: &BTreeMap<u64, SegmentStats>, active: Option<u64>, need: SpacePressure, room: u64) -> Option<u64> {
    candidates(segments, active, need, room)
        // The dead share, in thousandths. The higher it is, the less is copied per byte freed.
        .max_by_key(|(_, facts)| facts.dead() * 1000 / facts.bytes.max(1))
        .map(|(segment, _)| *segment)
}

impl SegmentStore {
    /// Returns the next segment to compact, given `room` bytes for copies.
    pub(super) fn best_to_compact(&self, need: SpacePressure, room: u64) -> Option<u64> {
        choose(lock(&self.table).segments(), self.log.active(), need, room)
    }

    /// Returns the shortest segment from before this start, if it may waste a quarter of a segment or more, and its
    /// live records fit into `room` bytes. Versions up to 0.2.0 preallocated even on file systems where truncation
    /// frees nothing, so only removing such a file frees its space.
    pub(super) fn overallocated_segment(&self, room: u64) -> Option<u64> {
        if !self.disk.truncation_frees_nothing() {
            return None;
        }
        let table = lock(&self.table);
        let earlier =
            table.segments().range(..self.first_new_segment).filter(|(_, facts)| !facts.keep && facts.live <= room);
        let (segment, facts) = earlier.min_by_key(|(_, facts)| facts.bytes)?;
        (facts.bytes < self.segment_bytes / 4 * 3).then_some(*segment)
    }

    /// Returns the oldest segment that must move to another disk, if it fits there without using the reserve.
    pub(super) fn next_to_move(&self) -> std::io::Result<Option<u64>> {
        let names = self.disk.segments_to_move()?;
        if names.is_empty() {
            return Ok(None);
        }
        let space = self.disk.space()?;
        let room = space.free.saturating_sub(reserve(space.total, self.segment_bytes));
        let active = self.log.active();
        let table = lock(&self.table);
        let may_move = |segment: &u64| {
            active != Some(*segment)
                && table.segments().get(segment).is_some_and(|facts| !facts.keep && facts.live <= room)
        };
        Ok(names.iter().filter_map(|name| segment_number(name)).filter(may_move).min())
    }

    /// Fails if there is no space for a put of `incoming` bytes.
    pub(super) fn check_space(&self, incoming: u64) -> Result<(), StoreError> {
        if self.log.cannot_create_segments() {
            return Err(StoreError::Full);
        }
        let mut cached = lock(&self.headroom);
        // Other programs use the disk too, but querying it every time would double the cost of a small put.
        let known = cached
            .take()
            .filter(|estimate| estimate.puts < PUTS_PER_SPACE_QUERY && estimate.left > MIN_CACHED_HEADROOM);
        let known = match known {
            Some(known) => known,
            None => HeadroomEstimate { left: self.query_headroom()?, puts: 0 },
        };
        let granted = known.left.checked_sub(incoming);
        *cached = Some(HeadroomEstimate { left: granted.unwrap_or(known.left), puts: known.puts + 1 });
        self.was_out_of_space.store(granted.is_none(), Ordering::Relaxed);
        granted.map(|_| ()).ok_or(StoreError::Full)
    }

    /// Changes the capacity. Returns false and changes nothing if the segment length would not suit the new capacity,
    /// because only reopening the store chooses another length.
    pub(crate) fn resize(&self, capacity: u64) -> std::io::Result<bool> {
        let ideal = super::segment_bytes(capacity.min(self.disk.space()?.total));
        if ideal.max(self.segment_bytes) > MAX_SEGMENT_MISMATCH * ideal.min(self.segment_bytes) {
            return Ok(false);
        }
        let mut room = lock(&self.headroom);
        self.capacity.store(capacity, Ordering::Relaxed);
        self.was_out_of_space.store(false, Ordering::Relaxed);
        *room = None;
        Ok(true)
    }

    /// Returns the bytes available to puts within both the capacity and the disk, less the reserve.
    pub(super) fn query_headroom(&self) -> Result<u64, StoreError> {
        Ok(self.bounds(&self.disk.space()?).headroom())
    }

    /// Returns the most bytes that the store could occupy, given the other files on its disks.
    pub(crate) fn max_size_on_disk(&self) -> std::io::Result<u64> {
        let bounds = self.bounds(&self.disk.space()?);
        Ok(bounds.used.saturating_add(bounds.free.saturating_sub(bounds.reserve)))
    }

    /// Returns the current limits on puts.
    fn bounds(&self, space: &StoreSpace) -> Bounds {
        Bounds {
            // Up to two segments are preallocated.
            offered: self.capacity().saturating_sub((2 * self.segment_bytes).min(self.capacity() / 10)),
            used: lock(&self.table).file_bytes(),
            free: space.free,
            reserve: reserve(space.total, self.segment_bytes),
        }
    }

    /// Returns the limits that would apply after compacting every segment that is worth it under moderate pressure.
    fn bounds_after_compaction(&self, space: &StoreSpace) -> Bounds {
        let room = space.free + self.log.bytes_left();
        let freed = {
            let table = lock(&self.table);
            let candidates = candidates(table.segments(), self.log.active(), SpacePressure::Moderate, room);
            candidates.map(|(_, facts)| facts.dead().saturating_sub(facts.bytes / OVERHEAD_DIVISOR)).sum()
        };
        self.bounds(space).after_freeing(freed)
    }

    /// Fails if the disk is nearly full and compaction needs the last free space. If compaction can free nothing, only
    /// deletions help, so small records are allowed. Member records always are: they are few, and a node needs its own
    /// to start.
    pub(super) fn check_space_for_small_record(&self, kind: RecordKind) -> Result<(), StoreError> {
        let left = self.log.bytes_left();
        let free = self.disk.space()?.free;
        if kind == RecordKind::Member || left > SMALL_RECORD_BYTES || free >= 2 * self.segment_bytes {
            return Ok(());
        }
        if self.best_to_compact(SpacePressure::Urgent, free + left).is_some() { Err(StoreError::Full) } else { Ok(()) }
    }

    /// Returns the target headroom in bytes, on a disk of `total` bytes.
    fn target_headroom(&self, total: u64) -> u64 {
        (self.capacity().min(total) / HEADROOM_DIVISOR).max(2 * self.segment_bytes)
    }

    /// Returns how short space is. The higher the pressure, the more eagerly compaction works.
    #[must_use]
    pub(crate) fn space_pressure(&self) -> SpacePressure {
        let Ok(space) = self.disk.space() else { return SpacePressure::Urgent };
        match self.bounds(&space).headroom() {
            room if room < 2 * self.segment_bytes => SpacePressure::Urgent,
            room if room < self.target_headroom(space.total) => SpacePressure::Moderate,
            _ => SpacePressure::None,
        }
    }

    /// Returns the bytes of trash to delete to reach the target headroom.
    #[must_use]
    pub(crate) fn trash_to_free(&self) -> u64 {
        let lacking =
            |space: StoreSpace| self.bounds_after_compaction(&space).lacking(self.target_headroom(space.total));
        self.disk.space().map_or(0, lacking)
    }

    /// Sets how many bytes of trash can be freed on demand. They count as headroom in `is_full`.
    pub(crate) fn set_reclaimable_trash(&self, bytes: u64) {
        self.reclaimable_trash.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes of trash that can be freed on demand.
    #[must_use]
    pub(crate) fn reclaimable_trash(&self) -> u64 {
        self.reclaimable_trash.load(Ordering::Relaxed)
    }

    /// Returns whether a put of the largest shard would be refused: space is short, no segment can be created, or the
    /// store is closed. Space that can soon be freed counts as free.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.disk.space().is_ok_and(|space| self.can_accept(full_below(self.capacity().min(space.total))))
    }

    /// Returns whether a put of `bytes` should wait: the last put found no space, but enough can be freed.
    #[must_use]
    pub(crate) fn must_wait(&self, bytes: u64) -> bool {
        // Querying the disk every time would double the cost of a small put.
        self.was_out_of_space.load(Ordering::Relaxed)
            && self.query_headroom().is_ok_and(|room| room < bytes)
            && self.can_accept(bytes)
    }

    /// Returns whether a tenth of the capacity stays free after a put of `bytes`.
    pub(crate) fn can_spare(&self, bytes: u64) -> bool {
        self.disk.space().is_ok_and(|space| self.can_accept(bytes + self.capacity().min(space.total) / 10))
    }

    /// Returns whether a put of `bytes` fits, now or after freeing reclaimable space.
    #[must_use]
    pub(crate) fn can_accept(&self, bytes: u64) -> bool {
        let room =
            |space: StoreSpace| self.bounds_after_compaction(&space).after_freeing(self.reclaimable_trash()).headroom();
        !self.is_closed()
            && !self.log.cannot_create_segments()
            && self.disk.space().is_ok_and(|space| room(space) >= bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_segment_with_most_dead_bytes_is_compacted_first_and_the_active_one_never() {
        let facts = |bytes, live| SegmentStats { bytes, live, ..SegmentStats::default() };
        let mut segments = BTreeMap::from([(1, facts(100, 60)), (2, facts(100, 30)), (3, facts(1000, 400))]);
        assert_eq!(choose(&segments, None, SpacePressure::None, 400), Some(2));
        assert_eq!(choose(&segments, Some(2), SpacePressure::None, 400), Some(3));
        assert_eq!(choose(&segments, Some(2), SpacePressure::Urgent, 399), Some(1));
        segments.insert(3, SegmentStats { keep: true, ..facts(1000, 0) });
        assert_eq!(choose(&segments, Some(2), SpacePressure::None, 400), None);
        assert_eq!(choose(&segments, Some(2), SpacePressure::Moderate, 400), Some(1));
        segments.insert(1, facts(100, 80));
        assert_eq!(
            [SpacePressure::Moderate, SpacePressure::Urgent].map(|need| choose(&segments, Some(2), need, 400)),
            [None, Some(1)]
        );
    }
}
