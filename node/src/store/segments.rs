//! The store as one append-only log of self-describing, checksummed records, split into files called *segments*.
//!
//! A put is durable when it returns, and concurrent puts share one sync (`log`). Lookups use an in-memory `table` that
//! is rebuilt at startup (`recovery`). Nothing is overwritten: a change of state appends a record, and `compaction`
//! reclaims the space of dead records. Besides shards, the log holds *facts*: heads, member records and live sets, of
//! which only the newest for each key counts.
//!
//! The *active* segment is being written. A full one is *sealed* with a footer that lists its records. The *checkpoint*
//! (for older segments) and the *index* (for the others) cache those lists, to speed up the start.
//!
//! A *damaged* shard fails verification, gets a *tombstone* (a deletion record), and counts as missing. An *unreadable*
//! one, for which the disk returns an error, also counts as missing, and is retried. Both stay on disk until they are
//! replaced, and their intact blocks can still be read (`damaged`).

mod changes;
pub mod check;
mod checkpoint;
mod checkpointing;
pub mod compaction;
mod damaged;
pub mod disk;
pub mod format;
pub mod index;
mod locks;
pub mod log;
pub mod pages;
mod reading;
pub mod recovery;
mod rows;
pub mod scrub;
pub mod space;
pub mod table;
pub mod vanished;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::id::{Digest, StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;

use self::checkpoint::Checkpoint;
use self::disk::Disk;
use self::format::{BLOCK, FormatError, PAYLOAD_LIMIT, Record, RecordHeader, RecordKind, StoreId, TrashTime};
use self::index::SegmentIndex;
use self::locks::{KeyLocks, LockKey};
use self::log::{AppendError, Clock, Log, PendingRecord, lock};
use self::reading::{FileCache, FrontCache, MAX_LOOKUPS, ReadError, describe};
use self::recovery::{RecoveryReport, ReplayProgress};
use self::space::HeadroomEstimate;
use self::table::{LogTable, ShardEntry};
use super::{ShardInfo, ShardKey, ShardRead, ShardState, StoreError, StoreUsage, VaultTag, VerifyBy};

/// Length at which a segment is sealed, in bytes. Compacting one takes a second, and the file count stays low.
pub const SEGMENT_BYTES: u64 = 256 << 20;

/// Lower bound of [`segment_bytes`].
const MIN_SEGMENT_BYTES: u64 = 1 << 20;

/// The segment length for a store of `capacity` bytes. It is small enough that the active segment and the mostly dead
/// ones take little of the capacity.
#[must_use]
pub(crate) fn segment_bytes(capacity: u64) -> u64 {
    (capacity / 64 / BLOCK as u64 * BLOCK as u64).clamp(MIN_SEGMENT_BYTES, SEGMENT_BYTES)
}

/// The length of a store's lineage, in bytes. See `SegmentStore::lineage`.
pub(crate) const LINEAGE_LEN: usize = 16;

/// The most stripes that are queued for repair after a loss. Repair finds any others by itself, because the lineage
/// changes after this many losses.
const MAX_LOST_STRIPES: usize = 4096;

/// Unreadable shards retried in one round.
const RETRIES_PER_ROUND: usize = 16;

/// The most segments that are indexed at shutdown.
const MAX_INDEXED_AT_CLOSE: usize = 8;

/// How a store is opened.
#[derive(Clone)]
pub struct StoreOptions {
    /// Bytes that the store may use. Puts are refused a little before it is reached.
    pub capacity: u64,
    /// Length at which a segment is sealed, in bytes.
    pub segment_bytes: u64,
    /// A random id, used if the store does not exist yet.
    pub new_id: StoreId,
    /// How long shards stay in the trash, in milliseconds. Needed for records that store only an expiry time.
    pub trash_ms: u64,
    /// The source of record timestamps, which are informational only.
    pub clock: Clock,
    /// Whether a dedicated thread writes. Otherwise the waiting callers do.
    pub threaded: bool,
    /// The index folder; `None` disables the index.
    pub index: Option<PathBuf>,
    /// Receives the progress of recovery.
    pub progress: Arc<ReplayProgress>,
}

/// Statistics of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StoreStats {
    /// The number of segments.
    pub(crate) segments: u64,
    /// Bytes of their records.
    pub(crate) bytes: u64,
    /// Bytes of live records.
    pub(crate) live: u64,
    /// Segments in the checkpoint or the index.
    pub(crate) indexed: u64,
    /// Regions that recovery could not read.
    pub(crate) gaps: u64,
    /// Segment files that recovery could not use at all.
    pub(crate) unusable: u64,
    /// Segments abandoned after a failed write or sync, since startup.
    pub(crate) failures: u64,
}

