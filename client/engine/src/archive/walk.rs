//! The walker of local folders. It yields each folder before its contents and holds only one branch in memory.

use std::ffi::OsString;
use std::io::{self};
use std::path::{Path, PathBuf};

use super::databases::{ServerFolder, path_of};
use super::filter::{CACHE_FILE, Filter, SNAPSHOTS_FOLDER, has_store, is_of_store};
use super::local::is_mount_point;
use super::paths::{composed, join};
use super::vanished::{Origin, Vanished};
use crate::copy::{BLOCKS, is_copy};
use crate::disks::{DiskKind, MountedDisks};
use crate::known_paths::{DATABASES, PathKind};
use crate::local::home::{CATALOG, OF_MOUNTS, is_vault_folder};
use crate::os::metadata::{Stat, lstat, stat};
use crate::os::{FileIdentity, FileMetadata, NameBytes, files, mount_table, names, simulated};
use crate::vault::attributes::{ExcludedNames, Provenance};

/// Two of [`FileMetadata::flags`].
const HIDDEN_SYSTEM: u32 = 2 | 4;

/// Most folders that a walk notes as left out for their kind. Mounts are always noted.
const OMITTED_LIMIT: usize = 10_000;

#[derive(Debug, Clone)]
pub struct Found {
    pub path: PathBuf,
    /// In a backup, the path without its leading slash; a folder's ends in one. In a copy, relative to the start.
    pub key: Vec<u8>,
    /// A link's metadata describes the link itself.
    pub metadata: Stat,
    /// It is a mount point.
    pub(super) mounted: bool,
    /// The user has named this very path.
    pub(super) named: bool,
    /// It is only an ancestor of a named path.
    pub(super) above: bool,
    /// It is a folder whose contents are left out for its `CACHEDIR.TAG`.
    pub(super) is_tagged: bool,
    pub(super) origin: Option<Origin>,
    /// The walk fills in a folder's excluded names, and the backup the rest.
    pub(super) provenance: Provenance,
    /// Its place in a snapshot of the file system, if the backup reads from one.
    in_image: Option<PathBuf>,
}

impl Found {
    /// Where it is read.
    pub(super) fn place(&self) -> &Path {
        self.in_image.as_deref().unwrap_or(&self.path)
    }

    /// The file whose name has this ending added. It still has this file's metadata.
    pub(super) fn beside(&self, ending: &str) -> Self {
        let path = path_of(&self.path, ending);
        let in_image = self.in_image.as_deref().map(|it| path_of(it, ending));
        Self {
            path,
            in_image,
            key: [&self.key, ending.as_bytes()].concat(),
            provenance: Provenance::default(),
            ..self.clone()
        }
    }

    /// The length in bytes of a regular file, and 0 for anything else.
    pub fn size(&self) -> u64 {
        if self.metadata.is_file() && !self.metadata.is_placeholder() { self.metadata.len() } else { 0 }
    }
}

/// A path still to be visited.
#[derive(Debug, Default)]
struct Next {
    path: PathBuf,
    key: Vec<u8>,
    origin: Option<Origin>,
    /// Whether to visit its contents. False for the ancestors of a named path.
    inside: bool,
    /// It is left out for its kind or by a pattern, and is visited only on the way to a named path.
    is_passage: bool,
}

/// What a walk has learnt about a path.
struct Visited {
    metadata: Stat,
    /// The number of the path's own file system.
    device: u64,
    excluded: ExcludedNames,
}

/// Decides what a walk visits and how it forms keys.
#[derive(Debug, Clone, Copy)]
enum Rules<'a> {
    /// Keys are those of a snapshot and come in order. No link is followed.
    Backup(&'a Filter),
    /// Keys are relative to the start, which may be a link, and never end in a slash. Only these names are excluded.
    Copy(&'a [OsString]),
}

/// A path that cannot be examined or listed.
#[derive(Debug)]
pub struct Unreadable {
    pub(super) path: PathBuf,
    pub(super) error: io::Error,
}

#[derive(Debug)]
pub struct Walk<'a> {
    rules: Rules<'a>,
    /// The next path is on top.
    stack: Vec<Next>,
    /// Visit only folders. Patterns still see every name.
    pub(super) only_folders: bool,
    vanished: Vanished,
    /// The node stores that a backup skipped. A vault that held its own shards would grow every night.
    pub(super) stores: Vec<PathBuf>,
    /// The excluded names that a copy has not met yet.
    pub(super) unmatched: Vec<&'a OsString>,
    /// The folders that were left out for their kind.
    pub(super) omitted: Vec<(PathKind, PathBuf)>,
    /// The folders whose contents were left out for their `CACHEDIR.TAG`.
    pub(super) tagged: Vec<PathBuf>,
    /// The folder that was listed last is one of those, even if their list is full.
    is_last_tagged: bool,
    /// The folders of database servers, unless they are read from a snapshot.
    pub(super) servers: Vec<ServerFolder>,
}

