//! Commits, which hold a vault's whole state at one moment, and the root pointers by which heads refer to them.
//!
//! A commit holds the roots of two trees, the live files and the snapshots, and its parents. It is stored as a chunk
//! like everything else, and the head carries only an encrypted pointer to it. Layout: FORMAT.md, "Commit" and "Root
//! pointer". A `RootPointer` thus leads to a commit, whereas a `Root` is the top of a tree.
//!
//! An *epoch* is a generation of the vault's keys. Revoking a device starts a new one, and epoch 0 has the original
//! keys.
//!
//! A commit's encoding depends on the stripe that holds it, because pointers into that stripe are stored without its
//! id. Encoding fails with `Unsealed` if a pointer leads into another stripe that has no id yet. The commit's own id
//! covers its contents, but no locations.

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::head::VersionVector;
use potluck_proto::id::{ChunkId, HeadId, StripeId};
use potluck_proto::text::truncate_to_bytes;
use zeroize::Zeroizing;

use super::cipher::{self, NONCE_LEN};
use super::keys::{EpochKeys, KEY_LEN, VaultKeys};
use super::pointer::{EncodingTarget, PendingPointer, Pointer, StripeRef, Unsealed};
use super::subtree::{Root, Subtree};
use super::{NodeStore, StoredObject, VaultError, unreadable, unwritable};

/// Newest format version of a commit.
pub(crate) const COMMIT_VERSION: u16 = 1;

/// The format version of a root pointer in epoch 0.
pub(crate) const ROOT_VERSION: u8 = 1;

/// The format version of a root pointer in later epochs. It makes older programs ask for an upgrade.
const EPOCH_ROOT_VERSION: u8 = 2;

/// Most parents: as many heads as can be concurrent.
pub(crate) const PARENTS_LIMIT: usize = 64;

/// Longest host name, in bytes.
pub const HOST_LIMIT: usize = 255;

/// A commit from which another one descends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommitParent {
    /// The head that pointed to it.
    pub(crate) head: HeadId,
    /// Where its commit is.
    pub(crate) commit: RootPointer,
}

/// A vault's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Commit {
    /// The live files.
    pub files: Root,
    /// The snapshots, a tree of their own.
    pub snapshots: Root,
    /// Empty for the first commit, several after a merge, and at most [`PARENTS_LIMIT`].
    pub(crate) parents: Vec<CommitParent>,
    /// The version vector, equal to the head's.
    pub(crate) vector: VersionVector,
    /// Milliseconds since 1970 by the writer's clock. Used for display and to order conflicting changes.
    pub(crate) time_ms: u64,
    /// The writer's host name, for display. Clipped to [`HOST_LIMIT`].
    pub(crate) host: String,
}

/// A reference to a commit. A head carries it encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootPointer {
    /// The commit's id.
    pub(crate) id: ChunkId,
    /// Its location.
    pub pointer: Pointer,
}

/// Encodes the root of a tree, which may be empty.
fn write_root(encoder: &mut Encoder, root: &Root, target: &dyn EncodingTarget) -> Result<(), Unsealed> {
    match root {
        None => {
            encoder.u8(0);
            Ok(())
        }
        Some(subtree) => subtree.encode(encoder.u8(1), target),
    }
}

fn read_root(decoder: &mut Decoder<'_>, stripe: StripeRef) -> Result<Root, DecodeError> {
    match decoder.u8("tree root")? {
        0 => Ok(None),
        1 => Subtree::decode(decoder, stripe).map(Some),
        _ => Err(DecodeError::Invalid { field: "tree root", why: "neither 0 nor 1" }),
    }
}

impl Commit {
    /// Decodes a commit that is stored in `stripe`.
    pub fn decode(bytes: &[u8], stripe: StripeRef) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("commit", COMMIT_VERSION)?;
        let files = read_root(&mut decoder, stripe)?;
        let snapshots = read_root(&mut decoder, stripe)?;
        let mut parents = Vec::new();
        for _ in 0..decoder.count("parents", PARENTS_LIMIT)? {
            let head = decoder.id("parent head")?;
            let id = decoder.id("parent commit")?;
            let pointer = PendingPointer::decode(&mut decoder, stripe)?
                .sealed()
                .map_err(|_| DecodeError::Invalid { field: "parent commit", why: "in an open stripe" })?;
            parents.push(CommitParent { head, commit: RootPointer { id, pointer } });
        }
        let vector = VersionVector::decode(&mut decoder)?;
        let time_ms = decoder.u64("time")?;
        let host = decoder.text("host", HOST_LIMIT)?.to_string();
        decoder.finish()?;
        Ok(Self { files, snapshots, parents, vector, time_ms, host })
    }

    /// Loads the commit that a head names from the store of metadata objects, and verifies its id.
    pub async fn load<S: NodeStore>(store: &S, keys: &VaultKeys, root: &RootPointer) -> Result<Self, VaultError> {
        let pointer = PendingPointer::from(root.pointer);
        let bytes = store.load(&pointer).await?;
        let commit = Self::decode(&bytes, pointer.stripe).map_err(unreadable("a commit"))?;
        if commit.id(keys) != root.id {
            return Err(VaultError::WrongId("a commit"));
        }
        Ok(commit)
    }
}