/// A node's store of shards and facts. All methods block, and may be called from several threads.
pub struct SegmentStore {
    disk: Arc<dyn Disk>,
    id: StoreId,
    table: Arc<Mutex<LogTable>>,
    log: Arc<Log>,
    /// The open segment files.
    files: FileCache,
    /// The verified headers and hash trees of recently read shards.
    fronts: FrontCache,
    locks: KeyLocks,
    /// The segment that compaction is working on.
    compacting: Mutex<Option<compaction::Compaction>>,
    /// The record list of the segment that is being scrubbed.
    scrubbing: Mutex<Option<scrub::ScrubListing>>,
    headroom: Mutex<Option<HeadroomEstimate>>,
    capacity: AtomicU64,
    /// Bytes of trash that can be freed on demand.
    reclaimable_trash: AtomicU64,
    /// Whether the last put found no space.
    was_out_of_space: AtomicBool,
    segment_bytes: u64,
    recovery_report: RecoveryReport,
    index: Option<SegmentIndex>,
    checkpoint: Mutex<Checkpoint>,
    /// Segments that must not be indexed, because parts of them are lost or may not be durable.
    unindexed: Mutex<BTreeSet<u64>>,
    /// The first segment created since startup.
    first_new_segment: u64,
    writer: Mutex<Option<std::thread::JoinHandle<()>>>,
    /// Counts the calls of `retry_unreadable`, so that each tries other shards.
    retry_round: AtomicU64,
    /// Shards found damaged or unreadable since the start.
    lost_count: AtomicU64,
    /// The stripes of those shards, until `take_lost` collects them.
    lost_stripes: Mutex<BTreeSet<StripeId>>,
    /// The sum of the values passed to [`SegmentStore::renew_lineage`].
    renewals: AtomicU64,
}

impl SegmentStore {
    /// Opens a store on an in-memory disk, with small segments, no writer thread and no index.
    #[cfg(any(test, feature = "testing"))]
    pub fn simulated(disk: disk::faults::FaultyDisk, capacity: u64) -> Result<Self, StoreError> {
        let new_id = StoreId(disk.random());
        let options = StoreOptions {
            capacity,
            segment_bytes: MIN_SEGMENT_BYTES,
            new_id,
            trash_ms: 0,
            clock: Arc::new(|| 0),
            threaded: false,
            index: None,
            progress: Arc::default(),
        };
        Self::open(Arc::new(disk), options)
    }

    /// Opens or creates the store. Damage is not an error: see `recovery_report`.
    pub fn open(disk: Arc<dyn Disk>, options: StoreOptions) -> Result<Self, StoreError> {
        let table = LogTable::new(options.trash_ms);
        let (opened, checkpoint) =
            recovery::open_with_checkpoint(&disk, options.new_id, options.index.as_deref(), table, &options.progress)?;
        tracing::info!(
            segments = opened.found.segments,
            indexed = opened.found.indexed,
            records = opened.found.records,
            gaps = opened.found.gaps.len(),
            written = disk.describe(),
            "the log was read"
        );

        let table = Arc::new(Mutex::new(opened.table));
        let log = Arc::new(Log::new(
            disk.clone(),
            opened.store,
            table.clone(),
            opened.next_segment,
            options.segment_bytes,
            options.clock,
        ));
        let mut store = Self {
            disk,
            id: opened.store,
            table,
            log,
            files: FileCache::new(),
            fronts: FrontCache::default(),
            locks: KeyLocks::default(),
            compacting: Mutex::default(),
            scrubbing: Mutex::default(),
            headroom: Mutex::default(),
            capacity: options.capacity.into(),
            reclaimable_trash: AtomicU64::new(0),
            was_out_of_space: AtomicBool::new(false),
            segment_bytes: options.segment_bytes,
            recovery_report: opened.found,
            index: opened.index,
            checkpoint: Mutex::new(checkpoint),
            unindexed: Mutex::default(),
            first_new_segment: opened.next_segment,
            writer: Mutex::default(),
            retry_round: AtomicU64::new(0),
            lost_count: AtomicU64::new(0),
            lost_stripes: Mutex::default(),
            renewals: AtomicU64::new(0),
        };

        // Footers needed larger buffers than later reads will.
        store.disk.pool().clear();
        if options.threaded {
            let log = store.log.clone();
            let writer = std::thread::Builder::new().name("store writer".into()).spawn(move || log.run())?;
            store.writer = Mutex::new(Some(writer));
        }
        Ok(store)
    }

