//! Decides what a backup does with one local path: skip it, keep its entry, reuse stored content, or read it.
//!
//! [`process_path`] takes three steps:
//!
//! 1. `screen_location` and `screen_file` skip the paths that must not be read.
//! 2. `plan_entry` finds out whether the vault already has the content.
//! 3. `store_path` carries the plan out.
//!
//! The new snapshot is a *draft* that starts as a copy of the *parent*, the last snapshot of the same paths. So a path
//! that is skipped keeps its `old_entry`, which is its entry in the parent. A *key* is a path as a snapshot's tree
//! stores it.

use std::io;

use bytes::Bytes;

use super::disks::{DiskAction, check_disk_identity};
use super::entries::build_entry;
use super::gaps::StandIn;
use super::in_use::{DatabaseOutcome, store_database};
use super::omissions::TaggedFolder;
use super::versions::ContentSource;
use super::withheld::WithheldFile;
use super::{BackupPass, PendingFile, QueuedChange, SnapshotInProgress};
use crate::archive::backup::parent_scan::{ParentScan, ScanStep};
use crate::archive::databases;
use crate::archive::error::FileError;
use crate::archive::local::{is_mount_point, open};
use crate::archive::report::Event;
use crate::archive::walk::WalkEntry;
use crate::os::FileMetadata;
use crate::session::write::dedup;
use crate::session::{Progress, Reader, SessionError, Writer};
use crate::vault::attributes::Provenance;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::GapKind;
use crate::vault::path::check_key;
use crate::vault::setup::ComputerSetup;

/// A path that the backup has found, with what it needs to build the new entry.
struct PathToStore {
    local: WalkEntry,
    key: Bytes,
    old_entry: Option<Entry>,
    /// This computer's encoded settings. A scheduled backup attaches them to the entry of its first folder.
    setup_record: Option<Bytes>,
}

/// How a path gets its entry in the new snapshot.
enum EntryPlan {
    /// The parent's entry stays as it is.
    KeepOld,
    /// A new entry gets the content of this stored entry.
    ReuseContent(Entry),
    /// A new entry is built from the disk. If the path is a regular file, it is read.
    FromDisk,
}

/// The decision about one path.
struct PathPlan {
    entry: EntryPlan,
    /// The path's metadata equals that of its old entry. It may still get a new entry, such as for the setup record.
    has_same_metadata: bool,
}

/// Whether the backup goes on with a path after a check.
#[derive(PartialEq, Eq)]
enum Screening {
    Proceed,
    Skip,
}

/// Processes one path of the walk: keeps its entry, reuses stored content, or starts to read the file.
pub(super) async fn process_path(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    snapshot: &mut SnapshotInProgress,
    parent: &mut ParentScan<'_>,
    local: WalkEntry,
) -> Result<(), SessionError> {
    let key = Bytes::from(local.key.clone());
    if let Err(error) = check_key(&key) {
        if pass.recorder.record_gap(GapKind::Unreadable, &local.path, local.size(), StandIn::Missing).is_unaccepted() {
            pass.recorder.report_left_out(&local.path, FileError::Session(error.into()));
        }
        return Ok(());
    }

    let ScanStep { old_entry, deleted_keys } = parent.advance_to(Some(&key)).await?;
    pass.remove_deleted(deleted_keys);
    forget_journals_before(pass, &key);

    let mut path = PathToStore { local, key, old_entry, setup_record: None };
    if screen_location(pass, parent, &mut path).await? == Screening::Skip
        || screen_file(pass, parent, &mut path) == Screening::Skip
    {
        return Ok(());
    }
    record_outward_link(pass, &path.local);
    if path.local.metadata.is_dir() {
        path.setup_record = pass.setup_record.take();
    }
    let Some(plan) = plan_entry(pass, writer, parent.reader, &mut path).await else {
        // The file is damaged, so the draft keeps its intact version.
        return Ok(());
    };
    store_path(pass, writer, snapshot, parent.reader, path, plan).await
}

/// A SQLite journal is stored together with its database, and listed in `handled_journals` until the walk reaches it.
/// This drops those that the walk has passed on its way to `key`.
fn forget_journals_before(pass: &mut BackupPass<'_>, key: &Bytes) {
    while let Some(journal) = pass.handled_journals.first_entry()
        && journal.key() < key
    {
        journal.remove();
    }
}

/// Records a gap if a path is a symbolic link whose target the backup does not include.
fn record_outward_link(pass: &mut BackupPass<'_>, local: &WalkEntry) {
    if local.metadata.is_symlink()
        && pass.links.target_outside(&local.path, local.read_path(), &pass.recorder.parent_gaps).is_some()
    {
        pass.recorder.record_path_gap(GapKind::Link, &local.path);
    }
}

