//! One node of a vault's search tree: its encoding, its id, and the hash that decides where nodes end.
//!
//! The tree is a *prolly tree*: a B-tree whose nodes end at keys that are chosen by their hash. Its shape thus depends
//! only on its keys and not on the order of changes, so that equal parts of two trees have equal ids.
//!
//! A leaf holds entries. An inner node holds references to its children, each with the last key below it. Layout:
//! FORMAT.md, "Tree node".
//!
//! A *key* is a path. The parameter `keys` is the vault's secret keys, and `container` and `place` are the stripe in
//! which the node is stored.

use bytes::Bytes;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::ChunkId;

use crate::vault::entry::{ENTRY_LIMIT, Entry, EntryBuffers};
use crate::vault::keys::VaultKeys;
use crate::vault::path::PATH_LIMIT;
use crate::vault::pointer::{EncodingTarget, PendingPointer, StripeRef, Unsealed};
use crate::vault::subtree::{HEIGHT_LIMIT, Subtree};
use crate::vault::{NodeStore, StoredObject, VaultError, unreadable, unwritable};

/// Newest format version of a tree node.
pub(crate) const NODE_VERSION: u16 = 1;

/// Limit on a node's keys after prefix expansion, 16 MiB, so that a small node cannot expand without bound. Real nodes
/// stay far below it.
const KEYS_LIMIT: usize = 16 << 20;

/// How many leading zero bits of a key's hash make one level. A node thus averages 2^5 items, or 8 KiB of typical paths
/// and entries.
const CUT_BITS: u32 = 5;

/// Bytes of such an average node.
const TYPICAL_NODE_LEN: usize = 8 << 10;

/// Returns a key's level: how many nodes, from its leaf upwards, end at this key. It is 0 for most keys. A key of level
/// 2 is the last in its leaf, and that leaf is the last in its parent.
pub(super) fn level(keys: &VaultKeys, key: &[u8]) -> u8 {
    let hash = blake3::keyed_hash(&keys.tree_cut, key);
    let mut first = [0; 8];
    first.copy_from_slice(&hash.as_bytes()[..8]);
    // The level is at most 64 / 5, so the cast is safe.
    (u64::from_be_bytes(first).leading_zeros() / CUT_BITS) as u8
}

/// The contents of a node, sorted by key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NodeItems {
    Entries(Vec<(Bytes, Entry)>),
    /// Each with its last key.
    Children(Vec<(Bytes, Subtree)>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TreeNode {
    pub(super) height: u8,
    pub(super) items: NodeItems,
}

impl NodeItems {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Entries(entries) => entries.len(),
            Self::Children(children) => children.len(),
        }
    }
}

impl TreeNode {
    /// Loads a subtree's node and verifies its height and id.
    pub(super) async fn load<S: NodeStore>(store: &S, keys: &VaultKeys, subtree: &Subtree) -> Result<Self, VaultError> {
        Self::verified(&store.load(&subtree.pointer).await?, keys, subtree)
    }

