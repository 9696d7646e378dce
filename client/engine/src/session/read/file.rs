//! Reads a file's contents: by range (`FileReader`), or sequentially with read-ahead (`FileStream`).
//!
//! A stream fetches a *group* (adjacent chunks of a stripe) in one read, and then *opens* (decrypts and verifies) it.
//! The *window* is the memory that its read-ahead occupies. A stream delivers results in file order, including
//! failures: it returns all bytes before an unreadable chunk, and can continue after it.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt};
use potluck_proto::coding::block_tree::BLOCK_LEN;
use potluck_proto::id::StripeId;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::fetch::slice_chunk;
use super::holes::{ZEROS, ZerosId};
use super::reader::Reader;
use super::{READ_WINDOW, ReaderContext, window_cost};
use crate::os::FileAt;
use crate::session::SessionError;
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::{ChunkRef, Content, Entry};
use crate::vault::pointer::Pointer;
use crate::vault::{VaultError, seal};

/// Most bytes that are read and opened at once. The cluster client joins such reads of one stripe.
pub(super) const GROUP_LIMIT: u64 = 4 << 20;

/// This many reads are decrypted ahead of the caller. Later ones wait in their receive buffers: those stay in a pool
/// anyway, so opening all at once would take the window's memory twice.
const OPENED_AHEAD: usize = 3;

/// A read of fewer bytes is opened at once, as it may keep a much larger buffer alive.
const SMALL_GROUP_LEN: u64 = 512 << 10;

/// Head start for the first chunk, so that other fetches do not delay it. If it takes longer, its node is far away and
/// the rest should not wait.
const FIRST_CHUNK_HEAD_START: Duration = Duration::from_millis(3);

/// Maximum chunks that are read individually at once, after their combined read has failed.
const MAX_SINGLE_READS: usize = 256;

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
        let mut at = offset.min(self.size());
        let end = offset.saturating_add(len as u64).min(self.size());
        if let Content::Inline(bytes) = &self.entry.content {
            return slice_chunk(bytes, at as usize, end as usize);
        }
        let mut parts = Vec::new();
        while at < end {
            let (start, chunk) = self.chunk_at(at).await?;
            if at == 0 {
                self.shared().fetcher.report_file_start(self.size(), &chunk).await;
            }
            let to = chunk.size.min(end - start);
            parts.push(self.shared().fetcher.chunk_range(&chunk, (at - start) as usize..to as usize).await?);
            at = start + to;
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
        let stripe_of = |chunk: &ChunkRef| chunk.pointer.sealed().ok().map(|at| at.stripe);
        let mut stripes = match &self.entry.content {
            Content::Inline(_) => return Ok(BTreeSet::new()),
            Content::Chunks(_) => BTreeSet::new(),
            Content::List { list, .. } => BTreeSet::from_iter(stripe_of(list)),
        };
        let mut at = 0;
        while at < self.size() {
            let (start, chunk) = self.chunk_at(at).await?;
            stripes.extend(stripe_of(&chunk));
            at = (start + chunk.size).max(at + 1);
        }
        Ok(stripes)
    }

    pub(super) fn shared(&self) -> &Arc<ReaderContext> {
        &self.reader.shared
    }

    /// Streams a range, clipped to the end of the file.
    #[must_use]
    pub fn stream(&self, range: Range<u64>) -> FileStream {
        let unplanned = range.end.min(self.size()).saturating_sub(range.start);
        FileStream { file_parts: FileParts::new(&self.entry, range), unplanned, ..FileStream::new(&self.reader) }
    }

    /// Streams the whole file. Chunks that the local version `older` has at the same offset are not fetched.
    #[must_use]
    pub fn stream_over(&self, older: File) -> FileStream {
        self.stream_from(0, Some(older))
    }

    /// Streams the file from `offset` on, and reuses the chunks of the local version `older` if there is one.
    pub(crate) fn stream_from(&self, offset: u64, older: Option<File>) -> FileStream {
        FileStream { older: older.map(|file| (Arc::new(file), offset)), ..self.stream(offset..u64::MAX) }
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
        FileStream { files: files.into_iter().collect(), ..FileStream::new(self) }
    }
}

/// Chunks of one stripe that are fetched in one read. Less than a block lies between them.
struct ChunkGroup {
    stripe: StripeId,
    start: u64,
    end: u64,
    /// Plaintext bytes that the stream delivers from these chunks.
    plain: usize,
    chunks: Vec<ChunkSlice>,
}

