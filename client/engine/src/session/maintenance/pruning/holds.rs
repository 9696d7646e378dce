//! Protects a commit's stripes from a concurrent prune.
//!
//! A prune does not block other writers, so its live set may omit stripes that their next commits need. For example, a
//! backup may reuse a chunk of a snapshot that another device has just forgotten and pruned. Before it commits, such a
//! writer places a *hold* on each stripe that it needs and that the live set omits, which makes the nodes keep it.
//!
//! The entry point is `Writer::hold_unlisted_stripes`. It covers the stripes of the trees, and those of *gifts*, which
//! are files that the user has shared with another member.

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
    /// Nodes that did not answer and may have more shards.
    pub(super) silent_nodes: BTreeSet<NodeId>,
}

impl StripeLiveness<'_> {
    /// Announces the live set with this number to all reachable nodes. Each replies with the live set by which it
    /// collects garbage, and how much it has moved to the trash.
    pub async fn announce_live_set(self, live_set: u64) -> Vec<wire::FollowLiveSetReply> {
        self.session.inner.cluster.auditor().announce_live_set(self.session.vault_id(), live_set).await
    }

    /// Places holds on stripes, so that they survive the live set with this number. Fails if one is already deleted.
    pub(crate) async fn hold(
        self,
        stripes: impl Iterator<Item = StripeId>,
        live_set_number: u64,
    ) -> Result<(), SessionError> {
        let failed = self.try_hold(stripes, live_set_number).await?;
        if failed.stripes.is_empty() {
            Ok(())
        } else {
            Err(SessionError::PrunedConcurrently { stripes: failed.stripes.len() })
        }
    }

    /// Like `hold`, but returns the stripes with too few shards left instead of failing.
    pub(super) async fn try_hold(
        self,
        stripes: impl Iterator<Item = StripeId>,
        live_set_number: u64,
    ) -> Result<FailedHolds, SessionError> {
        let mut failed = FailedHolds::default();
        let required_shards = self.required_shards(stripes.collect(), live_set_number, &mut failed).await?;
        let mut stripes: Vec<StripeId> = required_shards.keys().copied().collect();
        for batch in stripes.chunks(HOLD_BATCH) {
            self.hold_batch(batch, &required_shards, live_set_number, &mut failed).await;
        }
        // The prune may have removed the held stripes from the inventory, so add them again.
        stripes.retain(|stripe| !failed.stripes.contains(stripe));
        self.session
            .inner
            .cluster
            .writer()
            .re_enroll_protected(self.session.vault_id(), &stripes, live_set_number)
            .await;
        Ok(failed)
    }

    /// Returns the stripes that need a hold, each with the number of shards that must confirm it. Stripes that no node
    /// has are added to `failed`.
    ///
    /// Nodes that are short of space may have deleted some shards already. The commit must not rely on a stripe that is
    /// barely readable, so a hold requires as many shards as a new write does.
    async fn required_shards(
        self,
        stripes: Vec<StripeId>,
        live_set_number: u64,
        failed: &mut FailedHolds,
    ) -> Result<BTreeMap<StripeId, usize>, SessionError> {
        let mut required_shards = BTreeMap::new();
        let mut headers = self.headers(stripes);
        while let Some((stripe, header)) = headers.next().await {
            match header {
                // `born` is the newest live set that the stripe's writer knew. Only a later live set can delete the
                // stripe, so it needs no hold.
                Ok(header) if header.born >= live_set_number => {}
                Ok(header) => _ = required_shards.insert(stripe, header.scheme.degraded_minimum()),
                Err(ReadError::NotFound { .. }) => _ = failed.stripes.insert(stripe),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(required_shards)
    }

    /// Places holds on one batch, with retries. Adds the stripes that too few shards have confirmed to `failed`.
    async fn hold_batch(
        self,
        batch: &[StripeId],
        required_shards: &BTreeMap<StripeId, usize>,
        live_set_number: u64,
        failed: &mut FailedHolds,
    ) {
        let mut unconfirmed = batch.to_vec();
        for _ in 0..HOLD_ATTEMPTS {
            failed.silent_nodes.clear();
            // An audit that names a live set is what places the hold.
            let auditor = self.session.inner.cluster.auditor();
            let audits = auditor.prove_and_protect(&unconfirmed, Some(live_set_number), &mut failed.silent_nodes).await;
            unconfirmed.retain(|stripe| {
                let proved_shards = audits.get(stripe).map_or(0, |audit| audit.shards.len());
                proved_shards < required_shards[stripe]
            });
            if unconfirmed.is_empty() {
                break;
            }
        }
        failed.stripes.extend(unconfirmed);
    }
}

impl Writer {
    /// Places holds on the stripes that the next commit needs and that the last prune's live set omits. There can be
    /// such stripes if the commit has data from a state before that prune.
    pub(crate) async fn hold_unlisted_stripes(&mut self, progress: &Progress) -> Result<(), SessionError> {
        let live_set_id = self.working.live_set;
        let has_been_pruned = live_set_id.number > 0;
        if has_been_pruned {
            let needed = needed_footprint(self, progress).await?;
            self.upload.stamp_with_live_set_number(live_set_id.number);
            let live_set = self.session.liveness().load_live_set(live_set_id.hash).await?;
            let unlisted = self.session.liveness().unlisted_stripes(&live_set, needed.stripes());
            hold_tree_stripes(self, unlisted, live_set_id.number).await?;
            // A gift may have been created during that prune, so the live set may omit its stripes. A lost gift must
            // not block all commits, so lost stripes are ignored here.
            let mut gift_stripes = PinnedGifts::load(&self.session, Box::pin(self.gifts()).await?).await.stripes();
            gift_stripes.retain(|stripe| !live_set.contains(stripe));
            if !gift_stripes.is_empty() {
                self.session.liveness().try_hold(gift_stripes.into_iter(), live_set_id.number).await?;
            }
        }
        // If the job may still commit references to chunks from before the prune, its next commit needs holds again.
        self.working.needs_holds = self.references_old_chunks;
        Ok(())
    }
}

/// Places holds on stripes that the writer's trees need. A writer that accepts losses ignores failed holds, provided
/// that all nodes answer.
async fn hold_tree_stripes(writer: &Writer, stripes: Vec<StripeId>, live_set_number: u64) -> Result<(), SessionError> {
    let session = &writer.session;
    let may_ignore_failures =
        writer.allows_lost_data && session.cluster().auditor().find_missing(&stripes).await.silent.is_empty();
    if may_ignore_failures {
        session.liveness().try_hold(stripes.into_iter(), live_set_number).await?;
        return Ok(());
    }
    session.liveness().hold(stripes.into_iter(), live_set_number).await
}

/// Places holds on all stripes of the next commit, without consulting the last live set, and ignores those that are
/// already gone. This is for a commit that replaces a lost state or undoes a theft, when it is unknown which stripes
/// the last live set has moved to the trash.
pub(crate) async fn hold_all(writer: &mut Writer) -> Result<(), SessionError> {
    let needed = needed_footprint(writer, &Progress::default()).await?;
    writer.session.liveness().try_hold(needed.stripes(), writer.working.live_set.number).await.map(drop)
}

/// Stores the writer's pending changes, and returns the next commit's *footprint*: the byte ranges that it references
/// in each stripe. Fails if a tree cannot be read, unless the writer accepts that loss.
async fn needed_footprint(writer: &mut Writer, progress: &Progress) -> Result<Footprint, SessionError> {
    let (reader, trees) = writer.stored_trees(progress).await?;
    let survey = reader.survey(trees).await;
    fail_unless_tolerated(writer, survey.unreadable).await.map(|()| survey.footprint)
}
