//! The first stage of an upload: reads a file, cuts it into chunks, and hashes each chunk while it is still in the CPU
//! cache.
//!
//! A *cut* is a content-defined chunk boundary. Chunks are slices of the read buffers. Only two things are copied: the
//! bytes after a buffer's last cut, and chunks that fill less than half a buffer but would keep all of it in memory.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use potluck_proto::id::ChunkId;
use potluck_sys::buffers::{BufferPool, PooledBuffer};

use crate::session::read::holes::{SparseRead, ZEROS, ZerosId, is_zeros};
use crate::vault::chunker::{CHUNK_FIRST, CHUNK_MAX, CHUNK_MIN, Chunker};
use crate::vault::keys::VaultKeys;
use crate::vault::seal;

/// Length of a buffer, in bytes.
const BUFFER_LEN: usize = 4 * CHUNK_MAX;

/// Bytes read between rounds of cutting.
const READ_STEP: usize = 1 << 20;

/// Most bytes of idle buffers kept for reuse.
const POOL_LIMIT: usize = 4 * BUFFER_LEN;

/// Maximum all-zero chunks of a sparse file's hole per batch. Deduplication recognizes the zero chunk only after a
/// batch has added it to a stripe, so each zero chunk in the first such batch costs work. The limit keeps that batch
/// small.
const MAX_HOLE_CHUNKS: usize = 32;

static POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(POOL_LIMIT));

/// Buffers for the start of a source, one for each thread that reads.
static HEAD_POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(16 * CHUNK_MIN));

/// A chunk with its id.
pub(super) struct HashedChunk {
    pub(super) id: ChunkId,
    pub(super) plain: Bytes,
}

/// The result of reading the start of a source.
pub(super) enum SourceStart<R> {
    /// The whole source, at most [`CHUNK_MIN`] bytes.
    Whole(Vec<u8>),
    /// The source is longer, and must be chunked.
    More(Box<ChunkReader<R>>),
}

/// Reads a source and cuts it into batches of chunks.
pub(crate) struct ChunkReader<R> {
    source: R,
    chunker: Chunker,
    keys: VaultKeys,
    buffered: Buffered,
    /// How many bytes of `buffered` are in use. Between batches, these are the bytes after the last cut.
    filled: usize,
    /// Bytes read by `begin` that no batch has reported yet.
    uncounted: usize,
    /// Skips whole blocks of zeros in the source, like `SparseRead::skip_zeros`. It skips nothing unless `skip_holes`
    /// was called.
    skip_zeros: fn(&mut R, usize, usize) -> io::Result<usize>,
    zeros: ZerosId,
}

/// Bytes read but not yet returned in a batch.
enum Buffered {
    /// The start of the source. Many sources may be open at once, so a full buffer is only taken for the first batch.
    Head(Vec<u8>),
    Buffer(PooledBuffer),
    /// The source has ended.
    Nothing,
}

/// Consecutive chunks of a source.
#[derive(Default)]
pub(crate) struct ChunkBatch {
    pub(super) chunks: Vec<HashedChunk>,
    /// Bytes read for this batch.
    pub(super) bytes_read: usize,
    pub(super) is_last: bool,
}

/// Reads the beginning of a source.
pub(super) fn begin<R: Read>(mut source: R, keys: &VaultKeys) -> io::Result<SourceStart<R>> {
    // Reading into a growing vector would take many system calls.
    let mut buffer = HEAD_POOL.take(CHUNK_MIN + 1);
    let len = fill(&mut source, &mut buffer)?;
    let head = buffer[..len].to_vec();
    if head.len() <= CHUNK_MIN {
        return Ok(SourceStart::Whole(head));
    }
    let chunker = Chunker::new(keys.chunking_seed());
    let filled = head.len();
    Ok(SourceStart::More(Box::new(ChunkReader {
        source,
        chunker,
        keys: keys.clone(),
        buffered: Buffered::Head(head),
        filled,
        uncounted: filled,
        skip_zeros: |_, _, _| Ok(0),
        zeros: ZerosId::default(),
    })))
}

