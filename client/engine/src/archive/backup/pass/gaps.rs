//! Records the paths that a backup pass cannot store as *gaps* of the snapshot, and finds their stand-ins.
//!
//! A *stand-in* is the last stored version of such a path, which the new snapshot keeps. A gap is *open* until the user
//! accepts it, and only open gaps are reported as *left out*. A *remark* is a gap that is stored as accepted, and shown
//! only once. The new snapshot is a *draft* that starts as a copy of the *parent*, the last snapshot of the same paths.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{BackupPass, SnapshotInProgress};
use crate::archive::backup::skipped::SkippedFiles;
use crate::archive::backup::{Backup, BackupStats};
use crate::archive::databases;
use crate::archive::error::FileError;
use crate::archive::report::{Event, Reporter};
use crate::archive::walk::{Walk, WalkEntry, key_of};
use crate::file_group::JOURNAL_SUFFIXES;
use crate::known_paths::PathKind;
use crate::local::choices::UserChoices;
use crate::local::recovery;
use crate::os::{FileMetadata, names};
use crate::session::{Reader, SessionError, Writer};
use crate::vault::attributes::Attributes;
use crate::vault::entry::Entry;
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};
use crate::vault::path;

/// Accepting a gap of these kinds applies only to the current state of the file or disk, not to a later incident.
const ACCEPTED_ONCE: [GapKind; 4] = [GapKind::Damaged, GapKind::Altered, GapKind::Exchanged, GapKind::Cloned];

/// A path that was not read, and whose stand-in has not been looked up yet.
pub(super) struct UnreadPath {
    kind: GapKind,
    path: PathBuf,
    /// The size of a file, or `None` if the path may be a folder.
    size: Option<u64>,
}

/// Returns whether a file matters only to a running program, such as a lock or a database's shared memory.
pub(super) fn is_scratch(key: &[u8]) -> bool {
    let name = path::name(key).to_ascii_lowercase();
    let has_ending = [".lock", ".lck", ".pid", "-shm"].iter().any(|ending| name.ends_with(ending.as_bytes()));
    has_ending || matches!(&name[..], b"lock" | b"lockfile") || name.starts_with(b"~$") || name.starts_with(b".~lock.")
}

/// Returns the suffixes of the journals that may accompany this entry. There are none unless it may be a database.
fn journal_suffixes_of(entry: &Entry) -> &'static [&'static str] {
    if databases::may_be_database(entry.size) { &JOURNAL_SUFFIXES } else { &[] }
}
/// Collects the gaps and the statistics of one pass, and reports the paths that are left out.
pub(in crate::archive::backup) struct GapRecorder<'a> {
    backup: &'a Backup<'a>,
    reporter: &'a dyn Reporter,
    /// The user's saved decisions, such as accepted gaps.
    pub(super) choices: UserChoices,
    /// The parent's gaps.
    pub(in crate::archive::backup) parent_gaps: Gaps,
    /// Counts the locked files and cloud placeholders, which are not named in every run.
    pub(in crate::archive::backup) skipped: SkippedFiles,
    /// Paths that were not read, and still need a stand-in.
    pub(super) unread_paths: Vec<UnreadPath>,
    /// The number of paths that were reported as left out.
    reported: u64,
    pub(in crate::archive::backup) stats: BackupStats,
}

impl<'a> GapRecorder<'a> {
    pub(super) fn new(backup: &'a Backup<'a>, reporter: &'a dyn Reporter) -> Self {
        Self {
            backup,
            reporter,
            choices: UserChoices::of(backup.session.folder()),
            parent_gaps: Gaps::default(),
            skipped: SkippedFiles::load(backup.session.folder().path(), &backup.source.paths),
            unread_paths: Vec::new(),
            reported: 0,
            stats: BackupStats::default(),
        }
    }

    /// Adds a path to the statistics. `was_there` means that the parent has it, and `same` that it is unchanged.
    /// `bytes` is how much of it was read.
    pub(super) fn count(&mut self, was_there: bool, same: bool, bytes: u64) {
        let counter = match (was_there, same) {
            (_, true) => &mut self.stats.unchanged,
            (true, false) => &mut self.stats.changed,
            (false, false) => &mut self.stats.new,
        };
        *counter += 1;
        self.stats.bytes += bytes;
    }

    /// Records a gap. Returns whether it is open.
    pub(super) fn record_gap(&mut self, kind: GapKind, path: &Path, bytes: u64, has_stand_in: bool) -> bool {
        let gap = self.choices.apply_to_gap(Gap::new(kind, &names::stored(path), bytes, has_stand_in));
        let is_open = !gap.accepted;
        self.stats.gaps.add(gap);
        is_open
    }

