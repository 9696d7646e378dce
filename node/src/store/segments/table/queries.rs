//! The lookups and listings of `LogTable`, the in-memory view of the store's log.
//!
//! A *segment* is one file of the log. A shard is *unreadable* while the disk fails to read it, and most listings then
//! omit it. A *fact* is a head, member record or live set. A *state record* changes a shard's flags, and a *tombstone*
//! deletes a shard. Times are the milliseconds for which the node has run.

use std::collections::BTreeMap;
use std::ops::Bound;

use potluck_proto::id::StripeId;
use smallvec::SmallVec;

use super::packed::PackedShard;
use super::{FactEntry, LogTable, RecordKey, RecordLocation, SegmentStats, ShardEntry};
use crate::store::segments::changes::ChangeFeed;
use crate::store::segments::format::{RecordHeader, RecordKind};
use crate::store::{ShardInfo, ShardKey, StoreUsage, VaultTag};

/// Stripes in order, each with at least one shard.
pub(crate) type StripePage = Vec<(StripeId, SmallVec<[ShardInfo; 1]>)>;

/// A shard in the trash.
pub(crate) struct TrashedShard {
    /// When it was trashed.
    pub(crate) since_ms: u64,
    /// The length of its record in the log.
    pub(crate) record_bytes: u64,
    /// The segment that contains that record.
    pub(crate) segment: u64,
}

/// Returns the bound that skips all shards up to and including the stripe `after`.
fn bound_after(after: Option<StripeId>) -> Bound<ShardKey> {
    after.map_or(Bound::Unbounded, |stripe| Bound::Excluded(ShardKey { stripe, index: usize::MAX }))
}

impl LogTable {
    /// Looks up a shard, even an unreadable one.
    #[must_use]
    pub fn entry(&self, key: &ShardKey) -> Option<ShardEntry> {
        self.unpack(self.shards.get(key)?)
    }

    /// Expands a packed shard, and adds the time at which it was trashed. Returns `None` if its scheme is invalid.
    pub(super) fn unpack(&self, shard: PackedShard) -> Option<ShardEntry> {
        shard.unpack(|key| self.trash.get(key).copied().unwrap_or(0))
    }

    /// Returns whether a failed write may have left a conflicting record of the shard.
    #[must_use]
    pub(crate) fn has_failed_write(&self, key: &ShardKey) -> bool {
        self.with_failed_write.contains(key)
    }

    /// Returns whether the log may have another state for the shard than the table, so that its next state change must
    /// be written even if it looks redundant. That is so after a failed write, and if recovery has presumed a trashed
    /// shard to be live because records were lost.
    #[must_use]
    pub fn may_differ_from_log(&self, key: &ShardKey) -> bool {
        self.has_failed_write(key) || self.presumed_live.contains(key)
    }

    /// Returns whether `may_differ_from_log` is true for any shard.
    #[must_use]
    pub(crate) fn may_any_differ_from_log(&self) -> bool {
        !self.with_failed_write.is_empty() || !self.presumed_live.is_empty()
    }

    /// Returns the shards that cannot be read, in order.
    #[must_use]
    pub(crate) fn unreadable_keys(&self) -> Vec<ShardKey> {
        // Despite its name, this counter has only the unreadable shards. A healthy store skips the full scan.
        let unreadable_bytes = self.usage.totals.damaged;
        if unreadable_bytes == 0 {
            return Vec::new();
        }
        self.shards.iter().filter(|shard| !shard.is_readable()).map(|shard| shard.key()).collect()
    }

    /// Returns the readable shards of a stripe, ordered by index.
    #[must_use]
    pub(crate) fn shards_of(&self, stripe: &StripeId) -> Vec<ShardInfo> {
        let shards = self.shards.range_from(Bound::Included(ShardKey { stripe: *stripe, index: 0 }));
        let shards = shards.take_while(|shard| shard.stripe == *stripe).filter(|shard| shard.is_readable());
        shards.filter_map(|shard| Some(self.unpack(shard)?.info)).collect()
    }

