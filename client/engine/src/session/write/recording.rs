//! Records each uploaded stripe's chunks and metadata objects in the local catalog, so that this device need not fetch
//! them.

use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::stripe::SignedHeader;

use super::destination::UploadDestination;
use crate::local::catalog::chunks::ChunkIndex;
use crate::local::catalog::objects::WrittenStripe;
use crate::local::catalog::stripes::StripeHeaderFields;
use crate::session::SessionError;
use crate::vault::entry::ChunkRef;
use crate::vault::pack::CodedStripe;
use crate::vault::pointer::{PendingPointer, Pointer};

/// The chunks and the metadata objects (tree nodes, chunk lists, commits) in an open stripe.
#[derive(Default)]
pub(super) struct StripeContents {
    pub(super) chunks: Vec<ChunkRef>,
    pub(super) objects: Vec<PendingPointer>,
}

/// How much an upload records in the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CatalogRecording {
    Off,
    /// Records chunks and objects.
    On,
    /// Also marks the new objects as *covered*: the deduplication index has all chunks that an object leads to,
    /// directly or through other objects. Indexing can then skip the whole subtree.
    FullyIndexed,
}

impl CatalogRecording {
    /// Records a stripe that the nodes have acknowledged. Its chunks go into the deduplication `index`, if there is
    /// one.
    pub(super) async fn record(
        self,
        destination: &UploadDestination,
        index: Option<Arc<ChunkIndex>>,
        CodedStripe { header, shards, .. }: CodedStripe,
        contents: StripeContents,
    ) -> Result<(), SessionError> {
        if self == Self::Off {
            return Ok(());
        }
        let catalog = destination.fetcher.catalog().clone();
        let stripe = header.id();
        let record = move || {
            // The stripe had no id yet when these pointers were made, so fill it in.
            let placed = |it: &PendingPointer| Pointer { stripe, offset: it.offset, len: it.len, hash: it.hash };
            let objects = Vec::from_iter(contents.objects.iter().map(placed));
            let stored = objects.iter().map(|at| (*at, bytes_at(&header, &shards, at))).collect();
            catalog.store_written(&WrittenStripe { stripe, facts: StripeHeaderFields::of(&header), objects: stored });
            let chunks = Vec::from_iter(contents.chunks.iter().map(|chunk| (chunk.clone(), placed(&chunk.pointer))));
            if let Some(index) = index {
                let covered_objects = if self == Self::FullyIndexed { &objects[..] } else { &[] };
                // `born` is the number of the newest live set when the stripe was written.
                index.add_uncommitted(header.born, &chunks, covered_objects);
            }
        };
        Ok(destination.executor.run(record).await?)
    }
}

/// Extracts an object's stored bytes from the data shards. The object may span several of them.
fn bytes_at(header: &SignedHeader, shards: &[Bytes], at: &Pointer) -> Bytes {
    let (first, offset) = header.locate(at.offset.into());
    let mut bytes = Vec::with_capacity(at.len as usize);
    let mut from = offset as usize;
    for shard in &shards[first..] {
        let len = (shard.len() - from).min(at.len as usize - bytes.len());
        bytes.extend_from_slice(&shard[from..from + len]);
        from = 0;
    }
    bytes.into()
}
