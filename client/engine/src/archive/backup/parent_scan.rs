//! Scans the *parent*, the snapshot that a backup starts from, in step with the walk of the local folders, to find the
//! deleted files. Both go in the order of their *keys*: paths without the leading slash, where a folder's ends in a
//! slash.
//!
//! An entry of the parent that the walk does not find counts as deleted. There are three exceptions, in which it is
//! kept:
//!
//! - Its folder cannot be read.
//! - Its disk is *absent*, that is, not mounted.
//! - Its disk may be an *outdated clone*. For example, the user has plugged in last year's copy of their photo disk,
//!   which lacks this year's photos.
//!
//! For each path that the walk finds, the backup calls [`ParentScan::advance_to`], which returns the deleted entries
//! before that path, and [`ParentScan::detect_absent_disk`].

use std::collections::BTreeSet;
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
use crate::session::{EntryScan, Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};

/// A set of paths, each of which stands for everything below it too.
#[derive(Debug, Clone, Default)]
pub(super) struct PathSet(BTreeSet<Bytes>);

impl PathSet {
    pub(super) fn add(&mut self, path: &Path) {
        let key = &*names::stored(path);
        self.0.insert(Bytes::copy_from_slice(key.strip_prefix(b"/").unwrap_or(key)));
    }

    /// Returns whether `key` is one of the paths, or lies inside one.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        let has_prefix = |len: usize| self.0.contains(&key[..len]);
        let has_folder_above = (0..key.len()).any(|index| key[index] == b'/' && has_prefix(index));
        // The root folder's key is empty.
        has_folder_above || has_prefix(0) || self.0.contains(key)
    }

    /// Returns whether `key` is a folder above one of the paths.
    pub(super) fn has_path_below(&self, key: &[u8]) -> bool {
        // A folder's contents sort right after it.
        let mut later_paths = self.0.range::<[u8], _>((Bound::Included(key), Bound::Unbounded));
        key.ends_with(b"/") && later_paths.next().is_some_and(|path| path.starts_with(key))
    }
}

/// Returns whether a stored folder was a mount point. A backup sets the attribute `device` only for those.
pub(super) fn was_mount_point(entry: &Entry) -> bool {
    entry.kind == EntryKind::Dir && Attributes::of(entry).is_ok_and(|attributes| attributes.device != 0)
}

/// Returns whether a file is a lock or a database journal. Such a file is valid only at one moment: an old journal
/// would corrupt a newer version of its database.
pub(super) fn is_transient(key: &[u8]) -> bool {
    PathKind::of(key) == Some(PathKind::Lock)
        || COMPANION_SUFFIXES.iter().any(|suffix| key.ends_with(suffix.as_bytes()))
}

/// Returns whether a local file is older than its entry, by more than the two seconds to which FAT rounds times.
pub(super) fn is_older(local: &Metadata, stored: &Entry) -> bool {
    local.mtime_ns().saturating_add(2_000_000_000) < stored.mtime_ns
}

/// Returns whether a former mount point no longer exists. One that would hang when accessed, such as a dead network
/// share, still exists.
pub(super) fn is_removed(local_path: &Path) -> bool {
    let would_hang = MountedDisks::now().hung_target(local_path).is_some();
    !would_hang && local_path.symlink_metadata().is_err()
}

/// Returns the local path for a key of a snapshot.
pub(super) fn local_path_of(key: &[u8]) -> PathBuf {
    names::local(key).unwrap_or_else(|| Path::new("/").join(names::to_safe_name(key.strip_suffix(b"/").unwrap_or(key))))
}

/// Lists the mount points that had files, within one folder of a snapshot.
pub(super) struct MountPointScan<'r> {
    scan: EntryScan<'r>,
    /// The key that was scanned last, if it is that of a mount point.
    last_mount_point: Option<Bytes>,
}

impl<'r> MountPointScan<'r> {
    pub(super) fn new(reader: &'r Reader, folder: Bytes) -> Self {
        Self { scan: reader.scan(folder), last_mount_point: None }
    }

    /// Returns the key of the next mount point that had files.
    pub(super) async fn next_nonempty(&mut self) -> Result<Option<Bytes>, SessionError> {
        while let Some((key, entry)) = self.scan.next().await? {
            // A folder's contents sort right after it.
            let nonempty_mount_point = self.last_mount_point.take().filter(|folder| key.starts_with(folder));
            self.last_mount_point = was_mount_point(&entry).then_some(key);
            if nonempty_mount_point.is_some() {
                return Ok(nonempty_mount_point);
            }
        }
        Ok(None)
    }
}

