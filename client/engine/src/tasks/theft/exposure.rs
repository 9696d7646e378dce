//! Searches a vault for its own words. Versions before 0.3 backed a recovery sheet up like any file, and a mount or a
//! gateway still stores one. A locked machine could read it there.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use crate::archive::{SEARCHED, Secret, Secrets};
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::{Entry, Kind};
use crate::vault::snapshot::Snapshot;
use crate::{human, vault};

/// How long the files are listed, and then read.
const DEADLINE: Duration = Duration::from_secs(120);

/// Most files that wait to be read, and how many are read at once.
const CANDIDATES: usize = 100_000;
const AT_ONCE: usize = 16;

/// Files whose names have one of these are read first.
const HINTS: [&str; 8] = ["potluck", "sheet", "recover", "words", "phrase", "key", "secret", "vault"];

/// A file with the vault's words.
#[derive(Debug, Serialize)]
pub struct Exposed {
    /// As it is shown.
    pub path: String,
    /// The ids of the snapshots that have it.
    pub snapshots: Vec<String>,
    /// It is among the present files.
    pub present: bool,
}

/// What a search has found.
#[derive(Debug, Default, Serialize)]
pub struct Exposure {
    /// The files.
    pub files: Vec<Exposed>,
    /// Every file that might have them was read.
    pub complete: bool,
}

/// Each version of a small file, the likeliest first. The last number tells versions apart.
type Candidates = BTreeMap<(u8, Bytes, u64), Entry>;

fn unlikeliness(key: &[u8]) -> u8 {
    let name = String::from_utf8_lossy(vault::path::name(key)).to_lowercase();
    let is_text = name.ends_with(".txt") || !name.contains('.');
    2 * u8::from(!HINTS.iter().any(|hint| name.contains(hint))) + u8::from(!is_text)
}

/// Returns false if it has left some out.
async fn list(session: &Session, states: &[State], into: &mut Candidates) -> Result<bool, SessionError> {
    let mut number = 0;
    let mut has_all = true;
    for pair in states.windows(2) {
        let [older, newer] = [0, 1].map(|at| session.reader(&pair[at]).with_catalog());
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            let is_new = |new: &Entry| {
                difference.left.as_ref().is_none_or(|old| !session.snapshot_list().same_content(old, new))
            };
            let new = difference.right.clone().filter(|new| new.kind == Kind::File && SEARCHED.contains(&new.size));
            if let Some(new) = new.filter(is_new) {
                number += 1;
                into.insert((unlikeliness(&difference.key), difference.key, number), new);
                has_all &= into.len() <= CANDIDATES || into.pop_last().is_none();
            }
        }
    }
    Ok(has_all)
}

async fn locate(
    session: &Session,
    (state, kept): (&State, &[ListedSnapshot]),
    (key, entry): (&Bytes, &Entry),
) -> Exposed {
    // A snapshot that cannot be read now may have it.
    let has = async |state: &State| match session.reader(state).with_catalog().get(key).await {
        Ok(there) => there.is_some_and(|there| session.snapshot_list().same_content(&there, entry)),
        Err(_) => true,
    };
    let mut snapshots = Vec::new();
    for one in kept {
        snapshots.extend(has(&state.at(&one.snapshot)).await.then(|| one.id.clone()));
    }
    Exposed { path: human::name(key).to_string(), snapshots, present: has(state).await }
}

impl Exposure {
    /// Reads the small files of all snapshots and the present ones, for some minutes at most.
    pub async fn search(session: &Session) -> Result<Self, SessionError> {
        let state = session.state().await?;
        let (mut kept, unlisted) = session.snapshot_list().readable(&state).await?;
        // Neighbours then differ little.
        kept.sort_by_key(|one| (one.snapshot.device, one.snapshot.paths.clone()));
        let mut states = vec![state.at(&Snapshot::default()), state.clone()];
        states.extend(kept.iter().map(|one| state.at(&one.snapshot)));
        let mut candidates = Candidates::new();
        let listed = timeout_at(Instant::now() + DEADLINE, list(session, &states, &mut candidates)).await;
        let mut complete = unlisted.lost == 0 && matches!(listed, Ok(Ok(true)));

        let reader = session.reader(&state);
        let secrets = Secrets::of(session);
        let over = Instant::now() + DEADLINE;
        let read = |((_, key, _), entry): ((u8, Bytes, u64), Entry)| {
            let file = reader.open(entry.clone());
            async move { (file.read_at(0, entry.size as usize).await, key, entry) }
        };
        let mut left = candidates.len();
        let mut found = Vec::new();
        let mut reads = stream::iter(candidates).map(read).buffer_unordered(AT_ONCE);
        while let Ok(Some((bytes, key, entry))) = timeout_at(over, reads.next()).await {
            (left, complete) = (left - 1, complete && bytes.is_ok());
            let is_known =
                found.iter().any(|(other, known)| *other == key && session.snapshot_list().same_content(known, &entry));
            if !is_known && bytes.is_ok_and(|bytes| secrets.find(&bytes) == Some(Secret::Words)) {
                found.push((key, entry));
            }
        }
        drop(reads);
        let mut files = Vec::new();
        for (key, entry) in &found {
            files.push(locate(session, (&state, &kept), (key, entry)).await);
        }
        Ok(Self { files, complete: complete && left == 0 })
    }
}
