//! Searches all snapshots for the web UI: by part of a name, for deleted files, or for the versions of one file.
//!
//! A *source* is a snapshot or the vault's live files, those that a mount shows. A snapshot is either a computer's
//! backup, or a saved state of the live files.
//!
//! A *history* is the backups of one computer and of its predecessors, the computers that it has replaced. The live
//! files and their snapshots form a history too. A predecessor's files may have had other paths, so a file has a
//! *stored key* (its path in one snapshot) and a *current key* (its path on today's computer).
//!
//! A backup *covers* a path if it was asked to back it up and did not exclude it. A file counts as deleted only if a
//! later backup covers its path and lacks it.

mod put_back;

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_proto::text;

pub use self::put_back::{RestorePlacement, SelectionRestore};
use super::Unobserved;
use crate::archive::{UnreadableParts, readable_snapshots};
use crate::computers::coverage::Coverage;
use crate::computers::history::{Histories, RecoveredPaths, SnapshotOrigin};
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::path;
use crate::vault::tree::TreeSearch;

/// The source id of the live files.
pub const LIVE_FILES_ID: &str = "present";

/// The number of snapshots in which a file is looked up concurrently.
const CONCURRENT_LOOKUPS: usize = 16;

/// A tree of files that can be browsed: a snapshot, or the live files.
#[derive(Clone)]
pub struct BrowseSource {
    /// The snapshot's id, or [`LIVE_FILES_ID`].
    pub id: String,
    /// When it was made, in milliseconds since 1970.
    pub time_ms: u64,
    /// The snapshot, or `None` for the live files.
    pub snapshot: Option<ListedSnapshot>,
    /// The computer that made the snapshot. `None` for the live files and their snapshots.
    pub origin: Option<Arc<SnapshotOrigin>>,
    /// Reads the source's files.
    pub reader: Reader,
}

/// All browsable sources of a vault.
pub struct BrowseSources {
    /// The newest comes first, and the live files last. Snapshots that are dated in the future count as the oldest.
    pub listed: Vec<BrowseSource>,
    histories: Histories,
}

impl BrowseSources {
    /// Lists the vault's sources. `recovered` is the path mapping of this computer's recovery, if it had one.
    pub async fn read(session: &Session, recovered: Option<&RecoveredPaths>) -> Result<Self, SessionError> {
        let state = session.state().await?;
        let mut snapshots = readable_snapshots(session, &state, &Unobserved).await?;
        if snapshots.is_empty() {
            // `readable_snapshots` skips what it cannot read. This call fails instead, if snapshots exist but are
            // unreachable.
            snapshots = session.snapshots(&state).await?;
        }
        // Move the snapshots that are dated in the future to the front, among the oldest: `false` sorts first.
        snapshots.sort_by_key(|listed| !listed.snapshot.is_dated_in_future(session.now_ms()));
        let histories = Box::pin(Histories::read(session, &state, &snapshots, recovered)).await?;
        let newest_first = snapshots.into_iter().rev();
        let mut listed =
            Vec::from_iter(newest_first.map(|snapshot| BrowseSource::of(session, &state, snapshot, &histories)));
        if state.file_count > 0 {
            let reader = session.reader(&state);
            listed.push(BrowseSource {
                id: LIVE_FILES_ID.into(),
                time_ms: state.committed_ms,
                snapshot: None,
                origin: None,
                reader,
            });
        }
        Ok(Self { listed, histories })
    }

    /// Returns the forgotten snapshots that are still within the deletion grace period, newest first.
    pub async fn forgotten(&self, session: &Session) -> Result<Vec<BrowseSource>, SessionError> {
        let (state, past) = tokio::join!(session.state(), session.history().past());
        let state = state?;
        let forgotten = past.forgotten_snapshots(&state).await?;
        Ok(forgotten
            .into_iter()
            .rev()
            .map(|listed| BrowseSource::of(session, &state, listed, &self.histories))
            .collect())
    }
}

