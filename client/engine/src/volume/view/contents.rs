//! A mount's operations on file contents: open, close, write, truncate, allocate, and locating the bytes for a read.
//!
//! A file is a *draft*: a stored entry (its *origin*) plus the ranges written over it. An edit is *staged*: appended to
//! the local journal of uncommitted changes, under the file's *key* (its path). `resolve_or_detach` returns an inode's
//! key and draft. There is no key if the file was removed or replaced while it was open.
//!
//! An edit changes a draft in place only if nothing else refers to it, and copies it otherwise (`Arc::make_mut`). An
//! `OpenFile` therefore keeps a draft only while that draft is not staged, or each write would copy it.
//!
//! Operations return an `Interruption` if they fail, or if a part of the vault's tree must be fetched before a retry.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::base::{Interruption, SNAPSHOTS_KEY};
use super::inodes::{NameStatus, ROOT};
use super::{OpenFile, View};
use crate::session::FileSpan;
use crate::vault::chunker::{CHUNK_FIRST, CHUNK_MIN};
use crate::volume::VolumeError;
use crate::volume::staging::{Draft, DraftEdit, DraftOrigin, JournalData, RangeUpdate};

/// The maximum file size in bytes, as on ext4. Even a hole costs a chunk reference for every 2 MiB.
const SIZE_LIMIT: u64 = 16 << 40;

/// An edit with this range zeroes nothing, and only sets the file's size.
const EMPTY_RANGE: Range<u64> = 0..0;

/// What a program may do with an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// It can only read.
    Read,
    /// It can write, and perhaps read.
    Write,
    /// It has created the file, and can only write.
    CreateWriteOnly,
}

/// Returns the range of `len` bytes at `offset`. Fails if it ends beyond the largest file size.
fn checked_range(offset: u64, len: u64) -> Result<Range<u64>, VolumeError> {
    Ok(offset..offset.checked_add(len).filter(|end| *end <= SIZE_LIMIT).ok_or(VolumeError::TooLarge)?)
}

/// What [`View::allocate`] does to its range.
#[derive(Debug, Clone, Copy)]
pub struct Allocation {
    /// The range is overwritten with zeros.
    pub zeroes: bool,
    /// The file does not grow, even if the range extends past its end.
    pub keeps_size: bool,
}

impl View {
    /// Opens a file. Its content stays the same until it is closed, whatever other devices do.
    ///
    /// Returns whether the handle should bypass the kernel's page cache and read-ahead.
    pub fn open(&mut self, ino: u64, access: OpenMode) -> Result<bool, Interruption> {
        let (key, draft) = self.resolve_or_detach(ino)?;
        let is_in_snapshot = self.is_in_snapshot(ino, key.as_deref());
        let is_writer = access != OpenMode::Read;
        if is_writer && (is_in_snapshot || self.overlay.staging.is_none()) {
            return Err(VolumeError::ReadOnly.into());
        }
        let is_streamed = self.decide_streaming(ino, &draft, access);
        let open_file = self.open_files.entry(ino).or_insert(OpenFile {
            draft: if draft.is_staged() { None } else { Some(draft) },
            is_in_snapshot,
            is_write_only: access == OpenMode::CreateWriteOnly,
            ..OpenFile::default()
        });
        open_file.handles += 1;
        open_file.writers += u64::from(is_writer);
        // A write-only handle never reads its file back, so it gains nothing from the cache.
        let bypasses_cache = is_streamed || open_file.is_write_only;
        // Unlike other files, SQLite's stay in commits after a truncation, so detect them now.
        if is_writer && let Some(key) = key {
            self.mark_database_journal(ino, &key);
        }
        Ok(bypasses_cache)
    }

    /// Returns whether a file that is being opened should be *streamed*: read without the kernel's read-ahead.
    ///
    /// Most files are read once, or only at their start, and the read-ahead would then fetch a second chunk. So a large
    /// file is streamed until a program opens it for writing, or has read beyond its first chunk.
    fn decide_streaming(&mut self, ino: u64, draft: &Draft, access: OpenMode) -> bool {
        let Some(inode) = self.inodes.get(ino) else { return false };
        if access != OpenMode::Read {
            inode.needs_kernel_cache = true;
        }
        !inode.needs_kernel_cache && draft.size > CHUNK_MIN as u64
    }

    /// Releases a handle that was opened with this `access`.
    pub(in crate::volume) fn close(&mut self, ino: u64, access: OpenMode) {
        let Some(open_file) = self.open_files.get_mut(&ino) else { return };
        open_file.handles = open_file.handles.saturating_sub(1);
        open_file.writers = open_file.writers.saturating_sub(u64::from(access != OpenMode::Read));
        let was_last_writer = access != OpenMode::Read && open_file.writers == 0;
        // A removed file's draft exists nowhere else, so it is kept until the kernel forgets the inode.
        if open_file.handles == 0 && self.inodes.get(ino).is_none_or(|inode| inode.name_status != NameStatus::Removed) {
            self.open_files.remove(&ino);
        }
        if !was_last_writer {
            return;
        }
        // If this was a database, the mount may now show another device's newer version of it.
        self.release_closed_databases();
        // The file is complete now, so the next commit may publish it.
        if let Err(error) = self.finish_file(ino) {
            tracing::warn!(%error, "a file was closed, but the journal could not record that");
        }
    }

