//! File groups: sets of files that are valid only together, as they were at one moment.
//!
//! There are two kinds: a SQLite database with its journals, and a `.git` folder. Mixing the members of two moments
//! corrupts both kinds, so merging, undoing and restoring treat a group as one unit. This module is their only
//! definition. It works on a tree's keys, and reads no contents.

use bytes::Bytes;

/// What SQLite appends to a database's name for the write-ahead log, and for the rollback journal.
pub(crate) const JOURNAL_SUFFIXES: [&str; 2] = ["-wal", "-journal"];

/// The same, and the index of the write-ahead log.
pub(crate) const COMPANION_SUFFIXES: [&str; 3] = ["-wal", "-journal", WAL_INDEX_SUFFIX];

const WAL_INDEX_SUFFIX: &str = "-shm";

/// The name of a Git repository's folder.
pub(crate) const REPOSITORY: &str = ".git";

/// The group that a key belongs to, judging by its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum FileGroup {
    /// A file with this key, and the files that are named like its journals. For most files, none of those exist.
    Database(Bytes),
    /// The `.git` folder with this key, and everything below it.
    Repository(Bytes),
}

impl FileGroup {
    /// Returns `None` for a folder outside a repository. Submodules belong to the outermost `.git` folder.
    pub(crate) fn of(key: &Bytes) -> Option<Self> {
        let mut end = 0;
        for component in key.split_inclusive(|byte| *byte == b'/') {
            end += component.len();
            if component.strip_suffix(b"/") == Some(REPOSITORY.as_bytes()) {
                return Some(Self::Repository(key.slice(..end)));
            }
        }
        if key.is_empty() || key.ends_with(b"/") {
            return None;
        }
        let database = COMPANION_SUFFIXES
            .iter()
            .filter_map(|suffix| key.strip_suffix(suffix.as_bytes()))
            .find(|database| !database.is_empty() && !database.ends_with(b"/"));
        Some(Self::Database(key.slice(..database.map_or(key.len(), <[u8]>::len))))
    }

    /// The key of the database file or of the `.git` folder. Every member's key begins with it.
    pub(crate) fn root(&self) -> &Bytes {
        match self {
            Self::Database(key) | Self::Repository(key) => key,
        }
    }

    /// Whether a member of this size is something that mere readers leave behind. Creating, changing or deleting
    /// such a file does not change the group.
    pub(crate) fn is_reader_trace(&self, member: &[u8], size: u64) -> bool {
        let rest = member.strip_prefix(&self.root()[..]).unwrap_or_default();
        match self {
            Self::Database(_) => rest == WAL_INDEX_SUFFIX.as_bytes() || (!rest.is_empty() && size == 0),
            Self::Repository(_) => rest == b"FETCH_HEAD" || rest.ends_with(b"/FETCH_HEAD") || rest.ends_with(b".lock"),
        }
    }
}
