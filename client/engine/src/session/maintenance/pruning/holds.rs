//! Protects a commit's stripes from a concurrent prune.
//!
//! A prune does not block other writers, so its live set may omit stripes that their next commits need. For example, a
//! backup may reuse a chunk of a snapshot that another device has just forgotten and pruned. Before it commits, such a
//! writer places a *hold* on each stripe that it needs and that the live set omits, which makes the nodes keep it.
//!
//! A *gift* is a set of files that the user has shared with another member. Its stripes are needed too.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::wire;

use super::fail_unless_tolerated;
use crate::cluster::ReadError;
use crate::session::gifts::record::PinnedGifts;
use crate::session::liveness::StripeLiveness;
use crate::session::read::footprint::Footprint;
use crate::session::write::writer::Writer;
use crate::session::{Progress, SessionError};

/// Stripes per hold request.
const HOLD_BATCH: usize = 128;

/// Attempts per hold. A node confirms a hold by proving that it has its shard, and a busy node may do so too late.
const HOLD_ATTEMPTS: usize = 3;

/// The stripes on which a hold could not be placed.
#[derive(Default)]
pub(super) struct FailedHolds {
    /// Stripes with too few shards left.
    pub(super) stripes: BTreeSet<StripeId>,
    /// Nodes that did not answer and may hold more shards.
    pub(super) silent_nodes: BTreeSet<NodeId>,
}

impl StripeLiveness<'_> {
    /// Announces the live set with this number to all reachable nodes. Each replies with the live set that it enforces,
    /// and its progress.
    pub async fn announce_live_set(self, live_set: u64) -> Vec<wire::FollowLiveSetReply> {
        self.session.inner.cluster.auditor().announce_live_set(self.session.vault_id(), live_set).await
    }

    /// Places holds on stripes, so that they survive the live set with this number. Fails if one is already deleted.
    pub(crate) async fn hold(self, stripes: impl Iterator<Item = StripeId>, live_set: u64) -> Result<(), SessionError> {
        let failed = self.try_hold(stripes, live_set).await?;
        if failed.stripes.is_empty() {
            Ok(())
        } else {
            Err(SessionError::PrunedConcurrently { stripes: failed.stripes.len() })
        }
    }

    /// Like `hold`, but returns the stripes with too few shards left instead of failing. Nodes that are short of space
    /// may already be deleting a stripe, so a hold requires as many shards as a new write does.
    pub(super) async fn try_hold(
        self,
        stripes: impl Iterator<Item = StripeId>,
        live_set: u64,
    ) -> Result<FailedHolds, SessionError> {
        // The stripes that are older than the live set, each with the number of shards that it needs.
        let mut required_shards = BTreeMap::new();
        let mut failed = FailedHolds::default();
        let mut headers = self.headers(stripes.collect());
        while let Some((stripe, header)) = headers.next().await {
            match header {
                // A stripe that was written under this live set or a later one survives it without a hold.
                Ok(header) if header.born >= live_set => {}
                Ok(header) => _ = required_shards.insert(stripe, header.scheme.degraded_minimum()),
                Err(ReadError::NotFound { .. }) => _ = failed.stripes.insert(stripe),
                Err(error) => return Err(error.into()),
            }
        }

        let mut stripes: Vec<StripeId> = required_shards.keys().copied().collect();
        for batch in stripes.chunks(HOLD_BATCH) {
            let mut unconfirmed = batch.to_vec();
            for _ in 0..HOLD_ATTEMPTS {
                failed.silent_nodes.clear();
                let proved = self
                    .session
                    .inner
                    .cluster
                    .auditor()
                    .prove_and_protect(&unconfirmed, Some(live_set), &mut failed.silent_nodes)
                    .await;
                unconfirmed.retain(|stripe| {
                    proved.get(stripe).map_or(0, |proved| proved.shards.len()) < required_shards[stripe]
                });
                if unconfirmed.is_empty() {
                    break;
                }
            }
            failed.stripes.extend(unconfirmed);
        }
        // The prune may have removed the held stripes from the inventory, so add them again.
        stripes.retain(|stripe| !failed.stripes.contains(stripe));
        self.session.inner.cluster.writer().enroll_held(self.session.vault_id(), &stripes, live_set).await;
        Ok(failed)
    }
}

impl Writer {
    /// Places holds so that the next commit's stripes survive the live set that the commit names. This is needed when
    /// some of them come from a state that was older than that live set.
    pub(crate) async fn protect_from_prune(&mut self, progress: &Progress) -> Result<(), SessionError> {
        let live_set_id = self.working.live_set;
        let number = live_set_id.number;
        if number > 0 {
            let needed = needed_footprint(self, progress).await?;
            self.upload.set_live_set(number);
            let live_set = self.session.liveness().live_set_of(live_set_id.number_and_hash()).await?;
            let unlisted = self.session.liveness().unlisted_stripes(&live_set, needed.stripes());
            // A writer that accepts losses may ignore failed holds, provided that all nodes answer.
            let may_ignore_failures = self.allows_lost_data
                && self.session.cluster().auditor().find_missing(&unlisted).await.silent.is_empty();
            if may_ignore_failures {
                self.session.liveness().try_hold(unlisted.into_iter(), number).await?;
            } else {
                self.session.liveness().hold(unlisted.into_iter(), number).await?;
            }
            // A gift may have been created during that prune. A lost gift must not block all commits, so lost stripes
            // are ignored here.
            let mut gift_stripes = PinnedGifts::load(&self.session, Box::pin(self.gifts()).await?).await.stripes();
            gift_stripes.retain(|stripe| !live_set.contains(stripe));
            if !gift_stripes.is_empty() {
                self.session.liveness().try_hold(gift_stripes.into_iter(), number).await?;
            }
        }
        // If the job still holds references to older chunks, its next commit needs protection again.
        self.working.needs_prune_protection = self.references_old_chunks;
        Ok(())
    }
}

/// Places a hold on whatever is left of the next commit's stripes. This is for a commit that replaces a lost state,
/// when it is unknown which of them the last live set has moved to the trash.
pub(crate) async fn hold_all(writer: &mut Writer) -> Result<(), SessionError> {
    let needed = needed_footprint(writer, &Progress::default()).await?;
    writer.session.liveness().try_hold(needed.stripes(), writer.working.live_set.number).await.map(drop)
}

/// Flushes, and returns the next commit's *footprint*: the byte ranges that it references in each stripe.
async fn needed_footprint(writer: &mut Writer, progress: &Progress) -> Result<Footprint, SessionError> {
    let (reader, trees) = writer.stored_trees(progress).await?;
    let survey = reader.survey(trees).await;
    fail_unless_tolerated(writer, survey.unreadable).await.map(|()| survey.footprint)
}
