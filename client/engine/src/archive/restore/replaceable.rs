//! The set of local files that a restore is allowed to overwrite, because the vault has their contents.
//!
//! Each file is recorded with its size and modification time, so the permission lapses if the file is written again.

use std::collections::HashMap;
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use potluck_proto::sync::Mutex;

use crate::os::FileMetadata;

#[derive(PartialEq)]
struct FileStamp {
    len: u64,
    mtime_ns: i64,
}

impl FileStamp {
    fn of(metadata: &Metadata) -> Self {
        Self { len: metadata.len(), mtime_ns: metadata.mtime_ns() }
    }
}

/// A set of files that may be overwritten. Clones share the same set.
#[derive(Clone, Default)]
pub(crate) struct ReplaceableFiles(Arc<Mutex<HashMap<PathBuf, FileStamp>>>);

impl ReplaceableFiles {
    /// Adds a file. `metadata` must be from before its contents were compared.
    pub(crate) fn add(&self, path: &Path, metadata: &Metadata) {
        self.0.lock().insert(path.into(), FileStamp::of(metadata));
    }

    pub(super) fn remove(&self, path: &Path) {
        self.0.lock().remove(path);
    }

    /// Returns whether this file was added, and has not changed since.
    pub(super) fn has(&self, path: &Path) -> bool {
        self.0
            .lock()
            .get(path)
            .is_some_and(|recorded| path.symlink_metadata().is_ok_and(|now| FileStamp::of(&now) == *recorded))
    }
}
