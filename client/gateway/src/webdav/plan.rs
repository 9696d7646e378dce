//! The changes that one WebDAV request has planned, and their atomic commit on the vault's latest files.
//!
//! A `path_key` is a path in the vault's tree. The key of a folder's entry ends in a slash, which `path::dir_of`
//! appends to a step's path key. *Notes* are a file's string attributes, which hold its checksums and WebDAV
//! properties.

use axum::http::StatusCode;
use bytes::Bytes;
use potluck_engine::session::objects::{ObjectNotes, ObjectTransaction, UploadedObject};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind};

use super::checksums;
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;

/// One change. Its path keys never end in a slash, because a WebDAV path may name either a file or a folder.
pub(super) enum PlanStep {
    /// Writes an uploaded file.
    Write {
        path_key: Bytes,
        file: Box<UploadedObject>,
        checksums: String,
    },
    /// Makes an empty file, unless there is one.
    Touch(Bytes),
    MakeFolder(Bytes),
    /// Removes a file, or a folder with its contents.
    Remove(Bytes),
    /// Copies a file, or a folder with its contents.
    Copy {
        from: Bytes,
        to: Bytes,
    },
    /// Moves a file, or a folder with its contents.
    Move {
        from: Bytes,
        to: Bytes,
    },
    /// Sets or removes the notes of a file or folder.
    SetProperties {
        path_key: Bytes,
        edits: Vec<NoteEdit>,
    },
}

/// Sets a note, or removes it if `value` is `None`.
pub(super) struct NoteEdit {
    pub(super) name: String,
    pub(super) value: Option<String>,
}

/// The entry against which a conditional request was checked. The commit fails if that entry has changed since.
pub(super) struct Precondition {
    pub(super) path_key: Bytes,
    /// `None` if there was no file.
    pub(super) entry: Option<Entry>,
}

/// All changes of one request.
#[derive(Default)]
pub(super) struct ChangePlan {
    pub(super) steps: Vec<PlanStep>,
    pub(super) precondition: Option<Precondition>,
    /// The modification time that the client has sent.
    pub(super) mtime_ns: Option<i64>,
}

impl ChangePlan {
    /// Applies all steps in one transaction, which is committed only if all of them succeed. Returns the entry of the
    /// file that was written, if any.
    pub(super) async fn commit(self, caller: &Caller) -> GatewayResult<Option<Entry>> {
        let mut transaction = caller.begin_transaction().await?;
        let result = self.apply(caller, &mut transaction).await;
        transaction.end(result).await
    }

    async fn apply(self, caller: &Caller, transaction: &mut ObjectTransaction) -> GatewayResult<Option<Entry>> {
        if let Some(expected) = &self.precondition {
            let current_entry = transaction.get(&expected.path_key).await?;
            if current_entry.as_ref().map(Entry::identity) != expected.entry.as_ref().map(Entry::identity) {
                return Err(GatewayError::precondition_failed());
            }
        }
        let mut written_entry = None;
        for step in self.steps {
            match step {
                PlanStep::Write { path_key, file, checksums } => {
                    written_entry =
                        Some(write_file(caller, transaction, path_key, *file, checksums, self.mtime_ns).await?);
                }
                PlanStep::Touch(path_key) => touch(caller, transaction, path_key).await?,
                PlanStep::MakeFolder(path_key) => caller.ensure_folder(transaction, &path::dir_of(&path_key)).await?,
                PlanStep::Remove(path_key) => {
                    remove(caller, transaction, &path_key).await?;
                }
                PlanStep::Copy { from, to } => {
                    let entries = entries_at(transaction, &from, ObjectTransaction::MAX_CHANGED_KEYS + 1).await?;
                    write_entries(caller, transaction, entries, &from, &to).await?;
                }
                PlanStep::Move { from, to } => {
                    let entries = remove(caller, transaction, &from).await?;
                    write_entries(caller, transaction, entries, &from, &to).await?;
                }
                PlanStep::SetProperties { path_key, edits } => {
                    set_properties(caller, transaction, path_key, edits, self.mtime_ns).await?;
                }
            }
        }
        Ok(written_entry)
    }
}

