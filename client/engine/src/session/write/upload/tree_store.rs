//! Lets an upload store and load *objects*: tree nodes, chunk lists and commits.
//!
//! An object may point into a stripe that is still open or being coded. Such a stripe has no id yet, only a *sequence*
//! number. Data and metadata go into separate stripes, in two *lanes*.

use bytes::Bytes;
use potluck_proto::id::ChunkId;

use super::{LaneKind, NextStripe, Upload};
use crate::session::write::recording::CatalogRecording;
use crate::vault::pack::PackOutcome as Packed;
use crate::vault::pointer::{PendingPointer, StripeRef, Unsealed};
use crate::vault::tree::NodeCache;
use crate::vault::{NodeStore, StoredObject, VaultError};

/// Up to this many data bytes share a new metadata stripe. They take more space there, but a separate stripe costs each
/// home an extra record and sync. More would slow a search of the history, which fetches them with each commit.
const SHARED_STRIPE_DATA_LIMIT: usize = 16 << 10;

impl NodeStore for Upload {
    // An object may be cached, in an open stripe, in a stripe that is in flight, or on the nodes.
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        let fetcher = &self.destination.fetcher;
        if let Some(cached) = fetcher.cached_plaintext(&pointer.hash) {
            return Ok(cached);
        }
        let in_open_stripe = [&self.data, &self.metadata].into_iter().find_map(|lane| lane.packer.read_open(pointer));
        if let Some(encrypted) = in_open_stripe {
            return fetcher.open_object(pointer.hash, encrypted.stored()?.into()).await;
        }
        // The object's stripe is closed. Wait until it has an id.
        if let StripeRef::Open(sequence) = pointer.stripe
            && self.stripe_id(sequence).is_none()
        {
            self.tracker.wait(|status| status.coded.contains_key(&sequence).then_some(())).await?;
        }
        let newly_coded_id = |sequence| self.tracker.status.lock().coded.get(&sequence).copied();
        let location = pointer.resolve(|sequence| self.stripe_id(sequence).or_else(|| newly_coded_id(sequence)))?;
        let is_from_this_upload = pointer.stripe != StripeRef::Sealed(location.stripe);
        if is_from_this_upload {
            // The stripe may still be in flight.
            self.tracker.wait(|status| (status.pending == 0).then_some(())).await?;
        }
        fetcher.object_from(&self.source, &location).await
    }

    fn node_cache(&self) -> Option<&NodeCache> {
        Some(self.destination.fetcher.node_cache())
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        let id = object.id(self.sealer.keys());
        let kind = if object.needs_extra_parity() { LaneKind::Metadata } else { LaneKind::Data };
        // Move a small amount of data into the new metadata stripe.
        if kind == LaneKind::Metadata
            && self.metadata.packer.open_len() == 0
            && self.data.packer.open_len() <= SHARED_STRIPE_DATA_LIMIT
        {
            self.data.packer.swap_open(&mut self.metadata.packer);
            std::mem::swap(&mut self.data.contents, &mut self.metadata.contents);
        }
        if self.lane(kind).packer.open_len() >= self.lane(kind).stripe_limit {
            self.close_stripe(kind, NextStripe::Follows).await?;
        }
        loop {
            self.collect_stripe_ids();
            let lane = if kind == LaneKind::Metadata { &mut self.metadata } else { &mut self.data };
            match lane.packer.append_object(&mut self.sealer, id, object)? {
                Packed::At(pointer) => {
                    if self.recording != CatalogRecording::Off {
                        lane.contents.objects.push(pointer);
                    }
                    return Ok((id, pointer));
                }
                Packed::Full => self.close_stripe(kind, NextStripe::Follows).await?,
                Packed::NeedsStripeId(Unsealed(sequence)) => {
                    // The object points into another stripe that has no id yet, so close that one and wait until it is
                    // coded. This adds no round trip, since both are sent concurrently.
                    for target_kind in [LaneKind::Data, LaneKind::Metadata] {
                        if self.lane(target_kind).packer.sequence() == sequence {
                            self.close_stripe(target_kind, NextStripe::NoneYet).await?;
                        }
                    }
                    self.tracker.wait(|status| status.coded.contains_key(&sequence).then_some(())).await?;
                }
            }
        }
    }
}
