//! Builds a file's new content from ranges of its stored version and from local bytes. The mount uses this to commit
//! edits.
//!
//! Chunks and chunk lists that did not change are referenced again, unread. A chunk that changed in part is fetched.
//!
//! The new content is given as a sequence of *spans*. A stored chunk is *alive* if no prune has dropped it. *Salvaging*
//! handles the others: it uses their new locations, or zeros if the user accepts the loss.

use std::collections::VecDeque;
use std::io;
use std::io::{Cursor, Read};
use std::ops::Range;

use bytes::Bytes;
use potluck_proto::id::StripeId;

use super::writer::Writer;
use crate::session::read::holes::SparseRead;
use crate::session::read::reader::{ChunkLocations, SalvageOptions};
use crate::session::{Progress, SessionError, is_loss};
use crate::vault::content::{ContentBuilder, FilePart, FileParts};
use crate::vault::entry::{ChunkRef, Content, Entry, LIST_DEPTH_LIMIT};

/// Most fetched bytes that wait in memory.
const FETCHED_LIMIT: usize = 16 << 20;

/// A shorter chunk is merged with the bytes that follow it, if it is still in memory. A log file would otherwise get a
/// tiny chunk with each commit.
const SHORT_CHUNK_LEN: u64 = 64 << 10;

/// A part of a file's new content.
pub(crate) enum FileSpan<R> {
    /// This range of the stored version.
    Stored(Range<u64>),
    /// This many zeros.
    Zeros(u64),
    /// This many bytes from a local source.
    Local(R, u64),
}

/// The stored version that spans refer to.
#[derive(Clone, Copy)]
pub(crate) struct StoredVersion<'a> {
    /// Its entry.
    pub(crate) entry: &'a Entry,
    /// Whether no prune has unreferenced its chunks. Otherwise they are fetched from the trash and stored again.
    pub(crate) is_alive: bool,
}

/// The bytes between two unchanged chunks, which must be uploaded.
#[derive(Default)]
struct PendingBytes {
    /// Sources with their remaining lengths. `None` gives zeros.
    parts: VecDeque<(Option<Box<dyn Read + Send>>, u64)>,
    /// Bytes in `parts` that were fetched and are held in memory.
    fetched: usize,
}

impl PendingBytes {
    fn push_bytes(&mut self, bytes: &[u8]) {
        self.fetched += bytes.len();
        self.parts.push_back((Some(Box::new(Cursor::new(bytes.to_vec()))), bytes.len() as u64));
    }
}

impl Read for PendingBytes {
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

impl SparseRead for PendingBytes {
    fn skip_zeros(&mut self, block: usize, most: usize) -> io::Result<usize> {
        let Some((None, left)) = self.parts.front_mut() else { return Ok(0) };
        let count = (*left / block as u64).min(most as u64);
        *left -= count * block as u64;
        Ok(count as usize)
    }
}

/// A file that is being built.
struct Splice<'a, 'b> {
    writer: &'a mut Writer,
    /// The references to the new file's chunks so far.
    file: ContentBuilder,
    /// The bytes that follow those chunks, and are not uploaded yet.
    run: PendingBytes,
    progress: &'a Progress,
    salvage: &'a mut SalvageOptions<'b>,
    /// The last stripe that was checked with the nodes, and whether it is missing.
    last_checked: Option<(StripeId, bool)>,
}

/// Uploads the spans as one file and returns its size and content, for [`Writer::put_entry`]. `Stored` spans refer to
/// `former`. A file that is written from scratch is deduplicated against the entry that it `replaces`.
pub(crate) async fn splice<R: Read + Send + 'static>(
    writer: &mut Writer,
    former: StoredVersion<'_>,
    spans: Vec<FileSpan<R>>,
    replaces: Option<&Entry>,
    progress: &Progress,
) -> Result<(u64, Content), SessionError> {
    splice_with_salvage(writer, &mut SalvageOptions::default(), former, spans, replaces, progress).await
}

