//! The store as one append-only log of self-describing, checksummed records, split into files called *segments*.
//!
//! A put is durable when it returns, and concurrent puts share one sync (`log`). Lookups use an in-memory `table` that
//! is rebuilt at startup (`recovery`). Nothing is overwritten: a change of state appends a record, and `compaction`
//! reclaims the space of dead records. Besides shards, the log holds *facts*: heads, member records and live sets, of
//! which only the newest for each key counts.
//!
//! A damaged shard gets a tombstone and counts as missing. An unreadable shard also counts as missing, and is retried.
//! Both stay on disk until they are replaced, and their intact blocks can still be read (`damaged`).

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
use potluck_proto::blocks::BlockTree;
use potluck_proto::id::{Digest, StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;

use self::checkpoint::Checkpoint;
use self::disk::Disk;
use self::format::{BLOCK, FormatError, Kind, PAYLOAD_LIMIT, Record, RecordHeader, StoreId, Trashed};
use self::index::Index;
use self::locks::{KeyLocks, Name};
use self::log::{AppendError, Clock, Job, Log, lock};
use self::reading::{Files, Fronts, LOOKUPS, ReadError, describe};
use self::recovery::{Found, Progress};
use self::space::Room;
use self::table::{Entry, Table};
use super::{Check, Held, ShardKey, ShardRead, ShardState, StoreError, Usage, VaultTag};

/// Length at which a segment is sealed, in bytes. Compacting one takes a second, and the file count stays low.
pub const SEGMENT_BYTES: u64 = 256 << 20;

/// Lower bound of [`segment_bytes`].
const MIN_SEGMENT_BYTES: u64 = 1 << 20;

/// The segment length for a store of `capacity` bytes. It is small enough that the active segment and the mostly dead
/// ones take little of the capacity.
#[must_use]
pub fn segment_bytes(capacity: u64) -> u64 {
    (capacity / 64 / BLOCK as u64 * BLOCK as u64).clamp(MIN_SEGMENT_BYTES, SEGMENT_BYTES)
}

/// The length of a store's lineage, in bytes. See `SegmentStore::lineage`.
pub const LINEAGE_LEN: usize = 16;

/// The most stripes that are queued for repair after a loss. The regular repair survey finds any others.
const MAX_LOST_STRIPES: usize = 4096;

/// Unreadable shards retried in one round.
const RETRIES_PER_ROUND: usize = 16;

/// The most segments that are indexed at shutdown.
const MAX_INDEXED_AT_CLOSE: usize = 8;

/// How a store is opened.
#[derive(Clone)]
pub struct Options {
    /// Bytes that the store may use. Puts are refused a little before it is reached.
    pub capacity: u64,
    /// Length at which a segment is sealed, in bytes.
    pub segment_bytes: u64,
    /// A random id, used if the store does not exist yet.
    pub fresh: StoreId,
    /// How long shards stay in the trash, in milliseconds. Needed for records that store only an expiry time.
    pub trash_ms: u64,
    /// The source of record timestamps, which are informational only.
    pub clock: Clock,
    /// Whether a dedicated thread writes. Otherwise the waiting callers do.
    pub threaded: bool,
    /// The index folder; `None` disables the index.
    pub index: Option<PathBuf>,
    /// Receives the progress of recovery.
    pub progress: Arc<Progress>,
}

/// Statistics of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of segments.
    pub segments: u64,
    /// Bytes of their records.
    pub bytes: u64,
    /// Bytes of live records.
    pub live: u64,
    /// Segments in the checkpoint or the index.
    pub indexed: u64,
    /// Regions that recovery could not read.
    pub gaps: u64,
    /// Segment files that recovery could not use at all.
    pub unusable: u64,
    /// Segments abandoned after a failed write or sync, since startup.
    pub failures: u64,
}