impl StoredObject for Commit {
    fn id(&self, keys: &VaultKeys) -> ChunkId {
        let mut encoder = Encoder::new();
        encoder.raw(b"commit");
        for root in [&self.files, &self.snapshots] {
            match root {
                None => encoder.u8(0),
                Some(subtree) => encoder.u8(1).raw(subtree.id.as_bytes()),
            };
        }
        encoder.varint(self.parents.len() as u64);
        for parent in &self.parents {
            encoder.raw(parent.head.as_bytes()).raw(parent.commit.id.as_bytes());
        }
        self.vector.encode(&mut encoder);
        encoder.u64(self.time_ms).bytes(truncate_to_bytes(&self.host, HOST_LIMIT).as_bytes());
        ChunkId(*blake3::keyed_hash(&keys.tree_id, encoder.as_slice()).as_bytes())
    }

    fn encode(&self, target: &dyn EncodingTarget) -> Result<Vec<u8>, Unsealed> {
        let mut encoder = Encoder::new();
        encoder.u16(COMMIT_VERSION);
        write_root(&mut encoder, &self.files, target)?;
        write_root(&mut encoder, &self.snapshots, target)?;
        encoder.varint(self.parents.len() as u64);
        for CommitParent { head, commit } in &self.parents {
            encoder.raw(head.as_bytes()).raw(commit.id.as_bytes());
            PendingPointer::from(commit.pointer).encode(&mut encoder, target)?;
        }
        self.vector.encode(&mut encoder);
        encoder.u64(self.time_ms).bytes(truncate_to_bytes(&self.host, HOST_LIMIT).as_bytes());
        Ok(encoder.into_bytes())
    }

    /// Checks that the encoding can be decoded, before it is stored.
    fn read_back(&self, plain: &[u8], stripe: StripeRef) -> Result<(), VaultError> {
        Self::decode(plain, stripe).map(drop).map_err(unwritable("a commit"))
    }
}

/// Derives the cipher key from a nonce that is itself a keyed hash of the message. Each pointer thus has its own key.
fn root_key(keys: &EpochKeys, nonce: &[u8; NONCE_LEN]) -> Zeroizing<[u8; KEY_LEN]> {
    let message = [&b"key"[..], nonce].concat();
    Zeroizing::new(*blake3::keyed_hash(&keys.root_pointer, &message).as_bytes())
}

