//! The view is the folder that programs see: the staged changes laid over the base, by inode.
//!
//! Every operation runs whole under one lock and never waits for the network. One that needs a tree node stops before
//! it has changed anything, and the volume runs it again. It never talks to the kernel.

mod base;
mod contents;
mod databases;
mod erased;
mod inodes;
mod listing;
mod moves;
mod names;
mod removed;
mod stat;
mod unfinished;
mod versions;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;

pub use self::base::{Base, Nodes, Stop, snapshot_folders};
use self::base::{SNAPSHOTS, after};
pub use self::contents::{Access, Allocation};
pub(super) use self::inodes::ROOT;
use self::inodes::{Inodes, Link};
use self::listing::{Cursor, WATCHED_FOLDERS};
pub use self::listing::{Line, Listing};
use self::moves::{AppliedMoves, Stored};
pub use self::names::New;
use self::removed::EmptyRanges;
pub use self::stat::{Caller, NewTime, SetStat, Stat, XattrRule, nanoseconds};
pub(super) use self::versions::Versions;
use super::VolumeError;
use super::search::Search;
use super::settings::{Settings, Shows};
use super::staging::{Change, Draft, Frozen, Landed, Origin, Put, Staging, Version};
use crate::vault::entry::{Entry, Kind};
use crate::vault::merge::Conflict;
use crate::vault::path;
use crate::vault::tree::Detail;

/// Longest name of a new file, in bytes.
pub const NAME_MAX: usize = 255;

/// The name of the folder of snapshots. A file of the vault with this name hides that folder.
const SNAPSHOTS_NAME: &[u8] = b".snapshots";

/// A draft with its key.
type Found = (Bytes, Arc<Draft>);

/// What a scan meets. A listing of names needs no draft of a stored entry, so it is made only on demand.
#[expect(clippy::large_enum_variant, reason = "it is never stored, and a box would cost what it saves")]
enum Met {
    Staged(Arc<Draft>),
    Stored(Origin),
}

impl Met {
    fn kind(&self) -> Kind {
        match self {
            Self::Staged(draft) => draft.kind(),
            Self::Stored(origin) => origin.entry.kind,
        }
    }

    fn draft(self) -> Arc<Draft> {
        match self {
            Self::Staged(draft) => draft,
            Self::Stored(origin) => Arc::new(Draft::of(origin)),
        }
    }
}

/// The draft of an inode that is open or was removed.
#[derive(Default)]
struct Held {
    /// It counts only while nothing is staged under the inode's name, and may be `None` otherwise.
    draft: Option<Arc<Draft>>,
    handles: u64,
    /// How many of those can write.
    writers: u64,
    /// It belongs to a snapshot.
    is_past: bool,
    /// A stream has created it, so the kernel should cache none of it until it is closed.
    is_filled: bool,
    /// It is a database that was open for writing together with a journal, or such a journal.
    is_database: bool,
}

pub struct View {
    pub(super) base: Arc<Base>,
    /// `None` in a read-only mount.
    pub(super) staging: Option<Staging>,
    /// The tree nodes of the running operation.
    pub(super) nodes: Nodes,
    /// The time of the running operation, in nanoseconds since 1970.
    pub(super) now_ns: i64,
    /// Conflict copies that the running operation has made.
    pub(super) conflicts: Vec<Conflict>,
    /// The last searches for moved chunks. Reads and uploads look for different files.
    pub(super) read_search: Arc<Search>,
    pub(super) upload_search: Arc<Search>,
    settings: Settings,
    host: String,
    moves: AppliedMoves,
    empty_ranges: EmptyRanges,
    inodes: Inodes,
    held: HashMap<u64, Held>,
    /// The members of [open databases](databases) that hide the base. No member of these groups is staged.
    retained: BTreeMap<Bytes, Put>,
    cursors: HashMap<u64, Cursor>,
    /// What is left of [`WATCHED_FOLDERS`].
    watched: u8,
    /// The top folder. The vault has no entry for it, so its metadata lasts as long as the mount.
    top: Arc<Draft>,
}

impl View {
    pub(super) fn new(base: Base, staging: Option<Staging>, settings: Settings, host: String) -> Self {
        let mtime_ns = (base.state.committed_ms as i64).saturating_mul(1_000_000);
        let first_move = staging.as_ref().map_or(0, |staging| staging.first_move_missing_in(&base.state));
        Self {
            base: Arc::new(base),
            moves: AppliedMoves::starting_at(first_move),
            empty_ranges: EmptyRanges::default(),
            staging,
            nodes: Nodes::default(),
            now_ns: 0,
            conflicts: Vec::new(),
            read_search: Arc::default(),
            upload_search: Arc::default(),
            settings,
            host,
            inodes: Inodes::default(),
            held: HashMap::new(),
            retained: BTreeMap::new(),
            cursors: HashMap::new(),
            watched: 0,
            top: Arc::new(Draft::new(Entry { mtime_ns, ..Entry::dir() })),
        }
    }

