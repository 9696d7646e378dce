//! Implements `potluck find`: searches the live files, their earlier versions and all snapshots for path patterns.
//!
//! A *series* is a sequence of states of the same files: the snapshots of one host and set of paths, or the commits of
//! the live files. Only the first state of a series is read in full, and each later one as a diff. Reads go through
//! the local catalog, so a search downloads only metadata that this computer has not cached.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Serialize, Serializer};

use super::json::entry_object;
use super::selection::SnapshotFilter;
use super::{Observer, TaskError};
use crate::archive::{Patterns, UnreadableParts, readable_snapshots};
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::Entry;
use crate::vault::snapshot::Snapshot;

/// The maximum number of matches, which bounds memory use for any pattern.
pub const MAX_MATCHES: usize = 100_000;

/// One version of a matching path.
#[derive(Debug, Clone)]
pub struct FindMatch {
    /// The path.
    pub key: Bytes,
    /// The entry's metadata, without its content.
    pub entry: Entry,
    /// For an earlier version of a live file, a time at which the vault had it, in milliseconds since 1970.
    pub at_ms: Option<u64>,
    /// The version is only in forgotten snapshots, which the nodes keep until the deletion grace period ends.
    pub forgotten: bool,
    /// The snapshot ids of the series in which the version was found.
    series: Arc<[String]>,
    /// The indexes of the series' states that contain the version.
    states: Range<usize>,
}

impl FindMatch {
    /// Returns the ids of the snapshots that contain this version, oldest first. A live file has none.
    #[must_use]
    pub fn snapshots(&self) -> &[String] {
        self.series.get(self.states.clone()).unwrap_or_default()
    }
}

impl Serialize for FindMatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = entry_object(&self.key, &self.entry, None);
        value["snapshots"] = self.snapshots().into();
        if self.forgotten {
            value["forgotten"] = true.into();
        }
        if let Some(ms) = self.at_ms {
            value["at_ms"] = ms.into();
        }
        value.serialize(serializer)
    }
}

/// States of the same files, in order of time.
struct StateSeries {
    states: Vec<State>,
    /// The snapshot id of each state. Empty for the live files.
    ids: Arc<[String]>,
    /// A state that has already been searched. The first state is read as a diff against it.
    searched: State,
}

fn series_key(one: &ListedSnapshot) -> (&String, &[Bytes]) {
    (&one.snapshot.host, &one.snapshot.paths)
}

/// Groups the `listed` snapshots into series. Each is diffed against the newest `searched` snapshot of its series.
fn group_into_series(state: &State, listed: &[ListedSnapshot], searched: &[ListedSnapshot]) -> Vec<StateSeries> {
    let mut by_key: BTreeMap<_, (Vec<State>, Vec<String>)> = BTreeMap::new();
    for one in listed {
        let (states, ids) = by_key.entry(series_key(one)).or_default();
        states.push(state.at(&one.snapshot));
        ids.push(one.id.clone());
    }
    let all_series = by_key.into_iter().map(|(key, (states, ids))| {
        let base = searched.iter().rfind(|one| series_key(one) == key);
        StateSeries {
            states,
            ids: ids.into(),
            searched: state.at(base.map_or(&Snapshot::default(), |one| &one.snapshot)),
        }
    });
    all_series.collect()
}

