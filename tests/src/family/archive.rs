//! Generates a large photo archive and its snapshots for `Family`, without generating the files' contents.
//!
//! Trees and chunk lists are real. Chunks have realistic counts and lengths but random ids, and their stripes hold
//! zeros. Only the stripes that the weekly sample will pick hold chunks that decrypt. The local files are sparse. The
//! *spine* is the vault's metadata, which has its own stripes.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use bytes::Bytes;
use potluck_engine::session::StripeSample;
use potluck_engine::vault::content::ContentBuilder;
use potluck_engine::vault::entry::{ChunkRef, Entry, EntryKind};
use potluck_engine::vault::keys::VaultKeys;
use potluck_engine::vault::pack::metadata_scheme;
use potluck_engine::vault::pointer::{EncodingTarget, PendingPointer, StoredStripeRef, StripeRef, Unsealed};
use potluck_engine::vault::seal::{OVERHEAD, Sealer};
use potluck_engine::vault::tree::{Root, TreeChange};
use potluck_engine::vault::{NodeStore, StoredObject, VaultError, pack, tree};
use potluck_proto::id::{ChunkId, Digest, StripeId};
use potluck_proto::stripe::{Scheme, padded_len};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::synthetic::{StripeShape, SyntheticStripe};
use crate::vaults::noise;

/// With these, 2 million files have 4 TB in 9 million chunks and 409,000 stripes. Each tenth file is large.
const CHUNK: u64 = 444_444;
const CHUNKS_OF_LARGE: u64 = 36;
const CHUNKS_IN_STRIPE: u32 = 22;

const STORED_CHUNK: u32 = CHUNK as u32 + OVERHEAD as u32;

/// The offset at which a stripe's chunks end, and a chunk list may follow.
const LIST_AT: u32 = (CHUNKS_IN_STRIPE * STORED_CHUNK).next_multiple_of(64);

const FILES_IN_FOLDER: u64 = 500;

/// The tree is written after this many files, as a backup's checkpoint would do.
const FILES_IN_CHECKPOINT: u64 = 1000;

/// The minimum length of a metadata stripe. A shard in a synthetic segment must be long enough to be aligned.
const MIN_METADATA_STRIPE_LEN: usize = 512 << 10;

const MODIFIED: Duration = Duration::from_secs(1_600_000_000);

/// Where chunk lists are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkListPlacement {
    /// With the tree nodes.
    InMetadata,
    /// Each beside its file's last chunk, as up to version 0.3.
    Scattered,
}

/// The stripes that a sample is certain to pick, and those that it may pick.
type Sampled = [StripeSample; 2];

/// A stripe that is being filled.
struct OpenStripe {
    sequence: u64,
    bytes: Vec<u8>,
}

/// A file whose chunks have been assigned to stripes. Its chunk list may already be stored.
enum Packed {
    Listed(Entry),
    Unlisted(ContentBuilder),
}

pub(super) struct Archive {
    keys: VaultKeys,
    sealer: Sealer,
    writer: pack::StripeSigner,
    rng: StdRng,
    lists: ChunkListPlacement,
    sampled: Sampled,
    shape: (Scheme, Arc<StripeShape>),
    /// The open data stripe, its number of chunks so far, and whether they are real.
    data: (OpenStripe, u32, bool),
    metadata: OpenStripe,
    /// Stripe ids by sequence number; `None` while the stripe is open.
    ids: Vec<Option<StripeId>>,
    nodes: HashMap<Digest, Bytes>,
    is_storing_list: bool,
    /// The fraction of stripes that hold real chunks.
    share: f64,
    pub(super) stripes: Vec<Arc<SyntheticStripe>>,
}

/// Returns the bytes of data in the stripes of an archive with `files` files.
pub(super) fn bytes_of(files: u64) -> u64 {
    let chunks = files / 10 * (9 + CHUNKS_OF_LARGE);
    chunks / u64::from(CHUNKS_IN_STRIPE) * padded_len(LIST_AT as usize) as u64
}

impl Archive {
    /// `sample` is the approximate fraction of stripes that the weekly sample will pick, and that sample's seed.
    pub(super) fn new(
        keys: VaultKeys,
        writer: pack::StripeSigner,
        scheme: Scheme,
        lists: ChunkListPlacement,
        sample: (f64, u64),
    ) -> Self {
        let (share, seed) = sample;
        let open = |sequence| OpenStripe { sequence, bytes: Vec::new() };
        Self {
            sealer: Sealer::new(&keys).unwrap(),
            keys,
            writer,
            rng: StdRng::seed_from_u64(seed),
            lists,
            sampled: [0.8, 2.0].map(|factor| StripeSample::random(share * factor, seed)),
            shape: (scheme, StripeShape::new(scheme, padded_len(LIST_AT as usize))),
            data: (open(0), 0, false),
            metadata: open(1),
            ids: vec![None; 2],
            nodes: HashMap::new(),
            is_storing_list: false,
            share,
            stripes: Vec::new(),
        }
    }

