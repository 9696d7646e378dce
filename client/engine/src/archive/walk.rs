//! Walks local folders for `backup` and `put`, and applies the exclusions. A walk for `put` is called a *copy*.
//!
//! The walk is depth-first, yields each folder before its contents, and keeps only one branch in memory. For a backup,
//! paths come in the order of their *keys* (their paths in the snapshot), so that they can be merged with a scan of the
//! previous snapshot. A *named* path is one that the user gave explicitly. A *well-known* path is one that
//! `known_paths` lists, such as the trash.

use std::ffi::OsString;
use std::io::{self};
use std::path::{Path, PathBuf};

use super::databases::{DatabaseServerFolder, path_with_suffix};
use super::filter::{CACHE_TAG_FILE, SNAPSHOTS_FOLDER, WalkFilter, has_store, is_store_file};
use super::local::is_mount_point;
use super::paths::{composed, join};
use super::vanished::{DeletionCheck, ListingOrigin};
use crate::copy::{BLOCKS, is_copy};
use crate::disks::{DiskKind, MountedDisks};
use crate::known_paths::{DATABASES, PathKind};
use crate::local::home::{CATALOG, MOUNT_DATA_FOLDERS, is_vault_folder};
use crate::os::metadata::{Stat, lstat, stat};
use crate::os::{FileIdentity, FileMetadata, NameBytes, files, mount_table, names, simulated};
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
    /// For a backup, the path without its leading slash, and with a trailing one for a folder. For a copy, the path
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
    pub(super) is_tagged: bool,
    /// Where its name was listed. `None` for the path at which the walk starts, and for that path's ancestors.
    pub(super) origin: Option<ListingOrigin>,
    /// What the backup records for the next one. The walk fills in a folder's excluded names, and the backup the rest.
    pub(super) provenance: Provenance,
    /// The corresponding path in a file system snapshot, if the backup reads from one.
    in_image: Option<PathBuf>,
}

impl WalkEntry {
    /// Returns the path from which the file is actually read.
    pub(super) fn read_path(&self) -> &Path {
        self.in_image.as_deref().unwrap_or(&self.path)
    }