/// Writes an uploaded file, and returns its entry. A file that it replaces passes on its mode and WebDAV properties.
async fn write_file(
    caller: &Caller,
    transaction: &mut ObjectTransaction,
    path_key: Bytes,
    file: UploadedObject,
    checksums: String,
    mtime_ns: Option<i64>,
) -> GatewayResult<Entry> {
    let mut entry = caller.store.with_fresh_metadata(caller.store_upload(transaction, &path_key, file).await?);
    entry.mtime_ns = mtime_ns.unwrap_or(entry.mtime_ns);

    let mut notes = ObjectNotes::new();
    if let Some(old_entry) = transaction.get(&path_key).await?
        && old_entry.kind == EntryKind::File
    {
        entry.mode = old_entry.mode;
        // WebDAV properties have names of the form `{namespace}name`. All other notes describe the old contents.
        notes = caller.objects().notes(&old_entry);
        notes.retain(|name, _| name.starts_with('{'));
    }
    notes.insert(checksums::NOTE.into(), checksums);

    let entry = caller.objects().with_notes(entry, &notes);
    caller.put(transaction, path_key, entry.clone()).await?;
    Ok(entry)
}

/// Makes an empty file, unless there is one.
async fn touch(caller: &Caller, transaction: &mut ObjectTransaction, path_key: Bytes) -> GatewayResult {
    if transaction.get(&path_key).await?.is_some() {
        return Ok(());
    }
    let empty_file = caller.store.with_fresh_metadata(Entry::inline(EntryKind::File, ""));
    caller.put(transaction, path_key, empty_file).await
}

/// Edits the notes of a file or folder, and sets its modification time if one is given.
async fn set_properties(
    caller: &Caller,
    transaction: &mut ObjectTransaction,
    path_key: Bytes,
    edits: Vec<NoteEdit>,
    mtime_ns: Option<i64>,
) -> GatewayResult {
    caller.require(AccessRights::ReadWrite)?;
    let first_key = first_key_at(transaction, &path_key).await?.ok_or_else(GatewayError::not_found)?;
    let is_file = first_key == path_key;
    let entry_key = if is_file { path_key } else { path::dir_of(&path_key) };

    // A folder may exist only through its contents, without an entry of its own.
    let mut entry =
        transaction.get(&entry_key).await?.unwrap_or_else(|| caller.store.with_fresh_metadata(Entry::dir()));
    let mut notes = caller.objects().notes(&entry);
    for NoteEdit { name, value } in edits {
        match value {
            Some(value) => notes.insert(name, value),
            None => notes.remove(&name),
        };
    }
    entry.mtime_ns = mtime_ns.unwrap_or(entry.mtime_ns);
    caller.put(transaction, entry_key, caller.objects().with_notes(entry, &notes)).await
}

/// Returns the file at `path_key` or else, up to `limit`, the entries of the folder there and of all that it contains.
///
/// To get a whole folder, callers ask for one entry more than a transaction may change. A folder that is too large then
/// fails the transaction, instead of being changed in part.
async fn entries_at(
    transaction: &ObjectTransaction,
    path_key: &Bytes,
    limit: usize,
) -> GatewayResult<Vec<(Bytes, Entry)>> {
    Ok(match transaction.get(path_key).await? {
        Some(entry) => vec![(path_key.clone(), entry)],
        None => transaction.list(&path::dir_of(path_key), limit).await?,
    })
}

/// Returns the key of the first entry at or below `path_key`; `None` if neither a file nor a folder is there.
async fn first_key_at(transaction: &ObjectTransaction, path_key: &Bytes) -> GatewayResult<Option<Bytes>> {
    Ok(entries_at(transaction, path_key, 1).await?.pop().map(|(first_key, _)| first_key))
}

/// Removes a file or a whole folder, and returns the removed entries. The parent folder stays even if it is empty now.
async fn remove(
    caller: &Caller,
    transaction: &mut ObjectTransaction,
    path_key: &Bytes,
) -> GatewayResult<Vec<(Bytes, Entry)>> {
    let entries = entries_at(transaction, path_key, ObjectTransaction::MAX_CHANGED_KEYS + 1).await?;
    for (entry_key, _) in &entries {
        caller.remove(transaction, entry_key.clone())?;
    }
    if !entries.is_empty() {
        caller.ensure_folder(transaction, path::parent(path_key)).await?;
    }
    Ok(entries)
}

/// Writes the `entries` that were below `from` to `to`. Anything to be overwritten was removed by an earlier step, so
/// an entry at `to` is from a concurrent request.
async fn write_entries(
    caller: &Caller,
    transaction: &mut ObjectTransaction,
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
    if first_key_at(transaction, to).await?.is_some() {
        return Err(GatewayError::precondition_failed());
    }
    for (path_key, entry) in entries {
        caller.put(transaction, [to, &path_key[from.len()..]].concat().into(), entry).await?;
    }
    Ok(())
}