/// Returns the matches, sorted by path and time, and the parts of the vault that could not be read. The live files are
/// searched only if `filter` is empty.
pub async fn find(
    session: &Session,
    state: &State,
    patterns: &mut Patterns,
    filter: &SnapshotFilter,
    observer: &dyn Observer,
) -> Result<(Vec<FindMatch>, UnreadableParts), TaskError> {
    let listed = filter.apply(&readable_snapshots(session, state, observer).await?)?;
    let state = &state.with_catalog();
    let past = session.history().past().await.with_catalog();
    let mut all_series = group_into_series(state, &listed, &[]);
    if filter.matches_all() {
        let mut states = past.versions().await;
        states.push(state.clone());
        all_series.push(StateSeries { states, ids: Arc::default(), searched: state.at(&Snapshot::default()) });
    }
    // A trial search shows which meaning of an ambiguous pattern matches anything.
    if patterns.are_ambiguous() {
        search_all(session, &all_series, patterns).await?;
        patterns.resolve();
    }
    let (mut found, unlisted) = search_all(session, &all_series, patterns).await?;

    // Add the versions that only forgotten snapshots have. Their unreadable parts are not a loss, and so are not
    // reported.
    let forgotten = filter.apply(&past.forgotten(state).await?).unwrap_or_default();
    let forgotten = group_into_series(state, &forgotten, if unlisted.last_error.is_none() { &listed } else { &[] });
    let (mut in_forgotten, _) = search_all(session, &forgotten, patterns).await?;
    let version = |one: &FindMatch| (one.key.clone(), one.entry.size, one.entry.mtime_ns);
    let known: HashSet<_> = if in_forgotten.is_empty() { HashSet::new() } else { found.iter().map(version).collect() };
    in_forgotten.retain(|one| !known.contains(&version(one)));
    found.extend(
        in_forgotten.into_iter().map(|one| FindMatch { forgotten: true, ..one }).take(MAX_MATCHES - found.len()),
    );
    found.sort_by(|left, right| (&left.key, left.entry.mtime_ns).cmp(&(&right.key, right.entry.mtime_ns)));
    Ok((found, unlisted))
}

/// Returns the matches in all series, and the parts that could not be read.
async fn search_all(
    session: &Session,
    all_series: &[StateSeries],
    patterns: &Patterns,
) -> Result<(Vec<FindMatch>, UnreadableParts), SessionError> {
    let mut found = Vec::new();
    let mut unlisted = UnreadableParts::default();
    for series in all_series {
        let before = found.len();
        let mut gaps = UnreadableParts::default();
        search(session, series, 0..series.states.len(), patterns, &mut found, &mut gaps).await?;
        if gaps.last_error.is_some() {
            // An unreadable part of one state also hides that part of its neighbours' diffs, so read each state alone.
            found.truncate(before);
            // Skip the earlier states of the live files: they overlap too much, and their unreadable parts are no loss.
            let first = if series.ids.is_empty() { series.states.len() - 1 } else { 0 };
            for index in first..series.states.len() {
                search(session, series, index..index + 1, patterns, &mut found, &mut unlisted).await?;
            }
        }
    }
    Ok((found, unlisted))
}

/// Appends to `found` the matches in the states of a series whose indexes are in `range`.
async fn search(
    session: &Session,
    series: &StateSeries,
    range: Range<usize>,
    patterns: &Patterns,
    found: &mut Vec<FindMatch>,
    unlisted: &mut UnreadableParts,
) -> Result<(), SessionError> {
    // The matches in the previous state, each with the index of the first state that had it.
    let mut open_matches: BTreeMap<Bytes, (Entry, usize)> = BTreeMap::new();
    let mut add = |key: Bytes, entry: Entry, states: Range<usize>| {
        if found.len() < MAX_MATCHES {
            // This is a version of a live file that a later state has replaced or deleted.
            let at_ms = (series.ids.is_empty() && states.end < series.states.len())
                .then(|| series.states[states.end - 1].committed_ms);
            found.push(FindMatch { key, entry, at_ms, forgotten: false, series: series.ids.clone(), states });
        }
    };
    let mut before = session.reader(&series.searched);
    for (index, state) in range.clone().zip(&series.states[range.clone()]) {
        let reader = session.reader(state);
        let mut differences = before.differences(&reader);
        while let Some(difference) = unlisted.next_difference(&mut differences).await? {
            if !patterns.matches(&difference.key) {
                continue;
            }
            if let (Some(left), Some(right)) = (&difference.left, &difference.right)
                && left.mtime_ns == right.mtime_ns
                && session.snapshot_list().same_content(left, right)
            {
                continue;
            }
            if let Some((entry, since)) = open_matches.remove(&difference.key) {
                add(difference.key.clone(), entry, since..index);
            }
            if let Some(entry) = difference.right.filter(|_| open_matches.len() < MAX_MATCHES) {
                // There may be thousands, so keep only the fields that are shown.
                let shown = Entry {
                    size: entry.size,
                    mode: entry.mode,
                    mtime_ns: entry.mtime_ns,
                    ..Entry::inline(entry.kind, "")
                };
                open_matches.insert(difference.key, (shown, index));
            }
        }
        drop(differences);
        before = reader;
    }
    for (key, (entry, since)) in open_matches {
        add(key, entry, since..range.end);
    }
    Ok(())
}