/// Decides whether a path is skipped because of where it is, and records the gap. The backup does not read an absent
/// disk, a different disk at a known mount point, or a once backed-up folder that now has a `CACHEDIR.TAG`.
async fn screen_location(
    pass: &mut BackupPass<'_>,
    parent: &mut ParentScan<'_>,
    path: &mut PathToStore,
) -> Result<Screening, SessionError> {
    let local = &mut path.local;
    let old_entry = path.old_entry.as_ref();
    let is_folder = local.metadata.is_dir();
    let is_in_parent = old_entry.is_some();
    let may_be_unmounted =
        is_folder && !local.is_mount_point && pass.related.had_mounted_files(&path.key, is_in_parent).await;
    // A snapshot of other, overlapping paths had a disk here, and the walk saw none. Confirm that with the system.
    if may_be_unmounted && !is_mount_point(&local.path) {
        parent.mark_disk_absent(local.path.clone());
    }
    if parent.detect_absent_disk(local, old_entry).await? {
        return Ok(Screening::Skip);
    }
    if is_folder && Box::pin(check_disk_identity(pass, parent, local, old_entry)).await? == DiskAction::Skip {
        return Ok(Screening::Skip);
    }
    if local.has_cache_tag
        && Box::pin(pass.handle_tagged_folder(parent, local)).await? == TaggedFolder::KeepStoredVersion
    {
        return Ok(Screening::Skip);
    }
    Ok(Screening::Proceed)
}

/// Decides whether a file is skipped, and records what is needed. The backup skips these files:
///
/// - one that is older than its stored version, on a disk that may be an outdated clone of the backed-up one
/// - the placeholder of a file that is only in a cloud service
/// - a SQLite journal that was handled with its database
fn screen_file(pass: &mut BackupPass<'_>, parent: &ParentScan<'_>, path: &mut PathToStore) -> Screening {
    let local = &mut path.local;
    let old_entry = path.old_entry.as_ref();
    if old_entry.is_some_and(|entry| parent.is_stale_on_clone(local, entry)) {
        if !databases::has_sqlite_header(local.read_path()) {
            return Screening::Skip;
        }
        // A database must match the journals beside it, so it is stored although it is outdated. Mark it as possibly
        // damaged, which makes retention keep its earlier version too.
        local.provenance.altered_ns = Some(local.metadata.mtime_ns());
    }
    if local.metadata.is_placeholder() {
        pass.recorder.record_placeholder(local, old_entry);
        return Screening::Skip;
    }
    if local.metadata.is_file() && pass.handled_journals.contains_key(&path.key) {
        if old_entry.is_some() {
            // Treat the journal's old entry as deleted. `remove_deleted` makes an exception for a journal that is
            // marked `JournalEntry::Keep`, because it belongs to the stored state of its database.
            pass.remove_deleted(vec![path.key.clone()]);
        }
        return Screening::Skip;
    }
    Screening::Proceed
}

/// Finds out whether the vault already has a path's content. Returns `None` for a damaged file, whose intact version
/// the draft keeps.
async fn plan_entry(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    parent_reader: &Reader,
    path: &mut PathToStore,
) -> Option<PathPlan> {
    // This call may compare the file's bytes with its stored version.
    let content_source =
        pass.choose_content_source(writer, parent_reader, &mut path.local, path.old_entry.as_ref()).await;
    let has_same_metadata = path.old_entry.as_ref().is_some_and(|entry| pass.is_entry_current(entry, &path.local));
    let can_keep_old = has_same_metadata && has_same_setup_and_provenance(path);
    let by_metadata = if can_keep_old { EntryPlan::KeepOld } else { plan_new_entry(pass, path).await };
    // The result of a comparison overrides the plan by metadata.
    let plan = match content_source {
        ContentSource::ByMetadata => by_metadata,
        ContentSource::Stored(_) if can_keep_old => EntryPlan::KeepOld,
        ContentSource::Stored(entry) => EntryPlan::ReuseContent(entry),
        ContentSource::Disk => EntryPlan::FromDisk,
        ContentSource::IntactVersion => return None,
    };
    Some(PathPlan { entry: reread_if_lost(pass, writer, path, plan).await, has_same_metadata })
}

/// Returns whether the old entry already has the setup record and the provenance that a new entry would get. The
/// *provenance* says which disk a path came from, and whether the file may be damaged.
fn has_same_setup_and_provenance(path: &PathToStore) -> bool {
    let Some(old_entry) = &path.old_entry else { return false };
    let has_same_setup =
        path.setup_record.is_none() || ComputerSetup::record_in(old_entry) == path.setup_record.as_ref();
    has_same_setup && Provenance::of(old_entry) == path.local.provenance
}

/// Plans a new entry, which reuses stored content if the metadata shows that some snapshot has it.
async fn plan_new_entry(pass: &mut BackupPass<'_>, path: &PathToStore) -> EntryPlan {
    match pass.find_stored_content(path.old_entry.as_ref(), &path.local).await {
        Some(stored) => EntryPlan::ReuseContent(stored),
        None => EntryPlan::FromDisk,
    }
}