    /// Whether an encoded leaf has a key that `matches`. The entries are neither decoded nor verified.
    pub(super) fn leaf_has(bytes: &[u8], matches: impl Fn(&[u8]) -> bool) -> Result<bool, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let mut key = Vec::new();
        decoder.version("tree node", NODE_VERSION)?;
        decoder.u8("height")?;
        for _ in 0..decoder.count("items", bytes.len())? {
            key = read_key(&mut decoder, &key)?;
            if matches(&key) {
                return Ok(true);
            }
            decoder.bytes("entry", ENTRY_LIMIT)?;
        }
        Ok(false)
    }

    /// Decodes a subtree's node, and verifies its height and id.
    pub(super) fn verified(bytes: &[u8], keys: &VaultKeys, subtree: &Subtree) -> Result<Self, VaultError> {
        let node = Self::decode(bytes, subtree.pointer.stripe).map_err(unreadable("a tree node"))?;
        if node.height != subtree.height || node.id(keys) != subtree.id {
            return Err(VaultError::WrongId("a tree node"));
        }
        Ok(node)
    }

    /// Returns the reference that the node's parent stores.
    pub(super) fn subtree(&self, id: ChunkId, pointer: PendingPointer) -> Subtree {
        let (count, size) = match &self.items {
            NodeItems::Entries(entries) => {
                (entries.len() as u64, entries.iter().fold(0u64, |sum, (_, entry)| sum.saturating_add(entry.size)))
            }
            NodeItems::Children(children) => children.iter().fold((0u64, 0u64), |(count, size), (_, child)| {
                (count.saturating_add(child.count), size.saturating_add(child.size))
            }),
        };
        Subtree { id, height: self.height, pointer, count, size }
    }

    /// Decodes a node stored in `container`.
    pub(super) fn decode(bytes: &[u8], container: StripeRef) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("tree node", NODE_VERSION)?;
        let height = decoder.u8("height")?;
        let count = decoder.count("items", bytes.len())?;
        if count == 0 || height > HEIGHT_LIMIT {
            return Err(DecodeError::Invalid { field: "tree node", why: "empty or too high" });
        }
        let mut keys_len = 0;
        let mut entries = Vec::<(Bytes, Entry)>::new();
        let mut children = Vec::<(Bytes, Subtree)>::new();
        for _ in 0..count {
            let previous = entries.last().map(|(key, _)| &key[..]).or(children.last().map(|(key, _)| &key[..]));
            let key = Bytes::from(read_key(&mut decoder, previous.unwrap_or_default())?);
            keys_len += key.len();
            if previous.is_some_and(|previous| key[..] <= *previous) {
                return Err(DecodeError::Invalid { field: "key", why: "not ascending" });
            }
            if keys_len > KEYS_LIMIT {
                return Err(DecodeError::Invalid { field: "keys", why: "together longer than their limit" });
            }
            if height == 0 {
                let entry = Entry::decode(decoder.bytes("entry", ENTRY_LIMIT)?, container)?;
                entries.push((key, entry));
            } else {
                let child = Subtree::decode(&mut decoder, container)?;
                if child.height + 1 != height {
                    return Err(DecodeError::Invalid { field: "height", why: "not one less than its parent's" });
                }
                children.push((key, child));
            }
        }
        decoder.finish()?;
        let items = if height == 0 { NodeItems::Entries(entries) } else { NodeItems::Children(children) };
        Ok(Self { height, items })
    }
}

/// Encodes a key as the length of the prefix shared with the previous key, and the rest.
fn write_key(encoder: &mut Encoder, previous: &[u8], key: &[u8]) {
    let shared = previous.iter().zip(key).take_while(|(a, b)| a == b).count();
    encoder.varint(shared as u64).bytes(&key[shared..]);
}

fn read_key(decoder: &mut Decoder<'_>, previous: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let shared = decoder.count("shared key", previous.len())?;
    let rest = decoder.bytes("key", PATH_LIMIT)?;
    // The encoding must be unique, so the shared prefix must be as long as possible.
    let more_shared = !rest.is_empty() && rest.first() == previous.get(shared);
    let key = [&previous[..shared], rest].concat();
    if more_shared || key.is_empty() || key.len() > PATH_LIMIT {
        return Err(DecodeError::Invalid { field: "key", why: "empty, too long, or sharing too little" });
    }
    Ok(key)
}

impl StoredObject for TreeNode {
    /// Hashes the node's contents without their locations, so that moving chunks changes no id.
    fn id(&self, keys: &VaultKeys) -> ChunkId {
        let mut encoder = Encoder::with_capacity(TYPICAL_NODE_LEN);
        let mut scratch = EntryBuffers::default();
        encoder.raw(b"node").u8(self.height);
        match &self.items {
            NodeItems::Entries(entries) => {
                for (key, entry) in entries {
                    encoder.bytes(key).bytes(entry.identity_in(&mut scratch));
                }
            }
            NodeItems::Children(children) => {
                for (last, child) in children {
                    encoder.bytes(last).raw(child.id.as_bytes()).varint(child.count).varint(child.size);
                }
            }
        }
        ChunkId(*blake3::keyed_hash(&keys.tree_id, encoder.as_slice()).as_bytes())
    }

    /// Encodes the node. Fails if it points into another stripe that has no id yet.
    fn encode(&self, place: &dyn EncodingTarget) -> Result<Vec<u8>, Unsealed> {
        let mut encoder = Encoder::new();
        encoder.u16(NODE_VERSION).u8(self.height);
        let mut previous: &[u8] = &[];
        match &self.items {
            NodeItems::Entries(entries) => {
                encoder.varint(entries.len() as u64);
                for (key, entry) in entries {
                    write_key(&mut encoder, previous, key);
                    encoder.bytes(&entry.encode(place)?);
                    previous = key;
                }
            }
            NodeItems::Children(children) => {
                encoder.varint(children.len() as u64);
                for (last, child) in children {
                    write_key(&mut encoder, previous, last);
                    child.encode(&mut encoder, place)?;
                    previous = last;
                }
            }
        }
        Ok(encoder.into_bytes())
    }

    fn read_back(&self, plain: &[u8], container: StripeRef) -> Result<(), VaultError> {
        Self::decode(plain, container).map(drop).map_err(unwritable("a tree node"))
    }
}
