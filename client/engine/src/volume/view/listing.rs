//! Lists folders. A listing goes on from a key, so changes meanwhile neither repeat nor hide other names.

use bytes::Bytes;

use super::Stat;
use super::base::{Stop, after};
use super::inodes::{ROOT, usual_number};
use super::stat::shown;
use super::{Met, View, implied};
use crate::vault::entry::Kind;
use crate::vault::path;
use crate::vault::tree::Detail;
use crate::volume::VolumeError;

/// The offset after `.` and `..`.
const DOTS: u64 = 2;

/// Most names in one reply.
const PAGE: u64 = 1024;

/// The kernel asks for each folder's first names with their `stat`, which takes twice as long as names alone. It gets
/// this many, unless programs look at the files that they list.
const GLIMPSE: u64 = 32;

/// After a program has looked up a file, so many folders are listed for such a program.
pub(super) const WATCHED_FOLDERS: u8 = 64;

/// Longest name that the kernel accepts, in bytes. A longer one would fail its whole folder's listing.
const NAME_LIMIT: usize = 1024;

/// The place of an open folder's listing.
#[derive(Default)]
pub(super) struct Cursor {
    /// The offsets of the last reply in order, each with the place in the folder where the listing goes on. The kernel
    /// may use only some.
    told: Vec<(u64, Bytes)>,
    /// An unreadable part was skipped, so the listing ends with an error.
    lacks: bool,
}

/// One request for names.
pub struct Listing {
    ino: u64,
    handle: u64,
    /// It asks for the names after this offset.
    start: u64,
    /// The offset after the last name that it has got.
    given: u64,
    /// Each name counts as a lookup.
    counts: bool,
}

impl Listing {
    pub fn new(ino: u64, handle: u64, offset: u64, counts: bool) -> Self {
        Self { ino, handle, start: offset, given: offset, counts }
    }

    pub(in crate::volume) fn has_names(&self) -> bool {
        self.given > self.start
    }
}

/// One name of a listing.
pub struct Line<'a> {
    /// The offset after it.
    pub offset: u64,
    pub name: &'a [u8],
    /// Only its number and kind are true, unless the listing counts lookups.
    pub stat: Stat,
}

impl View {
    /// Gives names to `add`, until that says that one does not fit. After a stop, the same listing goes on.
    /// If a part is lost, all other names come and then an error, so that no program takes the listing for complete.
    pub(in crate::volume) fn list(
        &mut self,
        listing: &mut Listing,
        add: &mut dyn FnMut(Line<'_>) -> bool,
    ) -> Result<(), Stop> {
        let Listing { ino, handle, start, given: offset, counts } = *listing;
        let Some(folder) = self.key(ino) else { return Ok(()) };
        let parent = self.inodes.get(ino).map_or(ROOT, |inode| inode.parent);
        let blank = self.stat_of(ino, Some(&folder), &self.top);
        for (at, name, ino) in [(1, ".", ino), (DOTS, "..", parent)] {
            let stat = Stat { ino, ..blank };
            if at > offset && add(Line { offset: at, name: name.as_bytes(), stat }) {
                return Ok(());
            }
            listing.given = offset.max(at);
        }
        let mut cursor = self.cursors.remove(&handle).filter(|_| offset > 0).unwrap_or_default();
        cursor.lacks |= self.base.lacks_names_in(&folder);
        let resumed = cursor.told.iter().rfind(|(at, _)| *at <= offset);
        let (mut at, mut from) = resumed.map_or((DOTS, Bytes::from_static(b"\x01")), |(at, from)| (*at, from.clone()));
        if offset == 0 {
            self.watched = self.watched.saturating_sub(1);
        }
        let most = if counts && start == 0 && self.watched == 0 { GLIMPSE } else { PAGE };
        let detail = if counts { Detail::Whole } else { Detail::Kind };
        let ended = loop {
            if at <= start {
                cursor.told.clear();
            }
            cursor.told.pop_if(|(last, _)| *last == at);
            cursor.told.push((at, from.clone()));
            let (key, met) = match self.child(&folder, &mut from, &mut cursor.lacks, detail) {
                Ok(Some(found)) => found,
                Ok(None) if cursor.lacks => break Err(VolumeError::Failed.into()),
                ended => break ended.map(drop),
            };
            at += 1;
            if at <= offset {
                continue;
            }
            let name = path::name(&key);
            let stat = if counts {
                self.remember(ino, (key.clone(), met.draft()))
            } else {
                let number = self.inodes.named(ino, name).unwrap_or_else(|| usual_number(ino, name));
                Stat { ino: number, kind: shown(met.kind()).unwrap_or(Kind::File), ..blank }
            };
            if at - start > most || add(Line { offset: at, name, stat }) {
                self.forget(stat.ino, counts.into());
                break Ok(());
            }
            listing.given = at;
        };
        self.cursors.insert(handle, cursor);
        ended
    }

    /// The next child that can be shown, from the place `from` within the folder, which moves past it.
    fn child(
        &mut self,
        folder: &[u8],
        from: &mut Bytes,
        lacks: &mut bool,
        detail: Detail,
    ) -> Result<Option<(Bytes, Met)>, Stop> {
        loop {
            let (key, met) = match self.meet(folder, [folder, from].concat().into(), detail) {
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
            let met = if child == key { met } else { Met::Staged(implied()) };
            let within = &child[folder.len()..];
            *from = slash.and_then(|_| path::after_prefix(within)).unwrap_or_else(|| after(within));
            let name = path::name(within);
            let is_valid = !matches!(name, b"" | b"." | b"..") && name.len() <= NAME_LIMIT && !name.contains(&0);
            if is_valid && shown(met.kind()).is_some() && !self.is_hidden(&child) {
                return Ok(Some((child, met)));
            }
        }
    }

    /// Whether another device has made a file where this mount has staged a folder, or the reverse.
    fn is_hidden(&self, key: &Bytes) -> bool {
        if self.changes().is_empty() {
            return false;
        }
        let twin = key.strip_suffix(b"/").map_or_else(|| path::dir_of(key), |file| key.slice_ref(file));
        self.has_staged(&twin)
    }

    pub fn end_listing(&mut self, handle: u64) {
        self.cursors.remove(&handle);
    }
}
