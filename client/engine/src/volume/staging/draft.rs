//! A *draft* is a file, folder or symlink as the mount shows it. It consists of an *origin*, the stored entry that it
//! is based on, and *extents*, the ranges that have been written over the origin since.
//!
//! A draft only records where its bytes are: in the vault, or in the *journal*, the local log of uncommitted (*staged*)
//! changes. Each write is one *frame* of that log, and a *position* is an offset in it. This module does no I/O.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use potluck_proto::id::Digest;

use super::journal::JournalData;
use crate::file_group::FileGroup;
use crate::session::FileSpan;
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};

/// A hash that identifies an entry's content, independent of its metadata and of where its chunks are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::volume) struct ContentVersion(pub(super) u64);

impl ContentVersion {
    /// All folders have the same version, as their entries have no content.
    pub(in crate::volume) const FOLDER: Self = Self(0);

    /// Stands for "no file" where a version is required, as when a commit records that it has sent a removal.
    pub(in crate::volume) const ABSENT: Self = Self(u64::MAX);

    /// A version that matches no content. A change that is based on it conflicts with whatever the vault has.
    pub(super) const UNKNOWN: Self = Self(u64::MAX - 1);

    /// Whether a file with this version at the path `member` holds data of its group. The files that a program creates
    /// merely by reading, such as SQLite's `-shm` file or an empty journal, do not.
    pub(in crate::volume) fn is_significant_in(self, group: &FileGroup, member: &[u8]) -> bool {
        static EMPTY: LazyLock<ContentVersion> =
            LazyLock::new(|| ContentVersion::of(&Entry::inline(EntryKind::File, "")));
        // A version does not reveal the size, but the group only needs to know whether the file is empty.
        let min_size = if self == *EMPTY { 0 } else { 1 };
        group.is_significant(member, min_size)
    }

    pub(in crate::volume) fn number(self) -> u64 {
        self.0
    }

    /// Hashes an entry's kind, size and content.
    pub(in crate::volume) fn of(entry: &Entry) -> Self {
        if entry.kind == EntryKind::Dir {
            return Self::FOLDER;
        }
        let without_metadata =
            Entry { size: entry.size, content: entry.content.clone(), ..Entry::inline(entry.kind, "") };
        Self(u64::from_le_bytes(blake3::hash(&without_metadata.identity()).as_bytes().as_chunks().0[0]))
    }
}

/// The stored entry that a draft is based on.
pub(in crate::volume) struct DraftOrigin {
    /// The entry's path in the vault. After a prune has moved the chunks, the entry at this path has their new
    /// location.
    pub(in crate::volume) key: Bytes,
    /// The digest of the vault's live set (the last prune's list of needed stripes) when the entry was read. If it is
    /// still the same, no prune has moved the chunks.
    pub(in crate::volume) live_set: Option<Digest>,
    pub(in crate::volume) entry: Entry,
}

/// The fields of an entry other than its kind and content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::volume) struct DraftMetadata {
    pub(in crate::volume) mode: u32,
    pub(in crate::volume) mtime_ns: i64,
    pub(in crate::volume) attributes: Attributes,
}

impl DraftMetadata {
    pub(super) fn of(entry: &Entry) -> Self {
        // Attributes that cannot be decoded must not hide the file.
        Self { mode: entry.mode, mtime_ns: entry.mtime_ns, attributes: Attributes::of(entry).unwrap_or_default() }
    }

    /// Returns `entry` with this metadata.
    pub(in crate::volume) fn apply_to(&self, entry: Entry) -> Entry {
        let mut entry = Entry { mode: self.mode, mtime_ns: self.mtime_ns, ..entry };
        self.attributes.write_to(&mut entry);
        entry
    }

    /// Updates the times after a change of the content.
    pub(in crate::volume) fn touch(&mut self, now_ns: i64) {
        self.mtime_ns = now_ns;
        self.attributes.ctime_ns = now_ns;
    }
}

/// The range and the new file size of a write, a hole or a truncation.
#[derive(Debug, Clone)]
pub(in crate::volume) struct RangeUpdate {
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
    /// The position of the frame that wrote it.
    pub(super) frame_position: u64,
    /// `None` for zeros.
    pub(super) data: Option<JournalData>,
}

/// A file, folder or symlink with its local modifications.
#[derive(Clone)]
pub(in crate::volume) struct Draft {
    /// Identifies the draft across renames. It is `UNSTAGED_ID` until the draft is staged.
    pub(in crate::volume) id: u64,
    /// The version that the draft began with, which local writes leave as it is. The mount compares it with an inode's
    /// version to detect another device's edit.
    pub(in crate::volume) original_version: ContentVersion,
    pub(in crate::volume) origin: Arc<DraftOrigin>,
    pub(in crate::volume) metadata: DraftMetadata,
    pub(in crate::volume) size: u64,
    /// Non-overlapping extents, by their start offsets.
    pub(super) extents: BTreeMap<u64, Extent>,
    /// Bytes in the extents that have data.
    pub(super) staged_bytes: u64,
}

