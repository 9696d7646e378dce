//! The changes that one WebDAV request has planned, and their atomic commit on the vault's latest files.
//!
//! A `vault_path` is a full path in the vault's tree. The path of a folder's entry ends in a slash, which
//! `path::dir_of` appends. *Notes* are a file's string attributes, which hold its checksums and WebDAV properties.

use axum::http::StatusCode;
use bytes::Bytes;
use potluck_engine::session::objects::{ObjectNotes, ObjectTransaction, UploadedObject};
use potluck_engine::vault::path;
use potluck_engine::{Entry, EntryKind};

use super::checksums;
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;

/// One change. Its paths never end in a slash, because a WebDAV path may name either a file or a folder.
pub(super) enum PlanStep {
    /// Writes an uploaded file.
    Write {
        vault_path: Bytes,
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
        vault_path: Bytes,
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
    pub(super) vault_path: Bytes,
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
            let current_entry = transaction.get(&expected.vault_path).await?;
            if current_entry.as_ref().map(Entry::identity) != expected.entry.as_ref().map(Entry::identity) {
                return Err(GatewayError::precondition_failed());
            }
        }
        let mut written_entry = None;
        for step in self.steps {
            match step {
                PlanStep::Write { vault_path, file, checksums } => {
                    written_entry =
                        Some(write_file(caller, transaction, vault_path, *file, checksums, self.mtime_ns).await?);
                }
                PlanStep::Touch(vault_path) => touch(caller, transaction, vault_path).await?,
                PlanStep::MakeFolder(vault_path) => {
                    caller.ensure_folder(transaction, &path::dir_of(&vault_path)).await?
                }
                PlanStep::Remove(vault_path) => {
                    remove(caller, transaction, &vault_path).await?;
                }
                PlanStep::Copy { from, to } => {
                    let entries = entries_at(transaction, &from, ObjectTransaction::MAX_CHANGED_KEYS + 1).await?;
                    write_entries(caller, transaction, entries, &from, &to).await?;
                }
                PlanStep::Move { from, to } => {
                    let entries = remove(caller, transaction, &from).await?;
                    write_entries(caller, transaction, entries, &from, &to).await?;
                }
                PlanStep::SetProperties { vault_path, edits } => {
                    set_properties(caller, transaction, vault_path, edits, self.mtime_ns).await?;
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
    vault_path: Bytes,
    file: UploadedObject,
    checksums: String,
    mtime_ns: Option<i64>,
) -> GatewayResult<Entry> {
    let mut entry = caller.store.with_fresh_metadata(caller.store_upload(transaction, &vault_path, file).await?);
    entry.mtime_ns = mtime_ns.unwrap_or(entry.mtime_ns);

    let mut notes = ObjectNotes::new();
    if let Some(old_entry) = transaction.get(&vault_path).await?
        && old_entry.kind == EntryKind::File
    {
        entry.mode = old_entry.mode;
        // WebDAV properties have names of the form `{namespace}name`. All other notes describe the old contents.
        notes = caller.objects().notes(&old_entry);
        notes.retain(|name, _| name.starts_with('{'));
    }
    notes.insert(checksums::NOTE.into(), checksums);

    let entry = caller.objects().with_notes(entry, &notes);
    caller.put(transaction, vault_path, entry.clone()).await?;
    Ok(entry)
}

/// Makes an empty file, unless there is one.
async fn touch(caller: &Caller, transaction: &mut ObjectTransaction, vault_path: Bytes) -> GatewayResult {
    if transaction.get(&vault_path).await?.is_some() {
        return Ok(());
    }
    let empty_file = caller.store.with_fresh_metadata(Entry::inline(EntryKind::File, ""));
    caller.put(transaction, vault_path, empty_file).await
}

/// Edits the notes of a file or folder, and sets its modification time if one is given.
async fn set_properties(
    caller: &Caller,
    transaction: &mut ObjectTransaction,
    vault_path: Bytes,
    edits: Vec<NoteEdit>,
    mtime_ns: Option<i64>,
) -> GatewayResult {
    caller.require(AccessRights::ReadWrite)?;
    let first_path = first_path_at(transaction, &vault_path).await?.ok_or_else(GatewayError::not_found)?;
    let is_file = first_path == vault_path;
    let entry_path = if is_file { vault_path } else { path::dir_of(&vault_path) };

    // A folder may exist only through its contents, without an entry of its own.
    let mut entry =
        transaction.get(&entry_path).await?.unwrap_or_else(|| caller.store.with_fresh_metadata(Entry::dir()));
    let mut notes = caller.objects().notes(&entry);
    for NoteEdit { name, value } in edits {
        match value {
            Some(value) => notes.insert(name, value),
            None => notes.remove(&name),
        };
    }
    entry.mtime_ns = mtime_ns.unwrap_or(entry.mtime_ns);
    caller.put(transaction, entry_path, caller.objects().with_notes(entry, &notes)).await
}

/// Returns the file at `vault_path`. If a folder is there, returns up to `limit` entries of it and its descendants.
///
/// To get a whole folder, callers ask for one entry more than a transaction may change. A folder that is too large then
/// fails the transaction, instead of being changed in part.
async fn entries_at(
    transaction: &ObjectTransaction,
    vault_path: &Bytes,
    limit: usize,
) -> GatewayResult<Vec<(Bytes, Entry)>> {
    Ok(match transaction.get(vault_path).await? {
        Some(entry) => vec![(vault_path.clone(), entry)],
        None => transaction.list(&path::dir_of(vault_path), limit).await?,
    })
}

/// Returns the path of the first entry at or below `vault_path`; `None` if neither a file nor a folder is there.
async fn first_path_at(transaction: &ObjectTransaction, vault_path: &Bytes) -> GatewayResult<Option<Bytes>> {
    Ok(entries_at(transaction, vault_path, 1).await?.pop().map(|(first_path, _)| first_path))
}

/// Removes a file or a whole folder, and returns the removed entries. The parent folder stays even if it is empty now.
async fn remove(
    caller: &Caller,
    transaction: &mut ObjectTransaction,
    vault_path: &Bytes,
) -> GatewayResult<Vec<(Bytes, Entry)>> {
    let entries = entries_at(transaction, vault_path, ObjectTransaction::MAX_CHANGED_KEYS + 1).await?;
    for (entry_path, _) in &entries {
        caller.remove(transaction, entry_path.clone())?;
    }
    if !entries.is_empty() {
        caller.ensure_folder(transaction, path::parent(vault_path)).await?;
    }
    Ok(entries)
}

/// Writes the `entries` of a copy or move, with the prefix `from` of their paths replaced by `to`.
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
    // An earlier step has removed whatever the client meant to overwrite. So an entry here is a concurrent request's.
    if first_path_at(transaction, to).await?.is_some() {
        return Err(GatewayError::precondition_failed());
    }
    for (vault_path, entry) in entries {
        caller.put(transaction, [to, &vault_path[from.len()..]].concat().into(), entry).await?;
    }
    Ok(())
}