/// Returns the `plan`, unless it relies on data that the cluster has lost. The file is then read again.
async fn reread_if_lost(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    path: &PathToStore,
    plan: EntryPlan,
) -> EntryPlan {
    let reused_entry = match &plan {
        EntryPlan::KeepOld => path.old_entry.as_ref(),
        EntryPlan::ReuseContent(entry) => Some(entry),
        EntryPlan::FromDisk => None,
    };
    if let Some(entry) = reused_entry
        && dedup::needs_lost_data(writer, entry).await
    {
        pass.lost_file_count += 1;
        pass.reporter.report(Event::Lost { path: &path.local.path, nth: pass.lost_file_count });
        return EntryPlan::FromDisk;
    }
    plan
}

/// Carries out the plan, with three exceptions. A changed SQLite database is stored with its journals instead. A file
/// that contains one of the vault's secrets is withheld. A file that does not fit into the vault becomes a gap.
async fn store_path(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    snapshot: &mut SnapshotInProgress,
    parent_reader: &Reader,
    path: PathToStore,
    plan: PathPlan,
) -> Result<(), SessionError> {
    let local = &path.local;
    let keeps_old = matches!(plan.entry, EntryPlan::KeepOld);
    let must_read = matches!(plan.entry, EntryPlan::FromDisk) && local.metadata.is_file();
    if databases::may_be_database(local.size()) {
        let storing = store_database(pass, writer, snapshot, parent_reader, local, path.old_entry.as_ref(), must_read);
        if Box::pin(storing).await? == DatabaseOutcome::Handled {
            return Ok(());
        }
    }
    // A file that is read is searched for secrets during its upload instead.
    if !must_read && let Some(secret) = pass.find_secret(local, keeps_old) {
        pass.withheld.push(WithheldFile { file: path.local, secret });
        return Ok(());
    }

    if keeps_old {
        pass.recorder.count_unchanged();
        Progress::add(&pass.backup.progress.bytes_read, local.size());
    } else if !must_read {
        queue_without_reading(pass, path, plan);
    } else if pass.try_reserve_space(local, writer, parent_reader).await? {
        start_reading(pass, writer, path, plan);
    } else {
        pass.recorder.record_no_space(local);
    }
    Ok(())
}

/// Opens a file, starts to read it in the background, and queues it for upload.
fn start_reading(pass: &mut BackupPass<'_>, writer: &Writer, path: PathToStore, plan: PathPlan) {
    let file = match open(path.local.read_path()) {
        Ok(file) => file,
        // There is nothing to read in an empty file, such as another program's lock.
        Err(error) if path.local.size() == 0 && error.kind() == io::ErrorKind::PermissionDenied => {
            return queue_without_reading(pass, path, plan);
        }
        Err(error) => return record_read_error(pass, path, error),
    };
    let entry = match build_entry(pass, &path.local) {
        Ok(entry) => entry,
        Err(error) => return record_read_error(pass, path, error),
    };
    let source = pass.start_chunking(writer, file, &path.local);
    let pending = PendingFile { file: path.local, entry, old_entry: path.old_entry, source };
    pass.queue.push_back(QueuedChange::Reading(Box::new(pending)));
    pass.reading_count += 1;
}

/// Queues the new entry of a path that has no content, or whose content is already stored.
fn queue_without_reading(pass: &mut BackupPass<'_>, path: PathToStore, plan: PathPlan) {
    let mut entry = match build_entry(pass, &path.local) {
        Ok(entry) => entry,
        Err(error) => return record_read_error(pass, path, error),
    };
    // A folder that gets a new entry merely to carry the setup record has not changed.
    let is_only_for_setup = plan.has_same_metadata && path.setup_record.is_some();
    if matches!(plan.entry, EntryPlan::ReuseContent(_)) || is_only_for_setup {
        pass.recorder.count_unchanged();
    } else {
        let bytes_read = 0;
        pass.recorder.count_changed(path.old_entry.as_ref(), bytes_read);
    }
    if let EntryPlan::ReuseContent(stored) = plan.entry
        && stored.kind == EntryKind::File
    {
        Progress::add(&pass.backup.progress.bytes_read, stored.size);
        entry.size = stored.size;
        entry.content = stored.content;
    }
    if let Some(record) = path.setup_record {
        ComputerSetup::write_to(record, &mut entry);
    }
    pass.queue.push_back(QueuedChange::Ready(path.key, Some(entry)));
}

/// Records a gap for a path that cannot be read. If it was merely deleted after the walk found it, it is removed.
fn record_read_error(pass: &mut BackupPass<'_>, path: PathToStore, error: io::Error) {
    let was_deleted = pass.deletion_check.was_deleted(&path.local.path, path.local.origin, &error);
    if !was_deleted {
        pass.recorder.record_unreadable(&path.local, error, path.old_entry.as_ref());
    } else if path.old_entry.is_some() {
        pass.remove_deleted(vec![path.key]);
    }
}
