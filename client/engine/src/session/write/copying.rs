//! Uploads a file that is streamed from another vault. The file is chunked exactly as a backup would chunk it, so the
//! next backup deduplicates against it.

use std::io::Cursor;

use bytes::BytesMut;

use super::chunks::FileChunks;
use super::resumable::PackedFile;
use super::writer::{CHECKPOINT_INTERVAL, Writer};
use crate::session::{FileStream, Progress, SessionError};
use crate::vault::chunker::{CHUNK_FIRST, CHUNK_MAX, CHUNK_MIN, Chunker};
use crate::vault::entry::{Content, Entry};

/// A file that is being copied.
pub(crate) struct StreamedFile {
    pub(crate) chunks: FileChunks,
    /// Bytes that have been fetched but not yet cut into chunks.
    buffer: BytesMut,
    /// The number of bytes that remain to be fetched.
    remaining: u64,
}

impl StreamedFile {
    /// Continues the copy of a `file` whose beginning is already stored in `chunks`.
    pub(crate) fn resume(chunks: FileChunks, file: &Entry) -> Self {
        Self { remaining: file.size.saturating_sub(chunks.size()), chunks, buffer: BytesMut::new() }
    }

    /// Buffers enough of the stream to determine the next chunk boundary.
    async fn fill(&mut self, stream: &mut FileStream) -> Result<(), SessionError> {
        while self.remaining > 0 && self.buffer.len() < CHUNK_MAX {
            self.buffer.extend_from_slice(&stream.next_bytes_of_file(&mut self.remaining).await?);
        }
        Ok(())
    }
}

/// Uploads more of `file`, whose bytes are the next in `stream`; `copying` has the progress so far. Returns `None` if a
/// periodic commit is due before the file's end. The caller then commits and calls this again.
pub(crate) async fn upload_streamed(
    writer: &mut Writer,
    (file, copying): (&Entry, &mut StreamedFile),
    stream: &mut FileStream,
    progress: &Progress,
) -> Result<Option<PackedFile>, SessionError> {
    copying.fill(stream).await?;
    if matches!(file.content, Content::Inline(_)) {
        return Ok(Some(PackedFile::Finished(file.clone())));
    }
    if file.size <= CHUNK_MIN as u64 {
        let source = writer.prepare(Cursor::new(copying.buffer.split()));
        return Ok(Some(PackedFile::Finished(writer.upload_prepared(source, None, progress).await?.0)));
    }
    let chunker = Chunker::new(writer.session.inner.keys.chunking_seed());
    // As in a backup, the first chunk has a fixed length, and the others are content-defined.
    let cut = |streamed: &StreamedFile| {
        if streamed.chunks.size() == 0 {
            Some(CHUNK_FIRST)
        } else {
            chunker.cut(&streamed.buffer, streamed.remaining == 0)
        }
    };
    while let Some(len) = cut(copying) {
        let chunk = writer.upload.upload_chunk(copying.buffer.split_to(len).freeze(), progress).await?;
        copying.chunks.push(&mut writer.upload, chunk).await?;
        writer.upload.report_progress(progress);
        if copying.remaining > 0 && writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
            return Ok(None);
        }
        copying.fill(stream).await?;
    }
    Ok(Some(PackedFile::NeedsChunkList(std::mem::take(&mut copying.chunks.content))))
}
