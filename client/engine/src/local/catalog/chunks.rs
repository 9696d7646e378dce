//! The chunk index: where the vault has a chunk, so that data which was renamed, copied or sent before a crash is not
//! uploaded again.
//!
//! A *pack* is a sealed record with some chunks of one stripe. A small table leads from a chunk's id to its packs.
//! Each pack says under which live set its stripe was alive, and every look-up checks that against the writer's live
//! set. So a record that should have gone is never used.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{ChunkId, DeviceId, Digest, StripeId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::sync::Mutex;
use rusqlite::{Connection, params};

use super::Catalog;
use super::sealing::Sealing;
use super::stripes::{enter, short};
use crate::vault::entry::ChunkRef;
use crate::vault::pointer::{PendingPointer, Pointer};

/// Most chunks in a pack. A hit opens a whole one.
const PACK: usize = 32;

/// New chunks are found through memory until there are so many, as each row in the table costs a page's write.
const RECENT: usize = 200_000;

/// Chunks that are sorted together before they enter the table, and rows in one transaction.
const SORTED: usize = 1 << 20;
const ROWS: usize = 50_000;

/// Most packs that [`Index::stripes_after`] looks at, which keeps it to about a millisecond.
const LOOKAHEAD_PACKS: i64 = 2048;

/// Why a stripe was alive when its chunks were entered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Basis {
    /// This device stored it, and knew of the live set with this number.
    Born(u64),
    /// A state that follows the live set with this list needs it.
    Needed(Digest),
    /// A state needs it whose parts follow different live sets.
    Unknown,
}

/// Whose index it is. Devices of one machine trust different snapshots, so each has its own.
pub(crate) struct Owner {
    pub(crate) device: DeviceId,
    pub(crate) is_nightly: bool,
    /// A new one makes all earlier records unreadable.
    pub(crate) generation: [u8; 32],
}

/// The live set that a writer follows: its number, its list's stripe, and the list if that can be read.
pub(crate) struct Followed(pub(crate) (u64, Digest), pub(crate) Option<LiveSet>);

impl Followed {
    fn keeps(&self, stripe: &StripeId, basis: Basis) -> bool {
        let Self((number, list), live_set) = self;
        let is_younger = matches!(basis, Basis::Born(born) if born >= *number);
        *number == 0
            || is_younger
            || basis == Basis::Needed(*list)
            || live_set.as_ref().is_some_and(|it| it.lists(stripe))
    }
}

/// One writer's view of its device's index.
pub(crate) struct Index {
    catalog: Arc<Catalog>,
    sealing: Sealing,
    role: i64,
    generation: i64,
    followed: Followed,
    /// The packs of the chunks that may not be in the table yet.
    recent: Mutex<HashMap<i64, i64>>,
    is_table_empty: AtomicBool,
    /// The stripes that no commit has followed, and that this writer has stored or had proved.
    own: Mutex<HashSet<StripeId>>,
}

struct Pack {
    stripe: StripeId,
    basis: Basis,
    chunks: Vec<ChunkRef>,
}

