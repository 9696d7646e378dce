//! The in-memory view of the store's log: each shard's current record, and the live bytes of each *segment* (log file).
//!
//! The writer applies each record after syncing it. Recovery applies the same records in the same order with the same
//! code, so it rebuilds an equal table.
//!
//! - A record is *live* while it is needed, and *dead* once it is superseded or deleted. A live *shard* is one that is
//!   not in the trash.
//! - A shard's *generation* is the sequence number of the put that stored it.
//! - A *state record* changes the flags of one generation, such as whether it is in the trash.
//! - A *tombstone* deletes (*covers*) all generations up to its own. It stays live as long as any segment may hold a
//!   record that it covers.
//! - A *fact* is a head, member record or live set. Only the newest for each key counts.

mod damaged;
mod shards;

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::Bound;
use std::sync::Arc;

use potluck_proto::coding::block_tree::{VALUE_LEN, block_count};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;
use smallvec::SmallVec;
use tokio::sync::Notify;

use self::damaged::DamagedShards;
use self::shards::{PackedShard, ShardMap};
use super::changes::{ChangeFeed, ShardChange};
use super::format::{BLOCK, RECORD_LEN, RecordHeader, RecordKind};
use super::pages::{Pages, Row};
use crate::store::{ShardInfo, ShardKey, ShardState, StoreUsage, VaultTag};

/// Stripes in order, each with at least one shard.
pub(crate) type StripePage = Vec<(StripeId, SmallVec<[ShardInfo; 1]>)>;

/// The location of a record in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordLocation {
    /// The segment's number.
    pub segment: u64,
    /// The offset in that segment.
    pub offset: u64,
}

/// The table's entry for a stored shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardEntry {
    /// Where its newest record is.
    pub location: RecordLocation,
    /// Where its newest state record is, if one came later.
    pub(crate) state_record: Option<RecordLocation>,
    /// Bytes of stripe header.
    pub(crate) header_len: u32,
    /// Bytes of chaining values.
    pub(crate) tree_len: u32,
    /// Sequence of the put that stored it.
    pub(crate) generation: u64,
    /// Its public metadata.
    pub info: ShardInfo,
    /// Whether the last read failed, so that the shard counts as missing.
    pub unreadable: bool,
}

impl ShardEntry {
    fn of(header: &RecordHeader, trash_ms: u64) -> Option<Self> {
        let mut entry = Self {
            location: RecordLocation { segment: header.segment, offset: header.offset },
            state_record: None,
            header_len: header.header_len,
            tree_len: header.tree_len,
            generation: header.generation,
            info: ShardInfo {
                index: header.index.into(),
                state: ShardState::Live,
                complete: false,
                touched: 0,
                len: header.payload_len,
                scheme: Scheme::new(header.scheme.0.into(), header.scheme.1.into()).ok()?,
                vault: header.vault,
            },
            unreadable: false,
        };
        entry.set_state(header, trash_ms);
        Some(entry)
    }

    /// Copies the state from a record.
    fn set_state(&mut self, header: &RecordHeader, trash_ms: u64) {
        let trashed = header.trashed.map(|trashed| ShardState::Trash { since_ms: trashed.since_ms(trash_ms) });
        self.info.state = trashed.unwrap_or(ShardState::Live);
        self.info.complete = header.complete;
        self.info.touched = header.touched;
    }

    /// Returns the length of the shard's record.
    #[must_use]
    pub fn extent(&self) -> u64 {
        self.lengths().extent()
    }

    /// Returns where the shard begins, in bytes from the start of its record.
    #[must_use]
    pub fn payload_at(&self) -> u64 {
        self.lengths().payload_at()
    }

    /// Returns a record header with only this shard's lengths, for computing its layout.
    fn lengths(&self) -> RecordHeader {
        let bare = RecordHeader::bare(RecordKind::Shard, [0; 32], 0);
        RecordHeader { header_len: self.header_len, tree_len: self.tree_len, payload_len: self.info.len, ..bare }
    }
}

// The bits of `PackedShard::flags`.
const COMPLETE: u8 = 1;
const TRASHED: u8 = 2;
const UNREADABLE: u8 = 4;

