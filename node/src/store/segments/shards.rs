//! Stores, reads and lists the store's shards.
//!
//! The in-memory *table* says where each shard's record is in the log. Reads take no lock on the shard, so compaction
//! may move the record meanwhile, and the read is then repeated. A record's *front* is what precedes the shard's
//! bytes: the record header, the stripe header and the hash tree. To *revive* a shard is to take it out of the trash.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::coding::block_tree::{self, BlockTree};
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;

use super::appending::handle_append_error;
use super::changes::ChangeFeed;
use super::format::{FormatError, RecordHeader, RecordKind};
use super::log::{PendingRecord, lock};
use super::losses::quarantine::Quarantine;
use super::reading::{MAX_LOOKUPS, ReadError};
use super::states::StateWriter;
use super::table::{RecordKey, ShardEntry, StripePage};
use super::{SegmentStore, readable_entry};
use crate::store::{ShardInfo, ShardKey, ShardRead, ShardState, StoreError, StoreUsage, VaultTag, VerifyBy};

/// The empty range, which stands for the whole shard in a read.
const WHOLE_SHARD: Range<u64> = 0..0;

impl SegmentStore {
    /// Stores a shard that the caller has verified; durable on return. Returns true if it is new. If it was already
    /// here, returns false, and revives it if it was trashed. A block-aligned buffer is written without copying.
    ///
    /// `seen_live_set` is the number of the newest live set that the writer has seen. Only a later one can trash the
    /// shard.
    pub fn put(
        &self,
        header: &SignedHeader,
        index: usize,
        shard: &Bytes,
        tree: &BlockTree,
        seen_live_set: u64,
    ) -> Result<bool, StoreError> {
        let key = ShardKey { stripe: header.id(), index };
        let Some(hash) = header.shards.get(index).filter(|_| shard.len() == header.shard_len as usize) else {
            return Err(StoreError::Io(io::Error::other("a shard that its stripe's header does not name")));
        };
        let _key_lock = self.locks.lock(RecordKey::shard(key));
        // If this put replaces a damaged or unreadable record, the new record inherits its flag `complete` and its live
        // set number, on which an earlier writer may rely. Read them now: `revive_existing` may find the old record
        // damaged and drop it from the table.
        let replaced = {
            let table = lock(&self.table);
            table.entry(&key).or_else(|| table.damaged_entry(&key)).map(|entry| entry.info)
        };
        if revive_existing(self, key, seen_live_set)? {
            return Ok(false);
        }

        let record_header = RecordHeader {
            scheme: (header.scheme.k() as u8, header.scheme.m() as u8),
            vault: VaultTag::from(&header.vault),
            protected_through_live_set: replaced.map_or(0, |info| info.protected_through_live_set).max(seen_live_set),
            complete: replaced.is_some_and(|info| info.complete),
            stripe_header_len: header.bytes().len() as u32,
            tree_len: tree.as_bytes().len() as u32,
            payload_len: shard.len() as u32,
            payload_hash: *hash,
            ..RecordHeader::about_shard(RecordKind::Shard, key)
        };
        self.space.claim_headroom(record_header.record_len())?;
        let record =
            PendingRecord::without_copying_payload(&*self.disk, record_header, header.bytes(), tree.as_bytes(), shard);
        match self.log.append(record) {
            Ok(_) => Ok(true),
            // Nothing was written and nothing is damaged. The sender should try another node.
            Err(_) if self.log.cannot_create_segments() => Err(StoreError::Full),
            Err(error) => Err(handle_append_error(self, error)),
        }
    }

    /// Reads a range, widened to whole blocks; an empty range is the whole shard. A trashed shard is revived.
    /// `verify_by` says whether the store checks the bytes against their hashes, or leaves that to the caller.
    pub fn read(&self, key: ShardKey, range: Range<u64>, verify_by: VerifyBy) -> Result<ShardRead, StoreError> {
        let read = self.peek(key, range, verify_by)?;
        let (is_trashed, needs_rewrite) = {
            let table = lock(&self.table);
            (
                table.entry(&key).is_some_and(|entry| entry.info.state != ShardState::Live),
                table.may_differ_from_log(&key),
            )
        };
        if is_trashed {
            self.revive(key)?;
        } else if needs_rewrite && let Err(error) = self.revive(key) {
            // The table has the shard as live, but the log may disagree, for example after a failed write. `revive`
            // could not correct the log. That is no reason to fail the read of a live shard.
            tracing::warn!(stripe = %key.stripe, index = key.index, %error, "cannot record that a shard is live");
        }
        Ok(read)
    }

    /// Like [`SegmentStore::read`], but does not revive a trashed shard.
    pub fn peek(&self, key: ShardKey, range: Range<u64>, verify_by: VerifyBy) -> Result<ShardRead, StoreError> {
        ShardReader::new(self, key).read_range(range, verify_by, FrontSource::CacheOrDisk)
    }

    /// Reads a shard whole and verifies it, without reviving it. Returns its length.
    pub fn verify(&self, key: ShardKey) -> Result<u64, StoreError> {
        let read = ShardReader::new(self, key).read_range(WHOLE_SHARD, VerifyBy::Store, FrontSource::Disk)?;
        Ok(read.data.len() as u64)
    }

