//! Compresses and encrypts a chunk for storage (*sealing*), and reverses that (*opening*).
//!
//! A chunk is compressed if that saves space, and a *form* byte that says so is appended. This *message* is hashed with
//! a key, and encrypted with a key and nonce derived from the hash. Equal inputs give equal stored bytes, and different
//! inputs never share a key. Opening returns exactly the original bytes or an error. Layout: FORMAT.md, "Chunk".
//!
//! A *data chunk* is a part of a file, and an *object* is metadata, such as a tree node. A data chunk's *id* is already
//! a keyed hash of its plaintext. So for an incompressible one, the message's hash covers that id instead of the bytes,
//! which saves a second pass. Chunks are not copied, but encrypted straight into their destination.
//!
//! The chunk's *pointer* stores the message's hash. After the first key rotation, the end of that hash is replaced by
//! the number of the *epoch*, the generation of the vault's keys that encrypted the chunk.

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use potluck_proto::id::{ChunkId, Digest};
use potluck_sys::buffers::BufferPool;
use zeroize::Zeroizing;

use super::cipher::{self, Cipher, NONCE_LEN, TAG_LEN};
use super::epochs::{epoch_of, with_epoch};
use super::keys::{EpochKeys, KEY_LEN, VaultKeys};

/// Longest plaintext of a chunk, in bytes. Data chunks stay below 2 MiB; a tree node of very long paths may be larger.
pub(crate) const PLAIN_LIMIT: usize = 8 << 20;

/// Most bytes that sealing adds: the form byte and the tag.
pub const OVERHEAD: usize = 1 + TAG_LEN;

/// The default zstd level, out of 1 to 19. It is the fastest: it outpaces uplinks and disks, and most backups hold
/// files that are already compressed.
pub const ZSTD_LEVEL: i32 = 1;

/// Compression is used if it saves at least one byte in this many.
const MIN_SAVING_DIVISOR: usize = 16;

/// An uncompressed object.
const FORM_OBJECT: u8 = 0;
/// The plaintext's length and a zstd frame.
const FORM_ZSTD: u8 = 1;
/// An uncompressed data chunk.
const FORM_CHUNK: u8 = 2;

/// Size of the length field before a zstd frame.
const ZSTD_PREFIX: usize = 4;

/// The size and spacing of the samples that predict whether a chunk compresses, in bytes.
const SAMPLE_LEN: usize = 4 << 10;
const SAMPLE_DISTANCE: usize = 64 << 10;

/// Chunks of at least this many bytes are opened into pooled buffers.
const MIN_POOLED_LEN: usize = 64 << 10;

/// Most bytes of idle buffers kept for reuse.
const POOL_LIMIT: usize = 48 << 20;

static POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(POOL_LIMIT));

/// Why a chunk could not be sealed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// Longer than `PLAIN_LIMIT`.
    #[error("a chunk of {0} bytes is longer than the limit of {PLAIN_LIMIT}")]
    TooLong(usize),
    /// The compressor or the cipher failed; this does not depend on the bytes.
    #[error("the {0} failed")]
    Library(&'static str),
}

/// Why a chunk could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The cipher's tag does not match: damaged, another chunk, or another vault's.
    #[error("a chunk is damaged, or belongs to another vault")]
    Tag,
    /// The decrypted bytes do not match the pointer's hash.
    #[error("a chunk is not the one that its pointer names")]
    Hash,
    /// The plaintext does not have the expected chunk id.
    #[error("a chunk's content is not the one that was stored under its id")]
    Id,
    /// Written by a newer version.
    #[error("a chunk has the form {0}, which this program does not know: a newer Potluck is needed")]
    Form(u8),
    /// The bytes do not decompress to the stated length.
    #[error("a chunk cannot be decompressed")]
    Compression,
    /// The decompressor could not be created.
    #[error("the decompressor failed")]
    Library,
}

/// A chunk ready to pack: the message to encrypt, with its key and nonce.
#[derive(Clone)]
pub struct ReadyChunk {
    /// The plaintext's id.
    pub id: ChunkId,
    /// Bytes of plaintext.
    pub(crate) plain_len: u32,
    /// Keyed BLAKE3 of the message, for the pointer.
    pub hash: Digest,
    /// The message without its trailing form byte.
    body: Bytes,
    form: u8,
    key: Zeroizing<[u8; KEY_LEN]>,
    nonce: [u8; NONCE_LEN],
}