impl PackedShard {
    fn pack(key: ShardKey, entry: &ShardEntry) -> Self {
        let mut flags = 0;
        for (set, flag) in [
            (entry.info.complete, COMPLETE),
            (matches!(entry.info.state, ShardState::Trash { .. }), TRASHED),
            (entry.unreadable, UNREADABLE),
        ] {
            flags |= if set { flag } else { 0 };
        }
        // The format keeps segment numbers, offsets and record counts below 2^32.
        Self {
            stripe: key.stripe,
            vault: entry.info.vault,
            generation: entry.generation,
            touched: u32::try_from(entry.info.touched).unwrap_or(u32::MAX),
            segment: entry.location.segment as u32,
            offset: entry.location.offset as u32,
            state_record: entry.state_record.map_or((0, 0), |said| (said.segment as u32, said.offset as u32)),
            len: entry.info.len,
            header_len: entry.header_len,
            index: key.index as u8,
            scheme: (entry.info.scheme.k() as u8, entry.info.scheme.m() as u8),
            flags,
        }
    }

    fn is_readable(&self) -> bool {
        self.flags & UNREADABLE == 0
    }

    /// Returns the shard's `touched`, the number of the newest live set that cannot trash it, if it is live and
    /// readable. The change feed reports changes of this value.
    fn live_since(&self) -> Option<u32> {
        (self.flags & (TRASHED | UNREADABLE) == 0).then_some(self.touched)
    }

    /// Expands the fields. `since_ms` looks up when the shard was trashed.
    fn unpack(&self, since_ms: impl FnOnce(&ShardKey) -> u64) -> Option<ShardEntry> {
        let state = if self.flags & TRASHED == 0 {
            ShardState::Live
        } else {
            ShardState::Trash { since_ms: since_ms(&self.key()) }
        };
        Some(ShardEntry {
            location: RecordLocation { segment: self.segment.into(), offset: self.offset.into() },
            state_record: Some(RecordLocation {
                segment: self.state_record.0.into(),
                offset: self.state_record.1.into(),
            })
            .filter(|said| said.segment != 0),
            header_len: self.header_len,
            tree_len: (block_count(self.len.into()) * VALUE_LEN as u64) as u32,
            generation: self.generation,
            info: ShardInfo {
                index: self.index.into(),
                state,
                complete: self.flags & COMPLETE != 0,
                touched: self.touched.into(),
                len: self.len,
                scheme: Scheme::new(self.scheme.0.into(), self.scheme.1.into()).ok()?,
                vault: self.vault,
            },
            unreadable: !self.is_readable(),
        })
    }
}

/// A shard record that is superseded or deleted, or that a failed write may have left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DeadRecord {
    stripe: StripeId,
    generation: u64,
    segment: u32,
    index: u8,
}

impl Row for DeadRecord {
    type Key = (ShardKey, u64, u32);

    fn key(&self) -> Self::Key {
        (ShardKey { stripe: self.stripe, index: self.index.into() }, self.generation, self.segment)
    }
}

/// A shard's newest tombstone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tombstone {
    /// Where its record is.
    pub(crate) location: RecordLocation,
    /// The newest generation that it deletes.
    pub(crate) generation: u64,
    /// Whether it marks the shard as damaged, rather than deleted.
    pub(crate) damaged: bool,
}

/// A head, member record or live set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FactEntry {
    /// Where its newest record is.
    pub(crate) location: RecordLocation,
    /// Bytes of payload.
    pub(crate) len: u32,
}

impl FactEntry {
    fn extent(&self) -> u64 {
        RecordHeader { payload_len: self.len, ..RecordHeader::bare(RecordKind::Head, [0; 32], 0) }.extent()
    }
}

/// Statistics of a segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SegmentStats {
    /// Bytes written, without its footer.
    pub bytes: u64,
    /// Bytes of live records.
    pub live: u64,
    /// Records, padding included.
    pub(crate) records: u64,
    /// Whether parts of the segment are unreadable, so that it must not be removed.
    pub(crate) keep: bool,
}

impl SegmentStats {
    /// Returns the bytes that compaction would free.
    #[must_use]
    pub fn dead(&self) -> u64 {
        self.bytes.saturating_sub(self.live)
    }
}

