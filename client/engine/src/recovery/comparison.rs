//! Compares one *part* of a recovery's plan (one backed-up path from one snapshot) with the local disk, to find what is
//! restored and what is still missing.
//!
//! [`PartComparison::run`] looks for each file in three places, in this order:
//!
//! 1. In the *ledger*, the saved results of earlier comparisons. A file that is listed as restored is not looked for on
//!    the disk, so the user may edit or delete it.
//! 2. *In place*, at its own path.
//! 3. *Aside*, in the separate folder that gets the files whose own paths are occupied.
//!
//! A file that is found on the disk is entered into the ledger, once it is durable. A missing file is marked as *due*
//! in one of four *waves* of downloads, so that small and recent files are restored first. Obsolete files that are in
//! its way are deleted (see `occupant`).
//!
//! A recovery *ends* when it lets the backups run again. Just before that, one comparison checks the ledger's files on
//! the disk too. A recovery can reopen for a newer backup and end again, but it never repeats that check: by then the
//! user may have reorganised the files.
//!
//! A `key` is a path in the snapshot. `members` are a file and its SQLite journals, which are only restored together.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::ledger::{FileLocation, RecoveryLedger, ShortHash, short_hash};
use super::local_file::LocalFile;
use super::occupant::{GroupMember, Occupant};
use super::repositories::{MatchBy, RepositoryAction, RepositoryPlan};
use super::source::{Destination, PartSource};
use super::tally::{PartResult, RecoveryTally, missing_files_gap};
use crate::archive::syncer::Syncer;
use crate::archive::{FileError, Reporter, UnreadableParts, databases};
use crate::file_group::FileGroup;
use crate::local::choices::UserChoices;
use crate::os::{FileMetadata, NameBytes};
use crate::session::{SessionError, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::Gap;
use crate::vault::path;

/// The number of waves.
pub(super) const WAVE_COUNT: u8 = 4;

/// A file is recent if it was modified at most this many milliseconds before the backup.
const RECENT_MS: i64 = 90 * 86_400_000;

/// The typical maximum sizes of a document and of a photo, in bytes.
const DOCUMENT_SIZE: u64 = 1 << 20;
const PHOTO_SIZE: u64 = 16 << 20;

/// The maximum number of files that are synced together.
const MAX_UNSYNCED_FILES: usize = 8192;

/// Returns the wave of a file in a backup that was made at `time_ms`.
///
/// | | document-sized | photo-sized | larger |
/// |---|---|---|---|
/// | recent | 0 | 0 | 2 |
/// | older | 1 | 2 | 3 |
fn wave_of(entry: &Entry, time_ms: u64) -> u8 {
    let is_recent = entry.mtime_ns / 1_000_000 >= (time_ms as i64).saturating_sub(RECENT_MS);
    if is_recent {
        if entry.size <= PHOTO_SIZE { 0 } else { 2 }
    } else if entry.size <= DOCUMENT_SIZE {
        1
    } else if entry.size <= PHOTO_SIZE {
        2
    } else {
        3
    }
}

/// The waves in which a key is restored.
#[derive(Clone, Copy)]
enum DueWaves {
    /// For a folder, which any wave may have to create.
    All,
    Only(u8),
}

/// What is at the path of a folder from the backup.
enum FolderState {
    /// The folder was restored earlier, and the user may since have changed or deleted it.
    LeftToUser,
    Exists,
    /// Something else is at or above its path. Its files are put aside, so it does not count as missing.
    Blocked,
    Missing,
}

/// The result of a comparison.
#[derive(Default)]
pub(super) struct PartDifference {
    pub(super) result: PartResult,
    /// The folders whose disks were not mounted.
    pub(super) unmounted: Vec<PathBuf>,
    /// One of those folders, if missing files belong there.
    pub(super) needed_disk: Option<PathBuf>,
    /// Some files could not be compared, as a part of the backup cannot be read.
    pub(super) is_incomplete: bool,
    /// The keys to restore, by their hashes, each with the waves that restore it.
    due: HashMap<ShortHash, DueWaves>,
    /// The waves that must run. A key that is due does not by itself make its wave run.
    pub(super) waves: HashSet<u8>,
}

impl PartDifference {
    /// Returns whether this wave must restore the key.
    pub(super) fn is_due(&self, key: &[u8], wave: u8) -> bool {
        match self.due.get(&short_hash(key)) {
            Some(DueWaves::All) => true,
            Some(DueWaves::Only(due_wave)) => *due_wave == wave,
            None => false,
        }
    }

    fn mark_due(&mut self, key: &[u8], waves: DueWaves) {
        self.due.insert(short_hash(key), waves);
    }

    fn record_unreadable(&mut self, local_path: &Path, error: &SessionError) {
        self.is_incomplete = true;
        self.result.tally.record_failure(local_path, error);
    }
}

/// When a part is compared.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ComparisonPhase {
    /// Before the waves, or after a wave that failed and must run again. The files found may not be durable yet.
    BeforeWave,
    /// After a wave that succeeded, and so has synced its files and set the folders' modes and times.
    AfterWave,
    /// The recovery is about to end.
    BeforeEnd,
}