/// Groups the sources by history, keeping their order. The history with the newest source comes first.
pub(super) fn group_by_history(sources: &[BrowseSource]) -> Vec<Vec<&BrowseSource>> {
    let mut one_source_per_history = BTreeMap::new();
    for source in sources {
        one_source_per_history.insert(source.history_index(), source);
    }
    let mut histories = Vec::from_iter(one_source_per_history.into_values().map(|source| source.history_in(sources)));
    histories.sort_by_key(|history| std::cmp::Reverse(history[0].time_ms));
    histories
}

impl BrowseSource {
    fn of(session: &Session, state: &State, listed: ListedSnapshot, histories: &Histories) -> Self {
        Self {
            id: listed.id.clone(),
            time_ms: listed.snapshot.time_ms,
            origin: histories.origin_of(&listed),
            reader: session.reader(&state.at(&listed.snapshot)),
            snapshot: Some(listed),
        }
    }

    /// Returns the host name of the backed-up computer, or `None` for the live files and their snapshots.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.snapshot
            .as_ref()
            .filter(|listed| !listed.snapshot.is_of_live_files())
            .map(|listed| &listed.snapshot.host[..])
    }

    /// Returns the index of the source's history, or `None` for the live files and their snapshots.
    #[must_use]
    pub fn history_index(&self) -> Option<usize> {
        self.origin.as_ref().map(|origin| origin.history)
    }

    /// Returns whether this computer or one of its predecessors made the snapshot.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.is_this_computer)
    }

    /// Returns the `sources` that are in the same history as this one. The live files precede their snapshots.
    pub(super) fn history_in<'a>(&self, sources: &'a [BrowseSource]) -> Vec<&'a BrowseSource> {
        let mut history = Vec::from_iter(sources.iter().filter(|other| other.history_index() == self.history_index()));
        // Only the live files have no snapshot, and `false` sorts first.
        history.sort_by_key(|source| source.snapshot.is_some());
        history
    }

    /// Returns the key that a file of this source has on the current computer of its history.
    #[must_use]
    pub fn current_key(&self, stored: &Bytes) -> Bytes {
        self.origin.as_ref().map_or_else(|| stored.clone(), |origin| origin.current_key(stored))
    }

    /// Returns the key in this source of a file on the current computer, or `None` if no key maps to it.
    #[must_use]
    pub fn stored_key(&self, current: &Bytes) -> Option<Bytes> {
        self.origin.as_ref().map_or_else(|| Some(current.clone()), |origin| origin.stored_key(current))
    }

    /// Returns whether one computer made both sources. The sources of a computer share one `SnapshotOrigin`.
    fn is_from_same_computer(&self, other: &Self) -> bool {
        self.origin.as_ref().map(Arc::as_ptr) == other.origin.as_ref().map(Arc::as_ptr)
    }

    fn coverage(&self) -> Coverage {
        match &self.snapshot {
            Some(listed) => Coverage::of(&listed.snapshot, self.reader.clone()),
            None => Coverage::of_live_files(self.reader.clone()),
        }
    }

    /// Returns the key of the deepest folder that contains all backed-up paths.
    pub async fn common_folder(&self) -> Result<Bytes, SessionError> {
        let paths = self.snapshot.iter().flat_map(|listed| &listed.snapshot.paths);
        let folders = Vec::from_iter(paths.filter(|path| path.starts_with(b"/")).flat_map(path::dir));
        let mut common_key = folders.first().cloned().unwrap_or_default();
        // Go up until the key contains all folders, and is a folder in the tree. A backed-up path may be a file.
        while !common_key.is_empty()
            && (folders.iter().any(|folder| !folder.starts_with(&common_key))
                || self.reader.get(&common_key).await?.is_none())
        {
            common_key.truncate(path::parent(&common_key).len());
        }
        Ok(common_key)
    }
}

/// The criteria of a [`search`].
#[derive(Debug, Clone, Default)]
pub struct SearchQuery {
    /// A substring of the file name. Case and Unicode normalization are ignored.
    pub name_substring: String,
    /// The current key of the folder to search in.
    pub below: Bytes,
    /// Matches only deleted files: those that a later backup covered but did not contain.
    pub only_deleted: bool,
}

