//! A transaction on the gateways' object store: one caller reads the newest live files and changes them atomically. A
//! *key* is a path in the vault's tree.
//!
//! All callers share one `Writer`. A transaction adds to that writer's buffered changes, and `end` waits for the commit
//! that includes them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::error::ObjectError;
use super::incoming::UploadedObject;
use super::shared_writer::WriterGuard;
use crate::session::write::{dedup, splice};
use crate::session::{SessionError, Writer};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::{path, tree};

type ObjectFuture<'a, T> = BoxFuture<'a, Result<T, ObjectError>>;

/// What the writer had buffered for a key before a transaction changed it.
enum EarlierChange {
    Unbuffered,
    /// An entry to put, or `None` for a removal.
    Buffered(Option<Entry>),
}

/// A transaction on the live files. It has exclusive use of the shared writer, and dropping it rolls it back.
///
/// Only put entries whose contents come from this transaction's `get`, `list`, `store_file` or `concatenate`. Contents
/// from an earlier `ObjectStore::view` may have been pruned since.
pub struct ObjectTransaction {
    guard: WriterGuard,
    /// What a rollback restores, for each changed key.
    undo: BTreeMap<Bytes, EarlierChange>,
}

impl ObjectTransaction {
    /// Maximum keys that one transaction may change.
    pub const MAX_CHANGED_KEYS: usize = 200_000;

    /// The error for a transaction that exceeds `MAX_CHANGED_KEYS`.
    pub const TOO_MANY_KEYS: ObjectError =
        ObjectError::LimitExceeded("that is too many files at once: do it folder by folder");

    pub(super) fn new(mut guard: WriterGuard) -> Self {
        // Clear the writer's cache of the last checked directory, which `set` does not maintain.
        guard.open.writer.checked_dir = Bytes::new();
        Self { guard, undo: BTreeMap::new() }
    }

    fn writer(&self) -> &Writer {
        &self.guard.open.writer
    }

    /// Returns the entry at exactly this key.
    pub fn get<'a>(&'a self, key: &'a [u8]) -> ObjectFuture<'a, Option<Entry>> {
        Box::pin(async { Ok(self.writer().get(key).await?) })
    }

    /// Returns the first `limit` entries whose keys begin with `prefix`.
    pub fn list<'a>(&'a self, prefix: &'a Bytes, limit: usize) -> ObjectFuture<'a, Vec<(Bytes, Entry)>> {
        Box::pin(async move {
            let writer = self.writer();
            // Take the tree's entries that no buffered change overrides, and then the buffered entries.
            let mut found = Vec::new();
            let mut scan = tree::Scan::new(&writer.session.inner.keys, &writer.working.files, prefix.clone());
            while found.len() < limit
                && let Some((key, entry)) = scan.next(&writer.upload).await?
            {
                if !writer.changes.contains_key(&key) {
                    found.push((key, entry));
                }
            }
            let changed = writer.changes.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(prefix));
            found.extend(changed.filter_map(|(key, entry)| Some((key.clone(), entry.clone()?))).take(limit));
            found.sort_by(|left, right| left.0.cmp(&right.0));
            found.truncate(limit);
            Ok(found)
        })
    }

    /// Finishes storing an uploaded file and returns its entry, without mode and modification time.
    pub fn store_file(&mut self, file: UploadedObject) -> ObjectFuture<'_, Entry> {
        Box::pin(file.into_entry(&mut self.guard.open))
    }

    /// Concatenates ranges of other files and returns the new entry. Only chunks that a range cuts are stored again.
    pub fn concatenate<'a>(&'a mut self, parts: &'a [(Entry, Range<u64>)]) -> ObjectFuture<'a, Entry> {
        Box::pin(async {
            let (size, content) = match splice::concatenate(&mut self.guard.open.writer, parts).await {
                // An unreadable source file leaves the writer intact, so it fails only this caller.
                Err(error @ SessionError::Read(_)) => return Err(error.into()),
                result => self.guard.open.close_on_error(result)?,
            };
            Ok(Entry { size, content, ..Entry::inline(EntryKind::File, Bytes::new()) })
        })
    }

    /// Returns whether an entry may be put at `key` without making one name both a file and a folder.
    pub fn can_put<'a>(&'a self, key: &'a Bytes) -> ObjectFuture<'a, bool> {
        Box::pin(async {
            match self.writer().check_put(key).await {
                Err(SessionError::WrongKind { .. }) => Ok(false),
                found => Ok(found.map(|_| true)?),
            }
        })
    }

    /// Puts an entry at a path. A folder's path ends in `/`.
    pub fn put(&mut self, key: Bytes, entry: Entry) -> ObjectFuture<'_, ()> {
        Box::pin(async move {
            let key = if entry.kind == EntryKind::Dir { path::dir(key) } else { path::file(key) };
            let key = key.and_then(|key| path::check_key(&key).map(|()| key)).map_err(SessionError::from)?;
            entry.check().map_err(|_| ObjectError::LimitExceeded("the file's metadata is too long"))?;
            self.writer().check_put(&key).await?;
            self.set(key, Some(entry))
        })
    }

    /// Points the file at `key` to the chunks of `copy`, if that has the same bytes and is the only one of the two that
    /// can be read. The file keeps its metadata.
    pub fn repair(&mut self, key: Bytes, copy: Entry) -> ObjectFuture<'_, ()> {
        Box::pin(async move {
            let writer = self.writer();
            let Some(old) = writer.get(&key).await? else { return Ok(()) };
            let is_other_copy = old.content != copy.content && writer.session.snapshot_list().same_content(&old, &copy);
            if is_other_copy && !dedup::is_readable(writer, &old).await && dedup::is_readable(writer, &copy).await {
                self.set(key, Some(Entry { content: copy.content, ..old }))?;
            }
            Ok(())
        })
    }

    /// Removes the entry at exactly this key.
    pub fn remove(&mut self, key: Bytes) -> Result<(), ObjectError> {
        path::check_key(&key).map_err(SessionError::from)?;
        self.set(key, None)
    }

    /// Buffers a change in the writer, and remembers how to roll it back. `None` removes the entry.
    fn set(&mut self, key: Bytes, entry: Option<Entry>) -> Result<(), ObjectError> {
        let before = self.guard.open.writer.changes.insert(key.clone(), entry);
        self.undo.entry(key).or_insert(before.map_or(EarlierChange::Unbuffered, EarlierChange::Buffered));
        if self.undo.len() > Self::MAX_CHANGED_KEYS { Err(Self::TOO_MANY_KEYS) } else { Ok(()) }
    }

    /// Commits the transaction if `result` is `Ok`, and rolls it back otherwise.
    ///
    /// An `Err` also waits for the commit, because it may be based on another caller's change, which can still fail.
    pub async fn end<T, E: From<ObjectError>>(mut self, result: Result<T, E>) -> Result<T, E> {
        if result.is_ok() {
            // This leaves nothing for the drop below to roll back.
            self.undo.clear();
        }
        let outcome = self.guard.request_commit();
        drop(self);
        outcome.await.map_err(|_| ObjectError::Interrupted)??;
        result
    }
}

impl Drop for ObjectTransaction {
    fn drop(&mut self) {
        let changes = &mut self.guard.open.writer.changes;
        for (key, before) in std::mem::take(&mut self.undo) {
            match before {
                EarlierChange::Buffered(change) => changes.insert(key, change),
                EarlierChange::Unbuffered => changes.remove(&key),
            };
        }
    }
}
