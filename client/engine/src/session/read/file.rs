//! Reads a file by range, or as a stream with read-ahead.
//!
//! Adjacent chunks of a stripe are read together. Read-ahead is bounded and delivered in order.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::blocks::BLOCK_LEN;
use potluck_proto::id::StripeId;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::fetch::cut;
use super::holes::{ZEROS, ZerosId};
use super::reader::Reader;
use super::{Shared, WINDOW, window_cost};
use crate::os::FileAt;
use crate::session::SessionError;
use crate::vault::content::{Piece, Pieces};
use crate::vault::entry::{ChunkRef, Content, Entry};
use crate::vault::pointer::Pointer;
use crate::vault::seal;

/// Most bytes that are read and opened at once. The read schedule joins the reads of a stripe.
pub(super) const GROUP_LIMIT: u64 = 4 << 20;

/// So many reads are opened ahead of the caller. Later ones wait in the buffers that they came in: those stay in a pool
/// anyway, so opening all at once would take the window's memory twice.
const OPENED_AHEAD: usize = 3;

/// A read of fewer bytes is opened at once, as it may keep a much larger buffer alive.
const SMALL_GROUP: u64 = 512 << 10;

/// Head start for the first chunk, so that other fetches do not delay it. If it takes longer, its node is far away and
/// the rest should not wait.
const ALONE: Duration = Duration::from_millis(3);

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
        let (mut at, end) = (offset.min(self.size()), offset.saturating_add(len as u64).min(self.size()));
        if let Content::Inline(bytes) = &self.entry.content {
            return cut(bytes, at as usize, end as usize);
        }
        let mut parts = Vec::new();
        while at < end {
            let (start, chunk) = self.chunk_at(at).await?;
            if at == 0 {
                self.shared().fetcher.note_file(self.size(), &chunk).await;
            }
            let to = chunk.size.min(end - start);
            parts.push(self.shared().fetcher.part(&chunk, (at - start) as usize..to as usize).await?);
            at = start + to;
        }
        // Most reads fall within one chunk and need no copy.
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    /// The chunk that holds the byte at `offset`, and the offset at which it starts.
    pub(in crate::session) async fn chunk_at(&self, offset: u64) -> Result<(u64, ChunkRef), SessionError> {
        Ok(self.shared().lists.chunk_at(&self.reader, &self.shared().keys, &self.entry.content, offset).await?)
    }

    /// The stripes that hold the file's chunks and its outermost list of them.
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

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.reader.shared
    }

    /// Streams a range, clipped to the end of the file.
    #[must_use]
    pub fn stream(&self, range: Range<u64>) -> FileStream {
        FileStream::new(&self.reader, Pieces::new(&self.entry, range), VecDeque::new())
    }

    /// Streams the whole file. Chunks that the local version `older` has at the same offset are not fetched.
    #[must_use]
    pub fn stream_over(&self, older: File) -> FileStream {
        self.stream_from(0, Some(older))
    }

    /// The same from an offset on, with or without a local version.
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

    /// Streams several files in order. Adjacent chunks of a stripe are fetched together, even across files. No item of
    /// the stream spans two files.
    #[must_use]
    pub fn stream_all(&self, files: impl IntoIterator<Item = Entry>) -> FileStream {
        FileStream::new(self, Pieces::new(&Entry::dir(), 0..0), files.into_iter().collect())
    }
}

/// Chunks of one stripe with less than a block between them.
struct Group {
    stripe: StripeId,
    start: u64,
    end: u64,
    plain: usize,
    chunks: Vec<(ChunkRef, Pointer, usize, usize)>,
}

/// An item of the read-ahead queue.
enum Ahead {
    Here(Bytes),
    Coming { cost: usize, task: Task },
}