    /// Whether an inode, whose key is `key`, belongs to a snapshot.
    pub(super) fn is_in_snapshot(&self, ino: u64, key: Option<&[u8]>) -> bool {
        match key {
            Some(key) => key.starts_with(SNAPSHOTS_KEY),
            None => self.open_files.get(&ino).is_some_and(|open_file| open_file.is_in_snapshot),
        }
    }

    /// Splits a range into spans that are in the local journal, are zeros, or are stored in the vault. Also returns the
    /// origin, from which the stored spans are read.
    pub(in crate::volume) fn spans(
        &mut self,
        ino: u64,
        range: Range<u64>,
    ) -> Result<(Vec<FileSpan<JournalData>>, Arc<DraftOrigin>), Interruption> {
        let (_, draft) = self.resolve_or_detach(ino)?;
        if let Some(inode) = self.inodes.get(ino) {
            inode.needs_kernel_cache |= range.end > CHUNK_FIRST as u64;
        }
        Ok((draft.spans(range), draft.origin.clone()))
    }

    /// Applies the edit that `make_edit` returns for an inode's draft, if it returns one.
    pub(super) fn edit<'a>(
        &mut self,
        ino: u64,
        make_edit: impl FnOnce(&Self, &Draft) -> Result<Option<DraftEdit<'a>>, VolumeError>,
    ) -> Result<(), Interruption> {
        let (mut key, mut draft) = self.resolve_or_detach(ino)?;
        if self.overlay.staging.is_none() || self.is_in_snapshot(ino, key.as_deref()) {
            return Err(VolumeError::ReadOnly.into());
        }
        let Some(edit) = make_edit(self, &draft)? else { return Ok(()) };
        // If another device has replaced a database that is open here, the mount keeps (retains) the old database and
        // its journals in memory. All must be staged before one of them changes, which gives this file a new draft.
        if let Some(current_key) = &key
            && self.overlay.stage_retained(current_key)?
        {
            (key, draft) = self.resolve_or_detach(ino)?;
        }
        // Another device has replaced or removed this open file. Give it a name again, so that the write is not lost.
        let changes_content = !matches!(edit, DraftEdit::SetMetadata(_));
        if key.is_none()
            && changes_content
            && self.inodes.get(ino).is_some_and(|inode| inode.name_status != NameStatus::Removed)
        {
            key = Some(self.restore_name(ino, draft.clone())?);
        }
        self.apply_edit(ino, key, draft, edit)
    }

    /// Applies an edit to an inode's `draft`. It is staged if the inode has a `key`, except for the root folder's
    /// metadata.
    fn apply_edit(
        &mut self,
        ino: u64,
        key: Option<Bytes>,
        draft: Arc<Draft>,
        edit: DraftEdit<'_>,
    ) -> Result<(), Interruption> {
        let now_ms = self.overlay.now_ms();
        let staging = self.overlay.staging.as_mut().ok_or(VolumeError::ReadOnly)?;
        match (key, edit) {
            (_, DraftEdit::SetMetadata(metadata)) if ino == ROOT => Arc::make_mut(&mut self.root).metadata = metadata,
            (Some(key), edit) => {
                staging.edit(key, draft, edit, now_ms)?;
                self.open_files.entry(ino).and_modify(|open_file| open_file.draft = None);
            }
            (None, edit) => {
                // The file has no name, so only its open handles see the edit. Drop this reference to avoid a copy.
                drop(draft);
                let open_draft = self.open_files.get_mut(&ino).and_then(|open_file| open_file.draft.as_mut());
                staging.edit_unnamed(Arc::make_mut(open_draft.ok_or(VolumeError::Stale)?), edit)?;
            }
        }
        Ok(())
    }

    /// Stages a write.
    pub fn write(&mut self, ino: u64, offset: u64, bytes: &[u8]) -> Result<(), Interruption> {
        let range = checked_range(offset, bytes.len() as u64)?;
        let now_ns = self.overlay.now_ns;
        self.edit(ino, |_, draft| {
            Ok(Some(DraftEdit::Write(RangeUpdate { size: draft.size.max(range.end), range, now_ns }, bytes)))
        })
    }

    /// Sets a file's size. Shrinking a file that is open for writing begins a new version, which other devices see only
    /// after it has been closed or synced.
    pub(super) fn truncate(&mut self, ino: u64, size: u64) -> Result<(), Interruption> {
        let size = checked_range(0, size)?.end;
        let now_ns = self.overlay.now_ns;
        let past_new_end = size..u64::MAX;
        let update = RangeUpdate { range: past_new_end, size, now_ns };
        self.edit(ino, |view, draft| {
            let begins_version = (size < draft.size || size == 0) && view.is_open_for_rewriting(ino);
            Ok(Some(if begins_version { DraftEdit::TruncateToRewrite(update) } else { DraftEdit::Zero(update) }))
        })
    }

    /// Extends a file or zeroes a range. It reserves no space.
    pub fn allocate(&mut self, ino: u64, offset: u64, len: u64, allocation: Allocation) -> Result<(), Interruption> {
        let range = checked_range(offset, len)?;
        let now_ns = self.overlay.now_ns;
        self.edit(ino, |_, draft| {
            let size = if allocation.keeps_size { draft.size } else { draft.size.max(range.end) };
            let range = if allocation.zeroes { range } else { EMPTY_RANGE };
            let has_effect = size != draft.size || !range.is_empty();
            Ok(has_effect.then_some(DraftEdit::Zero(RangeUpdate { range, size, now_ns })))
        })
    }
}