/// The snapshot key of an absolute path.
pub(super) fn key_of(path: &Path, is_dir: bool) -> Vec<u8> {
    let path = names::stored(path);
    let path = path.strip_prefix(b"/").unwrap_or(&path);
    [path, if is_dir && !path.is_empty() { b"/" } else { b"" }].concat()
}

/// Whether a folder has a device number of its own without being mounted, as on btrfs. Deleting it loses no disk.
fn is_subvolume(folder: &Path) -> bool {
    mount_table::at(folder).is_none() && !mount_table::all().is_empty()
}

impl<'a> Walk<'a> {
    /// Begins a walk over `roots`, which are sorted and not nested, and the folders above them.
    pub(super) fn for_backup(roots: &[PathBuf], filter: &'a Filter) -> Self {
        let mut stack: Vec<Next> = Vec::new();
        let mut last: Vec<u8> = Vec::new();
        for root in roots {
            let metadata = lstat(root).ok();
            let above = root.ancestors().skip(1).map(|path| (path, key_of(path, true)));
            let mut above: Vec<_> = above.filter(|(_, key)| !key.is_empty() && !last.starts_with(key)).collect();
            above.reverse();
            let outside = |(path, key): (&Path, Vec<u8>)| Next { path: path.into(), key, ..Next::default() };
            stack.extend(above.into_iter().map(outside));
            let key = key_of(root, metadata.is_some_and(|metadata| metadata.is_dir()));
            last.clone_from(&key);
            stack.push(Next { path: root.clone(), key, inside: true, ..Next::default() });
        }
        stack.reverse();
        Self::new(Rules::Backup(filter), stack)
    }

    /// Walks `start`, skipping the files and folders whose names are in `exclude`.
    pub fn for_copy(start: &Path, exclude: &'a [OsString]) -> Self {
        let start = Next { path: start.into(), inside: true, ..Next::default() };
        Self { unmatched: exclude.iter().collect(), ..Self::new(Rules::Copy(exclude), vec![start]) }
    }

    fn new(rules: Rules<'a>, stack: Vec<Next>) -> Self {
        Self {
            rules,
            stack,
            only_folders: false,
            vanished: Vanished::default(),
            stores: Vec::new(),
            unmatched: Vec::new(),
            omitted: Vec::new(),
            tagged: Vec::new(),
            is_last_tagged: false,
            servers: Vec::new(),
        }
    }

    /// Whether the user has named a path that the walk finds in a folder.
    fn is_named_too(&self, path: &Path) -> bool {
        matches!(self.rules, Rules::Backup(filter) if filter.nested.contains(path))
    }

    /// Whether a path is left out for its kind. The way to a named path inside it stays open.
    fn omits(&mut self, next: &mut Next) -> bool {
        let Rules::Backup(filter) = self.rules else { return false };
        let kind = next.origin.and_then(|_| filter.excluded_kind(&next.path, &next.key));
        next.is_passage = (next.is_passage || kind.is_some()) && !filter.nested.contains(&next.path);
        if !next.is_passage {
            return false;
        }
        let is_noted = |kind: &PathKind| *kind == PathKind::Mount || self.omitted.len() < OMITTED_LIMIT;
        self.omitted.extend(kind.filter(is_noted).map(|kind| (kind, next.path.clone())));
        !filter.nested.iter().any(|named| named.starts_with(&next.path))
    }

    /// Whether a cloud or a decrypted view has been mounted here since the backup began.
    fn omits_late_mount(&mut self, folder: &Next) -> bool {
        let Rules::Backup(filter) = self.rules else { return false };
        let is_omitted = filter.kinds.contains(&PathKind::Mount)
            && !filter.nested.iter().any(|named| named.starts_with(&folder.path))
            && MountedDisks::now().kind_at(&folder.path).is_some_and(DiskKind::needs_choosing);
        self.omitted.extend(is_omitted.then(|| (PathKind::Mount, folder.path.clone())));
        is_omitted
    }

    /// Whether to descend into a folder. A mounted vault is not backed up into itself.
    fn enters(&mut self, folder: &Next, device: u64) -> bool {
        let Rules::Backup(filter) = self.rules else { return true };
        let crosses = folder.origin.is_some_and(|origin| origin.device != device);
        folder.inside
            && !(crosses
                && (filter.excludes.other_file_systems
                    || self.is_unwanted_mount(folder)
                    || self.omits_late_mount(folder)))
    }

