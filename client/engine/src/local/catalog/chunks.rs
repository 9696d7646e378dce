//! The chunk index, which writers use for deduplication. It maps chunk ids to their locations in the vault, so that
//! data which was renamed, copied or sent before a crash is not uploaded again.
//!
//! The locations are stored in *packs*: numbered, encrypted records of up to 32 chunks of one stripe (table `packs`).
//! To find a chunk, the *lookup table* (`chunks`) maps a keyed hash of its id (column `name`) to the packs that have
//! it. Filling the lookup table is slow, so new packs are first found through a map in memory, and flushed to the table
//! in batches.
//!
//! A prune may delete a stripe that is in the index. Each prune publishes a numbered *live set*, the list of stripes
//! that are still needed. So each pack records under which live set its stripe was alive, and every lookup checks that
//! against the newest live set that the writer knows.
//!
//! Two more tables belong to the index. `covered` lists the subtrees whose chunks are all indexed, so that they need
//! not be walked again. `uncommitted` lists the stripes that were uploaded, but that no commit references yet.
//!
//! Each device has its own index, which the column `role` selects. An index is reset by starting a new *generation*: a
//! random value from which its encryption keys are derived.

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
pub(crate) struct ChunkIndexIdentity {
    pub(crate) device: DeviceId,
    /// Whether this is the device that runs the computer's scheduled backups.
    pub(crate) is_nightly: bool,
    /// Changing this makes all earlier records unreadable.
    pub(crate) generation: [u8; 32],
}

/// The newest live set that a writer knows.
pub(crate) struct NewestLiveSet {
    /// It is 0 until the first prune.
    pub(crate) number: u64,
    pub(crate) hash: Digest,
    /// `None` if the set cannot be read.
    pub(crate) contents: Option<LiveSet>,
}

impl NewestLiveSet {
    /// Returns whether a stripe that was indexed on this basis is still alive under the live set.
    fn keeps(&self, stripe: &StripeId, basis: LivenessBasis) -> bool {
        let was_never_pruned = self.number == 0;
        // A live set does not list the stripes that were stored after it was published, and does not delete them.
        let is_stored_after_prune =
            matches!(basis, LivenessBasis::StoredUnder(stored_under) if stored_under >= self.number);
        // A commit that names this live set references only stripes that are alive under it.
        let is_referenced_after_prune = basis == LivenessBasis::ReferencedUnder(self.hash);
        was_never_pruned
            || is_stored_after_prune
            || is_referenced_after_prune
            || self.contents.as_ref().is_some_and(|live_set| live_set.contains(stripe))
    }
}

/// One writer's view of its device's index.
pub(crate) struct ChunkIndex {
    catalog: Arc<Catalog>,
    cipher: RecordCipher,
    /// The column `role` of this device's rows: 1 for the device that runs scheduled backups, and otherwise 0.
    device_slot: i64,
    /// A hash of the index's encryption keys, which shows whether the rows belong to this generation.
    generation_tag: i64,
    newest_live_set: NewestLiveSet,
    /// The packs of the chunks that may not be in the lookup table yet.
    unflushed_chunks: Mutex<HashMap<LookupKey, PackNumber>>,
    is_lookup_table_empty: AtomicBool,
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
        // The strings only name the fields in error messages.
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
    pub(crate) fn open(
        catalog: Arc<Catalog>,
        owner: &ChunkIndexIdentity,
        newest_live_set: NewestLiveSet,
    ) -> Option<Self> {
        // Derive keys that belong to this device and generation alone. The keyed hash of an empty input identifies
        // those keys without revealing them.
        let cipher = catalog.cipher.for_family(&[b"chunks", owner.device.as_bytes(), &owner.generation]);
        let generation_tag = cipher.database_key(&[]);
        let index = Self {
            catalog,
            cipher,
            device_slot: i64::from(owner.is_nightly),
            generation_tag,
            newest_live_set,
            unflushed_chunks: Mutex::default(),
            is_lookup_table_empty: AtomicBool::default(),
            usable_uncommitted: Mutex::default(),
        };
        let has_generation = index.catalog.read(|connection| index.last_flushed_pack(connection)).is_some();
        if !has_generation && !index.start_generation() {
            return None;
        }
        index.flush_lookup_table();
        let last_pack = index.catalog.read(|connection| index.last_flushed_pack(connection))?;
        index.is_lookup_table_empty.store(last_pack == 0, Ordering::Relaxed);
        Some(index)
    }

    /// Starts a new generation, and drops the records of the earlier one. Returns whether that succeeded.
    fn start_generation(&self) -> bool {
        let deleted_pack_count = self.catalog.write(|connection| {
            let sql = "INSERT OR REPLACE INTO roles (role, generation, indexed) VALUES (?, ?, 0)";
            connection.execute(sql, [self.device_slot, self.generation_tag])?;
            connection.execute("DELETE FROM covered WHERE role = ?", [self.device_slot])?;
            connection.execute("DELETE FROM uncommitted WHERE role = ?", [self.device_slot])?;
            connection.execute("DELETE FROM packs WHERE role = ?", [self.device_slot])
        });
        if deleted_pack_count.is_some_and(|count| count > 0) {
            self.catalog.remove_orphaned_chunks();
        }
        deleted_pack_count.is_some()
    }

