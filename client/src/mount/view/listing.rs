//! Lists folders. A listing goes on from a key, so changes meanwhile neither repeat nor hide other names.

use std::collections::BTreeMap;

use bytes::Bytes;
use fuser::{Errno, FileAttr};

use super::base::{SNAPSHOTS, Stop, after};
use super::inodes::{ROOT, usual_number};
use super::stat::file_type;
use super::{Found, SNAPSHOTS_NAME, View, implied};
use crate::vault::path;

/// The offset after `.` and `..`.
const DOTS: u64 = 2;

/// Most names in one reply.
const PAGE: u64 = 1024;

/// Longest name that the kernel accepts, in bytes. A longer one would fail its whole folder's listing.
const NAME_LIMIT: usize = 1024;

/// The place of an open folder's listing.
#[derive(Default)]
pub(super) struct Cursor {
    /// For the offsets of the last reply, where the listing goes on within the folder. The kernel may use only some.
    told: BTreeMap<u64, Bytes>,
    /// An unreadable part was skipped, so the listing ends with an error.
    lacks: bool,
}

/// One name of a listing.
pub(in crate::mount) struct Line<'a> {
    /// The offset after it.
    pub(in crate::mount) offset: u64,
    pub(in crate::mount) name: &'a [u8],
    pub(in crate::mount) stat: FileAttr,
}

impl View {
    /// Gives the names after `offset` to `add`, until that says that one does not fit. With `counts`, each is a lookup.
    /// If a part is lost, all other names come and then an error, so that no program takes the listing for complete.
    pub(in crate::mount) fn list(
        &mut self,
        (ino, handle): (u64, u64),
        offset: u64,
        counts: bool,
        add: &mut dyn FnMut(Line<'_>) -> bool,
    ) -> Result<(), Stop> {
        let Some(folder) = self.key(ino) else { return Ok(()) };
        let parent = self.inodes.get(ino).map_or(ROOT, |inode| inode.parent);
        for (at, name, ino) in [(1, ".", ino), (DOTS, "..", parent)] {
            let stat = self.stat_of(ino, Some(&folder), &self.top);
            if at > offset && add(Line { offset: at, name: name.as_bytes(), stat }) {
                return Ok(());
            }
        }
        let mut cursor = self.cursors.remove(&handle).filter(|_| offset > 0).unwrap_or_default();
        cursor.lacks |= folder == SNAPSHOTS && self.base.lacks_snapshots();
        let resumed = cursor.told.range(..=offset).next_back();
        let (mut at, mut from) = resumed.map_or((DOTS, Bytes::from_static(b"\x01")), |(at, from)| (*at, from.clone()));
        let ended = loop {
            if at <= offset {
                cursor.told.clear();
            }
            cursor.told.insert(at, from.clone());
            let (key, draft) = match self.child(&folder, &mut from, &mut cursor.lacks) {
                Ok(Some(found)) => found,
                Ok(None) if at == DOTS && folder.is_empty() && self.base.has_snapshots() => {
                    (SNAPSHOTS.into(), implied())
                }
                Ok(None) if cursor.lacks => break Err(Errno::EIO.into()),
                ended => break ended.map(drop),
            };
            at += 1;
            if at <= offset {
                continue;
            }
            let name = path::name(&key);
            let stat = if counts {
                self.remember(ino, (key.clone(), draft))
            } else {
                self.stat_of(
                    self.inodes.named(ino, name).unwrap_or_else(|| usual_number(ino, name)),
                    Some(&key),
                    &draft,
                )
            };
            let name = if key == SNAPSHOTS { SNAPSHOTS_NAME } else { name };
            if at - offset > PAGE || add(Line { offset: at, name, stat }) {
                self.forget(stat.ino.0, counts.into());
                break Ok(());
            }
        };
        self.cursors.insert(handle, cursor);
        // Names that were given must reach the kernel. The next request meets the obstacle again.
        if at > offset { Ok(()) } else { ended }
    }

    /// The next child that can be shown, from the place `from` within the folder, which moves past it.
    fn child(&mut self, folder: &[u8], from: &mut Bytes, lacks: &mut bool) -> Result<Option<Found>, Stop> {
        loop {
            let (key, draft) = match self.first(folder, [folder, from].concat().into()) {
                Ok(Some(found)) => found,
                Err(Stop::Lost(next)) => {
                    *lacks = true;
                    let Some(next) = next.filter(|next| next.starts_with(folder)) else { return Ok(None) };
                    *from = next.slice(folder.len()..);
                    continue;
                }
                ended => return ended,
            };
            let slash = key[folder.len()..].iter().position(|byte| *byte == b'/');
            let child = slash.map_or(key.clone(), |slash| key.slice(..=folder.len() + slash));
            let draft = if child == key { draft } else { implied() };
            let within = &child[folder.len()..];
            *from = slash.and_then(|_| path::after_prefix(within)).unwrap_or_else(|| after(within));
            let name = path::name(within);
            let is_valid = !matches!(name, b"" | b"." | b"..") && name.len() <= NAME_LIMIT && !name.contains(&0);
            if is_valid && file_type(draft.kind()).is_some() && !self.is_hidden(&child) {
                return Ok(Some((child, draft)));
            }
        }
    }

    /// Whether another device has made a file where this mount has staged a folder, or the reverse.
    fn is_hidden(&self, key: &Bytes) -> bool {
        let twin = key.strip_suffix(b"/").map_or_else(|| path::dir_of(key), |file| key.slice_ref(file));
        self.has_staged(&twin)
    }

    pub(in crate::mount) fn end_listing(&mut self, handle: u64) {
        self.cursors.remove(&handle);
    }
}
