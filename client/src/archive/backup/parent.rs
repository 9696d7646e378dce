//! The parent snapshot, and which of its files are kept because they cannot be read now.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;

use crate::session::{Kept, Reader, Scan, Session, SessionError};
use crate::vault::entry::Entry;
use crate::vault::snapshot::Snapshot;

/// The last snapshot of the same paths on the same machine, by a device that is trusted.
pub(super) fn find_parent(session: &Session, kept: &[Kept], header: &Snapshot) -> Option<Kept> {
    let of = |snapshot: &Snapshot| (snapshot.host.clone(), snapshot.device, snapshot.paths.clone());
    let same = |kept: &&Kept| session.trusts(kept) && of(&kept.snapshot) == of(header);
    kept.iter().filter(same).max_by_key(|kept| !kept.snapshot.is_ahead(session.now_ms())).cloned()
}

/// The keys that could not be read. The parent's entries at and below them are kept.
#[derive(Debug, Clone, Default)]
pub(super) struct Unread(BTreeSet<Bytes>);

impl Unread {
    pub(super) fn add(&mut self, path: &Path) {
        let key = path.as_os_str().as_bytes();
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

/// Scans the parent's entries in step with the walk.
pub(super) struct ParentScan<'r> {
    scan: Scan<'r>,
    pub(super) next: Option<(Bytes, Entry)>,
    /// Unreadable paths found since the last key.
    pub(super) unread: Unread,
    /// Named paths that are missing altogether.
    missing: Unread,
}

impl<'r> ParentScan<'r> {
    pub(super) async fn new(reader: &'r Reader, missing: Unread) -> Result<Self, SessionError> {
        let mut scan = reader.scan(Bytes::new());
        Ok(Self { next: scan.next().await?, scan, unread: Unread::default(), missing })
    }

    /// Advances to `key`, or to the end. Returns the entry at `key`, and the keys before it that are gone.
    pub(super) async fn until(&mut self, key: Option<&Bytes>) -> Result<(Option<Entry>, Vec<Bytes>), SessionError> {
        let (mut gone, unread) = (Vec::new(), std::mem::take(&mut self.unread));
        while let Some((old, entry)) = self.next.take() {
            if key.is_some_and(|key| old > *key) {
                self.next = Some((old, entry));
                break;
            }
            self.next = self.scan.next().await?;
            if key == Some(&old) {
                return Ok((Some(entry), gone));
            }
            if !unread.has(&old) && !self.missing.has(&old) && !self.missing.is_below(&old) {
                gone.push(old);
            }
        }
        Ok((None, gone))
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