impl Pack {
    fn encode(stripe: &StripeId, basis: Basis, chunks: &[(ChunkRef, Pointer)]) -> Vec<u8> {
        let mut encoder = Encoder::new();
        match basis {
            Basis::Unknown => encoder.u8(0),
            Basis::Born(live_set) => encoder.u8(1).varint(live_set),
            Basis::Needed(list) => encoder.u8(2).raw(list.as_bytes()),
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
            1 => Basis::Born(decoder.varint("sweep")?),
            2 => Basis::Needed(decoder.id("list")?),
            _ => Basis::Unknown,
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

/// Looking up.
impl Index {
    /// `None` if the catalog cannot be written.
    pub(crate) fn open(catalog: Arc<Catalog>, owner: &Owner, followed: Followed) -> Option<Self> {
        let sealing = catalog.sealing.within(&[b"chunks", owner.device.as_bytes(), &owner.generation]);
        let role = i64::from(owner.is_nightly);
        let generation = sealing.name(&[]);
        let (recent, is_table_empty, own) = Default::default();
        let index = Self { catalog, sealing, role, generation, followed, recent, is_table_empty, own };
        if index.catalog.read(|connection| index.indexed(connection)).is_none() {
            index.begin()?;
        }
        index.settle();
        index.is_table_empty.store(index.catalog.read(|it| index.indexed(it))? == 0, Ordering::Relaxed);
        Some(index)
    }

    /// Drops the records of an earlier generation.
    fn begin(&self) -> Option<()> {
        let had_packs = self.catalog.write(|connection| {
            connection.execute("INSERT OR REPLACE INTO roles VALUES (?, ?, 0)", [self.role, self.generation])?;
            connection.execute("DELETE FROM covered WHERE role = ?", [self.role])?;
            connection.execute("DELETE FROM uncommitted WHERE role = ?", [self.role])?;
            connection.execute("DELETE FROM packs WHERE role = ?", [self.role])
        })?;
        if had_packs > 0 {
            self.catalog.tidy_chunks();
        }
        Some(())
    }

    /// The last pack whose chunks are in the table. It fails once another writer has begun a new generation.
    fn indexed(&self, connection: &Connection) -> rusqlite::Result<i64> {
        let mut query = connection.prepare_cached("SELECT indexed FROM roles WHERE role = ? AND generation = ?")?;
        query.query_row([self.role, self.generation], |row| row.get(0))
    }

    fn name(&self, id: &ChunkId) -> i64 {
        self.sealing.name(&[id.as_bytes()])
    }

    fn name_of_place(&self, at: &Pointer) -> i64 {
        self.sealing.name(&[at.stripe.as_bytes(), &at.offset.to_le_bytes(), at.hash.as_bytes()])
    }

    fn open_pack(&self, sealed: &[u8]) -> Option<Pack> {
        Pack::decode(&self.sealing.open(b"pack", sealed)?).ok()
    }

    /// The newest copy of a chunk that a commit may refer to, in a stripe that is `wanted`.
    pub(crate) fn find(&self, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        self.find_recent(id, wanted).or_else(|| {
            let packs: Vec<i64> = match self.is_table_empty.load(Ordering::Relaxed) {
                true => Vec::new(),
                false => self.catalog.read(|connection| {
                    let mut query =
                        connection.prepare_cached("SELECT pack FROM chunks WHERE name = ? ORDER BY pack DESC")?;
                    query.query_map([self.name(id)], |row| row.get(0))?.collect()
                })?,
            };
            packs.into_iter().find_map(|pack| self.find_in(pack, id, wanted))
        })
    }

    /// The same among the chunks that this writer has stored a moment ago. A miss costs no query.
    pub(crate) fn find_recent(&self, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let name = self.name(id);
        let pack = *self.recent.lock().get(&name)?;
        self.find_in(pack, id, wanted)
    }

    fn find_in(&self, pack: i64, id: &ChunkId, wanted: &dyn Fn(&StripeId) -> bool) -> Option<ChunkRef> {
        let (sealed, is_uncommitted): (Vec<u8>, bool) = self.catalog.read(|connection| {
            let sql = "SELECT sealed, stripe IN (SELECT stripe FROM uncommitted) FROM packs WHERE pack = ?";
            connection.prepare_cached(sql)?.query_row([pack], |row| row.try_into())
        })?;
        let Pack { stripe, basis, chunks } = self.open_pack(&sealed)?;
        let is_usable = self.followed.keeps(&stripe, basis) && (!is_uncommitted || self.own.lock().contains(&stripe));
        chunks.into_iter().find(|chunk| chunk.id == *id).filter(|_| is_usable && wanted(&stripe))
    }

    /// Whether all chunks below the tree node or chunk list at this place have been entered.
    pub(crate) fn covers(&self, object: &PendingPointer) -> bool {
        let found = object.sealed().ok().and_then(|at| {
            let name = self.name_of_place(&at);
            self.catalog.read(|it| it.prepare_cached("SELECT 1 FROM covered WHERE name = ?")?.exists([name]))
        });
        found == Some(true)
    }

    /// The stripes that hold its chunks.
    pub(crate) fn stripes(&self) -> BTreeSet<StripeId> {
        self.stripes_of("packs")
    }

    /// Some of the stripes that were entered after this one, in that order. Data that is stored a second time tends to
    /// come in the same order.
    pub(crate) fn stripes_after(&self, stripe: &StripeId) -> Vec<StripeId> {
        let sql = "SELECT id FROM (
                SELECT pack, stripe FROM packs
                WHERE role = ?1 AND pack > (SELECT min(pack) FROM packs WHERE stripe = ?2 AND role = ?1)
                ORDER BY pack LIMIT ?3
            ) JOIN stripes USING (stripe) GROUP BY stripe ORDER BY min(pack)";
        let found = self.catalog.read(|connection| {
            let mut query = connection.prepare_cached(sql)?;
            query.query_map([self.role, short(stripe), LOOKAHEAD_PACKS], |row| row.get(0).map(StripeId))?.collect()
        });
        found.unwrap_or_default()
    }

    /// The stripes that were stored after the last commit. Nobody would have missed them.
    pub(crate) fn uncommitted(&self) -> BTreeSet<StripeId> {
        self.stripes_of("uncommitted")
    }

    fn stripes_of(&self, table: &str) -> BTreeSet<StripeId> {
        let sql = format!("SELECT id FROM stripes WHERE stripe IN (SELECT stripe FROM {table} WHERE role = ?)");
        let all =
            self.catalog.read(|it| it.prepare(&sql)?.query_map([self.role], |row| row.get(0).map(StripeId))?.collect());
        all.unwrap_or_default()
    }
}

/// Entering.
impl Index {
    /// Enters chunks that the vault has, and the objects that are `covered` with them. Returns whether it has.
    pub(crate) fn add(&self, basis: Basis, chunks: &mut [(ChunkRef, Pointer)], covered: &[Pointer]) -> bool {
        chunks.sort_unstable_by_key(|(_, at)| (at.stripe, at.offset));
        self.catalog.add(|connection| self.insert(connection, basis, chunks, covered)).is_some()
    }

    /// The same for a stripe that this writer has just stored.
    pub(crate) fn add_own(&self, born: u64, chunks: &[(ChunkRef, Pointer)], covered: &[Pointer]) {
        let stripe = chunks.first().map(|(_, at)| at.stripe);
        let packs = self.catalog.add(|connection| {
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO uncommitted VALUES (?, ?)")?;
            stripe.iter().try_for_each(|stripe| insert.execute([short(stripe), self.role]).map(drop))?;
            self.insert(connection, Basis::Born(born), chunks, covered)
        });
        self.own.lock().extend(stripe);
        let names = chunks
            .chunks(PACK)
            .zip(packs.unwrap_or_default())
            .flat_map(|(chunks, pack)| chunks.iter().map(move |(chunk, _)| (self.name(&chunk.id), pack)));
        let names = Vec::from_iter(names);
        let is_full = {
            let mut recent = self.recent.lock();
            recent.extend(names);
            recent.len() >= RECENT
        };
        if is_full {
            self.settle();
        }
    }

    /// Returns the numbers of the new packs. Chunks of one stripe must be adjacent.
    fn insert(
        &self,
        connection: &Connection,
        basis: Basis,
        chunks: &[(ChunkRef, Pointer)],
        covered: &[Pointer],
    ) -> rusqlite::Result<Vec<i64>> {
        self.indexed(connection)?;
        let mut insert = connection.prepare_cached("INSERT INTO packs VALUES (NULL, ?, ?, ?)")?;
        let mut packs = Vec::new();
        for same in chunks.chunk_by(|(_, left), (_, right)| left.stripe == right.stripe) {
            let stripe = same[0].1.stripe;
            enter(connection, &stripe, 0, None)?;
            for some in same.chunks(PACK) {
                let sealed = self.sealing.seal(b"pack", &Pack::encode(&stripe, basis, some));
                packs.push(insert.insert(params![self.role, short(&stripe), sealed])?);
            }
        }
        let mut cover = connection.prepare_cached("INSERT OR IGNORE INTO covered VALUES (?, ?, ?)")?;
        covered
            .iter()
            .try_for_each(|at| cover.execute([self.name_of_place(at), self.role, short(&at.stripe)]).map(drop))?;
        Ok(packs)
    }

    /// Brings the table up to date with all packs, also with those of a process that was killed.
    pub(crate) fn settle(&self) {
        let last = self.recent.lock().values().copied().max().unwrap_or(0);
        while let Some((mut rows, through)) =
            self.catalog.read(|it| self.indexed(it)).and_then(|it| self.rows_after(it))
        {
            rows.sort_unstable();
            let insert = |connection: &Connection, some: &[(i64, i64)]| {
                let mut insert = connection.prepare_cached("INSERT OR IGNORE INTO chunks VALUES (?, ?)")?;
                some.iter().try_for_each(|row| insert.execute(*row).map(drop))
            };
            let note = "UPDATE roles SET indexed = max(indexed, ?) WHERE role = ? AND generation = ?";
            let inserted = rows.chunks(ROWS).try_for_each(|some| self.catalog.add(|it| insert(it, some)));
            if inserted
                .and_then(|()| self.catalog.write(|it| it.execute(note, [through, self.role, self.generation])))
                .is_none()
            {
                break;
            }
        }
        self.is_table_empty.store(false, Ordering::Relaxed);
        self.recent.lock().retain(|_, pack| *pack > last);
    }

    /// The table's rows for some packs after this one, and the last of those packs. `None` if there are no more.
    fn rows_after(&self, after: i64) -> Option<(Vec<(i64, i64)>, i64)> {
        let mut rows = Vec::new();
        let mut through = after;
        while rows.len() < SORTED {
            // In small steps, as look-ups wait meanwhile.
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

    /// Notes that a commit has followed this writer's stripes.
    pub(crate) fn set_committed(&self) {
        let own = Vec::from_iter(self.own.lock().iter().copied());
        if self.delete(&own, &["DELETE FROM uncommitted WHERE stripe = ?"]).is_some() {
            let mut all = self.own.lock();
            own.iter().for_each(|stripe| _ = all.remove(stripe));
        }
        self.settle();
    }

    fn delete(&self, stripes: &[StripeId], statements: &[&str]) -> Option<()> {
        stripes.first()?;
        self.catalog.write(|connection| {
            let mut all = statements.iter().flat_map(|sql| stripes.iter().map(move |stripe| (sql, stripe)));
            all.try_for_each(|(sql, stripe)| connection.prepare_cached(sql)?.execute([short(stripe)]).map(drop))
        })
    }
}

impl Catalog {
    /// Removes the table's rows whose packs are gone. Other processes get a turn after each sixteenth.
    pub(crate) fn tidy_chunks(&self) {
        let live: Option<Vec<i64>> = self.read(|connection| {
            connection
                .prepare("SELECT pack FROM packs INDEXED BY packs_by_stripe")?
                .query_map([], |row| row.get(0))?
                .collect()
        });
        let Some(mut live) = live else { return };
        live.sort_unstable();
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
