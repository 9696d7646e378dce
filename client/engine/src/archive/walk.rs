//! Walks local folders and applies the exclusions, for a backup or for a *put*, which copies a folder into the vault's
//! live files.
//!
//! The walk is depth-first, yields each folder before its contents, and keeps only one branch in memory. For a backup,
//! paths come in the order of their *keys* (their paths in the snapshot), so that they can be merged with a scan of the
//! previous snapshot.
//!
//! A *named* path is one that the user gave explicitly, and it is *nested* if it lies inside another named one. A
//! *well-known* path is one that `known_paths` lists, such as the trash. Those that a backup excludes are recorded as
//! *omitted*. An *image* is a mounted file system snapshot (btrfs, ZFS, LVM) that a backup reads instead of the
//! original folder.

mod listing;

use std::ffi::OsString;
use std::io::{self};
use std::path::{Path, PathBuf};

use super::databases::{DatabaseServerFolder, path_with_suffix};
use super::filter::{ImagePath, WalkFilter};
use super::local::is_mount_point;
use super::vanished::{DeletionCheck, ListingOrigin};
use crate::disks::{DiskKind, MountedDisks};
use crate::known_paths::PathKind;
use crate::os::metadata::{Stat, lstat, stat};
use crate::os::{FileIdentity, FileMetadata, mount_table, names, simulated};
use crate::vault::attributes::{ExcludedNames, Provenance};

/// The Windows attributes "hidden" and "system", as `FileMetadata::flags` returns them.
const HIDDEN_SYSTEM: u32 = 2 | 4;

/// The maximum number of excluded well-known folders that a walk records. Mounts are always recorded.
const OMITTED_LIMIT: usize = 10_000;

/// A file, folder or link that the walk has found.
#[derive(Debug, Clone)]
pub struct WalkEntry {
    /// The local path.
    pub path: PathBuf,
    /// For a backup, the path without its leading slash, and with a trailing one for a folder. For a put, the path
    /// relative to the start.
    pub key: Vec<u8>,
    /// The metadata. For a link, it describes the link itself.
    pub metadata: Stat,
    /// It is a mount point.
    pub(super) is_mount_point: bool,
    /// The user has named exactly this path.
    pub(super) is_named: bool,
    /// It is only an ancestor of a named path.
    pub(super) is_ancestor: bool,
    /// It is a folder whose contents are excluded by its `CACHEDIR.TAG`.
    pub(super) has_cache_tag: bool,
    /// Where its name was listed. `None` for the path at which the walk starts, and for that path's ancestors.
    pub(super) origin: Option<ListingOrigin>,
    /// Facts that the snapshot stores so that the next backup can tell exclusion from deletion, and one disk from
    /// another. The walk fills in a folder's excluded names, and the backup the rest.
    pub(super) provenance: Provenance,
    /// The corresponding path in an image, if the backup reads from one.
    in_image: Option<PathBuf>,
}

impl WalkEntry {
    /// Returns the path from which the file is actually read.
    pub(super) fn read_path(&self) -> &Path {
        self.in_image.as_deref().unwrap_or(&self.path)
    }

    /// Returns the entry for a database's journal, whose name adds a suffix such as `-wal`. It still has the database's
    /// metadata.
    pub(super) fn with_suffix(&self, suffix: &str) -> Self {
        let path = path_with_suffix(&self.path, suffix);
        let in_image = self.in_image.as_deref().map(|path| path_with_suffix(path, suffix));
        Self {
            path,
            in_image,
            key: [&self.key, suffix.as_bytes()].concat(),
            provenance: Provenance::default(),
            ..self.clone()
        }
    }

    /// Returns the length of a regular file in bytes, and 0 for anything else, including a cloud placeholder.
    pub fn size(&self) -> u64 {
        if self.metadata.is_file() && !self.metadata.is_placeholder() { self.metadata.len() } else { 0 }
    }
}

