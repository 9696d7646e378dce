//! File groups: sets of files that are valid only together, as they were at one moment.
//!
//! There are two kinds: a SQLite database with its journals, and a Git repository (`.git` or a bare `NAME.git`). Mixing
//! the members of two moments corrupts both kinds, so merging, undoing and restoring treat a group as one unit. This
//! module is their only definition. It works on a tree's keys, and reads no contents.
//!
//! An ordinary folder may be named `NAME.git` too. Treating it as a unit loses nothing, provided that none of its files
//! is mistaken for a reader trace. So only Git's own transient files count as traces there.

use std::collections::BTreeMap;

use bytes::Bytes;

/// What SQLite appends to a database's name for the write-ahead log, and for the rollback journal.
pub(crate) const JOURNAL_SUFFIXES: [&str; 2] = ["-wal", "-journal"];

/// The same, and the index of the write-ahead log.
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
    let Some(mark) = name.strip_prefix(REPOSITORY.as_bytes()) else { return false };
    mark.is_empty() || (mark.starts_with(b" (") && mark.ends_with(b")"))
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
    /// Returns `None` for a folder outside a repository. Submodules belong to the outermost repository.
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
        Some(Self::Database(key.slice(..database.map_or(key.len(), <[u8]>::len))))
    }

    /// The folders in a key that are named like repositories, from the outermost one inwards.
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
        !root.rsplit(|byte| *byte == b'/').nth(1).is_some_and(is_git_dir_name)
    }

    /// The key of the database file or of the repository's folder. Every member's key begins with it.
    pub(crate) fn root(&self) -> &Bytes {
        match self {
            Self::Database(key) | Self::Repository(key) => key,
        }
    }

    /// The key of the member that is named like `member`, in the same kind of group at another `root`.
    pub(crate) fn relocate(&self, member: &[u8], root: &[u8]) -> Bytes {
        [root, member.strip_prefix(&self.root()[..]).unwrap_or_default()].concat().into()
    }

    /// The same kind of group at another root, whatever its name.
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

    /// The group's members in a map of keys.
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

    /// The keys that a database's journals would have. A repository has none.
    pub(crate) fn companions(&self) -> impl Iterator<Item = Bytes> {
        let suffixes = if matches!(self, Self::Database(_)) { &COMPANION_SUFFIXES[..] } else { &[] };
        suffixes.iter().map(|suffix| [self.root(), suffix.as_bytes()].concat().into())
    }

    /// Whether the name of this member shows a group. That of a database file alone does not.
    pub(crate) fn is_implied_by(&self, member: &[u8]) -> bool {
        matches!(self, Self::Repository(_)) || member != self.root()
    }

    /// Whether the root may have this size. `travel` and `travel-journal` are a group only if the first one can be a
    /// database. An encrypted database shows no more than its size.
    pub(crate) fn allows_root_size(&self, size: u64) -> bool {
        matches!(self, Self::Repository(_)) || size.is_multiple_of(SMALLEST_PAGE)
    }

    /// Whether creating, changing or deleting a member of this size changes the group. Folders and reader traces do
    /// not. Nor does Git's index, which `git status` rewrites, although a repository needs it.
    pub(crate) fn is_significant(&self, member: &[u8], size: u64) -> bool {
        let is_index = matches!(self, Self::Repository(root) if member.strip_prefix(&root[..]) == Some(b"index"))
            && !self.is_bare();
        !member.ends_with(b"/") && !is_index && !self.is_reader_trace(member, size)
    }

    /// Whether a member of this size is something that mere readers leave behind. Creating, changing or deleting
    /// such a file does not change the group.
    pub(crate) fn is_reader_trace(&self, member: &[u8], size: u64) -> bool {
        let rest = member.strip_prefix(&self.root()[..]).unwrap_or_default();
        match self {
            Self::Database(_) => rest == WAL_INDEX_SUFFIX.as_bytes() || (!rest.is_empty() && size == 0),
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
