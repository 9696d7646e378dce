//! Reading a file: any range, or as a stream that fetches ahead.
//!
//! Neighbouring chunks of one stripe are read together. What is fetched ahead is bounded, and given out in order.

use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use potluck_proto::stripe::DATA_LIMIT;
use tokio::task::JoinHandle;

use super::SessionError;
use super::holes::{ZEROS, ZerosId};
use super::reader::Reader;
use crate::vault::content::{Piece, Pieces};
use crate::vault::entry::{ChunkRef, Entry};
use crate::vault::pointer::Pointer;
use crate::vault::seal;

/// Most plaintext that a stream has fetched ahead or is fetching, in bytes.
const WINDOW: usize = 48 << 20;

/// Most stored bytes that are read from a stripe at once.
const GROUP_LIMIT: u64 = 4 << 20;

/// How long the first chunk has the way to itself: what is asked for beside it would come between. Where it takes longer it
/// is far away, and the rest must not wait.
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

    /// The bytes from `offset` on, `len` of them, fewer only where the file ends. Recently read chunks are kept.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes, SessionError> {
        let inner = &self.reader.inner;
        let mut pieces = Pieces::new(&self.entry, offset..offset.saturating_add(len as u64));
        let (mut first, mut rest) = (None, BytesMut::new());
        while let Some(piece) = pieces.next(&self.reader, &inner.keys).await? {
            let bytes = match piece {
                Piece::Inline(bytes) => bytes,
                Piece::Chunk { chunk, from, to } => cut(&inner.fetcher.chunk(&chunk).await?, from, to)?,
            };
            // Most reads lie in one chunk and are not copied.
            match first {
                None => first = Some(bytes),
                Some(ref first) => {
                    if rest.is_empty() {
                        rest.extend_from_slice(first);
                    }
                    rest.extend_from_slice(&bytes);
                }
            }
        }
        Ok(if rest.is_empty() { first.unwrap_or_default() } else { rest.freeze() })
    }

    /// The bytes of a range as a stream; what is beyond the end is left out.
    #[must_use]
    pub fn stream(&self, range: Range<u64>) -> FileStream {
        FileStream::new(&self.reader, Pieces::new(&self.entry, range), VecDeque::new())
    }

    /// All bytes. Chunks that `older`, another state of the file on this machine, has at the same places are not fetched.
    #[must_use]
    pub fn stream_over(&self, older: File) -> FileStream {
        FileStream { older: Some((Arc::new(older), 0)), ..self.stream(0..u64::MAX) }
    }
}

impl Reader {
    /// Opens a file, or a link's target, for reading.
    #[must_use]
    pub fn open(&self, entry: Entry) -> FileReader {
        FileReader { reader: self.clone(), entry }
    }

    /// The bytes of several files, one after the other: what lies side by side in a stripe is fetched at once, whosever it is.
    /// No part of what the stream gives is of two files.
    #[must_use]
    pub fn stream_all(&self, files: impl IntoIterator<Item = Entry>) -> FileStream {
        FileStream::new(self, Pieces::new(&Entry::dir(), 0..0), files.into_iter().collect())
    }
}

/// The asked part of a chunk whose id was checked.
fn cut(plain: &Bytes, from: usize, to: usize) -> Result<Bytes, SessionError> {
    if from > to || to > plain.len() {
        return Err(SessionError::Vault(crate::vault::VaultError::WrongId("a chunk shorter than its reference says")));
    }
    Ok(plain.slice(from..to))
}

/// Chunks that lie one after the other in a stripe.
struct Group {
    stripe: potluck_proto::id::StripeId,
    start: u64,
    end: u64,
    plain: usize,
    chunks: Vec<(ChunkRef, Pointer, usize, usize)>,
}

/// What is on its way, in order.
enum Ahead {
    Here(Bytes),
    Coming { plain: usize, task: Task },
}

