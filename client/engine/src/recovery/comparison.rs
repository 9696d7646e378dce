//! Compares one *part* of a recovery's plan (one backed-up path from one snapshot) with the local disk, to find what is
//! restored and what is still missing.
//!
//! Each file is looked for in the *ledger* (the saved results of earlier comparisons, called *sightings*), at its own
//! path, and among the files that were *put aside*: restored into a separate folder, because their paths were occupied.
//! A missing file is assigned to one of four *waves* of downloads, so that small and recent files are restored first. A
//! *key* is a path in the snapshot.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::ledger::{FileLocation, RecoveryLedger, ShortHash, short_hash};
use super::local_file::LocalFile;
use super::occupant::{GroupMember, Occupant};
use super::repositories::{MatchBy, RepositoryAction, RepositoryPlan};
use super::source::PartSource;
use super::tally::{PartResult, gap_at};
use crate::archive::syncer::Syncer;
use crate::archive::{FileError, Reporter, UnreadableParts, databases};
use crate::file_group::FileGroup;
use crate::local::choices::UserChoices;
use crate::os::{FileMetadata, NameBytes};
use crate::session::{SessionError, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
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
fn wave_of(entry: &Entry, time_ms: u64) -> u8 {
    let is_recent = entry.mtime_ns / 1_000_000 >= (time_ms as i64).saturating_sub(RECENT_MS);
    match entry.size {
        ..=PHOTO_SIZE if is_recent => 0,
        ..=DOCUMENT_SIZE => 1,
        size if size <= PHOTO_SIZE || is_recent => 2,
        _ => 3,
    }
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
    /// The keys to restore, each with its wave. A folder is in all waves.
    due: HashMap<ShortHash, Option<u8>>,
    /// The waves that have anything to restore.
    pub(super) waves: HashSet<u8>,
}

impl PartDifference {
    pub(super) fn is_due(&self, key: &[u8], wave: u8) -> bool {
        self.due.get(&short_hash(key)).is_some_and(|own| own.is_none_or(|own| own == wave))
    }

    fn record_unreadable(&mut self, local_path: &Path, error: &SessionError) {
        self.is_incomplete = true;
        self.result.tally.explain(local_path, error);
    }
}

/// The state of one comparison.
pub(super) struct PartComparison<'a> {
    pub(super) source: &'a PartSource<'a>,
    pub(super) ledger: &'a mut RecoveryLedger,
    pub(super) choices: &'a UserChoices,
    pub(super) reporter: &'a dyn Reporter,
    /// Whether a file with the right size and time is accepted without reading it. That is safe after a wave's sync.
    pub(super) trusts_times: bool,
    /// Whether files that the ledger lists as restored are checked again.
    pub(super) rechecks_restored: bool,
    /// Whether a wave has just ended, and has set the folders' modes and times.
    pub(super) follows_wave: bool,
    /// The recovery has ended once, so the user may have reorganised the files. Waves must then not touch what was
    /// restored.
    pub(super) is_handed_over: bool,
    /// Whether a file that is found may not be durable yet: the user copied it in, or its wave was interrupted.
    pub(super) needs_syncs: bool,
    pub(super) unsynced: Vec<UnsyncedSighting>,
    /// The Git repository that the current key is in.
    pub(super) repository: Option<RepositoryPlan>,
}

/// A sighting that is entered into the ledger once these paths are synced.
pub(super) struct UnsyncedSighting {
    name: ShortHash,
    sighting: FileLocation,
    paths: Vec<PathBuf>,
}

