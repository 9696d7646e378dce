//! The dry run of a backup: counts the files and bytes that a backup would read, and stores nothing.
//!
//! Like a real pass, it walks the local folders in step with the *parent*, the last snapshot of the same paths.
//! A disk is *absent* if it was backed up but is not mounted now. Its files do not count as deleted.

use super::BackupPass;
use super::omissions::TaggedFolder;
use super::withheld::WithheldFile;
use crate::archive::backup::parent_scan::{ParentScan, ScanStep};
use crate::archive::local::allocated_len;
use crate::archive::walk::WalkEntry;
use crate::os::FileMetadata;
use crate::session::{Progress, Reader, SessionError};
use crate::vault::gaps::Gaps;

/// Counts what would be stored, in the statistics of the `pass`. `parent_reader` reads the parent snapshot.
pub(in crate::archive::backup) async fn count_changes(
    pass: &mut BackupPass<'_>,
    parent_reader: &Reader,
) -> Result<(), SessionError> {
    pass.detect_absent_roots(parent_reader).await?;
    let mut parent = ParentScan::new(parent_reader, pass.backup.source, pass.absent_paths.clone()).await?;
    let mut walk = pass.backup.source.walk();
    for walked in &mut walk {
        match walked {
            Ok(local) => count_path(pass, &mut parent, local).await?,
            Err(unreadable) => {
                parent.unreadable.add(&unreadable.path);
                // A dry run does not distinguish the paths that the user has named.
                let is_named_by_user = false;
                pass.recorder.record_unlistable(&unreadable.path, unreadable.error, is_named_by_user);
                // `record_unlistable` has also queued a gap, so that a real pass would look up the path's earlier
                // version. A dry run looks nothing up, so it drops that gap.
                pass.recorder.pending_gaps.clear();
            }
        }
    }
    pass.recorder.stats.gone += parent.advance_to(None).await?.deleted_keys.len() as u64;
    pass.record_new_absent_disks(&mut parent);
    pass.report_walk(&walk);
    // Gaps are part of a snapshot, and a dry run makes none.
    pass.recorder.stats.gaps = Gaps::default();
    Ok(())
}

/// Counts one local path, and the deleted paths that sort before it.
async fn count_path(
    pass: &mut BackupPass<'_>,
    parent: &mut ParentScan<'_>,
    local: WalkEntry,
) -> Result<(), SessionError> {
    let ScanStep { old_entry, deleted_keys } = parent.advance_to(Some(&local.key.clone().into())).await?;
    let old_entry = old_entry.as_ref();
    pass.recorder.stats.gone += deleted_keys.len() as u64;

    // A backup reads no absent disk, and no placeholder of a file that is only in a cloud service.
    if parent.detect_absent_disk(&local, old_entry).await? || local.metadata.is_placeholder() {
        return Ok(());
    }
    // A folder is tagged if it has a `CACHEDIR.TAG` file.
    if local.has_cache_tag && pass.handle_tagged_folder(parent, &local).await? == TaggedFolder::KeepStoredVersion {
        return Ok(());
    }
    let matches_parent = old_entry.is_some_and(|entry| pass.is_entry_current(entry, &local));
    // A file that contains one of the vault's secrets, such as the recovery phrase, is left out.
    if let Some(secret) = pass.find_secret(&local, matches_parent) {
        pass.report_withheld(&WithheldFile { file: local, secret }, parent.reader).await?;
        return Ok(());
    }

    // A file need not be read if the parent has its content, or if a snapshot of other, overlapping paths has.
    if pass.find_stored_content(old_entry, &local).await.is_some() {
        pass.recorder.count_unchanged();
    } else {
        pass.recorder.count_changed(old_entry, local.size());
        pass.recorder.stats.allocated += local.size().min(allocated_len(&local.metadata));
    }
    Progress::add(&pass.backup.progress.bytes_read, local.size());
    Ok(())
}
