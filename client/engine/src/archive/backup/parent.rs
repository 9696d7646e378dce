//! Chooses a backup's *parent*, the earlier snapshot that the new one starts from, and scans it alongside the walk of
//! the local folders. Both go in the order of their *keys*: paths without the leading slash, where a folder's ends in a
//! slash.
//!
//! An entry of the parent that the walk does not find counts as deleted, with three exceptions: its folder cannot be
//! read, its disk is *absent* (not mounted), or the mounted disk may be an outdated clone of the original. In those
//! cases the entry is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::Source;
use super::stat::ctime_and_inode;
use crate::archive::local::{is_empty_folder, is_mount_point};
use crate::archive::walk::WalkEntry;
use crate::disks::MountedDisks;
use crate::file_group::COMPANION_SUFFIXES;
use crate::known_paths::PathKind;
use crate::os::{FileMetadata, names};
use crate::session::{EntryScan, ListedSnapshot, Reader, Session, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::path::is_within;
use crate::vault::snapshot::Snapshot;

/// Returns whether two snapshots are of the same paths on the same computer.
pub(super) fn has_same_source(other: &Snapshot, header: &Snapshot) -> bool {
    other.is_of_same_computer(header) && other.paths == header.paths
}

/// Returns the last snapshot of the same paths on the same computer, by a trusted device. If there is none, as after
/// adding a folder, it returns the largest snapshot whose paths all lie within the new ones.
pub(super) fn find_parent(
    session: &Session,
    snapshots: &[ListedSnapshot],
    header: &Snapshot,
) -> Option<ListedSnapshot> {
    let own = || {
        snapshots
            .iter()
            .filter(|listed| session.snapshot_list().trusts(listed) && listed.snapshot.is_of_same_computer(header))
    };
    let with_same_paths = own().filter(|listed| listed.snapshot.paths == header.paths);
    // Take the last one, but prefer those that are not dated in the future.
    with_same_paths.max_by_key(|listed| !listed.snapshot.is_ahead(session.now_ms())).cloned().or_else(|| {
        let is_covered = |path: &Bytes| path.starts_with(b"/") && header.paths.iter().any(|own| is_within(path, own));
        let subsets = own().filter(|listed| listed.snapshot.complete && listed.snapshot.paths.iter().all(is_covered));
        // For each set of paths, the map keeps the last snapshot.
        let newest = BTreeMap::from_iter(subsets.map(|listed| (&listed.snapshot.paths, listed)));
        newest.into_values().max_by_key(|listed| listed.snapshot.files.as_ref().map(|root| root.count)).cloned()
    })
}

/// A set of paths, each of which stands for everything below it too. The parent's entries at these paths are kept.
#[derive(Debug, Clone, Default)]
pub(super) struct PathSet(BTreeSet<Bytes>);

impl PathSet {
    pub(super) fn add(&mut self, path: &Path) {
        let key = &*names::stored(path);
        self.0.insert(Bytes::copy_from_slice(key.strip_prefix(b"/").unwrap_or(key)));
    }

    /// Returns whether the key `old` is one of the paths, or lies inside one.
    pub(super) fn covers(&self, old: &[u8]) -> bool {
        let slashes = (0..old.len()).filter(|at| old[*at] == b'/');
        slashes.chain([0, old.len()]).any(|end| self.0.contains(&old[..end]))
    }

    /// Returns whether the key `old` is a folder above one of the paths.
    pub(super) fn has_path_below(&self, old: &[u8]) -> bool {
        let mut behind = self.0.range::<[u8], _>((Bound::Included(old), Bound::Unbounded));
        old.ends_with(b"/") && behind.next().is_some_and(|key| key.starts_with(old))
    }
}

/// Returns whether a stored folder was a mount point. A backup marks one with a `device` of 1.
pub(super) fn was_mount_point(entry: &Entry) -> bool {
    entry.kind == EntryKind::Dir && Attributes::of(entry).is_ok_and(|attributes| attributes.device != 0)
}

/// Returns whether a file is a lock or a database journal. Such a file is valid only at one moment: an old journal
/// would corrupt a newer version of its database.
pub(super) fn is_transient(key: &[u8]) -> bool {
    PathKind::of(key) == Some(PathKind::Lock) || COMPANION_SUFFIXES.iter().any(|it| key.ends_with(it.as_bytes()))
}

/// Returns whether a local file is older than its entry, by more than the two seconds to which FAT rounds times.
pub(super) fn is_older(local: &Metadata, stored: &Entry) -> bool {
    local.mtime_ns().saturating_add(2_000_000_000) < stored.mtime_ns
}

/// Returns whether a former mount point no longer exists. An unresponsive one still exists.
pub(super) fn is_removed(local_path: &Path) -> bool {
    MountedDisks::now().hung_target(local_path).is_none() && local_path.symlink_metadata().is_err()
}

/// Returns the local path for a key of a snapshot.
pub(super) fn local_path_of(key: &[u8]) -> PathBuf {
    names::local(key).unwrap_or_else(|| Path::new("/").join(names::to_safe_name(key.strip_suffix(b"/").unwrap_or(key))))
}

/// Scans the parent's entries in step with the walk.
pub(super) struct ParentScan<'r> {
    pub(super) reader: &'r Reader,
    scan: EntryScan<'r>,
    /// The parent's next entry, which the walk has not reached yet.
    pub(super) next: Option<(Bytes, Entry)>,
    /// Unreadable paths found since the last key.
    pub(super) unreadable: PathSet,
    /// The backed-up paths that do not exist, and the mount points of absent disks.
    pub(super) missing: PathSet,
    /// The mount points of disks that may be outdated clones. The entries that such a disk lacks are kept.
    pub(super) cloned: PathSet,
    source: &'r Source<'r>,
    /// The mount points of newly found absent disks. The caller drains and reports them.
    pub(super) new_absent_disks: Vec<PathBuf>,
}

