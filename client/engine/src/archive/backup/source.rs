//! The input of a backup: local files and folders with their exclusions, or one stream.
//!
//! A *named* path is one that the user gave explicitly. The outermost named paths are the *roots* of the walk.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_sys::os::canonical;

use super::links::OutwardLinkFinder;
use crate::archive::error::StoreError;
use crate::archive::filter::{Excludes, FileSystemImage, WalkFilter};
use crate::archive::local::is_empty_folder;
use crate::archive::paths::absolute;
use crate::archive::patterns::{Pattern, PatternError, Patterns};
use crate::archive::upload::OpenStream;
use crate::archive::walk::{UnreadablePath, Walk, key_of};
use crate::disks::{MountedDisks, unresponsive_error};
use crate::known_paths::PathKind;
use crate::os::metadata::lstat;
use crate::os::{FileIdentity, names};
use crate::session::SessionError;
use crate::vault::path::{self, PATH_LIMIT};

/// The maximum total length of the paths that a snapshot records, in bytes. They must fit into its entry.
const MAX_RECORDED_PATH_BYTES: usize = 8 << 10;

/// The input of a backup. It needs no session, so mistakes show up before the vault is opened.
#[derive(Default)]
pub struct Source<'a> {
    pub(super) roots: Vec<PathBuf>,
    /// Named paths that cannot be read.
    pub(super) missing: Vec<UnreadablePath>,
    /// If set, there are no roots.
    pub(super) stream: Option<OpenStream<'a>>,
    /// The paths that the snapshot records.
    pub(super) paths: Vec<Bytes>,
    pub(super) filter: WalkFilter,
    /// The mount points of disks that the user has declared gone for good.
    gone_disks: Vec<PathBuf>,
}

impl<'a> Source<'a> {
    /// Creates a source of local files and folders. Fails if none of them can be read.
    pub fn files(paths: &[PathBuf]) -> Result<Self, StoreError> {
        let disks = MountedDisks::now();
        let NamedPaths { roots, nested, missing } = roots(paths, &disks)?;
        let all = roots.iter().chain(missing.iter().map(|missing| &missing.path));
        let paths = recorded_paths(all.map(PathBuf::as_path).collect());
        let filter = WalkFilter { roots: roots.iter().cloned().collect(), nested, disks, ..WalkFilter::default() };
        Ok(Self { roots, missing, paths, filter, ..Self::default() })
    }

    /// Creates a source that stores a stream as the file `name`. Fails if that is not a valid path.
    pub fn stream(name: &[u8], open: OpenStream<'a>) -> Result<Self, SessionError> {
        Ok(Self { stream: Some(open), paths: vec![path::file(name)?], ..Self::default() })
    }

    /// Sets what to exclude. If a pattern is ambiguous, this walks the folders to resolve it.
    pub fn excluding(mut self, patterns: Vec<Pattern>, excludes: Excludes) -> Result<Self, PatternError> {
        self.filter.patterns = Patterns::new(patterns, &self.paths, false)?;
        self.filter.excludes = excludes;
        if self.filter.patterns.are_ambiguous() {
            let mut trial = self.walk();
            trial.only_folders = true;
            trial.for_each(drop);
            self.filter.patterns.resolve();
            self.filter.patterns.drop_unlikely();
        }
        Ok(self)
    }

    /// Excludes the well-known paths of these kinds, such as caches and the trash, unless they are named explicitly.
    #[must_use]
    pub fn without_kinds(mut self, kinds: &[PathKind]) -> Self {
        self.filter.kinds = kinds.into();
        self
    }

    /// Returns the mount points of cloud storage and of decrypted folders that lie inside the roots, and that the
    /// backup skips.
    #[must_use]
    pub fn omitted_mounts(&self) -> Vec<&Path> {
        let WalkFilter { kinds, disks, nested, .. } = &self.filter;
        let is_inside = |point: &&Path| self.roots.iter().any(|root| point.starts_with(root) && point != root);
        let is_unnamed = |point: &&Path| !nested.contains(*point);
        disks
            .opt_in_mounts()
            .filter(|_| kinds.contains(&PathKind::Mount))
            .filter(is_inside)
            .filter(is_unnamed)
            .collect()
    }

