//! Tracks an upload's stripes from the moment they are closed until they are *placed*, that is, stored on the nodes.
//!
//! Each closed stripe has a background task that codes and sends it. The tasks report here, and the upload waits here
//! for their progress. A stripe gets its id when it is coded. Until then, a *sequence* number identifies it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;

use crate::cluster::{StripePlacement, UploadContext};
use crate::session::SessionError;
use crate::session::write::destination::UploadDestination;
use crate::vault::pack::{self, ClosedStripe, CodedStripe};

/// The status of the closed stripes.
#[derive(Default)]
pub(super) struct StripeStatus {
    /// Ids of coded stripes, by sequence number.
    pub(super) coded: BTreeMap<u64, StripeId>,
    /// Stripes closed but not yet placed.
    pub(super) pending: usize,
    /// Data bytes in the pending stripes.
    pub(super) bytes_in_flight: usize,
    /// The first placement error, which ends the upload.
    pub(super) failed: Option<SessionError>,
    pub(super) totals: UploadTotals,
}

/// The state that an upload shares with the tasks that place its stripes.
#[derive(Default)]
pub(super) struct StripeTracker {
    pub(super) status: Mutex<StripeStatus>,
    changed: Notify,
    /// Bytes of shards that have been placed.
    pub(super) sent: AtomicU64,
}

impl StripeTracker {
    pub(super) fn change(&self, change: impl FnOnce(&mut StripeStatus)) {
        change(&mut self.status.lock());
        self.changed.notify_waiters();
    }

    /// Waits until `ready` returns a value or a stripe fails.
    pub(super) async fn wait<T>(
        &self,
        mut ready: impl FnMut(&mut StripeStatus) -> Option<T>,
    ) -> Result<T, SessionError> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Subscribe before checking, so that no change is missed.
            changed.as_mut().enable();
            {
                let mut status = self.status.lock();
                if let Some(error) = status.failed.take() {
                    // The first caller gets the real error, and the upload stays failed.
                    status.failed = Some(SessionError::Internal("this upload has already failed".into()));
                    return Err(error);
                }
                if let Some(value) = ready(&mut status) {
                    return Ok(value);
                }
            }
            changed.await;
        }
    }
}

/// Totals over an upload's stripes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::session::write) struct UploadTotals {
    pub(in crate::session::write) stripes: u64,
    pub(in crate::session::write) bytes: u64,
    /// The least number of losses that a stripe survives; `None` if there is no stripe.
    pub(in crate::session::write) survived: Option<usize>,
    /// A stripe has fewer shards on disk than its scheme says.
    pub(in crate::session::write) degraded: bool,
}

/// Codes a closed stripe, stores it on the nodes, and calls `record`, which adds it to the catalog. Only then does it
/// count as sent. The stripe has `data_len` bytes before coding. The caller lowers the tracker's `pending` count
/// afterwards.
pub(super) async fn place<F: Future<Output = Result<(), SessionError>>>(
    destination: &UploadDestination,
    signer: pack::StripeSigner,
    stripe: ClosedStripe,
    data_len: usize,
    context: UploadContext<'_>,
    tracker: &StripeTracker,
    record: impl FnOnce(CodedStripe) -> F,
) -> Result<(), SessionError> {
    let now = destination.clock.now_ms();
    let live_set = signer.live_set_number;
    let coded = destination.executor.run(move || stripe.code_and_sign(&signer, now)).await?;
    let coded = coded.map_err(|error| SessionError::Internal(error.to_string()))?;
    tracker.change(|status| {
        status.coded.insert(coded.sequence, coded.header.id());
    });
    let shard_len = coded.shards.first().map_or(0, Bytes::len) as u64;
    let StripePlacement { nodes, losses_survived, degraded } =
        destination.put(&coded.header, &coded.shards, live_set, context).await?;
    record(coded).await?;
    let bytes = shard_len * nodes.len() as u64;
    tracker.sent.fetch_add(bytes, Ordering::Relaxed);
    tracker.change(|status| {
        status.bytes_in_flight -= data_len;
        let totals = &mut status.totals;
        totals.stripes += 1;
        totals.bytes += bytes;
        totals.survived = Some(totals.survived.map_or(losses_survived, |least| least.min(losses_survived)));
        totals.degraded |= degraded;
    });
    Ok(())
}
