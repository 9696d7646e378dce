//! A draft is a file, folder or link as the mount shows it: a stored entry, with the ranges written over it since.
//!
//! It only says where bytes are. It reads none.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use potluck_proto::id::Digest;

use super::journal::Data;
use crate::file_group::FileGroup;
use crate::session::Span;
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// Tells contents apart, whatever their metadata and wherever their chunks are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::volume) struct Version(pub(super) u64);

impl Version {
    /// All folders have the same version, as their entries have no content.
    pub(in crate::volume) const FOLDER: Self = Self(0);

    /// Stands for a removal among the versions that a commit has announced.
    pub(in crate::volume) const ABSENT: Self = Self(u64::MAX);

    /// The base of a change that must count as a conflict with whatever the vault has.
    pub(super) const UNKNOWN: Self = Self(u64::MAX - 1);

    /// See [`FileGroup::is_significant`], for which only an empty file differs from others.
    pub(in crate::volume) fn is_significant_in(self, group: &FileGroup, member: &[u8]) -> bool {
        static EMPTY: LazyLock<Version> = LazyLock::new(|| Version::of(&Entry::inline(Kind::File, "")));
        group.is_significant(member, u64::from(self != *EMPTY))
    }

    pub(in crate::volume) fn number(self) -> u64 {
        self.0
    }

    pub(in crate::volume) fn of(entry: &Entry) -> Self {
        if entry.kind == Kind::Dir {
            return Self::FOLDER;
        }
        let bare = Entry { size: entry.size, content: entry.content.clone(), ..Entry::inline(entry.kind, "") };
        Self(u64::from_le_bytes(blake3::hash(&bare.identity()).as_bytes().as_chunks().0[0]))
    }
}

/// The stored entry that a draft began as.
pub(in crate::volume) struct Origin {
    /// Where it was found. A prune may move its chunks, and the entry at this key then tells where to.
    pub(in crate::volume) key: Bytes,
    /// The live set of the state that it was found in.
    pub(in crate::volume) live_set: Option<Digest>,
    pub(in crate::volume) entry: Entry,
}

/// All of an entry but its kind and content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::volume) struct Metadata {
    pub(in crate::volume) mode: u32,
    pub(in crate::volume) mtime_ns: i64,
    pub(in crate::volume) attributes: Attributes,
}

impl Metadata {
    pub(super) fn of(entry: &Entry) -> Self {
        // Attributes that cannot be decoded must not hide the file.
        Self { mode: entry.mode, mtime_ns: entry.mtime_ns, attributes: Attributes::of(entry).unwrap_or_default() }
    }

    /// The entry with this metadata.
    pub(in crate::volume) fn onto(&self, entry: Entry) -> Entry {
        let mut entry = Entry { mode: self.mode, mtime_ns: self.mtime_ns, ..entry };
        self.attributes.give(&mut entry);
        entry
    }

    /// Notes a change of the content.
    pub(in crate::volume) fn touch(&mut self, now_ns: i64) {
        (self.mtime_ns, self.attributes.ctime_ns) = (now_ns, now_ns);
    }
}

/// A write, a hole or a new size.
#[derive(Debug, Clone)]
pub(in crate::volume) struct Fill {
    /// The bytes that change. A truncation zeroes everything from the new size on.
    pub(in crate::volume) range: Range<u64>,
    /// The file's size afterwards.
    pub(in crate::volume) size: u64,
    pub(in crate::volume) now_ns: i64,
}

/// A range that was written or zeroed.
#[derive(Clone)]
pub(super) struct Extent {
    pub(super) end: u64,
    /// The position of the frame that made it.
    pub(super) made: u64,
    /// `None` for zeros.
    pub(super) data: Option<Data>,
}

#[derive(Clone)]
pub(in crate::volume) struct Draft {
    /// Follows the draft through renames; 0 until it is staged.
    pub(in crate::volume) id: u64,
    /// The version that it began as. Writes do not change this: the kernel has seen them all.
    pub(in crate::volume) version: Version,
    pub(in crate::volume) origin: Arc<Origin>,
    pub(in crate::volume) metadata: Metadata,
    pub(in crate::volume) size: u64,
    /// By their starts. None overlap.
    pub(super) extents: BTreeMap<u64, Extent>,
    /// Bytes in the extents that have data.
    pub(super) staged: u64,
}

