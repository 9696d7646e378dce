//! In-memory sets of files, the changes that programs make to them, and the file groups in them.
//!
//! A *file group* is a Git repository, or a database with its side files. A *trace* is a file without user data, such
//! as a lock file. The rules follow the manual, and share no code with the engine.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, fs};

use bytes::Bytes;

/// Regular files by their relative paths.
pub(super) type FileSet = BTreeMap<String, Bytes>;

/// A group's files, without traces, keyed by the part of the path after the group's root. A group therefore keeps its
/// state if it is renamed or moved aside as a whole.
pub(super) type GroupState = BTreeMap<String, Bytes>;

/// One step of a program.
#[derive(Debug, Clone)]
pub(super) enum FileChange {
    /// Creates or replaces a file, and creates its folders.
    Write { path: String, bytes: Bytes },
    /// Removes a file, and the folders that it leaves empty.
    Remove { path: String },
    /// Renames a file or a folder.
    Rename { from: String, to: String },
}

impl FileChange {
    pub(super) fn write(path: impl Into<String>, bytes: impl Into<Bytes>) -> Self {
        Self::Write { path: path.into(), bytes: bytes.into() }
    }

    /// The path that it writes, removes or moves away.
    pub(super) fn path(&self) -> &str {
        match self {
            Self::Write { path, .. } | Self::Remove { path } | Self::Rename { from: path, .. } => path,
        }
    }

    /// Returns the contents that the change has deleted or overwritten.
    pub(super) fn apply(&self, files: &mut FileSet) -> Option<Bytes> {
        match self {
            Self::Write { path, bytes } => files.insert(path.clone(), bytes.clone()).filter(|old| old != bytes),
            Self::Remove { path } => files.remove(path),
            Self::Rename { from, to } => {
                let moved = Vec::from_iter(files.extract_if(.., |path, _| is_within(path, from)));
                let mut replaced = None;
                for (path, bytes) in moved {
                    replaced = files.insert(format!("{to}{}", &path[from.len()..]), bytes).or(replaced);
                }
                replaced
            }
        }
    }
}

impl fmt::Display for FileChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { path, bytes } => write!(f, "write {} bytes to {path}", bytes.len()),
            Self::Remove { path } => write!(f, "remove {path}"),
            Self::Rename { from, to } => write!(f, "rename {from} to {to}"),
        }
    }
}

/// Whether a path is `folder`, or lies below it.
pub(super) fn is_within(path: &str, folder: &str) -> bool {
    Path::new(path).starts_with(folder)
}

/// The files below a local folder, which may be missing.
pub(super) fn read_folder(top: &Path) -> anyhow::Result<FileSet> {
    let mut files = FileSet::new();
    let mut folders = Vec::from_iter(top.exists().then(|| top.to_owned()));
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                folders.push(path);
            } else {
                files.insert(path.strip_prefix(top)?.to_string_lossy().into(), fs::read(&path)?.into());
            }
        }
    }
    Ok(files)
}

/// Returns the path of the `.git` folder or the database that a file belongs to. Names may have suffixes like `
/// (newer)`.
pub(super) fn group_root(path: &str) -> Option<&str> {
    if let Some(start) = path.find("/.git") {
        return path[start + 1..].find('/').map(|length| &path[..start + 1 + length]);
    }
    let root = ["-wal", "-journal", "-shm"].iter().find_map(|suffix| path.strip_suffix(suffix)).unwrap_or(path);
    root.ends_with(".db").then_some(root)
}

/// Returns whether a file holds no user data: it is empty, or is a by-product of reading a group.
pub(super) fn is_trace(path: &str, bytes: &[u8]) -> bool {
    bytes.is_empty() || ["-shm", "/FETCH_HEAD", ".lock"].iter().any(|suffix| path.ends_with(suffix))
}

/// The states of the groups, by their roots.
pub(super) fn groups(files: &FileSet) -> BTreeMap<&str, GroupState> {
    let mut groups = BTreeMap::<_, GroupState>::new();
    for (path, bytes) in files.iter().filter(|(path, bytes)| !is_trace(path, bytes)) {
        if let Some(root) = group_root(path) {
            groups.entry(root).or_default().insert(path[root.len()..].into(), bytes.clone());
        }
    }
    groups
}

/// Returns the same files, with each group packed into a single file at its root.
pub(super) fn with_groups_packed(files: &FileSet) -> FileSet {
    let mut packed = files.clone();
    packed.retain(|path, _| group_root(path).is_none());
    for (root, state) in groups(files) {
        packed.insert(root.into(), format!("{state:?}").into());
    }
    packed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn states(files: &[(&str, &'static str)]) -> Vec<GroupState> {
        let files = files.iter().map(|(path, text)| (path.to_string(), Bytes::from(*text))).collect();
        groups(&files).into_values().collect()
    }

    #[test]
    fn a_group_keeps_its_state_only_if_it_moves_as_a_whole() {
        let database = states(&[("a/x.db", "1"), ("a/x.db-wal", "2"), ("a/note.txt", "3")]);
        assert_eq!(database, states(&[("b/x (newer).db", "1"), ("b/x (newer).db-wal", "2"), ("b/x.db-shm", "4")]));
        assert_ne!(database, states(&[("a/x.db", "1"), ("a/x (newer).db-wal", "2")]));

        let repository = states(&[("a/.git/HEAD", "1"), ("a/.git/refs/main", "2")]);
        let moved = [("a/.git (newer)/HEAD", "1"), ("a/.git (newer)/refs/main", "2"), ("a/.git/index.lock", "3")];
        assert_eq!(repository, states(&moved));
        assert_ne!(repository, states(&[("a/.git/HEAD", "1"), ("a/.git/refs/main (newer)", "2")]));
    }
}
