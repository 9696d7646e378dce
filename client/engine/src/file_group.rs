//! *File groups* are sets of files that are only valid together, as they were at one point in time.
//!
//! There are two kinds: a SQLite database with its journals, and a Git repository (`.git` or a bare `NAME.git`). Mixing
//! *members* (a group's files) from different times corrupts both, so merging, undoing and restoring treat a group as
//! one unit. This module is their only definition. It works on *keys* (paths in the vault's tree; a folder's ends in
//! `/`), and reads no contents. A group's *root* is the database file or the repository's folder.
//!
//! A *reader trace* is a file that merely reading the group creates, such as a lock file. It does not count as a change
//! of the group.

use std::collections::BTreeMap;

use bytes::Bytes;

/// What SQLite appends to a database's name for the write-ahead log, and for the rollback journal.
pub(crate) const JOURNAL_SUFFIXES: [&str; 2] = ["-wal", "-journal"];

/// The journals' suffixes, plus that of the write-ahead log's index.
pub(crate) const COMPANION_SUFFIXES: [&str; 3] = ["-wal", "-journal", WAL_INDEX_SUFFIX];

const WAL_INDEX_SUFFIX: &str = "-shm";

/// Every page size of SQLite is a multiple of this, in bytes.
pub(crate) const SMALLEST_PAGE: u64 = 512;

/// The name of a Git repository's folder.
pub(crate) const REPOSITORY: &str = ".git";

/// The file that every Git repository has at its top.
pub(crate) const REPOSITORY_HEAD: &str = "HEAD";

/// What Git locks in a bare repository by appending `.lock`: these files, and all files in these folders.
const LOCKED_FILES: [&str; 6] = [REPOSITORY_HEAD, "config", "packed-refs", "shallow", "gc.pid", "gc.log"];
const LOCKED_FOLDERS: [&str; 3] = ["refs/", "reftable/", "objects/"];

/// Whether a folder is named like a repository, bare or not.
pub(crate) fn is_repository_name(name: &[u8]) -> bool {
    name.ends_with(REPOSITORY.as_bytes()) || is_git_dir_name(name)
}

/// Whether a folder is `.git`, or a copy such as `.git (newer)`, which may be the only one with some commits.
fn is_git_dir_name(name: &[u8]) -> bool {
    let Some(suffix) = name.strip_prefix(REPOSITORY.as_bytes()) else { return false };
    suffix.is_empty() || (suffix.starts_with(b" (") && suffix.ends_with(b")"))
}

/// The group that a key belongs to, judging by its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum FileGroup {
    /// A file with this key, and the files that are named like its journals. For most files, none of those exist.
    Database(Bytes),
    /// The `.git` or `NAME.git` folder with this key, and everything below it.
    Repository(Bytes),
}

impl FileGroup {
    /// Returns the group of a key, or `None` for a folder outside a repository. Submodules belong to the outermost one.
    pub(crate) fn of(key: &Bytes) -> Option<Self> {
        if let Some(repository) = Self::repositories_around(key).next() {
            return Some(repository);
        }
        if key.is_empty() || key.ends_with(b"/") {
            return None;
        }
        let database = COMPANION_SUFFIXES
            .iter()
            .filter_map(|suffix| key.strip_suffix(suffix.as_bytes()))
            .find(|database| !database.is_empty() && !database.ends_with(b"/"));
        // `a.db-wal` belongs to `a.db`. A file without such a suffix is the root of its own group.
        let root_len = database.map_or(key.len(), <[u8]>::len);
        Some(Self::Database(key.slice(..root_len)))
    }

    /// Returns the folders in a key that are named like repositories, from the outermost one inwards.
    pub(crate) fn repositories_around(key: &Bytes) -> impl Iterator<Item = Self> {
        let mut end = 0;
        key.split_inclusive(|byte| *byte == b'/').filter_map(move |component| {
            end += component.len();
            component.strip_suffix(b"/").is_some_and(is_repository_name).then(|| Self::Repository(key.slice(..end)))
        })
    }

    /// Whether it is a `NAME.git` folder: a bare repository, or an ordinary folder that is named like one.
    pub(crate) fn is_bare(&self) -> bool {
        let Self::Repository(root) = self else { return false };
        // The root's key ends in a slash, so its name is the second part from the end.
        !root.rsplit(|byte| *byte == b'/').nth(1).is_some_and(is_git_dir_name)
    }