impl ReadyChunk {
    /// Returns the length of the stored bytes.
    #[must_use]
    pub fn stored_len(&self) -> usize {
        self.body.len() + OVERHEAD
    }

    /// Writes the ciphertext and the tag into `output`, which must fit them exactly.
    pub fn write(&self, output: &mut [u8]) -> Result<(), SealError> {
        Cipher::new(&self.key)
            .and_then(|cipher| cipher.encrypt_into(self.nonce, &self.body, self.form, output))
            .map_err(|_| SealError::Library("cipher"))
    }

    /// Returns the stored bytes: the ciphertext and the tag.
    pub fn stored(&self) -> Result<Vec<u8>, SealError> {
        let mut stored = vec![0; self.stored_len()];
        self.write(&mut stored)?;
        Ok(stored)
    }
}

fn keyed(key: &[u8; KEY_LEN], bytes: &[u8]) -> [u8; 32] {
    *blake3::keyed_hash(key, bytes).as_bytes()
}

/// Computes the id of a data chunk with this plaintext.
#[must_use]
pub fn chunk_id(keys: &VaultKeys, plain: &[u8]) -> ChunkId {
    ChunkId(keyed(&keys.chunk_id, plain))
}

fn key_and_nonce(keys: &EpochKeys, hash: &Digest) -> (Zeroizing<[u8; KEY_LEN]>, [u8; NONCE_LEN]) {
    let mut stream = blake3::Hasher::new_keyed(&keys.content).update(hash.as_bytes()).finalize_xof();
    let mut key = Zeroizing::new([0; KEY_LEN]);
    let mut nonce = [0; NONCE_LEN];
    stream.fill(&mut *key);
    stream.fill(&mut nonce);
    (key, nonce)
}

/// The key to a single data chunk. It lets the recipient of a gift (files shared with another vault) open that chunk
/// without this vault's keys.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ChunkKey {
    pub(crate) key: Zeroizing<[u8; KEY_LEN]>,
    pub(crate) nonce: [u8; NONCE_LEN],
    /// Bytes of plaintext.
    pub(crate) size: u32,
}

impl ChunkKey {
    /// Derives the key of the chunk whose pointer has `hash`. An unknown epoch gives `OpenError::Tag`, and an
    /// impossible `size` gives `OpenError::Id`.
    pub(crate) fn of(keys: &VaultKeys, hash: &Digest, size: u64) -> Result<Self, OpenError> {
        let (key, nonce) = key_and_nonce(&keys.of_epoch(epoch_of(hash)).ok_or(OpenError::Tag)?, hash);
        Ok(Self { key, nonce, size: size.try_into().map_err(|_| OpenError::Id)? })
    }
}

/// Decrypts stored bytes into the message's body and its form byte.
fn decrypt(key: &[u8; KEY_LEN], nonce: [u8; NONCE_LEN], stored: &[u8]) -> Result<(Bytes, u8), OpenError> {
    if stored.len() > PLAIN_LIMIT + OVERHEAD {
        return Err(OpenError::Tag);
    }
    let message = if stored.len() < MIN_POOLED_LEN {
        cipher::decrypt(key, nonce, &[], stored).map_err(|_| OpenError::Tag)?.into()
    } else {
        let mut message = POOL.take(stored.len() - TAG_LEN);
        Cipher::new(key)
            .and_then(|cipher| cipher.decrypt_into(nonce, &[], stored, &mut message))
            .map_err(|_| OpenError::Tag)?;
        message.freeze()
    };
    let form = *message.last().ok_or(OpenError::Hash)?;
    Ok((message.slice(..message.len() - 1), form))
}

/// Hashes the message: `body`, then the form byte.
fn hash_of(keys: &VaultKeys, body: &[u8], form: u8) -> Digest {
    Digest(*blake3::Hasher::new_keyed(&keys.stored_hash).update(body).update(&[form]).finalize().as_bytes())
}

/// Seals chunks. Use one per thread: it holds a compressor and a chunk-sized buffer.
pub struct Sealer {
    keys: VaultKeys,
    zstd: zstd::bulk::Compressor<'static>,
    /// zstd's output buffer. The result is copied out, so that a sealed chunk has no spare capacity.
    scratch: Vec<u8>,
}

