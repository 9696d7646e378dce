//! Decides where the new snapshot gets a file's content from.
//!
//! It finds the file's last stored version, also after a move, and lets the `Rechecker` compare the two. If they differ
//! although the size and the modification time are the same, the file is one of these:
//!
//! - *Edited*: its change time shows a write. The new content is stored.
//! - *Damaged*: there is no sign of a write, or the difference looks like corruption. The snapshot keeps the stored
//!   version.
//! - *Altered*: it may be either. The new content is stored, and the entry is marked so that retention keeps the
//!   earlier version too. The mark, `altered_ns`, is the file's modification time when the difference was found.
//!
//! The *parent* is the last snapshot of the same paths, and the new snapshot starts as a copy of it. *Related*
//! snapshots are this computer's snapshots of other, overlapping paths.

use super::gaps::GapStatus;
use super::{BackupPass, QueuedChange};
use crate::archive::backup::recheck::RecheckResult;
use crate::archive::backup::stat::has_same_size_and_mtime;
use crate::archive::walk::WalkEntry;
use crate::os::FileMetadata;
use crate::session::write::dedup;
use crate::session::{Reader, Writer};
use crate::vault::attributes::Provenance;
use crate::vault::entry::Entry;
use crate::vault::gaps::GapKind;

/// Where the new snapshot gets a file's bytes from.
pub(super) enum ContentSource {
    /// No comparison has decided. The file is read only if its metadata differs from that of its stored versions, or
    /// with `--reread`. Anything but a regular file gets this too.
    ByMetadata,
    /// This stored entry has the same content.
    Stored(Entry),
    /// The file must be read, whatever its metadata says.
    Disk,
    /// The file is damaged, and its intact version is already in the new snapshot or queued for it.
    IntactVersion,
}

/// A file's entry under its former path, and the result of comparing the file with it.
struct MovedFile {
    former_entry: Entry,
    result: RecheckResult,
}

/// The last stored version of a file.
struct LastVersion<'v> {
    /// Reads the snapshot that has the version.
    reader: &'v Reader,
    entry: &'v Entry,
    /// Whether that snapshot is the parent, so that the new snapshot already has the entry.
    is_in_parent: bool,
}

impl BackupPass<'_> {
    /// Decides where a file's content comes from. `old_entry` is its entry in the `parent`. For an altered file, this
    /// also sets `file.provenance.altered_ns`, which is the mark in the new entry.
    pub(super) async fn choose_content_source(
        &mut self,
        writer: &mut Writer,
        parent: &Reader,
        file: &mut WalkEntry,
        old_entry: Option<&Entry>,
    ) -> ContentSource {
        if !file.metadata.is_file() {
            return ContentSource::ByMetadata;
        }
        // Find the last version. It is the parent's, unless the file differs from that and another snapshot has one.
        let version_from_other_snapshot = match old_entry {
            Some(entry) if has_same_size_and_mtime(entry, file) => None,
            _ => Box::pin(find_other_version(self, parent, file, old_entry)).await,
        };
        let last_version = match &version_from_other_snapshot {
            Some((reader, entry)) => Some(LastVersion { reader, entry, is_in_parent: false }),
            None => old_entry.map(|entry| LastVersion { reader: parent, entry, is_in_parent: true }),
        };

        // A file that does not match its last version may have been moved here.
        let matches_last_version = last_version.as_ref().is_some_and(|last| has_same_size_and_mtime(last.entry, file));
        if !matches_last_version && let Some(moved) = Box::pin(recheck_moved(self, file)).await {
            if moved.result == RecheckResult::Altered {
                set_altered_mark(self, file, file.metadata.mtime_ns());
            }
            let is_in_parent = false;
            return apply_recheck(self, file, moved.result, &moved.former_entry, is_in_parent);
        }

        // The file has not moved, so compare it with its last version.
        let Some(LastVersion { reader, entry, is_in_parent }) = last_version else { return ContentSource::ByMetadata };
        let is_stored_data_lost = matches_last_version && dedup::needs_lost_data(writer, entry).await;
        let result = if is_stored_data_lost {
            Box::pin(self.rechecker.recheck_lost(reader, file, entry)).await
        } else {
            self.rechecker.recheck(reader, file, entry).await
        };
        update_altered_mark(self, file, result, entry, old_entry);
        apply_recheck(self, file, result, entry, is_in_parent)
    }
}