/// What the scan has found on its way to a key.
pub(super) struct ScanStep {
    /// The parent's entry at that key.
    pub(super) old_entry: Option<Entry>,
    /// The keys before it whose paths were deleted.
    pub(super) deleted_keys: Vec<Bytes>,
}

/// Scans the parent's entries in step with the walk.
pub(super) struct ParentScan<'r> {
    pub(super) reader: &'r Reader,
    scan: EntryScan<'r>,
    /// The parent's next key and entry, which the walk has not reached yet.
    upcoming: Option<(Bytes, Entry)>,
    /// The paths that the walk has failed to read since the last `advance_to`. The parent's entries there are kept.
    pub(super) unreadable: PathSet,
    /// The backed-up paths that do not exist, and the mount points of absent disks. The parent's entries there are
    /// kept.
    pub(super) absent_paths: PathSet,
    /// The mount points of disks that may be outdated clones. The entries that such a disk lacks are kept.
    pub(super) possible_clones: PathSet,
    /// The backup's input, which has the exclusions and the disks that the user has declared gone for good.
    source: &'r Source<'r>,
    /// The mount points of newly found absent disks. The caller drains and reports them.
    pub(super) new_absent_disks: Vec<PathBuf>,
}

impl<'r> ParentScan<'r> {
    pub(super) async fn new(
        reader: &'r Reader,
        source: &'r Source<'r>,
        absent_paths: PathSet,
    ) -> Result<Self, SessionError> {
        let mut scan = reader.scan(Bytes::new());
        Ok(Self {
            upcoming: scan.next().await?,
            reader,
            scan,
            unreadable: PathSet::default(),
            absent_paths,
            possible_clones: PathSet::default(),
            source,
            new_absent_disks: Vec::new(),
        })
    }

    /// Records an absent disk if there is one at the path `local`. `old_entry` is the parent's entry for that path.
    ///
    /// Returns whether the backup must skip the path, because it is at or inside the mount point of an absent disk.
    /// While the disk is missing, a program may write into the bare mount point. Its new, empty file must not replace
    /// the stored one of the same name.
    pub(super) async fn detect_absent_disk(
        &mut self,
        local: &WalkEntry,
        old_entry: Option<&Entry>,
    ) -> Result<bool, SessionError> {
        if !local.metadata.is_dir() && self.detect_disks_under_file(&local.key).await? {
            return Ok(true);
        }
        if let Some(old_entry) = old_entry
            && self.was_disk_with_files(&local.key, old_entry)
            && self.is_now_unmounted(local, old_entry)
        {
            self.mark_disk_absent(local.path.clone());
        }
        Ok(self.absent_paths.covers(&local.key))
    }

    /// Returns whether a former mount point now lacks its disk.
    fn is_now_unmounted(&self, folder: &WalkEntry, old_entry: &Entry) -> bool {
        if !folder.is_mount_point {
            return !is_mount_point(&folder.path);
        }
        if self.source.filter.excludes.other_file_systems {
            // The backup does not enter mounted file systems, so their contents do not matter.
            return false;
        }
        // Something is mounted here, but it may be an empty substitute. A container gets one for a network share or an
        // encrypted folder that was unavailable when the container started. A disk that the user has emptied would
        // still have its old inode.
        let (_, inode) = ctime_and_inode(&folder.metadata);
        Attributes::of(old_entry).is_ok_and(|attributes| attributes.inode != inode) && is_empty_folder(&folder.path)
    }

    /// Checks whether the file or link at `key` has replaced a folder in which disks were mounted, and marks those
    /// disks as absent. Returns whether there is an absent disk at or below that folder.
    async fn detect_disks_under_file(&mut self, key: &[u8]) -> Result<bool, SessionError> {
        if !self.parent_may_have_folder(key) {
            return Ok(false);
        }
        let folder = Bytes::from([key, b"/"].concat());
        let mut mount_points = MountPointScan::new(self.reader, folder.clone());
        while let Some(mount_point) = mount_points.next_nonempty().await? {
            self.mark_disk_absent(local_path_of(&mount_point));
        }
        Ok(self.absent_paths.covers(&folder) || self.absent_paths.has_path_below(&folder))
    }