/// The part `from..to` of a chunk's plaintext.
struct ChunkSlice {
    chunk: ChunkRef,
    pointer: Pointer,
    from: usize,
    to: usize,
}

impl ChunkGroup {
    /// Reads the chunks together. If that fails, reads them individually, as the damage may affect only some.
    ///
    /// The caller needs them after `lead` other bytes. They are opened once `turn` has resolved.
    async fn read(&self, shared: &ReaderContext, lead: u64, turn: impl Future<Output = ()>) -> Vec<StreamItem> {
        let wanted = self.chunks.iter().map(|slice| (slice.chunk.id, slice.pointer)).collect();
        let opened =
            match shared.fetcher.fetch_chunks_in_turn(self.stripe, self.start..self.end, wanted, lead, turn).await {
                Ok(opened) => opened.into_iter().map(Ok).collect(),
                Err(error) if self.chunks.len() == 1 => vec![Err(error)],
                Err(_) => {
                    let reads = Vec::from_iter(
                        self.chunks.iter().map(|slice| shared.fetcher.fetch_uncached(&slice.chunk, lead)),
                    );
                    stream::iter(reads).buffered(MAX_SINGLE_READS).collect::<Vec<_>>().boxed().await
                }
            };
        let mut parts = Vec::with_capacity(opened.len());
        for (plain, &ChunkSlice { from, to, .. }) in opened.into_iter().zip(&self.chunks) {
            let part = plain.and_then(|plain| slice_chunk(&plain, from, to));
            parts.push(part.map_err(|error| Box::new(UnreadableRange { len: (to - from) as u64, error })));
        }
        parts
    }
}

/// Bytes of one file that a stream cannot deliver.
pub(crate) struct UnreadableRange {
    pub(crate) len: u64,
    pub(crate) error: SessionError,
}

/// An item of a stream.
pub(crate) type StreamItem = Result<Bytes, Box<UnreadableRange>>;

/// An item of the read-ahead queue.
enum QueuedRead {
    /// Bytes that need no fetch.
    Ready(Bytes),
    /// Bytes that cannot be located, such as the rest of a file whose chunk list is lost.
    Unlocatable(Box<UnreadableRange>),
    /// A fetch in flight, and the bytes of the window that it occupies.
    Fetching { cost: usize, task: FetchTask },
}

/// A fetch that is aborted on drop.
struct FetchTask(JoinHandle<Vec<StreamItem>>);

impl Drop for FetchTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A file's bytes in order.
pub struct FileStream {
    reader: Reader,
    /// Yields the chunk references of the current file.
    file_parts: FileParts,
    /// The bytes of the current file that `file_parts` has yet to return.
    unplanned: u64,
    /// Files that come after this one.
    files: VecDeque<Entry>,
    /// A local version of the stream's only file, and the offset of the next part.
    older: Option<(Arc<File>, u64)>,
    zeros: ZerosId,
    /// The part that did not fit into the last group.
    peeked: Option<Result<FilePart, Box<UnreadableRange>>>,
    /// Whether all parts of all files have been queued.
    ended: bool,
    /// Maximum stored bytes in the next read. Starts at 0, so that the first chunk arrives alone and sooner.
    max_group_len: u64,
    queue: VecDeque<QueuedRead>,
    /// How many items have left `queue`.
    arrived: watch::Sender<usize>,
    /// Bytes of memory that `queue` and `ready` occupy.
    window: usize,
    window_limit: usize,
    /// Items that have arrived, and that the caller has not taken yet.
    ready: VecDeque<StreamItem>,
}

impl FileStream {
    fn new(reader: &Reader) -> Self {
        Self {
            reader: reader.clone(),
            // A directory has no contents, so this yields no parts.
            file_parts: FileParts::whole(&Entry::dir()),
            unplanned: 0,
            files: VecDeque::new(),
            older: None,
            zeros: ZerosId::default(),
            peeked: None,
            ended: false,
            max_group_len: 0,
            queue: VecDeque::new(),
            arrived: watch::Sender::new(0),
            window: 0,
            window_limit: READ_WINDOW as usize,
            ready: VecDeque::new(),
        }
    }

    /// Limits the read-ahead to about this many bytes.
    #[must_use]
    pub fn with_window(self, bytes: usize) -> Self {
        Self { window_limit: bytes.max(1), ..self }
    }