    /// Returns the size of the excluded trash and cache folders in bytes, as far as it can be measured in about `time`.
    #[must_use]
    pub fn excluded_size_within(&self, time: std::time::Duration) -> u64 {
        let started_at = std::time::Instant::now();
        let mut walk = self.walk();
        walk.only_folders = true;
        walk.by_ref().take_while(|_| started_at.elapsed() < time / 2).for_each(drop);
        let saved = walk.omitted.into_iter().filter(|(kind, _)| matches!(kind, PathKind::Trash | PathKind::Cache));
        let folders = Vec::from_iter(saved.map(|(_, path)| path));
        Self::files(&folders).map_or(0, |source| source.size_within(time / 2).0)
    }

    /// Declares the disks at or below these paths gone for good. The new snapshot does not keep their files.
    #[must_use]
    pub fn without_disks(mut self, mount_points: &[PathBuf]) -> Self {
        self.gone_disks = mount_points.iter().flat_map(|place| absolute(place)).collect();
        self.missing = std::mem::take(&mut self.missing)
            .into_iter()
            .filter(|missing| missing.error.kind() != ErrorKind::NotFound || self.expects_disk(&missing.path))
            .collect();
        self
    }

    /// Reads the files of `folder` from a file system snapshot that is mounted at `image`. The backup still records
    /// their paths below `folder`. Fails if the image is empty, as it is when it is not mounted.
    pub fn reading_from(mut self, folder: &Path, image: &Path) -> Result<Self, StoreError> {
        let real = |path: &Path| canonical(path).map_err(|error| StoreError::Unreadable(path.into(), error));
        let folder = real(folder)?;
        let mount_point = real(image)?;
        let device = lstat(&folder).map_err(|error| StoreError::Unreadable(folder.clone(), error))?.dev();
        if !mount_point.is_dir() || is_empty_folder(&mount_point) || folder.starts_with(&mount_point) {
            return Err(StoreError::Unreadable(
                mount_point,
                std::io::Error::other("it shows no snapshot of that folder"),
            ));
        }
        self.filter.images.push(FileSystemImage { folder, device, mount_point });
        Ok(self)
    }

    /// Returns the links at `path`, or up to `levels` below it, that lead out of the backup. Each is paired with its
    /// target.
    #[must_use]
    pub fn outward_links(&self, path: &Path, levels: usize) -> Vec<(PathBuf, PathBuf)> {
        let mut found = Vec::new();
        self.links().search(path, levels, &mut found);
        found.sort();
        found
    }

    pub(super) fn links(&self) -> OutwardLinkFinder<'_> {
        let named = self.roots.iter().chain(self.missing.iter().map(|missing| &missing.path));
        OutwardLinkFinder::new(named.map(PathBuf::as_path).collect(), &self.filter.patterns)
    }

    /// Returns whether a disk that is missing at this path may come back.
    pub(super) fn expects_disk(&self, place: &Path) -> bool {
        !self.gone_disks.iter().any(|gone| place.starts_with(gone))
    }

    /// Walks the files and returns their total size in bytes. A stream counts as 0.
    pub fn size(&self) -> u64 {
        self.walk().flatten().map(|found| found.size()).sum()
    }

    /// Returns the total size of the files that are found within `time`, and whether the walk finished.
    #[must_use]
    pub fn size_within(&self, time: std::time::Duration) -> (u64, bool) {
        let started_at = std::time::Instant::now();
        self.size_while(|| started_at.elapsed() < time)
    }

    /// Returns the total size of the files that are found while `should_continue` returns true, and whether the walk
    /// finished.
    pub fn size_while(&self, should_continue: impl Fn() -> bool) -> (u64, bool) {
        let mut walk = self.walk();
        let bytes = walk.by_ref().take_while(|_| should_continue()).flatten().map(|found| found.size()).sum();
        (bytes, walk.next().is_none())
    }

    pub(super) fn walk(&self) -> Walk<'_> {
        Walk::for_backup(&self.roots, &self.filter)
    }
}

/// The named paths, made absolute.
struct NamedPaths {
    /// The outermost ones, sorted.
    roots: Vec<PathBuf>,
    /// Those that lie inside a root.
    nested: HashSet<PathBuf>,
    /// Those that cannot be read.
    missing: Vec<UnreadablePath>,
}

