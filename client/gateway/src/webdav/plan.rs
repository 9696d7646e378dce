//! The changes that one WebDAV request has planned, and their atomic commit on the vault's latest files.
//!
//! A `key` is a path in the vault's tree, and a `change` is a transaction on that tree. *Notes* are a file's string
//! attributes, which hold its checksums and WebDAV properties.

use axum::http::StatusCode;
use bytes::Bytes;
use potluck_engine::session::objects::{ObjectTransaction, UploadedObject};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind};

use super::checksums;
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;

/// One change. Its keys have no slash at the end, whatever they name.
pub(super) enum PlanStep {
    /// Writes an uploaded file, with its checksums.
    Write(Bytes, Box<UploadedObject>, String),
    /// Makes an empty file, unless there is one.
    Touch(Bytes),
    MakeFolder(Bytes),
    /// Removes a file, or a folder with its contents.
    Remove(Bytes),
    /// Copies a file or a folder from the first path to the second.
    Copy(Bytes, Bytes),
    /// Moves a file or a folder from the first path to the second.
    Move(Bytes, Bytes),
    /// Sets or removes notes.
    SetProperties(Bytes, Vec<(String, Option<String>)>),
}

/// All changes of one request.
#[derive(Default)]
pub(super) struct ChangePlan {
    pub(super) steps: Vec<PlanStep>,
    /// For a conditional request: the key and the entry against which the conditions were checked. The commit fails if
    /// the entry has changed.
    pub(super) expected: Option<(Bytes, Option<Entry>)>,
    /// The modification time that the client has sent.
    pub(super) mtime_ns: Option<i64>,
}

impl ChangePlan {
    /// Applies all steps in one transaction. Returns the entry of the file that was written, if any.
    pub(super) async fn commit(self, caller: &Caller) -> GatewayResult<Option<Entry>> {
        let mut change = caller.change().await?;
        let applied = self.apply(caller, &mut change).await;
        change.end(applied).await
    }

    async fn apply(self, caller: &Caller, change: &mut ObjectTransaction) -> GatewayResult<Option<Entry>> {
        if let Some((key, entry)) = &self.expected
            && change.get(key).await?.as_ref().map(Entry::identity) != entry.as_ref().map(Entry::identity)
        {
            return Err(GatewayError::precondition_failed());
        }
        let objects = caller.objects();
        let mut written = None;
        let with_mtime = |entry: Entry| Entry { mtime_ns: self.mtime_ns.unwrap_or(entry.mtime_ns), ..entry };
        for step in self.steps {
            match step {
                PlanStep::Write(key, file, sums) => {
                    let entry = with_mtime(caller.store.with_current_time(caller.take(change, &key, *file).await?));
                    let old = change.get(&key).await?.filter(|old| old.kind == EntryKind::File);
                    let mut notes = old.as_ref().map(|old| objects.notes(old)).unwrap_or_default();
                    // Keep the WebDAV properties, whose names have the form `{namespace}name`. Other notes describe the
                    // old contents.
                    notes.retain(|name, _| name.starts_with('{'));
                    notes.insert(checksums::NOTE.into(), sums);
                    let entry =
                        objects.with_notes(Entry { mode: old.map_or(entry.mode, |old| old.mode), ..entry }, &notes);
                    caller.put(change, key, written.insert(entry).clone()).await?;
                }
                PlanStep::Touch(key) if change.get(&key).await?.is_some() => {}
                PlanStep::Touch(key) => {
                    caller.put(change, key, caller.store.with_current_time(Entry::inline(EntryKind::File, ""))).await?
                }
                PlanStep::MakeFolder(key) => caller.ensure_folder(change, &path::dir_of(&key)).await?,
                PlanStep::Remove(key) => _ = remove(caller, change, &key).await?,
                PlanStep::Copy(from, to) => {
                    let entries = entries_at(change, &from, ObjectTransaction::MAX_CHANGED_KEYS).await?;
                    write_entries(caller, change, entries, &from, &to).await?;
                }
                PlanStep::Move(from, to) => {
                    let entries = remove(caller, change, &from).await?;
                    write_entries(caller, change, entries, &from, &to).await?;
                }
                PlanStep::SetProperties(key, changes) => {
                    caller.require(AccessRights::ReadWrite)?;
                    // If the first entry at or below the path has another key, the path is a folder, whose key ends in
                    // a slash.
                    let (first, _) = entries_at(change, &key, 0).await?.pop().ok_or_else(GatewayError::missing)?;
                    let key = if first == key { key } else { path::dir_of(&key) };
                    let entry = change.get(&key).await?.unwrap_or_else(|| caller.store.with_current_time(Entry::dir()));
                    let mut notes = objects.notes(&entry);
                    for (name, value) in changes {
                        match value {
                            Some(value) => notes.insert(name, value),
                            None => notes.remove(&name),
                        };
                    }
                    caller.put(change, key, objects.with_notes(with_mtime(entry), &notes)).await?;
                }
            }
        }
        Ok(written)
    }
}

/// Returns the file with this key, or the entries below the folder with this key. Returns one more than `most` if there
/// are too many.
async fn entries_at(change: &ObjectTransaction, key: &Bytes, most: usize) -> GatewayResult<Vec<(Bytes, Entry)>> {
    Ok(match change.get(key).await? {
        Some(entry) => vec![(key.clone(), entry)],
        None => change.list(&path::dir_of(key), most + 1).await?,
    })
}

/// Removes a file or a whole folder, and returns the removed entries. The parent folder stays even if it is empty now.
async fn remove(caller: &Caller, change: &mut ObjectTransaction, key: &Bytes) -> GatewayResult<Vec<(Bytes, Entry)>> {
    let entries = entries_at(change, key, ObjectTransaction::MAX_CHANGED_KEYS).await?;
    for (key, _) in &entries {
        caller.remove(change, key.clone())?;
    }
    if !entries.is_empty() {
        caller.ensure_folder(change, path::parent(key)).await?;
    }
    Ok(entries)
}

/// Writes the `entries` that were below `from` to `to`. Anything to be overwritten was removed by an earlier step, so
/// an entry at `to` is from a concurrent request.
async fn write_entries(
    caller: &Caller,
    change: &mut ObjectTransaction,
    entries: Vec<(Bytes, Entry)>,
    from: &Bytes,
    to: &Bytes,
) -> GatewayResult {
    if entries.is_empty() || to.starts_with(&path::dir_of(from)) {
        return Err(GatewayError::new(
            StatusCode::CONFLICT,
            "the source is gone, or one path is in the other. Nothing was changed",
        ));
    }
    if !entries_at(change, to, 0).await?.is_empty() {
        return Err(GatewayError::precondition_failed());
    }
    for (key, entry) in entries {
        caller.put(change, [to, &key[from.len()..]].concat().into(), entry).await?;
    }
    Ok(())
}