impl RootPointer {
    /// Encrypts the pointer for a head's `root` field, so that nodes cannot read it. The result is the version, the
    /// nonce, the epoch (unless it is 0), the ciphertext and the tag.
    pub(crate) fn encrypt(&self, keys: &VaultKeys) -> Result<Vec<u8>, super::seal::SealError> {
        let keys = &keys.newest_epoch();
        let mut plain = self.encode_plaintext();
        let (version, epoch_bytes) = match keys.epoch {
            0 => (ROOT_VERSION, Vec::new()),
            epoch => (EPOCH_ROOT_VERSION, epoch.to_le_bytes().to_vec()),
        };

        // The nonce is a keyed hash of the plaintext, so different pointers never share one.
        let hash = blake3::keyed_hash(&keys.root_pointer, &[&b"nonce"[..], &plain].concat());
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&hash.as_bytes()[..NONCE_LEN]);
        let tag = cipher::encrypt(&root_key(keys, &nonce), nonce, &[version], &mut plain)
            .map_err(|_| super::seal::SealError::Library("cipher"))?;
        Ok([&[version][..], &nonce, &epoch_bytes, &plain, &tag].concat())
    }

    fn encode_plaintext(&self) -> Vec<u8> {
        let Pointer { stripe, offset, len, hash } = self.pointer;
        let mut encoder = Encoder::new();
        encoder.raw(self.id.as_bytes()).raw(stripe.as_bytes()).u32(offset).u32(len).raw(hash.as_bytes());
        encoder.into_bytes()
    }

    fn decode_plaintext(plain: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(plain);
        let id = decoder.id("commit id")?;
        let stripe: StripeId = decoder.id("stripe")?;
        let offset = decoder.u32("offset")?;
        let len = decoder.u32("length")?;
        let hash = decoder.id("hash")?;
        decoder.finish()?;
        Ok(Self { id, pointer: Pointer { stripe, offset, len, hash } })
    }

    /// Returns the key epoch that an encrypted pointer names, unless that is epoch 0.
    pub(crate) fn epoch(encrypted: &[u8]) -> Option<u16> {
        let number = encrypted.strip_prefix(&[EPOCH_ROOT_VERSION])?.get(NONCE_LEN..)?.first_chunk()?;
        Some(u16::from_le_bytes(*number))
    }

    /// Decrypts and decodes a head's `root` field.
    pub fn decrypt(keys: &VaultKeys, encrypted: &[u8]) -> Result<Self, VaultError> {
        let malformed = unreadable("a head's root pointer");
        let mut decoder = Decoder::new(encrypted);
        let version = decoder.u8("version").map_err(&malformed)?;
        // Every version has a nonce, so anything shorter is malformed rather than new.
        let nonce = decoder.array("nonce").map_err(&malformed)?;
        let too_new_error = |what, found, known| malformed(DecodeError::Version { what, found, known });
        let epoch = match version {
            ROOT_VERSION => 0,
            EPOCH_ROOT_VERSION => decoder.u16("epoch").map_err(&malformed)?,
            _ => return Err(too_new_error("root pointer", version.into(), EPOCH_ROOT_VERSION.into())),
        };
        // An unknown epoch is reported as a newer version and not as damage, so that no prune skips the commit.
        let keys = &keys.of_epoch(epoch).ok_or_else(|| too_new_error("key epoch", epoch, keys.newest_epoch().epoch))?;
        let ciphertext = decoder.raw("root pointer", decoder.left()).map_err(&malformed)?;
        let plain = cipher::decrypt(&root_key(keys, &nonce), nonce, &[version], ciphertext)
            .map_err(|_| VaultError::Decrypt(super::seal::OpenError::Tag))?;
        Self::decode_plaintext(&plain).map_err(&malformed)
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::head::VersionVector;
    use potluck_proto::id::{ChunkId, Digest, HeadId, StripeId};

    use super::{Commit, CommitParent, RootPointer};
    use crate::vault::entry::Entry;
    use crate::vault::keys::VaultSecret;
    use crate::vault::memory::{MemoryStore, now};
    use crate::vault::pointer::{PlaceholderTarget, Pointer};
    use crate::vault::tree::apply;
    use crate::vault::{NodeStore, StoredObject};

    fn pointer(number: u8) -> RootPointer {
        let pointer = Pointer { stripe: StripeId([number; 32]), offset: 1, len: 2, hash: Digest([number; 32]) };
        RootPointer { id: ChunkId([number; 32]), pointer }
    }

    #[test]
    fn a_commit_is_stored_and_loaded() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let mut store = MemoryStore::new(&keys);
        let files = now(apply(&mut store, &keys, &None, [("a/".into(), Some(Entry::dir()))])).unwrap();
        let mut vector = VersionVector::default();
        vector.set(7, 9);
        let parents = vec![CommitParent { head: HeadId([1; 32]), commit: pointer(2) }];
        let commit = Commit { files, snapshots: None, parents, vector, time_ms: 5, host: "host".into() };
        let (id, pending) = now(store.store(&commit)).unwrap();
        store.finish_stripe().unwrap();
        let root = RootPointer { id, pointer: store.resolve(&pending).unwrap() };
        let loaded = now(Commit::load(&store, &keys, &root)).unwrap();
        assert_eq!((&loaded.parents, &loaded.vector, &loaded.host), (&commit.parents, &commit.vector, &commit.host));
        // The tree was packed beside the commit, and is named by the commit's own stripe.
        let read = loaded.files.unwrap();
        let written = commit.files.unwrap();
        assert_eq!((read.id, read.pointer.sealed().unwrap().stripe), (written.id, root.pointer.stripe));
        let other = RootPointer { id: ChunkId([0; 32]), ..root };
        assert!(now(Commit::load(&store, &keys, &other)).is_err());
    }

    /// Golden: FORMAT.md, "Commit".
    #[test]
    fn bytes_are_as_documented() {
        let parents = vec![CommitParent { head: HeadId([1; 32]), commit: pointer(2) }];
        let mut vector = VersionVector::default();
        vector.set(7, 9);
        let commit = Commit { files: None, snapshots: None, parents, vector, time_ms: 5, host: "h".into() };
        let golden = [
            &[1, 0, 0, 0, 1][..],
            &[1; 32],
            &[2; 32],
            &[1],
            &[2; 32],
            &[1, 0, 0, 0, 2, 0, 0, 0],
            &[2; 32],
            &[1, 7, 0, 0, 0, 0, 0, 0, 0, 9, 5, 0, 0, 0, 0, 0, 0, 0, 1, b'h'],
        ];
        assert_eq!(commit.encode(&PlaceholderTarget).unwrap(), golden.concat());
    }

    #[test]
    fn a_root_pointer_is_for_the_vault_only() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let sealed = pointer(4).encrypt(&keys).unwrap();
        assert_eq!(sealed.len(), 133);
        assert!(sealed.len() <= potluck_proto::head::ROOT_LIMIT);
        assert_eq!(RootPointer::decrypt(&keys, &sealed).unwrap(), pointer(4));
        assert!(RootPointer::decrypt(&VaultSecret::from_bytes([4; 32]).keys(), &sealed).is_err());
        for at in 0..sealed.len() {
            let mut damaged = sealed.clone();
            damaged[at] ^= 1;
            assert!(RootPointer::decrypt(&keys, &damaged).is_err(), "byte {at}");
            assert!(RootPointer::decrypt(&keys, &sealed[..at]).is_err(), "cut at {at}");
        }
        assert_eq!(
            blake3::hash(&sealed).to_string(),
            "2bc71be4ecd0b39460ad70d0db0df12eb811ca24ff4016c063e8b4483a72225b"
        );
    }
}