/// A path still to be visited.
#[derive(Debug, Default)]
struct PendingPath {
    path: PathBuf,
    key: Vec<u8>,
    origin: Option<ListingOrigin>,
    /// Whether to visit its contents. This is false only for the folders above the outermost named paths.
    descends: bool,
    /// It is an excluded folder, and is visited only because a nested named path lies below it.
    is_excluded_ancestor: bool,
}

impl PendingPath {
    /// Returns whether the walk has found this path in a folder's listing. If not, it is an outermost named path or a
    /// folder above one.
    fn was_listed(&self) -> bool {
        self.origin.is_some()
    }
}

/// The result of examining a path.
struct ExaminedPath {
    metadata: Stat,
    /// The number of the path's own file system.
    device: u64,
    /// For a folder, the names in it that are excluded.
    excluded: ExcludedNames,
    /// It is a folder whose contents are excluded by its `CACHEDIR.TAG`.
    is_tagged: bool,
}

/// Decides what a walk visits and how it forms keys.
#[derive(Debug, Clone, Copy)]
enum WalkMode<'a> {
    /// Keys are those of a snapshot and come in order. No link is followed.
    Backup(&'a WalkFilter),
    /// Keys are relative to the start, which may be a link, and never end in a slash. Only these names are excluded.
    Put(&'a [OsString]),
}

/// A path that cannot be examined or listed.
#[derive(Debug)]
pub struct UnreadablePath {
    pub(super) path: PathBuf,
    pub(super) error: io::Error,
}

/// An iterator over the paths at and below some local folders.
#[derive(Debug)]
pub struct Walk<'a> {
    mode: WalkMode<'a>,
    /// The next path is on top.
    stack: Vec<PendingPath>,
    /// Visit only folders. Patterns still see every name.
    pub(super) only_folders: bool,
    deletion_check: DeletionCheck,
    /// The folders with a node's store or a vault's copy, which a backup skips. A vault that contained its own shards
    /// would grow every night.
    pub(super) skipped_stores: Vec<PathBuf>,
    /// The excluded names that have not matched anything yet, for a put.
    pub(super) unmatched: Vec<&'a OsString>,
    /// The well-known paths that were excluded, with their kinds.
    pub(super) omitted: Vec<(PathKind, PathBuf)>,
    /// The folders whose contents were excluded by their `CACHEDIR.TAG`.
    pub(super) tagged: Vec<PathBuf>,
    /// The folders of database servers, unless they are read from an image.
    pub(super) database_servers: Vec<DatabaseServerFolder>,
}

/// Returns the snapshot key of an absolute path.
pub(super) fn key_of(path: &Path, is_dir: bool) -> Vec<u8> {
    let path = names::stored(path);
    let path = path.strip_prefix(b"/").unwrap_or(&path);
    [path, if is_dir && !path.is_empty() { b"/" } else { b"" }].concat()
}

/// Returns whether a folder with its own device number is a btrfs subvolume rather than a mount. If it disappears, it
/// was deleted, not unplugged.
fn is_subvolume(folder: &Path) -> bool {
    mount_table::at(folder).is_none() && !mount_table::all().is_empty()
}

impl<'a> Walk<'a> {
    /// Begins a walk over `roots`, which are sorted and not nested, and the folders above them.
    pub(super) fn for_backup(roots: &[PathBuf], filter: &'a WalkFilter) -> Self {
        let mut stack: Vec<PendingPath> = Vec::new();
        let mut previous_root_key = Vec::new();
        for root in roots {
            // Add the root's ancestors, outermost first, except those that it shares with the previous root.
            for ancestor in Vec::from_iter(root.ancestors().skip(1)).into_iter().rev() {
                let is_dir = true;
                let key = key_of(ancestor, is_dir);
                if !key.is_empty() && !previous_root_key.starts_with(&key) {
                    stack.push(PendingPath { path: ancestor.into(), key, ..PendingPath::default() });
                }
            }
            let key = key_of(root, lstat(root).is_ok_and(|metadata| metadata.is_dir()));
            previous_root_key.clone_from(&key);
            stack.push(PendingPath { path: root.clone(), key, descends: true, ..PendingPath::default() });
        }
        stack.reverse();
        Self::new(WalkMode::Backup(filter), stack)
    }