impl Sealer {
    /// Creates a sealer with the default zstd level.
    pub fn new(keys: &VaultKeys) -> Result<Self, SealError> {
        Self::with_level(keys, ZSTD_LEVEL)
    }

    /// Creates a sealer with the given zstd level.
    pub(crate) fn with_level(keys: &VaultKeys, level: i32) -> Result<Self, SealError> {
        let zstd = zstd::bulk::Compressor::new(level).map_err(|_| SealError::Library("compressor"))?;
        Ok(Self { keys: keys.clone(), zstd, scratch: Vec::new() })
    }

    /// Returns the vault's keys.
    #[must_use]
    pub(crate) fn keys(&self) -> &VaultKeys {
        &self.keys
    }

    /// Computes a data chunk's [`chunk_id`] and seals it.
    pub fn seal(&mut self, plain: &[u8]) -> Result<ReadyChunk, SealError> {
        self.seal_chunk(chunk_id(&self.keys, plain), Bytes::copy_from_slice(plain))
    }

    /// Seals a data chunk. `id` must be its [`chunk_id`].
    pub(crate) fn seal_chunk(&mut self, id: ChunkId, plain: Bytes) -> Result<ReadyChunk, SealError> {
        let plain_len = plain_len(&plain)?;
        match self.compress(&plain, plain_len) {
            Some(body) => Ok(self.prepare(id, plain_len, hash_of(&self.keys, &body, FORM_ZSTD), body, FORM_ZSTD)),
            None => Ok(self.prepare(id, plain_len, hash_of(&self.keys, id.as_bytes(), FORM_CHUNK), plain, FORM_CHUNK)),
        }
    }

    /// Seals an object. Unlike a data chunk's id, an object's id is not a hash of its bytes.
    pub fn seal_object(&mut self, id: ChunkId, plain: &[u8]) -> Result<ReadyChunk, SealError> {
        let plain_len = plain_len(plain)?;
        let (body, form) = match self.compress(plain, plain_len) {
            Some(body) => (body, FORM_ZSTD),
            None => (Bytes::copy_from_slice(plain), FORM_OBJECT),
        };
        Ok(self.prepare(id, plain_len, hash_of(&self.keys, &body, form), body, form))
    }

    /// Derives a message's key and nonce in the newest epoch.
    fn prepare(&self, id: ChunkId, plain_len: u32, hash: Digest, body: Bytes, form: u8) -> ReadyChunk {
        let keys = self.keys.newest_epoch();
        let hash = with_epoch(hash, keys.epoch);
        let (key, nonce) = key_and_nonce(&keys, &hash);
        ReadyChunk { id, plain_len, hash, body, form, key, nonce }
    }

    /// Returns the plaintext's length and a zstd frame, if that saves enough.
    fn compress(&mut self, plain: &[u8], plain_len: u32) -> Option<Bytes> {
        // Limit the output to the largest useful size, so that zstd stops early on incompressible data.
        let max_len = (plain.len() - plain.len() / MIN_SAVING_DIVISOR).checked_sub(ZSTD_PREFIX)?;
        // Give up on a chunk that is too short for the length field, or for the required saving to be a whole byte.
        if max_len == 0 || max_len + ZSTD_PREFIX == plain.len() || !self.seems_compressible(plain) {
            return None;
        }
        if self.scratch.len() < max_len {
            self.scratch.resize(max_len, 0);
        }
        let len = self.zstd.compress_to_buffer(plain, &mut self.scratch[..max_len]).ok()?;
        let mut body = BytesMut::with_capacity(ZSTD_PREFIX + len);
        body.extend_from_slice(&plain_len.to_le_bytes());
        body.extend_from_slice(&self.scratch[..len]);
        Some(body.freeze())
    }

    /// Whether any sample of a long chunk compresses. Most user data is already compressed, and sampling costs a
    /// sixteenth of a full attempt.
    fn seems_compressible(&mut self, plain: &[u8]) -> bool {
        if plain.len() < 2 * SAMPLE_DISTANCE {
            return true;
        }
        let max_len = SAMPLE_LEN - SAMPLE_LEN / MIN_SAVING_DIVISOR;
        if self.scratch.len() < max_len {
            self.scratch.resize(max_len, 0);
        }
        plain
            .chunks(SAMPLE_DISTANCE)
            .filter_map(|part| part.get(..SAMPLE_LEN))
            .any(|sample| self.zstd.compress_to_buffer(sample, &mut self.scratch[..max_len]).is_ok())
    }
}

