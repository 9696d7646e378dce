//! Lists folders, for the FUSE requests `readdir` and `readdirplus`.
//!
//! A listing resumes from a *key* (a path in the vault's ordered tree) and not from an index, so concurrent changes
//! neither repeat nor hide other names. The kernel's *offsets* only count the names; `ListCursor` maps them to keys.

use bytes::Bytes;

use super::base::{Interruption, next_key};
use super::inodes::{ROOT, usual_number};
use super::overlay::{Overlay, ScanItem, implied_folder};
use super::stat::visible_kind;
use super::{Stat, View};
use crate::vault::entry::EntryKind;
use crate::vault::path;
use crate::vault::tree::EntryDetail;
use crate::volume::VolumeError;

/// The offset after `.` and `..`.
const OFFSET_AFTER_DOTS: u64 = 2;

/// The maximum number of names in one reply.
const MAX_NAMES_PER_REPLY: u64 = 1024;

/// The kernel asks for each folder's first names with their attributes, which takes twice as long as names alone. That
/// reply is cut to this many names, unless programs have recently looked up the files that they list.
const SHORT_REPLY_NAMES: u64 = 32;

/// After a program has looked up a file, this many folders are listed without the `SHORT_REPLY_NAMES` limit.
pub(super) const FULL_STAT_FOLDERS: u8 = 64;

/// The longest name that the kernel accepts, in bytes. A longer one would fail its whole folder's listing.
const NAME_LIMIT: usize = 1024;

/// The position of an open folder's listing.
#[derive(Default)]
pub(super) struct ListCursor {
    /// The offsets in the last reply, each with the relative key at which the listing resumes. The kernel may resume
    /// from any of them.
    resume_points: Vec<(u64, Bytes)>,
    /// An unreadable part was skipped, so the listing ends with an error.
    is_incomplete: bool,
}

/// One request for names.
pub struct ListRequest {
    ino: u64,
    handle: u64,
    /// The request is for the names after this offset.
    start: u64,
    /// The offset after the last name that has been returned.
    returned: u64,
    /// The request is a `readdirplus`: each name comes with its attributes, and counts as a lookup.
    with_attributes: bool,
}

impl ListRequest {
    /// Creates a request for the names after `offset` in the folder `ino`.
    pub fn new(ino: u64, handle: u64, offset: u64, with_attributes: bool) -> Self {
        Self { ino, handle, start: offset, returned: offset, with_attributes }
    }

    pub(in crate::volume) fn has_names(&self) -> bool {
        self.returned > self.start
    }
}

/// One name of a listing.
pub struct DirEntry<'a> {
    /// The offset from which a listing resumes after this name.
    pub offset: u64,
    /// The file's name.
    pub name: &'a [u8],
    /// The attributes. Only the inode number and the kind are valid, unless the request is a `readdirplus`.
    pub stat: Stat,
}

