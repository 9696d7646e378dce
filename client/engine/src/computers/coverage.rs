//! Decides whether a backup *covers* a path. A file counts as deleted only if a later backup of its computer has
//! covered its path and has not found it.
//!
//! A complete backup covers the paths that it was asked to back up, except the names that it saw there and excluded.
//! Backups from before version 0.7 do not record those names, so they cover everything below their paths.

use bytes::Bytes;

use crate::session::{Reader, SessionError};
use crate::vault::attributes::{ExcludedNames, Provenance};
use crate::vault::path;
use crate::vault::snapshot::Snapshot;

/// The paths that one snapshot covers. They are queried by *key*, the path as the tree stores it, and fastest in key
/// order.
pub(crate) struct Coverage {
    reader: Reader,
    /// The snapshot's paths. This is empty for an incomplete snapshot.
    roots: Vec<Bytes>,
    /// A cache: the last folder that was found, with its excluded names.
    last_folder: Option<(Bytes, ExcludedNames)>,
    /// A cache: the last folder that the snapshot was found to lack.
    last_missing: Option<Bytes>,
}

impl Coverage {
    /// Creates the coverage of a snapshot, which `reader` must read.
    pub(crate) fn of(snapshot: &Snapshot, reader: Reader) -> Self {
        if snapshot.is_of_live_files() {
            return Self::of_live_files(reader);
        }
        let roots = if snapshot.complete { snapshot.paths.clone() } else { Vec::new() };
        Self { reader, roots, last_folder: None, last_missing: None }
    }

    /// Creates the coverage of the live files, which cover every path.
    pub(crate) fn of_live_files(reader: Reader) -> Self {
        Self { reader, roots: vec![Bytes::new()], last_folder: None, last_missing: None }
    }

    /// Returns whether a key lies within the backup's paths, whether excluded or not.
    pub(crate) fn has_in_paths(&self, key: &[u8]) -> bool {
        self.roots.iter().any(|root| path::is_within(key, root))
    }

    /// Returns whether the backup would have a file with this key if that file had existed.
    pub(crate) async fn covers(&mut self, key: &[u8]) -> Result<bool, SessionError> {
        let innermost = self.roots.iter().filter(|root| path::is_within(key, root)).max_by_key(|root| root.len());
        let Some(root) = innermost else { return Ok(false) };
        // Inside a folder that the snapshot is known to lack, start at that folder.
        let mut child = match &self.last_missing {
            Some(missing) if key.starts_with(missing) => &key[..missing.len()],
            _ => key,
        };

        // Go up to the nearest folder that the snapshot has, and check whether it excluded the child below it.
        loop {
            let folder = path::parent(child);
            // The root of a disk has no entry.
            if folder.is_empty() || !path::is_within(folder, root) {
                return Ok(true);
            }
            if self.last_folder.as_ref().is_none_or(|(last, _)| last != folder) {
                let entry = self.reader.get(folder).await?;
                self.last_folder = entry.map(|entry| (Bytes::copy_from_slice(folder), Provenance::of(&entry).excluded));
            }
            if let Some((_, excluded)) = &self.last_folder {
                return Ok(!excluded.contains(path::name(child)));
            }
            self.last_missing = Some(Bytes::copy_from_slice(folder));
            child = folder;
        }
    }
}

/// Returns whether any of these snapshots covers a key.
pub(crate) async fn any_covers(all: &mut [Coverage], key: &[u8]) -> Result<bool, SessionError> {
    for coverage in all {
        if coverage.covers(key).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