    /// Begins a walk of `start` for a put, which skips the files and folders whose names are in `exclude`.
    pub fn for_put(start: &Path, exclude: &'a [OsString]) -> Self {
        let start = PendingPath { path: start.into(), descends: true, ..PendingPath::default() };
        Self { unmatched: exclude.iter().collect(), ..Self::new(WalkMode::Put(exclude), vec![start]) }
    }

    fn new(mode: WalkMode<'a>, stack: Vec<PendingPath>) -> Self {
        Self {
            mode,
            stack,
            only_folders: false,
            deletion_check: DeletionCheck::default(),
            skipped_stores: Vec::new(),
            unmatched: Vec::new(),
            omitted: Vec::new(),
            tagged: Vec::new(),
            database_servers: Vec::new(),
        }
    }

    /// Returns whether the user has also named a path that lies inside another named folder.
    fn is_named_nested(&self, path: &Path) -> bool {
        matches!(self.mode, WalkMode::Backup(filter) if filter.nested_named_paths.contains(path))
    }

    /// Adds `folder` to `omitted` if an opt-in mount has appeared there during the backup. Returns whether it did.
    ///
    /// *Opt-in* mounts are cloud storage and the decrypted views of encrypted folders. They are backed up only if
    /// named. The filter knows only those that existed at the start, so this reads the mount table again.
    fn omit_if_late_mount(&mut self, folder: &PendingPath) -> bool {
        let WalkMode::Backup(filter) = self.mode else { return false };
        let is_omitted = filter.excluded_kinds.contains(&PathKind::Mount)
            && !filter.nested_named_paths.iter().any(|named| named.starts_with(&folder.path))
            && MountedDisks::now().kind_at(&folder.path).is_some_and(DiskKind::is_opt_in);
        if is_omitted {
            self.omitted.push((PathKind::Mount, folder.path.clone()));
        }
        is_omitted
    }

    /// Returns whether to descend into a folder that is on the file system `device`. A mounted vault is never backed
    /// up. A new mount that is skipped is also added to `omitted`.
    fn decide_to_enter(&mut self, folder: &PendingPath, device: u64) -> bool {
        let WalkMode::Backup(filter) = self.mode else { return true };
        if !folder.descends {
            return false;
        }
        let is_other_file_system = folder.origin.is_some_and(|origin| origin.device != device);
        if !is_other_file_system {
            return true;
        }
        if filter.excludes.other_file_systems || self.is_unwanted_mount(folder) {
            return false;
        }
        !self.omit_if_late_mount(folder)
    }

    /// Returns whether the walk skips a mount at this path. It always skips a mounted vault, and with the option
    /// `other_file_systems` any mount.
    fn is_unwanted_mount(&self, pending: &PendingPath) -> bool {
        let excludes_all = matches!(self.mode, WalkMode::Backup(filter) if filter.excludes.other_file_systems);
        pending.was_listed() && mount_table::at(&pending.path).is_some_and(|mount| mount.is_vault || excludes_all)
    }

    /// Reads a path's metadata, and queues its children if it is a folder to descend into.
    fn examine(&mut self, pending: &PendingPath, in_image: Option<&ImagePath>) -> io::Result<ExaminedPath> {
        let is_put = matches!(self.mode, WalkMode::Put(_));
        let read_path = in_image.map_or(&pending.path, |image| &image.path);
        // Touching a folder on an unresponsive network mount would block.
        if let WalkMode::Backup(filter) = self.mode
            && pending.key.ends_with(b"/")
        {
            filter.disks.check_responsive(&pending.path)?;
        }
        let follows_link = is_put && !pending.was_listed();
        let metadata = if follows_link { stat(read_path) } else { lstat(read_path) }?;
        let device = in_image.map_or(metadata.dev(), |image| image.original_device);
        let has_folder_key = pending.key.ends_with(b"/") || pending.key.is_empty();
        if !is_put && metadata.is_dir() != has_folder_key {
            return Err(io::Error::other("its kind changed during the backup"));
        }

        if metadata.is_dir() && self.decide_to_enter(pending, device) {
            let listing::FolderExclusions { excluded, is_tagged } = self.push_children(pending, read_path, device)?;
            return Ok(ExaminedPath { metadata, device, excluded, is_tagged });
        }
        // A folder that should have been entered, but was not, is a skipped mount. All its contents count as excluded.
        let is_skipped_mount = metadata.is_dir() && pending.descends;
        let excluded = if is_skipped_mount { ExcludedNames::all() } else { ExcludedNames::default() };
        Ok(ExaminedPath { metadata, device, excluded, is_tagged: false })
    }

