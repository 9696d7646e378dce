//! Sends an upload's coded stripes to the cluster, and retries during a network outage.

use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::stripe::SignedHeader;
use potluck_sys::executor::Executor;

use crate::cluster::{Cluster, PutError, StripePlacement, UploadContext};
use crate::session::clock::SessionClock;
use crate::session::keyring::Keyring;
use crate::session::outage::{OutagePolicy, RetryDeadline};
use crate::session::read::fetch::Fetcher;
use crate::session::{Session, SessionError};
use crate::vault::keys::VaultKeys;

/// The parts of a session that an upload's background tasks need.
pub(super) struct UploadDestination {
    pub(super) keys: VaultKeys,
    pub(super) cluster: Cluster,
    /// Reads data that is already stored.
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) executor: Executor,
    pub(super) clock: Arc<SessionClock>,
    /// Whether this computer can mount the vault offline, which needs the uploaded tree nodes in the catalog.
    pub(super) has_offline_state: bool,
    outage: Arc<OutagePolicy>,
    keyring: Arc<Keyring>,
}

impl UploadDestination {
    pub(super) fn of(session: &Session) -> Self {
        let inner = &session.inner;
        Self {
            keys: inner.keys.clone(),
            cluster: inner.cluster.clone(),
            fetcher: inner.fetcher.clone(),
            executor: inner.executor.clone(),
            clock: inner.clock.clone(),
            has_offline_state: session.offline().maintains_offline_state(),
            outage: inner.outage.clone(),
            keyring: inner.keyring.clone(),
        }
    }

    /// Stores a stripe on its nodes, and in this computer's copies of the vault in local folders. Retries during an
    /// outage, so that a router's restart does not end a long backup. `live_set` is the number of the newest known live
    /// set.
    pub(super) async fn put(
        &self,
        header: &SignedHeader,
        shards: &[Bytes],
        live_set: u64,
        context: UploadContext<'_>,
    ) -> Result<StripePlacement, SessionError> {
        let mut deadline = RetryDeadline::default();
        loop {
            // Stop if a revoked device has the current keys.
            self.keyring.ensure_keys_not_exposed()?;
            // `true` means that the next commit adds the stripe to the vault's inventory.
            match self.cluster.writer().put(header, shards.to_vec(), live_set, true, context).await {
                // Retry only if the nodes that do not answer (`away`) would make up the difference.
                Err(error @ PutError::TooFew { needed, reachable, away, .. })
                    if reachable + away >= needed && self.outage.has_time(&mut deadline) =>
                {
                    tracing::info!(%error, "too few nodes can be reached: retrying the upload");
                    self.outage.pause().await;
                }
                Err(error) => return Err(SessionError::Put(error)),
                Ok(placed) => {
                    self.cluster.write_to_copies(header, shards).await;
                    return Ok(placed);
                }
            }
        }
    }
}