/// The current state of the whole log.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct LogTable {
    shards: ShardMap,
    damaged: DamagedShards,
    /// When each trashed shard was trashed, in milliseconds of running time.
    trash: BTreeMap<ShardKey, u64>,
    /// The trash time in milliseconds, for records that store only an expiry.
    trash_ms: u64,
    tombstones: BTreeMap<ShardKey, Tombstone>,
    /// The obsolete shard records that are still on disk. They decide which tombstones are needed.
    dead: Pages<DeadRecord>,
    facts: BTreeMap<(RecordKind, [u8; 32]), FactEntry>,
    segments: BTreeMap<u64, SegmentStats>,
    /// Shards for which a failed write may have left a record. Their next state change is written as a full copy with a
    /// new generation, which overrides that record.
    uncertain: BTreeSet<ShardKey>,
    /// Shards treated as live because the record that took them out of the trash may be lost. Their next state change
    /// is written even if it looks redundant.
    presumed_live: BTreeSet<ShardKey>,
    /// Segments that may hold unread records.
    unread_segments: BTreeSet<u64>,
    usage: StoreUsage,
    /// Bytes of live shards by vault, without headers and overhead. Quotas use this.
    vault_bytes: BTreeMap<VaultTag, u64>,
    /// Bytes of all segments.
    bytes: u64,
    /// Records of all segments, padding included.
    records: u64,
    changes: ChangeFeed,
}

fn key_of(header: &RecordHeader) -> ShardKey {
    ShardKey { stripe: StripeId(header.key), index: header.index.into() }
}

fn location_of(header: &RecordHeader) -> RecordLocation {
    RecordLocation { segment: header.segment, offset: header.offset }
}

impl LogTable {
    /// Creates an empty table. `trash_ms` is the trash time assumed for records that store only an expiry.
    #[must_use]
    pub(crate) fn new(trash_ms: u64) -> Self {
        Self { trash_ms, ..Self::default() }
    }

    /// Registers a new or recovered segment.
    pub(crate) fn begin_segment(&mut self, segment: u64) {
        self.segments.entry(segment).or_default().bytes += BLOCK as u64;
        self.bytes += BLOCK as u64;
    }

    /// Adds a record to the sizes of its segment and of the log.
    fn add_record(&mut self, header: &RecordHeader) {
        let facts = self.segments.entry(header.segment).or_default();
        facts.bytes += header.extent();
        facts.records += 1;
        self.bytes += header.extent();
        self.records += 1;
    }

    /// Notes that a damaged segment may hold unknown records. `keep` also excludes it from compaction.
    pub(crate) fn mark_damaged_segment(&mut self, segment: u64, keep: bool) {
        self.segments.entry(segment).or_default().keep |= keep;
        self.unread_segments.insert(segment);
    }

    /// Notes a segment that could not be read at all.
    pub(crate) fn mark_unread(&mut self, segment: u64) {
        self.unread_segments.insert(segment);
    }

    /// Applies a durable record. Records must come in sequence order.
    pub(crate) fn apply(&mut self, header: &RecordHeader) {
        self.add_record(header);
        match header.kind {
            RecordKind::Shard if header.damaged => self.apply_damaged_copy(header),
            RecordKind::Shard => self.apply_shard(header),
            RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => self.apply_state(header),
            RecordKind::Delete => self.apply_tombstone(header),
            RecordKind::Head | RecordKind::Member | RecordKind::LiveSet => self.apply_fact(header),
            RecordKind::Padding | RecordKind::Footer => {}
        }
    }

    fn apply_shard(&mut self, header: &RecordHeader) {
        let key = key_of(header);
        let is_deleted = self.tombstones.get(&key).is_some_and(|tombstone| tombstone.generation >= header.generation);
        match ShardEntry::of(header, self.trash_ms) {
            Some(entry) if !is_deleted => self.insert(key, entry),
            _ => self.add_dead_record(key, header.generation, header.segment),
        }
    }

    fn apply_state(&mut self, header: &RecordHeader) {
        let key = key_of(header);
        let Some(mut entry) = self.entry(&key) else { return };
        if entry.generation != header.generation {
            return;
        }
        self.uncount(&key, &entry);
        self.presumed_live.remove(&key);
        entry.set_state(header, self.trash_ms);
        entry.state_record = Some(location_of(header));
        self.count(key, entry);
    }

