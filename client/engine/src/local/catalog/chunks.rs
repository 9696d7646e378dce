//! The chunk index, which writers use for deduplication. It maps chunk ids to their locations in the vault, so that
//! data which was renamed, copied or sent before a crash is not uploaded again.
//!
//! - A *pack* is an encrypted (*sealed*) record of some chunks of one stripe, with a number. Packs are in the table
//!   `packs`.
//! - The *lookup table*, `chunks`, maps a chunk's *lookup key* (a keyed hash of its id; `database_key` in the SQL) to
//!   its packs.
//! - The table `covered` lists the tree nodes and chunk lists below which all chunks are indexed.
//! - The table `uncommitted` lists the stripes that were stored, but that no commit references yet.
//! - The table `roles` has a row for each device, with its generation and its last pack in the lookup table.
//!
//! A prune may delete an indexed stripe. So each pack records under which live set its stripe was alive, and every
//! lookup checks that against the newest live set that the writer knows (that it *follows*).
//!
//! An index is reset by starting a new *generation*: a random value from which its encryption keys are derived.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{ChunkId, DeviceId, Digest, StripeId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::sync::Mutex;
use rusqlite::{Connection, params};

use super::Catalog;
use super::sealing::RecordCipher;
use super::stripes::{stripe_key, upsert_stripe};
use crate::vault::entry::ChunkRef;
use crate::vault::pointer::{PendingPointer, Pointer};

/// The most chunks in a pack. A hit decrypts the whole pack.
const PACK_SIZE: usize = 32;

/// Up to this many new chunks are indexed only in memory, because each row in the lookup table costs a page write.
const MAX_RECENT_CHUNKS: usize = 200_000;

/// The number of chunks that are sorted together before they are inserted into the lookup table.
const SORT_BATCH: usize = 1 << 20;

/// The number of rows that are inserted in one transaction.
const ROWS_PER_TRANSACTION: usize = 50_000;

/// The most packs that `stripes_after` examines, which keeps it to about a millisecond.
const LOOKAHEAD_PACKS: i64 = 2048;

/// A keyed hash under which a chunk or a location is found in the database.
type LookupKey = i64;

/// A pack's row in `packs`. Numbers begin at 1 and only grow.
type PackNumber = i64;

/// A row of the lookup table.
type LookupRow = (LookupKey, PackNumber);

/// Why a stripe was known to be alive when its chunks were indexed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LivenessBasis {
    /// This device stored the stripe while the live set with this number was the newest.
    StoredUnder(u64),
    /// The stripe is referenced by a commit that names the live set with this hash.
    ReferencedUnder(Digest),
    /// The stripe is referenced by a merge of commits that name different live sets.
    Unknown,
}

/// Identifies a device's index. The devices of one computer trust different snapshots, so each has its own.
pub(crate) struct IndexOwner {
    pub(crate) device: DeviceId,
    /// Whether this is the device that runs the computer's scheduled backups.
    pub(crate) is_nightly: bool,
    /// Changing this makes all earlier records unreadable.
    pub(crate) generation: [u8; 32],
}

/// The live set that a writer follows: its number and hash, and its contents if they can be read.
pub(crate) struct FollowedLiveSet(pub(crate) (u64, Digest), pub(crate) Option<LiveSet>);

impl FollowedLiveSet {
    /// Returns whether a stripe that was indexed on this basis is still alive under the live set.
    fn keeps(&self, stripe: &StripeId, basis: LivenessBasis) -> bool {
        let Self((number, hash), live_set) = self;
        let was_never_pruned = *number == 0;
        let is_stored_after_prune =
            matches!(basis, LivenessBasis::StoredUnder(stored_under) if stored_under >= *number);
        let is_referenced_after_prune = basis == LivenessBasis::ReferencedUnder(*hash);
        was_never_pruned
            || is_stored_after_prune
            || is_referenced_after_prune
            || live_set.as_ref().is_some_and(|live_set| live_set.contains(stripe))
    }
}

/// One writer's view of its device's index.
pub(crate) struct ChunkIndex {
    catalog: Arc<Catalog>,
    cipher: RecordCipher,
    /// Selects this device's rows: 1 for the device that runs scheduled backups, and otherwise 0.
    role: i64,
    /// A hash of the index's keys, which shows whether the rows belong to this generation.
    generation: i64,
    followed: FollowedLiveSet,
    /// The packs of the chunks that may not be in the lookup table yet.
    recent: Mutex<HashMap<LookupKey, PackNumber>>,
    is_table_empty: AtomicBool,
    /// The uncommitted stripes that this writer may use: it has stored them, or the nodes have proved that they hold
    /// them.
    usable_uncommitted: Mutex<HashSet<StripeId>>,
}

