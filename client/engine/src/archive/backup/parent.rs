//! The parent snapshot, and which of its files are kept because they cannot be read now.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::Source;
use super::stat::stamp;
use crate::archive::local::{is_empty_folder, is_mount_point};
use crate::archive::walk::Found;
use crate::disks::MountedDisks;
use crate::file_group::COMPANION_SUFFIXES;
use crate::known_paths::PathKind;
use crate::os::{FileMetadata, names};
use crate::session::{ListedSnapshot, Reader, Scan, Session, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path::is_within;
use crate::vault::snapshot::Snapshot;

pub(super) fn is_alike(other: &Snapshot, header: &Snapshot) -> bool {
    other.is_of_same_machine(header) && other.paths == header.paths
}

/// The last snapshot of the same paths on the same machine, by a device that is trusted. The first backup of a longer
/// list builds on the largest of the shorter lists.
pub(super) fn find_parent(session: &Session, kept: &[ListedSnapshot], header: &Snapshot) -> Option<ListedSnapshot> {
    let own =
        || kept.iter().filter(|kept| session.snapshot_list().trusts(kept) && kept.snapshot.is_of_same_machine(header));
    let alike = own().filter(|kept| kept.snapshot.paths == header.paths);
    alike.max_by_key(|kept| !kept.snapshot.is_ahead(session.now_ms())).cloned().or_else(|| {
        let is_kept = |path: &Bytes| path.starts_with(b"/") && header.paths.iter().any(|own| is_within(path, own));
        let parts = own().filter(|kept| kept.snapshot.complete && kept.snapshot.paths.iter().all(is_kept));
        let newest = BTreeMap::from_iter(parts.map(|kept| (&kept.snapshot.paths, kept)));
        newest.into_values().max_by_key(|kept| kept.snapshot.files.as_ref().map(|root| root.count)).cloned()
    })
}

/// The keys that could not be read. The parent's entries at and below them are kept.
#[derive(Debug, Clone, Default)]
pub(super) struct Unread(BTreeSet<Bytes>);

impl Unread {
    pub(super) fn add(&mut self, path: &Path) {
        let key = &*names::stored(path);
        self.0.insert(Bytes::copy_from_slice(key.strip_prefix(b"/").unwrap_or(key)));
    }

    /// Whether `old` is one of the keys, or is inside one.
    pub(super) fn has(&self, old: &[u8]) -> bool {
        let slashes = (0..old.len()).filter(|at| old[*at] == b'/');
        slashes.chain([0, old.len()]).any(|end| self.0.contains(&old[..end]))
    }

    /// Whether `old` is a folder above one of the keys.
    pub(super) fn is_below(&self, old: &[u8]) -> bool {
        let mut behind = self.0.range::<[u8], _>((Bound::Included(old), Bound::Unbounded));
        old.ends_with(b"/") && behind.next().is_some_and(|key| key.starts_with(old))
    }
}

pub(super) fn was_mounted(entry: &Entry) -> bool {
    entry.kind == Kind::Dir && Attributes::of(entry).is_ok_and(|had| had.device != 0)
}

/// Whether a file belongs to one moment of its program. A database's log would ruin another version of that database.
pub(super) fn is_fleeting(key: &[u8]) -> bool {
    PathKind::of(key) == Some(PathKind::Lock) || COMPANION_SUFFIXES.iter().any(|it| key.ends_with(it.as_bytes()))
}

/// Whether a local file is older than an entry, by more than FAT's rounding.
pub(super) fn is_older(local: &Metadata, stored: &Entry) -> bool {
    local.mtime_ns().saturating_add(2_000_000_000) < stored.mtime_ns
}

/// Whether a former mount point has gone.
pub(super) fn is_removed(place: &Path) -> bool {
    MountedDisks::now().hung_target(place).is_none() && place.symlink_metadata().is_err()
}

/// The local path of a folder's key.
pub(super) fn place_of(key: &[u8]) -> PathBuf {
    names::local(key).unwrap_or_else(|| Path::new("/").join(names::holdable(key.strip_suffix(b"/").unwrap_or(key))))
}

/// Scans the parent's entries in step with the walk.
pub(super) struct ParentScan<'r> {
    pub(super) reader: &'r Reader,
    scan: Scan<'r>,
    pub(super) next: Option<(Bytes, Entry)>,
    /// Unreadable paths found since the last key.
    pub(super) unread: Unread,
    /// Named paths that are missing altogether, and the places of absent disks.
    pub(super) missing: Unread,
    /// The places of disks that may be stale clones. The entries that those lack are kept.
    pub(super) cloned: Unread,
    source: &'r Source<'r>,
    /// The places of the absent disks that were found since this was last emptied.
    pub(super) absent: Vec<PathBuf>,
}

impl<'r> ParentScan<'r> {
    pub(super) async fn new(reader: &'r Reader, source: &'r Source<'r>, missing: Unread) -> Result<Self, SessionError> {
        let mut scan = reader.scan(Bytes::new());
        Ok(Self {
            next: scan.next().await?,
            reader,
            scan,
            unread: Unread::default(),
            missing,
            cloned: Unread::default(),
            source,
            absent: Vec::new(),
        })
    }