    /// Records a remark. Returns false, and records nothing, if the user has already accepted it.
    pub(super) fn record_remark(&mut self, kind: GapKind, path: &Path) -> bool {
        let gap = self.choices.apply_to_gap(Gap::new(kind, &names::stored(path), 0, false));
        let is_open = !gap.accepted;
        if is_open {
            self.stats.gaps.add(Gap { accepted: true, ..gap });
        }
        is_open
    }

    /// Removes the acceptances that apply only once. Call this after a complete scheduled backup.
    pub(in crate::archive::backup) fn expire_acceptances(&self) -> io::Result<()> {
        UserChoices::change(self.backup.session.folder(), |choices| {
            for used @ (kind, path) in self.choices.accepted.iter().filter(|(kind, _)| ACCEPTED_ONCE.contains(kind)) {
                let gap = Gap::new(*kind, path.as_bytes(), 0, false);
                if self.backup.source.paths.iter().any(|own| gap.touches(&String::from_utf8_lossy(own))) {
                    choices.accepted.remove(used);
                }
            }
        })
    }

    /// Records gaps for the running database servers and the skipped mounts that the walk found. Call this after all
    /// files have been read.
    pub(super) fn record_walk_gaps(&mut self, walk: &Walk<'_>) {
        let now_ms = self.backup.session.now_ms();
        for server in walk.database_servers.iter().filter(|server| server.has_run(now_ms)) {
            self.record_gap(GapKind::Database, &server.path, 0, false);
        }
        // `--erase` on another computer has left these gaps in the parent, and this backup closes them. Keep them as
        // remarks, as the user may not have seen them yet.
        for erased in self.parent_gaps.open().filter(|gap| gap.kind == GapKind::Erased) {
            self.stats.gaps.add(Gap { accepted: true, ..erased.clone() });
        }
        for (_, point) in walk.omitted.iter().filter(|(kind, _)| *kind == PathKind::Mount) {
            self.stats.gaps.add(Gap { accepted: true, ..Gap::new(GapKind::Mount, &names::stored(point), 0, false) });
        }
    }

    /// Records the files that a recovery has not brought back. A scheduled backup records all of them, and any other
    /// backup only those within its paths.
    pub(super) fn record_unrecovered(&mut self) {
        let backup = self.backup;
        let is_inside = |gap: &Gap| backup.source.paths.iter().any(|path| gap.touches(&String::from_utf8_lossy(path)));
        for gap in recovery::unrecovered(backup.session.folder()).all() {
            if backup.setup.is_some() || is_inside(gap) {
                self.stats.gaps.add(self.choices.apply_to_gap(gap.clone()));
            }
        }
    }

    /// Queues a path that was not read for `resolve_stand_ins`. Returns whether its gap is open.
    pub(super) fn record_unread(&mut self, kind: GapKind, path: &Path, size: Option<u64>) -> bool {
        self.unread_paths.push(UnreadPath { kind, path: path.into(), size });
        !self.choices.apply_to_gap(Gap::new(kind, &names::stored(path), 0, false)).accepted
    }

    /// Counts a path as left out, and reports it.
    pub(super) fn leave_out(&mut self, path: &Path, reason: FileError) {
        self.stats.left_out += 1;
        self.reported += 1;
        self.reporter.report(Event::LeftOut { path, reason, nth: self.reported });
    }

    /// Records a path that cannot be examined or listed. `is_named` means that the user asked for exactly this path.
    pub(super) fn record_unlistable(&mut self, path: &Path, error: io::Error, is_named: bool) {
        // macOS returns this error for a folder that exists only in iCloud.
        if error.kind() == ErrorKind::Deadlock {
            return self.record_cloud_only(path, None);
        }
        let is_absent = error.kind() == ErrorKind::TimedOut || (is_named && error.kind() == ErrorKind::NotFound);
        let kind = if is_absent { GapKind::Disk } else { GapKind::Unreadable };
        if self.record_unread(kind, path, None) {
            self.stats.lacks_root |= is_named || is_absent;
            self.leave_out(path, FileError::Read(error));
        }
    }

    /// Records that the disk at this mount point is absent.
    pub(super) fn record_absent_disk(&mut self, mount_point: &Path) {
        if self.record_unread(GapKind::Disk, mount_point, None) {
            self.stats.lacks_root = true;
            self.leave_out(mount_point, FileError::Unmounted);
        }
    }

    /// Records a file that cannot be read, unless it is empty or a locked scratch file. A locked file that has an `old`
    /// entry in the parent is reported only the first time.
    pub(super) fn record_unreadable(&mut self, found: &WalkEntry, error: io::Error, old: Option<&Entry>) {
        let is_locked = potluck_sys::os::is_in_use(&error);
        if (found.metadata.is_file() && found.size() == 0) || (is_locked && is_scratch(&found.key)) {
            return;
        }
        let kind = if is_locked { GapKind::Locked } else { GapKind::Unreadable };
        let is_open = self.record_unread(kind, &found.path, Some(found.size()));
        if is_open && !(is_locked && old.is_some() && self.skipped.is_locked_again(&found.path)) {
            self.leave_out(&found.path, FileError::Read(error));
        }
    }