struct Pack {
    stripe: StripeId,
    basis: LivenessBasis,
    chunks: Vec<ChunkRef>,
}

impl Pack {
    fn encode(stripe: &StripeId, basis: LivenessBasis, chunks: &[(ChunkRef, Pointer)]) -> Vec<u8> {
        let mut encoder = Encoder::new();
        match basis {
            LivenessBasis::Unknown => encoder.u8(0),
            LivenessBasis::StoredUnder(live_set) => encoder.u8(1).varint(live_set),
            LivenessBasis::ReferencedUnder(live_set_hash) => encoder.u8(2).raw(live_set_hash.as_bytes()),
        };
        encoder.raw(stripe.as_bytes());
        for (chunk, location) in chunks {
            encoder
                .raw(chunk.id.as_bytes())
                .varint(chunk.size)
                .u32(location.offset)
                .u32(location.len)
                .raw(location.hash.as_bytes());
        }
        encoder.into_bytes()
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let basis = match decoder.u8("basis")? {
            1 => LivenessBasis::StoredUnder(decoder.varint("sweep")?),
            2 => LivenessBasis::ReferencedUnder(decoder.id("list")?),
            _ => LivenessBasis::Unknown,
        };
        let stripe = decoder.id("stripe")?;
        let mut chunks = Vec::new();
        while decoder.left() > 0 {
            let id = decoder.id("chunk")?;
            let size = decoder.varint("size")?;
            let offset = decoder.u32("offset")?;
            let len = decoder.u32("length")?;
            let hash = decoder.id("hash")?;
            chunks.push(ChunkRef { id, size, pointer: Pointer { stripe, offset, len, hash }.into() });
        }
        Ok(Self { stripe, basis, chunks })
    }
}

/// Lookups.
impl ChunkIndex {
    /// Opens a device's index. Returns `None` if the catalog cannot be written.
    pub(crate) fn open(catalog: Arc<Catalog>, owner: &IndexOwner, followed: FollowedLiveSet) -> Option<Self> {
        let cipher = catalog.cipher.for_family(&[b"chunks", owner.device.as_bytes(), &owner.generation]);
        let role = i64::from(owner.is_nightly);
        let generation = cipher.database_key(&[]);
        let index = Self {
            catalog,
            cipher,
            role,
            generation,
            followed,
            recent: Mutex::default(),
            is_table_empty: AtomicBool::default(),
            usable_uncommitted: Mutex::default(),
        };
        let has_generation = index.catalog.read(|connection| index.last_indexed_pack(connection)).is_some();
        if !has_generation {
            index.start_generation()?;
        }
        index.flush_lookup_table();
        let last_pack = index.catalog.read(|connection| index.last_indexed_pack(connection))?;
        index.is_table_empty.store(last_pack == 0, Ordering::Relaxed);
        Some(index)
    }

    /// Starts a new generation, and drops the records of the earlier one.
    fn start_generation(&self) -> Option<()> {
        let had_packs = self.catalog.write(|connection| {
            connection.execute("INSERT OR REPLACE INTO roles VALUES (?, ?, 0)", [self.role, self.generation])?;
            connection.execute("DELETE FROM covered WHERE role = ?", [self.role])?;
            connection.execute("DELETE FROM uncommitted WHERE role = ?", [self.role])?;
            connection.execute("DELETE FROM packs WHERE role = ?", [self.role])
        })?;
        if had_packs > 0 {
            self.catalog.remove_orphaned_chunks();
        }
        Some(())
    }

    /// Returns the last pack whose chunks are in the lookup table. Fails once another writer has started a new
    /// generation.
    fn last_indexed_pack(&self, connection: &Connection) -> rusqlite::Result<PackNumber> {
        let mut query = connection.prepare_cached("SELECT indexed FROM roles WHERE role = ? AND generation = ?")?;
        query.query_row([self.role, self.generation], |row| row.get(0))
    }

    fn chunk_key(&self, id: &ChunkId) -> LookupKey {
        self.cipher.database_key(&[id.as_bytes()])
    }