    fn apply_tombstone(&mut self, header: &RecordHeader) {
        let key = key_of(header);
        if let Some(entry) = self.entry(&key).filter(|entry| entry.generation <= header.generation) {
            self.uncount(&key, &entry);
            self.remove(&key);
            self.add_dead_record(key, entry.generation, entry.location.segment);
            self.uncertain.remove(&key);
            self.presumed_live.remove(&key);
            // The next call drops this again, unless the tombstone marks the shard as damaged.
            self.keep_damaged(key, entry);
        }
        self.apply_tombstone_to_damaged(header);

        let tombstone =
            Tombstone { location: location_of(header), generation: header.generation, damaged: header.damaged };
        if let Some(older) = self.tombstones.insert(key, tombstone) {
            self.sub_live_bytes(older.location.segment, RECORD_LEN as u64);
        }
        self.add_live_bytes(header.segment, RECORD_LEN as u64);
    }

    fn apply_fact(&mut self, header: &RecordHeader) {
        let fact = FactEntry { location: location_of(header), len: header.payload_len };
        if let Some(older) = self.facts.insert((header.kind, header.key), fact) {
            self.sub_live_bytes(older.location.segment, older.extent());
        }
        self.add_live_bytes(header.segment, fact.extent());
    }

    /// Notes records whose write or sync failed. They may be on disk, but are never relied on.
    pub(crate) fn record_failed_write(&mut self, headers: &[RecordHeader]) {
        for header in headers {
            let key = key_of(header);
            match header.kind {
                RecordKind::Shard => {
                    self.add_dead_record(key, header.generation, header.segment);
                    // After a restart it would override the current record.
                    if self.shards.get(&key).is_some_and(|entry| entry.generation != header.generation) {
                        self.uncertain.insert(key);
                    }
                }
                RecordKind::Delete | RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => {
                    self.uncertain.insert(key);
                }
                _ => {}
            }
        }
    }

    /// Counts a copy that failed verification as dead.
    pub(crate) fn record_bad_copy(&mut self, header: &RecordHeader) {
        self.add_record(header);
        self.record_failed_write(std::slice::from_ref(header));
    }

    /// Makes `entry` the shard's current record. An earlier record becomes dead.
    fn insert(&mut self, key: ShardKey, entry: ShardEntry) {
        self.remove_damaged(&key);
        if let Some(older) = self.entry(&key) {
            self.uncount(&key, &older);
            self.add_dead_record(key, older.generation, older.location.segment);
            if older.generation != entry.generation {
                self.uncertain.remove(&key);
            }
        }
        self.presumed_live.remove(&key);
        self.count(key, entry);
    }

    fn add_dead_record(&mut self, key: ShardKey, generation: u64, segment: u64) {
        self.dead.insert(DeadRecord {
            stripe: key.stripe,
            generation,
            segment: segment as u32,
            index: key.index as u8,
        });
    }

    fn add_live_bytes(&mut self, segment: u64, bytes: u64) {
        self.segments.entry(segment).or_default().live += bytes;
    }

    fn sub_live_bytes(&mut self, segment: u64, bytes: u64) {
        let facts = self.segments.entry(segment).or_default();
        facts.live = facts.live.saturating_sub(bytes);
    }

    /// Stores an entry, and adds it to all counters. To update an entry, call `uncount` on the old one first.
    fn count(&mut self, key: ShardKey, entry: ShardEntry) {
        self.add_live_bytes(entry.location.segment, entry.extent());
        if let Some(said) = entry.state_record {
            self.add_live_bytes(said.segment, RECORD_LEN as u64);
        }
        match entry.info.state {
            _ if entry.unreadable => self.usage.damaged += entry.extent(),
            ShardState::Live => {
                self.usage.live += entry.extent();
                self.usage.shards += 1;
                *self.vault_bytes.entry(entry.info.vault).or_default() += u64::from(entry.info.len);
            }
            ShardState::Trash { .. } => self.usage.trash += entry.extent(),
        }
        if let ShardState::Trash { since_ms } = entry.info.state {
            self.trash.insert(key, since_ms);
        }
        let shard = PackedShard::pack(key, &entry);
        let before = self.shards.insert(shard).and_then(|before| before.live_since());
        if before != shard.live_since() {
            self.changes.push(ShardChange {
                stripe: key.stripe,
                vault: shard.vault,
                is_loss: shard.live_since().is_none(),
            });
        }
    }

