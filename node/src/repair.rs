//! Repair: finds stripes that lack shards, rebuilds those shards, and moves misplaced ones to their homes.
//!
//! The modules here talk to peers and to the store. The decisions are made by the pure code in `policy`. README.md in
//! this folder explains how the three tasks work together:
//!
//! - `survey` checks all local stripes in periodic *passes*, and drives repair and rebalancing.
//! - `audit` challenges peers to prove that they still hold their shards.
//! - `damaged` rebuilds damaged local shards from the intact blocks of their stripes.

pub mod audit;
pub(crate) mod challenge;
pub(crate) mod damaged;
mod departure;
mod failed_claims;
mod notify;
pub mod policy;
pub(crate) mod poll;
pub(crate) mod rebuild;
pub mod survey;
pub(crate) mod uploads;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use potluck_proto::wire::RebuildingReply;
use tokio::sync::watch;
use tokio::time::Instant;

use self::policy::census::live_indices;
use self::policy::context::RepairContext;
use self::policy::counts::StripeCounts;
use self::policy::failed_audits::FailedAudits;
use self::policy::links::RepairLinks;
use self::policy::moves::OldCopies;
use self::policy::progress::RepairProgress;
use self::policy::refusals::Refusals;
use self::policy::sharing::{RebuildOffer, RebuildReservations};
use self::policy::speed::RepairSpeed;
use self::uploads::Uploads;
use crate::alerts::Alerts;
use crate::context::{NodeContext, Subsystem};
use crate::inventory::Inventory;
use crate::inventory::sync::InventorySync;
use crate::membership::Membership;
use crate::membership::handle::SwimHandle;
use crate::membership::own_record::OwnRecord;
use crate::membership::scores::PeerScores;
use crate::store::ShardInfo;
use crate::store::segments::SegmentStore;
use crate::throttle::Throttle;
use crate::vaults::Vaults;

/// The handle of the repair subsystem.
pub struct Repair {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) swim: SwimHandle,
    pub(crate) own_record: Arc<OwnRecord>,
    pub(crate) store: Arc<SegmentStore>,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) vaults: Arc<Vaults>,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) inventory_sync: Arc<InventorySync>,
    /// The stripes that the survey should check ahead of their schedule.
    pub alerts: Arc<Alerts>,
    /// How far each peer is trusted.
    pub scores: Arc<PeerScores>,

    /// The shards that peers have claimed to hold and have failed to prove.
    pub failed_audits: FailedAudits,
    /// The peers that have recently refused shards.
    pub(crate) refusals: Refusals,
    /// The shards that peers are rebuilding for this node.
    pub(crate) rebuild_reservations: RebuildReservations,
    /// The speeds of this node's uplink and of its peers'.
    pub(crate) links: Mutex<RepairLinks>,
    /// The stripes that clients may still be uploading.
    pub(crate) uploads: Uploads,
    /// The work that is left, as the survey has last published it.
    pub(crate) progress: watch::Sender<Option<Arc<RepairProgress>>>,
    /// The measured throughput of repair.
    pub(crate) speed: Mutex<RepairSpeed>,
    /// The old copies of moved shards that were still live in the latest pass.
    pub(crate) live_old_copies: Mutex<OldCopies>,
    /// The result of the latest pass, if one has finished.
    pub(crate) last_survey: Mutex<Option<SurveyResult>>,
}

/// The result of one pass of the survey over all local stripes.
pub(crate) struct SurveyResult {
    pub(crate) counts: StripeCounts,
    /// The nodes that were up when the pass began.
    pub(crate) up: BTreeSet<NodeId>,
    pub(crate) ended: Instant,
}

impl Subsystem for Repair {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

impl Repair {
    /// Returns the initial value of `links`.
    pub(crate) fn unmeasured_links() -> Mutex<RepairLinks> {
        Mutex::new(RepairLinks::new(Instant::now()))
    }

    /// Starts leaving the cluster. The node goes off the ring, so it is no longer any shard's home, and its shards move
    /// away.
    pub(crate) async fn leave(&self) -> io::Result<()> {
        self.own_record.start_leaving().await?;
        // Fetch the newest live sets now, because the next regular check could be hours away. The node then need not
        // hand over shards that the others have garbage-collected while it was down.
        let newer_than_any_known = u64::MAX;
        for cert in self.membership.view().table.vaults() {
            self.vaults.live_sets.hint(cert.vault(), newer_than_any_known);
        }
        Ok(())
    }

    /// Cancels the departure, which puts the node back on the ring. Returns false if it has left already.
    pub(crate) async fn stay(&self) -> io::Result<bool> {
        // While the node was leaving, no commit waited for it, so its inventory may lack stripes.
        let inventory = self.inventory.clone();
        self.own_record.cancel_leaving(move || inventory.record_rejoin()).await?;
        Ok(!self.own_record.is_leaving())
    }

    /// Returns the current inputs of repair's decisions.
    pub(crate) fn repair_context(&self) -> RepairContext<'_> {
        RepairContext {
            view: self.membership.view(),
            scores: &self.scores,
            refusals: &self.refusals,
            config: &self.ctx.config,
            leaving: self.own_record.is_leaving(),
            is_short_of_space: self.store.space.is_short(),
            uptime: self.ctx.uptime(),
            now: Instant::now(),
        }
    }

    /// Returns the local shards of a stripe. Their flag `complete` means that k shards of the stripe once existed, and
    /// not that all exist now. The flag is also set if the inventory lists the stripe.
    pub(crate) fn local_shards(&self, stripe: &StripeId) -> Vec<ShardInfo> {
        let mut shards = self.store.shards_of(stripe);
        for shard in &mut shards {
            shard.complete = shard.complete || self.inventory.is_listed(shard.vault, stripe);
        }
        shards
    }

    /// Answers a peer's offer to rebuild a shard and send it to this node.
    ///
    /// The first peer to offer gets a reservation, so that no two peers do the same work. Later ones are told that the
    /// shard `is_awaited` from another node.
    pub(crate) fn assign_rebuild(&self, shard: (StripeId, usize), offer: RebuildOffer) -> RebuildingReply {
        let (stripe, index) = shard;
        let is_held = live_indices(&self.store.shards_of(&stripe)).any(|held| held == index);
        // Reserve even a shard that this node holds, because the caller may know that the shard is damaged.
        let is_assigned_to_caller = self.rebuild_reservations.assign(shard, offer, Instant::now());
        RebuildingReply { is_held, is_awaited: !is_assigned_to_caller }
    }

    /// Publishes the counts of a finished pass, with the nodes that were up when it began.
    fn publish_survey(&self, counts: StripeCounts, up: BTreeSet<NodeId>) {
        *self.last_survey.lock() = Some(SurveyResult { counts, up, ended: Instant::now() });
    }
}