/// The state of one comparison.
pub(super) struct PartComparison<'a> {
    /// Reads the part's snapshot, and maps its keys to local paths.
    pub(super) source: &'a PartSource<'a>,
    pub(super) ledger: &'a mut RecoveryLedger,
    /// Says which missing files the user has accepted, and so no longer wants to be downloaded.
    pub(super) choices: &'a UserChoices,
    pub(super) reporter: &'a dyn Reporter,
    /// Whether a file with the right size and time is accepted without reading it. This is set once the part has been
    /// fully compared.
    pub(super) trusts_times: bool,
    pub(super) phase: ComparisonPhase,
    /// The recovery has ended before, so the waves must not touch what was restored.
    pub(super) has_ended_once: bool,
    /// A wave has failed to restore some file, and may have left it unsynced.
    pub(super) has_wave_failed_files: bool,
    /// The files that were found, and that are entered into the ledger after the next sync.
    pub(super) unsynced: Vec<UnsyncedFile>,
    /// The plan for the Git repository that the current key is in. A repository is only restored as a whole.
    pub(super) repository: Option<RepositoryPlan>,
}

/// A file's location, which is entered into the ledger once these paths are synced.
pub(super) struct UnsyncedFile {
    ledger_key: ShortHash,
    found_at: FileLocation,
    paths: Vec<PathBuf>,
}

