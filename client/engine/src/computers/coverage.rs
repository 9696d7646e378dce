//! The rule for deleted files: a file counts as deleted only if a later backup of its computer has *covered* its path
//! and has not found it.
//!
//! A complete backup covers the paths that it was asked for, without the names that it has seen there and excluded.
//! Backups from before version 0.7 do not record those names, so they cover all below their paths.

use bytes::Bytes;

use crate::session::{Reader, SessionError};
use crate::vault::attributes::{ExcludedNames, Provenance};
use crate::vault::path;
use crate::vault::snapshot::Snapshot;

/// The paths that one snapshot covers. Keys that come in order cost the least.
pub(crate) struct Coverage {
    reader: Reader,
    /// The snapshot's paths. An incomplete snapshot has none here.
    roots: Vec<Bytes>,
    /// The last folder that was found, with its excluded names.
    last_folder: Option<(Bytes, ExcludedNames)>,
    /// The key of a folder in that one which the snapshot lacks.
    last_missing: Option<Bytes>,
}

impl Coverage {
    /// `reader` reads the snapshot.
    pub(crate) fn of(snapshot: &Snapshot, reader: Reader) -> Self {
        if snapshot.is_of_present_files() {
            return Self::of_live_files(reader);
        }
        let roots = if snapshot.complete { snapshot.paths.clone() } else { Vec::new() };
        Self { reader, roots, last_folder: None, last_missing: None }
    }

    /// The live files cover every path.
    pub(crate) fn of_live_files(reader: Reader) -> Self {
        Self { reader, roots: vec![Bytes::new()], last_folder: None, last_missing: None }
    }

    /// Whether a key is among the backup's paths, excluded or not.
    pub(crate) fn has_in_paths(&self, key: &[u8]) -> bool {
        self.roots.iter().any(|root| path::is_within(key, root))
    }

    /// Whether the backup would have a file with this key if that had existed.
    pub(crate) async fn covers(&mut self, key: &[u8]) -> Result<bool, SessionError> {
        let innermost = self.roots.iter().filter(|root| path::is_within(key, root)).max_by_key(|root| root.len());
        let Some(root) = innermost else { return Ok(false) };
        let mut child = match &self.last_missing {
            Some(missing) if key.starts_with(missing) => &key[..missing.len()],
            _ => key,
        };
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

/// Whether any of these snapshots covers a key.
pub(crate) async fn any_covers(all: &mut [Coverage], key: &[u8]) -> Result<bool, SessionError> {
    for coverage in all {
        if coverage.covers(key).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