/// Like `splice`, for a stored version that may have been moved or lost in part.
pub(crate) async fn splice_with_salvage<R: Read + Send + 'static>(
    writer: &mut Writer,
    salvage: &mut SalvageOptions<'_>,
    former: StoredVersion<'_>,
    spans: Vec<FileSpan<R>>,
    replaces: Option<&Entry>,
    progress: &Progress,
) -> Result<(u64, Content), SessionError> {
    let mut splice = Splice {
        writer,
        file: ContentBuilder::new(),
        run: PendingBytes::default(),
        progress,
        salvage,
        last_checked: None,
    };
    for span in spans {
        match span {
            FileSpan::Stored(range) => splice.keep(former, range).await?,
            FileSpan::Zeros(len) => splice.run.parts.push_back((None, len)),
            FileSpan::Local(source, len) => splice.run.parts.push_back((Some(Box::new(source)), len)),
        }
    }
    if splice.file.is_empty() {
        let source = splice.writer.prepare_sparse(splice.run).ready().await?;
        let (entry, _) = writer.upload.upload_file(source, replaces, progress).await?;
        return Ok((entry.size, entry.content));
    }
    splice.upload_pending().await?;
    Ok(splice.file.finish(&mut splice.writer.upload).await?)
}

/// Concatenates ranges of live files, and returns the size and content of the result.
pub(super) async fn concatenate(
    writer: &mut Writer,
    parts: &[(Entry, Range<u64>)],
) -> Result<(u64, Content), SessionError> {
    let progress = &Progress::default();
    let salvage = &mut SalvageOptions::default();
    let mut splice = Splice {
        writer,
        file: ContentBuilder::new(),
        run: PendingBytes::default(),
        progress,
        salvage,
        last_checked: None,
    };
    for (entry, range) in parts {
        match &entry.content {
            // Reference a whole file's chunk list as it is, if there is depth left for the lists above it.
            Content::List { list, depth } if *range == (0..entry.size) && *depth < LIST_DEPTH_LIMIT - 2 => {
                splice.reuse(list.clone(), *depth).await?;
            }
            // Flatten the list. Repeated concatenation would otherwise nest lists too deeply.
            Content::List { .. } => {
                let mut pieces = FileParts::new(entry, range.clone());
                let inner = splice.writer.session.inner.clone();
                while let Some(piece) = pieces.next(&splice.writer.upload, &inner.keys).await? {
                    splice.append_part(piece, true, false).await?;
                }
            }
            _ => splice.keep(StoredVersion { entry, is_alive: true }, range.clone()).await?,
        }
    }
    splice.upload_pending().await?;
    Ok(splice.file.finish(&mut splice.writer.upload).await?)
}

impl Splice<'_, '_> {
    /// Appends a range of the stored version, reusing whole chunk lists where possible.
    async fn keep(&mut self, former: StoredVersion<'_>, range: Range<u64>) -> Result<(), SessionError> {
        let inner = self.writer.session.inner.clone();
        let mut pieces = FileParts::new(former.entry, range.clone());
        let mut left = range.end - range.start;
        while left > 0 {
            let list = if former.is_alive && !self.salvage.accepts_loss {
                pieces.next_list(&self.writer.upload, &inner.keys).await
            } else {
                Ok(None)
            };
            let piece = match list {
                Ok(Some((list, depth))) => {
                    left -= list.size;
                    self.reuse(list, depth).await?;
                    continue;
                }
                Ok(None) => pieces.next(&self.writer.upload, &inner.keys).await,
                Err(error) => Err(error),
            };
            match piece {
                Ok(None) => break,
                Ok(Some(piece)) => {
                    left -= piece.size() as u64;
                    self.append_part(piece, former.is_alive, left == 0).await?;
                }
                Err(error) => {
                    let len = pieces.skip();
                    left -= len;
                    self.zero_fill_lost(error.into(), former.is_alive, len)?;
                }
            }
        }
        Ok(())
    }

