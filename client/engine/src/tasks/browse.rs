//! Looks through all snapshots as a person does: by a part of a name, for deleted files, or along one file's versions.
//!
//! The newest comes first, and each hit is handed on as it is found. Nothing here changes the vault.

mod put_back;

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_proto::text;

pub use self::put_back::{Placing, PutBack};
use super::Unobserved;
use crate::archive::{Unlisted, readable_snapshots};
use crate::computers::coverage::Coverage;
use crate::computers::history::{Histories, RecoveredPaths, SnapshotOrigin};
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;
use crate::vault::tree::Sieve;

/// The id of the present files.
pub const PRESENT: &str = "present";

/// Snapshots that are asked for a file at once.
const AT_ONCE: usize = 16;

/// A snapshot, or the present files.
#[derive(Clone)]
pub struct Source {
    /// The snapshot's id, or [`PRESENT`].
    pub id: String,
    /// When it was made, in milliseconds since 1970.
    pub time_ms: u64,
    /// `None` for the present files.
    pub snapshot: Option<ListedSnapshot>,
    /// `None` for the live files and their snapshots.
    pub origin: Option<Arc<SnapshotOrigin>>,
    /// Its files.
    pub reader: Reader,
}

/// All that a vault lists.
pub struct Sources {
    /// The newest comes first, and the live files last. Snapshots that are dated in the future count as the oldest.
    pub listed: Vec<Source>,
    histories: Histories,
}

impl Sources {
    /// `recovered` is that of this computer's recovery, if it had one.
    pub async fn read(session: &Session, recovered: Option<&RecoveredPaths>) -> Result<Self, SessionError> {
        let state = session.state().await?;
        let mut snapshots = match readable_snapshots(session, &state, &Unobserved).await? {
            // The strict listing fails if the snapshots are only out of reach.
            none if none.is_empty() => session.snapshots(&state).await?,
            listed => listed,
        };
        snapshots.sort_by_key(|listed| !listed.snapshot.is_ahead(session.now_ms()));
        let histories = Box::pin(Histories::read(session, &state, &snapshots, recovered)).await?;
        let mut listed =
            Vec::from_iter(snapshots.into_iter().rev().map(|it| Source::of(session, &state, it, &histories)));
        if state.files > 0 {
            let reader = session.reader(&state);
            listed.push(Source {
                id: PRESENT.into(),
                time_ms: state.committed_ms,
                snapshot: None,
                origin: None,
                reader,
            });
        }
        Ok(Self { listed, histories })
    }

    /// The forgotten snapshots that the nodes keep until the vault's delay is over, the newest first.
    pub async fn forgotten(&self, session: &Session) -> Result<Vec<Source>, SessionError> {
        let (state, past) = tokio::join!(session.state(), session.history().past());
        let state = state?;
        let forgotten = past.forgotten(&state).await?;
        Ok(forgotten.into_iter().rev().map(|listed| Source::of(session, &state, listed, &self.histories)).collect())
    }
}

/// The sources of each computer in their given order, and those of the live files. The newest history comes first.
pub(super) fn histories(sources: &[Source]) -> Vec<Vec<&Source>> {
    let members = BTreeMap::from_iter(sources.iter().map(|source| (source.history(), source)));
    let mut all = Vec::from_iter(members.into_values().map(|member| member.history_in(sources)));
    all.sort_by_key(|history| std::cmp::Reverse(history[0].time_ms));
    all
}

impl Source {
    fn of(session: &Session, state: &State, listed: ListedSnapshot, histories: &Histories) -> Self {
        Self {
            id: listed.id.clone(),
            time_ms: listed.snapshot.time_ms,
            origin: histories.origin_of(&listed),
            reader: session.reader(&state.at(&listed.snapshot)),
            snapshot: Some(listed),
        }
    }