fn plain_len(plain: &[u8]) -> Result<u32, SealError> {
    match u32::try_from(plain.len()) {
        Ok(len) if plain.len() <= PLAIN_LIMIT => Ok(len),
        _ => Err(SealError::TooLong(plain.len())),
    }
}

/// Opens chunks. Use one per thread: it holds a decompressor.
pub struct Opener {
    keys: VaultKeys,
    zstd: zstd::bulk::Decompressor<'static>,
}

impl Opener {
    /// Creates an opener for the vault with these keys.
    pub fn new(keys: &VaultKeys) -> Result<Self, OpenError> {
        let zstd = zstd::bulk::Decompressor::new().map_err(|_| OpenError::Library)?;
        Ok(Self { keys: keys.clone(), zstd })
    }

    /// Opens an object whose pointer has `hash`. The caller verifies the object's id.
    pub fn open(&mut self, hash: &Digest, stored: &[u8]) -> Result<Bytes, OpenError> {
        Ok(self.open_any(hash, stored)?.0)
    }

    /// Opens a data chunk, and checks it against its id too.
    pub fn open_chunk(&mut self, id: &ChunkId, hash: &Digest, stored: &[u8]) -> Result<Bytes, OpenError> {
        let (plain, computed_id) = self.open_any(hash, stored)?;
        if computed_id.unwrap_or_else(|| chunk_id(&self.keys, &plain)) != *id {
            return Err(OpenError::Id);
        }
        Ok(plain)
    }

    /// Opens a chunk of a gift from another vault. Its keyed hashes cannot be checked, so only the cipher's tag is.
    pub(crate) fn open_gift_chunk(&mut self, key: &ChunkKey, stored: &[u8]) -> Result<Bytes, OpenError> {
        let plain = match decrypt(&key.key, key.nonce, stored)? {
            (body, FORM_CHUNK | FORM_OBJECT) => body,
            (body, FORM_ZSTD) => self.decompress(&body)?,
            (_, other) => return Err(OpenError::Form(other)),
        };
        if plain.len() == key.size as usize { Ok(plain) } else { Err(OpenError::Id) }
    }

    /// Returns the plaintext, and its id if verification computed it.
    fn open_any(&mut self, hash: &Digest, stored: &[u8]) -> Result<(Bytes, Option<ChunkId>), OpenError> {
        let epoch = epoch_of(hash);
        let (key, nonce) = key_and_nonce(&self.keys.of_epoch(epoch).ok_or(OpenError::Tag)?, hash);
        let (body, form) = decrypt(&key, nonce, stored)?;
        // The hash of an uncompressed data chunk covers its id, and that of any other message its body.
        if form == FORM_CHUNK {
            let id = chunk_id(&self.keys, &body);
            if with_epoch(hash_of(&self.keys, id.as_bytes(), form), epoch) != *hash {
                return Err(OpenError::Hash);
            }
            return Ok((body, Some(id)));
        }
        if with_epoch(hash_of(&self.keys, &body, form), epoch) != *hash {
            return Err(OpenError::Hash);
        }
        match form {
            FORM_OBJECT => Ok((body, None)),
            FORM_ZSTD => Ok((self.decompress(&body)?, None)),
            other => Err(OpenError::Form(other)),
        }
    }

    fn decompress(&mut self, body: &[u8]) -> Result<Bytes, OpenError> {
        let (len, compressed) = body.split_first_chunk::<ZSTD_PREFIX>().ok_or(OpenError::Compression)?;
        let len = u32::from_le_bytes(*len) as usize;
        if len > PLAIN_LIMIT {
            return Err(OpenError::Compression);
        }
        // A slice of exactly `len` bytes bounds the output; a vector's capacity might be more.
        let mut plain = vec![0; len];
        match self.zstd.decompress_to_buffer(compressed, &mut plain[..]) {
            Ok(written) if written == len => Ok(plain.into()),
            _ => Err(OpenError::Compression),
        }
    }
}

#[cfg(test)]
mod tests;
