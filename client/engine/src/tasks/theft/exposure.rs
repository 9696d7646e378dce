//! Searches a vault for files that contain its own recovery phrase.
//!
//! Versions before 0.3 backed up a recovery sheet like any other file, and a mount or a gateway still stores one. The
//! thief of a *locked* computer, which can read the vault but does not have the phrase, could find it there, and so
//! gain full control of the vault.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use crate::archive::{SEARCHED_FILE_SIZES, SecretFinder, SecretKind};
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::snapshot::Snapshot;
use crate::{human, vault};

/// The time limit for listing the files, and again for reading them.
const PHASE_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum numbers of files that are queued, and that are read concurrently.
const MAX_CANDIDATES: usize = 100_000;
const CONCURRENT_READS: usize = 16;

/// Files whose names contain one of these words are read first.
const NAME_HINTS: [&str; 8] = ["potluck", "sheet", "recover", "words", "phrase", "key", "secret", "vault"];

/// A file that contains the recovery phrase.
#[derive(Debug, Serialize)]
pub struct ExposedFile {
    /// The path, formatted for display.
    pub path: String,
    /// The ids of the snapshots that have it.
    pub snapshots: Vec<String>,
    /// Whether the file is among the live files.
    pub present: bool,
}

/// The result of a search for the recovery phrase.
#[derive(Debug, Default, Serialize)]
pub struct PhraseExposure {
    /// The files that contain the phrase.
    pub files: Vec<ExposedFile>,
    /// Whether every file that might contain the phrase was read.
    pub complete: bool,
}

/// The file versions to read, keyed by search rank, path, and a serial number that distinguishes versions.
type Candidates = BTreeMap<(u8, Bytes, u64), Entry>;

/// Ranks a file by its name, from 0 (most likely to be a recovery sheet) to 3. The order is: a text file with one of
/// the `NAME_HINTS`, any other file with a hint, a text file without one, and the rest.
fn search_rank(key: &[u8]) -> u8 {
    let name = String::from_utf8_lossy(vault::path::name(key)).to_lowercase();
    let is_text = name.ends_with(".txt") || !name.contains('.');
    let has_hint = NAME_HINTS.iter().any(|hint| name.contains(hint));
    match (has_hint, is_text) {
        (true, true) => 0,
        (true, false) => 1,
        (false, true) => 2,
        (false, false) => 3,
    }
}

/// Collects the small files that each state adds to the previous one. Returns false if the limit has dropped some.
async fn collect_candidates(
    session: &Session,
    states: &[State],
    candidates: &mut Candidates,
) -> Result<bool, SessionError> {
    let mut serial_number = 0;
    let mut has_all = true;
    for pair in states.windows(2) {
        let [older, newer] = [0, 1].map(|at| session.reader(&pair[at]).with_catalog());
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            let Some(new) = difference.right else { continue };
            if new.kind != EntryKind::File || !SEARCHED_FILE_SIZES.contains(&new.size) {
                continue;
            }
            let has_new_content =
                difference.left.as_ref().is_none_or(|old| !session.snapshot_list().same_content(old, &new));
            if has_new_content {
                serial_number += 1;
                candidates.insert((search_rank(&difference.key), difference.key, serial_number), new);
                if candidates.len() > MAX_CANDIDATES {
                    candidates.pop_last();
                    has_all = false;
                }
            }
        }
    }
    Ok(has_all)
}

/// Finds the snapshots that contain this version of a file, and whether it is a live file.
async fn locate(
    session: &Session,
    state: &State,
    all_snapshots: &[ListedSnapshot],
    key: &Bytes,
    entry: &Entry,
) -> ExposedFile {
    // A snapshot that cannot be read now may have it.
    let has_version = async |state: &State| match session.reader(state).with_catalog().get(key).await {
        Ok(stored) => stored.is_some_and(|stored| session.snapshot_list().same_content(&stored, entry)),
        Err(_) => true,
    };
    let mut snapshots = Vec::new();
    for listed_snapshot in all_snapshots {
        if has_version(&state.at(&listed_snapshot.snapshot)).await {
            snapshots.push(listed_snapshot.id.clone());
        }
    }
    ExposedFile { path: human::name(key).to_string(), snapshots, present: has_version(state).await }
}

impl PhraseExposure {
    /// Searches the small files of all snapshots and the live files. Gives up after about four minutes.
    pub async fn search(session: &Session) -> Result<Self, SessionError> {
        let state = session.state().await?;
        let (mut all_snapshots, unreadable) = session.snapshot_list().readable(&state).await?;
        // With this order, the diffs between neighbours are small.
        all_snapshots
            .sort_by_key(|listed_snapshot| (listed_snapshot.snapshot.device, listed_snapshot.snapshot.paths.clone()));
        // The first state is an empty tree, so that the first diff lists all live files.
        let mut states = vec![state.at(&Snapshot::default()), state.clone()];
        states.extend(all_snapshots.iter().map(|listed_snapshot| state.at(&listed_snapshot.snapshot)));
        let mut candidates = Candidates::new();
        let listed =
            timeout_at(Instant::now() + PHASE_TIMEOUT, collect_candidates(session, &states, &mut candidates)).await;
        let mut complete = unreadable.lost_entries == 0 && matches!(listed, Ok(Ok(true)));

        // Read the candidates, the most likely first, until the time is up.
        let reader = session.reader(&state);
        let secrets = SecretFinder::of(session);
        let deadline = Instant::now() + PHASE_TIMEOUT;
        let read = |((_, key, _), entry): ((u8, Bytes, u64), Entry)| {
            let file = reader.open(entry.clone());
            async move { (file.read_at(0, entry.size as usize).await, key, entry) }
        };
        let mut unread_count = candidates.len();
        let mut found = Vec::new();
        let mut reads = stream::iter(candidates).map(read).buffer_unordered(CONCURRENT_READS);
        while let Ok(Some((bytes, key, entry))) = timeout_at(deadline, reads.next()).await {
            unread_count -= 1;
            complete &= bytes.is_ok();
            let is_known =
                found.iter().any(|(other, known)| *other == key && session.snapshot_list().same_content(known, &entry));
            if !is_known && bytes.is_ok_and(|bytes| secrets.find(&bytes) == Some(SecretKind::RecoveryPhrase)) {
                found.push((key, entry));
            }
        }
        drop(reads);

        let mut files = Vec::new();
        for (key, entry) in &found {
            files.push(locate(session, &state, &all_snapshots, key, entry).await);
        }
        Ok(Self { files, complete: complete && unread_count == 0 })
    }
}