    /// Returns the last pack whose chunks are in the lookup table, which is the column `indexed`. Fails once another
    /// writer has started a new generation.
    fn last_flushed_pack(&self, connection: &Connection) -> rusqlite::Result<PackNumber> {
        let mut query = connection.prepare_cached("SELECT indexed FROM roles WHERE role = ? AND generation = ?")?;
        query.query_row([self.device_slot, self.generation_tag], |row| row.get(0))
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

    fn decrypt_pack(&self, sealed: &[u8]) -> Option<Pack> {
        Pack::decode(&self.cipher.open(b"pack", sealed)?).ok()
    }

    /// Returns the newest usable location of a chunk, in a stripe that `is_wanted`.
    pub(crate) fn find(&self, id: &ChunkId, is_wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        if let Some(chunk) = self.find_recent(id, is_wanted) {
            return Some(chunk);
        }
        if self.is_lookup_table_empty.load(Ordering::Relaxed) {
            return None;
        }

        let packs: Vec<PackNumber> = self.catalog.read(|connection| {
            let mut query = connection.prepare_cached("SELECT pack FROM chunks WHERE name = ? ORDER BY pack DESC")?;
            query.query_map([self.chunk_key(id)], |row| row.get(0))?.collect()
        })?;
        packs.into_iter().find_map(|pack| self.find_in(pack, id, is_wanted))
    }

    /// Like `find`, but only among the `unflushed_chunks`, which this writer has stored recently. A miss costs no
    /// query.
    pub(crate) fn find_recent(&self, id: &ChunkId, is_wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let key = self.chunk_key(id);
        let pack = *self.unflushed_chunks.lock().get(&key)?;
        self.find_in(pack, id, is_wanted)
    }

    /// Looks for a chunk in one pack, and returns it if its stripe is usable and `is_wanted`.
    fn find_in(&self, pack: PackNumber, id: &ChunkId, is_wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let (sealed, is_uncommitted): (Vec<u8>, bool) = self.catalog.read(|connection| {
            let sql = "SELECT sealed, stripe IN (SELECT stripe FROM uncommitted) FROM packs WHERE pack = ?";
            connection.prepare_cached(sql)?.query_row([pack], |row| row.try_into())
        })?;
        let Pack { stripe, basis, chunks } = self.decrypt_pack(&sealed)?;
        let is_usable = self.newest_live_set.keeps(&stripe, basis)
            && (!is_uncommitted || self.usable_uncommitted.lock().contains(&stripe));
        let chunk = chunks.into_iter().find(|chunk| chunk.id == *id)?;
        (is_usable && is_wanted(&stripe)).then_some(chunk)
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
            query
                .query_map([self.device_slot, stripe_key(stripe), LOOKAHEAD_PACKS], |row| row.get(0).map(StripeId))?
                .collect()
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
            connection.prepare(&sql)?.query_map([self.device_slot], |row| row.get(0).map(StripeId))?.collect()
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

    /// Like `add`, for a stripe that this writer has just stored under the live set number `stored_under`. The stripe
    /// is marked as uncommitted: no commit references it yet.
    pub(crate) fn add_uncommitted(&self, stored_under: u64, chunks: &[(ChunkRef, Pointer)], covered: &[Pointer]) {
        let stripe = chunks.first().map(|(_, location)| location.stripe);
        let packs = self.catalog.write_if_space(|connection| {
            let mut insert =
                connection.prepare_cached("INSERT OR REPLACE INTO uncommitted (stripe, role) VALUES (?, ?)")?;
            if let Some(stripe) = &stripe {
                insert.execute([stripe_key(stripe), self.device_slot])?;
            }
            self.insert(connection, LivenessBasis::StoredUnder(stored_under), chunks, covered)
        });
        self.usable_uncommitted.lock().extend(stripe);

        // Make the chunks findable in memory until the next flush of the lookup table.
        let mut rows: Vec<LookupRow> = Vec::new();
        for (pack_chunks, pack) in chunks.chunks(PACK_SIZE).zip(packs.unwrap_or_default()) {
            rows.extend(pack_chunks.iter().map(|(chunk, _)| (self.chunk_key(&chunk.id), pack)));
        }
        let is_full = {
            let mut unflushed_chunks = self.unflushed_chunks.lock();
            unflushed_chunks.extend(rows);
            unflushed_chunks.len() >= MAX_RECENT_CHUNKS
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
        self.last_flushed_pack(connection)?;
        let mut insert =
            connection.prepare_cached("INSERT INTO packs (pack, role, stripe, sealed) VALUES (NULL, ?, ?, ?)")?;
        let mut packs = Vec::new();
        for same_stripe in chunks.chunk_by(|(_, left), (_, right)| left.stripe == right.stripe) {
            let (_, first_location) = &same_stripe[0];
            let stripe = first_location.stripe;
            // A pack is deleted with its stripe's row in `stripes`, so that row must exist. Nothing else is known of
            // the stripe.
            let oldest_live_set_number = 0;
            upsert_stripe(connection, &stripe, oldest_live_set_number, None)?;
            for batch in same_stripe.chunks(PACK_SIZE) {
                let sealed = self.cipher.seal(b"pack", &Pack::encode(&stripe, basis, batch));
                packs.push(insert.insert(params![self.device_slot, stripe_key(&stripe), sealed])?);
            }
        }
        let mut insert_covered =
            connection.prepare_cached("INSERT OR IGNORE INTO covered (name, role, stripe) VALUES (?, ?, ?)")?;
        for location in covered {
            insert_covered.execute([self.location_key(location), self.device_slot, stripe_key(&location.stripe)])?;
        }
        Ok(packs)
    }

    /// Brings the lookup table up to date with all packs, including those of a process that was killed.
    pub(crate) fn flush_lookup_table(&self) {
        // Other threads may add packs during the flush. Those get higher numbers, and must stay in `unflushed_chunks`.
        let newest_pack_to_flush = self.unflushed_chunks.lock().values().copied().max().unwrap_or(0);
        while self.flush_next_batch() {}
        self.is_lookup_table_empty.store(false, Ordering::Relaxed);
        self.unflushed_chunks.lock().retain(|_, pack| *pack > newest_pack_to_flush);
    }

    /// Adds the next batch of packs to the lookup table. Returns false if there are no more, or if the catalog fails.
    fn flush_next_batch(&self) -> bool {
        let Some(flushed_pack) = self.catalog.read(|connection| self.last_flushed_pack(connection)) else {
            return false;
        };
        let Some((mut rows, last_pack)) = self.rows_after(flushed_pack) else { return false };
        // Inserting in the order of the keys needs the fewest page writes.
        rows.sort_unstable();
        for batch in rows.chunks(ROWS_PER_TRANSACTION) {
            let inserted = self.catalog.write_if_space(|connection| {
                let mut insert =
                    connection.prepare_cached("INSERT OR IGNORE INTO chunks (name, pack) VALUES (?, ?)")?;
                batch.iter().try_for_each(|row| insert.execute(*row).map(drop))
            });
            if inserted.is_none() {
                return false;
            }
        }
        let sql = "UPDATE roles SET indexed = max(indexed, ?) WHERE role = ? AND generation = ?";
        self.catalog
            .write(|connection| connection.execute(sql, [last_pack, self.device_slot, self.generation_tag]))
            .is_some()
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
                connection
                    .prepare_cached(sql)?
                    .query_map([last_pack, self.device_slot], |row| row.try_into())?
                    .collect()
            })?;
            match packs.last() {
                Some((number, _)) if *number > last_pack => last_pack = *number,
                _ => break,
            }
            for (number, sealed) in &packs {
                let Some(pack) = self.decrypt_pack(sealed) else { continue };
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
        if self.execute_for_stripes(&committed, &["DELETE FROM uncommitted WHERE stripe = ?"]) {
            let mut usable = self.usable_uncommitted.lock();
            for stripe in &committed {
                usable.remove(stripe);
            }
        }
        self.flush_lookup_table();
    }

    /// Runs each statement for each stripe. Returns false if that fails or there are no stripes.
    fn execute_for_stripes(&self, stripes: &[StripeId], statements: &[&str]) -> bool {
        if stripes.is_empty() {
            return false;
        }
        let written = self.catalog.write(|connection| {
            for sql in statements {
                for stripe in stripes {
                    connection.prepare_cached(sql)?.execute([stripe_key(stripe)])?;
                }
            }
            Ok(())
        });
        written.is_some()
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
            let last_key = first_key + ((1 << 60) - 1);
            self.write(|connection| remove_orphans_in_range(connection, first_key, last_key, &existing_packs));
        }
    }
}

/// Deletes the lookup table's rows in a range of keys whose packs are not among the sorted `existing_packs`.
fn remove_orphans_in_range(
    connection: &Connection,
    first_key: LookupKey,
    last_key: LookupKey,
    existing_packs: &[PackNumber],
) -> rusqlite::Result<()> {
    let mut query = connection.prepare_cached("SELECT name, pack FROM chunks WHERE name BETWEEN ? AND ?")?;
    let mut orphans = Vec::new();
    for row in query.query_map([first_key, last_key], |row| LookupRow::try_from(row))? {
        let (key, pack) = row?;
        if existing_packs.binary_search(&pack).is_err() {
            orphans.push((key, pack));
        }
    }
    // Check `packs` again, because another process may have added a pack meanwhile.
    let sql = "DELETE FROM chunks WHERE name = ?1 AND pack = ?2 AND ?2 NOT IN (SELECT pack FROM packs)";
    for orphan in orphans {
        connection.prepare_cached(sql)?.execute(orphan)?;
    }
    Ok(())
}