/// Classifies the named paths. A named link also adds its target. Fails if none of the paths can be read.
fn roots(paths: &[PathBuf], disks: &MountedDisks) -> Result<NamedPaths, StoreError> {
    let mut keyed = Vec::new();
    let mut missing = Vec::new();
    for path in paths {
        if let Err(error) = add_root(path, disks, &mut keyed) {
            missing.push(error);
        }
    }
    if keyed.is_empty()
        && let Some(first) = missing.drain(..).next()
    {
        return Err(StoreError::Unreadable(first.path, first.error));
    }

    keyed.sort();
    let mut roots = Vec::<(Vec<u8>, PathBuf)>::new();
    let mut nested = HashSet::new();
    for (key, path) in keyed {
        let within = |(other, _): &(Vec<u8>, PathBuf)| {
            *other == key || other.is_empty() || (other.ends_with(b"/") && key.starts_with(other))
        };
        // A folder's contents sort right after it.
        if roots.last().is_some_and(within) {
            nested.insert(path);
        } else {
            roots.push((key, path));
        }
    }
    // A path that is missing inside another root counts as deleted.
    let named: HashSet<&Path> = roots.iter().map(|(_, root)| root.as_path()).collect();
    missing.retain(|missing| !missing.path.ancestors().any(|above| named.contains(above)));
    missing.sort_by(|left, right| left.path.cmp(&right.path));
    missing.dedup_by(|left, right| left.path == right.path);
    Ok(NamedPaths { roots: roots.into_iter().map(|(_, path)| path).collect(), nested, missing })
}

/// Resolves a named path, and adds it to `keyed` with its key, the form in which a snapshot's tree stores and sorts it.
/// For a link, this adds the target too.
fn add_root(path: &Path, disks: &MountedDisks, keyed: &mut Vec<(Vec<u8>, PathBuf)>) -> Result<(), UnreadablePath> {
    // Adds a path, and returns whether it is a link.
    let mut add = |path: PathBuf| match fs::symlink_metadata(&path) {
        Ok(metadata) => {
            keyed.push((key_of(&path, metadata.is_dir()), path));
            Ok(metadata.is_symlink())
        }
        Err(error) => Err(UnreadablePath { path, error }),
    };
    // Resolve `..`, which no key may contain.
    let parent = |path: &Path| path.parent().map(canonical).transpose();
    let absolute = std::path::absolute(path).map_err(|error| UnreadablePath { path: path.into(), error })?;
    if let Some(path) = disks.hung_target(&absolute) {
        return Err(UnreadablePath { path, error: unresponsive_error() });
    }
    let absolute = match (parent(&absolute), absolute.file_name()) {
        (Ok(Some(parent)), Some(name)) => parent.join(name),
        _ => canonical(&absolute).map_err(|error| UnreadablePath { path: absolute.clone(), error })?,
    };
    // On a case-insensitive file system, record the spelling on the disk rather than the typed one.
    let spelled = (names::IGNORES_CASE && !absolute.is_symlink()).then(|| canonical(&absolute).ok());
    let absolute = spelled.flatten().unwrap_or(absolute);
    if add(absolute.clone())? {
        let target = canonical(&absolute).map_err(|error| {
            // The target may be on an unmounted disk, so the parent's files there must stay.
            let above = absolute.parent().unwrap_or(Path::new("/"));
            let target = fs::read_link(&absolute).map_or_else(|_| absolute.clone(), |target| above.join(target));
            UnreadablePath { path: target, error }
        })?;
        // On Windows, the link may lead to a disk without a drive letter, which has no usable path.
        if target.is_symlink() {
            keyed.pop();
            return Err(UnreadablePath { path: target, error: std::io::Error::other("its disk needs a drive letter") });
        }
        add(target)?;
    }
    Ok(())
}

