//! Implements `potluck find`: searches the live files, their earlier versions and all snapshots for path patterns.
//!
//! A *series* is a sequence of states of the same files: the snapshots of one host and set of paths, or the commits of
//! the live files. Only the first state of a series is read in full, and each later one as a diff. Reads go through
//! the local catalog, so a search downloads only metadata that this computer has not cached.
//!
//! A version of a file is found in a range of states: from the state whose diff adds it, up to the one whose diff
//! changes or removes it.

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
    snapshot_ids: Arc<[String]>,
    /// The indexes of the series' states that contain the version.
    state_range: Range<usize>,
}

impl FindMatch {
    /// Returns the ids of the snapshots that contain this version, oldest first. A live file has none.
    #[must_use]
    pub fn snapshots(&self) -> &[String] {
        self.snapshot_ids.get(self.state_range.clone()).unwrap_or_default()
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
    snapshot_ids: Arc<[String]>,
    /// A state that has already been searched. The first state is read as a diff against it.
    diff_base: State,
}

impl StateSeries {
    fn is_of_live_files(&self) -> bool {
        self.snapshot_ids.is_empty()
    }

    /// Creates the match for a version that the states in `state_range` contain.
    fn match_for(&self, key: Bytes, entry: Entry, state_range: Range<usize>) -> FindMatch {
        let is_former_live_file = self.is_of_live_files() && state_range.end < self.states.len();
        let at_ms = is_former_live_file.then(|| self.states[state_range.end - 1].committed_ms);
        FindMatch { key, entry, at_ms, forgotten: false, snapshot_ids: self.snapshot_ids.clone(), state_range }
    }
}

/// A matching version whose range of states has begun, but not yet ended.
struct OpenMatch {
    entry: Entry,
    first_state: usize,
}

fn series_key(listed: &ListedSnapshot) -> (&String, &[Bytes]) {
    (&listed.snapshot.host, &listed.snapshot.paths)
}

/// Groups the `snapshots` into series. Each series is diffed against its newest snapshot among those
/// `already_searched`.
fn group_into_series(
    state: &State,
    snapshots: &[ListedSnapshot],
    already_searched: &[ListedSnapshot],
) -> Vec<StateSeries> {
    let mut groups = BTreeMap::<_, Vec<&ListedSnapshot>>::new();
    for listed in snapshots {
        groups.entry(series_key(listed)).or_default().push(listed);
    }
    let empty_snapshot = Snapshot::default();
    let mut all_series = Vec::new();
    for (key, members) in groups {
        let base = already_searched.iter().rfind(|listed| series_key(listed) == key);
        all_series.push(StateSeries {
            states: members.iter().map(|listed| state.at(&listed.snapshot)).collect(),
            snapshot_ids: members.iter().map(|listed| listed.id.clone()).collect(),
            diff_base: state.at(base.map_or(&empty_snapshot, |listed| &listed.snapshot)),
        });
    }
    all_series
}

/// Returns the matches, sorted by path and time, and the parts of the vault that could not be read. The live files are
/// searched only if `filter` has no criteria.
pub async fn find(
    session: &Session,
    state: &State,
    patterns: &mut Patterns,
    filter: &SnapshotFilter,
    observer: &dyn Observer,
) -> Result<(Vec<FindMatch>, UnreadableParts), TaskError> {
    let listed = filter.apply(&readable_snapshots(session, state, observer).await?)?;
    let state = &state.with_catalog();
    let commit_log = session.history().past().await.with_catalog();
    let mut all_series = group_into_series(state, &listed, &[]);
    // Add the series of the live files. Its diff base is an empty tree, so its first state is read in full.
    if filter.matches_all() {
        let mut states = commit_log.versions().await;
        states.push(state.clone());
        all_series.push(StateSeries {
            states,
            snapshot_ids: Arc::default(),
            diff_base: state.at(&Snapshot::default()),
        });
    }
    // If a pattern can be read in several ways, make a trial search. `patterns` records which readings have matched,
    // and `resolve` keeps the first of those for each pattern.
    if patterns.are_ambiguous() {
        search_all(session, &all_series, patterns).await?;
        patterns.resolve();
    }
    let (mut matches, unreadable) = search_all(session, &all_series, patterns).await?;

    // Add the versions that only forgotten snapshots have. Their unreadable parts are not a loss, and so are not
    // reported.
    let forgotten = filter.apply(&commit_log.forgotten_snapshots(state).await?).unwrap_or_default();
    // A diff against a partly unreadable snapshot would hide matches, so use diffs only if everything could be read.
    let diff_bases = if unreadable.last_error.is_none() { &listed[..] } else { &[] };
    let (forgotten_matches, _) =
        search_all(session, &group_into_series(state, &forgotten, diff_bases), patterns).await?;
    add_forgotten_matches(&mut matches, forgotten_matches);
    matches.sort_by(|left, right| (&left.key, left.entry.mtime_ns).cmp(&(&right.key, right.entry.mtime_ns)));
    Ok((matches, unreadable))
}

/// Adds the matches in forgotten snapshots, except for the versions that were already found elsewhere.
fn add_forgotten_matches(matches: &mut Vec<FindMatch>, mut forgotten_matches: Vec<FindMatch>) {
    if forgotten_matches.is_empty() {
        return;
    }
    let version_of = |hit: &FindMatch| (hit.key.clone(), hit.entry.size, hit.entry.mtime_ns);
    let known_versions: HashSet<_> = matches.iter().map(version_of).collect();
    forgotten_matches.retain(|hit| !known_versions.contains(&version_of(hit)));
    forgotten_matches.truncate(MAX_MATCHES - matches.len());
    matches.extend(forgotten_matches.into_iter().map(|hit| FindMatch { forgotten: true, ..hit }));
}

/// Returns the matches in all series, and the parts that could not be read.
async fn search_all(
    session: &Session,
    all_series: &[StateSeries],
    patterns: &Patterns,
) -> Result<(Vec<FindMatch>, UnreadableParts), SessionError> {
    let mut matches = Vec::new();
    let mut unreadable = UnreadableParts::default();
    for series in all_series {
        let earlier_match_count = matches.len();
        let mut unreadable_in_series = UnreadableParts::default();
        search(session, series, 0..series.states.len(), patterns, &mut matches, &mut unreadable_in_series).await?;
        if unreadable_in_series.last_error.is_some() {
            // An unreadable part of one state also hides that part of its neighbours' diffs, so read each state alone.
            matches.truncate(earlier_match_count);
            // Skip the earlier states of the live files: they overlap too much, and their unreadable parts are no loss.
            let first_state = if series.is_of_live_files() { series.states.len() - 1 } else { 0 };
            for index in first_state..series.states.len() {
                search(session, series, index..index + 1, patterns, &mut matches, &mut unreadable).await?;
            }
        }
    }
    Ok((matches, unreadable))
}

/// Appends to `matches` the matches in the states of a series whose indexes are in `range`.
async fn search(
    session: &Session,
    series: &StateSeries,
    range: Range<usize>,
    patterns: &Patterns,
    matches: &mut Vec<FindMatch>,
    unreadable: &mut UnreadableParts,
) -> Result<(), SessionError> {
    let mut open_matches = BTreeMap::<Bytes, OpenMatch>::new();
    let mut close_match = |key: Bytes, open_match: OpenMatch, end_state: usize| {
        if matches.len() < MAX_MATCHES {
            matches.push(series.match_for(key, open_match.entry, open_match.first_state..end_state));
        }
    };
    let mut previous_reader = session.reader(&series.diff_base);
    for (index, state) in range.clone().zip(&series.states[range.clone()]) {
        let reader = session.reader(state);
        let mut differences = previous_reader.differences(&reader);
        while let Some(difference) = unreadable.next_difference(&mut differences).await? {
            if !patterns.matches(&difference.key) {
                continue;
            }
            // A change of other attributes does not make a new version.
            if let (Some(old), Some(new)) = (&difference.left, &difference.right)
                && old.mtime_ns == new.mtime_ns
                && session.snapshot_list().same_content(old, new)
            {
                continue;
            }
            if let Some(open_match) = open_matches.remove(&difference.key) {
                close_match(difference.key.clone(), open_match, index);
            }
            if let Some(new) = difference.right
                && open_matches.len() < MAX_MATCHES
            {
                // There may be thousands, so keep only the fields that are shown.
                let entry =
                    Entry { size: new.size, mode: new.mode, mtime_ns: new.mtime_ns, ..Entry::inline(new.kind, "") };
                open_matches.insert(difference.key, OpenMatch { entry, first_state: index });
            }
        }
        drop(differences);
        previous_reader = reader;
    }
    for (key, open_match) in open_matches {
        close_match(key, open_match, range.end);
    }
    Ok(())
}