    fn location_key(&self, location: &Pointer) -> LookupKey {
        self.cipher.database_key(&[
            location.stripe.as_bytes(),
            &location.offset.to_le_bytes(),
            location.hash.as_bytes(),
        ])
    }

    fn open_pack(&self, sealed: &[u8]) -> Option<Pack> {
        Pack::decode(&self.cipher.open(b"pack", sealed)?).ok()
    }

    /// Returns the newest usable location of a chunk, in a stripe that is `wanted`.
    pub(crate) fn find(&self, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        if let Some(chunk) = self.find_recent(id, wanted) {
            return Some(chunk);
        }
        if self.is_table_empty.load(Ordering::Relaxed) {
            return None;
        }

        let packs: Vec<PackNumber> = self.catalog.read(|connection| {
            let mut query = connection.prepare_cached("SELECT pack FROM chunks WHERE name = ? ORDER BY pack DESC")?;
            query.query_map([self.chunk_key(id)], |row| row.get(0))?.collect()
        })?;
        packs.into_iter().find_map(|pack| self.find_in(pack, id, wanted))
    }

    /// Like `find`, but only among the chunks that this writer has stored recently. A miss costs no query.
    pub(crate) fn find_recent(&self, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let key = self.chunk_key(id);
        let pack = *self.recent.lock().get(&key)?;
        self.find_in(pack, id, wanted)
    }

    /// Looks for a chunk in one pack, and returns it if its stripe is usable and `wanted`.
    fn find_in(&self, pack: PackNumber, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let (sealed, is_uncommitted): (Vec<u8>, bool) = self.catalog.read(|connection| {
            let sql = "SELECT sealed, stripe IN (SELECT stripe FROM uncommitted) FROM packs WHERE pack = ?";
            connection.prepare_cached(sql)?.query_row([pack], |row| row.try_into())
        })?;
        let Pack { stripe, basis, chunks } = self.open_pack(&sealed)?;
        let is_usable = self.followed.keeps(&stripe, basis)
            && (!is_uncommitted || self.usable_uncommitted.lock().contains(&stripe));
        let chunk = chunks.into_iter().find(|chunk| chunk.id == *id)?;
        (is_usable && wanted(&stripe)).then_some(chunk)
    }

    /// Returns whether all chunks below the tree node or chunk list at this location have been indexed.
    pub(crate) fn is_subtree_indexed(&self, object: &PendingPointer) -> bool {
        // An object that has no location in a stripe yet cannot have been indexed.
        let Ok(location) = object.sealed() else { return false };
        let key = self.location_key(&location);
        let found = self
            .catalog
            .read(|connection| connection.prepare_cached("SELECT 1 FROM covered WHERE name = ?")?.exists([key]));
        found == Some(true)
    }

    /// Returns the stripes that hold the indexed chunks.
    pub(crate) fn stripes(&self) -> BTreeSet<StripeId> {
        self.stripes_in_table("packs")
    }

    /// Returns some of the stripes that were indexed after this one, in that order. Data that is stored a second time
    /// tends to arrive in the same order.
    pub(crate) fn stripes_after(&self, stripe: &StripeId) -> Vec<StripeId> {
        let sql = "SELECT id FROM (
                SELECT pack, stripe FROM packs
                WHERE role = ?1 AND pack > (SELECT min(pack) FROM packs WHERE stripe = ?2 AND role = ?1)
                ORDER BY pack LIMIT ?3
            ) JOIN stripes USING (stripe) GROUP BY stripe ORDER BY min(pack)";
        let found = self.catalog.read(|connection| {
            let mut query = connection.prepare_cached(sql)?;
            query.query_map([self.role, stripe_key(stripe), LOOKAHEAD_PACKS], |row| row.get(0).map(StripeId))?.collect()
        });
        found.unwrap_or_default()
    }

    /// Returns the stripes that were stored but never committed. Their loss would have gone unnoticed.
    pub(crate) fn uncommitted(&self) -> BTreeSet<StripeId> {
        self.stripes_in_table("uncommitted")
    }

    fn stripes_in_table(&self, table: &str) -> BTreeSet<StripeId> {
        let sql = format!("SELECT id FROM stripes WHERE stripe IN (SELECT stripe FROM {table} WHERE role = ?)");
        let all = self.catalog.read(|connection| {
            connection.prepare(&sql)?.query_map([self.role], |row| row.get(0).map(StripeId))?.collect()
        });
        all.unwrap_or_default()
    }
}