impl<'r> ParentScan<'r> {
    pub(super) async fn new(
        reader: &'r Reader,
        source: &'r Source<'r>,
        missing: PathSet,
    ) -> Result<Self, SessionError> {
        let mut scan = reader.scan(Bytes::new());
        Ok(Self {
            next: scan.next().await?,
            reader,
            scan,
            unreadable: PathSet::default(),
            missing,
            cloned: PathSet::default(),
            source,
            new_absent_disks: Vec::new(),
        })
    }

    /// Returns whether a path is the mount point of an absent disk, or lies inside one. The parent's entries are then
    /// kept, because a program may have created an empty file under the name of a real one. `old` is the parent's entry
    /// for the path. A newly detected absent disk is also added to `new_absent_disks`.
    pub(super) async fn is_on_absent_disk(
        &mut self,
        found: &WalkEntry,
        old: Option<&Entry>,
    ) -> Result<bool, SessionError> {
        if !found.metadata.is_dir() && self.hides_disk(&found.key).await? {
            return Ok(true);
        }
        if old.is_some_and(|old| self.had_disk(&found.key, old) && self.shows_no_disk(found, old)) {
            self.mark_disk_absent(found.path.clone());
        }
        Ok(self.missing.covers(&found.key))
    }

    /// Returns whether a former mount point now lacks its disk.
    ///
    /// A container gets an empty mount instead of a share that is locked, or was not mounted when the container
    /// started. The inode distinguishes that from a disk that the user has emptied.
    fn shows_no_disk(&self, found: &WalkEntry, old: &Entry) -> bool {
        if !found.is_mount_point {
            return !is_mount_point(&found.path);
        }
        !self.source.filter.excludes.other_file_systems
            && Attributes::of(old).is_ok_and(|attributes| attributes.inode != ctime_and_inode(&found.metadata).1)
            && is_empty_folder(&found.path)
    }

    /// Returns whether a file or link has replaced a folder in which an absent disk was mounted.
    async fn hides_disk(&mut self, key: &[u8]) -> Result<bool, SessionError> {
        // Return early if the parent has no folder `name/`. Such a folder is possible only if the next key continues
        // `name` with a byte that is at most `/`.
        let follows = self.next.as_ref().and_then(|(next, _)| next.strip_prefix(key));
        if follows.is_none_or(|rest| rest.first() > Some(&b'/')) {
            return Ok(false);
        }
        let reader = self.reader;
        let folder = Bytes::from([key, b"/"].concat());
        let mut scan = reader.scan(folder.clone());
        let mut mount_point = None::<Bytes>;
        while let Some((inside, entry)) = scan.next().await? {
            // A mount point had files if the entry after it lies inside it.
            if let Some(above) = mount_point.filter(|above| inside.starts_with(above)) {
                self.mark_disk_absent(local_path_of(&above));
            }
            mount_point = was_mount_point(&entry).then_some(inside);
        }
        Ok(self.missing.covers(&folder) || self.missing.has_path_below(&folder))
    }