    /// Appends a file, even if the stream has already ended.
    pub(crate) fn add(&mut self, file: Entry) {
        self.files.push_back(file);
        self.ended = false;
    }

    /// Returns the next bytes, or `None` at the end and after an error.
    pub async fn next(&mut self) -> Option<Result<Bytes, SessionError>> {
        let next = self.next_part().await.and_then(|part| part.transpose().map_err(|unreadable| unreadable.error));
        if next.is_err() {
            *self = Self::new(&self.reader);
            self.ended = true;
        }
        next.transpose()
    }

    /// Returns the next bytes of a file of which `left` bytes remain, and subtracts them from `left`.
    pub(crate) async fn next_of(&mut self, left: &mut u64) -> Result<Bytes, SessionError> {
        let wrong = || SessionError::Internal("a file's bytes do not add up to its size".into());
        let bytes = self.next().await.ok_or_else(wrong)??;
        *left = left.checked_sub(bytes.len() as u64).ok_or_else(wrong)?;
        Ok(bytes)
    }

    /// Returns the next bytes or the next unreadable range, after which the stream continues. Returns `None` at the
    /// end.
    pub(crate) async fn next_part(&mut self) -> Result<Option<StreamItem>, SessionError> {
        // At the start, fetch only the first chunk and wait briefly for it, so that the first bytes arrive sooner.
        if self.max_group_len == 0 && self.window == 0 && self.may_read_ahead() {
            self.fetch_next().await;
            if let Ok(arrived) = tokio::time::timeout(FIRST_CHUNK_HEAD_START, self.await_oldest()).await {
                arrived?;
                if let Some(part) = self.take_ready() {
                    return Ok(Some(part));
                }
            }
        }
        loop {
            while self.may_read_ahead() {
                self.fetch_next().await;
            }
            if let Some(part) = self.take_ready() {
                return Ok(Some(part));
            }
            if !self.await_oldest().await? {
                return Ok(None);
            }
        }
    }

    /// Returns whether to start another fetch. Read-ahead pauses at a failure: the caller may stop there, and in an
    /// outage each further chunk list would fail slowly.
    fn may_read_ahead(&self) -> bool {
        let has_failed =
            matches!(self.queue.back(), Some(QueuedRead::Unlocatable(_))) || matches!(self.ready.front(), Some(Err(_)));
        self.window < self.window_limit && !self.ended && !has_failed
    }

    /// Waits for the oldest fetch; `false` if there is none. Cancel-safe.
    async fn await_oldest(&mut self) -> Result<bool, SessionError> {
        if let Some(QueuedRead::Fetching { cost, task }) = self.queue.front_mut() {
            let parts = (&mut task.0).await.map_err(|error| SessionError::Internal(error.to_string()))?;
            self.window = self.window - *cost + parts.iter().flatten().map(Bytes::len).sum::<usize>();
            self.ready.extend(parts);
        }
        match self.queue.pop_front() {
            None => return Ok(false),
            Some(QueuedRead::Ready(bytes)) => self.ready.push_back(Ok(bytes)),
            Some(QueuedRead::Unlocatable(unreadable)) => self.ready.push_back(Err(unreadable)),
            Some(QueuedRead::Fetching { .. }) => {}
        }
        self.arrived.send_modify(|count| *count += 1);
        Ok(true)
    }

    fn take_ready(&mut self) -> Option<StreamItem> {
        loop {
            match self.ready.pop_front()? {
                Ok(bytes) if bytes.is_empty() => {}
                part => {
                    self.window -= part.as_ref().map_or(0, Bytes::len);
                    return Some(part);
                }
            }
        }
    }

    /// Queues the next item, and starts its fetch if it needs one.
    async fn fetch_next(&mut self) {
        match self.next_file_part().await {
            None => self.ended = true,
            Some(Ok(FilePart::Inline(bytes))) => {
                self.window += bytes.len();
                self.queue.push_back(QueuedRead::Ready(bytes));
            }
            Some(Ok(FilePart::Chunk { chunk, from, to })) => match chunk.pointer.sealed() {
                Ok(pointer) => {
                    let group = self.group(chunk, pointer, from, to).await;
                    let cost = group.plain.max(window_cost(group.end - group.start) as usize);
                    self.queue.push_back(QueuedRead::Fetching { cost, task: self.spawn_fetch(group) });
                    self.window += cost;
                }
                Err(error) => {
                    let why = VaultError::from(error).into();
                    self.queue.push_back(QueuedRead::Unlocatable(Box::new(UnreadableRange {
                        len: (to - from) as u64,
                        error: why,
                    })));
                }
            },
            Some(Err(unreadable)) => self.queue.push_back(QueuedRead::Unlocatable(unreadable)),
        }
    }

