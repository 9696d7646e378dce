//! Searches the present files, their history and all snapshots for names.
//!
//! In a series of snapshots of the same paths, only the first is read whole. The others are read as differences.
//! All goes through the catalog, so a search downloads only what this machine has never seen.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Serialize, Serializer};

use super::json::entry_object;
use super::selection::SnapshotFilter;
use super::{Observer, TaskError};
use crate::archive::{Patterns, Unlisted, readable_snapshots};
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::Entry;
use crate::vault::snapshot::Snapshot;

/// Most versions of files that are found: memory stays bounded whatever the pattern.
pub const FOUND_LIMIT: usize = 100_000;

/// One version of a matching path.
#[derive(Debug, Clone)]
pub struct Match {
    /// The path.
    pub key: Bytes,
    /// Without its content.
    pub entry: Entry,
    /// For an earlier version of a present file: a time at which the vault had it, in milliseconds since 1970.
    pub at_ms: Option<u64>,
    /// Its snapshots have been forgotten, and the nodes keep them only until the vault's delay is over.
    pub forgotten: bool,
    row: Arc<[String]>,
    states: Range<usize>,
}

impl Match {
    /// The ids of the snapshots that have it, oldest first. There are none for a present file.
    #[must_use]
    pub fn snapshots(&self) -> &[String] {
        self.row.get(self.states.clone()).unwrap_or_default()
    }
}

impl Serialize for Match {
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
struct Row {
    states: Vec<State>,
    /// The snapshot of each state. Empty for the present files.
    ids: Arc<[String]>,
    /// Files that were searched already. The first state is read as a difference to them.
    searched: State,
}

fn series_of(one: &ListedSnapshot) -> (&String, &[Bytes]) {
    (&one.snapshot.host, &one.snapshot.paths)
}

/// The rows of the `listed` snapshots. They need not find again what the `searched` ones have.
fn rows_of(state: &State, listed: &[ListedSnapshot], searched: &[ListedSnapshot]) -> Vec<Row> {
    let mut series: BTreeMap<_, (Vec<State>, Vec<String>)> = BTreeMap::new();
    for one in listed {
        let (states, ids) = series.entry(series_of(one)).or_default();
        states.push(state.at(&one.snapshot));
        ids.push(one.id.clone());
    }
    let rows = series.into_iter().map(|(series, (states, ids))| {
        let like = searched.iter().rfind(|one| series_of(one) == series);
        Row { states, ids: ids.into(), searched: state.at(like.map_or(&Snapshot::default(), |one| &one.snapshot)) }
    });
    rows.collect()
}

/// The matches by path and time, and the parts that could not be read. The present files count only without a filter.
pub async fn find(
    session: &Session,
    state: &State,
    patterns: &mut Patterns,
    filter: &SnapshotFilter,
    observer: &dyn Observer,
) -> Result<(Vec<Match>, Unlisted), TaskError> {
    let listed = filter.among(&readable_snapshots(session, state, observer).await?)?;
    let state = &state.with_catalog();
    let past = session.history().past().await.with_catalog();
    let mut rows = rows_of(state, &listed, &[]);
    if filter.is_any() {
        let mut states = past.versions().await;
        states.push(state.clone());
        rows.push(Row { states, ids: Arc::default(), searched: state.at(&Snapshot::default()) });
    }
    if patterns.are_ambiguous() {
        search_all(session, &rows, patterns).await?;
        patterns.resolve();
    }
    let (mut found, unlisted) = search_all(session, &rows, patterns).await?;
    // Nobody has lost what cannot be read of a forgotten snapshot.
    let forgotten = filter.among(&past.forgotten(state).await?).unwrap_or_default();
    let forgotten = rows_of(state, &forgotten, if unlisted.why.is_none() { &listed } else { &[] });
    let (mut more, _) = search_all(session, &forgotten, patterns).await?;
    let version = |one: &Match| (one.key.clone(), one.entry.size, one.entry.mtime_ns);
    let known = HashSet::<_>::from_iter(found.iter().filter(|_| !more.is_empty()).map(version));
    more.retain(|one| !known.contains(&version(one)));
    found.extend(more.into_iter().map(|one| Match { forgotten: true, ..one }).take(FOUND_LIMIT - found.len()));
    found.sort_by(|left, right| (&left.key, left.entry.mtime_ns).cmp(&(&right.key, right.entry.mtime_ns)));
    Ok((found, unlisted))
}

/// The matches in all rows, and the parts that could not be read.
async fn search_all(
    session: &Session,
    rows: &[Row],
    patterns: &Patterns,
) -> Result<(Vec<Match>, Unlisted), SessionError> {
    let mut found = Vec::new();
    let mut unlisted = Unlisted::default();
    for row in rows {
        let before = found.len();
        let mut gaps = Unlisted::default();
        search(session, (row, 0..row.states.len()), patterns, &mut found, &mut gaps).await?;
        if gaps.why.is_some() {
            // A gap in one state hides its neighbours' entries there, so read each state separately.
            found.truncate(before);
            // The history is left out then: its states overlap too much, and nobody has lost what only they had.
            for number in if row.ids.is_empty() { row.states.len() - 1 } else { 0 }..row.states.len() {
                search(session, (row, number..number + 1), patterns, &mut found, &mut unlisted).await?;
            }
        }
    }
    Ok((found, unlisted))
}

/// Adds the matches in a part of one row of states.
async fn search(
    session: &Session,
    (row, part): (&Row, Range<usize>),
    patterns: &Patterns,
    found: &mut Vec<Match>,
    unlisted: &mut Unlisted,
) -> Result<(), SessionError> {
    // The matches in the previous state, each with the first state that had it.
    let mut there: BTreeMap<Bytes, (Entry, usize)> = BTreeMap::new();
    let mut add = |key: Bytes, entry: Entry, states: Range<usize>| {
        if found.len() < FOUND_LIMIT {
            let at_ms =
                (row.ids.is_empty() && states.end < row.states.len()).then(|| row.states[states.end - 1].committed_ms);
            found.push(Match { key, entry, at_ms, forgotten: false, row: row.ids.clone(), states });
        }
    };
    let mut before = session.reader(&row.searched);
    for (number, state) in part.clone().zip(&row.states[part.clone()]) {
        let reader = session.reader(state);
        let mut differences = before.differences(&reader);
        while let Some(difference) = unlisted.difference(&mut differences).await? {
            if !patterns.matches(&difference.key) {
                continue;
            }
            if let (Some(left), Some(right)) = (&difference.left, &difference.right)
                && left.mtime_ns == right.mtime_ns
                && session.snapshot_list().same_content(left, right)
            {
                continue;
            }
            if let Some((entry, since)) = there.remove(&difference.key) {
                add(difference.key.clone(), entry, since..number);
            }
            if let Some(entry) = difference.right.filter(|_| there.len() < FOUND_LIMIT) {
                // There may be thousands, so keep only the fields that are shown.
                let shown = Entry {
                    size: entry.size,
                    mode: entry.mode,
                    mtime_ns: entry.mtime_ns,
                    ..Entry::inline(entry.kind, "")
                };
                there.insert(difference.key, (shown, number));
            }
        }
        drop(differences);
        before = reader;
    }
    for (key, (entry, since)) in there {
        add(key, entry, since..part.end);
    }
    Ok(())
}