/// Returns the paths that a snapshot records, sorted. If the list is too long, folders replace the paths inside them.
fn recorded_paths(mut paths: Vec<&Path>) -> Vec<Bytes> {
    let depth = |path: &Path| path.ancestors().count();
    for path in &mut paths {
        *path = path.ancestors().find(|path| path.as_os_str().len() <= PATH_LIMIT).unwrap_or(path);
    }
    loop {
        paths.sort();
        let deepest = paths.iter().map(|path| depth(path)).max().unwrap_or(0);
        if deepest <= 1 || paths.iter().map(|path| path.as_os_str().len()).sum::<usize>() <= MAX_RECORDED_PATH_BYTES {
            let mut recorded: Vec<Bytes> =
                paths.into_iter().map(|path| Bytes::copy_from_slice(&names::stored(path))).collect();
            recorded.sort();
            recorded.dedup();
            return recorded;
        }
        for path in paths.iter_mut().filter(|path| depth(path) == deepest) {
            *path = path.parent().unwrap_or(path);
        }
        // A folder's contents sort right after it.
        paths.sort();
        paths.dedup_by(|path, folder| path.starts_with(folder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    fn roots(paths: &[PathBuf]) -> Result<NamedPaths, StoreError> {
        super::roots(paths, &MountedDisks::default())
    }

    #[test]
    fn a_long_list_of_paths_is_summarised_by_its_folders() {
        let few = ["/b", "/a/x"].map(Path::new);
        assert_eq!(recorded_paths(few.to_vec()), ["/a/x", "/b"]);
        let of = |folder: &str, count: usize| (0..count).map(|n| PathBuf::from(format!("{folder}/{n:040}"))).collect();
        let one: Vec<PathBuf> = of("/srv/photos/2026", 700);
        let other: Vec<PathBuf> = of("/srv/music", 20);
        let all: Vec<&Path> = one.iter().chain(&other).map(PathBuf::as_path).collect();
        let recorded = recorded_paths(all);
        assert_eq!((recorded.len(), &recorded[20][..]), (21, &b"/srv/photos/2026"[..]));
        let long = "x".repeat(5000);
        let long = [format!("/a/{long}"), format!("/b/{long}")];
        assert_eq!(recorded_paths(long.iter().map(Path::new).collect()), ["/a", "/b"]);
        assert_eq!(recorded_paths(vec![Path::new(&long[0])]), ["/a"]);
    }

    #[cfg(unix)]
    #[test]
    fn the_target_of_a_dangling_link_counts_as_missing() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("disk/photos", root.join("photos")).unwrap();
        let NamedPaths { roots: found, missing, .. } = roots(&[root.join("photos")]).unwrap();
        assert_eq!((found, missing.len()), (vec![root.join("photos")], 1));
        assert_eq!(missing[0].path, root.join("disk/photos"));
        fs::create_dir_all(root.join("disk/photos")).unwrap();
        assert_eq!(roots(&[root.join("photos")]).unwrap().roots, [root.join("disk/photos"), root.join("photos")]);
    }

    #[cfg(unix)]
    #[test]
    fn a_path_that_is_named_twice_is_walked_once() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::write(root.join("a.c"), "x").unwrap();
        std::os::unix::fs::symlink("a/b", root.join("link")).unwrap();
        let named = [root.join("a/b"), root.join("a"), root.join("a/../a.c"), root.join("link")];
        let NamedPaths { roots: found, nested, missing } = roots(&named).unwrap();
        assert!(missing.is_empty() && nested.contains(&root.join("a/b")));
        assert_eq!(found, [root.join("a.c"), root.join("a"), root.join("link")]);
        let filter = WalkFilter::default();
        let paths: Vec<PathBuf> = Walk::for_backup(&found, &filter).map(|found| found.unwrap().path).collect();
        let expected = ["a.c", "a", "a/b", "link"].map(|name| root.join(name));
        assert_eq!(paths[paths.len() - 4..], expected);
        assert_eq!(paths.iter().filter(|path| **path == root).count(), 1);
        assert!(roots(&[root.join("missing")]).is_err());
        let named = [root.join("missing"), root.join("missing"), root.join("a"), root.join("a/missing")];
        let NamedPaths { roots: found, missing, .. } = roots(&named).unwrap();
        let missing: Vec<PathBuf> = missing.into_iter().map(|missing| missing.path).collect();
        assert_eq!((found, missing), (vec![root.join("a")], vec![root.join("missing")]));
    }

    #[cfg(unix)]
    #[test]
    fn only_links_to_user_data_are_found() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().canonicalize().unwrap();
        ["home/.wine", "home/deep", "disk", "empty"]
            .iter()
            .for_each(|path| fs::create_dir_all(top.join(path)).unwrap());
        fs::write(top.join("disk/thesis"), "x").unwrap();
        std::os::unix::fs::symlink("home", top.join("alias")).unwrap();
        let wanted = [("Pictures", "../disk"), ("deep/thesis", "../../disk/thesis"), ("usb", "/media/absent-disk")];
        let others =
            [(".wine/d", "../../disk"), ("in", "deep"), ("back", "../alias/deep"), ("up", ".."), ("sh", "/bin/sh")];
        for (link, target) in wanted.iter().chain(&others).chain(&[("dead", "../gone"), ("void", "../empty")]) {
            std::os::unix::fs::symlink(target, top.join("home").join(link)).unwrap();
        }
        let found = Source::files(&[top.join("home")]).unwrap().outward_links(&top.join("home"), 2);
        assert!(
            found.iter().map(|(link, _)| link.clone()).eq(wanted.map(|(link, _)| top.join("home").join(link))),
            "{found:?}"
        );
        assert_eq!(found[0].1, top.join("disk"));
    }
}