    /// Builds the entry for one path, and queues a folder's children. Returns `None` if the path is excluded, or was
    /// deleted meanwhile.
    fn build_entry(&mut self, pending: PendingPath) -> Result<Option<WalkEntry>, UnreadablePath> {
        let mut in_image = None;
        if let WalkMode::Backup(filter) = self.mode {
            // Do not back up the image itself.
            if filter.images.iter().any(|image| image.mount_point == pending.path) {
                return Ok(None);
            }
            in_image = filter.in_image(&pending.path);
        }
        let ExaminedPath { metadata, device, excluded, is_tagged } = match self.examine(&pending, in_image.as_ref()) {
            Ok(examined) => examined,
            Err(error) => {
                // An unwanted mount may be dead, or belong to another user and be closed even to root.
                let is_harmless = self.deletion_check.was_deleted(&pending.path, pending.origin, &error)
                    || self.is_unwanted_mount(&pending);
                return if is_harmless { Ok(None) } else { Err(UnreadablePath { path: pending.path, error }) };
            }
        };
        if let WalkMode::Backup(filter) = self.mode
            && gets_no_entry(filter, &pending.key, &metadata)
        {
            return Ok(None);
        }
        // Track when the files of the latest database server were last written, which shows whether it is running.
        // `record_file` ignores a file outside the server's folder.
        if metadata.is_file()
            && let Some(server) = self.database_servers.last_mut()
        {
            server.record_file(&pending.path, &metadata);
        }
        Ok(Some(WalkEntry {
            is_mount_point: metadata.is_dir() && has_mounted_disk(&pending, device),
            is_named: pending.descends && (!pending.was_listed() || self.is_named_nested(&pending.path)),
            is_ancestor: !pending.descends,
            has_cache_tag: is_tagged,
            path: pending.path,
            key: pending.key,
            metadata,
            origin: pending.origin,
            provenance: Provenance { excluded, ..Provenance::default() },
            in_image: in_image.map(|image| image.path),
        }))
    }
}

/// Returns whether a backup leaves a path out because of its metadata, or because it is the root folder.
fn gets_no_entry(filter: &WalkFilter, key: &[u8], metadata: &Stat) -> bool {
    let is_too_large = metadata.is_file() && filter.excludes.larger_than.is_some_and(|limit| metadata.len() > limit);
    // Windows makes hidden links like "My Documents" for old programs, and a user could not restore them.
    let is_legacy_link = metadata.is_symlink() && metadata.flags() == Some(HIDDEN_SYSTEM);
    is_too_large || is_legacy_link || key.is_empty()
}

/// Returns whether a folder, which is on the file system `device`, is a mount point.
fn has_mounted_disk(folder: &PendingPath, device: u64) -> bool {
    if let Some(is_mounted) = simulated::is_mount_point(&folder.path) {
        return is_mounted;
    }
    let has_own_device = match folder.origin {
        Some(origin) => origin.device != device,
        None => is_mount_point(&folder.path),
    };
    has_own_device && !is_subvolume(&folder.path)
}