    fn remove(&mut self, key: &ShardKey) {
        if let Some(shard) = self.shards.remove(key).filter(|shard| shard.live_since().is_some()) {
            self.changes.push(ShardChange { stripe: key.stripe, vault: shard.vault, is_loss: true });
        }
    }

    pub(super) fn watch(&mut self, watcher: Arc<Notify>) {
        self.changes = ChangeFeed::watched_by(watcher);
    }

    pub(crate) fn changes(&self) -> &ChangeFeed {
        &self.changes
    }

    /// Subtracts an entry from all counters. The entry itself stays.
    fn uncount(&mut self, key: &ShardKey, entry: &ShardEntry) {
        self.sub_live_bytes(entry.location.segment, entry.extent());
        if let Some(said) = entry.state_record {
            self.sub_live_bytes(said.segment, RECORD_LEN as u64);
        }
        match entry.info.state {
            _ if entry.unreadable => self.usage.damaged -= entry.extent(),
            ShardState::Live => {
                self.usage.live -= entry.extent();
                self.usage.shards -= 1;
                if let btree_map::Entry::Occupied(mut owned) = self.vault_bytes.entry(entry.info.vault) {
                    *owned.get_mut() -= u64::from(entry.info.len);
                    if *owned.get() == 0 {
                        owned.remove();
                    }
                }
            }
            ShardState::Trash { .. } => self.usage.trash -= entry.extent(),
        }
        self.trash.remove(key);
    }

    /// Looks up a shard, even an unreadable one.
    #[must_use]
    pub fn entry(&self, key: &ShardKey) -> Option<ShardEntry> {
        self.unpack(self.shards.get(key)?)
    }

    fn unpack(&self, shard: PackedShard) -> Option<ShardEntry> {
        shard.unpack(|key| self.trash.get(key).copied().unwrap_or(0))
    }

    /// Returns whether a failed write may have left a conflicting record of the shard.
    #[must_use]
    pub(crate) fn is_uncertain(&self, key: &ShardKey) -> bool {
        self.uncertain.contains(key)
    }

    /// Returns whether the shard's next state change must be written even if it looks redundant.
    #[must_use]
    pub fn needs_rewrite(&self, key: &ShardKey) -> bool {
        self.is_uncertain(key) || self.presumed_live.contains(key)
    }

    /// Returns whether `needs_rewrite` is true for any shard.
    #[must_use]
    pub(crate) fn needs_any_rewrite(&self) -> bool {
        !self.uncertain.is_empty() || !self.presumed_live.is_empty()
    }

    /// Takes every shard out of the trash that was trashed in or before `segment`, which may have lost a record that
    /// revived it. Keeping too much is safer than keeping too little.
    pub(crate) fn revive_trash_up_to(&mut self, segment: u64) {
        let trashed: Vec<ShardKey> = self.trash.keys().copied().collect();
        for key in trashed {
            let Some(mut entry) = self.entry(&key) else { continue };
            if entry.state_record.unwrap_or(entry.location).segment <= segment {
                self.uncount(&key, &entry);
                entry.info.state = ShardState::Live;
                self.count(key, entry);
                self.presumed_live.insert(key);
            }
        }
    }

    /// Marks the shard at `place` as unreadable or readable. Returns false if it has moved.
    pub(crate) fn set_unreadable(&mut self, key: ShardKey, place: RecordLocation, unreadable: bool) -> bool {
        let Some(mut entry) = self.entry(&key).filter(|entry| entry.location == place) else { return false };
        self.uncount(&key, &entry);
        entry.unreadable = unreadable;
        self.count(key, entry);
        true
    }

    /// Drops the shard at `place` without a tombstone. It reappears at the next startup.
    pub(crate) fn forget(&mut self, key: ShardKey, place: RecordLocation) {
        if let Some(entry) = self.entry(&key).filter(|entry| entry.location == place) {
            self.uncount(&key, &entry);
            self.remove(&key);
            self.add_dead_record(key, entry.generation, entry.location.segment);
        }
    }