    /// Whether a path is the mount point of an absent disk, or lies inside one. The parent's entries then stay as they
    /// are: a program may have made a new, empty file under the name of a precious one. `old` is the parent's entry.
    pub(super) async fn lacks_disk(&mut self, found: &Found, old: Option<&Entry>) -> Result<bool, SessionError> {
        if !found.metadata.is_dir() && self.hides_disk(&found.key).await? {
            return Ok(true);
        }
        if old.is_some_and(|old| self.had_disk(&found.key, old) && self.shows_no_disk(found, old)) {
            self.await_disk(found.path.clone());
        }
        Ok(self.missing.has(&found.key))
    }

    /// A container gets an empty mount in place of a share that is locked, or that was not mounted at its start. A
    /// folder that somebody has emptied is still the same inode.
    fn shows_no_disk(&self, found: &Found, old: &Entry) -> bool {
        if !found.mounted {
            return !is_mount_point(&found.path);
        }
        !self.source.filter.excludes.other_file_systems
            && Attributes::of(old).is_ok_and(|had| had.inode != stamp(&found.metadata).1)
            && is_empty_folder(&found.path)
    }

    /// Whether a file or link has taken the name of a folder in which an absent disk was mounted.
    async fn hides_disk(&mut self, key: &[u8]) -> Result<bool, SessionError> {
        // All keys between a file's and its folder's begin alike, and go on with a byte up to the slash.
        let follows = self.next.as_ref().and_then(|(next, _)| next.strip_prefix(key));
        if follows.is_none_or(|rest| rest.first() > Some(&b'/')) {
            return Ok(false);
        }
        let reader = self.reader;
        let folder = Bytes::from([key, b"/"].concat());
        let mut scan = reader.scan(folder.clone());
        let mut mount_point = None::<Bytes>;
        while let Some((inside, entry)) = scan.next().await? {
            if let Some(above) = mount_point.filter(|above| inside.starts_with(above)) {
                self.await_disk(place_of(&above));
            }
            mount_point = was_mounted(&entry).then_some(inside);
        }
        Ok(self.missing.has(&folder) || self.missing.is_below(&folder))
    }

    /// Whether the entry that was scanned last is a mount point with files.
    fn had_disk(&self, key: &[u8], entry: &Entry) -> bool {
        was_mounted(entry) && self.next.as_ref().is_some_and(|(next, _)| next.starts_with(key))
    }

    pub(super) fn await_disk(&mut self, place: PathBuf) {
        if self.source.awaits_disk(&place) && !self.missing.has(&names::stored(&place)[1..]) {
            self.missing.add(&place);
            self.absent.push(place);
        }
    }

    /// A desktop removes a mount point together with its disk. An excluded one is not in the walk either.
    fn look_for_disk(&mut self, key: &Bytes, gone: &[Bytes]) {
        let place = place_of(key);
        let mut folders = gone.iter().filter(|above| above.ends_with(b"/") && key.starts_with(above)).chain([key]);
        if !folders.any(|folder| self.source.filter.patterns.matches(folder)) && is_removed(&place) {
            self.await_disk(place);
        }
    }

    fn is_lacking_on_clone(&self, key: &[u8]) -> bool {
        let is_absent = || {
            place_of(key.strip_suffix(b"/").unwrap_or(key))
                .symlink_metadata()
                .is_err_and(|why| why.kind() == ErrorKind::NotFound)
        };
        self.cloned.has(key) && !is_fleeting(key) && is_absent()
    }

    /// Whether a file on a clone is older than its `old` entry.
    pub(super) fn has_newer_than_clone(&self, found: &Found, old: &Entry) -> bool {
        found.metadata.is_file()
            && is_older(&found.metadata, old)
            && self.cloned.has(&found.key)
            && !is_fleeting(&found.key)
    }

    /// Advances to `key`, or to the end. Returns the entry at `key`, and the keys before it that are gone.
    pub(super) async fn until(&mut self, key: Option<&Bytes>) -> Result<(Option<Entry>, Vec<Bytes>), SessionError> {
        let mut found = None;
        let mut gone = Vec::new();
        let unread = std::mem::take(&mut self.unread);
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
            if !unread.has(&old) {
                if self.had_disk(&old, &entry) && !self.missing.is_below(&old) {
                    self.look_for_disk(&old, &gone);
                }
                gone.extend((!self.missing.has(&old) && !self.is_lacking_on_clone(&old)).then_some(old));
            }
        }
        gone.retain(|old| !self.missing.is_below(old));
        Ok((found, gone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_several_folders_in_a_row_do_not_give_stays() {
        let mut unread = Unread::default();
        ["/srv/a", "/srv/b"].into_iter().for_each(|path| unread.add(Path::new(path)));
        for stays in ["srv/a", "srv/a/", "srv/a/x", "srv/b/y/z"] {
            assert!(unread.has(stays.as_bytes()), "{stays}");
        }
        for goes in ["srv/", "srv/ab", "srv/a.b", "srv/c"] {
            assert!(!unread.has(goes.as_bytes()), "{goes}");
        }
        assert!(unread.is_below(b"srv/") && !unread.is_below(b"srv/c/") && !unread.is_below(b"sr"));
        unread.add(Path::new("/"));
        assert!(unread.has(b"srv/c"));
    }
}