impl Draft {
    /// The ID of a draft that is not staged. It gets a real ID when it is.
    pub(in crate::volume) const UNSTAGED_ID: u64 = 0;

    /// Creates an unmodified draft of a stored entry.
    pub(in crate::volume) fn of(origin: DraftOrigin) -> Self {
        let entry = &origin.entry;
        let original_version = ContentVersion::of(entry);
        let metadata = DraftMetadata::of(entry);
        let size = entry.size;
        Self {
            id: Self::UNSTAGED_ID,
            original_version,
            origin: Arc::new(origin),
            metadata,
            size,
            extents: BTreeMap::new(),
            staged_bytes: 0,
        }
    }

    /// Creates a draft of an entry that is not in the vault.
    pub(in crate::volume) fn new(entry: Entry) -> Self {
        Self::of(DraftOrigin { key: Bytes::new(), live_set: None, entry })
    }

    pub(in crate::volume) fn is_staged(&self) -> bool {
        self.id != Self::UNSTAGED_ID
    }

    pub(in crate::volume) fn kind(&self) -> EntryKind {
        self.origin.entry.kind
    }

    /// Whether its content is still that of its origin.
    pub(in crate::volume) fn has_original_content(&self) -> bool {
        self.extents.is_empty() && self.size == self.origin.entry.size
    }

    /// Whether any of its bytes are in the journal.
    pub(in crate::volume) fn has_data(&self) -> bool {
        self.staged_bytes > 0
    }

    /// Whether any of its bytes are those of its origin.
    pub(in crate::volume) fn needs_origin(&self) -> bool {
        self.spans(0..self.size).iter().any(|span| matches!(span, FileSpan::Stored(_)))
    }

    /// Applies an update from the frame at `frame_position`. Without `data`, the range is zeroed.
    pub(super) fn apply_update(&mut self, update: &RangeUpdate, frame_position: u64, data: Option<JournalData>) {
        self.insert_extent(update.range.start, Extent { end: update.range.end, frame_position, data });
        self.size = update.size;
        self.metadata.touch(update.now_ns);
    }

    /// Inserts an extent, replacing what it overlaps.
    pub(super) fn insert_extent(&mut self, start: u64, extent: Extent) {
        if start >= extent.end {
            return;
        }
        self.split_at(start);
        self.split_at(extent.end);
        while let Some((&overlapped_start, overlapped_extent)) = self.extents.range(start..extent.end).next() {
            self.staged_bytes -= journal_bytes(overlapped_start, overlapped_extent);
            self.extents.remove(&overlapped_start);
        }
        self.staged_bytes += journal_bytes(start, &extent);
        self.extents.insert(start, extent);
    }

    /// Splits the extent that spans `offset`, if there is one, into two that meet there.
    fn split_at(&mut self, offset: u64) {
        if let Some((start, extent)) = self.extents.range_mut(..offset).next_back()
            && extent.end > offset
        {
            let rest = Extent { data: extent.data.as_ref().map(|data| data.skip(offset - start)), ..*extent };
            extent.end = offset;
            self.extents.insert(offset, rest);
        }
    }

    /// Switches to a newly committed origin, which has this draft's content as of journal position
    /// `committed_position`. Only the extents written since then remain.
    pub(super) fn rebase(&mut self, origin: Arc<DraftOrigin>, committed_position: u64) {
        self.origin = origin;
        self.extents.retain(|_, extent| extent.frame_position >= committed_position);
        self.staged_bytes = self.extents.iter().map(|(start, extent)| journal_bytes(*start, extent)).sum();
    }

    /// Returns where the bytes of a range are, in order. The range is clipped to the file's size.
    pub(in crate::volume) fn spans(&self, range: Range<u64>) -> Vec<FileSpan<JournalData>> {
        let mut offset = range.start;
        let end = range.end.min(self.size);
        let mut spans = Vec::new();
        while offset < end {
            // The bytes at `offset` come from an extent, or else from the origin, or beyond its end are zeros. The span
            // lasts until that source ends or the next extent begins.
            let covering_extent = self.extents.range(..=offset).next_back().filter(|(_, extent)| extent.end > offset);
            let next_extent_start = self.extents.range(offset + 1..).next().map_or(end, |(start, _)| end.min(*start));
            let origin_size = self.origin.entry.size;
            let source_end = match covering_extent {
                Some((_, extent)) => extent.end,
                None if offset < origin_size => origin_size,
                None => end,
            };
            let span_end = next_extent_start.min(source_end);
            spans.push(match covering_extent {
                Some((start, Extent { data: Some(data), .. })) => {
                    FileSpan::Local(data.skip(offset - start), span_end - offset)
                }
                None if offset < origin_size => FileSpan::Stored(offset..span_end),
                _ => FileSpan::Zeros(span_end - offset),
            });
            offset = span_end;
        }
        spans
    }
}

/// Returns how many bytes the extent that begins at `start` has in the journal.
fn journal_bytes(start: u64, extent: &Extent) -> u64 {
    if extent.data.is_some() { extent.end - start } else { 0 }
}
