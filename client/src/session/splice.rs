//! Builds a file's new content from ranges of its stored version and from local bytes.
//!
//! Chunks and chunk lists that did not change are referenced again, unread. A chunk that changed in part is fetched.

use std::collections::VecDeque;
use std::io::{self, Cursor, Read};
use std::ops::Range;

use bytes::Bytes;

use super::holes::Holes;
use super::writer::Writer;
use super::{Progress, SessionError};
use crate::vault::VaultError;
use crate::vault::content::{ContentBuilder, Piece, Pieces};
use crate::vault::entry::{ChunkRef, Content, Entry};

/// Most fetched bytes that wait in memory.
const FETCHED_LIMIT: usize = 16 << 20;

/// A shorter chunk is joined with the bytes that follow it, if it is still in memory. A log would otherwise get a tiny
/// chunk with each commit.
const SHORT: u64 = 64 << 10;

/// A stretch of a file.
pub enum Span<R> {
    /// This range of the stored version.
    Stored(Range<u64>),
    /// So many zeros.
    Zeros(u64),
    /// So many local bytes.
    Local(R, u64),
}

/// The stored version that spans refer to.
#[derive(Clone, Copy)]
pub struct Former<'a> {
    /// Its entry.
    pub entry: &'a Entry,
    /// No prune has condemned its chunks. Otherwise they are fetched from the trash and stored again.
    pub is_alive: bool,
}

/// The bytes between two unchanged chunks.
#[derive(Default)]
struct Run {
    /// Sources with their remaining lengths. `None` gives zeros.
    parts: VecDeque<(Option<Box<dyn Read + Send>>, u64)>,
    fetched: usize,
}

impl Run {
    fn push_bytes(&mut self, bytes: &[u8]) {
        self.fetched += bytes.len();
        self.parts.push_back((Some(Box::new(Cursor::new(bytes.to_vec()))), bytes.len() as u64));
    }
}

impl Read for Run {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some((_, 0)) = self.parts.front() {
            self.parts.pop_front();
        }
        let Some((source, left)) = self.parts.front_mut() else { return Ok(0) };
        let len = (*left).min(buffer.len() as u64) as usize;
        match source {
            Some(source) => source.read_exact(&mut buffer[..len])?,
            None => buffer[..len].fill(0),
        }
        *left -= len as u64;
        Ok(len)
    }
}

impl Holes for Run {
    fn skip_zeros(&mut self, block: usize, most: usize) -> io::Result<usize> {
        let Some((None, left)) = self.parts.front_mut() else { return Ok(0) };
        let count = (*left / block as u64).min(most as u64);
        *left -= count * block as u64;
        Ok(count as usize)
    }
}

/// A file that is being built.
struct Splice<'a> {
    writer: &'a mut Writer,
    file: ContentBuilder,
    run: Run,
    progress: &'a Progress,
}

impl Writer {
    /// Uploads the spans as one file and returns its size and content, for [`Writer::put_entry`]. A file that is
    /// written anew skips the chunks of the entry that it `replaces`.
    pub async fn splice<R: Read + Send + 'static>(
        &mut self,
        former: Former<'_>,
        spans: Vec<Span<R>>,
        replaces: Option<&Entry>,
        progress: &Progress,
    ) -> Result<(u64, Content), SessionError> {
        let mut splice = Splice { writer: self, file: ContentBuilder::new(), run: Run::default(), progress };
        for span in spans {
            match span {
                Span::Stored(range) => splice.keep(former, range).await?,
                Span::Zeros(len) => splice.run.parts.push_back((None, len)),
                Span::Local(source, len) => splice.run.parts.push_back((Some(Box::new(source)), len)),
            }
        }
        if splice.file.is_empty() {
            let source = splice.writer.prepare_sparse(splice.run).ready().await?;
            let (entry, _) = self.upload.file(source, replaces, progress).await?;
            return Ok((entry.size, entry.content));
        }
        splice.end_run().await?;
        Ok(splice.file.finish(&mut splice.writer.upload).await?)
    }
}

impl Splice<'_> {
    async fn keep(&mut self, former: Former<'_>, range: Range<u64>) -> Result<(), SessionError> {
        let inner = self.writer.session.inner.clone();
        let (mut pieces, mut left) = (Pieces::new(former.entry, range.clone()), range.end - range.start);
        loop {
            while former.is_alive
                && let Some((list, depth)) = pieces.next_list(&self.writer.upload, &inner.keys).await?
            {
                left -= list.size;
                self.reuse(list, depth).await?;
            }
            let Some(piece) = pieces.next(&self.writer.upload, &inner.keys).await? else { return Ok(()) };
            left -= piece.size() as u64;
            match piece {
                Piece::Inline(bytes) => self.run.push_bytes(&bytes),
                Piece::Chunk { chunk, from, to } => {
                    let grows = left == 0 && chunk.size < SHORT && inner.fetcher.kept(&chunk.pointer.hash).is_some();
                    if former.is_alive && (to - from) as u64 == chunk.size && !grows {
                        self.reuse(chunk, 0).await?;
                        continue;
                    }
                    if self.run.fetched >= FETCHED_LIMIT {
                        self.end_run().await?;
                    }
                    let plain = inner.fetcher.chunk(&chunk).await?;
                    let short = VaultError::WrongId("a chunk shorter than its reference says");
                    self.run.push_bytes(plain.get(from..to).ok_or(short)?);
                }
            }
        }
    }

    async fn reuse(&mut self, item: ChunkRef, depth: u8) -> Result<(), SessionError> {
        self.end_run().await?;
        Ok(self.file.push_at(&mut self.writer.upload, item, depth).await?)
    }

    async fn end_run(&mut self) -> Result<(), SessionError> {
        let mut run = std::mem::take(&mut self.run);
        match run.parts.iter().map(|(_, len)| len).sum() {
            0 => Ok(()),
            1..SHORT => {
                let (inner, mut plain) = (self.writer.session.inner.clone(), Vec::new());
                let read = inner.executor.run(move || run.read_to_end(&mut plain).map(|_| Bytes::from(plain)));
                let plain = read.await?.map_err(SessionError::Source)?;
                let chunk = self.writer.upload.chunk(plain.clone(), self.progress).await?;
                inner.fetcher.keep(chunk.pointer.hash, plain);
                Ok(self.file.push_ref(&mut self.writer.upload, chunk).await?)
            }
            _ => {
                let source = self.writer.prepare_sparse(run).ready().await?;
                self.writer.upload.append(source, &mut self.file, self.progress).await.map(drop)
            }
        }
    }
}
