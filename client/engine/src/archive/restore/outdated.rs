//! Local files that a restore may overwrite, as long as nobody writes to them.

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

/// Clones share their files.
#[derive(Clone, Default)]
pub(crate) struct OutdatedFiles(Arc<Mutex<HashMap<PathBuf, FileStamp>>>);

impl OutdatedFiles {
    pub(crate) fn add(&self, path: &Path, metadata: &Metadata) {
        self.0.lock().insert(path.into(), FileStamp::of(metadata));
    }

    pub(super) fn remove(&self, path: &Path) {
        self.0.lock().remove(path);
    }

    /// Whether this file was added, and has not changed since.
    pub(super) fn has(&self, path: &Path) -> bool {
        self.0
            .lock()
            .get(path)
            .is_some_and(|then| path.symlink_metadata().is_ok_and(|now| FileStamp::of(&now) == *then))
    }
}
