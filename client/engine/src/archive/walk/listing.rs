//! Lists one folder for a walk, removes the excluded names, and queues the remaining children. A walk serves a backup
//! or a *put*, which copies a folder into the vault's live files.
//!
//! A *named* path is one that the user gave explicitly, and it is *nested* if it lies inside another named one. An
//! excluded folder is still visited if a nested path lies below it. A *marker* is a file, such as `CACHEDIR.TAG`, that
//! excludes everything else in its folder. A listing is a list of names, each with whether it is a folder.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;

use super::{OMITTED_LIMIT, PendingPath, Walk, WalkMode};
use crate::archive::databases::DatabaseServerFolder;
use crate::archive::filter::{CACHE_TAG_FILE, SNAPSHOTS_FOLDER, WalkFilter, has_store, is_store_file};
use crate::archive::paths::{composed, join};
use crate::archive::vanished::ListingOrigin;
use crate::copy::{STRIPES_FOLDER, is_copy};
use crate::known_paths::{DATABASES, PathKind};
use crate::local::home::{CATALOG, MOUNT_DATA_FOLDERS, is_vault_folder};
use crate::os::{NameBytes, files};
use crate::vault::attributes::ExcludedNames;

/// What a backup has excluded in a folder. The snapshot stores this, so that an excluded file is not later taken for a
/// deleted one.
pub(super) struct FolderExclusions {
    pub(super) excluded: ExcludedNames,
    /// The folder's marker is a `CACHEDIR.TAG`.
    pub(super) is_tagged: bool,
}

