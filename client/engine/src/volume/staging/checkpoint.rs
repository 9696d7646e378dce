//! Writes the checkpoints of the *staging*, the folder with a mount's uncommitted changes.
//!
//! The changes are appended to the *journal*, a write-ahead log that consists of *segment* files. A *position* is an
//! offset in it. A *checkpoint* saves the list of all changes before one position, so that a recovery need not replay
//! that part. The segments that hold no change's data can then be deleted, which is how the staging frees disk space.
//!
//! After a crash or a timeout, it is unknown whether the vault has the last commit. Two other kinds of files describe
//! such commits, and a checkpoint deletes them once they are obsolete. The file `sent` lists the content hashes that
//! they have sent, so that a retry does not take those for another device's edits. Further files record their folder
//! renames, so that none is applied twice.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use potluck_proto::sync::Mutex;

use super::disk::Disk;
use super::journal::{POSITION_LIMIT, segment_name};
use super::{SENT_FILE, Staging, format};
use crate::local::home::is_full;

/// The file with the last checkpoint.
pub(super) const CHECKPOINT_FILE: &str = "state";

/// If the disk is too full for a checkpoint that has no changes, an empty file `POSITION.done` stands for it. That file
/// says that no change before this position is still staged.
const DONE_SUFFIX: &str = ".done";

/// State that the staging shares with the jobs that write its checkpoints.
#[derive(Default)]
pub(super) struct Checkpoints {
    /// The position of the last checkpoint that this process has written, or 0 before the first.
    last_position: AtomicU64,
    /// Held while a checkpoint is written.
    write_lock: Mutex<()>,
}

/// A checkpoint that is encoded but not yet written.
struct PendingCheckpoint {
    position: u64,
    encoded_changes: Vec<u8>,
    /// The name of the `.done` file that can stand for this checkpoint; `None` if there are changes.
    done_file: Option<String>,
    /// The contents of the file `sent`; `None` if it would be empty.
    sent_file_contents: Option<Vec<u8>>,
    /// The crash recovery could not replay the journal to its end.
    was_journal_truncated: bool,
    /// The files that record commits of folder renames, and that are no longer needed.
    obsolete_rename_files: Vec<String>,
    /// The start positions of the segments to delete.
    unused_segments: Vec<u64>,
}

impl Staging {
    /// Returns a job that writes a checkpoint and deletes unused segments. Pass its result to
    /// [`Staging::release_segments`]. `record_sent` must not be called in between, since the job may delete the file
    /// `sent`.
    pub(in crate::volume) fn checkpoint_job(&mut self) -> impl FnOnce() -> io::Result<Vec<u64>> + use<> {
        let unused_segments = self.journal.close_unused_segments();
        // A checkpoint without changes omits the base, the vault's state that changes are made on. So the next
        // operation must record the base again.
        if self.changes().is_empty() {
            self.has_base_record = false;
        }
        let sync_journal = self.sync_job_excluding(&unused_segments);
        let position = self.journal.end;
        let checkpoint = PendingCheckpoint {
            position,
            encoded_changes: format::encode_checkpoint(position, &self.changes),
            done_file: self.changes().is_empty().then(|| format!("{position:016x}{DONE_SUFFIX}")),
            sent_file_contents: (!self.sent_versions.is_empty())
                .then(|| format::encode_sent(position, &self.sent_versions)),
            was_journal_truncated: self.torn_bytes() > 0,
            obsolete_rename_files: self.rename_commits.remove_obsolete(&self.changes.moves),
            unused_segments,
        };
        let disk = self.journal.disk.clone();
        let checkpoints = self.checkpoints.clone();
        move || checkpoint.write(&*disk, &checkpoints, sync_journal)
    }

    /// Writes a checkpoint if the journal has a *gap* after the last one. A gap is a range of positions that a crash
    /// recovery or a failed write has skipped. A replay would stop there, and miss all later operations.
    pub(super) fn checkpoint_after_gap(&mut self) -> io::Result<()> {
        if self.checkpoints.last_position.load(Ordering::Acquire) < self.gap_end {
            let write_checkpoint = self.checkpoint_job();
            let deleted_segments = write_checkpoint()?;
            self.release_segments(deleted_segments);
        }
        Ok(())
    }

    /// Forgets the segments that a checkpoint has deleted. Dropping the result closes their files, which can be slow.
    pub(in crate::volume) fn release_segments(&mut self, deleted_segments: Vec<u64>) -> impl Sized + use<> {
        deleted_segments.into_iter().map(|start| self.journal.remove_segment(start)).collect::<Vec<_>>()
    }
}

impl PendingCheckpoint {
    /// Writes the checkpoint, and deletes the files that it makes obsolete. Returns the deleted segments.
    fn write(
        self,
        disk: &dyn Disk,
        checkpoints: &Checkpoints,
        sync_journal: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Vec<u64>> {
        let _guard = checkpoints.write_lock.lock();
        let last_position = checkpoints.last_position.load(Ordering::Acquire);
        // `checkpoint_after_gap` may have written a newer checkpoint while this job was waiting.
        if last_position > self.position {
            return Ok(Vec::new());
        }
        sync_journal()?;
        // If recovery found the journal cut short, it dropped the sent versions that are newer than the cut, but only
        // in memory. The first checkpoint removes them from the file `sent` too.
        let is_first_checkpoint = last_position == 0;
        if self.was_journal_truncated && is_first_checkpoint {
            self.rewrite_sent_file(disk)?;
        }

        let mut obsolete_files = self.save_changes(disk)?;
        checkpoints.last_position.store(self.position, Ordering::Release);

        obsolete_files.extend(self.obsolete_rename_files);
        obsolete_files.extend(self.unused_segments.iter().copied().map(segment_name));
        if self.sent_file_contents.is_none() {
            obsolete_files.push(SENT_FILE.into());
        }
        obsolete_files.iter().try_for_each(|name| disk.remove(name))?;
        Ok(self.unused_segments)
    }

    /// Replaces the file `sent`, which may list versions that the truncated journal has lost.
    fn rewrite_sent_file(&self, disk: &dyn Disk) -> io::Result<()> {
        if let Some(sent_file_contents) = &self.sent_file_contents {
            return disk.replace(SENT_FILE, sent_file_contents);
        }
        disk.remove(SENT_FILE)?;
        disk.sync()
    }

    /// Writes the checkpoint's file, or a `.done` file instead. Returns the `.done` files that this supersedes.
    fn save_changes(&self, disk: &dyn Disk) -> io::Result<Vec<String>> {
        let mut superseded_files: Vec<String> = done_files(disk)?.into_values().collect();
        match (disk.replace(CHECKPOINT_FILE, &self.encoded_changes), &self.done_file) {
            // The disk is full, and the segments cannot be deleted without a checkpoint. An empty file still fits.
            (Err(error), Some(done_file)) if is_full(&error) => {
                disk.replace(done_file, &[])?;
                // Do not delete the file that was just written. The names sort by position.
                superseded_files.retain(|name| name < done_file);
            }
            (result, _) => result?,
        }
        Ok(superseded_files)
    }
}

/// Returns the names of the `.done` files, by their positions.
pub(super) fn done_files(disk: &dyn Disk) -> io::Result<BTreeMap<u64, String>> {
    let position_of = |name: &str| {
        let position = u64::from_str_radix(name.strip_suffix(DONE_SUFFIX)?, 16).ok()?;
        (position < POSITION_LIMIT).then_some(position)
    };
    Ok(disk.names()?.into_iter().filter_map(|name| Some((position_of(&name)?, name))).collect())
}
