//! Reads a file's contents by range (`FileReader`), and starts the streams that read files sequentially with read-ahead
//! (`FileStream`).
//!
//! A small file's contents are *inline* in its entry. A larger file's entry references its chunks, directly or through
//! a *chunk list*. A chunk's pointer is *sealed* once its stripe is finished and has an id.

mod chunk_group;
mod part_source;
mod stream;

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use potluck_proto::id::StripeId;

use self::part_source::PartSource;
pub use self::stream::FileStream;
use super::ReaderContext;
use super::fetch::slice_chunk;
use super::reader::Reader;
use crate::session::SessionError;
use crate::vault::entry::{ChunkRef, Content, Entry};

/// Most bytes that are read and decrypted at once. The cluster client joins such reads of one stripe.
pub(super) const GROUP_LIMIT: u64 = 4 << 20;

/// Bytes of one file that a stream cannot deliver.
pub(crate) struct UnreadableRange {
    pub(crate) len: u64,
    pub(crate) error: SessionError,
}

/// An item of a stream.
pub(crate) type StreamItem = Result<Bytes, Box<UnreadableRange>>;

/// An open file.
#[derive(Clone)]
pub struct FileReader {
    reader: Reader,
    entry: Entry,
}

impl FileReader {
    /// Bytes in the file.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.entry.size
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the file. Recently read chunks are cached.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes, SessionError> {
        let mut position = offset.min(self.size());
        let end = offset.saturating_add(len as u64).min(self.size());
        if let Content::Inline(bytes) = &self.entry.content {
            return slice_chunk(bytes, position as usize, end as usize);
        }
        let mut parts = Vec::new();
        while position < end {
            let (chunk_start, chunk) = self.chunk_at(position).await?;
            if position == 0 {
                // A program that reads many small files makes the fetcher prefetch their neighbours.
                self.shared().fetcher.report_file_start(self.size(), &chunk).await;
            }
            let end_in_chunk = chunk.size.min(end - chunk_start);
            parts.push(
                self.shared()
                    .fetcher
                    .chunk_range(&chunk, (position - chunk_start) as usize..end_in_chunk as usize)
                    .await?,
            );
            position = chunk_start + end_in_chunk;
        }
        // Most reads fall within one chunk and need no copy.
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    /// Returns the chunk that holds the byte at `offset`, and the offset at which it starts.
    pub(in crate::session) async fn chunk_at(&self, offset: u64) -> Result<(u64, ChunkRef), SessionError> {
        Ok(self.shared().chunk_lists.chunk_at(&self.reader, &self.shared().keys, &self.entry.content, offset).await?)
    }

    /// Returns the stripes that hold the file's chunks and its top-level chunk list.
    pub(crate) async fn stripes(&self) -> Result<BTreeSet<StripeId>, SessionError> {
        let stripe_of = |chunk: &ChunkRef| chunk.pointer.sealed().ok().map(|pointer| pointer.stripe);
        let mut stripes = match &self.entry.content {
            Content::Inline(_) => return Ok(BTreeSet::new()),
            Content::Chunks(_) => BTreeSet::new(),
            Content::List { list, .. } => BTreeSet::from_iter(stripe_of(list)),
        };
        let mut position = 0;
        while position < self.size() {
            let (chunk_start, chunk) = self.chunk_at(position).await?;
            stripes.extend(stripe_of(&chunk));
            // Always advance, so that a malformed list with an empty chunk cannot cause an endless loop.
            position = (chunk_start + chunk.size).max(position + 1);
        }
        Ok(stripes)
    }

    pub(super) fn shared(&self) -> &Arc<ReaderContext> {
        &self.reader.shared
    }

    /// Streams a range, clipped to the end of the file.
    #[must_use]
    pub fn stream(&self, range: Range<u64>) -> FileStream {
        FileStream::new(&self.reader, PartSource::of_range(&self.entry, range))
    }

    /// Streams the whole file. Chunks that an older `local_version` of it has at the same offset are not fetched.
    #[must_use]
    pub fn stream_reusing(&self, local_version: File) -> FileStream {
        self.stream_from(0, Some(local_version))
    }

    /// Streams the file from `offset` on, and reuses the chunks of an older `local_version` of it if there is one.
    pub(crate) fn stream_from(&self, offset: u64, local_version: Option<File>) -> FileStream {
        let parts = PartSource::of_range(&self.entry, offset..u64::MAX).reusing(local_version, offset);
        FileStream::new(&self.reader, parts)
    }
}

impl Reader {
    /// Opens a file, or a link's target, for reading.
    #[must_use]
    pub fn open(&self, entry: Entry) -> FileReader {
        FileReader { reader: self.clone(), entry }
    }

    /// Whether the nodes lack shards for some part of these files, or that cannot be determined. It reads no contents,
    /// so it misses damage that no node has found yet. It fetches the chunk lists of all files at once.
    pub(crate) async fn may_have_lost(&self, files: Vec<Entry>) -> bool {
        let files = Vec::from_iter(files.into_iter().map(|file| self.open(file)));
        let lookups = Vec::from_iter(files.iter().map(FileReader::stripes));
        let Ok(stripes) = try_join_all(lookups).boxed().await else { return true };
        let stripes = BTreeSet::from_iter(stripes.into_iter().flatten());
        !stripes.is_empty() && self.shared.fetcher.is_any_unreadable(&Vec::from_iter(stripes)).await
    }

    /// Streams several files in order. Adjacent chunks of a stripe are fetched together, even across files. No item of
    /// the stream spans two files.
    #[must_use]
    pub fn stream_all(&self, files: impl IntoIterator<Item = Entry>) -> FileStream {
        FileStream::new(self, PartSource::of_files(files))
    }
}