    /// Returns what recovery found at startup, including gaps and unusable files.
    #[must_use]
    pub fn recovery_report(&self) -> &RecoveryReport {
        &self.recovery_report
    }

    /// Returns an id that changes whenever shards may have disappeared, so that peers drop what they have cached about
    /// this node's shards. The first half changes with a new or damaged disk, the second with each `renew_lineage`.
    #[must_use]
    pub fn lineage(&self) -> Bytes {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.id.0).update(&self.recovery_report.loss_fingerprint().to_le_bytes());
        hasher.update(&(self.lost_count() / MAX_LOST_STRIPES as u64).to_le_bytes());
        let mut lineage = hasher.finalize().as_bytes()[..LINEAGE_LEN].to_vec();
        let renewals = self.renewals.load(Ordering::Relaxed).to_le_bytes();
        for (byte, renewal) in lineage[LINEAGE_LEN / 2..].iter_mut().zip(renewals) {
            *byte ^= renewal;
        }
        lineage.into()
    }

    /// Changes the lineage, because shards may be gone. `loss` is any number but 0. It should differ from the numbers
    /// used before a restart, or an earlier lineage could recur.
    pub(crate) fn renew_lineage(&self, loss: u64) {
        self.renewals.fetch_add(loss, Ordering::Relaxed);
    }

    /// Returns how many shards were found damaged or unreadable since startup.
    #[must_use]
    pub(crate) fn lost_count(&self) -> u64 {
        self.lost_count.load(Ordering::Relaxed)
    }

    fn count_lost(&self, key: ShardKey) {
        self.lost_count.fetch_add(1, Ordering::Relaxed);
        let mut stripes = lock(&self.lost_stripes);
        if stripes.len() < MAX_LOST_STRIPES {
            stripes.insert(key.stripe);
        }
    }

    /// Returns the stripes that lost a shard since the last call, whether a read, scrub or compaction found the loss.
    #[must_use]
    pub(crate) fn take_lost(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut lock(&self.lost_stripes))
    }

    /// Returns how many segments were abandoned after a failed write or sync, since startup.
    #[must_use]
    pub(crate) fn failures(&self) -> u64 {
        self.log.failures()
    }

    /// Returns statistics for operators.
    #[must_use]
    pub(crate) fn stats(&self) -> StoreStats {
        let table = lock(&self.table);
        let segments = table.segments();
        let checkpoint = lock(&self.checkpoint);
        let indexed = |segment: &&u64| {
            checkpoint.listed.contains(segment) || self.index.as_ref().is_some_and(|index| index.covers(**segment))
        };
        StoreStats {
            segments: segments.len() as u64,
            bytes: table.bytes(),
            live: segments.values().map(|facts| facts.live).sum(),
            indexed: segments.keys().filter(indexed).count() as u64,
            gaps: self.recovery_report.gaps.len() as u64,
            unusable: self.recovery_report.unusable.len() as u64,
            failures: self.failures(),
        }
    }

    /// Adds up to `limit` finished segments to the index. Returns how many remain.
    pub fn index_segments(&self, limit: usize) -> usize {
        let Some(index) = &self.index else { return 0 };
        let active = self.log.active();
        let segments: BTreeSet<u64> = lock(&self.table).segments().keys().copied().collect();
        let left: Vec<u64> = {
            let unindexed = lock(&self.unindexed);
            let checkpoint = lock(&self.checkpoint);
            // Both are in order, so one pass finds the few that the checkpoint lacks.
            let left = segments.difference(&checkpoint.listed).copied();
            left.filter(|segment| active != Some(*segment) && !index.covers(*segment) && !unindexed.contains(segment))
                .collect()
        };

        for segment in left.iter().take(limit) {
            let file = self.files.get(&*self.disk, *segment);
            let read = file.map_err(recovery::UnusableSegment::from).and_then(|file| {
                let contents = recovery::read_segment(&*file, self.id, *segment)?;
                Ok((recovery::read_fingerprint(&*file, self.id, *segment)?, contents))
            });
            match read {
                // An abandoned segment is trusted only after the next startup has read and synced it.
                Ok((mark, contents))
                    if contents.is_complete() && (contents.sealed || *segment < self.first_new_segment) =>
                {
                    index.put(*segment, mark, &contents.records);
                }
                _ => _ = lock(&self.unindexed).insert(*segment),
            }
        }
        index.close_until_needed();
        left.len().saturating_sub(limit)
    }

    /// Runs `inspect` with the table locked.
    pub fn with_table<T>(&self, inspect: impl FnOnce(&LogTable) -> T) -> T {
        inspect(&lock(&self.table))
    }

    /// Looks up a shard, unless it is unreadable.
    fn entry(&self, key: &ShardKey) -> Option<ShardEntry> {
        lock(&self.table).entry(key).filter(|entry| !entry.unreadable)
    }

    /// Marks a shard as damaged, unless it has moved since its entry was `seen`. This is durable only if the tombstone
    /// can be written.
    fn mark_damaged(&self, key: ShardKey, seen: &ShardEntry) {
        let _claim = self.locks.lock(lock_key(key));
        self.mark_damaged_locked(key, seen);
    }

    /// Like `mark_damaged`, for a caller that holds the shard's lock.
    fn mark_damaged_locked(&self, key: ShardKey, seen: &ShardEntry) {
        let Some(entry) = self.entry(&key).filter(|now| now.location == seen.location) else { return };
        self.count_lost(key);
        // If the segment differs from its checkpoint entry, only forget the shard. A tombstone could also delete an
        // intact copy that the table lacks.
        if !self.matches_list(seen.location.segment).unwrap_or(false) {
            return lock(&self.table).forget(key, seen.location);
        }
        let header = damaged::tombstone(key, &entry.info);
        if let Err(error) = self.log.append(PendingRecord::new(&*self.disk, header, &[], &[], &[])) {
            tracing::error!(%error, "a damaged shard could not be recorded: the next start finds it again");
            let mut table = lock(&self.table);
            table.forget(key, seen.location);
            table.keep_damaged(key, entry);
        }
    }

    /// Appends a record of this `kind` with a shard's new state, `held`. The caller holds the key's lock.
    fn record_state(
        &self,
        key: ShardKey,
        entry: &ShardEntry,
        kind: RecordKind,
        held: ShardInfo,
    ) -> Result<(), StoreError> {
        if lock(&self.table).is_uncertain(&key) {
            return self.record_state_by_copy(key, held);
        }
        self.check_space_for_small_record(kind)?;
        let header = RecordHeader {
            generation: entry.generation,
            ..state_header(RecordHeader::bare(kind, key.stripe.0, key.index as u8), &held)
        };
        self.log
            .append(PendingRecord::new(&*self.disk, header, &[], &[], &[]))
            .map_err(|error| self.append_failed(error))?;
        Ok(())
    }

    /// Records the state by rewriting the whole shard, because a failed write may have left a conflicting record.
    fn record_state_by_copy(&self, key: ShardKey, held: ShardInfo) -> Result<(), StoreError> {
        let (front, data) = self.read_whole_locked(key)?;
        // Generation 0 makes the writer assign a new one, which overrides all earlier records of the shard.
        let header = RecordHeader { generation: 0, ..state_header(front.header, &held) };
        let job = PendingRecord::new(&*self.disk, header, front.stripe.bytes(), front.tree.as_bytes(), &data);
        self.log.append(job).map_err(|error| self.append_failed(error))?;
        Ok(())
    }

    /// Changes a shard's state. Writes nothing if the log is certain to have that state already.
    fn update_state(&self, key: ShardKey, kind: RecordKind, change: impl Fn(&mut ShardInfo)) -> Result<(), StoreError> {
        let _claim = self.locks.lock(lock_key(key));
        let entry = self.entry(&key).ok_or(StoreError::NotFound)?;
        let mut held = entry.info;
        change(&mut held);
        if held == entry.info && !lock(&self.table).needs_rewrite(&key) {
            return Ok(());
        }
        self.record_state(key, &entry, kind, held)
    }

    /// Stores a head, member record or live set, replacing the one with the same kind and key. Durable on return.
    pub fn put_fact(&self, kind: RecordKind, key: [u8; 32], payload: &[u8]) -> Result<(), StoreError> {
        if !kind.is_fact() || payload.len() > PAYLOAD_LIMIT {
            return Err(StoreError::Io(io::Error::other("a record of this kind or length cannot be stored")));
        }
        self.check_space_for_small_record(kind)?;
        let _claim = self.locks.lock((kind, key, 0));
        let header = fact_header(kind, key, payload);
        self.log
            .append(PendingRecord::new(&*self.disk, header, &[], &[], payload))
            .map_err(|error| self.append_failed(error))?;
        Ok(())
    }

    /// Reads the newest head, member record or live set with this key.
    pub fn read_fact(&self, kind: RecordKind, key: [u8; 32]) -> Result<Bytes, StoreError> {
        for _ in 0..MAX_LOOKUPS {
            let fact = lock(&self.table).fact(kind, key).ok_or(StoreError::NotFound)?;
            let header = RecordHeader { payload_len: fact.len, ..RecordHeader::bare(kind, key, 0) };
            let range = fact.location.offset..fact.location.offset + header.extent();
            let read = self.read_file(fact.location.segment, range).and_then(|bytes| {
                let record = Record::decode(&bytes, self.id, fact.location.segment, fact.location.offset)?;
                if (record.header.kind, record.header.key) != (kind, key) {
                    return Err(ReadError::Damaged(FormatError::Elsewhere));
                }
                Ok(bytes.slice_ref(record.payload))
            });
            match read {
                Ok(payload) => return Ok(payload),
                // Compaction has moved the record meanwhile.
                Err(_) if lock(&self.table).fact(kind, key) != Some(fact) => {}
                Err(ReadError::Damaged(why)) => return Err(StoreError::Corrupt(describe(&why))),
                Err(ReadError::Disk(error)) => return Err(StoreError::Unreadable(error.to_string())),
            }
        }
        Err(StoreError::Unreadable("it moved each time it was looked for".into()))
    }

    /// Returns the keys of all facts of this kind, in order.
    #[must_use]
    pub fn fact_keys(&self, kind: RecordKind) -> Vec<[u8; 32]> {
        lock(&self.table).fact_keys(kind)
    }

    /// Converts the error of an append. Closes some files if the process has run out of descriptors.
    fn append_failed(&self, error: AppendError) -> StoreError {
        match error {
            AppendError::Full => StoreError::Full,
            AppendError::Disk(..) if self.log.is_out_of_files() => {
                self.files.close_some();
                StoreError::Io(crate::os::out_of_files())
            }
            other => StoreError::Io(io::Error::other(other)),
        }
    }
}