impl Draft {
    pub(in crate::volume) fn of(origin: Origin) -> Self {
        let entry = &origin.entry;
        let version = Version::of(entry);
        let metadata = Metadata::of(entry);
        let size = entry.size;
        Self { id: 0, version, origin: Arc::new(origin), metadata, size, extents: BTreeMap::new(), staged: 0 }
    }

    /// A draft that the vault does not have.
    pub(in crate::volume) fn new(entry: Entry) -> Self {
        Self::of(Origin { key: Bytes::new(), live_set: None, entry })
    }

    pub(in crate::volume) fn kind(&self) -> Kind {
        self.origin.entry.kind
    }

    /// Whether its content is still that of its origin.
    pub(in crate::volume) fn is_unwritten(&self) -> bool {
        self.extents.is_empty() && self.size == self.origin.entry.size
    }

    /// Whether any of its bytes are in the journal.
    pub(in crate::volume) fn has_data(&self) -> bool {
        self.staged > 0
    }

    /// Whether any of its bytes are those of its origin.
    pub(in crate::volume) fn needs_origin(&self) -> bool {
        self.spans(0..self.size).iter().any(|span| matches!(span, Span::Stored(_)))
    }

    /// Applies a fill from the frame at `made`.
    pub(super) fn fill(&mut self, fill: &Fill, made: u64, data: Option<Data>) {
        self.cover(fill.range.start, Extent { end: fill.range.end, made, data });
        self.size = fill.size;
        self.metadata.touch(fill.now_ns);
    }

    /// Lays an extent over the others.
    pub(super) fn cover(&mut self, start: u64, new: Extent) {
        if start >= new.end {
            return;
        }
        self.split_at(start);
        self.split_at(new.end);
        while let Some((&hidden, old)) = self.extents.range(start..new.end).next() {
            self.staged -= staged(hidden, old);
            self.extents.remove(&hidden);
        }
        self.staged += staged(start, &new);
        self.extents.insert(start, new);
    }

    fn split_at(&mut self, offset: u64) {
        if let Some((start, extent)) = self.extents.range_mut(..offset).next_back()
            && extent.end > offset
        {
            let rest = Extent { data: extent.data.as_ref().map(|data| data.skip(offset - start)), ..*extent };
            extent.end = offset;
            self.extents.insert(offset, rest);
        }
    }

    /// Takes a new origin, which is this draft as it was at the journal's position `frozen`.
    pub(super) fn rebase(&mut self, origin: Arc<Origin>, frozen: u64) {
        self.origin = origin;
        self.extents.retain(|_, extent| extent.made >= frozen);
        self.staged = self.extents.iter().map(|(start, extent)| staged(*start, extent)).sum();
    }

    /// Where the bytes of a range are, in order, up to the end of the file.
    pub(in crate::volume) fn spans(&self, range: Range<u64>) -> Vec<Span<Data>> {
        let mut at = range.start;
        let end = range.end.min(self.size);
        let mut spans = Vec::new();
        while at < end {
            let over = self.extents.range(..=at).next_back().filter(|(_, extent)| extent.end > at);
            let next = self.extents.range(at + 1..).next().map_or(end, |(start, _)| end.min(*start));
            let stored = self.origin.entry.size;
            let to = next.min(over.map_or(if at < stored { stored } else { end }, |(_, extent)| extent.end));
            spans.push(match over {
                Some((start, Extent { data: Some(data), .. })) => Span::Local(data.skip(at - start), to - at),
                None if at < stored => Span::Stored(at..to),
                _ => Span::Zeros(to - at),
            });
            at = to;
        }
        spans
    }
}

fn staged(start: u64, extent: &Extent) -> u64 {
    if extent.data.is_some() { extent.end - start } else { 0 }
}
