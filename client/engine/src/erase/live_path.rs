//! Determines which of a vault's live files belong to a path that `--erase` removes: the path itself, and its conflict
//! copies.
//!
//! A *conflict copy* is the file that a merge creates when two devices have changed the same path concurrently, such as
//! `a (conflict laptop 2027-01-05).txt` beside `a.txt`.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::session::{Reader, SessionError};
use crate::vault::merge::{copy_prefix, original_of};
use crate::vault::path::{self, PathError};

/// An erased path among the live files.
///
/// A conflict copy is another version of the same file, so it belongs to the path. So does the corresponding file in a
/// conflict copy of a folder above it.
#[derive(Debug, Clone)]
pub struct LivePath(Bytes);

/// Returns whether a name is the `original`, a conflict copy of it, or a copy of such a copy.
pub(crate) fn is_version_of(name: &[u8], original: &[u8]) -> bool {
    std::iter::successors(Some(Bytes::copy_from_slice(name)), |name| original_of(name)).any(|name| name == original)
}

impl LivePath {
    /// Validates a path. Fails for the root folder, and for a path that no vault can have.
    pub fn new(path: &[u8]) -> Result<Self, PathError> {
        path::file(path).map(Self)
    }

    /// Returns the path's key, without a slash at either end.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.0
    }

    /// Returns the path's components, starting at the root.
    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.0.split(|byte| *byte == b'/')
    }

    /// Returns whether a key is the path or a conflict copy of it, or lies below one of those.
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        let mut names = key.split(|byte| *byte == b'/');
        self.names().all(|original| names.next().is_some_and(|name| is_version_of(name, original)))
    }

    /// Returns the keys of the path's conflict copies in a tree, without a trailing slash.
    pub(super) async fn copies_in(&self, tree: &Reader) -> Result<BTreeSet<Bytes>, SessionError> {
        // Descend one component at a time, and follow the original name and all of its copies.
        let mut found = BTreeSet::from([Bytes::new()]);
        for original in self.names() {
            for above in std::mem::take(&mut found) {
                let folder = if above.is_empty() { above } else { path::dir_of(&above) };
                found.insert([&folder[..], original].concat().into());
                // The names of all conflict copies of `original` begin alike.
                let mut scan = tree.scan([&folder[..], &copy_prefix(original)].concat().into());
                while let Some((key, _)) = scan.next().await? {
                    let name = key[folder.len()..].split(|byte| *byte == b'/').next().unwrap_or_default();
                    if is_version_of(name, original) {
                        found.insert(key.slice(..folder.len() + name.len()));
                    }
                }
            }
        }

        // The original names were added without a look-up, so keep only the keys that exist.
        let mut copies = BTreeSet::new();
        for key in found {
            if key != self.0 && tree.lookup(&key).await?.is_some() {
                copies.insert(key);
            }
        }
        Ok(copies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_covers_its_conflict_copies_and_no_similar_name() {
        let path = LivePath::new(b"/docs/a.txt").unwrap();
        for key in [
            "docs/a.txt",
            "docs/a.txt/below",
            "docs/a (conflict desk 2027-01-05).txt",
            "docs/a (conflict desk 2027-01-05 2) (conflict attic 2027-01-06).txt",
            "docs (conflict desk 2027-01-05)/a.txt",
        ] {
            assert!(path.covers(key.as_bytes()), "{key}");
        }
        for key in ["docs/", "docs/a.txt2", "docs/a (conflict of interest).txt", "docs/a (conflict desk 2027-01-05).md"]
        {
            assert!(!path.covers(key.as_bytes()), "{key}");
        }
    }
}