/// Marks a file as altered if the comparison has found it so, or if an earlier version has the mark: its
/// `last_version`, or its `old_entry` in the parent.
fn update_altered_mark(
    pass: &mut BackupPass<'_>,
    file: &mut WalkEntry,
    result: RecheckResult,
    last_version: &Entry,
    old_entry: Option<&Entry>,
) {
    let altered_ns = match result {
        RecheckResult::Altered => Some(file.metadata.mtime_ns()),
        _ => Provenance::of(last_version).altered_ns.or_else(|| Provenance::of(old_entry?).altered_ns),
    };
    // `decision::screen_file` may have set the mark already, for a database on a cloned disk that is older than its
    // stored version. That function does not check whether the user has accepted the file. So take the mark off, and
    // let `set_altered_mark` decide.
    let preset_ns = file.provenance.altered_ns.take();
    if let Some(altered_ns) = preset_ns.or(altered_ns) {
        set_altered_mark(pass, file, altered_ns);
    }
}

/// Marks a file as altered and notifies the user once, unless the user has accepted the file as it is.
fn set_altered_mark(pass: &mut BackupPass<'_>, file: &mut WalkEntry, altered_ns: i64) {
    if pass.recorder.record_remark(GapKind::Altered, &file.path).is_unaccepted() {
        file.provenance.altered_ns = Some(altered_ns);
    }
}

/// Acts on the `result` of comparing a file with its `stored` version. `is_in_parent` means that the parent has that
/// version at the file's path.
fn apply_recheck(
    pass: &mut BackupPass<'_>,
    file: &WalkEntry,
    result: RecheckResult,
    stored: &Entry,
    is_in_parent: bool,
) -> ContentSource {
    match result {
        // With `--reread`, stored content is never reused: `ByMetadata` then reads every file.
        RecheckResult::Same if !pass.backup.options.reread => ContentSource::Stored(stored.clone()),
        RecheckResult::Inconclusive | RecheckResult::Same => ContentSource::ByMetadata,
        RecheckResult::Altered | RecheckResult::Edited => ContentSource::Disk,
        RecheckResult::Damaged => {
            if pass.recorder.record_damaged(file) == GapStatus::Accepted {
                return ContentSource::Disk;
            }
            if !is_in_parent {
                pass.queue.push_back(QueuedChange::Ready(file.key.clone().into(), Some(stored.clone())));
            }
            ContentSource::IntactVersion
        }
    }
}

/// Finds a file's version under another path by its inode, size and time, and compares the file with that version.
async fn recheck_moved(pass: &mut BackupPass<'_>, file: &WalkEntry) -> Option<MovedFile> {
    let (reader, former_entry) = pass.related.find_moved(file, pass.backup.session.now_ms()).await?;
    let result = pass.rechecker.recheck_moved(&reader, file, &former_entry).await?;
    Some(MovedFile { former_entry, result })
}

/// Returns a version of the file other than the parent's entry at its path, with a reader of that version's snapshot:
///
/// 1. its version in a related snapshot, or else
/// 2. the intact version of a known damaged file that has moved here. Such a file is recognised by the hash of its
///    damaged chunk, even if its inode has changed. The damage is then recorded for the new path too.
async fn find_other_version(
    pass: &mut BackupPass<'_>,
    parent: &Reader,
    file: &WalkEntry,
    old_entry: Option<&Entry>,
) -> Option<(Reader, Entry)> {
    let is_in_parent = old_entry.is_some();
    if let Some((reader, entry)) = pass.related.preferred_version(&file.key, is_in_parent).await {
        return Some((reader.clone(), entry));
    }
    for former_key in pass.rechecker.damaged_keys_with_same_size_and_mtime(file) {
        for reader in [parent].into_iter().chain(pass.related.last_own_backup()) {
            if let Ok(Some(intact)) = reader.get(former_key.as_bytes()).await
                && pass.rechecker.adopt_damage_if_moved(&former_key, reader, &intact, file).await
            {
                return Some((reader.clone(), intact));
            }
        }
    }
    None
}