impl View {
    /// Passes names to `add` until it returns `true` (the reply is full). If it stops to fetch a part of the tree, a
    /// further call with the same `listing` continues. If part of the folder cannot be read, the other names are
    /// followed by an error, so that the listing does not look complete.
    pub(in crate::volume) fn list(
        &mut self,
        listing: &mut ListRequest,
        add: &mut dyn FnMut(DirEntry<'_>) -> bool,
    ) -> Result<(), Interruption> {
        let ListRequest { ino, handle, start, returned: offset, with_attributes } = *listing;
        let Some(folder) = self.key(ino) else { return Ok(()) };
        let parent = self.inodes.get(ino).map_or(ROOT, |inode| inode.parent);
        let blank = self.stat_of(ino, Some(&folder), &self.root);
        for (at, name, ino) in [(1, ".", ino), (OFFSET_AFTER_DOTS, "..", parent)] {
            let stat = Stat { ino, ..blank };
            if at > offset && add(DirEntry { offset: at, name: name.as_bytes(), stat }) {
                return Ok(());
            }
            listing.returned = offset.max(at);
        }

        let mut cursor = self.cursors.remove(&handle).filter(|_| offset > 0).unwrap_or_default();
        cursor.is_incomplete |= self.overlay.base.lacks_names_in(&folder);
        // Resume at the last known point up to the offset. Otherwise start at `\x01`, which skips the folder's own
        // entry and the hidden folder of snapshots.
        let resumed = cursor.resume_points.iter().rfind(|(at, _)| *at <= offset);
        let (mut at, mut from) =
            resumed.map_or((OFFSET_AFTER_DOTS, Bytes::from_static(b"\x01")), |(at, from)| (*at, from.clone()));
        if offset == 0 {
            self.full_stat_folders = self.full_stat_folders.saturating_sub(1);
        }
        let limit = if with_attributes && start == 0 && self.full_stat_folders == 0 {
            SHORT_REPLY_NAMES
        } else {
            MAX_NAMES_PER_REPLY
        };
        let detail = if with_attributes { EntryDetail::Whole } else { EntryDetail::Kind };

        let ended = loop {
            if at <= start {
                cursor.resume_points.clear();
            }
            cursor.resume_points.pop_if(|(last, _)| *last == at);
            cursor.resume_points.push((at, from.clone()));
            let (key, item) = match self.overlay.child(&folder, &mut from, &mut cursor.is_incomplete, detail) {
                Ok(Some(found)) => found,
                Ok(None) if cursor.is_incomplete => break Err(VolumeError::Failed.into()),
                ended => break ended.map(drop),
            };
            at += 1;
            if at <= offset {
                continue;
            }
            let name = path::name(&key);
            let stat = if with_attributes {
                self.register_lookup(ino, (key.clone(), item.into_draft()))
            } else {
                let number = self.inodes.named(ino, name).unwrap_or_else(|| usual_number(ino, name));
                Stat { ino: number, kind: visible_kind(item.kind()).unwrap_or(EntryKind::File), ..blank }
            };
            if at - start > limit || add(DirEntry { offset: at, name, stat }) {
                // The name was not returned, so undo the lookup that a `readdirplus` has counted for it.
                self.forget(stat.ino, with_attributes.into());
                break Ok(());
            }
            listing.returned = at;
        };
        self.cursors.insert(handle, cursor);
        ended
    }

    /// Releases a directory handle.
    pub fn end_listing(&mut self, handle: u64) {
        self.cursors.remove(&handle);
    }
}

impl Overlay {
    /// Returns the next visible child of `folder` at or after the relative key `from`, and advances `from` past it.
    /// Sets `is_incomplete` if it skips an unreadable part.
    fn child(
        &mut self,
        folder: &[u8],
        from: &mut Bytes,
        is_incomplete: &mut bool,
        detail: EntryDetail,
    ) -> Result<Option<(Bytes, ScanItem)>, Interruption> {
        loop {
            let (key, item) = match self.seek(folder, [folder, from].concat().into(), detail) {
                Ok(Some(found)) => found,
                Err(Interruption::LostTreeNode(next)) => {
                    *is_incomplete = true;
                    let Some(next) = next.filter(|next| next.starts_with(folder)) else { return Ok(None) };
                    *from = next.slice(folder.len()..);
                    continue;
                }
                ended => return ended,
            };
            // A key deeper in the tree stands for the subfolder that contains it, which need not have an entry of its
            // own.
            let slash = key[folder.len()..].iter().position(|byte| *byte == b'/');
            let child = slash.map_or(key.clone(), |slash| key.slice(..=folder.len() + slash));
            let item = if child == key { item } else { ScanItem::Staged(implied_folder()) };
            let within = &child[folder.len()..];
            *from = slash.and_then(|_| path::after_prefix(within)).unwrap_or_else(|| next_key(within));
            let name = path::name(within);
            let is_valid = !matches!(name, b"" | b"." | b"..") && name.len() <= NAME_LIMIT && !name.contains(&0);
            if is_valid && visible_kind(item.kind()).is_some() && !self.is_hidden(&child) {
                return Ok(Some((child, item)));
            }
        }
    }

    /// Whether another device has made a file at `key` where this mount has an uncommitted folder, or the reverse.
    fn is_hidden(&self, key: &Bytes) -> bool {
        if self.changes().is_empty() {
            return false;
        }
        let twin = key.strip_suffix(b"/").map_or_else(|| path::dir_of(key), |file| key.slice_ref(file));
        self.has_staged(&twin)
    }
}
