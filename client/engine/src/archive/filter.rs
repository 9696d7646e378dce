//! What a backup excludes, and where it reads.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use super::local::{begins, is_mount_point};
use super::patterns::Patterns;
use crate::disks::{DiskKind, MountedDisks};
use crate::known_paths::{Anchor, PathKind, SNAPPER, is_among_programs};
use crate::os::metadata::lstat;
use crate::os::{FileIdentity, NameBytes};

/// The first bytes of the file that marks a folder as a cache (bford.info/cachedir).
pub(super) const CACHE_MARK: &[u8] = b"Signature: 8a477f597d28d172789f06886806bc55";

pub(super) const CACHE_FILE: &str = "CACHEDIR.TAG";

/// The name and first bytes of the file that marks a node's store: node/FORMAT.md, "Segments".
const STORE_FILE: &str = "store";
const STORE_MARK: &[u8] = b"potsegmt";

/// The name of a store's folder on a further disk, and of a file in it.
const SHELF: &str = "potluck-shards";

/// The folder at the top of a mount that shows the snapshots: SEMANTICS.md, "Snapshots".
pub(super) const SNAPSHOTS_FOLDER: &str = ".snapshots";

/// Rules that exclude files from a backup, in addition to patterns.
#[derive(Debug, Clone, Default)]
pub struct Excludes {
    /// The contents of folders that a `CACHEDIR.TAG` marks as caches.
    pub caches: bool,
    /// The contents of folders that hold a file with one of these names.
    pub if_present: Vec<OsString>,
    /// Files of more than this many bytes.
    pub larger_than: Option<u64>,
    /// Extended attributes with these names.
    pub xattrs: Vec<String>,
    /// The contents of mount points.
    pub other_file_systems: bool,
}

#[derive(Debug, Default)]
pub(super) struct Filter {
    pub(super) patterns: Patterns,
    pub(super) excludes: Excludes,
    /// The outermost named paths.
    pub(super) roots: HashSet<PathBuf>,
    /// The named paths that lie inside other named paths.
    pub(super) nested: HashSet<PathBuf>,
    pub(super) images: Vec<Image>,
    /// The kinds of known paths that are left out.
    pub(super) kinds: Vec<PathKind>,
    pub(super) disks: MountedDisks,
}

/// A snapshot that a file system has made of a folder. The backup reads it in the folder's place.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) folder: PathBuf,
    /// The folder's file system. The image lacks other ones that are mounted inside, so those are read as they are.
    pub(super) device: u64,
    pub(super) place: PathBuf,
}

impl Filter {
    /// The kind for which a path is left out, unless it is named.
    pub(super) fn excluded_kind(&self, path: &Path, key: &[u8]) -> Option<PathKind> {
        if self.kinds.is_empty() {
            return None;
        }
        let is_folder = key.ends_with(b"/");
        let kind = if is_folder && self.disks.kind_at(path).is_some_and(DiskKind::needs_choosing) {
            PathKind::Mount
        } else if is_folder && path.ends_with(SNAPPER) && is_mount_point(path) {
            PathKind::Snapshots
        } else {
            PathKind::of(key).filter(|_| self.belongs(path, key))?
        };
        self.kinds.contains(&kind).then_some(kind)
    }

    /// Whether a known name stands where its system or program puts it.
    fn belongs(&self, path: &Path, key: &[u8]) -> bool {
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else { return true };
        let is_top = |folder: &Path| self.disks.kind_at(folder).is_some() || is_mount_point(folder);
        match Anchor::of(name.as_bytes()) {
            None => true,
            Some(Anchor::TopOfDisk) => is_top(above) || self.images.iter().any(|image| image.folder == above),
            // A share may be a plain folder at the top of its volume.
            Some(Anchor::TopOfShare) => self.roots.contains(above) || above.ancestors().take(2).any(is_top),
            Some(Anchor::MacLibrary) => ["Preferences", "Application Support"].iter().any(|it| above.join(it).is_dir()),
            Some(Anchor::AmongPrograms) => is_among_programs(key),
        }
    }

    /// The place of a path in an image, and the file system that it stands for.
    pub(super) fn in_image(&self, path: &Path) -> Option<(PathBuf, u64)> {
        self.images.iter().find_map(|Image { folder, device, place }| {
            let inside = path.strip_prefix(folder).ok()?;
            let nearest = path.ancestors().find_map(|above| lstat(above).ok())?;
            (nearest.dev() == *device).then(|| (place.join(inside), *device))
        })
    }

    /// Whether a name in a folder is a file that is excluded for its size.
    pub(super) fn is_too_large(&self, folder: &Path, name: &OsStr) -> bool {
        let exceeds = |most| lstat(&folder.join(name)).is_ok_and(|it| it.is_file() && it.len() > most);
        self.excludes.larger_than.is_some_and(exceeds)
    }

    /// The marker file, if any, that excludes the rest of a folder.
    pub(super) fn mark(&self, folder: &Path, names: &[(OsString, bool)]) -> Option<OsString> {
        let there = |name: &OsStr| names.iter().any(|(other, _)| other == name);
        let mark = self.excludes.if_present.iter().find(|name| there(name));
        let cache = OsStr::new(CACHE_FILE);
        let is_named = || self.roots.contains(folder) || self.nested.contains(folder);
        let is_cache =
            || self.excludes.caches && there(cache) && !is_named() && begins(&folder.join(cache), CACHE_MARK);
        mark.cloned().or_else(|| is_cache().then(|| cache.into()))
    }
}

/// Whether a folder with these entries holds a node's store.
pub(super) fn has_store(folder: &Path, names: &[(OsString, bool)]) -> bool {
    let has = |wanted| names.iter().any(|(name, _)| name == wanted);
    (has(STORE_FILE) && begins(&folder.join(STORE_FILE), STORE_MARK)) || (folder.ends_with(SHELF) && has(SHELF))
}

/// Whether this name in a store's folder belongs to the store.
pub(super) fn is_of_store(name: &OsStr) -> bool {
    name.as_bytes().ends_with(b".segment")
        || matches!(name.to_str(), Some(STORE_FILE | "lock" | "trial" | "index" | "index.damaged"))
}