    /// Returns the key of the database file or of the repository's folder. Every member's key begins with it.
    pub(crate) fn root(&self) -> &Bytes {
        match self {
            Self::Database(key) | Self::Repository(key) => key,
        }
    }

    /// Returns the key that `member` would have if the group were moved to `root`.
    pub(crate) fn relocate(&self, member: &[u8], root: &[u8]) -> Bytes {
        [root, member.strip_prefix(&self.root()[..]).unwrap_or_default()].concat().into()
    }

    /// Returns the same kind of group at another root, whatever that root's name is.
    pub(crate) fn at(&self, root: Bytes) -> Self {
        match self {
            Self::Database(_) => Self::Database(root),
            Self::Repository(_) => Self::Repository(root),
        }
    }

    /// Whether this key is in the group.
    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        key.starts_with(self.root()) && Self::of(key).as_ref() == Some(self)
    }

    /// Returns the entries of `map` whose keys are members of the group.
    pub(crate) fn members_in<'m, V>(&self, map: &'m BTreeMap<Bytes, V>) -> Vec<(&'m Bytes, &'m V)> {
        match self {
            Self::Database(database) => {
                self.companions().chain([database.clone()]).filter_map(|key| map.get_key_value(&key)).collect()
            }
            Self::Repository(folder) => {
                map.range(folder.clone()..).take_while(|(key, _)| key.starts_with(folder)).collect()
            }
        }
    }

    /// Returns the keys that a database's journals and its `-shm` index would have. A repository has none.
    pub(crate) fn companions(&self) -> impl Iterator<Item = Bytes> {
        let suffixes = if matches!(self, Self::Database(_)) { &COMPANION_SUFFIXES[..] } else { &[] };
        suffixes.iter().map(|suffix| [self.root(), suffix.as_bytes()].concat().into())
    }

    /// Whether this member's name alone suggests a group. `.git/HEAD` and `a.db-wal` do, but `a.db` could be any file.
    pub(crate) fn is_indicated_by_name(&self, member: &[u8]) -> bool {
        matches!(self, Self::Repository(_)) || member != self.root()
    }

    /// Whether the root can have this size: a database must be a whole number of pages. This keeps two documents named
    /// `travel` and `travel-journal` from counting as a group. An encrypted database has no other sign to go by.
    pub(crate) fn allows_root_size(&self, size: u64) -> bool {
        matches!(self, Self::Repository(_)) || size.is_multiple_of(SMALLEST_PAGE)
    }

    /// Whether creating, changing or deleting a member of this size changes the group. Folders and reader traces do
    /// not. Nor does Git's index, which `git status` rewrites, although a repository needs it.
    pub(crate) fn is_significant(&self, member: &[u8], size: u64) -> bool {
        let is_git_index = matches!(self, Self::Repository(root) if member.strip_prefix(&root[..]) == Some(b"index"))
            && !self.is_bare();
        !member.ends_with(b"/") && !is_git_index && !self.is_reader_trace(member, size)
    }

    /// Whether a member of this size is a reader trace. Creating, changing or deleting one does not change the group.
    pub(crate) fn is_reader_trace(&self, member: &[u8], size: u64) -> bool {
        let rest = member.strip_prefix(&self.root()[..]).unwrap_or_default();
        match self {
            // `rest` is the suffix. The log's index and empty journals are traces.
            Self::Database(_) => rest == WAL_INDEX_SUFFIX.as_bytes() || (!rest.is_empty() && size == 0),
            // An ordinary folder may be named `NAME.git` too. Only Git's own locks count there, so that a user's file
            // such as `Cargo.lock` is not mistaken for a trace.
            Self::Repository(_) if self.is_bare() => rest == b"FETCH_HEAD" || is_lock_of_bare_repository(rest),
            Self::Repository(_) => rest == b"FETCH_HEAD" || rest.ends_with(b"/FETCH_HEAD") || rest.ends_with(b".lock"),
        }
    }
}

/// Whether a path below a `NAME.git` folder is one of Git's lock files, unlike `Cargo.lock`.
fn is_lock_of_bare_repository(member: &[u8]) -> bool {
    let Some(locked) = member.strip_suffix(b".lock") else { return false };
    LOCKED_FILES.iter().any(|file| locked == file.as_bytes())
        || LOCKED_FOLDERS.iter().any(|folder| locked.starts_with(folder.as_bytes()))
}
