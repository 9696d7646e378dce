//! Gives each path that a backup could not read its *stand-in*: the last stored version, which the new snapshot keeps.
//!
//! The new snapshot is a *draft* that starts as a copy of the *parent*, the last snapshot of the same paths. So it
//! already has the parent's version. If a *related* snapshot, which is one of other, overlapping paths, has a newer
//! version, or has a path that the parent lacks, then that version is copied into the draft. A *key* is a path as a
//! snapshot's tree stores it. Each unread path is also recorded as a *gap*, which is reported until it is accepted.

use std::path::Path;

use bytes::Bytes;

use super::gaps::{PendingGap, StandIn};
use super::{BackupPass, SnapshotInProgress};
use crate::archive::databases;
use crate::archive::walk::key_of;
use crate::file_group::JOURNAL_SUFFIXES;
use crate::os::names;
use crate::session::{Reader, SessionError, SnapshotDraft, Writer};
use crate::vault::attributes::Attributes;
use crate::vault::entry::Entry;
use crate::vault::gaps::{Gap, is_within};

/// What the draft has of a folder that could not be read.
struct FolderStandIn {
    exists: bool,
    /// The folder's size in bytes. Several snapshots may contribute the same files, so this is the largest of their
    /// sizes and not the sum.
    bytes: u64,
}

impl BackupPass<'_> {
    /// Looks up the stand-ins for the paths that the backup has not stored since the last call, and records their gaps.
    /// These are the files that were withheld because they contain one of the vault's secrets, such as its recovery
    /// phrase, and the paths that could not be read.
    pub(super) async fn resolve_stand_ins(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        parent: &Reader,
    ) -> Result<(), SessionError> {
        self.resolve_withheld(writer, snapshot, parent).await?;
        for gap in std::mem::take(&mut self.recorder.pending_gaps) {
            resolve_gap(self, writer, &mut snapshot.draft, parent, gap).await?;
        }
        Ok(())
    }
}

/// Puts the stand-in of one unread path into the draft, and records its gap.
async fn resolve_gap(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    draft: &mut SnapshotDraft,
    parent: &Reader,
    gap: PendingGap,
) -> Result<(), SessionError> {
    let PendingGap { kind, path, size: file_size } = gap;
    let has_stored_file = keep_file(pass, writer, draft, parent, &path).await?;
    if let Some(file_size) = file_size {
        pass.recorder.record_gap(kind, &path, file_size, StandIn::kept_if(has_stored_file));
        return Ok(());
    }
    // It is unknown whether the path is a file or a folder, so look for a stored folder too.
    let folder = keep_folder(pass, writer, draft, parent, &path).await?;
    keep_auto_accepted_gaps(pass, &path);
    pass.recorder.record_gap(kind, &path, folder.bytes, StandIn::kept_if(has_stored_file || folder.exists));
    Ok(())
}

/// Returns the suffixes of the SQLite journals that may accompany this entry. There are none unless it may be a
/// database.
fn journal_suffixes_of(entry: &Entry) -> &'static [&'static str] {
    if databases::may_be_database(entry.size) { &JOURNAL_SUFFIXES } else { &[] }
}

/// Puts the newest version of the file at `path` into the draft, with its SQLite journals. Returns whether the draft
/// has a version. A stored folder at that path does not count.
async fn keep_file(
    pass: &BackupPass<'_>,
    writer: &mut Writer,
    draft: &mut SnapshotDraft,
    parent: &Reader,
    path: &Path,
) -> Result<bool, SessionError> {
    let is_folder = false;
    let key = Bytes::from(key_of(path, is_folder));
    let is_in_parent = parent.get(&key).await?.is_some();
    let Some((related, entry)) = pass.related.preferred_version(&key, is_in_parent).await else {
        return Ok(is_in_parent);
    };
    // `handled_journals` lists the journals of the SQLite databases that the backup has just processed. Such a journal
    // is never copied alone, because it must match its database.
    if pass.handled_journals.contains_key(&key) {
        return Ok(is_in_parent);
    }
    for suffix in journal_suffixes_of(&entry) {
        let journal_key = databases::key_with_suffix(&key, suffix);
        let journal_entry = related.get(&journal_key).await?;
        writer.set_in_draft(draft, journal_key, journal_entry).await?;
    }
    writer.set_in_draft(draft, key, Some(entry)).await?;
    Ok(true)
}

/// Copies a folder's contents from the related snapshots into the draft. The oldest goes first, so the newest wins.
async fn keep_folder(
    pass: &BackupPass<'_>,
    writer: &mut Writer,
    draft: &mut SnapshotDraft,
    parent: &Reader,
    path: &Path,
) -> Result<FolderStandIn, SessionError> {
    let is_folder = true;
    let folder_key = Bytes::from(key_of(path, is_folder));
    let is_in_parent = parent.get(&folder_key).await?.is_some();
    let mut stand_in = FolderStandIn { exists: is_in_parent, bytes: parent.size_below(&folder_key).await? };
    for related in pass.related.preferred_readers(&folder_key, is_in_parent).into_iter().rev() {
        let mut scan = related.scan(folder_key.clone());
        let mut copied_bytes = 0_u64;
        // A part that cannot be read provides no stand-in, but must not fail the backup.
        while let Ok(Some((key, entry))) = scan.next().await {
            // Skip a folder that the snapshot has only because it lies above the backed-up paths.
            if Attributes::of(&entry).is_ok_and(|attributes| attributes.is_ancestor_only) {
                continue;
            }
            // Remove the older version's journals. Those of this version come next in the scan.
            for suffix in journal_suffixes_of(&entry) {
                writer.set_in_draft(draft, databases::key_with_suffix(&key, suffix), None).await?;
            }
            copied_bytes = copied_bytes.saturating_add(entry.size);
            stand_in.exists = true;
            writer.set_in_draft(draft, key, Some(entry)).await?;
        }
        stand_in.bytes = stand_in.bytes.max(copied_bytes);
    }
    Ok(stand_in)
}

/// Carries over the parent's gaps in a folder that were accepted automatically. The user is shown such a gap once, and
/// would otherwise see it again whenever the folder's disk returns.
fn keep_auto_accepted_gaps(pass: &mut BackupPass<'_>, folder: &Path) {
    let folder = String::from_utf8_lossy(&names::stored(folder)).into_owned();
    // `to_notify_once` returns copies whose flag `accepted` is cleared for display, so the flag is set again.
    let copies = pass.recorder.parent_gaps.to_notify_once();
    for gap in copies.open().filter(|gap| is_within(&gap.path, &folder)) {
        pass.recorder.stats.gaps.add(Gap { accepted: true, ..gap.clone() });
    }
}