    /// Creates the files in `folder`, and returns one tree for each of `nights`. Each night changes one file in 20,000.
    pub(super) async fn write(&mut self, folder: &Path, files: u64, nights: usize) -> Result<Vec<Root>> {
        let mut root = None;
        let keys = self.keys.clone();
        for first in (0..files).step_by(FILES_IN_CHECKPOINT as usize) {
            let mut batch = Vec::new();
            for number in first..files.min(first + FILES_IN_CHECKPOINT) {
                batch.push((number, self.content(number).await?));
            }
            let mut changes = Vec::new();
            for (number, content) in batch {
                changes.extend(make_file(folder, number)?);
                changes.push((key(folder, &name(number)), Some(self.entry(content).await?)));
            }
            changes.sort_by(|left, right| left.0.cmp(&right.0));
            root = tree::apply(self, &keys, &root, changes).await?;
            self.close_metadata()?;
        }
        let mut roots = vec![self.settled(&root)];
        let mut scattered = (1..).map(|it| it * 7919 % (files / 10) * 10 + 1);
        for _ in 1..nights {
            let mut changes = std::collections::BTreeMap::new();
            // The files lie far apart, so that no stripe becomes worth repacking.
            for number in scattered.by_ref().take(files.div_ceil(20_000) as usize) {
                let content = self.content(number).await?;
                changes.insert(key(folder, &name(number)), Some(self.entry(content).await?));
            }
            root = tree::apply(self, &keys, &root, changes).await?;
            self.close_metadata()?;
            roots.push(self.settled(&root));
        }
        Ok(roots)
    }

    /// Returns a tree of `files` empty files below the folder `notes`.
    pub(super) async fn notes(&mut self, files: u64) -> Result<Root> {
        let note = |number: u64| {
            let entry = Entry { mode: 0o644, ..Entry::inline(EntryKind::File, Bytes::new()) };
            (format!("notes/{}", name(number)).into(), Some(entry))
        };
        let keys = self.keys.clone();
        let root = tree::apply(self, &keys, &None, (0..files).map(note)).await?;
        self.close_metadata()?;
        Ok(self.settled(&root))
    }

    fn settled(&self, root: &Root) -> Root {
        let mut root = root.clone()?;
        root.pointer = root.pointer.resolve(|sequence| self.ids[sequence as usize]).ok()?.into();
        Some(root)
    }

    async fn content(&mut self, number: u64) -> Result<Packed> {
        let mut content = ContentBuilder::new();
        for _ in 0..chunks_of(number) {
            let chunk = self.chunk()?;
            content.push_ref(self, chunk).await?;
        }
        match self.lists {
            ChunkListPlacement::Scattered => Ok(Packed::Listed(self.entry(Packed::Unlisted(content)).await?)),
            ChunkListPlacement::InMetadata => Ok(Packed::Unlisted(content)),
        }
    }

    async fn entry(&mut self, file: Packed) -> Result<Entry> {
        let content = match file {
            Packed::Listed(entry) => return Ok(entry),
            Packed::Unlisted(content) => content,
        };
        self.is_storing_list = true;
        let (size, content) = content.finish(self).await?;
        self.is_storing_list = false;
        Ok(Entry { size, content, ..modified(Entry::inline(EntryKind::File, Bytes::new())) })
    }

    fn chunk(&mut self) -> Result<ChunkRef> {
        if self.data.1 == CHUNKS_IN_STRIPE {
            self.close_data()?;
        }
        let (open, count, is_real) = &mut self.data;
        let mut id = ChunkId(self.rng.random());
        let mut hash = Digest(self.rng.random());
        if *is_real {
            let chunk = self.sealer.seal(&noise(self.rng.random(), CHUNK as usize))?;
            open.bytes.extend(chunk.stored()?);
            (id, hash) = (chunk.id, chunk.hash);
        }
        let stripe = StripeRef::Open(open.sequence);
        let offset = *count * STORED_CHUNK;
        *count += 1;
        Ok(ChunkRef { id, size: CHUNK, pointer: PendingPointer { stripe, offset, len: STORED_CHUNK, hash } })
    }

    fn next_open(&mut self) -> OpenStripe {
        self.ids.push(None);
        OpenStripe { sequence: self.ids.len() as u64 - 1, bytes: Vec::new() }
    }

    fn close_data(&mut self) -> Result<()> {
        let next = (self.next_open(), 0, self.rng.random_bool(self.share));
        let (mut open, chunks, is_real) = std::mem::replace(&mut self.data, next);
        let [certain, possible] = self.sampled;
        let is_short = chunks < CHUNKS_IN_STRIPE && self.lists == ChunkListPlacement::InMetadata;
        let len = padded_len(if is_short { chunks * STORED_CHUNK } else { LIST_AT } as usize);
        let shape = if is_short { StripeShape::new(self.shape.0, len) } else { self.shape.1.clone() };
        if is_real {
            open.bytes.resize(len, 0);
            self.finish(&shape, 0, open, |id| certain.contains(id))
        } else {
            self.finish(&shape, LIST_AT as usize, open, |id| !possible.contains(id))
        }
    }