/// A path that matches a query, with the newest source that contains it.
#[expect(missing_docs, reason = "the names say it")]
pub struct SearchHit<'a> {
    pub source: &'a BrowseSource,
    pub key: Bytes,
    pub entry: Entry,
    pub is_deleted: bool,
}

fn case_folded(name: &[u8]) -> String {
    text::composed(&String::from_utf8_lossy(name)).to_lowercase()
}

/// Returns whether `name` contains `needle`, which must already be case-folded.
fn name_contains(name: &[u8], needle: &str) -> bool {
    if name.is_ascii() && !needle.is_empty() {
        name.windows(needle.len()).any(|window| window.eq_ignore_ascii_case(needle.as_bytes()))
    } else {
        case_folded(name).contains(needle)
    }
}

/// The status of a file according to the later backups of its computer.
enum FileStatus {
    StillExists,
    Deleted,
    /// No later backup covers the file's path.
    Unknown,
}

/// A backup that is newer than the one being searched, with the paths that it covers.
struct LaterBackup<'a> {
    source: &'a BrowseSource,
    coverage: Coverage,
}

/// Determines whether a file of the backup `found_in` still exists in the `later` backups, which are sorted newest
/// first.
///
/// The newest backup that covers the file decides, and one that is unreadable at that path is ignored. There is one
/// exception, because a recovery does not restore excluded files. Suppose that the old computer backed up a file, and
/// later excluded it. Its successor then lacks the file although nobody has deleted it, so the status is `Unknown`.
async fn status_in_later_backups(
    found_in: &BrowseSource,
    current_key: &Bytes,
    later: &mut [LaterBackup<'_>],
) -> FileStatus {
    for index in 0..later.len() {
        let LaterBackup { source, coverage } = &mut later[index];
        let Some(key) = source.stored_key(current_key) else { continue };
        if !matches!(coverage.covers(&key).await, Ok(true)) {
            continue;
        }
        let Ok(entry) = source.reader.get(&key).await else { continue };
        if entry.is_some() {
            return FileStatus::StillExists;
        }
        let is_missing_on_successor = !source.is_from_same_computer(found_in);
        let backups_in_between = &mut later[index + 1..];
        if is_missing_on_successor && was_excluded_by_own_computer(found_in, current_key, backups_in_between).await {
            return FileStatus::Unknown;
        }
        return FileStatus::Deleted;
    }
    FileStatus::Unknown
}

/// Returns whether the computer that made `found_in` has excluded the file since. The newest of its `later` backups
/// whose folders include the file decides.
async fn was_excluded_by_own_computer(
    found_in: &BrowseSource,
    current_key: &Bytes,
    later: &mut [LaterBackup<'_>],
) -> bool {
    for LaterBackup { source, coverage } in later {
        if !source.is_from_same_computer(found_in) {
            continue;
        }
        let Some(key) = source.stored_key(current_key) else { continue };
        let Ok(is_covered) = coverage.covers(&key).await else { continue };
        // A path that lies in the backed-up folders but is not covered was excluded.
        if !is_covered && coverage.has_in_paths(&key) {
            return true;
        }
        if is_covered && source.reader.get(&key).await.is_ok() {
            return false;
        }
    }
    false
}

/// Calls `on_hit` once for each matching path, newest source first, until it returns `Break`. Returns the parts of the
/// trees that could not be read.
pub async fn search(
    sources: &[BrowseSource],
    query: &SearchQuery,
    mut on_hit: impl FnMut(SearchHit<'_>) -> ControlFlow<()>,
) -> Result<UnreadableParts, SessionError> {
    let needle = case_folded(query.name_substring.trim().as_bytes());
    let mut unreadable = UnreadableParts::default();
    for history in group_by_history(sources) {
        let mut filter =
            HitFilter { only_deleted: query.only_deleted, reported_keys: HashSet::new(), later_backups: Vec::new() };
        // Successive snapshots share most of their subtrees, and a `TreeSearch` skips those that it has already seen.
        // It is tied to one folder, whose stored key may differ between sources, so there is one search for each such
        // key.
        let mut tree_searches = BTreeMap::new();
        for source in history {
            let folder_key = source.stored_key(&query.below).unwrap_or_else(|| query.below.clone());
            let is_match = |key: &[u8]| key != folder_key && name_contains(path::name(key), &needle);
            let tree_search =
                tree_searches.entry(folder_key.clone()).or_insert_with(|| TreeSearch::new(folder_key.clone()));
            let reader = &source.reader;
            // The newest source has no deleted files. A search for those then only marks its subtrees as seen.
            let may_have_hits = !filter.later_backups.is_empty() || !query.only_deleted;
            tree_search.begin(&reader.root, may_have_hits);
            while let Some(batch) = tree_search.next(reader, reader.keys(), &is_match).await {
                for result in batch {
                    match result {
                        Ok((key, entry)) => {
                            if let Some(hit) = filter.accept(source, key, entry).await
                                && on_hit(hit).is_break()
                            {
                                return Ok(unreadable);
                            }
                        }
                        Err((subtree, error)) => unreadable.add(Some(subtree), error.into())?,
                    }
                }
                tokio::task::consume_budget().await;
            }
            filter.later_backups.push(LaterBackup { source, coverage: source.coverage() });
        }
    }
    Ok(unreadable)
}

/// Decides which of the matching files in one history are reported. The sources must be searched newest first.
struct HitFilter<'a> {
    only_deleted: bool,
    /// The current keys of the files that were reported.
    reported_keys: HashSet<Bytes>,
    later_backups: Vec<LaterBackup<'a>>,
}

impl<'a> HitFilter<'a> {
    /// Returns the hit for a matching file, unless the file is not to be reported from this source.
    async fn accept(&mut self, source: &'a BrowseSource, key: Bytes, entry: Entry) -> Option<SearchHit<'a>> {
        let current_key = source.current_key(&key);
        // A backup has entries for the folders that merely lead to its paths, such as `/home`. Those above a
        // predecessor's home folder do not exist on its successor.
        let is_from_predecessor = current_key != key;
        let is_above_old_home =
            || is_from_predecessor && Attributes::of(&entry).is_ok_and(|attributes| attributes.is_ancestor_only);
        if self.reported_keys.contains(&current_key) || is_above_old_home() {
            return None;
        }
        let is_deleted = match status_in_later_backups(source, &current_key, &mut self.later_backups).await {
            // The file is reported from the newer source that has it.
            FileStatus::StillExists => return None,
            FileStatus::Unknown if self.only_deleted => return None,
            FileStatus::Unknown => false,
            FileStatus::Deleted => true,
        };
        self.reported_keys.insert(Bytes::copy_from_slice(&current_key));
        Some(SearchHit { source, key, entry, is_deleted })
    }
}

/// One version of a file's content.
pub struct FileVersion<'a> {
    /// The newest source that contains this version.
    pub source: &'a BrowseSource,
    /// The file's key in that source.
    pub key: Bytes,
    /// The file's entry in that source.
    pub entry: Entry,
}

/// Returns the versions of the file at `key` in `selected` across that source's whole history, newest first, and the
/// number of sources that could not be read.
pub async fn versions<'a>(
    session: &Session,
    sources: &'a [BrowseSource],
    selected: &BrowseSource,
    key: &Bytes,
) -> (Vec<FileVersion<'a>>, usize) {
    let current = selected.current_key(key);
    let stored_keys =
        selected.history_in(sources).into_iter().filter_map(|source| Some((source, source.stored_key(&current)?)));
    let lookups = Vec::from_iter(stored_keys.map(|(source, key)| async move {
        let entry = source.reader.get(&key).await?;
        Ok::<_, SessionError>(entry.map(|entry| FileVersion { source, key, entry }))
    }));
    let results: Vec<_> = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).collect().await;
    let mut unreadable_count = 0;
    let mut versions = Vec::new();
    for result in results {
        match result {
            Ok(Some(version)) if version.entry.kind != EntryKind::Dir => versions.push(version),
            Ok(_) => {}
            Err(_) => unreadable_count += 1,
        }
    }
    versions.dedup_by(|older, newer| session.snapshot_list().same_content(&older.entry, &newer.entry));
    (versions, unreadable_count)
}