    /// The machine whose files these are; `None` for the vault's own files.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.snapshot.as_ref().filter(|kept| !kept.snapshot.is_of_present_files()).map(|kept| &kept.snapshot.host[..])
    }

    /// The number of its computer's history; `None` for the live files and their snapshots.
    #[must_use]
    pub fn history(&self) -> Option<usize> {
        self.origin.as_ref().map(|origin| origin.history)
    }

    /// Whether this computer or a predecessor has made it.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.is_this)
    }

    /// The sources in its history. The live files are newer than their snapshots.
    pub(super) fn history_in<'a>(&self, sources: &'a [Source]) -> Vec<&'a Source> {
        let mut history = Vec::from_iter(sources.iter().filter(|other| other.history() == self.history()));
        history.sort_by_key(|source| source.snapshot.is_some());
        history
    }

    /// See [`SnapshotOrigin::current_key`].
    #[must_use]
    pub fn current_key(&self, stored: &Bytes) -> Bytes {
        self.origin.as_ref().map_or_else(|| stored.clone(), |origin| origin.current_key(stored))
    }

    /// See [`SnapshotOrigin::stored_key`].
    #[must_use]
    pub fn stored_key(&self, current: &Bytes) -> Option<Bytes> {
        self.origin.as_ref().map_or_else(|| Some(current.clone()), |origin| origin.stored_key(current))
    }

    fn coverage(&self) -> Coverage {
        match &self.snapshot {
            Some(listed) => Coverage::of(&listed.snapshot, self.reader.clone()),
            None => Coverage::of_live_files(self.reader.clone()),
        }
    }

    /// The key of the deepest folder that holds all that was backed up.
    pub async fn top(&self) -> Result<Bytes, SessionError> {
        let paths = self.snapshot.iter().flat_map(|kept| &kept.snapshot.paths);
        let folders = Vec::from_iter(paths.filter(|path| path.starts_with(b"/")).flat_map(path::dir));
        let mut top = folders.first().cloned().unwrap_or_default();
        while !top.is_empty()
            && (folders.iter().any(|it| !it.starts_with(&top)) || self.reader.get(&top).await?.is_none())
        {
            top.truncate(path::parent(&top).len());
        }
        Ok(top)
    }
}

/// What to look for.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// A part of the name, in any case and either Unicode form.
    pub part: String,
    /// The key of the folder to look below. The current key also finds the folder in a predecessor's backups.
    pub below: Bytes,
    /// Only what a later backup has covered and has not found.
    pub deleted: bool,
}

/// A path, with the newest source that has it.
#[expect(missing_docs, reason = "the names say it")]
pub struct Hit<'a> {
    pub source: &'a Source,
    pub key: Bytes,
    pub entry: Entry,
    pub is_deleted: bool,
}

fn folded(name: &[u8]) -> String {
    text::composed(&String::from_utf8_lossy(name)).to_lowercase()
}

fn has_part(name: &[u8], part: &str) -> bool {
    match name.is_ascii() && !part.is_empty() {
        true => name.windows(part.len()).any(|piece| piece.eq_ignore_ascii_case(part.as_bytes())),
        false => folded(name).contains(part),
    }
}

/// What the later backups of a computer say about a file.
#[derive(PartialEq)]
enum Fate {
    Kept,
    Deleted,
    /// None has covered it.
    Unknown,
}

/// The fate of a file that the backup `had_by` has. `later` has the newest backup first. One that cannot be read there
/// says nothing.
async fn fate_of(had_by: &Source, current_key: &Bytes, later: &mut [(&Source, Coverage)]) -> Fate {
    let mut fate = Fate::Unknown;
    for (source, coverage) in later {
        let is_same_computer = source.origin.as_ref().map(Arc::as_ptr) == had_by.origin.as_ref().map(Arc::as_ptr);
        if fate == Fate::Deleted && !is_same_computer {
            continue;
        }
        let Some(key) = source.stored_key(current_key) else { continue };
        match coverage.covers(&key).await {
            Ok(true) => match source.reader.get(&key).await {
                Ok(Some(_)) if fate == Fate::Unknown => return Fate::Kept,
                Ok(None) if !is_same_computer => fate = Fate::Deleted,
                Ok(_) => return Fate::Deleted,
                Err(_) => {}
            },
            // A recovery does not bring what was excluded, so the successor cannot have deleted that.
            Ok(false) if fate == Fate::Deleted && coverage.has_in_paths(&key) => return Fate::Unknown,
            Ok(false) | Err(_) => {}
        }
    }
    fate
}