impl PartComparison<'_> {
    /// Returns whether files that the ledger lists as restored are checked again. That happens just before the first
    /// end, so that the first backup does not lack them.
    fn rechecks_restored(&self) -> bool {
        self.phase == ComparisonPhase::BeforeEnd && !self.has_ended_once
    }

    /// Returns whether a newly found file must be synced before the ledger may list it. Only a wave without failures
    /// has synced all its files. Any other file may have been copied in by the user.
    fn needs_syncs(&self) -> bool {
        self.phase != ComparisonPhase::AfterWave || self.has_wave_failed_files
    }

    /// Runs the comparison. `unmounted` are the local folders whose disks are absent.
    pub(super) async fn run(mut self, unmounted: Vec<PathBuf>) -> Result<PartDifference, FileError> {
        let source = self.source;
        let (root, entry) = &source.root;
        let mut difference = PartDifference { unmounted, ..PartDifference::default() };
        if entry.kind == EntryKind::Dir {
            self.check_tree(root, &mut difference).await?;
        } else if !source.skips(root) {
            // The part is a single file.
            self.check_file(root, entry, &mut difference, &mut HashSet::new()).await?;
        }
        self.sync()?;
        self.ledger.save()?;
        Ok(difference)
    }

    /// Checks the folder with the key `root`, and everything below it.
    async fn check_tree(&mut self, root: &Bytes, difference: &mut PartDifference) -> Result<(), FileError> {
        let source = self.source;
        let mut scan = source.reader.scan_whole(root.clone());
        let mut unreadable = UnreadableParts::default();
        let mut missing_folders = PartResult::default();
        // The journals that were already checked together with their databases.
        let mut checked_journals = HashSet::new();
        while let Some((key, entry)) = unreadable.next_entry(&mut scan).await? {
            // Yield now and then, so that a long run of files without network requests does not delay a signal.
            tokio::task::consume_budget().await;
            // A part skips Potluck's own files, and the paths that the plan leaves to other parts.
            if checked_journals.remove(&key) || source.skips(&key) {
                continue;
            }
            self.track_repository(&key).await?;
            // A repository is ignored if another part restores a newer state of it.
            if self.repository_action() != Some(RepositoryAction::Superseded) {
                match entry.kind {
                    EntryKind::Dir => self.check_folder(&key, difference, &mut missing_folders),
                    _ => self.check_file(&key, &entry, difference, &mut checked_journals).await?,
                }
            }
            if self.unsynced.len() >= MAX_UNSYNCED_FILES {
                self.sync()?;
            }
            self.ledger.save_if_due()?;
        }
        if let Some(error) = &unreadable.last_error {
            difference.record_unreadable(&source.target.folder, error);
            difference.result.add_missing(missing_files_gap(&source.target.folder, unreadable.files, unreadable.bytes));
        }
        // Count missing folders only if no file is missing. Otherwise they would inflate the count.
        if difference.result.tally.left_out == 0 {
            difference.result.add(&missing_folders);
        }
        Ok(())
    }

    /// Sets `self.repository` for this key. When the scan enters a Git repository, this decides what to do with it.
    async fn track_repository(&mut self, key: &Bytes) -> Result<(), SessionError> {
        let Some(group) = self.source.repository_of(key) else {
            self.repository = None;
            return Ok(());
        };
        if self.repository.as_ref().is_none_or(|current| current.group != group) {
            let match_by = if self.trusts_times { MatchBy::SizeAndTime } else { MatchBy::Contents };
            let plan = Box::pin(RepositoryPlan::decide(self.source, group, self.ledger, match_by)).await?;
            self.repository = Some(plan);
        }
        Ok(())
    }

    fn repository_action(&self) -> Option<RepositoryAction> {
        self.repository.as_ref().map(|plan| plan.action)
    }

    /// Syncs the files that were found, and then enters them into the ledger.
    fn sync(&mut self) -> Result<(), FileError> {
        let paths = self.unsynced.iter().flat_map(|unsynced| &unsynced.paths).map(PathBuf::as_path);
        let folders = HashSet::<&Path>::from_iter(paths.clone().filter_map(Path::parent));
        // A placeholder's content is only in a cloud service. Opening it would download it.
        let files = paths.filter(|path| {
            path.symlink_metadata().is_ok_and(|metadata| metadata.is_file() && !metadata.is_placeholder())
        });
        let mut syncer = Syncer::default();
        let synced = files.chain(folders).try_for_each(|path| syncer.add_path(path)).and_then(|()| syncer.sync());
        synced.map_err(|error| FileError::Write(self.source.target.folder.clone(), error))?;
        for UnsyncedFile { ledger_key, found_at, .. } in self.unsynced.drain(..) {
            self.ledger.set(ledger_key, Some(found_at));
        }
        Ok(())
    }

    /// Checks one folder, and adds it to `missing` if it should exist but does not. It also marks the folder as due if
    /// the waves must create it or set its metadata.
    fn check_folder(&mut self, key: &[u8], difference: &mut PartDifference, missing: &mut PartResult) {
        let local_path = self.source.target.local_path(key);
        let is_unmounted = difference.unmounted.iter().any(|folder| local_path.starts_with(folder));
        if is_unmounted || self.repository_action() == Some(RepositoryAction::AlreadyRestored) {
            return;
        }
        // All folders of a repository that is still to be restored are due, because Git needs its empty folders too.
        let is_in_unrestored_repository = self.repository.as_ref().is_some_and(|plan| !plan.needs_no_restore);
        let is_due = if self.source.is_always_put_aside(key) {
            // This folder goes aside even if its path is free, as do the settings of a program that is in use here. It
            // is created there even if it is empty, but only until the recovery first ends.
            !self.has_ended_once
        } else {
            self.check_folder_in_place(&local_path, difference, missing)
        };
        if is_due || is_in_unrestored_repository {
            difference.mark_due(key, DueWaves::All);
        }
    }

    /// Checks a folder that belongs at its own path, and updates the ledger. Returns whether the waves must handle it.
    fn check_folder_in_place(
        &mut self,
        local_path: &Path,
        difference: &mut PartDifference,
        missing: &mut PartResult,
    ) -> bool {
        let ledger_key = short_hash(local_path.as_os_str().as_bytes());
        let was_restored = self.ledger.get(ledger_key).is_some();
        // A folder counts as one entry of no bytes.
        let folder_gap = || missing_files_gap(local_path, 1, 0);
        match self.folder_state(local_path, was_restored) {
            FolderState::LeftToUser => return false,
            FolderState::Missing => {
                missing.add_missing(folder_gap());
                if self.has_user_accepted(folder_gap()) {
                    return false;
                }
                self.ledger.set(ledger_key, None);
            }
            // A folder counts as restored only once a wave has set its mode and time.
            FolderState::Exists if self.phase == ComparisonPhase::AfterWave => {
                self.ledger.set(ledger_key, Some(FileLocation::InPlace))
            }
            FolderState::Exists | FolderState::Blocked => {}
        }
        // A folder that is not restored yet needs some wave to run, even if no file is missing. Use the last wave.
        let is_in_ledger_now = self.ledger.get(ledger_key).is_some();
        if !is_in_ledger_now && !self.has_user_accepted(folder_gap()) {
            difference.waves.insert(WAVE_COUNT - 1);
        }
        true
    }

    /// Examines the path of a folder. `was_restored` means that the ledger lists the folder.
    fn folder_state(&self, local_path: &Path, was_restored: bool) -> FolderState {
        if was_restored && self.has_ended_once {
            return FolderState::LeftToUser;
        }
        if local_path.is_dir() {
            return FolderState::Exists;
        }
        // The user has deleted a restored folder. Only the recheck before the first end brings it back.
        if was_restored && !self.rechecks_restored() {
            return FolderState::LeftToUser;
        }
        let target = &self.source.target;
        let is_blocked =
            local_path.symlink_metadata().is_ok() || !target.folder.is_dir() || !target.has_no_link_above(local_path);
        if is_blocked { FolderState::Blocked } else { FolderState::Missing }
    }

    /// Returns whether the user has accepted that these files are missing. They are then not downloaded.
    fn has_user_accepted(&self, gap: Gap) -> bool {
        self.choices.mark_if_accepted(gap).accepted
    }

    /// Counts one file as restored or missing, and marks a missing one as due. If it is a database, this also checks
    /// its journals, and adds their keys to `checked_journals`.
    async fn check_file(
        &mut self,
        key: &Bytes,
        entry: &Entry,
        difference: &mut PartDifference,
        checked_journals: &mut HashSet<Bytes>,
    ) -> Result<(), SessionError> {
        let local_path = self.source.target.local_path(key);
        let wave = wave_of(entry, self.source.time_ms);
        let absent_disk = difference.unmounted.iter().find(|folder| local_path.starts_with(folder)).cloned();
        let mut members = vec![GroupMember { key: key.clone(), entry: Some(entry.clone()) }];

        // These steps read the backup. Their errors are kept in `found_at`, because lost data only makes this one file
        // count as missing.
        let added_journals = self.add_journals(&mut members, checked_journals).await;
        let is_restored_by_newer_part = self.source.has_newer(key).await;
        let found_at = match (added_journals, is_restored_by_newer_part) {
            (Err(error), _) | (_, Err(error)) => Err(error),
            // An overlapping part from a newer backup has this file too, and restores and counts it.
            (Ok(()), Ok(true)) => return Ok(()),
            (Ok(()), Ok(false)) => self.locate_and_record(&members, &local_path, absent_disk.is_some()).await,
        };
        let entries = members.iter().filter_map(|member| member.entry.as_ref());
        let file_count = entries.clone().count() as u64;
        let bytes = entries.map(|entry| entry.size).fold(0, u64::saturating_add);

        let read_error = match found_at {
            Ok(Some(location @ (FileLocation::InPlace | FileLocation::Aside))) => {
                count_restored(&mut difference.result.tally, location, file_count, bytes);
                if self.is_restored_hard_link(entry, &local_path) {
                    // Let a wave visit this restored name too. Otherwise it would download the file's other names as
                    // copies, instead of linking them to this one.
                    difference.mark_due(key, DueWaves::Only(wave));
                }
                return Ok(());
            }
            Ok(Some(FileLocation::DifferentFile) | None) => None,
            // The cluster cannot provide this file's data, but the other files can still be compared.
            Err(error) if is_loss(&error) => Some(error),
            Err(error) => return Err(error),
        };

        // The file is missing. Download it unless something prevents that.
        if !self.has_user_accepted(missing_files_gap(&local_path, file_count, bytes)) {
            if let Some(error) = read_error {
                difference.record_unreadable(&local_path, &error);
            } else if absent_disk.is_some() {
                difference.needed_disk = absent_disk;
            } else {
                difference.mark_due(key, DueWaves::Only(wave));
                difference.waves.insert(wave);
            }
        }
        difference.result.add_missing(missing_files_gap(&local_path, file_count, bytes));
        Ok(())
    }

    /// Returns whether a restored file is an unmodified hard link, whose other names the waves may still have to
    /// create.
    fn is_restored_hard_link(&self, entry: &Entry, local_path: &Path) -> bool {
        !self.has_ended_once
            && Attributes::of(entry).is_ok_and(|attributes| attributes.hard_link_file_system.is_some())
            && LocalFile::at(local_path).is_some_and(|local| local.has_size_and_time_of(entry))
    }

    /// Adds the journals to `members`, if its first member may be a database. Those that the backup has are also added
    /// to `checked_journals`.
    async fn add_journals(
        &self,
        members: &mut Vec<GroupMember>,
        checked_journals: &mut HashSet<Bytes>,
    ) -> Result<(), SessionError> {
        let may_have_journals = |entry: &Entry| entry.kind == EntryKind::File && databases::may_be_database(entry.size);
        if members[0].entry.as_ref().is_some_and(may_have_journals) {
            for key in FileGroup::Database(members[0].key.clone()).companions().collect::<Vec<_>>() {
                let entry = self.source.reader.get(&key).await?.filter(|entry| entry.kind == EntryKind::File);
                if entry.is_some() {
                    checked_journals.insert(key.clone());
                }
                members.push(GroupMember { key, entry });
            }
        }
        Ok(())
    }

    /// Returns the ledger key for this version of a file and its journals: a hash of the path and of their entries. So
    /// another version of the same path does not count as restored.
    fn ledger_key(&self, members: &[GroupMember]) -> ShortHash {
        let GroupMember { key, entry } = &members[0];
        if let Some((plan, entry)) = self.repository.as_ref().zip(entry.as_ref()) {
            return plan.ledger_key(self.source, key, entry);
        }
        let versions = members.iter().flat_map(|member| &member.entry).flat_map(Entry::identity);
        short_hash(&Vec::from_iter(key.iter().copied().chain([0]).chain(versions)))
    }

    /// Returns where a file is, or `None` if it was not found. It asks the ledger first. If that does not settle it,
    /// and the file's disk is mounted, it searches the disk and updates the ledger.
    async fn locate_and_record(
        &mut self,
        members: &[GroupMember],
        local_path: &Path,
        is_unmounted: bool,
    ) -> Result<Option<FileLocation>, SessionError> {
        let source = self.source;
        let key = &members[0].key;
        // A forged backup can have paths that lead out of the target. The wave refuses and reports them.
        let is_safe_path =
            path::file(key).is_ok_and(|plain| plain == key) && local_path.starts_with(&source.target.folder);
        if !is_safe_path {
            return Ok(None);
        }

        let ledger_key = self.ledger_key(members);
        let mut recorded = self.ledger.get(ledger_key);
        match self.repository_action() {
            Some(RepositoryAction::AlreadyRestored) => return Ok(Some(FileLocation::InPlace)),
            // This computer has another state of the repository, so all its files are put aside, even those that were
            // restored in place earlier.
            Some(RepositoryAction::Aside) if recorded == Some(FileLocation::InPlace) => recorded = None,
            _ => {}
        }
        let trusts_ledger = is_restored(recorded) && !self.rechecks_restored();
        if trusts_ledger || is_unmounted {
            return Ok(recorded);
        }
        self.search_disk_and_record(members, ledger_key, recorded).await
    }

    /// Looks for a file first in place and then aside, and records the result in the ledger. `recorded` is the ledger's
    /// earlier record. The result is `DifferentFile` if only another file was found, and `None` if none was.
    async fn search_disk_and_record(
        &mut self,
        members: &[GroupMember],
        ledger_key: ShortHash,
        recorded: Option<FileLocation>,
    ) -> Result<Option<FileLocation>, SessionError> {
        let source = self.source;
        let key = &members[0].key;
        let mut found_at = None;
        let in_place = if source.is_always_put_aside(key) { None } else { Some(&source.target) };
        let aside = source.aside.as_ref();
        for (destination, location) in [(in_place, FileLocation::InPlace), (aside, FileLocation::Aside)] {
            let Some(destination) = destination else { continue };
            let was_restored_here = recorded == Some(location);
            let occupant = self.clear_and_inspect_location(members, destination, location, recorded).await?;

            match occupant {
                // The file is newly found, and may not be durable. The next sync enters it into the ledger.
                Occupant::Expected if self.needs_syncs() && !was_restored_here => {
                    let paths = members.iter().map(|member| destination.local_path(&member.key)).collect();
                    self.unsynced.push(UnsyncedFile { ledger_key, found_at: location, paths });
                    return Ok(Some(location));
                }
                // Another file occupies the path, so try the next location.
                Occupant::DifferentFile if !was_restored_here => found_at = Some(FileLocation::DifferentFile),
                // The file is here. If it differs, the user has edited it since it was restored.
                Occupant::Expected | Occupant::DifferentFile => {
                    found_at = Some(location);
                    break;
                }
                // A wave would restore the file to a free, writable path, so there is no need to look further. The
                // exception is a file that was put aside while its path was still occupied.
                Occupant::Free => {
                    let is_writable =
                        destination.folder.is_dir() && destination.has_no_link_above(&destination.local_path(key));
                    if is_writable && recorded != Some(FileLocation::Aside) {
                        break;
                    }
                }
            }
        }
        self.ledger.set(ledger_key, found_at);
        Ok(found_at)
    }

    /// Returns what is at a file's path in one `destination`, after deleting any remains of an interrupted or earlier
    /// restore there. `location` says which destination that is.
    async fn clear_and_inspect_location(
        &self,
        members: &[GroupMember],
        destination: &Destination,
        location: FileLocation,
        recorded: Option<FileLocation>,
    ) -> Result<Occupant, SessionError> {
        let trusts_times = match recorded {
            // If the ledger names another location, the file here has differed, so its size and time prove nothing.
            Some(recorded_location) => recorded_location == location,
            None => self.trusts_times,
        };
        let match_by = if trusts_times { MatchBy::SizeAndTime } else { MatchBy::Contents };
        let occupant = self.source.clear_and_inspect(members, destination, match_by, self.reporter).await?;
        let is_own_path_occupied = occupant == Occupant::DifferentFile && location == FileLocation::InPlace;
        if is_own_path_occupied && !is_restored(recorded) {
            return Ok(self.allow_replacing_git_index(&members[0].key));
        }
        Ok(occupant)
    }

    /// Git rewrites some files, such as its index, even when it only reads. That is not a change by the user. So if the
    /// differing file at a key's own path is one of those, this lets a wave replace it, and returns `Free`.
    fn allow_replacing_git_index(&self, key: &Bytes) -> Occupant {
        let local_path = self.source.target.local_path(key);
        if let Some(local) = LocalFile::at(&local_path)
            && self.repository.as_ref().is_some_and(|plan| !plan.group.is_significant(key, local.metadata.len()))
            && self.source.aside.is_some()
        {
            self.source.replaceable_files.add(&local_path, &local.metadata);
            return Occupant::Free;
        }
        Occupant::DifferentFile
    }
}

/// Returns whether a file was found restored, at its own path or aside.
fn is_restored(found_at: Option<FileLocation>) -> bool {
    matches!(found_at, Some(FileLocation::InPlace | FileLocation::Aside))
}

/// Adds files that were found at this location to a tally.
fn count_restored(tally: &mut RecoveryTally, location: FileLocation, file_count: u64, bytes: u64) {
    if location == FileLocation::Aside {
        tally.put_aside += file_count;
    } else {
        tally.files += file_count;
    }
    tally.bytes = tally.bytes.saturating_add(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_recent_files_come_first() {
        let now_ms = 1000 * 86_400_000;
        for (size, days, wave) in [(100, 10, 0), (100, 200, 1), (1 << 30, 1, 2), (5 << 20, 200, 2), (64 << 20, 200, 3)]
        {
            let mtime_ns = (now_ms - days * 86_400_000) * 1_000_000;
            let entry = Entry { size, mtime_ns, ..Entry::inline(EntryKind::File, "") };
            assert_eq!(wave_of(&entry, now_ms as u64), wave, "{size} bytes, {days} days old");
        }
    }
}