impl Iterator for Walk<'_> {
    type Item = Result<WalkEntry, UnreadablePath>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let pending = self.stack.pop()?;
            if let Some(item) = self.build_entry(pending).transpose() {
                return Some(item);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::archive::filter::{CACHE_TAG_SIGNATURE, Excludes};
    use crate::archive::patterns::{Pattern, Patterns};
    use crate::os::NameBytes;

    fn names(root: &Path, filter: &WalkFilter) -> Vec<String> {
        let begin = key_of(root, true);
        let walk = Walk::for_backup(&[root.into()], filter);
        let keys: Vec<Vec<u8>> = walk.map(|found| found.unwrap().key).collect();
        assert!(keys.is_sorted(), "{keys:?}");
        keys.iter().filter_map(|key| String::from_utf8(key.strip_prefix(&begin[..])?.to_vec()).ok()).collect()
    }

    #[test]
    fn paths_come_in_key_order_without_the_excluded_ones() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        for path in ["a/deep/x.o", "a/y", "a.b", "cache/CACHEDIR.TAG", "cache/data", "no/.skip", "no/data", "large"] {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), "x").unwrap();
        }
        fs::write(root.join("cache/CACHEDIR.TAG"), CACHE_TAG_SIGNATURE).unwrap();
        fs::write(root.join("large"), "x".repeat(60)).unwrap();
        let all = ["", "a.b", "a/", "a/deep/", "a/deep/x.o", "a/y", "cache/", "cache/CACHEDIR.TAG", "cache/data"];
        let all = [&all[..], &["large", "no/", "no/.skip", "no/data"]].concat();
        assert_eq!(names(&root, &WalkFilter::default()), all);
        let excludes = Excludes {
            caches: true,
            if_present: vec![".skip".into()],
            larger_than: Some(50),
            other_file_systems: true,
            ..Excludes::default()
        };
        let patterns = Patterns::new(Pattern::arguments(&["*.o".into(), "y".into()]), &[], false).unwrap();
        let left = ["", "a.b", "a/", "a/deep/", "cache/", "cache/CACHEDIR.TAG", "no/", "no/.skip"];
        let filter = WalkFilter { patterns, excludes, ..WalkFilter::default() };
        assert_eq!(names(&root, &filter), left);
        let is_recorded = |path: &str| {
            let path = root.join(path);
            let mut walk = Walk::for_backup(std::slice::from_ref(&root), &filter).flatten();
            let folder = walk.find(|found| Some(&*found.path) == path.parent()).unwrap();
            folder.provenance.excluded.contains(path.file_name().unwrap().as_bytes())
        };
        assert_eq!(["a/deep/x.o", "a/y", "cache/data", "no/data", "large"].map(is_recorded), [true; 5]);
        assert_eq!(["a.b", "a/deep", "a/deleted.o"].map(is_recorded), [false; 3]);
    }

    #[test]
    fn a_named_path_inside_an_excluded_folder_is_walked() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        ["out/keep/photos", "out/other"].iter().for_each(|path| fs::create_dir_all(root.join(path)).unwrap());
        let patterns = Patterns::new(Pattern::arguments(&["out".into()]), &[], false).unwrap();
        let filter =
            WalkFilter { patterns, nested_named_paths: [root.join("out/keep")].into(), ..WalkFilter::default() };
        assert_eq!(names(&root, &filter), ["", "out/", "out/keep/", "out/keep/photos/"]);
    }

    #[cfg(unix)]
    #[test]
    fn folders_come_before_their_contents_and_links_are_not_followed() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("a/b")).unwrap();
        fs::create_dir_all(folder.path().join("target/deep")).unwrap();
        fs::write(folder.path().join("a/b/file"), "12345").unwrap();
        fs::write(folder.path().join("z"), "1").unwrap();
        std::os::unix::fs::symlink("/", folder.path().join("root")).unwrap();
        let exclude = [OsString::from("target")];
        let found: Vec<String> = Walk::for_put(folder.path(), &exclude)
            .map(|found| String::from_utf8(found.unwrap().key).unwrap())
            .collect();
        assert_eq!(found, ["", "a", "a/b", "a/b/file", "root", "z"]);
    }

    #[test]
    fn an_unreadable_path_is_reported() {
        let missing = Path::new("/nonexistent/of/potluck");
        assert_eq!(Walk::for_put(missing, &[]).next().unwrap().unwrap_err().path, missing);
    }
}
