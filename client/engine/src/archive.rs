//! Backup and restore: copies files between the local file system and a vault.
//!
//! | to | use |
//! |---|---|
//! | back up folders, or restore a snapshot, in one call | [`back_up`], [`restore()`] |
//! | back up with exclusions, tags, progress or cancellation | [`Backup`] |
//! | restore a part of a snapshot, or with other options | [`Restore`] |
//! | copy files into the vault's live files, without a snapshot | [`Put`] |
//!
//! The caller opens the session. [`Backup`], [`Restore`] and [`Put`] send their progress and warnings as [`Event`]s to
//! a [`Reporter`]. Nothing here prints, parses arguments or handles signals.
//!
//! All jobs need Tokio's multi-threaded runtime and may be spawned on it. They list folders and write small files with
//! blocking calls, so give each job a task of its own.
//!
//! A *key* is a path inside a vault's tree. It has no leading slash, and a folder's key ends in a slash.

mod backup;
pub(crate) mod databases;
mod error;
mod filter;
pub(crate) mod local;
mod local_repository;
pub mod paths;
mod patterns;
mod put;
mod report;
mod restore;
mod secrets;
mod simple;
mod snapshot_id;
pub(crate) mod syncer;
pub mod temporary;
mod unreadable_parts;
mod upload;
mod vanished;
pub mod walk;

pub(crate) use self::backup::hosts;
pub use self::backup::{Backup, BackupOptions, BackupResult, BackupStats, Source, StartedBackup, readable_snapshots};
pub use self::error::{FileError, RestoreError, StoreError};
pub use self::filter::Excludes;
pub(crate) use self::local_repository::LocalRepository;
pub use self::patterns::{Pattern, PatternError, PatternWarnings, Patterns};
pub use self::put::{Put, PutInput, PutStats};
pub use self::report::{Event, Phase, Reporter};
pub use self::restore::{
    DisplacedFiles, DisplacedFolder, Displacer, MetadataErrors, Restore, RestoreOptions, RestoreStats, Selection,
    size_of,
};
pub(crate) use self::restore::{FolderMapping, RecoveryWave, ReplaceableFiles};
pub(crate) use self::secrets::SEARCHED_FILE_SIZES;
pub use self::secrets::{SecretFinder, SecretKind};
pub use self::simple::{
    BackupReport, LeftOut, LeftOutPath, LeftOutReason, RestoreReport, RestoreSnapshotError, RestoreWarning, back_up,
    restore,
};
pub(crate) use self::snapshot_id::find_by_id;
pub use self::snapshot_id::{MIN_ID_DIGITS, SnapshotIdError};
pub use self::unreadable_parts::UnreadableParts;
pub use self::upload::{OpenStream, check_quota, report_stall};
pub use crate::known_paths::PathKind;
