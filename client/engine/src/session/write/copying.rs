//! Stores a file that comes from another vault. It gets the cuts that a backup of it would, so the next one finds them.

use std::io::Cursor;

use bytes::BytesMut;

use super::writer::Writer;
use crate::session::{FileStream, Progress, SessionError};
use crate::vault::chunker::{CHUNK_FIRST, CHUNK_MAX, CHUNK_MIN, Chunker};
use crate::vault::content::ContentBuilder;
use crate::vault::entry::{Content, Entry};

impl Writer {
    /// Uploads the bytes of `file`, which are the next in `stream`. Returns its entry for this vault.
    pub(crate) async fn copy_in(
        &mut self,
        file: Entry,
        stream: &mut FileStream,
        progress: &Progress,
    ) -> Result<Entry, SessionError> {
        let (mut ahead, mut left) = (BytesMut::new(), file.size);
        fill(&mut ahead, &mut left, stream).await?;
        if matches!(file.content, Content::Inline(_)) {
            return Ok(file);
        }
        if ahead.len() <= CHUNK_MIN {
            let (small, _) = self.take(self.prepare(Cursor::new(ahead)), None, progress).await?;
            return Ok(Entry { content: small.content, ..file });
        }
        let (chunker, mut content) = (Chunker::new(self.session.inner.keys.chunking_seed()), ContentBuilder::new());
        let mut cut = Some(CHUNK_FIRST);
        while let Some(len) = cut {
            let chunk = self.upload.chunk(ahead.split_to(len).freeze(), progress).await?;
            content.push_ref(&mut self.upload, chunk).await?;
            self.upload.report(progress);
            fill(&mut ahead, &mut left, stream).await?;
            cut = chunker.cut(&ahead, left == 0);
        }
        let (size, content) = content.finish(&mut self.upload).await?;
        Ok(Entry { size, content, ..file })
    }
}

/// Reads on until the next cut is certain.
async fn fill(ahead: &mut BytesMut, left: &mut u64, stream: &mut FileStream) -> Result<(), SessionError> {
    while *left > 0 && ahead.len() < CHUNK_MAX {
        ahead.extend_from_slice(&stream.next_of(left).await?);
    }
    Ok(())
}