    /// Records a gap for a file that looks damaged, and returns true, so that its stored version is kept. Returns false
    /// if the user has accepted the file as it is.
    pub(super) fn record_damaged(&mut self, found: &WalkEntry) -> bool {
        let gap =
            self.choices.apply_to_gap(Gap::new(GapKind::Damaged, &names::stored(&found.path), found.size(), true));
        if gap.accepted {
            return false;
        }
        self.stats.gaps.add(gap);
        self.leave_out(&found.path, FileError::Unsupported("it looks damaged, so its stored version stays".into()));
        true
    }

    /// Records a file for which the quota or the cluster has no space.
    pub(super) fn record_no_space(&mut self, found: &WalkEntry) {
        if self.record_unread(GapKind::Room, &found.path, Some(found.size())) {
            let limit = if self.stats.is_limited_by_nodes { "the cluster" } else { "the vault's share or quota" };
            self.leave_out(&found.path, FileError::Unsupported(format!("{limit} has no room for it")));
        }
    }

    /// Records a placeholder of a cloud service, unless the parent has the file from before it moved to the cloud.
    pub(super) fn record_placeholder(&mut self, found: &WalkEntry, old: Option<&Entry>) {
        let size = found.metadata.len();
        let mtime_ns = found.metadata.mtime_ns();
        let is_stored = old.is_some_and(|old| (old.size, old.mtime_ns) == (size, mtime_ns));
        if !is_stored && size > 0 {
            self.record_cloud_only(&found.path, Some(size));
        }
    }

    fn record_cloud_only(&mut self, path: &Path, size: Option<u64>) {
        if self.record_unread(GapKind::Cloud, path, size) {
            self.skipped.placeholders += 1;
            self.stats.left_out += 1;
        }
    }
}

impl BackupPass<'_> {
    /// Records the gaps of all queued paths, and gives each its stand-in.
    ///
    /// The draft already has the parent's version. If one of this device's backups of other paths has a newer version,
    /// that one becomes the stand-in.
    pub(super) async fn resolve_stand_ins(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        parent: &Reader,
    ) -> Result<(), SessionError> {
        self.resolve_withheld(writer, work, parent).await?;
        for UnreadPath { kind, path, size } in std::mem::take(&mut self.recorder.unread_paths) {
            let key = Bytes::from(key_of(&path, false));
            let folder = Bytes::from(key_of(&path, true));
            // Take a newer version of the file, with its SQLite journals. A journal is never taken without its
            // database.
            let is_log = self.handled_journals.contains_key(&key);
            let mut is_stored = parent.get(&key).await?.is_some();
            if let Some((other, entry)) = self.related.newest(&key, is_stored).await
                && !is_log
            {
                for log in journal_suffixes_of(&entry) {
                    let log = databases::key_with_suffix(&key, log);
                    writer.set_in_draft(&mut work.draft, log.clone(), other.get(&log).await?).await?;
                }
                writer.set_in_draft(&mut work.draft, key, Some(entry)).await?;
                is_stored = true;
            }

            let mut bytes = size.unwrap_or(0);
            // The path may be a folder. Copy its contents from the other backups, oldest first, so the newest wins.
            if size.is_none() {
                let is_in_parent = parent.get(&folder).await?.is_some();
                bytes = parent.size_below(&folder).await?;
                is_stored |= is_in_parent;
                for other in self.related.preferred_readers(&folder, is_in_parent).into_iter().rev() {
                    let mut scan = other.scan(folder.clone());
                    let mut copied = 0_u64;
                    // A part that cannot be read provides no stand-in, but must not fail the backup.
                    while let Ok(Some((key, entry))) = scan.next().await {
                        if !Attributes::of(&entry).is_ok_and(|attributes| attributes.is_ancestor_only) {
                            // Remove the older version's journals. Those of this version come next in the scan.
                            for log in journal_suffixes_of(&entry) {
                                writer
                                    .set_in_draft(&mut work.draft, databases::key_with_suffix(&key, log), None)
                                    .await?;
                            }
                            copied = copied.saturating_add(entry.size);
                            is_stored = true;
                            writer.set_in_draft(&mut work.draft, key, Some(entry)).await?;
                        }
                    }
                    bytes = bytes.max(copied);
                }
            }

            // Carry the folder's remarks over. Otherwise they would be shown again whenever its disk returns.
            let name = String::from_utf8_lossy(&names::stored(&path)).into_owned();
            for remark in self
                .recorder
                .parent_gaps
                .auto_accepted()
                .open()
                .filter(|it| size.is_none() && is_within(&it.path, &name))
            {
                self.recorder.stats.gaps.add(Gap { accepted: true, ..remark.clone() });
            }
            self.recorder.record_gap(kind, &path, bytes, is_stored);
        }
        Ok(())
    }
}