/// Updates.
impl ChunkIndex {
    /// Indexes chunks that the vault has, and marks the `covered` tree nodes and chunk lists as completely indexed.
    /// Returns whether that succeeded.
    pub(crate) fn add(&self, basis: LivenessBasis, chunks: &mut [(ChunkRef, Pointer)], covered: &[Pointer]) -> bool {
        chunks.sort_unstable_by_key(|(_, location)| (location.stripe, location.offset));
        self.catalog.write_if_space(|connection| self.insert(connection, basis, chunks, covered)).is_some()
    }

    /// Like `write_if_space`, for a stripe that this writer has just stored under the live set number `stored_under`.
    /// The stripe is marked as uncommitted.
    pub(crate) fn add_uncommitted(&self, stored_under: u64, chunks: &[(ChunkRef, Pointer)], covered: &[Pointer]) {
        let stripe = chunks.first().map(|(_, location)| location.stripe);
        let packs = self.catalog.write_if_space(|connection| {
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO uncommitted VALUES (?, ?)")?;
            if let Some(stripe) = &stripe {
                insert.execute([stripe_key(stripe), self.role])?;
            }
            self.insert(connection, LivenessBasis::StoredUnder(stored_under), chunks, covered)
        });
        self.usable_uncommitted.lock().extend(stripe);
        let mut rows: Vec<LookupRow> = Vec::new();
        for (pack_chunks, pack) in chunks.chunks(PACK_SIZE).zip(packs.unwrap_or_default()) {
            rows.extend(pack_chunks.iter().map(|(chunk, _)| (self.chunk_key(&chunk.id), pack)));
        }
        let is_full = {
            let mut recent = self.recent.lock();
            recent.extend(rows);
            recent.len() >= MAX_RECENT_CHUNKS
        };
        if is_full {
            self.flush_lookup_table();
        }
    }

    /// Inserts packs and returns their numbers. Chunks of one stripe must be adjacent.
    fn insert(
        &self,
        connection: &Connection,
        basis: LivenessBasis,
        chunks: &[(ChunkRef, Pointer)],
        covered: &[Pointer],
    ) -> rusqlite::Result<Vec<PackNumber>> {
        // Fails if this index's generation has been replaced.
        self.last_indexed_pack(connection)?;
        let mut insert = connection.prepare_cached("INSERT INTO packs VALUES (NULL, ?, ?, ?)")?;
        let mut packs = Vec::new();
        for same_stripe in chunks.chunk_by(|(_, left), (_, right)| left.stripe == right.stripe) {
            let stripe = same_stripe[0].1.stripe;
            upsert_stripe(connection, &stripe, 0, None)?;
            for batch in same_stripe.chunks(PACK_SIZE) {
                let sealed = self.cipher.seal(b"pack", &Pack::encode(&stripe, basis, batch));
                packs.push(insert.insert(params![self.role, stripe_key(&stripe), sealed])?);
            }
        }
        let mut cover = connection.prepare_cached("INSERT OR IGNORE INTO covered VALUES (?, ?, ?)")?;
        for location in covered {
            cover.execute([self.location_key(location), self.role, stripe_key(&location.stripe)])?;
        }
        Ok(packs)
    }

    /// Brings the lookup table up to date with all packs, including those of a process that was killed.
    pub(crate) fn flush_lookup_table(&self) {
        let newest_recent_pack = self.recent.lock().values().copied().max().unwrap_or(0);
        while self.index_next_batch().is_some() {}
        self.is_table_empty.store(false, Ordering::Relaxed);
        self.recent.lock().retain(|_, pack| *pack > newest_recent_pack);
    }

    /// Adds the next batch of packs to the lookup table. Returns `None` if there are no more, or if the catalog fails.
    fn index_next_batch(&self) -> Option<()> {
        let last_indexed_pack = self.catalog.read(|connection| self.last_indexed_pack(connection))?;
        let (mut rows, last_pack) = self.rows_after(last_indexed_pack)?;
        rows.sort_unstable();
        for batch in rows.chunks(ROWS_PER_TRANSACTION) {
            self.catalog.write_if_space(|connection| {
                let mut insert = connection.prepare_cached("INSERT OR IGNORE INTO chunks VALUES (?, ?)")?;
                batch.iter().try_for_each(|row| insert.execute(*row).map(drop))
            })?;
        }
        let sql = "UPDATE roles SET indexed = max(indexed, ?) WHERE role = ? AND generation = ?";
        self.catalog.write(|connection| connection.execute(sql, [last_pack, self.role, self.generation]).map(drop))
    }

