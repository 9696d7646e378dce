//! Asks the nodes whether they can still serve a chunk, before an upload refers to it instead of storing it again.
//!
//! The chunk index and a file's previous version only show that a chunk was stored once. The local bytes may be the
//! last copy, and their owner may delete them as soon as the upload succeeds. So a chunk is stored again unless its
//! stripe is readable right now, even if the missing nodes may return.
//!
//! An upload that reuses one stripe usually reuses many, so each request also covers those that may come next.
//!
//! These are methods of the upload's `SealerPool`, which has its state of deduplication: the chunks `remembered` in
//! memory, the chunk `index` on disk, and the stripes that were `confirmed` as readable or found `lost`.

use std::collections::BTreeSet;
use std::sync::Arc;

use potluck_proto::id::StripeId;

use super::chunk_reader::HashedChunk;
use super::destination::UploadDestination;
use super::sealers::{SealOutcome, SealerPool};
use crate::cluster::Cluster;
use crate::cluster::missing::MAX_STRIPES_PER_REQUEST;
use crate::session::SessionError;
use crate::vault::VaultError;
use crate::vault::entry::ChunkRef;

/// Returns the id of one of the upload's own stripes by its sequence number, once that stripe is on the nodes.
pub(super) type StripeIdLookup<'a> = &'a (dyn Fn(u64) -> Option<StripeId> + Sync);

impl SealerPool {
    /// Returns whether a chunk that is already stored can be read. If not, the upload no longer deduplicates against
    /// its stripe.
    pub(super) async fn confirm_readable(
        &self,
        cluster: &Cluster,
        chunk: &ChunkRef,
        id_if_stored: StripeIdLookup<'_>,
    ) -> bool {
        // A stripe of this upload that is still on its way needs no check: it either arrives or fails the upload.
        let Ok(pointer) = chunk.pointer.resolve(id_if_stored) else { return true };
        if self.is_stripe_readable(cluster, pointer.stripe).await {
            return true;
        }
        self.remembered.lock().remove(&chunk.id);
        false
    }

    /// Returns whether a stripe is readable. Asks the nodes unless the answer is known, and records their answer.
    async fn is_stripe_readable(&self, cluster: &Cluster, stripe: StripeId) -> bool {
        if self.lost.contains(&stripe) {
            return false;
        }
        if self.confirmed.contains(&stripe) {
            return true;
        }
        let batch = self.with_likely_successors(stripe);
        let missing = Box::pin(cluster.auditor().find_missing_on_reachable(&batch)).await.stripes;
        for readable in batch.iter().filter(|asked| !missing.contains_key(asked)) {
            self.confirmed.insert(*readable);
        }
        // The other missing stripes do not count as lost yet: their nodes may be back before they are needed.
        let is_missing = missing.contains_key(&stripe);
        if is_missing {
            self.lost.extend([stripe]);
        }
        !is_missing
    }

    /// Returns `stripe` and as many unconfirmed ones as fit in the same request. Those of the remembered chunks, which
    /// include the files' previous versions, come first. Those that were indexed after `stripe` follow, because files
    /// tend to be uploaded in the same order again.
    fn with_likely_successors(&self, stripe: StripeId) -> Vec<StripeId> {
        let remembered: BTreeSet<StripeId> =
            self.remembered.lock().values().filter_map(|(pointer, _)| Some(pointer.sealed().ok()?.stripe)).collect();
        let indexed = self.index.get().map(|index| index.stripes_after(&stripe)).unwrap_or_default();
        let mut asked = BTreeSet::from([stripe]);
        for next in remembered.into_iter().chain(indexed) {
            if asked.len() < MAX_STRIPES_PER_REQUEST && !self.confirmed.contains(&next) && !self.lost.contains(&next) {
                asked.insert(next);
            }
        }
        Vec::from_iter(asked)
    }

    /// Checks a chunk that was found to be a duplicate. If the stored chunk cannot be read, returns another readable
    /// duplicate, or else compresses and encrypts (*seals*) the bytes as a new chunk.
    pub(super) async fn reseal_if_unreadable(
        self: &Arc<Self>,
        destination: &UploadDestination,
        mut sealed: SealOutcome,
        id_if_stored: StripeIdLookup<'_>,
    ) -> Result<SealOutcome, SessionError> {
        // Each round rules out one of the stripes that have the chunk.
        while let SealOutcome::Known { chunk, plain } = &sealed
            && !self.confirm_readable(&destination.cluster, chunk, id_if_stored).await
        {
            let sealers = self.clone();
            let hashed = HashedChunk { id: chunk.id, plain: plain.clone() };
            let seal = move || sealers.with_sealer(|sealer| sealers.seal_one(sealer, hashed));
            sealed = destination.executor.run(seal).await?.map_err(VaultError::from)?;
        }
        Ok(sealed)
    }
}
