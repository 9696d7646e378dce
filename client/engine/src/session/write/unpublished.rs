//! Unpublished uploads: the data of files that a mount is still writing.
//!
//! Such a file is uploaded early, but others must not see it yet. So its entry (the *record*) is stored in the tree of
//! snapshots, where no reader lists it and every prune keeps its chunks. Layout: FORMAT.md, "Unpublished uploads".
//!
//! If the mount never finishes, the record is *published* as a *conflict copy*: a live file next to the original path,
//! with a label in its name.

use bytes::Bytes;
use potluck_proto::time_units::DAY_MS;

use super::writer::Writer;
use crate::session::{Session, SessionError, State};
use crate::vault::entry::Entry;
use crate::vault::merge::{MergeSide, UNFINISHED_LABEL, copy_name};
use crate::vault::path::{self, PATH_LIMIT};
use crate::vault::tree::{self, Root, Scan, TreeChange};
use crate::vault::{NodeStore, VaultError};

const KEY_PREFIX: &str = "unpublished/";

/// Bytes of a record's key before the file's path. A key is `unpublished/TIME-VERSION/PATH`, with 16 digits a number.
const KEY_HEADER_LEN: usize = KEY_PREFIX.len() + 2 * 17;

/// After this time without a write, a prune assumes that the mount's computer is gone.
const ABANDONED_AFTER_MS: u64 = 30 * DAY_MS;

/// The part of an open file that is on the nodes.
pub(crate) struct UnpublishedUpload {
    /// Its key in the tree of snapshots.
    pub(crate) key: Bytes,
    pub(crate) entry: Entry,
}

impl UnpublishedUpload {
    /// Creates a record for the file at `path`. The `version` distinguishes the contents that several mounts have
    /// there.
    pub(crate) fn new(path: &[u8], entry: Entry, version: u64, now_ms: u64) -> Self {
        let mut key = [format!("{KEY_PREFIX}{now_ms:016x}-{version:016x}/").as_bytes(), path].concat();
        key.truncate(PATH_LIMIT);
        Self { key: key.into(), entry }
    }

    /// Returns the file's path among the live files. A very long path is truncated.
    pub(crate) fn path(&self) -> &[u8] {
        self.key.get(KEY_HEADER_LEN..).unwrap_or_default()
    }

    /// Returns the time in the record's key, which is its first 16 hexadecimal digits.
    fn uploaded_ms(&self) -> Option<u64> {
        u64::from_str_radix(str::from_utf8(self.key.get(KEY_PREFIX.len()..KEY_PREFIX.len() + 16)?).ok()?, 16).ok()
    }

    /// Returns the readable records of a state.
    pub(crate) async fn all(session: &Session, state: &State) -> Result<Vec<Self>, SessionError> {
        Ok(Self::in_tree(session, &session.reader(state), &state.snapshots).await?)
    }

    /// The entry of the record with this key.
    pub(crate) async fn get(session: &Session, state: &State, key: &[u8]) -> Result<Option<Entry>, SessionError> {
        Ok(tree::get(&session.reader(state), &session.inner.keys, &state.snapshots, key).await?)
    }

    async fn in_tree(session: &Session, store: &impl NodeStore, root: &Root) -> Result<Vec<Self>, VaultError> {
        let mut scan = Scan::new(&session.inner.keys, root, KEY_PREFIX.into());
        let mut records = Vec::new();
        loop {
            match scan.next(store).await {
                Ok(Some((key, entry))) => records.push(Self { key, entry }),
                Ok(None) => return Ok(records),
                // Skip the unreadable subtree. A prune finds the same loss, and continues only if the user accepts it.
                Err(error) => {
                    scan.skip().ok_or(error)?;
                }
            }
        }
    }
}

/// Turns the data of all files that mounts are still writing into conflict copies, so that copying the vault's live
/// files includes it. Returns whether the `state` had any.
pub async fn publish_unfinished_files(session: &Session, state: &State) -> Result<bool, SessionError> {
    if UnpublishedUpload::all(session, state).await?.is_empty() {
        return Ok(false);
    }
    let mut writer = session.writer().await?;
    publish_uploads(&mut writer, |_| true).await?;
    writer.commit().await.map(|_| true)
}

/// Adds and removes records of unpublished uploads.
pub(crate) async fn change_unpublished(
    writer: &mut Writer,
    added: Vec<UnpublishedUpload>,
    removed: impl IntoIterator<Item = Bytes>,
) -> Result<(), SessionError> {
    let mut changes: Vec<TreeChange> = added.into_iter().map(|record| (record.key, Some(record.entry))).collect();
    changes.extend(removed.into_iter().map(|key| (key, None)));
    if changes.is_empty() {
        return Ok(());
    }
    writer.change_snapshots(changes).await
}

/// Turns abandoned uploads into conflict copies. They would otherwise take space where nobody can see them, and
/// deleting them would destroy the beginning of a file whose computer may still return.
pub(in crate::session) async fn publish_abandoned_uploads(writer: &mut Writer) -> Result<(), SessionError> {
    let oldest_ms = writer.session.now_ms().saturating_sub(ABANDONED_AFTER_MS);
    publish_uploads(writer, |record| record.uploaded_ms().is_some_and(|ms| ms < oldest_ms)).await
}

/// Replaces the records that `is_due` selects by conflict copies.
async fn publish_uploads(writer: &mut Writer, is_due: impl Fn(&UnpublishedUpload) -> bool) -> Result<(), SessionError> {
    let mut records = UnpublishedUpload::in_tree(&writer.session, &writer.upload, &writer.working.snapshots).await?;
    records.retain(is_due);
    for record in &records {
        put_conflict_copy(writer, record, writer.session.now_ms()).await?;
    }
    change_unpublished(writer, Vec::new(), records.into_iter().map(|record| record.key)).await?;
    writer.apply_changes().await
}

/// Adds a record's file to the live files, under the first conflict name that is free.
async fn put_conflict_copy(writer: &mut Writer, record: &UnpublishedUpload, now_ms: u64) -> Result<(), SessionError> {
    let side = MergeSide { files: None, device: UNFINISHED_LABEL.into(), time_ms: now_ms };
    let mut original = record.path().strip_suffix(b"/").unwrap_or(record.path());
    for number in 1.. {
        let copy = copy_name(original, &record.entry, &side, number);
        match writer.check_put(&copy).await {
            Ok(None) => return writer.put_entry(copy, record.entry.clone()).await,
            Ok(Some(_)) => {}
            // A file may have replaced its folder, so put the copy in the root.
            Err(SessionError::WrongKind { .. }) => original = path::name(original),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