/// A node's store of shards and facts. All methods block, and may be called from several threads.
pub struct SegmentStore {
    disk: Arc<dyn Disk>,
    store: StoreId,
    table: Arc<Mutex<Table>>,
    log: Arc<Log>,
    files: Files,
    fronts: Fronts,
    locks: KeyLocks,
    /// The segment that compaction is working on.
    compacting: Mutex<Option<compaction::Emptying>>,
    /// The record list of the segment that is being scrubbed.
    scrubbing: Mutex<Option<scrub::Listing>>,
    room: Mutex<Option<Room>>,
    capacity: AtomicU64,
    /// Bytes of trash that can be freed on demand.
    ready: AtomicU64,
    /// Whether the last put found no space.
    tight: AtomicBool,
    segment_bytes: u64,
    found: Found,
    index: Option<Index>,
    checkpoint: Mutex<Checkpoint>,
    /// Segments that must not be indexed, because parts of them are lost or may not be durable.
    unindexed: Mutex<BTreeSet<u64>>,
    /// The first segment created since startup.
    first: u64,
    writer: Mutex<Option<std::thread::JoinHandle<()>>>,
    /// Counts the calls of `retry_unreadable`, so that each tries other shards.
    turn: AtomicU64,
    /// Shards found damaged or unreadable since the start.
    lost: AtomicU64,
    /// The stripes of those shards, until `take_lost` collects them.
    lost_of: Mutex<BTreeSet<StripeId>>,
    /// See [`SegmentStore::renew_lineage`].
    renewals: AtomicU64,
}

impl SegmentStore {
    /// Opens a store on an in-memory disk, with small segments, no writer thread and no index.
    #[cfg(any(test, feature = "testing"))]
    pub fn simulated(disk: disk::faults::FaultyDisk, capacity: u64) -> Result<Self, StoreError> {
        let fresh = StoreId(disk.random());
        let options = Options {
            capacity,
            segment_bytes: MIN_SEGMENT_BYTES,
            fresh,
            trash_ms: 0,
            clock: Arc::new(|| 0),
            threaded: false,
            index: None,
            progress: Arc::default(),
        };
        Self::open(Arc::new(disk), options)
    }

    /// Opens or creates the store. Damage is not an error: see `recovery_report`.
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<Self, StoreError> {
        let table = Table::new(options.trash_ms);
        let (opened, checkpoint) =
            recovery::open_with_checkpoint(&disk, options.fresh, options.index.as_deref(), table, &options.progress)?;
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
            store: opened.store,
            table,
            log,
            files: Files::new(),
            fronts: Fronts::default(),
            locks: KeyLocks::default(),
            compacting: Mutex::default(),
            scrubbing: Mutex::default(),
            room: Mutex::default(),
            capacity: options.capacity.into(),
            ready: AtomicU64::new(0),
            tight: AtomicBool::new(false),
            segment_bytes: options.segment_bytes,
            found: opened.found,
            index: opened.index,
            checkpoint: Mutex::new(checkpoint),
            unindexed: Mutex::default(),
            first: opened.next_segment,
            writer: Mutex::default(),
            turn: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            lost_of: Mutex::default(),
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
    pub fn found(&self) -> &Found {
        &self.found
    }

    /// Returns an id that changes whenever shards may have disappeared, so that peers drop what they have cached about
    /// this node's shards. The first half changes with a new or damaged disk, the second with each `renew_lineage`.
    #[must_use]
    pub fn lineage(&self) -> Bytes {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.store.0).update(&self.found.lacks().to_le_bytes());
        hasher.update(&(self.lost() / MAX_LOST_STRIPES as u64).to_le_bytes());
        let mut lineage = hasher.finalize().as_bytes()[..LINEAGE_LEN].to_vec();
        let renewals = self.renewals.load(Ordering::Relaxed).to_le_bytes();
        for (byte, renewal) in lineage[LINEAGE_LEN / 2..].iter_mut().zip(renewals) {
            *byte ^= renewal;
        }
        lineage.into()
    }

    /// Changes the lineage, because shards may be gone. `loss` must not be 0, and should differ from earlier runs'
    /// values.
    pub fn renew_lineage(&self, loss: u64) {
        self.renewals.fetch_add(loss, Ordering::Relaxed);
    }