    /// Returns up to `limit` stripes with readable shards, in order and starting after `after`.
    #[must_use]
    pub(crate) fn stripes(&self, after: Option<StripeId>, limit: usize) -> Vec<StripeId> {
        let mut stripes: Vec<StripeId> = Vec::new();
        for shard in self.shards.range_from(bound_after(after)) {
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
    pub(in crate::store) fn stripe_page(&self, after: Option<StripeId>, limit: usize) -> StripePage {
        let mut page = StripePage::new();
        for shard in self.shards.range_from(bound_after(after)).filter(|shard| shard.is_readable()) {
            let Some(ShardEntry { info, .. }) = self.unpack(shard) else { continue };
            let is_full = page.len() == limit;
            match page.last_mut() {
                Some((stripe, shards)) if *stripe == shard.stripe => shards.push(info),
                _ if is_full => break,
                _ => page.push((shard.stripe, [info].into())),
            }
        }
        page
    }

    /// Returns the stripes whose records are in an old format that does not name their vault.
    pub(crate) fn stripes_without_vault(&self) -> Vec<StripeId> {
        let no_vault = VaultTag::default();
        if !self.shards.has_had(no_vault) {
            return Vec::new();
        }
        self.shards.iter().filter(|shard| shard.vault == no_vault).map(|shard| shard.stripe).collect()
    }

    /// Returns up to `limit` shards after `after` that were trashed at `cutoff_ms` or before.
    #[must_use]
    pub(crate) fn trashed_until(&self, cutoff_ms: u64, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let trash = self.trash.range((from, Bound::Unbounded)).filter(|(_, since)| **since <= cutoff_ms);
        let is_readable = |key: &ShardKey| self.shards.get(key).is_some_and(|shard| shard.is_readable());
        trash.map(|(key, _)| *key).filter(is_readable).take(limit).collect()
    }

    /// Returns the newest timestamp in the trash, or 0 if the trash is empty.
    #[must_use]
    pub(crate) fn last_trashed_ms(&self) -> u64 {
        self.trash.values().copied().max().unwrap_or(0)
    }

    /// Looks up a shard, if it is in the trash.
    #[must_use]
    pub(crate) fn in_trash(&self, key: &ShardKey) -> Option<TrashedShard> {
        let since_ms = *self.trash.get(key)?;
        let entry = self.entry(key)?;
        Some(TrashedShard { since_ms, record_bytes: entry.record_len(), segment: entry.location.segment })
    }

    /// Returns whether a state record, tombstone or fact is the newest for its key, and so is still needed. The result
    /// is always false for shards, padding and footers.
    #[must_use]
    pub(crate) fn is_current(&self, header: &RecordHeader) -> bool {
        let location = RecordLocation::of(header);
        let key = header.shard_key();
        match header.kind {
            RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => {
                self.entry(&key).is_some_and(|entry| entry.state_record == Some(location))
            }
            RecordKind::Delete => self.tombstones.get(&key).is_some_and(|tombstone| tombstone.location == location),
            RecordKind::Head | RecordKind::Member | RecordKind::LiveSet => {
                self.fact(header.kind, header.key).is_some_and(|fact| fact.location == location)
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

    /// Returns the key of every record in a segment that is still needed. Scans the whole table.
    #[must_use]
    pub(crate) fn keys_in(&self, segment: u64) -> Vec<RecordKey> {
        let has_record_here = |shard: &PackedShard| {
            let (state_segment, _) = shard.state_record;
            u64::from(shard.segment) == segment || u64::from(state_segment) == segment
        };
        let shards = self.shards.iter().filter(has_record_here).map(|shard| shard.key());
        // A tombstone is needed while another segment may hold a record that it deletes.
        let deleted_shards =
            self.tombstones.newest.keys().copied().filter(|key| self.tombstones.needed_in(key, segment).is_some());
        let shard_keys = shards.chain(self.damaged.keys_in(segment)).chain(deleted_shards).map(RecordKey::shard);
        let facts = self.facts.iter().filter(|(_, fact)| fact.location.segment == segment);
        shard_keys.chain(facts.map(|((kind, key), _)| RecordKey::fact(*kind, *key))).collect()
    }

    /// Returns the feed of stripes that have recently gained or lost a live shard.
    pub(crate) fn changes(&self) -> &ChangeFeed {
        &self.changes
    }

    /// Returns the statistics of each segment, by number.
    #[must_use]
    pub fn segments(&self) -> &BTreeMap<u64, SegmentStats> {
        &self.sizes.segments
    }

    /// Returns the bytes of all segments' records.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        self.sizes.bytes
    }

    /// Returns the number of shards in the trash.
    #[must_use]
    pub(crate) fn trashed_count(&self) -> usize {
        self.trash.len()
    }

    /// Returns the bytes of a vault's live shards, without headers and overhead.
    #[must_use]
    pub(crate) fn vault_bytes(&self, vault: VaultTag) -> u64 {
        self.usage.vault_bytes.get(&vault).copied().unwrap_or(0)
    }

    /// Returns the bytes in use. `damaged` includes both the unreadable shards and those that have failed verification.
    #[must_use]
    pub fn usage(&self) -> StoreUsage {
        let unreadable_bytes = self.usage.totals.damaged;
        let corrupt_bytes = self.damaged.bytes;
        StoreUsage { damaged: unreadable_bytes + corrupt_bytes, ..self.usage.totals }
    }
}