    /// Returns the shards that cannot be read, in order.
    #[must_use]
    pub(crate) fn unreadable(&self) -> Vec<ShardKey> {
        // The full scan below is rare: a healthy store skips it.
        if self.usage.damaged == 0 {
            return Vec::new();
        }
        self.shards.iter().filter(|shard| !shard.is_readable()).map(|shard| shard.key()).collect()
    }

    /// Returns the readable shards of a stripe, ordered by index.
    #[must_use]
    pub(crate) fn shards_of(&self, stripe: &StripeId) -> Vec<ShardInfo> {
        let shards = self.shards.from(Bound::Included(ShardKey { stripe: *stripe, index: 0 }));
        let shards = shards.take_while(|shard| shard.stripe == *stripe).filter(|shard| shard.is_readable());
        shards.filter_map(|shard| Some(self.unpack(shard)?.info)).collect()
    }

    /// Returns up to `limit` stripes with readable shards, in order and starting after `after`.
    #[must_use]
    pub(crate) fn stripes(&self, after: Option<StripeId>, limit: usize) -> Vec<StripeId> {
        let from = after.map_or(Bound::Unbounded, |stripe| Bound::Excluded(ShardKey { stripe, index: usize::MAX }));
        let mut stripes: Vec<StripeId> = Vec::new();
        for shard in self.shards.from(from) {
            if shard.is_readable() && stripes.last() != Some(&shard.stripe) {
                if stripes.len() == limit {
                    break;
                }
                stripes.push(shard.stripe);
            }
        }
        stripes
    }

    /// Like `stripes`, but also returns each stripe's readable shards.
    pub(super) fn page(&self, after: Option<StripeId>, limit: usize) -> StripePage {
        let from = after.map_or(Bound::Unbounded, |stripe| Bound::Excluded(ShardKey { stripe, index: usize::MAX }));
        let mut page = StripePage::new();
        for shard in self.shards.from(from).filter(|shard| shard.is_readable()) {
            let Some(ShardEntry { info, .. }) = self.unpack(shard) else { continue };
            let is_full = page.len() == limit;
            match page.last_mut() {
                Some((stripe, all)) if *stripe == shard.stripe => all.push(info),
                _ if is_full => break,
                _ => page.push((shard.stripe, [info].into())),
            }
        }
        page
    }

    /// Returns the stripes whose records are too old to name their vault.
    pub(crate) fn untagged(&self) -> Vec<StripeId> {
        if !self.shards.has_had(VaultTag::default()) {
            return Vec::new();
        }
        self.shards.iter().filter(|shard| shard.vault == VaultTag::default()).map(|shard| shard.stripe).collect()
    }

    /// Returns up to `limit` shards after `after` that were trashed at `since_ms` or before.
    #[must_use]
    pub(crate) fn trashed_by(&self, since_ms: u64, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let trash = self.trash.range((from, Bound::Unbounded)).filter(|(_, since)| **since <= since_ms);
        let readable = |key: &ShardKey| self.shards.get(key).is_some_and(|shard| shard.is_readable());
        trash.map(|(key, _)| *key).filter(readable).take(limit).collect()
    }

    /// Returns the newest timestamp in the trash, or 0 if the trash is empty.
    #[must_use]
    pub(crate) fn last_trashed(&self) -> u64 {
        self.trash.values().copied().max().unwrap_or(0)
    }

    /// Returns when a shard was trashed and the length of its record, if it is in the trash.
    #[must_use]
    pub(crate) fn in_trash(&self, key: &ShardKey) -> Option<(u64, u64)> {
        let since_ms = *self.trash.get(key)?;
        Some((since_ms, self.entry(key)?.extent()))
    }

    /// Returns whether a state record, tombstone or fact is current.
    #[must_use]
    pub(crate) fn is_current(&self, header: &RecordHeader) -> bool {
        let place = location_of(header);
        let key = key_of(header);
        match header.kind {
            RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => {
                self.entry(&key).is_some_and(|entry| entry.state_record == Some(place))
            }
            RecordKind::Delete => self.tombstones.get(&key).is_some_and(|tombstone| tombstone.location == place),
            RecordKind::Head | RecordKind::Member | RecordKind::LiveSet => {
                self.fact(header.kind, header.key).is_some_and(|fact| fact.location == place)
            }
            RecordKind::Shard | RecordKind::Padding | RecordKind::Footer => false,
        }
    }