    pub(super) fn changes(&self) -> &BTreeMap<Bytes, Change> {
        static NONE: BTreeMap<Bytes, Change> = BTreeMap::new();
        self.staging.as_ref().map_or(&NONE, Staging::changes)
    }

    fn now_ms(&self) -> u64 {
        self.now_ns.max(0) as u64 / 1_000_000
    }

    pub(super) fn key(&self, ino: u64) -> Option<Bytes> {
        self.inodes.key(if self.settings.shows == Shows::Snapshots { SNAPSHOTS } else { b"" }, ino)
    }

    /// The first draft below a folder whose key is at least `from`.
    pub(super) fn first(&mut self, folder: &[u8], from: Bytes) -> Result<Option<Found>, Stop> {
        Ok(self.meet(folder, from, Detail::Whole)?.map(|(key, met)| (key, met.draft())))
    }

    /// The first key from this one on that is staged or retained, with what is shown there.
    fn first_local(&self, from: &[u8]) -> Option<(&Bytes, Option<&Arc<Draft>>)> {
        let range = (Included(from), Unbounded);
        let staged = self.changes().range::<[u8], _>(range).next().map(|(key, change)| (key, change.shown()));
        let retained = self.retained.range::<[u8], _>(range).next().map(|(key, member)| (key, member.draft.as_ref()));
        staged.into_iter().chain(retained).min_by_key(|(key, _)| *key)
    }

    fn meet(&mut self, folder: &[u8], start: Bytes, detail: Detail) -> Result<Option<(Bytes, Met)>, Stop> {
        let mut from = start.clone();
        let met = self.pass_removed(folder, &mut from, detail);
        self.empty_ranges.insert(start..from);
        met
    }

    /// Advances `from` as long as nothing is shown there.
    fn pass_removed(&mut self, folder: &[u8], from: &mut Bytes, detail: Detail) -> Result<Option<(Bytes, Met)>, Stop> {
        while from.starts_with(folder) {
            if let Some(end) = self.empty_ranges.end_of(from) {
                *from = end.clone();
                continue;
            }
            let staged = self.first_local(from).map(|(key, draft)| (key.clone(), draft.cloned().map(Met::Staged)));
            let stored = match &staged {
                Some((key, _)) if key == from => Stored::Nothing,
                _ => self.seek_stored(from, detail)?,
            };
            let (key, met) = match (stored, staged) {
                (Stored::At(key, _) | Stored::NothingBefore(key), Some(staged)) if staged.0 <= key => staged,
                (Stored::At(key, origin), _) => (key, Some(Met::Stored(origin))),
                (Stored::NothingBefore(key), _) => {
                    *from = key;
                    continue;
                }
                (Stored::Nothing, Some(staged)) => staged,
                (Stored::Nothing, None) => break,
            };
            match met {
                _ if !key.starts_with(folder) => break,
                Some(met) => return Ok(Some((key, met))),
                None => *from = after(&key),
            }
        }
        Ok(None)
    }

    /// The entry that the base stores at exactly this key, wherever a staged move shows it.
    pub(super) fn stored(&mut self, key: &[u8]) -> Result<Option<Origin>, Stop> {
        Ok(self.base.seek(&mut self.nodes, key, Detail::Whole)?.filter(|origin| origin.key == key))
    }

    /// The draft at a key. A folder exists if it has an entry, or anything readable in it.
    fn at(&mut self, key: &Bytes) -> Result<Option<Arc<Draft>>, Stop> {
        if !key.ends_with(b"/") {
            return match self.first_local(key) {
                Some((found, draft)) if found == key => Ok(draft.cloned()),
                _ => Ok(self.stored_at(key)?.map(|origin| Arc::new(Draft::of(origin)))),
            };
        }
        let mut from = key.clone();
        loop {
            match self.first(key, from.clone()) {
                Ok(Some((found, draft))) if found == key && draft.version == Version::FOLDER => return Ok(Some(draft)),
                Ok(None) if from != key => return Err(Stop::Lost(None)),
                Ok(None) if key != SNAPSHOTS => return Ok(None),
                Ok(_) => return Ok(Some(implied())),
                Err(Stop::Lost(Some(next))) if next.starts_with(key) => from = next,
                Err(stop) => return Err(stop),
            }
        }
    }

    /// Whether a draft is staged at a key or, for a folder, below it.
    fn has_staged(&self, key: &Bytes) -> bool {
        self.staging.as_ref().is_some_and(|staging| staging.shows_any(key))
    }

