//! The chunk index, which writers use for deduplication. It maps chunk ids to their locations in the vault, so that
//! data which was renamed, copied or sent before a crash is not uploaded again.
//!
//! A *pack* is an encrypted record of some chunks of one stripe. The *lookup table* (`chunks`) maps each chunk's
//! *name*, a keyed hash of its id, to its packs. Each pack records under which live set its stripe was alive, and every
//! lookup checks that against the newest live set that the writer knows (that it *follows*). So a record that should
//! have been deleted is never used.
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

/// Why a stripe was known to be alive when its chunks were indexed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LivenessBasis {
    /// This device stored the stripe while the live set with this number was the newest.
    Born(u64),
    /// The stripe is needed by a state that follows the live set with this hash.
    Needed(Digest),
    /// The stripe is needed by a merged state whose parts follow different live sets.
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
        let Self((number, list), live_set) = self;
        let is_younger = matches!(basis, LivenessBasis::Born(born) if born >= *number);
        // Number 0 means that the vault has never been pruned.
        *number == 0
            || is_younger
            || basis == LivenessBasis::Needed(*list)
            || live_set.as_ref().is_some_and(|live_set| live_set.contains(stripe))
    }
}

/// One writer's view of its device's index.
pub(crate) struct ChunkIndex {
    catalog: Arc<Catalog>,
    sealing: RecordCipher,
    /// Selects this device's rows: 1 for the device that runs scheduled backups, and otherwise 0.
    role: i64,
    generation: i64,
    followed: FollowedLiveSet,
    /// Maps the names of chunks that may not be in the lookup table yet to their packs.
    recent: Mutex<HashMap<i64, i64>>,
    is_table_empty: AtomicBool,
    /// The uncommitted stripes that this writer may use: it has stored them, or the nodes have proved that they hold
    /// them.
    own: Mutex<HashSet<StripeId>>,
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
            LivenessBasis::Born(live_set) => encoder.u8(1).varint(live_set),
            LivenessBasis::Needed(list) => encoder.u8(2).raw(list.as_bytes()),
        };
        encoder.raw(stripe.as_bytes());
        for (chunk, at) in chunks {
            encoder.raw(chunk.id.as_bytes()).varint(chunk.size).u32(at.offset).u32(at.len).raw(at.hash.as_bytes());
        }
        encoder.into_bytes()
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let basis = match decoder.u8("basis")? {
            1 => LivenessBasis::Born(decoder.varint("sweep")?),
            2 => LivenessBasis::Needed(decoder.id("list")?),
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
        let sealing = catalog.sealing.within(&[b"chunks", owner.device.as_bytes(), &owner.generation]);
        let role = i64::from(owner.is_nightly);
        let generation = sealing.name(&[]);
        let index = Self {
            catalog,
            sealing,
            role,
            generation,
            followed,
            recent: Mutex::default(),
            is_table_empty: AtomicBool::default(),
            own: Mutex::default(),
        };
        if index.catalog.read(|connection| index.last_indexed_pack(connection)).is_none() {
            index.start_generation()?;
        }
        index.flush_lookup_table();
        index
            .is_table_empty
            .store(index.catalog.read(|connection| index.last_indexed_pack(connection))? == 0, Ordering::Relaxed);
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
    fn last_indexed_pack(&self, connection: &Connection) -> rusqlite::Result<i64> {
        let mut query = connection.prepare_cached("SELECT indexed FROM roles WHERE role = ? AND generation = ?")?;
        query.query_row([self.role, self.generation], |row| row.get(0))
    }

    fn name(&self, id: &ChunkId) -> i64 {
        self.sealing.name(&[id.as_bytes()])
    }

    fn name_of_location(&self, at: &Pointer) -> i64 {
        self.sealing.name(&[at.stripe.as_bytes(), &at.offset.to_le_bytes(), at.hash.as_bytes()])
    }

    fn open_pack(&self, sealed: &[u8]) -> Option<Pack> {
        Pack::decode(&self.sealing.open(b"pack", sealed)?).ok()
    }

    /// Returns the newest usable location of a chunk, in a stripe that is `wanted`.
    pub(crate) fn find(&self, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        if let Some(chunk) = self.find_recent(id, wanted) {
            return Some(chunk);
        }
        if self.is_table_empty.load(Ordering::Relaxed) {
            return None;
        }

        let packs: Vec<i64> = self.catalog.read(|connection| {
            let mut query = connection.prepare_cached("SELECT pack FROM chunks WHERE name = ? ORDER BY pack DESC")?;
            query.query_map([self.name(id)], |row| row.get(0))?.collect()
        })?;
        packs.into_iter().find_map(|pack| self.find_in(pack, id, wanted))
    }

    /// Like `find`, but only among the chunks that this writer has stored recently. A miss costs no query.
    pub(crate) fn find_recent(&self, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let name = self.name(id);
        let pack = *self.recent.lock().get(&name)?;
        self.find_in(pack, id, wanted)
    }

    /// Looks for a chunk in one pack, and returns it if its stripe is usable and `wanted`.
    fn find_in(&self, pack: i64, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let (sealed, is_uncommitted): (Vec<u8>, bool) = self.catalog.read(|connection| {
            let sql = "SELECT sealed, stripe IN (SELECT stripe FROM uncommitted) FROM packs WHERE pack = ?";
            connection.prepare_cached(sql)?.query_row([pack], |row| row.try_into())
        })?;
        let Pack { stripe, basis, chunks } = self.open_pack(&sealed)?;
        let is_usable = self.followed.keeps(&stripe, basis) && (!is_uncommitted || self.own.lock().contains(&stripe));
        let chunk = chunks.into_iter().find(|chunk| chunk.id == *id)?;
        (is_usable && wanted(&stripe)).then_some(chunk)
    }

    /// Returns whether all chunks below the tree node or chunk list at this location have been indexed.
    pub(crate) fn covers(&self, object: &PendingPointer) -> bool {
        let found = object.sealed().ok().and_then(|at| {
            let name = self.name_of_location(&at);
            self.catalog
                .read(|connection| connection.prepare_cached("SELECT 1 FROM covered WHERE name = ?")?.exists([name]))
        });
        found == Some(true)
    }

    /// Returns the stripes that hold the indexed chunks.
    pub(crate) fn stripes(&self) -> BTreeSet<StripeId> {
        self.stripes_of("packs")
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
        self.stripes_of("uncommitted")
    }

    fn stripes_of(&self, table: &str) -> BTreeSet<StripeId> {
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
        chunks.sort_unstable_by_key(|(_, at)| (at.stripe, at.offset));
        self.catalog.add(|connection| self.insert(connection, basis, chunks, covered)).is_some()
    }

    /// Like `add`, for a stripe that this writer has just stored under the live set number `born`. The stripe is marked
    /// as uncommitted.
    pub(crate) fn add_own(&self, born: u64, chunks: &[(ChunkRef, Pointer)], covered: &[Pointer]) {
        let stripe = chunks.first().map(|(_, at)| at.stripe);
        let packs = self.catalog.add(|connection| {
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO uncommitted VALUES (?, ?)")?;
            if let Some(stripe) = &stripe {
                insert.execute([stripe_key(stripe), self.role])?;
            }
            self.insert(connection, LivenessBasis::Born(born), chunks, covered)
        });
        self.own.lock().extend(stripe);
        let names = chunks
            .chunks(PACK_SIZE)
            .zip(packs.unwrap_or_default())
            .flat_map(|(chunks, pack)| chunks.iter().map(move |(chunk, _)| (self.name(&chunk.id), pack)));
        let names = Vec::from_iter(names);
        let is_full = {
            let mut recent = self.recent.lock();
            recent.extend(names);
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
    ) -> rusqlite::Result<Vec<i64>> {
        // Fails if this index's generation has been replaced.
        self.last_indexed_pack(connection)?;
        let mut insert = connection.prepare_cached("INSERT INTO packs VALUES (NULL, ?, ?, ?)")?;
        let mut packs = Vec::new();
        for same_stripe in chunks.chunk_by(|(_, left), (_, right)| left.stripe == right.stripe) {
            let stripe = same_stripe[0].1.stripe;
            upsert_stripe(connection, &stripe, 0, None)?;
            for batch in same_stripe.chunks(PACK_SIZE) {
                let sealed = self.sealing.seal(b"pack", &Pack::encode(&stripe, basis, batch));
                packs.push(insert.insert(params![self.role, stripe_key(&stripe), sealed])?);
            }
        }
        let mut cover = connection.prepare_cached("INSERT OR IGNORE INTO covered VALUES (?, ?, ?)")?;
        for at in covered {
            cover.execute([self.name_of_location(at), self.role, stripe_key(&at.stripe)])?;
        }
        Ok(packs)
    }

    /// Brings the lookup table up to date with all packs, including those of a process that was killed.
    pub(crate) fn flush_lookup_table(&self) {
        let last = self.recent.lock().values().copied().max().unwrap_or(0);
        while let Some((mut rows, through)) = self
            .catalog
            .read(|connection| self.last_indexed_pack(connection))
            .and_then(|last_pack| self.rows_after(last_pack))
        {
            rows.sort_unstable();
            let insert = |connection: &Connection, batch: &[(i64, i64)]| {
                let mut insert = connection.prepare_cached("INSERT OR IGNORE INTO chunks VALUES (?, ?)")?;
                batch.iter().try_for_each(|row| insert.execute(*row).map(drop))
            };
            let advance = "UPDATE roles SET indexed = max(indexed, ?) WHERE role = ? AND generation = ?";
            let inserted = rows
                .chunks(ROWS_PER_TRANSACTION)
                .try_for_each(|batch| self.catalog.add(|connection| insert(connection, batch)));
            if inserted.is_none() {
                break;
            }
            if self
                .catalog
                .write(|connection| connection.execute(advance, [through, self.role, self.generation]))
                .is_none()
            {
                break;
            }
        }
        self.is_table_empty.store(false, Ordering::Relaxed);
        self.recent.lock().retain(|_, pack| *pack > last);
    }

    /// Returns the lookup table's rows for a batch of the packs after `after`, and the last pack of that batch. Returns
    /// `None` if there are no more packs.
    fn rows_after(&self, after: i64) -> Option<(Vec<(i64, i64)>, i64)> {
        let mut rows = Vec::new();
        let mut through = after;
        while rows.len() < SORT_BATCH {
            // Read in small steps, because lookups wait meanwhile.
            let packs: Vec<(i64, Vec<u8>)> = self.catalog.read(|connection| {
                let sql = "SELECT pack, sealed FROM packs WHERE pack > ? AND role = ? ORDER BY pack LIMIT 256";
                connection.prepare_cached(sql)?.query_map([through, self.role], |row| row.try_into())?.collect()
            })?;
            let Some((last, _)) = packs.last().filter(|(last, _)| *last > through) else { break };
            through = *last;
            for (number, pack) in packs.iter().filter_map(|(number, sealed)| Some((*number, self.open_pack(sealed)?))) {
                rows.extend(pack.chunks.iter().map(|chunk| (self.name(&chunk.id), number)));
            }
        }
        (through > after).then_some((rows, through))
    }

    /// Lets this writer use uncommitted stripes that the nodes have proved.
    pub(crate) fn adopt(&self, stripes: impl IntoIterator<Item = StripeId>) {
        self.own.lock().extend(stripes);
    }

    /// Drops the chunks of stripes that the nodes do not have.
    pub(crate) fn erase(&self, stripes: &[StripeId]) {
        self.delete(stripes, &["DELETE FROM packs WHERE stripe = ?", "DELETE FROM uncommitted WHERE stripe = ?"]);
    }

    /// Records that this writer's stripes have been committed.
    pub(crate) fn set_committed(&self) {
        let own = Vec::from_iter(self.own.lock().iter().copied());
        if self.delete(&own, &["DELETE FROM uncommitted WHERE stripe = ?"]).is_some() {
            let mut all = self.own.lock();
            for stripe in &own {
                all.remove(stripe);
            }
        }
        self.flush_lookup_table();
    }

    /// Runs each statement for each stripe. Returns `None` if that fails or there are no stripes.
    fn delete(&self, stripes: &[StripeId], statements: &[&str]) -> Option<()> {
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
        let live: Option<Vec<i64>> = self.read(|connection| {
            connection
                .prepare("SELECT pack FROM packs INDEXED BY packs_by_stripe")?
                .query_map([], |row| row.get(0))?
                .collect()
        });
        let Some(mut live) = live else { return };
        live.sort_unstable();
        // Divide the range of `i64` names into sixteen equal parts.
        for from in (-8..8).map(|part: i64| part << 60) {
            self.write(|connection| {
                let mut query =
                    connection.prepare_cached("SELECT name, pack FROM chunks WHERE name BETWEEN ? AND ?")?;
                let rows = query.query_map([from, from + ((1 << 60) - 1)], |row| <(i64, i64)>::try_from(row))?;
                let dead: Vec<_> =
                    rows.filter(|row| !matches!(row, Ok((_, pack)) if live.binary_search(pack).is_ok())).collect();
                let sql = "DELETE FROM chunks WHERE name = ?1 AND pack = ?2 AND ?2 NOT IN (SELECT pack FROM packs)";
                dead.into_iter().try_for_each(|row| connection.prepare_cached(sql)?.execute(row?).map(drop))
            });
        }
    }
}