    /// Returns whether the entry that was scanned last is a mount point with files.
    fn had_disk(&self, key: &[u8], entry: &Entry) -> bool {
        was_mount_point(entry) && self.next.as_ref().is_some_and(|(next, _)| next.starts_with(key))
    }

    /// Records that the disk at this mount point is absent, unless the user has declared it gone for good.
    pub(super) fn mark_disk_absent(&mut self, local_path: PathBuf) {
        if self.source.expects_disk(&local_path) && !self.missing.covers(&names::stored(&local_path)[1..]) {
            self.missing.add(&local_path);
            self.new_absent_disks.push(local_path);
        }
    }

    /// Marks a disk as absent if the walk did not find its mount point, and that is because the mount point no longer
    /// exists. Desktops remove it when its disk is unplugged. Nothing is marked if a pattern excludes the mount point,
    /// or one of the `deleted` folders above it.
    fn check_removed_mount_point(&mut self, key: &Bytes, deleted: &[Bytes]) {
        let local_path = local_path_of(key);
        let mut folders = deleted.iter().filter(|above| above.ends_with(b"/") && key.starts_with(above)).chain([key]);
        if !folders.any(|folder| self.source.filter.patterns.matches(folder)) && is_removed(&local_path) {
            self.mark_disk_absent(local_path);
        }
    }

    /// Returns whether this entry is missing only because the mounted disk may be an outdated clone.
    fn is_lacking_on_clone(&self, key: &[u8]) -> bool {
        let is_absent = || {
            local_path_of(key.strip_suffix(b"/").unwrap_or(key))
                .symlink_metadata()
                .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        self.cloned.covers(key) && !is_transient(key) && is_absent()
    }

    /// Returns whether a file on a possible clone is older than its `old` entry.
    pub(super) fn has_newer_than_clone(&self, found: &WalkEntry, old: &Entry) -> bool {
        found.metadata.is_file()
            && is_older(&found.metadata, old)
            && self.cloned.covers(&found.key)
            && !is_transient(&found.key)
    }

    /// Advances to `key`, or to the end. Returns the entry at `key`, and the keys before it that were deleted.
    pub(super) async fn advance_to(
        &mut self,
        key: Option<&Bytes>,
    ) -> Result<(Option<Entry>, Vec<Bytes>), SessionError> {
        let mut found = None;
        let mut deleted = Vec::new();
        let unread = std::mem::take(&mut self.unreadable);
        while let Some((old, entry)) = self.next.take() {
            if key.is_some_and(|key| old > *key) {
                self.next = Some((old, entry));
                break;
            }
            self.next = self.scan.next().await?;
            if key == Some(&old) {
                found = Some(entry);
                break;
            }
            if !unread.covers(&old) {
                if self.had_disk(&old, &entry) && !self.missing.has_path_below(&old) {
                    self.check_removed_mount_point(&old, &deleted);
                }
                if !self.missing.covers(&old) && !self.is_lacking_on_clone(&old) {
                    deleted.push(old);
                }
            }
        }
        // Keep the folders that lead to an absent disk.
        deleted.retain(|old| !self.missing.has_path_below(old));
        Ok((found, deleted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_of_paths_covers_everything_below_them() {
        let mut unread = PathSet::default();
        for path in ["/srv/a", "/srv/b"] {
            unread.add(Path::new(path));
        }
        for stays in ["srv/a", "srv/a/", "srv/a/x", "srv/b/y/z"] {
            assert!(unread.covers(stays.as_bytes()), "{stays}");
        }
        for goes in ["srv/", "srv/ab", "srv/a.b", "srv/c"] {
            assert!(!unread.covers(goes.as_bytes()), "{goes}");
        }
        assert!(unread.has_path_below(b"srv/") && !unread.has_path_below(b"srv/c/") && !unread.has_path_below(b"sr"));
        unread.add(Path::new("/"));
        assert!(unread.covers(b"srv/c"));
    }
}