    /// What a name in a folder stands for.
    fn find(&mut self, folder: &[u8], name: &[u8]) -> Result<Option<Found>, Stop> {
        let file = Bytes::from([folder, name].concat());
        let mut keys = [path::dir_of(&file), file];
        if !self.has_staged(&keys[0]) {
            keys.reverse();
        }
        let mut lost = None;
        for key in keys {
            match self.at(&key) {
                Ok(Some(draft)) if stat::shown(draft.kind()).is_some() => return Ok(Some((key, draft))),
                Ok(_) => {}
                Err(stop @ Stop::Lost(_)) => lost = Some(stop),
                Err(stop) => return Err(stop),
            }
        }
        if folder.is_empty() && name == SNAPSHOTS_NAME {
            return Ok(Some((SNAPSHOTS.into(), implied())));
        }
        lost.map_or(Ok(None), Err)
    }

    /// An inode's draft, and its key while it has one. `ESTALE` makes the kernel look the name up again.
    fn resolve(&mut self, ino: u64) -> Result<(Option<Bytes>, Arc<Draft>), Stop> {
        let key = self.key(ino);
        if ino == ROOT {
            return Ok((key, self.top.clone()));
        }
        let version = self.inodes.get(ino).ok_or(VolumeError::Stale)?.version;
        let held = self.held.get(&ino).and_then(|held| held.draft.clone());
        if let Some(key) = key {
            let is_kept = held.is_some() && !self.changes().contains_key(&key);
            match if is_kept { held.clone() } else { self.at(&key)? } {
                Some(draft) if draft.version == version => return Ok((Some(key), draft)),
                // The folder may come back, and open files below it keep their place.
                _ if version == Version::FOLDER => {}
                _ => self.inodes.unname(ino, Link::Superseded),
            }
        }
        Ok((None, held.ok_or(VolumeError::Stale)?))
    }

    /// Looks a name up and counts the lookup.
    pub fn lookup(&mut self, parent: u64, name: &[u8]) -> Result<Stat, Stop> {
        let folder = self.key(parent).ok_or(VolumeError::NotFound)?;
        let missing = if name.len() > NAME_MAX { VolumeError::NameTooLong } else { VolumeError::NotFound };
        let found = self.find(&folder, name)?.ok_or(missing)?;
        if found.1.version != Version::FOLDER {
            self.watched = WATCHED_FOLDERS;
        }
        Ok(self.remember(parent, found))
    }

    fn remember(&mut self, parent: u64, (key, draft): Found) -> Stat {
        let ino = self.inodes.remember(parent, path::name(&key), draft.version);
        let stat = self.stat_of(ino, Some(&key), &draft);
        if let Some(held) = self.held.get_mut(&ino).filter(|_| draft.id == 0) {
            // The content is the same, but its metadata or its place on the nodes may be newer.
            held.draft = Some(draft);
        }
        stat
    }

    pub fn forget(&mut self, ino: u64, times: u64) {
        if self.inodes.forget(ino, times) {
            self.held.remove(&ino);
        }
    }

    /// Stages entries that a new base would hide.
    pub(super) fn pin(&mut self, pins: Vec<Put>, now_ms: u64) -> io::Result<()> {
        if !pins.is_empty() {
            self.empty_ranges = EmptyRanges::default();
        }
        self.staging.as_mut().map_or(Ok(()), |staging| staging.pin(pins, now_ms))
    }

    /// Shows another state below the staged changes. Their file groups must have been pinned.
    pub(super) fn set_base(&mut self, base: Base) {
        let mut first_move = 0;
        if let Some(staging) = &mut self.staging {
            staging.set_base(base.state.encoded_heads());
            first_move = staging.first_move_missing_in(&base.state);
        }
        if base.state.files_id() != self.base.state.files_id() || first_move != self.moves.first {
            self.moves = AppliedMoves::starting_at(first_move);
            self.empty_ranges = EmptyRanges::default();
        }
        self.base = Arc::new(base);
    }

    /// Moves on to the base that a commit has made. Inodes of committed files stay valid, with their pages.
    pub(super) fn settle(&mut self, frozen: Frozen, landed: &Landed, base: Base) {
        self.set_base(base);
        self.moves = AppliedMoves::default();
        self.empty_ranges = EmptyRanges::default();
        let Some(staging) = &mut self.staging else { return };
        for (key, change) in staging.settle(frozen, landed) {
            if landed.retained.contains(&key) {
                self.retain_again(key, change);
                continue;
            }
            let (Some(draft), Some(ino)) = (change.draft, self.inodes.at(&key)) else { continue };
            let Some(inode) = self.inodes.get(ino).filter(|inode| inode.version == draft.version) else { continue };
            let stored = landed.drafts.get(&draft.id).cloned();
            match &stored {
                Some(stored) => inode.version = stored.version,
                None if draft.version == Version::FOLDER => {}
                None => self.inodes.unname(ino, Link::Superseded),
            }
            self.held.entry(ino).and_modify(|held| held.draft = stored.or(Some(draft)));
        }
    }
}

/// A folder without an entry of its own.
fn implied() -> Arc<Draft> {
    Arc::new(Draft::new(Entry::dir()))
}