/// Hands each matching path to `found` once, until that breaks off. Returns the parts that could not be read.
pub async fn search(
    sources: &[Source],
    query: &Query,
    mut found: impl FnMut(Hit<'_>) -> ControlFlow<()>,
) -> Result<Unlisted, SessionError> {
    let part = folded(query.part.trim().as_bytes());
    let mut unlisted = Unlisted::default();
    for history in histories(sources) {
        let mut seen = HashSet::new();
        let mut later = Vec::new();
        let mut sieves = BTreeMap::new();
        for source in history {
            let below = source.stored_key(&query.below).unwrap_or_else(|| query.below.clone());
            let fits = |key: &[u8]| key != below && has_part(path::name(key), &part);
            let sieve = sieves.entry(below.clone()).or_insert_with(|| Sieve::new(below.clone()));
            let reader = &source.reader;
            sieve.begin(&reader.root, !later.is_empty() || !query.deleted);
            while let Some(batch) = sieve.next(reader, reader.keys(), &fits).await {
                for sifted in batch {
                    let (key, entry) = match sifted {
                        Ok(candidate) => candidate,
                        Err((part, why)) => {
                            unlisted.add(Some(part), why.into())?;
                            continue;
                        }
                    };
                    let current = source.current_key(&key);
                    // The folders above a predecessor's home have no place on its successor.
                    let is_above = || current != key && Attributes::of(&entry).is_ok_and(|it| it.above);
                    if seen.contains(&current) || is_above() {
                        continue;
                    }
                    let fate = fate_of(source, &current, &mut later).await;
                    let is_deleted = fate == Fate::Deleted;
                    if is_deleted || (fate == Fate::Unknown && !query.deleted) {
                        seen.insert(Bytes::copy_from_slice(&current));
                        if found(Hit { source, key, entry, is_deleted }).is_break() {
                            return Ok(unlisted);
                        }
                    }
                }
                tokio::task::consume_budget().await;
            }
            later.push((source, source.coverage()));
        }
    }
    Ok(unlisted)
}

/// One content that a file has had.
pub struct FileVersion<'a> {
    /// The last source that had it.
    pub source: &'a Source,
    /// The file's key in that source.
    pub key: Bytes,
    /// Its entry there.
    pub entry: Entry,
}

/// The versions of the file with this key in `one` source, in the whole history of its computer. The newest comes
/// first. Also counts the sources that cannot be read.
pub async fn versions<'a>(
    session: &Session,
    sources: &'a [Source],
    one: &Source,
    key: &Bytes,
) -> (Vec<FileVersion<'a>>, usize) {
    let current = one.current_key(key);
    let places = one.history_in(sources).into_iter().filter_map(|source| Some((source, source.stored_key(&current)?)));
    let lookups = Vec::from_iter(places.map(|(source, key)| async move {
        let entry = source.reader.get(&key).await?;
        Ok::<_, SessionError>(entry.map(|entry| FileVersion { source, key, entry }))
    }));
    let found: Vec<_> = stream::iter(lookups).buffered(AT_ONCE).collect().await;
    let unread = found.iter().filter(|version| version.is_err()).count();
    let mut all = Vec::from_iter(found.into_iter().flatten().flatten());
    all.retain(|version| version.entry.kind != Kind::Dir);
    all.dedup_by(|older, newer| session.snapshot_list().same_content(&older.entry, &newer.entry));
    (all, unread)
}