/// A fetch that ends with the one who waits for it.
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
    /// Another state of the only file, and where in it the next piece would be.
    older: Option<(Arc<File>, u64)>,
    zeros: ZerosId,
    peeked: Option<Piece>,
    ended: bool,
    /// Most stored bytes that the next read takes from a stripe: the first chunk comes alone, and so sooner.
    reach: u64,
    ahead: VecDeque<Ahead>,
    /// Bytes of plaintext in `ahead` and `ready`.
    window: usize,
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
            window: 0,
            ready: VecDeque::new(),
        }
    }

    /// One more file after the others, whether they are all read or not.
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
            while self.window < WINDOW && !self.ended {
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

    /// Waits for what was asked for first; `false` if nothing was. Nothing is lost if it is given up.
    async fn arrive(&mut self) -> Result<bool, SessionError> {
        match self.ahead.front_mut() {
            None => return Ok(false),
            Some(Ahead::Here(bytes)) => self.ready.push_back(std::mem::take(bytes)),
            Some(Ahead::Coming { plain, task }) => {
                let chunks = (&mut task.0).await.map_err(|error| SessionError::Internal(error.to_string()))??;
                self.window = self.window - *plain + chunks.iter().map(Bytes::len).sum::<usize>();
                self.ready.extend(chunks);
            }
        }
        self.ahead.pop_front();
        Ok(true)
    }

    /// What is next in order, if it is here.
    fn take_ready(&mut self) -> Option<Bytes> {
        while let Some(bytes) = self.ready.pop_front() {
            self.window -= bytes.len();
            if !bytes.is_empty() {
                return Some(bytes);
            }
        }
        None
    }

    /// Begins the next fetch.
    async fn fetch_next(&mut self) -> Result<(), SessionError> {
        match self.piece().await? {
            None => self.ended = true,
            Some(Piece::Inline(bytes)) => {
                self.window += bytes.len();
                self.ahead.push_back(Ahead::Here(bytes));
            }
            Some(Piece::Chunk { chunk, from, to }) => {
                let group = self.group(chunk, from, to).await?;
                self.window += group.plain;
                self.ahead.push_back(self.begin(group));
            }
        }
        Ok(())
    }

    async fn piece(&mut self) -> Result<Option<Piece>, SessionError> {
        if let Some(piece) = self.peeked.take() {
            return Ok(Some(piece));
        }
        loop {
            if let Some(piece) = self.pieces.next(&self.reader, &self.reader.inner.keys).await? {
                return self.at_hand(piece).await.map(Some);
            }
            match self.files.pop_front() {
                Some(next) => self.pieces = Pieces::whole(&next),
                None => return Ok(None),
            }
        }
    }

    /// The piece with its bytes, if they are zeros or the older state of the file has them.
    async fn at_hand(&mut self, piece: Piece) -> Result<Piece, SessionError> {
        let piece = if self.zeros.is(&self.reader.inner.keys, &piece) { Piece::Inline(ZEROS.clone()) } else { piece };
        let Some((file, place)) = &mut self.older else { return Ok(piece) };
        let (at, len) = (*place, piece.size());
        *place += len as u64;
        let Piece::Chunk { chunk: ChunkRef { id, .. }, .. } = piece else { return Ok(piece) };
        let (file, inner) = (file.clone(), self.reader.inner.clone());
        let read = self.reader.inner.executor.run(move || {
            let mut bytes = vec![0; len];
            let whole = file.read_exact_at(&mut bytes, at).is_ok() && seal::chunk_id(&inner.keys, &bytes) == id;
            whole.then(|| Bytes::from(bytes))
        });
        Ok(read.await?.map_or(piece, Piece::Inline))
    }

    /// This chunk and those that follow it both in the file and in its stripe.
    async fn group(&mut self, chunk: ChunkRef, from: usize, to: usize) -> Result<Group, SessionError> {
        let pointer = chunk.pointer.sealed().map_err(crate::vault::VaultError::from)?;
        let start = u64::from(pointer.offset);
        let end = start + u64::from(pointer.len);
        let (stripe, plain) = (pointer.stripe, to - from);
        let reach = match self.reach {
            0 => 0,
            _ if self.reader.inner.fetcher.lacks_data(&stripe) => DATA_LIMIT as u64,
            reach => reach,
        };
        let mut group = Group { stripe, start, end, plain, chunks: vec![(chunk, pointer, from, to)] };
        while let Some(next) = self.piece().await? {
            if let Piece::Chunk { chunk, from, to } = &next
                && let Ok(pointer) = chunk.pointer.sealed()
                && pointer.stripe == group.stripe
                && u64::from(pointer.offset) == group.end
                && group.end + u64::from(pointer.len) - group.start <= reach
            {
                group.end += u64::from(pointer.len);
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

    fn begin(&self, group: Group) -> Ahead {
        let (inner, plain) = (self.reader.inner.clone(), group.plain);
        let task = tokio::spawn(async move {
            let wanted = group.chunks.iter().map(|(chunk, pointer, ..)| (chunk.id, *pointer)).collect();
            let opened = inner.fetcher.chunks(group.stripe, group.start..group.end, wanted).await?;
            let parts = opened.iter().zip(&group.chunks);
            parts.map(|(plain, (_, _, from, to))| cut(plain, *from, *to)).collect()
        });
        Ahead::Coming { plain, task: Task(task) }
    }
}