    /// Whether an excluded file system is mounted here. It may be dead, or another user's and closed even to root.
    fn is_unwanted_mount(&self, next: &Next) -> bool {
        let excludes_all = matches!(self.rules, Rules::Backup(filter) if filter.excludes.other_file_systems);
        next.origin.is_some() && mount_table::at(&next.path).is_some_and(|mount| mount.is_vault || excludes_all)
    }

    fn visit(&mut self, next: &Next, in_image: Option<&(PathBuf, u64)>) -> io::Result<Visited> {
        let is_copy = matches!(self.rules, Rules::Copy(_));
        let place = in_image.map_or(&next.path, |(place, _)| place);
        if let Rules::Backup(filter) = self.rules
            && next.key.ends_with(b"/")
        {
            filter.disks.check_answers(&next.path)?;
        }
        let metadata = if is_copy && next.origin.is_none() { stat(place) } else { lstat(place) }?;
        let device = in_image.map_or(metadata.dev(), |(_, device)| *device);
        if !is_copy && metadata.is_dir() != (next.key.ends_with(b"/") || next.key.is_empty()) {
            return Err(io::Error::other("its kind changed during the backup"));
        }
        let excluded = if metadata.is_dir() && self.enters(next, device) {
            self.push_children(next, place, device)?
        } else if metadata.is_dir() && next.inside {
            ExcludedNames::all()
        } else {
            ExcludedNames::default()
        };
        Ok(Visited { metadata, device, excluded })
    }