    /// Looks up a head, member record or live set.
    #[must_use]
    pub(crate) fn fact(&self, kind: RecordKind, key: [u8; 32]) -> Option<FactEntry> {
        self.facts.get(&(kind, key)).copied()
    }

    /// Returns the keys of all facts of this kind, in order.
    #[must_use]
    pub fn fact_keys(&self, kind: RecordKind) -> Vec<[u8; 32]> {
        self.facts.range((kind, [0; 32])..=(kind, [0xff; 32])).map(|((_, key), _)| *key).collect()
    }

    /// Returns the shard's tombstone, if it is in `segment` and must outlive that segment.
    #[must_use]
    pub(crate) fn needed_tombstone(&self, key: &ShardKey, segment: u64) -> Option<Tombstone> {
        let tombstone = self.tombstones.get(key).filter(|tombstone| tombstone.location.segment == segment)?;
        self.is_needed(key, tombstone, Some(segment)).then_some(*tombstone)
    }

    /// Returns the bytes of live records in a segment.
    #[must_use]
    pub(crate) fn live(&self, segment: u64) -> u64 {
        self.segments.get(&segment).map_or(0, |facts| facts.live)
    }

    /// Returns the kind, key and index of every live record in a segment. Scans the whole table.
    #[must_use]
    pub(crate) fn keys_in(&self, segment: u64) -> Vec<(RecordKind, [u8; 32], usize)> {
        let here = |place: &RecordLocation| place.segment == segment;
        let has_record_here =
            |shard: &PackedShard| u64::from(shard.segment) == segment || u64::from(shard.state_record.0) == segment;
        let shards = self.shards.iter().filter(has_record_here).map(|shard| shard.key());
        let tombs = self.tombstones.keys().copied().filter(|key| self.needed_tombstone(key, segment).is_some());
        let facts = self.facts.iter().filter(|(_, fact)| here(&fact.location));
        let shards =
            shards.chain(self.damaged_in(segment)).chain(tombs).map(|key| (RecordKind::Shard, key.stripe.0, key.index));
        shards.chain(facts.map(|((kind, key), _)| (*kind, *key, 0))).collect()
    }

    /// Returns whether a segment other than `besides` may hold a record that this tombstone covers.
    fn is_needed(&self, key: &ShardKey, tombstone: &Tombstone, besides: Option<u64>) -> bool {
        let dead = self.dead.from(Bound::Included((*key, 0, 0)));
        let mut dead = dead.take_while(|dead| dead.stripe == key.stripe && usize::from(dead.index) == key.index);
        self.unread_segments.iter().any(|segment| besides != Some(*segment))
            || dead.any(|dead| dead.generation <= tombstone.generation && besides != Some(dead.segment.into()))
    }

    /// Forgets the dead records of `keys` in a durably removed segment, and any tombstones that only they needed. Call
    /// it in batches before [`LogTable::remove_segment`].
    pub(crate) fn forget_dead(&mut self, segment: u64, keys: &[ShardKey]) {
        for key in keys {
            let dead = self.dead.from(Bound::Included((*key, 0, 0)));
            let dead = dead.take_while(|dead| dead.stripe == key.stripe && usize::from(dead.index) == key.index);
            let gone: Vec<_> = dead.filter(|dead| u64::from(dead.segment) == segment).map(Row::key).collect();
            for dead in gone {
                self.dead.remove(&dead);
            }
            self.drop_tombstone_if_unneeded(key);
        }
    }

    fn drop_tombstone_if_unneeded(&mut self, key: &ShardKey) {
        if let Some(tombstone) =
            self.tombstones.get(key).copied().filter(|tombstone| !self.is_needed(key, tombstone, None))
        {
            self.tombstones.remove(key);
            self.sub_live_bytes(tombstone.location.segment, RECORD_LEN as u64);
        }
    }

    /// Returns the shards with a dead record or a tombstone in a segment. Used when its records cannot be listed.
    #[must_use]
    pub(crate) fn dead_in(&self, segment: u64) -> Vec<ShardKey> {
        let dead = self.dead.iter().filter(|dead| u64::from(dead.segment) == segment).map(|dead| dead.key().0);
        dead.chain(
            self.tombstones.iter().filter(|(_, tombstone)| tombstone.location.segment == segment).map(|(key, _)| *key),
        )
        .collect()
    }