/// A fetch that is aborted on drop.
struct Task(JoinHandle<Result<Vec<Bytes>, SessionError>>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A file's bytes in order.
pub struct FileStream {
    reader: Reader,
    pieces: Pieces,
    /// Files that come after this one.
    files: VecDeque<Entry>,
    /// A local version of the stream's only file, and the offset of the next piece.
    older: Option<(Arc<File>, u64)>,
    zeros: ZerosId,
    peeked: Option<Piece>,
    ended: bool,
    /// Most stored bytes in the next read. Starts at 0, so that the first chunk arrives alone and sooner.
    reach: u64,
    ahead: VecDeque<Ahead>,
    /// How many items have left `ahead`.
    arrived: watch::Sender<usize>,
    /// Bytes of memory that `ahead` and `ready` take.
    window: usize,
    window_limit: usize,
    ready: VecDeque<Bytes>,
}

impl FileStream {
    fn new(reader: &Reader, pieces: Pieces, files: VecDeque<Entry>) -> Self {
        Self {
            reader: reader.clone(),
            pieces,
            files,
            older: None,
            zeros: ZerosId::default(),
            peeked: None,
            ended: false,
            reach: 0,
            ahead: VecDeque::new(),
            arrived: watch::Sender::new(0),
            window: 0,
            window_limit: WINDOW as usize,
            ready: VecDeque::new(),
        }
    }

    /// Reads ahead only about so many bytes.
    #[must_use]
    pub fn within(self, bytes: usize) -> Self {
        Self { window_limit: bytes.max(1), ..self }
    }

    /// Appends a file, even if the stream has already ended.
    pub fn add(&mut self, file: Entry) {
        self.files.push_back(file);
        self.ended = false;
    }

    /// The next bytes; `None` after the last, and after an error.
    pub async fn next(&mut self) -> Option<Result<Bytes, SessionError>> {
        let next = self.step().await;
        if next.is_err() {
            *self = Self::new(&self.reader, Pieces::new(&Entry::dir(), 0..0), VecDeque::new());
            self.ended = true;
        }
        next.transpose()
    }

    /// The next bytes of a file of which so many are `left`. It counts them off.
    pub(crate) async fn next_of(&mut self, left: &mut u64) -> Result<Bytes, SessionError> {
        let wrong = || SessionError::Internal("a file's bytes do not add up to its size".into());
        let bytes = self.next().await.ok_or_else(wrong)??;
        *left = left.checked_sub(bytes.len() as u64).ok_or_else(wrong)?;
        Ok(bytes)
    }

    async fn step(&mut self) -> Result<Option<Bytes>, SessionError> {
        if self.reach == 0 && self.window == 0 && !self.ended {
            self.fetch_next().await?;
            if let Ok(arrived) = tokio::time::timeout(ALONE, self.arrive()).await {
                arrived?;
                if let Some(bytes) = self.take_ready() {
                    return Ok(Some(bytes));
                }
            }
        }
        loop {
            while self.window < self.window_limit && !self.ended {
                self.fetch_next().await?;
            }
            if let Some(bytes) = self.take_ready() {
                return Ok(Some(bytes));
            }
            if !self.arrive().await? {
                return Ok(None);
            }
        }
    }

    /// Waits for the oldest fetch; `false` if there is none. Cancel-safe.
    async fn arrive(&mut self) -> Result<bool, SessionError> {
        match self.ahead.front_mut() {
            None => return Ok(false),
            Some(Ahead::Here(bytes)) => self.ready.push_back(std::mem::take(bytes)),
            Some(Ahead::Coming { cost, task }) => {
                let chunks = (&mut task.0).await.map_err(|error| SessionError::Internal(error.to_string()))??;
                self.window = self.window - *cost + chunks.iter().map(Bytes::len).sum::<usize>();
                self.ready.extend(chunks);
            }
        }
        self.ahead.pop_front();
        self.arrived.send_modify(|count| *count += 1);
        Ok(true)
    }

    fn take_ready(&mut self) -> Option<Bytes> {
        while let Some(bytes) = self.ready.pop_front() {
            self.window -= bytes.len();
            if !bytes.is_empty() {
                return Some(bytes);
            }
        }
        None
    }

    async fn fetch_next(&mut self) -> Result<(), SessionError> {
        match self.piece().await? {
            None => self.ended = true,
            Some(Piece::Inline(bytes)) => {
                self.window += bytes.len();
                self.ahead.push_back(Ahead::Here(bytes));
            }
            Some(Piece::Chunk { chunk, from, to }) => {
                let group = self.group(chunk, from, to).await?;
                let cost = group.plain.max(window_cost(group.end - group.start) as usize);
                self.ahead.push_back(Ahead::Coming { cost, task: self.begin(group) });
                self.window += cost;
            }
        }
        Ok(())
    }

    async fn piece(&mut self) -> Result<Option<Piece>, SessionError> {
        if let Some(piece) = self.peeked.take() {
            return Ok(Some(piece));
        }
        loop {
            if let Some(piece) = self.pieces.next(&self.reader, &self.reader.shared.keys).await? {
                return self.at_hand(piece).await.map(Some);
            }
            match self.files.pop_front() {
                Some(next) => self.pieces = Pieces::whole(&next),
                None => return Ok(None),
            }
        }
    }

    /// Inlines the piece's bytes if they are zeros or the local version has them.
    async fn at_hand(&mut self, piece: Piece) -> Result<Piece, SessionError> {
        let piece = if self.zeros.is(&self.reader.shared.keys, &piece) { Piece::Inline(ZEROS.clone()) } else { piece };
        let Some((file, place)) = &mut self.older else { return Ok(piece) };
        let (at, len) = (*place, piece.size());
        *place += len as u64;
        let Piece::Chunk { chunk: ChunkRef { id, .. }, .. } = piece else { return Ok(piece) };
        let (file, shared) = (file.clone(), self.reader.shared.clone());
        let read = self.reader.shared.executor.run(move || {
            let mut bytes = vec![0; len];
            let whole = file.read_exact_at(&mut bytes, at).is_ok() && seal::chunk_id(&shared.keys, &bytes) == id;
            whole.then(|| Bytes::from(bytes))
        });
        Ok(read.await?.map_or(piece, Piece::Inline))
    }

    /// This chunk and those that follow it both in the file and in its stripe.
    async fn group(&mut self, chunk: ChunkRef, from: usize, to: usize) -> Result<Group, SessionError> {
        let pointer = chunk.pointer.sealed().map_err(crate::vault::VaultError::from)?;
        let Range { start, end } = pointer.range();
        let (stripe, plain) = (pointer.stripe, to - from);
        let mut group = Group { stripe, start, end, plain, chunks: vec![(chunk, pointer, from, to)] };
        while let Some(next) = self.piece().await? {
            if let Piece::Chunk { chunk, from, to } = &next
                && let Ok(pointer) = chunk.pointer.sealed()
                && pointer.stripe == group.stripe
                && (group.start..group.end + BLOCK_LEN as u64).contains(&pointer.range().start)
                && pointer.range().end - group.start <= self.reach
                && group.plain < self.window_limit.min(GROUP_LIMIT as usize)
            {
                group.end = group.end.max(pointer.range().end);
                group.plain += to - from;
                group.chunks.push((chunk.clone(), pointer, *from, *to));
            } else {
                self.peeked = Some(next);
                break;
            }
        }
        self.reach = GROUP_LIMIT;
        Ok(group)
    }

    fn begin(&self, group: Group) -> Task {
        let shared = self.reader.shared.clone();
        let lead = self.window as u64;
        let mut arrived = self.arrived.subscribe();
        let number = *arrived.borrow() + self.ahead.len();
        let is_small = group.end - group.start < SMALL_GROUP;
        // The stream aborts the task when it is dropped.
        let turn = async move { drop(arrived.wait_for(|count| is_small || number < count + OPENED_AHEAD).await) };
        let task = tokio::spawn(async move {
            let wanted = group.chunks.iter().map(|(chunk, pointer, ..)| (chunk.id, *pointer)).collect();
            let opened =
                shared.fetcher.chunks_in_turn(group.stripe, group.start..group.end, wanted, lead, turn).await?;
            let parts = opened.iter().zip(&group.chunks);
            parts.map(|(plain, (_, _, from, to))| cut(plain, *from, *to)).collect()
        });
        Task(task)
    }
}
