//! Resumable file uploads. An upload can pause for a *checkpoint* (a periodic commit), and a later run can continue
//! from there. A chunk is *packed* once it has been added to a stripe.
//!
//! The caller saves the position in a large file in its *journal*, a local record of the job's progress, as the list of
//! the file's chunk ids so far. A later run looks them up in the deduplication index, which shows whether they are
//! still stored, and reads the file only from the first one that is not.
//!
//! A caller uses the functions in this order:
//!
//! 1. `begin_file` starts the upload.
//! 2. `resume_file` optionally skips what an earlier run has stored.
//! 3. `continue_file` uploads until the file ends or a checkpoint is due, and is called again after each checkpoint.
//! 4. `set_content` puts the result into a tree entry.

use std::io::{self, Read};

use potluck_proto::id::{ChunkId, ID_LEN};

use super::chunks::{FileChunks, journal_key};
use super::sealers::PreparedSource;
use super::writer::{PendingSource, Writer};
use crate::local::catalog::journal::JobJournal;
use crate::session::{Progress, SessionError};
use crate::vault::content::ContentBuilder;
use crate::vault::entry::Entry;

/// A file that is being uploaded.
pub(crate) struct ResumableUpload<R> {
    /// The unread rest of the file, or `None` once it has been read to its end.
    unread_source: Option<PreparedSource<R>>,
    pub(crate) chunks: FileChunks,
}

impl<R> ResumableUpload<R> {
    /// Returns the part of the file that has been packed.
    pub(crate) fn packed_so_far(&self) -> PackedFile {
        PackedFile::NeedsChunkList(self.chunks.content.clone())
    }
}

/// The packed content of a file, or of its beginning.
pub(crate) enum PackedFile {
    /// The entry already has the final size and content, as that of an inline file does.
    Finished(Entry),
    /// The chunks are packed, but their chunk list is not stored yet: see `Writer::add_file_to_draft`.
    NeedsChunkList(ContentBuilder),
}

impl PackedFile {
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Finished(entry) => entry.size,
            Self::NeedsChunkList(content) => content.size(),
        }
    }
}

/// Begins a resumable upload, which deduplicates against the file's `old` version.
pub(crate) async fn begin_file<R: Read + Send + 'static>(
    writer: &mut Writer,
    source: PendingSource<R>,
    old: Option<&Entry>,
    progress: &Progress,
) -> Result<ResumableUpload<R>, SessionError> {
    let source = source.ready().await?;
    // A very short file is stored inline, in its entry, and is charged to the quota here.
    writer.upload.begin_file(source.inline(), old, progress).await?;
    Ok(ResumableUpload { unread_source: Some(source), chunks: FileChunks::default() })
}

/// Restores the position that an earlier run has saved in `journal` under `file_id`, and calls `seek` to move the
/// source there.
pub(crate) async fn resume_file<R: Read>(
    writer: &mut Writer,
    file: &mut ResumableUpload<R>,
    (journal, file_id): (&JobJournal, i64),
    seek: impl FnOnce(&mut R, u64) -> io::Result<()>,
    progress: &Progress,
) -> Result<(), SessionError> {
    // A file of at most one chunk has no position to restore.
    let Some(PreparedSource::ManyChunks(reader)) = &mut file.unread_source else { return Ok(()) };
    file.chunks = saved_chunks(writer, journal, file_id, progress).await?;
    match file.chunks.size() {
        0 => Ok(()),
        offset => reader.restart(|source| seek(source, offset)).map_err(SessionError::Source),
    }
}

/// Returns the first chunks of a file, as far as the journal lists them and the vault still has them.
pub(crate) async fn saved_chunks(
    writer: &mut Writer,
    journal: &JobJournal,
    file_id: i64,
    progress: &Progress,
) -> Result<FileChunks, SessionError> {
    // With `unsaved_ids` set, the ids of further chunks are collected, so that they can be saved too.
    let mut chunks = FileChunks { unsaved_ids: Some(Vec::new()), ..FileChunks::default() };
    while let Some(record) = journal.note(journal_key(journal, file_id, chunks.saved_offset))
        && !record.is_empty()
    {
        // Each record lists the ids of the chunks from one offset on. Use it only if the vault has them all.
        let stored_chunks = record.as_chunks::<ID_LEN>().0.iter().map(|id| writer.upload.reuse(&ChunkId(*id)));
        let Some(stored_chunks) = stored_chunks.collect::<Option<Vec<_>>>() else { break };
        for chunk in stored_chunks {
            Progress::add(&progress.bytes_read, chunk.size);
            chunks.content.push_ref(&mut writer.upload, chunk).await?;
        }
        chunks.saved_offset = chunks.size();
    }
    Ok(chunks)
}

/// Uploads more of a file. Returns `None` if a checkpoint is due before its end.
pub(crate) async fn continue_file<R: Read + Send + 'static>(
    writer: &mut Writer,
    file: &mut ResumableUpload<R>,
    progress: &Progress,
) -> Result<Option<PackedFile>, SessionError> {
    if let Some(source) = file.unread_source.take() {
        if let PreparedSource::Inline(entry) = source {
            return Ok(Some(PackedFile::Finished(entry)));
        }
        let checkpoint_at = writer.next_checkpoint();
        file.unread_source =
            writer.upload.append_until(source, &mut file.chunks, Some(checkpoint_at), progress).await?;
    }
    let has_paused = file.unread_source.is_some();
    if has_paused {
        return Ok(None);
    }
    Ok(Some(PackedFile::NeedsChunkList(std::mem::take(&mut file.chunks.content))))
}

/// Gives an entry the content of a file, and stores its chunk list now.
pub(crate) async fn set_content(writer: &mut Writer, entry: &mut Entry, file: PackedFile) -> Result<(), SessionError> {
    (entry.size, entry.content) = match file {
        PackedFile::Finished(finished) => (finished.size, finished.content),
        PackedFile::NeedsChunkList(content) => content.finish(&mut writer.upload).await?,
    };
    Ok(())
}