    /// Forgets a durably removed segment. Its live records must have been copied.
    pub(crate) fn remove_segment(&mut self, segment: u64) {
        if let Some(facts) = self.segments.remove(&segment) {
            self.bytes -= facts.bytes;
            self.records -= facts.records;
        }
        if self.unread_segments.remove(&segment) && self.unread_segments.is_empty() {
            self.drop_unneeded_tombstones();
        }
    }

    /// Forgets tombstones that no longer cover any record.
    pub(crate) fn drop_unneeded_tombstones(&mut self) {
        let keys: Vec<ShardKey> = self.tombstones.keys().copied().collect();
        for key in &keys {
            self.drop_tombstone_if_unneeded(key);
        }
    }

    /// Returns the statistics of each segment, by number.
    #[must_use]
    pub fn segments(&self) -> &BTreeMap<u64, SegmentStats> {
        &self.segments
    }

    /// Returns the bytes of all segments' records.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size that all segment files have once they are finished. Each then has a footer that repeats its
    /// record headers, and about two more blocks.
    #[must_use]
    pub(crate) fn file_bytes(&self) -> u64 {
        self.bytes + self.records * RECORD_LEN as u64 + self.segments.len() as u64 * 2 * BLOCK as u64
    }

    /// Returns the number of shards in the trash.
    #[must_use]
    pub(crate) fn trashed(&self) -> usize {
        self.trash.len()
    }

    /// Asserts that the counters match the entries.
    #[cfg(test)]
    pub(super) fn check(&self) {
        let mut counted: BTreeMap<u64, u64> = self.segments.keys().map(|segment| (*segment, 0)).collect();
        let mut add = |segment: u64, bytes: u64| *counted.entry(segment).or_default() += bytes;
        let entries: Vec<ShardEntry> = self.shards.iter().map(|shard| self.unpack(shard).unwrap()).collect();
        for entry in &entries {
            add(entry.location.segment, entry.extent());
            if let Some(said) = entry.state_record {
                add(said.segment, RECORD_LEN as u64);
            }
        }
        for (key, entry) in &self.damaged.entries {
            assert!(self.entry(key).is_none(), "{key:?} is both held and damaged");
            add(entry.location.segment, entry.extent());
        }
        self.tombstones.values().for_each(|tombstone| add(tombstone.location.segment, RECORD_LEN as u64));
        self.facts.values().for_each(|fact| add(fact.location.segment, fact.extent()));
        let live: BTreeMap<u64, u64> = self.segments.iter().map(|(segment, facts)| (*segment, facts.live)).collect();
        assert_eq!(counted, live);
        let trash = |held: &ShardInfo| matches!(held.state, ShardState::Trash { .. });
        assert_eq!(self.trash.len(), entries.iter().filter(|entry| trash(&entry.info)).count());
        assert_eq!(self.bytes, self.segments.values().map(|facts| facts.bytes).sum::<u64>());
        assert_eq!(self.records, self.segments.values().map(|facts| facts.records).sum::<u64>());
        let readable = entries.iter().filter(|entry| !entry.unreadable);
        let (trashed, wanted): (Vec<&ShardEntry>, Vec<&ShardEntry>) = readable.partition(|entry| trash(&entry.info));
        let sum = |entries: &[&ShardEntry]| entries.iter().map(|entry| entry.extent()).sum::<u64>();
        assert_eq!((self.usage.live, self.usage.trash), (sum(&wanted), sum(&trashed)));
        assert_eq!(self.usage.shards, wanted.len() as u64);
        let mut owned = BTreeMap::new();
        wanted.iter().for_each(|entry| *owned.entry(entry.info.vault).or_default() += u64::from(entry.info.len));
        assert_eq!(self.vault_bytes, owned);
    }

    /// Returns the bytes of a vault's live shards, without headers and overhead.
    #[must_use]
    pub(crate) fn vault_bytes(&self, vault: VaultTag) -> u64 {
        self.vault_bytes.get(&vault).copied().unwrap_or(0)
    }

    /// Returns the bytes in use.
    #[must_use]
    pub fn usage(&self) -> StoreUsage {
        StoreUsage { damaged: self.usage.damaged + self.damaged.bytes, ..self.usage }
    }
}
