//! The background tasks that maintain the shard store.
//!
//! The store itself (`crate::store`) is synchronous and starts no task. These tasks decide when to call it, and how
//! fast: `scrub` verifies the log, `compaction` reclaims space, `checkpoint` shortens the next start, `trash` deletes
//! expired shards, and `disk_watch` notices files and disks that have disappeared.

pub(crate) mod checkpoint;
pub(crate) mod compaction;
pub(crate) mod disk_watch;
pub(crate) mod scrub;
pub(crate) mod trash;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;

use crate::alerts::Alerts;
use crate::context::{NodeContext, Subsystem};
use crate::membership::Membership;
use crate::membership::own_record::OwnRecord;
use crate::metrics::label::FoundBy;
use crate::repair::policy::moves::OldCopies;
use crate::store::segments::SegmentStore;
use crate::store::segments::scrub::ScrubCursor;
use crate::throttle::Throttle;
use crate::vaults::Vaults;

/// The handle of the store's maintenance tasks.
pub(crate) struct Storage {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) own_record: Arc<OwnRecord>,
    pub(crate) store: Arc<SegmentStore>,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) vaults: Arc<Vaults>,

    /// Notified when an incoming shard lacks space that emptying the trash could free.
    pub(crate) space_wanted: Notify,
    /// The old copies of moved shards that are in the trash and not reclaimable, as of the trash's latest round.
    pub(crate) trashed_old_copies: Mutex<OldCopies>,
    /// The position in the log that scrub reads next.
    pub(crate) scrub_cursor: Mutex<ScrubCursor>,
    /// The number of log files (segments) that were deleted under the running node, and are still served from open
    /// handles because the disk has no space for copies.
    pub(crate) deleted_segments: AtomicU64,
}

impl Subsystem for Storage {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

impl Storage {
    /// Reports a local shard that has failed its hash check and was set aside, so that its stripe gets repaired.
    pub(crate) fn report_corrupt(&self, stripe: StripeId, found_by: FoundBy) {
        self.ctx.metrics.corrupt_shards.with(found_by).inc();
        self.alerts.add_loss(stripe);
    }
}