    /// Returns whether the parent may have a folder with the name of the file at `file_key`. This saves a look-up for
    /// most files.
    ///
    /// Keys sort as `a`, `a.txt`, `a/`, `ab`. So if the upcoming key after the file `a` is `ab` or later, the parent
    /// has no folder `a/`.
    fn parent_may_have_folder(&self, file_key: &[u8]) -> bool {
        let Some((upcoming_key, _)) = &self.upcoming else { return false };
        let Some(suffix) = upcoming_key.strip_prefix(file_key) else { return false };
        suffix.first().is_none_or(|byte| *byte <= b'/')
    }

    /// Returns whether `entry` is a mount point that has contents in the parent. It must be the entry that the scan has
    /// just passed, at `key`: a folder's contents sort right after it, so only the upcoming entry is checked.
    fn was_disk_with_files(&self, key: &[u8], entry: &Entry) -> bool {
        was_mount_point(entry) && self.upcoming.as_ref().is_some_and(|(upcoming_key, _)| upcoming_key.starts_with(key))
    }

    /// Records that the disk at this mount point is absent, unless the user has declared it gone for good.
    pub(super) fn mark_disk_absent(&mut self, local_path: PathBuf) {
        let absolute_path = names::stored(&local_path);
        let key = &absolute_path[1..]; // without the leading slash
        if self.source.disk_may_return(&local_path) && !self.absent_paths.covers(key) {
            self.absent_paths.add(&local_path);
            self.new_absent_disks.push(local_path);
        }
    }

    /// Handles a former mount point that the walk has not found. If it no longer exists, its disk is marked as absent,
    /// because desktops remove a mount point when its disk is unplugged. Nothing is marked if a pattern excludes the
    /// mount point, or a folder above it in `deleted_keys`.
    fn mark_absent_if_removed(&mut self, key: &Bytes, deleted_keys: &[Bytes]) {
        let local_path = local_path_of(key);
        let folders_above = deleted_keys.iter().filter(|above| above.ends_with(b"/") && key.starts_with(above));
        let is_excluded = folders_above.chain([key]).any(|folder| self.source.filter.patterns.matches(folder));
        if !is_excluded && is_removed(&local_path) {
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
        self.possible_clones.covers(key) && !is_transient(key) && is_absent()
    }

    /// Returns whether a file on a possible clone is older than its stored version.
    pub(super) fn is_stale_on_clone(&self, local: &WalkEntry, old_entry: &Entry) -> bool {
        local.metadata.is_file()
            && is_older(&local.metadata, old_entry)
            && self.possible_clones.covers(&local.key)
            && !is_transient(&local.key)
    }

    /// Advances to `target_key`, or to the end if that is `None`.
    pub(super) async fn advance_to(&mut self, target_key: Option<&Bytes>) -> Result<ScanStep, SessionError> {
        let mut old_entry = None;
        let mut deleted_keys = Vec::new();
        let unreadable = std::mem::take(&mut self.unreadable);
        let is_up_to_target = |key: &Bytes| target_key.is_none_or(|target| *key <= *target);
        while let Some((key, entry)) = self.upcoming.take_if(|(key, _)| is_up_to_target(key)) {
            self.upcoming = self.scan.next().await?;
            if target_key == Some(&key) {
                old_entry = Some(entry);
                break;
            }
            // The walk has not found this entry, so it is deleted unless one of the three exceptions applies.
            if unreadable.covers(&key) {
                continue;
            }

            // A folder above an absent path is kept anyway, and that absence has been recorded already.
            if self.was_disk_with_files(&key, &entry) && !self.absent_paths.has_path_below(&key) {
                self.mark_absent_if_removed(&key, &deleted_keys);
            }
            if !self.absent_paths.covers(&key) && !self.is_lacking_on_clone(&key) {
                deleted_keys.push(key);
            }
        }
        // Keep the folders that lead to an absent disk.
        deleted_keys.retain(|key| !self.absent_paths.has_path_below(key));
        Ok(ScanStep { old_entry, deleted_keys })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_of_paths_covers_everything_below_them() {
        let mut paths = PathSet::default();
        for path in ["/srv/a", "/srv/b"] {
            paths.add(Path::new(path));
        }
        for stays in ["srv/a", "srv/a/", "srv/a/x", "srv/b/y/z"] {
            assert!(paths.covers(stays.as_bytes()), "{stays}");
        }
        for goes in ["srv/", "srv/ab", "srv/a.b", "srv/c"] {
            assert!(!paths.covers(goes.as_bytes()), "{goes}");
        }
        assert!(paths.has_path_below(b"srv/") && !paths.has_path_below(b"srv/c/") && !paths.has_path_below(b"sr"));
        paths.add(Path::new("/"));
        assert!(paths.covers(b"srv/c"));
    }
}