/// Copies a shard's state into a record header.
fn state_header(header: RecordHeader, held: &ShardInfo) -> RecordHeader {
    RecordHeader {
        complete: held.complete,
        touched: held.touched,
        trashed: match held.state {
            ShardState::Live => None,
            ShardState::Trash { since_ms } => Some(TrashTime::Since(since_ms)),
        },
        ..header
    }
}

impl SegmentStore {
    /// Stores a shard that the caller has verified; durable on return. Returns false if it was already here, and
    /// revives it if it was trashed. A block-aligned buffer is written without copying.
    ///
    /// `touched` is the number of the newest live set that the writer has seen. Only a later one can trash the shard.
    pub fn put(
        &self,
        header: &SignedHeader,
        index: usize,
        shard: &Bytes,
        tree: &BlockTree,
        touched: u64,
    ) -> Result<bool, StoreError> {
        let key = ShardKey { stripe: header.id(), index };
        let Some(hash) = header.shards.get(index).filter(|_| shard.len() == header.shard_len as usize) else {
            return Err(StoreError::Io(io::Error::other("a shard that its stripe's header does not name")));
        };
        let _claim = self.locks.lock(lock_key(key));
        if let Some(entry) = self.entry(&key) {
            let held = ShardInfo { state: ShardState::Live, touched: entry.info.touched.max(touched), ..entry.info };
            if held == entry.info && !lock(&self.table).needs_rewrite(&key) {
                return Ok(false);
            }
            match self.record_state(key, &entry, RecordKind::Restore, held) {
                // The old copy is lost after all, so store the new one.
                Err(StoreError::Corrupt(_) | StoreError::Unreadable(_)) => {}
                result => return result.map(|()| false),
            }
        }

        let record = RecordHeader {
            scheme: (header.scheme.k() as u8, header.scheme.m() as u8),
            vault: VaultTag::from(&header.vault),
            touched,
            header_len: header.bytes().len() as u32,
            tree_len: tree.as_bytes().len() as u32,
            payload_len: shard.len() as u32,
            payload: *hash,
            ..RecordHeader::bare(RecordKind::Shard, key.stripe.0, index as u8)
        };
        self.check_space(record.extent())?;
        let job = PendingRecord::sharing(&*self.disk, record, header.bytes(), tree.as_bytes(), shard);
        match self.log.append(job) {
            Ok(_) => Ok(true),
            // Nothing was written and nothing is damaged. The sender should try another node.
            Err(_) if self.log.cannot_create_segments() => Err(StoreError::Full),
            Err(error) => Err(self.append_failed(error)),
        }
    }