    /// Puts a folder's children on the stack, and returns the names of those that a backup excludes.
    fn push_children(&mut self, folder: &Next, place: &Path, device: u64) -> io::Result<ExcludedNames> {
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
                self.servers.push(ServerFolder::at(place, database));
            }
        }
        let origin = Some(Origin::inside(folder.origin, device));
        let mut children = Vec::with_capacity(names.len());
        let mut excluded = Vec::new();
        for (name, is_dir) in names {
            let key = join(&folder.key, name.as_bytes());
            let mut child =
                Next { path: folder.path.join(&name), key, origin, inside: true, is_passage: folder.is_passage };
            if let Rules::Backup(filter) = self.rules {
                child.key.extend(is_dir.then_some(b'/'));
                let is_matched = filter.patterns.matches(&child.key);
                // The way to a named path inside an excluded folder stays open.
                if is_matched
                    && filter.nested.iter().any(|named| named.starts_with(&child.path) && *named != child.path)
                {
                    child.is_passage = true;
                } else if is_matched || (!is_dir && (self.only_folders || filter.is_too_large(place, &name))) {
                    excluded.push(name.as_bytes().to_vec());
                    continue;
                }
            }
            if self.omits(&mut child) {
                excluded.push(name.as_bytes().to_vec());
            } else {
                children.push(child);
            }
        }
        let excludes_extension = |extension: &[u8]| match self.rules {
            // Only a pattern for the whole extension matches such an unusual name.
            Rules::Backup(filter) => filter.patterns.matches(&[&folder.key, &b"\x01"[..], extension].concat()),
            Rules::Copy(_) => false,
        };
        let excluded = if is_marked { ExcludedNames::all() } else { ExcludedNames::new(&excluded, excludes_extension) };
        // The smallest key ends up on top of the stack.
        children.sort_by(|left, right| right.key.cmp(&left.key));
        self.stack.extend(children);
        Ok(excluded)
    }

    /// A mount does not list its folder of snapshots, which the user may have named beside the mount itself.
    fn add_named_snapshots(&self, folder: &Next, names: &mut Vec<(OsString, bool)>) {
        let snapshots = folder.path.join(SNAPSHOTS_FOLDER);
        if self.is_named_too(&snapshots) && names.iter().all(|(name, _)| name != SNAPSHOTS_FOLDER) {
            names.push((SNAPSHOTS_FOLDER.into(), true));
        }
    }

    /// Returns whether a marker file excludes the rest of the folder.
    fn exclude_by_name(&mut self, folder: &Next, names: &mut Vec<(OsString, bool)>) -> bool {
        match self.rules {
            Rules::Backup(filter) => {
                names.retain(|(name, _)| !files::is_systems_own(&folder.path, name));
                if folder.origin.is_some() && has_store(&folder.path, names) {
                    self.stores.push(folder.path.clone());
                    // The store's folder may be a whole disk that holds the user's files too.
                    names.retain(|(name, _)| !is_of_store(name));
                }
                // A restored staging folder would make its old changes once more. The others are caches.
                if is_vault_folder(|wanted| names.iter().any(|(name, _)| name == wanted)) {
                    names.retain(|(name, _)| name != CATALOG && !OF_MOUNTS.iter().any(|own| name == own));
                }
                // A backup of a copy would grow with each copy of that backup.
                if folder.origin.is_some() && is_copy(|wanted| names.iter().any(|(name, _)| name == wanted)) {
                    self.stores.push(folder.path.clone());
                    names.retain(|(name, _)| name != BLOCKS);
                }
                if let Some(mark) = filter.mark(&folder.path, names) {
                    names.retain(|(name, _)| *name == mark);
                    self.is_last_tagged = mark == CACHE_FILE;
                    if self.is_last_tagged && self.tagged.len() < OMITTED_LIMIT {
                        self.tagged.push(folder.path.clone());
                    }
                    return true;
                }
            }
            Rules::Copy(exclude) => {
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
    type Item = Result<Found, Unreadable>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let next = self.stack.pop()?;
            self.is_last_tagged = false;
            let in_image = match self.rules {
                Rules::Backup(filter) if filter.images.iter().any(|image| image.place == next.path) => continue,
                Rules::Backup(filter) => filter.in_image(&next.path),
                Rules::Copy(_) => None,
            };
            let Visited { metadata, device, excluded } = match self.visit(&next, in_image.as_ref()) {
                Ok(visited) => visited,
                Err(error) if self.vanished.has(&next.path, next.origin, &error) || self.is_unwanted_mount(&next) => {
                    continue;
                }
                Err(error) => return Some(Err(Unreadable { path: next.path, error })),
            };
            if let Rules::Backup(filter) = self.rules {
                let too_large = filter.excludes.larger_than.is_some_and(|most| metadata.len() > most);
                // Windows makes these for old programs, and a user could not restore them.
                let is_legacy = metadata.is_symlink() && metadata.flags() == Some(HIDDEN_SYSTEM);
                // The root has no entry of its own.
                if (metadata.is_file() && too_large) || is_legacy || next.key.is_empty() {
                    continue;
                }
            }
            if let Some(server) = self.servers.last_mut().filter(|_| metadata.is_file()) {
                server.note_file(&next.path, &metadata);
            }
            let Next { path, key, origin, inside, .. } = next;
            let has_own_device = || origin.map_or_else(|| is_mount_point(&path), |origin| origin.device != device);
            let mounted = metadata.is_dir()
                && simulated::is_mount_point(&path).unwrap_or_else(|| has_own_device() && !is_subvolume(&path));
            let named = inside && (origin.is_none() || self.is_named_too(&path));
            let in_image = in_image.map(|(place, _)| place);
            let provenance = Provenance { excluded, ..Provenance::default() };
            return Some(Ok(Found {
                path,
                key,
                metadata,
                mounted,
                named,
                above: !inside,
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
    use crate::archive::filter::{CACHE_MARK, Excludes};
    use crate::archive::patterns::{Pattern, Patterns};

    fn names(root: &Path, filter: &Filter) -> Vec<String> {
        let begin = key_of(root, true);
        let walk = Walk::for_backup(&[root.into()], filter);
        let keys: Vec<Vec<u8>> = walk.map(|found| found.unwrap().key).collect();
        assert!(keys.is_sorted(), "{keys:?}");
        keys.iter().filter_map(|key| String::from_utf8(key.strip_prefix(&begin[..])?.to_vec()).ok()).collect()
    }

    #[test]
    fn all_comes_in_the_order_of_keys_and_nothing_that_is_left_out() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        for path in ["a/deep/x.o", "a/y", "a.b", "cache/CACHEDIR.TAG", "cache/data", "no/.skip", "no/data", "large"] {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), "x").unwrap();
        }
        fs::write(root.join("cache/CACHEDIR.TAG"), CACHE_MARK).unwrap();
        fs::write(root.join("large"), "x".repeat(60)).unwrap();
        let all = ["", "a.b", "a/", "a/deep/", "a/deep/x.o", "a/y", "cache/", "cache/CACHEDIR.TAG", "cache/data"];
        let all = [&all[..], &["large", "no/", "no/.skip", "no/data"]].concat();
        assert_eq!(names(&root, &Filter::default()), all);
        let excludes = Excludes {
            caches: true,
            if_present: vec![".skip".into()],
            larger_than: Some(50),
            other_file_systems: true,
            ..Excludes::default()
        };
        let patterns = Patterns::new(Pattern::arguments(&["*.o".into(), "y".into()]), &[], false).unwrap();
        let left = ["", "a.b", "a/", "a/deep/", "cache/", "cache/CACHEDIR.TAG", "no/", "no/.skip"];
        let filter = Filter { patterns, excludes, ..Filter::default() };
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
        let filter = Filter { patterns, nested: [root.join("out/keep")].into(), ..Filter::default() };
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
    fn what_cannot_be_read_is_named() {
        let missing = Path::new("/nonexistent/of/potluck");
        assert_eq!(Walk::for_copy(missing, &[]).next().unwrap().unwrap_err().path, missing);
    }
}