impl Walk<'_> {
    /// Puts the children of a folder on the stack. The folder is listed at `read_path`, which differs from its path if
    /// the backup reads from a file system snapshot. `device` is its file system's number.
    pub(super) fn push_children(
        &mut self,
        folder: &PendingPath,
        read_path: &Path,
        device: u64,
    ) -> io::Result<FolderExclusions> {
        let mut names = list_names(read_path)?;
        self.add_named_snapshots(folder, &mut names);
        let mut marker = None;
        match self.mode {
            WalkMode::Backup(filter) => {
                self.remove_internal_files(folder, &mut names);
                marker = self.apply_marker(filter, folder, &mut names);
            }
            WalkMode::Put(names_to_skip) => self.remove_excluded_names(names_to_skip, &mut names),
        }
        // A file system snapshot of a running database server is consistent, so it needs no warning.
        if read_path == folder.path {
            self.record_database_servers(read_path, &names);
        }

        // Each child remembers the file system on which it was listed, which later reveals mount points.
        let origin = Some(ListingOrigin::inside(folder.origin, device));
        let mut children = Vec::with_capacity(names.len());
        let mut excluded_names = Vec::new();
        for (name, is_dir) in names {
            let child = PendingPath {
                path: folder.path.join(&name),
                key: join(&folder.key, name.as_bytes()),
                origin,
                descends: true,
                is_excluded_ancestor: folder.is_excluded_ancestor,
            };
            match self.filter_child(child, is_dir, read_path, &name) {
                Some(child) => children.push(child),
                None => excluded_names.push(name.as_bytes().to_vec()),
            }
        }
        // The smallest key ends up on top of the stack.
        children.sort_by(|left, right| right.key.cmp(&left.key));
        self.stack.extend(children);
        Ok(self.describe_exclusions(folder, &excluded_names, marker))
    }

    /// Summarises what was excluded in a folder: these names, or everything if it has a `marker`.
    fn describe_exclusions(
        &self,
        folder: &PendingPath,
        excluded_names: &[Vec<u8>],
        marker: Option<OsString>,
    ) -> FolderExclusions {
        let excludes_extension = |extension: &[u8]| match self.mode {
            // Test a made-up name of one control character, which only a pattern for the whole extension can match.
            WalkMode::Backup(filter) => filter.patterns.matches(&[&folder.key, &b"\x01"[..], extension].concat()),
            WalkMode::Put(_) => false,
        };
        let excluded = if marker.is_some() {
            ExcludedNames::all()
        } else {
            ExcludedNames::new(excluded_names, excludes_extension)
        };
        FolderExclusions { excluded, is_tagged: marker.is_some_and(|marker| marker == CACHE_TAG_FILE) }
    }

    /// Applies a backup's exclusions to the `child` with this `name` in the folder at `read_path`. Returns the child
    /// with its final key, or `None` if it is not visited.
    fn filter_child(
        &mut self,
        mut child: PendingPath,
        is_dir: bool,
        read_path: &Path,
        name: &OsStr,
    ) -> Option<PendingPath> {
        let WalkMode::Backup(filter) = self.mode else { return Some(child) };
        if is_dir {
            child.key.push(b'/');
        }
        let leads_to_nested =
            |path: &Path| filter.nested_named_paths.iter().any(|nested| nested.starts_with(path) && nested != path);
        let matches_pattern = filter.patterns.matches(&child.key);
        if matches_pattern && !leads_to_nested(&child.path) {
            return None;
        }
        // A walk with `only_folders` skips all files, though only after the patterns have seen their names.
        let is_unmatched_file = !matches_pattern && !is_dir;
        if is_unmatched_file && (self.only_folders || filter.is_too_large(read_path, name)) {
            return None;
        }

        // A well-known path, such as the trash, is excluded too. So is everything in an excluded folder. Naming a path
        // overrides these exclusions.
        let well_known_kind = filter.excluded_kind(&child.path, &child.key);
        // The child has inherited this flag from its folder, and gets its own value below.
        let is_in_excluded_folder = child.is_excluded_ancestor;
        let has_reason_to_exclude = matches_pattern || is_in_excluded_folder || well_known_kind.is_some();
        let is_excluded = has_reason_to_exclude && !filter.nested_named_paths.contains(&child.path);
        child.is_excluded_ancestor = is_excluded;
        if !is_excluded {
            return Some(child);
        }
        if let Some(kind) = well_known_kind {
            self.record_omitted(kind, &child.path);
        }
        leads_to_nested(&child.path).then_some(child)
    }

    /// Records that a well-known path was excluded. The list is limited, except for mounts, each of which becomes a gap
    /// of the snapshot.
    fn record_omitted(&mut self, kind: PathKind, path: &Path) {
        if kind == PathKind::Mount || self.omitted.len() < OMITTED_LIMIT {
            self.omitted.push((kind, path.into()));
        }
    }

    /// Adds the hidden `.snapshots` folder of a mounted vault to its listing, if the user has named that folder.
    fn add_named_snapshots(&self, folder: &PendingPath, names: &mut Vec<(OsString, bool)>) {
        let snapshots = folder.path.join(SNAPSHOTS_FOLDER);
        if self.is_named_nested(&snapshots) && names.iter().all(|(name, _)| name != SNAPSHOTS_FOLDER) {
            names.push((SNAPSHOTS_FOLDER.into(), true));
        }
    }

    /// Removes the operating system's and Potluck's own files from a backup's listing. A node's store and a vault's
    /// copy are also added to `skipped_stores`. Those two are not removed if the folder is an outermost named path.
    fn remove_internal_files(&mut self, folder: &PendingPath, names: &mut Vec<(OsString, bool)>) {
        names.retain(|(name, _)| !files::is_system_file(&folder.path, name));
        if folder.was_listed() && has_store(&folder.path, names) {
            self.skipped_stores.push(folder.path.clone());
            // A node's store may be on a whole disk that holds the user's files too.
            names.retain(|(name, _)| !is_store_file(name));
        }
        // In a vault's local folder, skip the caches and a mount's staged changes, which would be applied again after a
        // restore.
        if is_vault_folder(|wanted| names.iter().any(|(name, _)| name == wanted)) {
            names
                .retain(|(name, _)| name != CATALOG && !MOUNT_DATA_FOLDERS.iter().any(|mount_data| name == mount_data));
        }
        // Backing up a copy of a vault would make both grow with every run.
        if folder.was_listed() && is_copy(|wanted| names.iter().any(|(name, _)| name == wanted)) {
            self.skipped_stores.push(folder.path.clone());
            names.retain(|(name, _)| name != STRIPES_FOLDER);
        }
    }

    /// If the listing has a marker, removes all other names and returns the marker's.
    fn apply_marker(
        &mut self,
        filter: &WalkFilter,
        folder: &PendingPath,
        names: &mut Vec<(OsString, bool)>,
    ) -> Option<OsString> {
        let marker = filter.exclusion_marker(&folder.path, names)?;
        names.retain(|(name, _)| *name == marker);
        if marker == CACHE_TAG_FILE && self.tagged.len() < OMITTED_LIMIT {
            self.tagged.push(folder.path.clone());
        }
        Some(marker)
    }

    /// Removes the names that the user has excluded from a put. `self.unmatched` keeps those that no folder has had.
    fn remove_excluded_names(&mut self, names_to_skip: &[OsString], names: &mut Vec<(OsString, bool)>) {
        self.unmatched.retain(|typed| !names.iter().any(|(name, _)| is_typed_name(name, typed)));
        names.retain(|(name, _)| !names_to_skip.iter().any(|typed| is_typed_name(name, typed)));
    }

    /// Records a folder if its listing shows that it has the data of a database server.
    fn record_database_servers(&mut self, folder: &Path, names: &[(OsString, bool)]) {
        for database in &DATABASES {
            let identifying_name = database.always;
            if names.iter().any(|(name, _)| name == identifying_name) {
                self.database_servers.push(DatabaseServerFolder::at(folder, database));
            }
        }
    }
}

fn list_names(folder: &Path) -> io::Result<Vec<(OsString, bool)>> {
    let mut names = Vec::new();
    for entry in files::list(folder)? {
        let entry = entry?;
        // An error with one entry shows up when that entry is visited.
        names.push((entry.file_name(), entry.file_type().is_ok_and(|kind| kind.is_dir())));
    }
    Ok(names)
}

/// Returns whether the user has `typed` this name, perhaps in another Unicode form, or with the slash that a shell adds
/// to a folder.
fn is_typed_name(name: &OsStr, typed: &OsStr) -> bool {
    let without_slash = Path::new(typed).components().as_path().as_os_str();
    composed(name.as_bytes()) == composed(without_slash.as_bytes())
}