    /// Reads a range, widened to whole blocks; an empty range is the whole shard. A trashed one is revived.
    pub fn read(&self, key: ShardKey, range: Range<u64>, check: VerifyBy) -> Result<ShardRead, StoreError> {
        let read = self.read_range(key, range, check, true)?;
        let (trashed, needs_rewrite) = {
            let table = lock(&self.table);
            (table.entry(&key).is_some_and(|entry| entry.info.state != ShardState::Live), table.needs_rewrite(&key))
        };
        if trashed {
            self.revive(key)?;
        } else if needs_rewrite && let Err(error) = self.revive(key) {
            // Serve it anyway, like any live shard on a disk that refuses writes.
            tracing::warn!(stripe = %key.stripe, index = key.index, %error, "cannot record that a shard is live");
        }
        Ok(read)
    }

    /// Like [`SegmentStore::read`], but does not revive a trashed shard.
    pub fn peek(&self, key: ShardKey, range: Range<u64>, check: VerifyBy) -> Result<ShardRead, StoreError> {
        self.read_range(key, range, check, true)
    }

    /// Reads the stripe header from any local shard of the stripe.
    pub fn header(&self, stripe: &StripeId) -> Result<SignedHeader, StoreError> {
        let mut failed = StoreError::NotFound;
        for held in self.shards_of(stripe) {
            let key = ShardKey { stripe: *stripe, index: held.index };
            match self.with_shard(key, |entry| self.read_cached(&key, entry, 0..0)) {
                Ok((front, _)) => return Ok(front.stripe.clone()),
                Err(error) => failed = error,
            }
        }
        Err(failed)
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
    pub(crate) fn page(&self, after: Option<StripeId>, limit: usize) -> table::StripePage {
        lock(&self.table).page(after, limit)
    }

    /// Starts recording which stripes gain or lose live shards, and notifies `watcher` of each change.
    pub(crate) fn watch(&self, watcher: Arc<tokio::sync::Notify>) {
        lock(&self.table).watch(watcher);
    }

    /// Moves a live shard to the trash, at this running time in milliseconds.
    pub fn trash(&self, key: ShardKey, since_ms: u64) -> Result<(), StoreError> {
        self.update_state(key, RecordKind::Trash, |held| {
            if held.state == ShardState::Live {
                held.state = ShardState::Trash { since_ms };
            }
        })
    }

    /// Takes a shard out of the trash.
    pub fn revive(&self, key: ShardKey) -> Result<(), StoreError> {
        self.update_state(key, RecordKind::Restore, |held| held.state = ShardState::Live)
    }

    /// Revives a shard, and protects it from all live sets up to number `live_set`.
    pub(crate) fn touch(&self, key: ShardKey, live_set: u64) -> Result<(), StoreError> {
        self.update_state(key, RecordKind::Restore, |held| {
            held.state = ShardState::Live;
            held.touched = held.touched.max(live_set);
        })
    }

    /// Trashes a live shard that `live_set` omits, unless it is protected from that live set. Returns whether it did.
    pub(crate) fn trash_if_untouched(&self, key: ShardKey, live_set: u64, since_ms: u64) -> Result<bool, StoreError> {
        let was_trashed = std::cell::Cell::new(false);
        self.update_state(key, RecordKind::Trash, |held| {
            was_trashed.set(held.state == ShardState::Live && held.touched < live_set);
            if was_trashed.get() {
                held.state = ShardState::Trash { since_ms };
            }
        })?;
        Ok(was_trashed.get())
    }

    /// Returns up to `limit` shards trashed at or before running time `since_ms`, in order and starting after `after`.
    #[must_use]
    pub fn trashed_by(&self, since_ms: u64, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        lock(&self.table).trashed_by(since_ms, after, limit)
    }

    /// Deletes a shard if it was trashed at or before running time `since_ms`, and returns whether it did. The store
    /// does not check that another copy exists.
    pub fn delete(&self, key: ShardKey, since_ms: u64) -> Result<bool, StoreError> {
        let _claim = self.locks.lock(lock_key(key));
        // It may have been revived meanwhile.
        let is_due =
            |entry: ShardEntry| matches!(entry.info.state, ShardState::Trash { since_ms: since } if since <= since_ms);
        if !self.entry(&key).is_some_and(is_due) {
            return Ok(false);
        }
        self.check_space_for_small_record(RecordKind::Delete)?;
        // The tombstone deletes all earlier records of the shard, including any that a failed write left behind.
        let header = RecordHeader::bare(RecordKind::Delete, key.stripe.0, key.index as u8);
        self.log
            .append(PendingRecord::new(&*self.disk, header, &[], &[], &[]))
            .map_err(|error| self.append_failed(error))?;
        Ok(true)
    }

    /// Retries a few unreadable shards. Returns those that are readable again.
    #[must_use]
    pub(crate) fn retry_unreadable(&self) -> Vec<ShardKey> {
        // Rotate, because the first in the list may never become readable.
        let turn = self.retry_round.fetch_add(1, Ordering::Relaxed) as usize;
        let waiting = lock(&self.table).unreadable();
        let count = waiting.len();
        let batch = waiting
            .into_iter()
            .cycle()
            .skip((turn * RETRIES_PER_ROUND) % count.max(1))
            .take(count.min(RETRIES_PER_ROUND));
        batch.filter(|key| self.readable_again(*key)).collect()
    }

    /// Records that k shards of the stripe were confirmed to exist.
    pub fn set_complete(&self, key: ShardKey) -> Result<(), StoreError> {
        self.update_state(key, RecordKind::Complete, |held| held.complete = true)
    }

    /// Reads a shard whole and verifies it, without reviving it. Returns its length.
    pub fn verify(&self, key: ShardKey) -> Result<u64, StoreError> {
        // `0..0` is the whole shard, and `false` bypasses the cache of headers.
        self.read_range(key, 0..0, VerifyBy::Store, false).map(|read| read.data.len() as u64)
    }

    /// Returns the bytes in use.
    #[must_use]
    pub fn usage(&self) -> StoreUsage {
        lock(&self.table).usage()
    }

    /// Returns the bytes of a vault's live shards, without headers and overhead. Untagged shards count for no vault.
    #[must_use]
    pub fn vault_bytes(&self, vault: &VaultId) -> u64 {
        lock(&self.table).vault_bytes(VaultTag::from(vault))
    }

    /// Returns the bytes that the store may use.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Returns whether writing has stopped permanently, because the store was closed or its writer has panicked.
    #[must_use]
    pub(crate) fn is_closed(&self) -> bool {
        self.log.is_closed()
    }
    /// Reinstates an unreadable shard if it can now be read and verified.
    fn readable_again(&self, key: ShardKey) -> bool {
        let _claim = self.locks.lock(lock_key(key));
        let Some(entry) = lock(&self.table).entry(&key).filter(|entry| entry.unreadable) else { return false };
        let read = self.read_whole(&key, &entry);
        if matches!(read, Err(ReadError::Disk(_))) {
            return false;
        }
        lock(&self.table).set_unreadable(key, entry.location, false);
        if read.is_err() {
            self.mark_damaged_locked(key, &entry);
        }
        read.is_ok()
    }
}

fn fact_header(kind: RecordKind, key: [u8; 32], payload: &[u8]) -> RecordHeader {
    RecordHeader { payload_len: payload.len() as u32, payload: Digest::of(payload), ..RecordHeader::bare(kind, key, 0) }
}

fn lock_key(key: ShardKey) -> LockKey {
    (RecordKind::Shard, key.stripe.0, key.index)
}

impl SegmentStore {
    /// Flushes the queue, then seals and indexes the active segment. Later writes fail. Closing speeds up the next
    /// startup; durability does not depend on it.
    pub fn close(&self) {
        self.log.close();
        let writer = lock(&self.writer).take();
        if writer.is_some_and(|writer| writer.join().is_err()) {
            tracing::error!("the store's writer has panicked");
        }
        self.log.finish();
        self.index_segments(MAX_INDEXED_AT_CLOSE);
    }
}

impl Drop for SegmentStore {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests;
