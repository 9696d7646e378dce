//! Moves files between this machine and a vault: the engine of backup, restore, put and get.
//!
//! [`Backup`] makes a snapshot, [`Put`] copies into the vault's present files, and [`Restore`] brings either back. The
//! front end opens the session and receives [`Event`]s through a [`Reporter`]. Nothing here prints, parses arguments or
//! handles signals.
//!
//! Jobs need Tokio's multi-threaded runtime and may be spawned on it. They list folders and write small files with
//! blocking calls, so give each job a task of its own.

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
pub(crate) mod syncer;
pub mod temporary;
mod unlisted;
mod upload;
mod vanished;
pub mod walk;

pub(crate) use self::backup::hosts;
pub use self::backup::{BackedUp, Backup, BackupOptions, BackupStats, Source, Started, readable_snapshots};
pub use self::error::{FileError, RestoreError, StoreError};
pub use self::filter::Excludes;
pub(crate) use self::local_repository::LocalRepository;
pub use self::patterns::{Pattern, PatternError, PatternWarnings, Patterns};
pub use self::put::{Input, Put, PutStats};
pub use self::report::{Event, Phase, Reporter};
pub use self::restore::{
    Displaced, DisplacedFolder, Displacer, MetadataErrors, Restore, RestoreOptions, RestoreStats, Selection, size_of,
};
pub(crate) use self::restore::{OutdatedFiles, Wave};
pub(crate) use self::secrets::SEARCHED;
pub use self::secrets::{Secret, Secrets};
pub use self::unlisted::Unlisted;
pub use self::upload::{OpenStream, check_quota, report_stall};
pub use crate::known_paths::PathKind;