impl PartComparison<'_> {
    /// Runs the comparison. `unmounted` are the local folders whose disks are absent.
    pub(super) async fn run(mut self, unmounted: Vec<PathBuf>) -> Result<PartDifference, FileError> {
        let source = self.source;
        let (root, entry) = &source.root;
        let mut found = PartDifference { unmounted, ..PartDifference::default() };
        let mut journals = HashSet::new();
        if entry.kind == EntryKind::Dir {
            let mut scan = source.reader.scan_whole(root.clone());
            let mut unlisted = UnreadableParts::default();
            let mut folders = PartResult::default();
            while let Some((key, entry)) = unlisted.next_entry(&mut scan).await? {
                // Yield now and then, so that a long run of files without network requests does not delay a signal.
                tokio::task::consume_budget().await;
                if journals.remove(&key) || source.skips(&key) {
                    continue;
                }
                self.enter_repository(&key).await?;
                match entry.kind {
                    _ if self.repository_action() == Some(RepositoryAction::Skip) => {}
                    EntryKind::Dir => self.check_folder(&key, &mut found, &mut folders),
                    _ => self.check_file(&key, &entry, &mut found, &mut journals).await?,
                }
                if self.unsynced.len() >= MAX_UNSYNCED_FILES {
                    self.sync()?;
                }
                self.ledger.save_if_due()?;
            }
            if let Some(error) = &unlisted.last_error {
                found.record_unreadable(&source.target.folder, error);
                found.result.add_missing(gap_at(&source.target.folder, unlisted.files, unlisted.bytes));
            }
            // Count missing folders only if no file is missing. Otherwise they would inflate the count.
            if found.result.tally.left_out == 0 {
                found.result.add(&folders);
            }
        } else if !source.skips(root) {
            self.check_file(root, entry, &mut found, &mut journals).await?;
        }
        self.sync()?;
        self.ledger.save()?;
        Ok(found)
    }

    /// Decides what to do with a Git repository when the scan enters it.
    async fn enter_repository(&mut self, key: &Bytes) -> Result<(), SessionError> {
        let Some(group) = self.source.repository_of(key) else {
            self.repository = None;
            return Ok(());
        };
        if self.repository.as_ref().is_none_or(|current| current.group != group) {
            let match_by = if self.trusts_times { MatchBy::SizeAndTime } else { MatchBy::Contents };
            let plan = Box::pin(RepositoryPlan::new(self.source, group, self.ledger, match_by)).await?;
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
        // Opening a cloud's placeholder would download it.
        let files = paths.filter(|path| path.symlink_metadata().is_ok_and(|it| it.is_file() && !it.is_placeholder()));
        let mut syncer = Syncer::default();
        let synced = files.chain(folders).try_for_each(|path| syncer.add_path(path)).and_then(|()| syncer.sync());
        synced.map_err(|error| FileError::Write(self.source.target.folder.clone(), error))?;
        for UnsyncedSighting { name, sighting, .. } in self.unsynced.drain(..) {
            self.ledger.set(name, Some(sighting));
        }
        Ok(())
    }

    /// Checks one folder, and adds it to `missing` if it should exist but does not. It also marks the folder as due if
    /// the waves must create it or set its metadata.
    fn check_folder(&mut self, key: &[u8], found: &mut PartDifference, missing: &mut PartResult) {
        let target = &self.source.target;
        let local_path = target.local_path(key);
        let name = short_hash(local_path.as_os_str().as_bytes());
        let was_made = self.ledger.get(name).is_some();
        let is_unmounted = found.unmounted.iter().any(|folder| local_path.starts_with(folder));
        if is_unmounted || self.repository_action() == Some(RepositoryAction::Leave) {
            return;
        }
        if self.repository.as_ref().is_some_and(|plan| !plan.was_restored) {
            // Git needs its empty folders too. They are created with the files of any wave.
            found.due.insert(short_hash(key), None);
        }
        if was_made && self.is_handed_over {
            return;
        }
        if self.source.is_always_put_aside(key) {
            // Empty folders are put aside with the files of any wave.
            if !self.is_handed_over {
                found.due.insert(short_hash(key), None);
            }
            return;
        }

        let is_there = local_path.is_dir();
        // If something else blocks the folder's path, its files are put aside and the folder is not missing.
        let is_blocked = || {
            local_path.symlink_metadata().is_ok() || !target.folder.is_dir() || !target.has_no_link_above(&local_path)
        };
        // The user has deleted a folder that was restored.
        if !is_there && was_made && !self.rechecks_restored {
            return;
        }
        if !is_there && !is_blocked() {
            let gap = gap_at(&local_path, 1, 0);
            missing.add_missing(gap.clone());
            if self.choices.apply_to_gap(gap).accepted {
                return;
            }
            self.ledger.set(name, None);
        } else if self.follows_wave && is_there {
            self.ledger.set(name, Some(FileLocation::InPlace));
        }
        found.due.insert(short_hash(key), None);
        // Make sure that at least the last wave runs, even if no file is missing.
        if self.ledger.get(name).is_none() && !self.choices.apply_to_gap(gap_at(&local_path, 1, 0)).accepted {
            found.waves.insert(WAVE_COUNT - 1);
        }
    }

    /// Checks one file. If it is a database, this also checks its journals, and adds their keys to `journals`.
    async fn check_file(
        &mut self,
        key: &Bytes,
        entry: &Entry,
        found: &mut PartDifference,
        journals: &mut HashSet<Bytes>,
    ) -> Result<(), SessionError> {
        let local_path = self.source.target.local_path(key);
        let wave = wave_of(entry, self.source.time_ms);
        let absent_disk = found.unmounted.iter().find(|folder| local_path.starts_with(folder)).cloned();
        let mut members = vec![GroupMember { key: key.clone(), entry: Some(entry.clone()) }];
        // `Ok(true)` means that another part restores a newer version of this file.
        let sighting = match self.add_journals(&mut members, journals).await.and(self.source.has_newer(key).await) {
            Ok(true) => return Ok(()),
            Ok(false) => self.find(&members, &local_path, absent_disk.is_some()).await,
            Err(error) => Err(error),
        };
        let entries = members.iter().filter_map(|member| member.entry.as_ref());
        let count = entries.clone().count() as u64;
        let bytes = entries.map(|entry| entry.size).fold(0, u64::saturating_add);
        match sighting {
            Ok(Some(sighting @ (FileLocation::InPlace | FileLocation::Aside))) => {
                let tally = &mut found.result.tally;
                if sighting == FileLocation::Aside {
                    tally.put_aside += count;
                } else {
                    tally.files += count;
                }
                tally.bytes = tally.bytes.saturating_add(bytes);
                // Mark a restored hard link as due too: a wave can link further names only to a file that it has
                // processed.
                let is_linked = !self.is_handed_over && Attributes::of(entry).is_ok_and(|it| it.linked.is_some());
                if is_linked && LocalFile::at(&local_path).is_some_and(|local| local.has_size_and_time_of(entry)) {
                    found.due.insert(short_hash(key), Some(wave));
                }
                return Ok(());
            }
            Err(error) if !is_loss(&error) => return Err(error),
            // The user has accepted that this file is missing, so it is not downloaded.
            _ if self.choices.apply_to_gap(gap_at(&local_path, count, bytes)).accepted => {}
            Err(error) => found.record_unreadable(&local_path, &error),
            Ok(_) if absent_disk.is_some() => found.needed_disk = absent_disk,
            Ok(_) => {
                found.due.insert(short_hash(key), Some(wave));
                found.waves.insert(wave);
            }
        }
        found.result.add_missing(gap_at(&local_path, count, bytes));
        Ok(())
    }

    /// Adds the journals to `members`, if its first member may be a database.
    async fn add_journals(
        &self,
        members: &mut Vec<GroupMember>,
        journals: &mut HashSet<Bytes>,
    ) -> Result<(), SessionError> {
        let may_have_some = |entry: &Entry| entry.kind == EntryKind::File && databases::may_be_database(entry.size);
        if members[0].entry.as_ref().is_some_and(may_have_some) {
            for key in FileGroup::Database(members[0].key.clone()).companions().collect::<Vec<_>>() {
                let entry = self.source.reader.get(&key).await?.filter(|entry| entry.kind == EntryKind::File);
                if entry.is_some() {
                    journals.insert(key.clone());
                }
                members.push(GroupMember { key, entry });
            }
        }
        Ok(())
    }

    /// Returns the ledger key for this version of a file and its journals.
    fn ledger_name(&self, members: &[GroupMember]) -> ShortHash {
        let GroupMember { key, entry } = &members[0];
        if let Some((plan, entry)) = self.repository.as_ref().zip(entry.as_ref()) {
            return plan.ledger_name(self.source, key, entry);
        }
        let versions = members.iter().flat_map(|member| &member.entry).flat_map(Entry::identity);
        short_hash(&Vec::from_iter(key.iter().copied().chain([0]).chain(versions)))
    }

    /// Looks for a file in the ledger, at its own path and among the files put aside, and records the result. `members`
    /// are the file and its SQLite journals. If its disk `is_unmounted`, only the ledger is consulted.
    async fn find(
        &mut self,
        members: &[GroupMember],
        local_path: &Path,
        is_unmounted: bool,
    ) -> Result<Option<FileLocation>, SessionError> {
        let source = self.source;
        let key = &members[0].key;
        // A forged backup can have paths that lead out of the target. The wave refuses and reports them.
        if !path::file(key).is_ok_and(|plain| plain == key) || !local_path.starts_with(&source.target.folder) {
            return Ok(None);
        }

        let name = self.ledger_name(members);
        let mut before = self.ledger.get(name);
        match self.repository_action() {
            Some(RepositoryAction::Leave) => return Ok(Some(FileLocation::InPlace)),
            // The members that were restored before the local repository changed must be put aside too.
            Some(RepositoryAction::Aside) if before == Some(FileLocation::InPlace) => before = None,
            _ => {}
        }
        let was_back = matches!(before, Some(FileLocation::InPlace | FileLocation::Aside));
        if is_unmounted || (was_back && !self.rechecks_restored) {
            return Ok(before);
        }

        let trusts_times = was_back || (self.trusts_times && before.is_none());
        let mut sighting = None;
        let target = if source.is_always_put_aside(key) { None } else { Some(&source.target) };
        for (destination, location) in [(target, FileLocation::InPlace), (source.aside.as_ref(), FileLocation::Aside)] {
            let Some(destination) = destination else { continue };
            // If the file was put aside, the file at its own path is known to be a different one.
            let trusts_times = trusts_times && before.is_none_or(|before| before == location);
            let mut occupant = source.occupant(members, destination, trusts_times, self.reporter).await?;
            // Let a wave replace a Git index that `git status` has rewritten. That is not a change by the user, and the
            // index would not match the repository's new state.
            if occupant == Occupant::Other
                && !was_back
                && location == FileLocation::InPlace
                && let Some(local) = LocalFile::at(local_path)
                && self.repository.as_ref().is_some_and(|plan| !plan.group.is_significant(key, local.metadata.len()))
                && source.aside.is_some()
            {
                source.outdated.add(local_path, &local.metadata);
                occupant = Occupant::Nothing;
            }
            if occupant == Occupant::Expected && self.needs_syncs && before != Some(location) {
                let paths = members.iter().map(|member| destination.local_path(&member.key)).collect();
                self.unsynced.push(UnsyncedSighting { name, sighting: location, paths });
                return Ok(Some(location));
            }
            // A file that was restored here and differs now has been edited by the user.
            if occupant == Occupant::Expected || (occupant == Occupant::Other && before == Some(location)) {
                sighting = Some(location);
                break;
            }
            if occupant == Occupant::Other {
                sighting = Some(FileLocation::Other);
                continue;
            }
            // If the file's own path is free, restore it there even if a copy was put aside: a truncated file, now
            // deleted, may have caused that. Only a copy that the ledger lists is enough.
            let is_free = destination.folder.is_dir() && destination.has_no_link_above(&destination.local_path(key));
            if is_free && before != Some(FileLocation::Aside) {
                break;
            }
        }
        self.ledger.set(name, sighting);
        Ok(sighting)
    }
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