    /// Returns the next part to read, and moves on to the next file at the end of one.
    async fn next_file_part(&mut self) -> Option<Result<FilePart, Box<UnreadableRange>>> {
        if let Some(file_part) = self.peeked.take() {
            return Some(file_part);
        }
        loop {
            let file_part = match self.file_parts.next(&self.reader, &self.reader.shared.keys).await {
                Ok(Some(file_part)) => self.resolve_locally(file_part).await,
                Ok(None) => {
                    let next = self.files.pop_front()?;
                    self.file_parts = FileParts::whole(&next);
                    self.unplanned = next.size;
                    continue;
                }
                Err(error) => Err(error.into()),
            };
            return Some(match file_part {
                Ok(file_part) => {
                    self.unplanned = self.unplanned.saturating_sub(file_part.size() as u64);
                    Ok(file_part)
                }
                Err(why) => {
                    // Report the rest of this file as unreadable, and continue with the next file.
                    self.file_parts = FileParts::whole(&Entry::dir());
                    Err(Box::new(UnreadableRange { len: std::mem::take(&mut self.unplanned), error: why }))
                }
            });
        }
    }

    /// Replaces a part by its bytes if they are zeros or the local version has them.
    async fn resolve_locally(&mut self, file_part: FilePart) -> Result<FilePart, SessionError> {
        let file_part = if self.zeros.matches(&self.reader.shared.keys, &file_part) {
            FilePart::Inline(ZEROS.clone())
        } else {
            file_part
        };
        let Some((file, offset)) = &mut self.older else { return Ok(file_part) };
        let at = *offset;
        let len = file_part.size();
        *offset += len as u64;
        let FilePart::Chunk { chunk: ChunkRef { id, .. }, .. } = file_part else { return Ok(file_part) };
        let file = file.clone();
        let shared = self.reader.shared.clone();
        let read = self.reader.shared.executor.run(move || {
            let mut bytes = vec![0; len];
            let whole = file.read_exact_at(&mut bytes, at).is_ok() && seal::chunk_id(&shared.keys, &bytes) == id;
            whole.then(|| Bytes::from(bytes))
        });
        Ok(read.await?.map_or(file_part, FilePart::Inline))
    }

    /// Groups this chunk with those that follow it both in the file and in its stripe.
    async fn group(&mut self, chunk: ChunkRef, pointer: Pointer, from: usize, to: usize) -> ChunkGroup {
        let Range { start, end } = pointer.range();
        let stripe = pointer.stripe;
        let plain = to - from;
        let mut group = ChunkGroup { stripe, start, end, plain, chunks: vec![ChunkSlice { chunk, pointer, from, to }] };
        while let Some(next) = self.next_file_part().await {
            if let Ok(FilePart::Chunk { chunk, from, to }) = &next
                && let Ok(pointer) = chunk.pointer.sealed()
                && pointer.stripe == group.stripe
                && (group.start..group.end + BLOCK_LEN as u64).contains(&pointer.range().start)
                && pointer.range().end - group.start <= self.max_group_len
                && group.plain < self.window_limit.min(GROUP_LIMIT as usize)
            {
                group.end = group.end.max(pointer.range().end);
                group.plain += to - from;
                group.chunks.push(ChunkSlice { chunk: chunk.clone(), pointer, from: *from, to: *to });
            } else {
                self.peeked = Some(next);
                break;
            }
        }
        self.max_group_len = GROUP_LIMIT;
        group
    }

    /// Starts fetching a group. Unless it is small, it is opened only once it is among the first `OPENED_AHEAD` items
    /// of the queue.
    fn spawn_fetch(&self, group: ChunkGroup) -> FetchTask {
        let shared = self.reader.shared.clone();
        let lead = self.window as u64;
        let mut arrived = self.arrived.subscribe();
        let number = *arrived.borrow() + self.queue.len();
        let is_small = group.end - group.start < SMALL_GROUP_LEN;
        // The stream aborts the task when it is dropped.
        let turn = async move { drop(arrived.wait_for(|count| is_small || number < count + OPENED_AHEAD).await) };
        FetchTask(tokio::spawn(async move { group.read(&shared, lead, turn).await }))
    }
}
