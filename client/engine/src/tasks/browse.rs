//! Looks through all snapshots as a person does: by a part of a name, for deleted files, or along one file's versions.
//!
//! The newest comes first, and each hit is handed on as it is found. Nothing here changes the vault.

mod put_back;

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_proto::text;

pub use self::put_back::{Placing, PutBack};
use super::Unobserved;
use crate::archive::{Unlisted, readable_snapshots};
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;
use crate::vault::tree::Sieve;

/// The id of the present files.
pub const PRESENT: &str = "present";

/// Snapshots that are asked for a file at once.
const AT_ONCE: usize = 16;

/// A snapshot, or the present files.
#[derive(Clone)]
#[non_exhaustive]
pub struct Source {
    /// The snapshot's id, or [`PRESENT`].
    pub id: String,
    /// When it was made, in milliseconds since 1970.
    pub time_ms: u64,
    /// `None` for the present files.
    pub snapshot: Option<ListedSnapshot>,
    /// Its files.
    pub reader: Reader,
}

impl Source {
    /// All of a vault, the newest first. The present files come last.
    pub async fn all(session: &Session) -> Result<Vec<Self>, SessionError> {
        let state = session.state().await?;
        let listed = match readable_snapshots(session, &state, &Unobserved).await? {
            // The strict listing fails if the snapshots are only out of reach.
            none if none.is_empty() => session.snapshots(&state).await?,
            listed => listed,
        };
        let of = |kept| Self::of(session, &state, kept);
        let present =
            || Self { id: PRESENT.into(), time_ms: state.committed_ms, snapshot: None, reader: session.reader(&state) };
        Ok(listed.into_iter().rev().map(of).chain((state.files > 0).then(present)).collect())
    }

    /// The forgotten snapshots that the nodes keep until the vault's delay is over, the newest first.
    pub async fn forgotten(session: &Session) -> Result<Vec<Self>, SessionError> {
        let (state, past) = tokio::join!(session.state(), session.past());
        let state = state?;
        Ok(past.forgotten(&state).await?.into_iter().rev().map(|kept| Self::of(session, &state, kept)).collect())
    }

    fn of(session: &Session, state: &State, kept: ListedSnapshot) -> Self {
        let reader = session.reader(&state.at(&kept.snapshot));
        Self { id: kept.id.clone(), time_ms: kept.snapshot.time_ms, reader, snapshot: Some(kept) }
    }

    /// The machine whose files these are; `None` for the vault's own files.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.snapshot.as_ref().filter(|kept| !kept.snapshot.is_of_present_files()).map(|kept| &kept.snapshot.host[..])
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
#[non_exhaustive]
pub struct Query {
    /// A part of the name, in any case and either Unicode form.
    pub part: String,
    /// The key of the folder to look below.
    pub below: Bytes,
    /// Only what the newest backup of the same paths lacks.
    pub deleted: bool,
}

/// A path, with the newest source that has it.
#[non_exhaustive]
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

async fn is_in_any(sources: &[&Source], key: &[u8]) -> bool {
    for source in sources {
        if matches!(source.reader.get(key).await, Ok(Some(_))) {
            return true;
        }
    }
    false
}

/// Hands each matching path to `found` once, until that breaks off. Returns the parts that could not be read.
pub async fn search(
    sources: &[Source],
    query: &Query,
    mut found: impl FnMut(Hit<'_>) -> ControlFlow<()>,
) -> Result<Unlisted, SessionError> {
    let mut rows = BTreeMap::<_, Vec<&Source>>::new();
    for source in sources {
        let paths = source.host().and(source.snapshot.as_ref()).map(|kept| &kept.snapshot.paths);
        rows.entry((source.host(), paths)).or_default().push(source);
    }
    let mut rows = Vec::from_iter(rows.into_values());
    rows.iter_mut().for_each(|row| row.sort_by_key(|source| source.snapshot.is_some()));
    rows.sort_by_key(|row| std::cmp::Reverse(row[0].time_ms));
    let (part, mut seen, mut unlisted) = (folded(query.part.trim().as_bytes()), HashSet::new(), Unlisted::default());
    let fits = |key: &[u8]| key != query.below && has_part(path::name(key), &part);
    let mut is_enough =
        |hit: Hit<'_>| seen.insert((hit.source.host().map(String::from), hit.key.to_vec())) && found(hit).is_break();
    for (at, row) in rows.iter().enumerate() {
        // The machine may have backed up other folders since.
        let newest = Vec::from_iter(rows[..=at].iter().map(|row| row[0]).filter(|it| it.host() == row[0].host()));
        let mut sieve = Sieve::new(query.below.clone());
        for (age, source) in row.iter().enumerate() {
            let (reader, is_deleted) = (&source.reader, age > 0);
            sieve.begin(&reader.root, is_deleted || !query.deleted);
            while let Some(some) = sieve.next(reader, reader.keys(), &fits).await {
                for sifted in some {
                    match sifted {
                        Err((part, why)) => unlisted.add(Some(part), why.into())?,
                        Ok((key, _)) if is_deleted && is_in_any(&newest, &key).await => {}
                        Ok((key, entry)) => {
                            if is_enough(Hit { source, key, entry, is_deleted }) {
                                return Ok(unlisted);
                            }
                        }
                    }
                }
                tokio::task::consume_budget().await;
            }
        }
    }
    Ok(unlisted)
}

/// The contents that a file of this `host` has had, the newest first, each with the last source that had it. Also
/// counts the sources that cannot be read.
pub async fn versions<'a>(
    session: &Session,
    sources: &'a [Source],
    host: Option<&str>,
    key: &[u8],
) -> (Vec<(&'a Source, Entry)>, usize) {
    let mut sources = Vec::from_iter(sources.iter().filter(|source| source.host() == host));
    sources.sort_by_key(|source| source.snapshot.is_some());
    let asked = Vec::from_iter(sources.iter().map(|source| source.reader.get(key)));
    let found: Vec<_> = stream::iter(asked).buffered(AT_ONCE).collect().await;
    let unread = found.iter().filter(|entry| entry.is_err()).count();
    let mut all =
        Vec::from_iter(sources.into_iter().zip(found).filter_map(|(source, entry)| Some((source, entry.ok()??))));
    all.retain(|(_, entry)| entry.kind != Kind::Dir);
    all.dedup_by(|older, newer| session.same_content(&older.1, &newer.1));
    (all, unread)
}