    /// Returns how many shards were found damaged or unreadable since startup.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    fn count_lost(&self, key: ShardKey) {
        self.lost.fetch_add(1, Ordering::Relaxed);
        let mut stripes = lock(&self.lost_of);
        if stripes.len() < MAX_LOST_STRIPES {
            stripes.insert(key.stripe);
        }
    }

    /// Returns the stripes that lost a shard since the last call, whether a read, scrub or compaction found the loss.
    #[must_use]
    pub fn take_lost(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut lock(&self.lost_of))
    }

    /// Returns how many segments were abandoned after a failed write or sync, since startup.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.log.failures()
    }

    /// Returns statistics for operators.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let table = lock(&self.table);
        let segments = table.segments();
        let checkpoint = lock(&self.checkpoint);
        let indexed = |segment: &&u64| {
            checkpoint.listed.contains(segment) || self.index.as_ref().is_some_and(|index| index.covers(**segment))
        };
        Stats {
            segments: segments.len() as u64,
            bytes: table.bytes(),
            live: segments.values().map(|facts| facts.live).sum(),
            indexed: segments.keys().filter(indexed).count() as u64,
            gaps: self.found.gaps.len() as u64,
            unusable: self.found.unusable.len() as u64,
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
            let read = file.map_err(recovery::Unusable::from).and_then(|file| {
                let contents = recovery::read_segment(&*file, self.store, *segment)?;
                Ok((recovery::mark(&*file, self.store, *segment)?, contents))
            });
            match read {
                // An abandoned segment is trusted only after the next startup has read and synced it.
                Ok((mark, contents)) if contents.are_whole() && (contents.sealed || *segment < self.first) => {
                    index.put(*segment, mark, &contents.records);
                }
                _ => _ = lock(&self.unindexed).insert(*segment),
            }
        }
        index.rest();
        left.len().saturating_sub(limit)
    }

    /// Runs `inspect` with the table locked.
    pub fn with_table<T>(&self, inspect: impl FnOnce(&Table) -> T) -> T {
        inspect(&lock(&self.table))
    }

    /// Looks up a shard, unless it is unreadable.
    fn entry(&self, key: &ShardKey) -> Option<Entry> {
        lock(&self.table).entry(key).filter(|entry| !entry.unreadable)
    }

    /// Marks a shard as damaged. This is durable only if the tombstone can be written.
    fn give_up(&self, key: ShardKey, seen: &Entry) {
        let _claim = self.locks.claim(name_of(key));
        self.give_up_claimed(key, seen);
    }

    /// Like `mark_damaged`, for a caller that holds the shard's lock.
    fn give_up_claimed(&self, key: ShardKey, seen: &Entry) {
        let Some(entry) = self.entry(&key).filter(|now| now.place == seen.place) else { return };
        self.count_lost(key);
        // If the segment differs from its checkpoint entry, a tombstone could cover an intact copy that the table
        // lacks.
        if !self.matches_list(seen.place.segment).unwrap_or(false) {
            return lock(&self.table).forget(key, seen.place);
        }
        let header = damaged::tombstone(key, &entry.held);
        if let Err(error) = self.log.append(Job::new(&*self.disk, header, &[], &[], &[])) {
            tracing::error!(%error, "a damaged shard could not be recorded: the next start finds it again");
            let mut table = lock(&self.table);
            table.forget(key, seen.place);
            table.keep_damaged(key, entry);
        }
    }

    /// Records a shard's new state. The caller holds the key's lock.
    fn say(&self, key: ShardKey, entry: &Entry, kind: Kind, held: Held) -> Result<(), StoreError> {
        if lock(&self.table).is_uncertain(&key) {
            return self.say_by_copy(key, held);
        }
        self.check_space_for_words(kind)?;
        let header = RecordHeader {
            generation: entry.generation,
            ..state_header(RecordHeader::bare(kind, key.stripe.0, key.index as u8), &held)
        };
        self.log.append(Job::new(&*self.disk, header, &[], &[], &[])).map_err(|error| self.append_failed(error))?;
        Ok(())
    }

    /// Records the state by rewriting the whole shard, because a failed write may have left a conflicting record.
    fn say_by_copy(&self, key: ShardKey, held: Held) -> Result<(), StoreError> {
        let (front, data) = self.on_shard_claimed(key)?;
        let header = RecordHeader { generation: 0, ..state_header(front.header, &held) };
        let job = Job::new(&*self.disk, header, front.stripe.bytes(), front.tree.as_bytes(), &data);
        self.log.append(job).map_err(|error| self.append_failed(error))?;
        Ok(())
    }

    /// Changes a shard's state. Writes nothing if the log is certain to have that state already.
    fn change(&self, key: ShardKey, kind: Kind, change: impl Fn(&mut Held)) -> Result<(), StoreError> {
        let _claim = self.locks.claim(name_of(key));
        let entry = self.entry(&key).ok_or(StoreError::NotFound)?;
        let mut held = entry.held;
        change(&mut held);
        if held == entry.held && !lock(&self.table).is_doubted(&key) {
            return Ok(());
        }
        self.say(key, &entry, kind, held)
    }

    /// Stores a head, member record or live set, replacing the one with the same kind and key. Durable on return.
    pub fn keep(&self, kind: Kind, key: [u8; 32], payload: &[u8]) -> Result<(), StoreError> {
        if !kind.is_fact() || payload.len() > PAYLOAD_LIMIT {
            return Err(StoreError::Io(io::Error::other("a record of this kind or length cannot be stored")));
        }
        self.check_space_for_words(kind)?;
        let _claim = self.locks.claim((kind, key, 0));
        let header = fact_header(kind, key, payload);
        self.log.append(Job::new(&*self.disk, header, &[], &[], payload)).map_err(|error| self.append_failed(error))?;
        Ok(())
    }

    /// Reads the newest head, member record or live set with this key.
    pub fn kept(&self, kind: Kind, key: [u8; 32]) -> Result<Bytes, StoreError> {
        for _ in 0..LOOKUPS {
            let fact = lock(&self.table).fact(kind, key).ok_or(StoreError::NotFound)?;
            let header = RecordHeader { payload_len: fact.len, ..RecordHeader::bare(kind, key, 0) };
            let range = fact.place.offset..fact.place.offset + header.extent();
            let read = self.read_file(fact.place.segment, range).and_then(|bytes| {
                let record = Record::decode(&bytes, self.store, fact.place.segment, fact.place.offset)?;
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
    pub fn kept_keys(&self, kind: Kind) -> Vec<[u8; 32]> {
        lock(&self.table).fact_keys(kind)
    }

    /// Converts the error of an append. Closes some files if the process has run out of descriptors.
    fn append_failed(&self, error: AppendError) -> StoreError {
        match error {
            AppendError::Full => StoreError::Full,
            AppendError::Disk(..) if self.log.lacks_files() => {
                self.files.make_room();
                StoreError::Io(crate::os::out_of_files())
            }
            other => StoreError::Io(io::Error::other(other)),
        }
    }
}

/// Copies a shard's state into a record header.
fn state_header(header: RecordHeader, held: &Held) -> RecordHeader {
    RecordHeader {
        complete: held.complete,
        touched: held.touched,
        trashed: match held.state {
            ShardState::Live => None,
            ShardState::Trash { since_ms } => Some(Trashed::Since(since_ms)),
        },
        ..header
    }
}

impl SegmentStore {
    /// Stores a shard that the caller has verified; durable on return. Returns false if it was already here, and
    /// revives it if it was trashed. A block-aligned buffer is written without copying.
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
        let _claim = self.locks.claim(name_of(key));
        if let Some(entry) = self.entry(&key) {
            let held = Held { state: ShardState::Live, touched: entry.held.touched.max(touched), ..entry.held };
            if held == entry.held && !lock(&self.table).is_doubted(&key) {
                return Ok(false);
            }
            match self.say(key, &entry, Kind::Restore, held) {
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
            ..RecordHeader::bare(Kind::Shard, key.stripe.0, index as u8)
        };
        self.check_space(record.extent())?;
        let job = Job::sharing(&*self.disk, record, header.bytes(), tree.as_bytes(), shard);
        match self.log.append(job) {
            Ok(_) => Ok(true),
            // Nothing was written and nothing is damaged. The sender should try another node.
            Err(_) if self.log.is_refused() => Err(StoreError::Full),
            Err(error) => Err(self.append_failed(error)),
        }
    }

    /// Reads a range, widened to whole blocks; an empty range is the whole shard. A trashed one is revived.
    pub fn read(&self, key: ShardKey, range: Range<u64>, check: Check) -> Result<ShardRead, StoreError> {
        let read = self.read_range(key, range, check, true)?;
        let (trashed, needs_rewrite) = {
            let table = lock(&self.table);
            (table.entry(&key).is_some_and(|entry| entry.held.state != ShardState::Live), table.is_doubted(&key))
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
    pub fn peek(&self, key: ShardKey, range: Range<u64>, check: Check) -> Result<ShardRead, StoreError> {
        self.read_range(key, range, check, true)
    }

    /// Reads the stripe header from any local shard of the stripe.
    pub fn header(&self, stripe: &StripeId) -> Result<SignedHeader, StoreError> {
        let mut failed = StoreError::NotFound;
        for held in self.held(stripe) {
            let key = ShardKey { stripe: *stripe, index: held.index };
            match self.on_shard(key, |entry| self.read_known(&key, entry, 0..0)) {
                Ok((front, _)) => return Ok(front.stripe.clone()),
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Returns the readable local shards of a stripe, ordered by index.
    #[must_use]
    pub fn held(&self, stripe: &StripeId) -> Vec<Held> {
        lock(&self.table).held(stripe)
    }

    /// Returns up to `limit` stripes with local shards, ordered by id and starting after `after`.
    #[must_use]
    pub fn stripes(&self, after: Option<StripeId>, limit: usize) -> Vec<StripeId> {
        lock(&self.table).stripes(after, limit)
    }

    /// Like `stripes`, but also returns each stripe's readable shards.
    pub(crate) fn page(&self, after: Option<StripeId>, limit: usize) -> table::Page {
        lock(&self.table).page(after, limit)
    }

    /// Starts recording which stripes gain or lose live shards, and notifies `watcher` of each change.
    pub(crate) fn watch(&self, watcher: Arc<tokio::sync::Notify>) {
        lock(&self.table).watch(watcher);
    }

    /// Moves a live shard to the trash, at this running time in milliseconds.
    pub fn trash(&self, key: ShardKey, since_ms: u64) -> Result<(), StoreError> {
        self.change(key, Kind::Trash, |held| {
            if held.state == ShardState::Live {
                held.state = ShardState::Trash { since_ms };
            }
        })
    }

    /// Takes a shard out of the trash.
    pub fn revive(&self, key: ShardKey) -> Result<(), StoreError> {
        self.change(key, Kind::Restore, |held| held.state = ShardState::Live)
    }

    /// Revives a shard, and protects it from all live sets up to number `live_set`.
    pub fn hold(&self, key: ShardKey, live_set: u64) -> Result<(), StoreError> {
        self.change(key, Kind::Restore, |held| {
            held.state = ShardState::Live;
            held.touched = held.touched.max(live_set);
        })
    }

    /// Trashes a live shard that `live_set` omits, unless it is protected from that live set. Returns whether it did.
    pub fn condemn(&self, key: ShardKey, live_set: u64, since_ms: u64) -> Result<bool, StoreError> {
        let was_trashed = std::cell::Cell::new(false);
        self.change(key, Kind::Trash, |held| {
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
        let _claim = self.locks.claim(name_of(key));
        // It may have been revived meanwhile.
        let is_due =
            |entry: Entry| matches!(entry.held.state, ShardState::Trash { since_ms: since } if since <= since_ms);
        if !self.entry(&key).is_some_and(is_due) {
            return Ok(false);
        }
        self.check_space_for_words(Kind::Delete)?;
        // The tombstone covers all earlier generations, including any copy that a failed write left behind.
        let header = RecordHeader::bare(Kind::Delete, key.stripe.0, key.index as u8);
        self.log.append(Job::new(&*self.disk, header, &[], &[], &[])).map_err(|error| self.append_failed(error))?;
        Ok(true)
    }

    /// Retries a few unreadable shards. Returns those that are readable again.
    #[must_use]
    pub fn retry_unreadable(&self) -> Vec<ShardKey> {
        // Rotate, because the first in the list may never become readable.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) as usize;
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
        self.change(key, Kind::Complete, |held| held.complete = true)
    }

    /// Reads a shard whole and verifies it, without reviving it. Returns its length.
    pub fn verify(&self, key: ShardKey) -> Result<u64, StoreError> {
        self.read_range(key, 0..0, Check::Here, false).map(|read| read.data.len() as u64)
    }

    /// Returns the bytes in use.
    #[must_use]
    pub fn usage(&self) -> Usage {
        lock(&self.table).usage()
    }

    /// Returns the bytes of a vault's live shards, without headers and overhead. Untagged shards count for no vault.
    #[must_use]
    pub fn owned(&self, vault: &VaultId) -> u64 {
        lock(&self.table).owned(VaultTag::from(vault))
    }

    /// Returns the bytes that the store may use.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Returns whether writing has stopped permanently, because the store was closed or its writer has panicked.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.log.is_closed()
    }
    /// Reinstates an unreadable shard if it can now be read and verified.
    fn readable_again(&self, key: ShardKey) -> bool {
        let _claim = self.locks.claim(name_of(key));
        let Some(entry) = lock(&self.table).entry(&key).filter(|entry| entry.unreadable) else { return false };
        let read = self.read_whole(&key, &entry);
        if matches!(read, Err(ReadError::Disk(_))) {
            return false;
        }
        lock(&self.table).set_unreadable(key, entry.place, false);
        if read.is_err() {
            self.give_up_claimed(key, &entry);
        }
        read.is_ok()
    }
}

fn fact_header(kind: Kind, key: [u8; 32], payload: &[u8]) -> RecordHeader {
    RecordHeader { payload_len: payload.len() as u32, payload: Digest::of(payload), ..RecordHeader::bare(kind, key, 0) }
}

fn name_of(key: ShardKey) -> Name {
    (Kind::Shard, key.stripe.0, key.index)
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