impl<R: SparseRead> ChunkReader<R> {
    pub(super) fn skip_holes(&mut self) {
        self.skip_zeros = R::skip_zeros;
    }
}

impl<R: Read> ChunkReader<R> {
    /// Discards the bytes read so far, and continues at the chunk boundary to which `seek` moves the source.
    pub(super) fn restart(&mut self, seek: impl FnOnce(&mut R) -> io::Result<()>) -> io::Result<()> {
        self.buffered = Buffered::Buffer(POOL.take(BUFFER_LEN));
        self.filled = 0;
        self.uncounted = 0;
        seek(&mut self.source)
    }

    /// Reads until the buffer is full or the source ends. All batches after the last one are empty.
    pub(super) fn next(&mut self) -> io::Result<ChunkBatch> {
        // Skip a hole without reading it, provided that the buffered bytes are all zeros too. They stay in the buffer,
        // and so are returned after the hole instead of before it, which yields the same bytes.
        if matches!(&self.buffered, Buffered::Buffer(buffer) if is_zeros(&buffer[..self.filled]))
            && let count @ 1.. = (self.skip_zeros)(&mut self.source, CHUNK_MAX, MAX_HOLE_CHUNKS)?
        {
            let chunks =
                (0..count).map(|_| HashedChunk { id: self.zeros.get(&self.keys), plain: ZEROS.clone() }).collect();
            return Ok(ChunkBatch { chunks, bytes_read: count * CHUNK_MAX, is_last: false });
        }

        let is_first = matches!(self.buffered, Buffered::Head(_));
        let mut buffer = match std::mem::replace(&mut self.buffered, Buffered::Nothing) {
            Buffered::Head(head) => {
                let mut buffer = POOL.take(BUFFER_LEN);
                buffer[..head.len()].copy_from_slice(&head);
                buffer
            }
            Buffered::Buffer(buffer) => buffer,
            Buffered::Nothing => return Ok(ChunkBatch { is_last: true, ..ChunkBatch::default() }),
        };

        // Fill the buffer step by step, and cut and hash after each step.
        let mut cuts = Vec::new();
        let mut cut_end = 0;
        let mut bytes_read = std::mem::take(&mut self.uncounted);
        let mut is_last = false;
        // The first chunk has a fixed, short length, so that a file's first bytes are cheap to fetch.
        if is_first {
            cuts.push((seal::chunk_id(&self.keys, &buffer[..CHUNK_FIRST]), 0..CHUNK_FIRST));
            cut_end = CHUNK_FIRST;
        }
        while !is_last && self.filled < BUFFER_LEN {
            let unfilled = self.filled..(self.filled + READ_STEP).min(BUFFER_LEN);
            let got = fill(&mut self.source, &mut buffer[unfilled.clone()])?;
            is_last = got < unfilled.len();
            self.filled += got;
            bytes_read += got;
            while let Some(len) = self.chunker.cut(&buffer[cut_end..self.filled], is_last) {
                let range = cut_end..cut_end + len;
                cuts.push((seal::chunk_id(&self.keys, &buffer[range.clone()]), range.clone()));
                cut_end = range.end;
            }
        }

        // Carry the bytes after the last cut over to the next buffer.
        if !is_last {
            let remainder = &buffer[cut_end..self.filled];
            let mut next = POOL.take(BUFFER_LEN);
            next[..remainder.len()].copy_from_slice(remainder);
            self.filled = remainder.len();
            self.buffered = Buffered::Buffer(next);
        }

        // Chunks that fill less than half of the buffer are copied, so that they do not keep all of it in memory.
        let chunks = if cut_end < BUFFER_LEN / 2 {
            let copied = |(id, range): (ChunkId, Range<usize>)| HashedChunk {
                id,
                plain: Bytes::copy_from_slice(&buffer[range]),
            };
            cuts.into_iter().map(copied).collect()
        } else {
            let buffer = buffer.freeze();
            cuts.into_iter().map(|(id, range)| HashedChunk { id, plain: buffer.slice(range) }).collect()
        };
        Ok(ChunkBatch { chunks, bytes_read, is_last })
    }
}