    /// Reads the stripe header from any local shard of the stripe.
    pub fn header(&self, stripe: &StripeId) -> Result<SignedHeader, StoreError> {
        let mut last_error = StoreError::NotFound;
        for info in self.shards_of(stripe) {
            let key = ShardKey { stripe: *stripe, index: info.index };
            // Unlike `read_range`, the segment reader takes an empty range literally.
            let no_payload = 0..0;
            let shard = ShardReader::new(self, key);
            match shard.with_entry(|entry| self.reader.read_shard_cached(&key, entry, no_payload.clone())) {
                Ok((front, _)) => return Ok(front.stripe_header.clone()),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Returns the readable local shards of a stripe, ordered by index.
    #[must_use]
    pub fn shards_of(&self, stripe: &StripeId) -> Vec<ShardInfo> {
        lock(&self.table).shards_of(stripe)
    }

    /// Returns up to `limit` stripes with local shards, ordered by id and starting after `after`.
    #[must_use]
    pub fn stripes(&self, after: Option<StripeId>, limit: usize) -> Vec<StripeId> {
        lock(&self.table).stripes(after, limit)
    }

    /// Like `stripes`, but also returns each stripe's readable shards.
    pub(crate) fn stripe_page(&self, after: Option<StripeId>, limit: usize) -> StripePage {
        lock(&self.table).stripe_page(after, limit)
    }

    /// Starts recording which stripes gain or lose live shards, and notifies `watcher` of each change.
    pub(crate) fn watch(&self, watcher: Arc<tokio::sync::Notify>) {
        lock(&self.table).changes = ChangeFeed::watched_by(watcher);
    }

    /// Returns the bytes in use.
    #[must_use]
    pub fn usage(&self) -> StoreUsage {
        lock(&self.table).usage()
    }

    /// Returns the bytes of a vault's live shards, without headers and overhead. Shards in an old format that does not
    /// name their vault are not counted.
    #[must_use]
    pub fn vault_bytes(&self, vault: &VaultId) -> u64 {
        lock(&self.table).vault_bytes(VaultTag::from(vault))
    }
}

/// Revives and protects a shard that is put again. Returns false if the store has no usable copy, so that the shard
/// must be written. The caller holds the shard's lock.
fn revive_existing(store: &SegmentStore, key: ShardKey, seen_live_set: u64) -> Result<bool, StoreError> {
    let Some(entry) = readable_entry(store, &key) else { return Ok(false) };
    let revived = ShardInfo {
        state: ShardState::Live,
        protected_through_live_set: entry.info.protected_through_live_set.max(seen_live_set),
        ..entry.info
    };
    // `Restore` is the stored name of the record that revives a shard.
    match StateWriter::new(store, key).write_if_needed(RecordKind::Restore, &entry, revived) {
        Ok(()) => Ok(true),
        Err(StoreError::Corrupt(_) | StoreError::Unreadable(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Where a read takes a record's front from.
#[derive(Clone, Copy)]
enum FrontSource {
    CacheOrDisk,
    /// The front is read and verified again, even if it is cached.
    Disk,
}

/// Reads one shard, wherever its record currently is.
pub(super) struct ShardReader<'a> {
    store: &'a SegmentStore,
    key: ShardKey,
}

impl<'a> ShardReader<'a> {
    pub(super) fn new(store: &'a SegmentStore, key: ShardKey) -> Self {
        Self { store, key }
    }

    /// Reads a range, widened to whole blocks; an empty range is the whole shard.
    fn read_range(
        &self,
        range: Range<u64>,
        verify_by: VerifyBy,
        front_source: FrontSource,
    ) -> Result<ShardRead, StoreError> {
        let Self { store, key } = self;
        let len = u64::from(readable_entry(store, key).ok_or(StoreError::NotFound)?.info.len);
        if range.end > len || range.start > range.end {
            return Err(StoreError::Range);
        }
        let range = if range.is_empty() { 0..len } else { range };
        let widened = block_tree::widen_to_blocks(range.start, range.end - range.start, len);
        self.with_entry(|entry| {
            let (front, data) = match front_source {
                FrontSource::CacheOrDisk => store.reader.read_shard_cached(key, entry, widened.clone())?,
                FrontSource::Disk => {
                    let (front, data) = store.reader.read_shard(key, entry, widened.clone())?;
                    (Arc::new(front), data)
                }
            };
            if verify_by == VerifyBy::Store && front.tree.check_range(widened.start, &data).is_err() {
                return Err(ReadError::Damaged(FormatError::Checksum("payload")));
            }
            let header = front.stripe_header.bytes().clone();
            Ok(ShardRead { header, tree: front.tree.clone(), offset: widened.start, data })
        })
    }

    /// Looks the shard up and runs `read` on its entry, again if the shard has moved meanwhile. If `read` finds the
    /// shard damaged or unreadable, the shard counts as missing from then on.
    pub(super) fn with_entry<T>(&self, read: impl Fn(&ShardEntry) -> Result<T, ReadError>) -> Result<T, StoreError> {
        let Self { store, key } = self;
        for _ in 0..MAX_LOOKUPS {
            let entry = readable_entry(store, key).ok_or(StoreError::NotFound)?;
            let error = match read(&entry) {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            // Compaction may have moved the shard and removed its segment meanwhile.
            let is_still_there = readable_entry(store, key).is_some_and(|current| current.location == entry.location);
            if is_still_there {
                return Err(Quarantine::new(store).handle_read_error(*key, &entry, error));
            }
        }
        Err(StoreError::Unreadable("it moved each time it was looked for".into()))
    }
}
