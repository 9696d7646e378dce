//! Resolves a path that the user has typed to an entry of the vault or of a snapshot.
//!
//! The same name can have several spellings: Unicode normalization differs between systems, and Windows ignores case.

use std::ffi::OsStr;
use std::path::Path;

use bytes::Bytes;

use crate::archive::{databases, paths};
use crate::file_group::JOURNAL_SUFFIXES;
use crate::human;
use crate::os::{NameBytes, names};
use crate::session::{Reader, SessionError};
use crate::vault::entry::{Entry, EntryKind, TARGET_LIMIT};
use crate::vault::path;

/// Looks up a path exactly as typed, and then in its other spellings. Fails with `NotFound` if it is missing.
pub async fn find(reader: &Reader, path: &OsStr) -> Result<(Bytes, Entry), SessionError> {
    let found = match reader.lookup(path.as_bytes()).await? {
        None if has_other_spellings(path.as_bytes()) => {
            reader.lookup(stored_spelling(reader, &names::stored(path.as_ref())).await?).await?
        }
        found => found,
    };
    found.ok_or_else(|| SessionError::NotFound(human::key(path.as_bytes())))
}

/// Like [`find`], but also accepts a relative local path or one through symbolic links, as `backup` does.
pub async fn find_local_path(reader: &Reader, path: &OsStr) -> Result<(Bytes, Entry), SessionError> {
    match find(reader, path).await {
        Err(SessionError::NotFound(_) | SessionError::Path(_)) => {
            let [_, followed] = paths::absolute(Path::new(path));
            find(reader, paths::as_stored(&followed).as_os_str()).await
        }
        found => found,
    }
}

/// Returns the target of a symbolic link, or `None` for any other entry.
pub async fn link_target(reader: &Reader, entry: &Entry) -> Result<Option<Bytes>, SessionError> {
    Ok(match entry.kind {
        EntryKind::Symlink => Some(reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?),
        _ => None,
    })
}

/// Returns whether the vault may spell `name` differently: `ü` is one code point on Linux and two on macOS, and Windows
/// ignores case.
fn has_other_spellings(name: &[u8]) -> bool {
    names::IGNORES_CASE || !name.is_ascii()
}

/// Replaces each component of `typed` with the spelling that the vault uses.
async fn stored_spelling(reader: &Reader, typed: &[u8]) -> Result<Vec<u8>, SessionError> {
    let mut path = Vec::new();
    for name in typed.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        let mut listing = reader.list(&path)?;
        path = paths::join(&path, name);
        if !has_other_spellings(name) || reader.lookup(&path).await?.is_some() {
            continue;
        }
        while let Some(listed) = listing.next().await? {
            if paths::folded(path::name(&listed.key)) == paths::folded(name) {
                path = listed.key.to_vec();
                break;
            }
        }
    }
    Ok(path)
}

/// Returns whether a file may be an SQLite database and has a non-empty journal next to it.
pub async fn has_sqlite_journal(reader: &Reader, key: &[u8], entry: &Entry) -> Result<bool, SessionError> {
    if !databases::may_be_database(entry.size) {
        return Ok(false);
    }
    for log in JOURNAL_SUFFIXES.iter() {
        if reader.get(&[key, log.as_bytes()].concat()).await?.is_some_and(|log| log.size > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}