    fn close_metadata(&mut self) -> Result<()> {
        if self.metadata.bytes.is_empty() {
            return Ok(());
        }
        let next = self.next_open();
        let mut open = std::mem::replace(&mut self.metadata, next);
        open.bytes.resize(padded_len(open.bytes.len().max(MIN_METADATA_STRIPE_LEN)), 0);
        self.finish(&StripeShape::new(metadata_scheme(self.shape.0), open.bytes.len()), 0, open, |_| true)
    }

    fn finish(
        &mut self,
        shape: &Arc<StripeShape>,
        offset: usize,
        open: OpenStripe,
        fits: impl Fn(&StripeId) -> bool,
    ) -> Result<()> {
        let stripe = SyntheticStripe::code(shape, (offset, &open.bytes), (&self.writer, open.sequence), fits)?;
        self.ids[open.sequence as usize] = Some(stripe.id);
        self.stripes.push(Arc::new(stripe));
        Ok(())
    }

    fn place(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer)> {
        let is_beside_data = self.is_storing_list && self.lists == ChunkListPlacement::Scattered && !self.data.2;
        if self.metadata.bytes.len() >= 8 << 20 {
            self.close_metadata()?;
        }
        let own = if is_beside_data { self.data.0.sequence } else { self.metadata.sequence };
        if object.encode(&Within(own, &self.ids)).is_err() {
            self.close_data()?;
        }
        let id = object.id(&self.keys);
        let plain = object.encode(&Within(own, &self.ids))?;
        let sealed = self.sealer.seal_object(id, &plain)?;
        let offset = if is_beside_data { LIST_AT } else { self.metadata.bytes.len() as u32 };
        let open = if is_beside_data { &mut self.data.0 } else { &mut self.metadata };
        open.bytes.extend(sealed.stored()?);
        if !self.is_storing_list {
            self.nodes.insert(sealed.hash, plain.into());
        }
        let len = sealed.stored_len() as u32;
        Ok((id, PendingPointer { stripe: StripeRef::Open(own), offset, len, hash: sealed.hash }))
    }
}

/// Encodes an object for the stripe with this sequence number, given the ids of the sealed stripes.
struct Within<'a>(u64, &'a [Option<StripeId>]);

impl EncodingTarget for Within<'_> {
    fn name(&self, stripe: StripeRef) -> Result<StoredStripeRef, Unsealed> {
        match stripe {
            StripeRef::Sealed(id) => Ok(StoredStripeRef::Stripe(id)),
            StripeRef::Open(sequence) if sequence == self.0 => Ok(StoredStripeRef::Own),
            StripeRef::Open(sequence) => {
                self.1[sequence as usize].map(StoredStripeRef::Stripe).ok_or(Unsealed(sequence))
            }
        }
    }
}

impl NodeStore for Archive {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        Ok(self.nodes[&pointer.hash].clone())
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        self.place(object).map_err(|error| VaultError::Store(error.into()))
    }
}

fn chunks_of(number: u64) -> u64 {
    if number.is_multiple_of(10) { CHUNKS_OF_LARGE } else { 1 }
}

fn name(number: u64) -> String {
    format!("album-{:04}/IMG_{number:07}.jpg", number / FILES_IN_FOLDER)
}

fn key(folder: &Path, name: &str) -> Bytes {
    format!("{}/{name}", folder.display()).split_off(1).into()
}

fn modified(entry: Entry) -> Entry {
    Entry { mode: 0o644, mtime_ns: MODIFIED.as_nanos() as i64, ..entry }
}

/// Creates a sparse file. For the last file of a folder, returns that folder's tree entry.
fn make_file(folder: &Path, number: u64) -> Result<Option<TreeChange>> {
    let name = name(number);
    let time = SystemTime::UNIX_EPOCH + MODIFIED;
    let album = &name[..=name.find('/').unwrap()];
    if number.is_multiple_of(FILES_IN_FOLDER) {
        fs::create_dir_all(folder.join(album))?;
    }
    let file = File::create(folder.join(&name))?;
    file.set_len(chunks_of(number) * CHUNK)?;
    file.set_modified(time)?;
    if !(number + 1).is_multiple_of(FILES_IN_FOLDER) {
        return Ok(None);
    }
    // A simulated machine dates every folder 1970. With any other time, the first night would rewrite the whole tree.
    Ok(Some((key(folder, album), Some(Entry { mode: 0o755, mtime_ns: 0, ..Entry::dir() }))))
}