    /// Returns the entry for the file whose name has this suffix added. It still has this file's metadata.
    pub(super) fn with_suffix(&self, suffix: &str) -> Self {
        let path = path_with_suffix(&self.path, suffix);
        let in_image = self.in_image.as_deref().map(|it| path_with_suffix(it, suffix));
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
    /// Whether to visit its contents. False for the ancestors of a named path.
    descends: bool,
    /// It is excluded, and is visited only because a named path lies below it.
    is_only_on_the_way: bool,
}

/// The result of examining a path.
struct ExaminedPath {
    metadata: Stat,
    /// The number of the path's own file system.
    device: u64,
    /// For a folder, the names in it that are excluded.
    excluded: ExcludedNames,
}

/// Decides what a walk visits and how it forms keys.
#[derive(Debug, Clone, Copy)]
enum WalkMode<'a> {
    /// Keys are those of a snapshot and come in order. No link is followed.
    Backup(&'a WalkFilter),
    /// Keys are relative to the start, which may be a link, and never end in a slash. Only these names are excluded.
    Copy(&'a [OsString]),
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
    vanished: DeletionCheck,
    /// The folders with a node's store or a vault's copy, which a backup skips. A vault that contained its own shards
    /// would grow every night.
    pub(super) skipped_stores: Vec<PathBuf>,
    /// The excluded names that have not matched anything yet, for a copy.
    pub(super) unmatched: Vec<&'a OsString>,
    /// The well-known paths that were excluded, with their kinds.
    pub(super) omitted: Vec<(PathKind, PathBuf)>,
    /// The folders whose contents were excluded by their `CACHEDIR.TAG`.
    pub(super) tagged: Vec<PathBuf>,
    /// Whether the folder that was listed last is tagged. It may be missing from `tagged` if that list is full.
    is_last_tagged: bool,
    /// The folders of database servers, unless they are read from a file system snapshot.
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
        let mut last: Vec<u8> = Vec::new();
        for root in roots {
            let metadata = lstat(root).ok();
            let above = root.ancestors().skip(1).map(|path| (path, key_of(path, true)));
            let mut above: Vec<_> = above.filter(|(_, key)| !key.is_empty() && !last.starts_with(key)).collect();
            above.reverse();
            let outside =
                |(path, key): (&Path, Vec<u8>)| PendingPath { path: path.into(), key, ..PendingPath::default() };
            stack.extend(above.into_iter().map(outside));
            let key = key_of(root, metadata.is_some_and(|metadata| metadata.is_dir()));
            last.clone_from(&key);
            stack.push(PendingPath { path: root.clone(), key, descends: true, ..PendingPath::default() });
        }
        stack.reverse();
        Self::new(WalkMode::Backup(filter), stack)
    }

    /// Walks `start`, skipping the files and folders whose names are in `exclude`.
    pub fn for_copy(start: &Path, exclude: &'a [OsString]) -> Self {
        let start = PendingPath { path: start.into(), descends: true, ..PendingPath::default() };
        Self { unmatched: exclude.iter().collect(), ..Self::new(WalkMode::Copy(exclude), vec![start]) }
    }

    fn new(mode: WalkMode<'a>, stack: Vec<PendingPath>) -> Self {
        Self {
            mode,
            stack,
            only_folders: false,
            vanished: DeletionCheck::default(),
            skipped_stores: Vec::new(),
            unmatched: Vec::new(),
            omitted: Vec::new(),
            tagged: Vec::new(),
            is_last_tagged: false,
            database_servers: Vec::new(),
        }
    }

    /// Returns whether the user has also named a path that lies inside another named folder.
    fn is_named_nested(&self, path: &Path) -> bool {
        matches!(self.mode, WalkMode::Backup(filter) if filter.nested.contains(path))
    }

    /// Returns whether a path is skipped, as a well-known path or as part of an excluded folder. Folders that lead to a
    /// named path are still visited. This also updates `next.is_only_on_the_way` and `omitted`.
    fn skips(&mut self, next: &mut PendingPath) -> bool {
        let WalkMode::Backup(filter) = self.mode else { return false };
        let kind = next.origin.and_then(|_| filter.excluded_kind(&next.path, &next.key));
        next.is_only_on_the_way = (next.is_only_on_the_way || kind.is_some()) && !filter.nested.contains(&next.path);
        if !next.is_only_on_the_way {
            return false;
        }
        if let Some(kind) = kind
            && (kind == PathKind::Mount || self.omitted.len() < OMITTED_LIMIT)
        {
            self.omitted.push((kind, next.path.clone()));
        }
        !filter.nested.iter().any(|named| named.starts_with(&next.path))
    }

    /// Returns whether a folder is skipped because a cloud or a decrypted view was mounted there during the backup.
    fn skips_late_mount(&mut self, folder: &PendingPath) -> bool {
        let WalkMode::Backup(filter) = self.mode else { return false };
        let is_omitted = filter.kinds.contains(&PathKind::Mount)
            && !filter.nested.iter().any(|named| named.starts_with(&folder.path))
            && MountedDisks::now().kind_at(&folder.path).is_some_and(DiskKind::is_opt_in);
        if is_omitted {
            self.omitted.push((PathKind::Mount, folder.path.clone()));
        }
        is_omitted
    }

    /// Returns whether to descend into a folder. A mounted vault is never backed up.
    fn enters(&mut self, folder: &PendingPath, device: u64) -> bool {
        let WalkMode::Backup(filter) = self.mode else { return true };
        if !folder.descends {
            return false;
        }
        let is_other_file_system = folder.origin.is_some_and(|origin| origin.device != device);
        if !is_other_file_system {
            return true;
        }
        !(filter.excludes.other_file_systems || self.is_unwanted_mount(folder) || self.skips_late_mount(folder))
    }

    /// Returns whether an excluded file system is mounted here. Errors from such a mount are ignored: it may be dead,
    /// or belong to another user and be closed even to root.
    fn is_unwanted_mount(&self, next: &PendingPath) -> bool {
        let excludes_all = matches!(self.mode, WalkMode::Backup(filter) if filter.excludes.other_file_systems);
        next.origin.is_some() && mount_table::at(&next.path).is_some_and(|mount| mount.is_vault || excludes_all)
    }

    /// Reads a path's metadata, and queues its children if it is a folder to descend into. `in_image` is its path in a
    /// file system snapshot and its original device number, if it is read from one.
    fn visit(&mut self, next: &PendingPath, in_image: Option<&(PathBuf, u64)>) -> io::Result<ExaminedPath> {
        let is_copy = matches!(self.mode, WalkMode::Copy(_));
        let place = in_image.map_or(&next.path, |(place, _)| place);
        if let WalkMode::Backup(filter) = self.mode
            && next.key.ends_with(b"/")
        {
            filter.disks.check_responsive(&next.path)?;
        }
        let metadata = if is_copy && next.origin.is_none() { stat(place) } else { lstat(place) }?;
        let device = in_image.map_or(metadata.dev(), |(_, device)| *device);
        if !is_copy && metadata.is_dir() != (next.key.ends_with(b"/") || next.key.is_empty()) {
            return Err(io::Error::other("its kind changed during the backup"));
        }
        let excluded = if metadata.is_dir() && self.enters(next, device) {
            self.push_children(next, place, device)?
        } else if metadata.is_dir() && next.descends {
            ExcludedNames::all()
        } else {
            ExcludedNames::default()
        };
        Ok(ExaminedPath { metadata, device, excluded })
    }

    /// Puts a folder's children on the stack, and returns the names of those that a backup excludes. The folder is
    /// listed at `place`, which differs from its path in a file system snapshot.
    fn push_children(&mut self, folder: &PendingPath, place: &Path, device: u64) -> io::Result<ExcludedNames> {
        let entries = files::list(place)?.map(|entry| {
            let entry = entry?;
            // An error with one entry shows up when that entry is visited.
            Ok((entry.file_name(), entry.file_type().is_ok_and(|kind| kind.is_dir())))
        });
        let mut names: Vec<(OsString, bool)> = entries.collect::<io::Result<_>>()?;
        self.add_named_snapshots(folder, &mut names);
        let is_marked = self.exclude_by_name(folder, &mut names);
        for database in DATABASES.iter().filter(|_| place == folder.path) {
            if names.iter().any(|(name, _)| name == database.always) {
                self.database_servers.push(DatabaseServerFolder::at(place, database));
            }
        }

        let origin = Some(ListingOrigin::inside(folder.origin, device));
        let mut children = Vec::with_capacity(names.len());
        let mut excluded = Vec::new();
        for (name, is_dir) in names {
            let key = join(&folder.key, name.as_bytes());
            let mut child = PendingPath {
                path: folder.path.join(&name),
                key,
                origin,
                descends: true,
                is_only_on_the_way: folder.is_only_on_the_way,
            };
            if let WalkMode::Backup(filter) = self.mode {
                if is_dir {
                    child.key.push(b'/');
                }
                let is_matched = filter.patterns.matches(&child.key);
                // An excluded folder is still visited if a named path lies inside it.
                if is_matched
                    && filter.nested.iter().any(|named| named.starts_with(&child.path) && *named != child.path)
                {
                    child.is_only_on_the_way = true;
                } else if is_matched || (!is_dir && (self.only_folders || filter.is_too_large(place, &name))) {
                    excluded.push(name.as_bytes().to_vec());
                    continue;
                }
            }
            if self.skips(&mut child) {
                excluded.push(name.as_bytes().to_vec());
            } else {
                children.push(child);
            }
        }

        let excludes_extension = |extension: &[u8]| match self.mode {
            // Test a made-up name, which only a pattern for the whole extension can match.
            WalkMode::Backup(filter) => filter.patterns.matches(&[&folder.key, &b"\x01"[..], extension].concat()),
            WalkMode::Copy(_) => false,
        };
        let excluded = if is_marked { ExcludedNames::all() } else { ExcludedNames::new(&excluded, excludes_extension) };
        // The smallest key ends up on top of the stack.
        children.sort_by(|left, right| right.key.cmp(&left.key));
        self.stack.extend(children);
        Ok(excluded)
    }

    /// Adds the hidden `.snapshots` folder of a mounted vault to its listing, if the user has named that folder.
    fn add_named_snapshots(&self, folder: &PendingPath, names: &mut Vec<(OsString, bool)>) {
        let snapshots = folder.path.join(SNAPSHOTS_FOLDER);
        if self.is_named_nested(&snapshots) && names.iter().all(|(name, _)| name != SNAPSHOTS_FOLDER) {
            names.push((SNAPSHOTS_FOLDER.into(), true));
        }
    }

    /// Removes the excluded entries from a folder's listing. Returns whether a marker file excludes all other entries.
    fn exclude_by_name(&mut self, folder: &PendingPath, names: &mut Vec<(OsString, bool)>) -> bool {
        match self.mode {
            WalkMode::Backup(filter) => {
                names.retain(|(name, _)| !files::is_system_file(&folder.path, name));
                if folder.origin.is_some() && has_store(&folder.path, names) {
                    self.skipped_stores.push(folder.path.clone());
                    // The store's folder may be a whole disk that holds the user's files too.
                    names.retain(|(name, _)| !is_store_file(name));
                }
                // In a vault's local folder, skip the caches and a mount's staged changes, which would be applied again
                // after a restore.
                if is_vault_folder(|wanted| names.iter().any(|(name, _)| name == wanted)) {
                    names.retain(|(name, _)| name != CATALOG && !MOUNT_DATA_FOLDERS.iter().any(|own| name == own));
                }
                // Backing up a copy of a vault would make both grow with every run.
                if folder.origin.is_some() && is_copy(|wanted| names.iter().any(|(name, _)| name == wanted)) {
                    self.skipped_stores.push(folder.path.clone());
                    names.retain(|(name, _)| name != BLOCKS);
                }
                if let Some(mark) = filter.exclusion_marker(&folder.path, names) {
                    names.retain(|(name, _)| *name == mark);
                    self.is_last_tagged = mark == CACHE_TAG_FILE;
                    if self.is_last_tagged && self.tagged.len() < OMITTED_LIMIT {
                        self.tagged.push(folder.path.clone());
                    }
                    return true;
                }
            }
            WalkMode::Copy(exclude) => {
                // A shell completes a folder's name with a slash.
                let is = |name: &OsString, typed: &OsString| {
                    composed(name.as_bytes())
                        == composed(Path::new(typed).components().as_path().as_os_str().as_bytes())
                };
                self.unmatched.retain(|typed| !names.iter().any(|(name, _)| is(name, typed)));
                names.retain(|(name, _)| !exclude.iter().any(|typed| is(name, typed)));
            }
        }
        false
    }
}

impl Iterator for Walk<'_> {
    type Item = Result<WalkEntry, UnreadablePath>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let next = self.stack.pop()?;
            self.is_last_tagged = false;
            let in_image = match self.mode {
                // Do not back up the file system snapshot itself.
                WalkMode::Backup(filter) if filter.images.iter().any(|image| image.mount_point == next.path) => {
                    continue;
                }
                WalkMode::Backup(filter) => filter.in_image(&next.path),
                WalkMode::Copy(_) => None,
            };
            let ExaminedPath { metadata, device, excluded } = match self.visit(&next, in_image.as_ref()) {
                Ok(visited) => visited,
                Err(error)
                    if self.vanished.was_deleted(&next.path, next.origin, &error) || self.is_unwanted_mount(&next) =>
                {
                    continue;
                }
                Err(error) => return Some(Err(UnreadablePath { path: next.path, error })),
            };
            if let WalkMode::Backup(filter) = self.mode {
                let too_large = filter.excludes.larger_than.is_some_and(|limit| metadata.len() > limit);
                // Windows makes hidden links like "My Documents" for old programs, and a user could not restore them.
                let is_legacy = metadata.is_symlink() && metadata.flags() == Some(HIDDEN_SYSTEM);
                // The root has no entry of its own.
                if (metadata.is_file() && too_large) || is_legacy || next.key.is_empty() {
                    continue;
                }
            }
            if let Some(server) = self.database_servers.last_mut().filter(|_| metadata.is_file()) {
                server.note_file(&next.path, &metadata);
            }
            let PendingPath { path, key, origin, descends, .. } = next;
            let has_own_device = || origin.map_or_else(|| is_mount_point(&path), |origin| origin.device != device);
            let mounted = metadata.is_dir()
                && simulated::is_mount_point(&path).unwrap_or_else(|| has_own_device() && !is_subvolume(&path));
            let is_named = descends && (origin.is_none() || self.is_named_nested(&path));
            let in_image = in_image.map(|(place, _)| place);
            let provenance = Provenance { excluded, ..Provenance::default() };
            return Some(Ok(WalkEntry {
                path,
                key,
                metadata,
                is_mount_point: mounted,
                is_named,
                is_ancestor: !descends,
                is_tagged: self.is_last_tagged,
                origin,
                provenance,
                in_image,
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::archive::filter::{CACHE_TAG_SIGNATURE, Excludes};
    use crate::archive::patterns::{Pattern, Patterns};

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
        let filter = WalkFilter { patterns, nested: [root.join("out/keep")].into(), ..WalkFilter::default() };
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
        let found: Vec<String> = Walk::for_copy(folder.path(), &exclude)
            .map(|found| String::from_utf8(found.unwrap().key).unwrap())
            .collect();
        assert_eq!(found, ["", "a", "a/b", "a/b/file", "root", "z"]);
    }

    #[test]
    fn an_unreadable_path_is_reported() {
        let missing = Path::new("/nonexistent/of/potluck");
        assert_eq!(Walk::for_copy(missing, &[]).next().unwrap().unwrap_err().path, missing);
    }
}
