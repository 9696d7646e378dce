//! A store of tree nodes for the merge that a reader makes when several devices have concurrent heads. A reader uploads
//! nothing, so the *objects* (such as tree nodes) that its merge creates stay in memory, in an *overlay*: a map from
//! their hashes to their bytes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, Digest, StripeId};
use potluck_proto::sync::Mutex;

use crate::session::Session;
use crate::session::read::fetch::{Fetcher, MetadataSource};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::{EncodingTarget, PendingPointer, StoredStripeRef, StripeRef, Unsealed};
use crate::vault::{NodeStore, StoredObject, VaultError};

/// A store for in-memory merges. It reads committed objects from its source and keeps new ones in memory.
pub(in crate::session) struct MergeStore {
    keys: VaultKeys,
    fetcher: Arc<Fetcher>,
    pub(super) source: MetadataSource,
    pub(super) overlay: HashMap<Digest, Bytes>,
    /// The stripes that it has read from. A copy of the vault needs them in order to repeat the merge.
    pub(super) stripes: Mutex<BTreeSet<StripeId>>,
}

impl MergeStore {
    /// Creates an empty store that reads committed objects from `source`.
    pub(super) fn new(session: &Session, source: MetadataSource) -> Self {
        Self {
            keys: session.inner.keys.clone(),
            fetcher: session.inner.fetcher.clone(),
            source,
            overlay: HashMap::new(),
            stripes: Mutex::default(),
        }
    }
}

/// The number of the unfinished (`Open`) stripe to which pointers to in-memory objects refer. It is only a placeholder,
/// because those objects are found by hash alone.
const IN_MEMORY_STRIPE: u64 = u64::MAX;

/// Encodes the pointers inside objects that exist only in memory. A pointer into a finished (`Sealed`) stripe keeps its
/// stripe id. A pointer to another in-memory object is encoded as "in the same stripe as this object", because a
/// traversal would request any made-up stripe id from the nodes.
struct InMemory;

impl EncodingTarget for InMemory {
    fn name(&self, stripe: StripeRef) -> Result<StoredStripeRef, Unsealed> {
        match stripe {
            StripeRef::Sealed(id) => Ok(StoredStripeRef::Stripe(id)),
            StripeRef::Open(_) => Ok(StoredStripeRef::Own),
        }
    }
}

impl NodeStore for MergeStore {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        if let Some(plain) = self.overlay.get(&pointer.hash) {
            return Ok(plain.clone());
        }
        let pointer = pointer.sealed()?;
        let plain = self.fetcher.object_from(&self.source, &pointer).await?;
        self.stripes.lock().insert(pointer.stripe);
        Ok(plain)
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        store_in_memory(&mut self.overlay, &self.keys, object)
    }
}

/// Adds an object to an `overlay`, which holds a reader's in-memory tree nodes by their hashes.
pub(in crate::session) fn store_in_memory(
    overlay: &mut HashMap<Digest, Bytes>,
    keys: &VaultKeys,
    object: &dyn StoredObject,
) -> Result<(ChunkId, PendingPointer), VaultError> {
    let plain = Bytes::from(object.encode(&InMemory)?);
    // This hash is unkeyed, so it cannot collide with the keyed hashes of stored objects.
    let hash = Digest::of(&plain);
    let len = plain.len() as u32;
    overlay.insert(hash, plain);
    Ok((object.id(keys), PendingPointer { stripe: StripeRef::Open(IN_MEMORY_STRIPE), offset: 0, len, hash }))
}