/// Reads until the buffer is full or the source ends. Returns the bytes read.
fn fill(source: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match source.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::keys::VaultSecret;

    /// Returns a few bytes at a time, as a pipe does.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let length = buffer.len().min(70_001).min(self.0.len());
            let (now, later) = self.0.split_at(length);
            buffer[..length].copy_from_slice(now);
            self.0 = later;
            Ok(length)
        }
    }

    #[test]
    fn batches_follow_the_chunkers_boundaries() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let mut bytes = vec![0; 2 * BUFFER_LEN + 12_345];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        for length in [0, 1, CHUNK_MIN, CHUNK_MIN + 1, BUFFER_LEN - 1, BUFFER_LEN, BUFFER_LEN + 1, bytes.len()] {
            let bytes = &bytes[..length];
            let mut intake = match begin(Trickle(bytes), &keys).unwrap() {
                SourceStart::Whole(whole) => {
                    assert!(length <= CHUNK_MIN && whole == bytes);
                    continue;
                }
                SourceStart::More(intake) => intake,
            };
            let chunker = Chunker::new(keys.chunking_seed());
            let mut ahead = bytes;
            let mut read = 0;
            let mut first = Some(CHUNK_FIRST);
            loop {
                let part = intake.next().unwrap();
                read += part.bytes_read;
                for HashedChunk { id, plain } in part.chunks {
                    let (expected, remainder) =
                        ahead.split_at(first.take().or_else(|| chunker.cut(ahead, true)).unwrap());
                    assert!(plain == expected && id == seal::chunk_id(&keys, expected));
                    ahead = remainder;
                }
                if part.is_last {
                    break;
                }
            }
            assert_eq!((ahead.len(), read), (0, length));
            assert!(intake.next().unwrap().chunks.is_empty());
        }
    }

    #[test]
    fn a_source_that_fails_is_an_error() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other("a bad disk"))
            }
        }
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        assert!(begin(Broken, &keys).is_err());
        let head = vec![7; CHUNK_MIN + 1];
        let SourceStart::More(mut intake) = begin(head.chain(Broken), &keys).unwrap() else { panic!("it is longer") };
        assert!(intake.next().is_err());
    }

    impl SparseRead for Trickle<'_> {
        fn skip_zeros(&mut self, block: usize, most: usize) -> io::Result<usize> {
            let count = self.0.chunks_exact(block).take(most).take_while(|block| is_zeros(block)).count();
            self.0 = &self.0[count * block..];
            Ok(count)
        }
    }

    #[test]
    fn holes_give_the_chunks_that_their_zeros_would() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let mut bytes = vec![0; 9 * BUFFER_LEN + 77];
        for island in [5..900, BUFFER_LEN - 3..BUFFER_LEN, 4 * BUFFER_LEN + 1..4 * BUFFER_LEN + 700_000] {
            blake3::Hasher::new().finalize_xof().fill(&mut bytes[island]);
        }
        let [(read, _), (jumped, skipped)] = [false, true].map(|skips| {
            let SourceStart::More(mut intake) = begin(Trickle(&bytes), &keys).unwrap() else { panic!("it is longer") };
            if skips {
                intake.skip_holes();
            }
            let parts = std::iter::repeat_with(|| intake.next().unwrap().chunks);
            let chunks: Vec<HashedChunk> = parts.take_while(|chunks| !chunks.is_empty()).flatten().collect();
            let skipped = chunks.iter().filter(|chunk| chunk.plain.as_ptr() == ZEROS.as_ptr()).count();
            (chunks.iter().map(|chunk| chunk.id).collect::<Vec<_>>(), skipped)
        });
        assert_eq!(read, jumped);
        assert!(skipped * CHUNK_MAX > bytes.len() / 2, "{skipped}");
    }
}
