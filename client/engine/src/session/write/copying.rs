//! Uploads a file that is streamed from another vault. The file is chunked exactly as a backup would chunk it, so the
//! next backup deduplicates against it.

use std::io::Cursor;

use bytes::BytesMut;

use super::chunks::Chunks;
use super::unfinished::Taken;
use super::writer::{CHECKPOINT_INTERVAL, Writer};
use crate::session::{FileStream, Progress, SessionError};
use crate::vault::chunker::{CHUNK_FIRST, CHUNK_MAX, CHUNK_MIN, Chunker};
use crate::vault::entry::{Content, Entry};

/// A file that is being copied.
pub(crate) struct Copying {
    pub(crate) chunks: Chunks,
    /// Bytes that have been fetched but not yet cut into chunks.
    ahead: BytesMut,
    /// The number of bytes that remain to be fetched.
    left: u64,
}

impl Copying {
    /// Continues the copy of a `file` whose beginning is already stored in `chunks`.
    pub(crate) fn after(chunks: Chunks, file: &Entry) -> Self {
        Self { left: file.size.saturating_sub(chunks.size()), chunks, ahead: BytesMut::new() }
    }

    /// Buffers enough of the stream to determine the next chunk boundary.
    async fn fill(&mut self, stream: &mut FileStream) -> Result<(), SessionError> {
        while self.left > 0 && self.ahead.len() < CHUNK_MAX {
            self.ahead.extend_from_slice(&stream.next_of(&mut self.left).await?);
        }
        Ok(())
    }
}

/// Uploads more of `file`, whose bytes are the next in `stream`. Returns `None` if a checkpoint is due first.
pub(crate) async fn copy_in(
    writer: &mut Writer,
    (file, copying): (&Entry, &mut Copying),
    stream: &mut FileStream,
    progress: &Progress,
) -> Result<Option<Taken>, SessionError> {
    copying.fill(stream).await?;
    if matches!(file.content, Content::Inline(_)) {
        return Ok(Some(Taken::Whole(file.clone())));
    }
    if file.size <= CHUNK_MIN as u64 {
        let source = writer.prepare(Cursor::new(copying.ahead.split()));
        return Ok(Some(Taken::Whole(writer.take(source, None, progress).await?.0)));
    }
    let chunker = Chunker::new(writer.session.inner.keys.chunking_seed());
    let cut =
        |it: &Copying| if it.chunks.size() == 0 { Some(CHUNK_FIRST) } else { chunker.cut(&it.ahead, it.left == 0) };
    while let Some(len) = cut(copying) {
        let chunk = writer.upload.chunk(copying.ahead.split_to(len).freeze(), progress).await?;
        copying.chunks.push(&mut writer.upload, chunk).await?;
        writer.upload.report(progress);
        if copying.left > 0 && writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
            return Ok(None);
        }
        copying.fill(stream).await?;
    }
    Ok(Some(Taken::Chunks(std::mem::take(&mut copying.chunks.content))))
}