    /// Appends a part of one chunk: by reference if the whole chunk can be reused, and otherwise by fetching its bytes.
    /// `is_last` says that the part ends its span.
    async fn append_part(&mut self, piece: FilePart, is_alive: bool, is_last: bool) -> Result<(), SessionError> {
        let (chunk, from, to) = match piece {
            FilePart::Chunk { chunk, from, to } => (chunk, from, to),
            FilePart::Inline(bytes) => {
                self.run.push_bytes(&bytes);
                return Ok(());
            }
        };
        let moved = if is_alive { None } else { self.salvage.locations.and_then(|found| found.chunk(&chunk)).cloned() };
        let is_alive = is_alive || moved.is_some();
        let chunk = moved.unwrap_or(chunk);
        let inner = self.writer.session.inner.clone();
        // A short last chunk is not reused, so that it merges with the following bytes. See `SHORT_CHUNK_LEN`.
        let grows = is_last && chunk.size < SHORT_CHUNK_LEN && inner.fetcher.kept(&chunk.pointer.hash).is_some();
        if is_alive && (to - from) as u64 == chunk.size && !grows && !self.is_accepted_loss(&chunk).await {
            return self.reuse(chunk, 0).await;
        }
        if self.run.fetched >= FETCHED_LIMIT {
            self.upload_pending().await?;
        }
        match inner.fetcher.chunk_range(&chunk, from..to).await {
            Ok(plain) => self.run.push_bytes(&plain),
            Err(error) => self.zero_fill_lost(error, is_alive, (to - from) as u64)?,
        }
        Ok(())
    }

    /// Returns whether the user accepts losses and this chunk's stripe is missing. Reusing it would damage the new
    /// version.
    async fn is_accepted_loss(&mut self, chunk: &ChunkRef) -> bool {
        if !self.salvage.accepts_loss {
            return false;
        }
        let Ok(at) = chunk.pointer.sealed() else { return false };
        if self.last_checked.is_none_or(|(stripe, _)| stripe != at.stripe) {
            let missing = self.writer.session.cluster().auditor().find_missing(&[at.stripe]).await;
            self.last_checked = Some((at.stripe, missing.silent.is_empty() && !missing.stripes.is_empty()));
        }
        self.last_checked.is_some_and(|(_, is_missing)| is_missing)
    }

    /// Substitutes zeros for unreadable bytes, if they are lost for good and the user accepts that. Fails otherwise.
    fn zero_fill_lost(&mut self, error: SessionError, is_alive: bool, len: u64) -> Result<(), SessionError> {
        // Data is lost for good if a complete search of the vault did not find it, or if all nodes answer.
        let is_dropped = !is_alive && self.salvage.locations.is_some_and(ChunkLocations::is_complete);
        let may_return = !is_dropped && !self.writer.session.cluster().unresponsive_nodes().is_empty();
        if !self.salvage.accepts_loss || !is_loss(&error) || may_return {
            return Err(error);
        }
        self.salvage.lost_bytes += len;
        self.run.parts.push_back((None, len));
        Ok(())
    }

    /// Appends a reference to a stored chunk (`depth` 0) or chunk list, after uploading the pending bytes.
    async fn reuse(&mut self, item: ChunkRef, depth: u8) -> Result<(), SessionError> {
        self.upload_pending().await?;
        Ok(self.file.push_at(&mut self.writer.upload, item, depth).await?)
    }

    /// Uploads the bytes collected since the last reused chunk.
    async fn upload_pending(&mut self) -> Result<(), SessionError> {
        let mut run = std::mem::take(&mut self.run);
        match run.parts.iter().map(|(_, len)| len).sum() {
            0 => Ok(()),
            1..SHORT_CHUNK_LEN => {
                let inner = self.writer.session.inner.clone();
                let mut plain = Vec::new();
                let read = inner.executor.run(move || run.read_to_end(&mut plain).map(|_| Bytes::from(plain)));
                let plain = read.await?.map_err(SessionError::Source)?;
                let chunk = self.writer.upload.upload_chunk(plain.clone(), self.progress).await?;
                // Keep the short chunk in memory, so that the next commit can extend it without a fetch.
                inner.fetcher.cache(chunk.pointer.hash, plain);
                Ok(self.file.push_ref(&mut self.writer.upload, chunk).await?)
            }
            _ => {
                let source = self.writer.prepare_sparse(run).ready().await?;
                self.writer.upload.append(source, &mut self.file, self.progress).await.map(drop)
            }
        }
    }
}
