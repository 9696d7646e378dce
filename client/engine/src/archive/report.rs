//! The events by which `backup`, `put` or `restore` reports progress and warnings to its caller.
//!
//! Events carry only facts. The front end chooses the wording. A backup's *parent* is the earlier snapshot that it
//! starts from. A file's `key` is its path in the vault's tree. Nodes that are `away` are unreachable now.
//!
//! A *put* copies files into the vault's live files. A *checkpoint* is a commit in the middle of a long job.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::NodeId;

use super::error::FileError;
use super::patterns::PatternWarnings;
use super::secrets::SecretKind;
use super::unreadable_parts::UnreadableParts;
use crate::session::SessionError;

/// Receives the events of a job. Any closure that takes an [`Event`] is a reporter.
pub trait Reporter: Sync {
    /// Handles one event. The job waits until this returns.
    fn report(&self, event: Event<'_>);
}

impl<F: Fn(Event<'_>) + Sync> Reporter for F {
    fn report(&self, event: Event<'_>) {
        self(event);
    }
}

/// What a job is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Finding out which chunks the vault already has.
    Indexing,
    /// Storing or fetching files. Every job starts in this phase.
    Transferring,
    /// Waiting for nodes to come back.
    Waiting,
    /// Committing.
    Committing,
}

/// Something that happened during a job. The job continues after each of these.
///
/// `nth` counts the events of one kind from 1, so that a front end can show only the first few. A job that needs a
/// second pass may repeat events, and then counts them from 1 again.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Event<'a> {
    /// The job entered another phase.
    Phase(Phase),
    /// `path` was not copied, or not completely. It is a local path when storing, and a key when restoring.
    LeftOut { path: &'a Path, reason: FileError, nth: u64 },
    /// Up to `new` bytes are to be stored, but the quota allows only `room` bytes.
    QuotaShort { new: u64, room: u64 },
    /// Up to `new` bytes are to be stored, but the nodes have only about `room` bytes free.
    RoomShort { new: u64, room: u64 },
    /// A checkpoint could not be committed. The next one will include its files.
    CheckpointFailed(SessionError),
    /// Too few nodes answer to store or commit. The upload waits for those that are `away`.
    Stalled { away: &'a [NodeId] },
    /// A put found no file with this excluded name.
    UnmatchedName(&'a Path),
    /// The same backup is already running, and this one waits for it.
    WaitingForLock,
    /// From now on the backup checks its stop flag. It has stored nothing before this event.
    Stoppable,
    /// The snapshots with these `keys` cannot be decoded, and up to `lost` more cannot be listed.
    SnapshotsUnreadable { keys: &'a [Bytes], lost: u64 },
    /// The tree of the parent snapshot `id` cannot be read, so the backup starts from scratch.
    ParentUnreadable { id: &'a str, error: SessionError },
    /// The parent snapshot has lost this many `files`. A second pass stores them again.
    ParentDamaged { files: u64 },
    /// This file is unchanged, but the cluster has lost some of its data. The job reads it again.
    Lost { path: &'a Path, nth: u64 },
    /// This file changed each time it was read. The last version that was read is stored.
    ChangedWhileRead(&'a Path),
    /// Other programs keep this many `files` locked, as at the last backup. The file `list` names them.
    StillInUse { files: u64, list: &'a Path },
    /// This many files are only in a cloud, and were not read.
    Placeholders(u64),
    /// The backup skipped a node's store, or the data of a vault's copy, in this folder.
    NodeStore(&'a Path),
    /// The backup skipped the file at `path` because it contains a `secret`. `was_stored` means that the parent
    /// snapshot's version of the file contains one too.
    Secret { path: &'a Path, secret: SecretKind, was_stored: bool },
    /// The backup has tried its exclude patterns on all paths, with this result.
    Patterns(PatternWarnings<'a>),
    /// A restore starts a pass over all files, and its progress returns to zero.
    PassStarted,
    /// A restore has processed this many more bytes.
    Advanced(u64),
    /// A different file or file group at `path` was replaced, or would be in a dry run. If the vault lacks its
    /// contents, it was `moved_to` another path first.
    Replaced { path: &'a Path, moved_to: Option<&'a Path>, nth: u64 },
    /// A restore has failed or was interrupted, after it has moved this many `files` into these `folders`.
    Displaced { files: u64, folders: &'a [PathBuf] },
    /// `key` is restored as `path`, because the target does not allow its name or cannot distinguish it from another.
    Renamed { key: &'a [u8], path: &'a Path, nth: u64 },
    /// `key` had extended attributes that the snapshot lacks.
    XattrsMissing { key: &'a [u8], nth: u64 },
    /// A restore did not overwrite secret keys that are in use here: see [`FileError::InUse`]. They do not count as
    /// left out.
    Protected(FileError),
    /// This many `files`, starting with `first`, need nodes that are `away`. The restore waits up to `timeout`.
    WaitingForNodes { files: u64, first: Option<&'a [u8]>, away: &'a [NodeId], timeout: Duration },
    /// A restore gave up on this many `files`. The nodes that are `away`, if any, may have them.
    Unavailable { files: u64, away: &'a [NodeId] },
    /// A restore skipped parts of the tree that cannot be read.
    Unlisted(&'a UnreadableParts),
}

/// Counts a path as left out and reports it.
pub(super) fn leave_out(reporter: &dyn Reporter, count: &mut u64, path: &Path, reason: FileError) {
    *count += 1;
    reporter.report(Event::LeftOut { path, reason, nth: *count });
}