    /// Returns the lookup table's rows for a batch of the packs after `previous_pack`, and the last pack of that batch.
    /// Returns `None` if there are no more packs.
    fn rows_after(&self, previous_pack: PackNumber) -> Option<(Vec<LookupRow>, PackNumber)> {
        let mut rows = Vec::new();
        let mut last_pack = previous_pack;
        while rows.len() < SORT_BATCH {
            // Read in small steps, because lookups wait meanwhile.
            let packs: Vec<(PackNumber, Vec<u8>)> = self.catalog.read(|connection| {
                let sql = "SELECT pack, sealed FROM packs WHERE pack > ? AND role = ? ORDER BY pack LIMIT 256";
                connection.prepare_cached(sql)?.query_map([last_pack, self.role], |row| row.try_into())?.collect()
            })?;
            match packs.last() {
                Some((number, _)) if *number > last_pack => last_pack = *number,
                _ => break,
            }
            for (number, sealed) in &packs {
                let Some(pack) = self.open_pack(sealed) else { continue };
                rows.extend(pack.chunks.iter().map(|chunk| (self.chunk_key(&chunk.id), *number)));
            }
        }
        (last_pack > previous_pack).then_some((rows, last_pack))
    }

    /// Lets this writer use uncommitted stripes that the nodes have proved to hold.
    pub(crate) fn allow_uncommitted(&self, stripes: impl IntoIterator<Item = StripeId>) {
        self.usable_uncommitted.lock().extend(stripes);
    }

    /// Drops the chunks of stripes that the nodes do not have.
    pub(crate) fn remove_stripes(&self, stripes: &[StripeId]) {
        self.execute_for_stripes(
            stripes,
            &["DELETE FROM packs WHERE stripe = ?", "DELETE FROM uncommitted WHERE stripe = ?"],
        );
    }

    /// Records that this writer's stripes have been committed.
    pub(crate) fn set_committed(&self) {
        let committed = Vec::from_iter(self.usable_uncommitted.lock().iter().copied());
        if self.execute_for_stripes(&committed, &["DELETE FROM uncommitted WHERE stripe = ?"]).is_some() {
            let mut usable = self.usable_uncommitted.lock();
            for stripe in &committed {
                usable.remove(stripe);
            }
        }
        self.flush_lookup_table();
    }

    /// Runs each statement for each stripe. Returns `None` if that fails or there are no stripes.
    fn execute_for_stripes(&self, stripes: &[StripeId], statements: &[&str]) -> Option<()> {
        if stripes.is_empty() {
            return None;
        }
        self.catalog.write(|connection| {
            let mut all = statements.iter().flat_map(|sql| stripes.iter().map(move |stripe| (sql, stripe)));
            all.try_for_each(|(sql, stripe)| connection.prepare_cached(sql)?.execute([stripe_key(stripe)]).map(drop))
        })
    }
}

impl Catalog {
    /// Removes the lookup table's rows whose packs are gone. It takes sixteen transactions, so that other processes can
    /// write in between.
    pub(crate) fn remove_orphaned_chunks(&self) {
        let existing_packs: Option<Vec<i64>> = self.read(|connection| {
            connection
                .prepare("SELECT pack FROM packs INDEXED BY packs_by_stripe")?
                .query_map([], |row| row.get(0))?
                .collect()
        });
        let Some(mut existing_packs) = existing_packs else { return };
        existing_packs.sort_unstable();
        // Divide the range of `i64` lookup keys into sixteen equal parts.
        for first_key in (-8..8).map(|part: i64| part << 60) {
            self.write(|connection| {
                let mut query =
                    connection.prepare_cached("SELECT name, pack FROM chunks WHERE name BETWEEN ? AND ?")?;
                let rows =
                    query.query_map([first_key, first_key + ((1 << 60) - 1)], |row| <(i64, i64)>::try_from(row))?;
                let orphans: Vec<_> = rows
                    .filter(|row| !matches!(row, Ok((_, pack)) if existing_packs.binary_search(pack).is_ok()))
                    .collect();
                let sql = "DELETE FROM chunks WHERE name = ?1 AND pack = ?2 AND ?2 NOT IN (SELECT pack FROM packs)";
                orphans.into_iter().try_for_each(|row| connection.prepare_cached(sql)?.execute(row?).map(drop))
            });
        }
    }
}
