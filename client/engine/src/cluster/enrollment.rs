//! *Enrolls* (registers) stripes in the inventory that a vault's head replicas keep, so that a loss is noticed even if
//! all holders of a stripe are gone.
//!
//! After a *put*, the upload of a stripe, the writer sends the enrollment along with its next head, which costs no
//! extra call. A check of the vault enrolls the stripes that it found short of shards. Each enrollment names the number
//! of a live set at which the stripe was needed, so that older live sets do not remove it from the inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, request};

use super::StripeWriter;

/// Timeout for one node's reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// This many pending stripes are enrolled without waiting for a head. They hold up to 4 GiB.
const MAX_PENDING_STRIPES: usize = 256;

/// What an enrollment says about the shards of its stripes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ShardReport {
    Nothing,
    /// The stripes are short of shards, and need repair.
    Lacking,
}

/// The acknowledged puts that have not been enrolled yet.
#[derive(Default)]
pub(super) struct PendingEnrollments(Mutex<BTreeMap<StripeId, wire::Enrolled>>);

impl PendingEnrollments {
    pub(super) fn all(&self) -> Vec<wire::Enrolled> {
        self.0.lock().values().cloned().collect()
    }

    /// Removes stripes that a head write has enrolled.
    pub(super) fn remove(&self, stripes: &[wire::Enrolled]) {
        let mut pending = self.0.lock();
        for id in stripes.iter().filter_map(|enrolled| StripeId::from_slice(&enrolled.stripe)) {
            pending.remove(&id);
        }
    }
}

impl StripeWriter<'_> {
    /// Queues an acknowledged put for enrollment. `spare` is the number of shards beyond k that it has stored.
    pub(super) async fn queue_enrollment(self, header: &SignedHeader, live_set: u64, spare: usize) {
        let stripe = Bytes::copy_from_slice(header.id().as_bytes());
        // `born` is the newest live set that the writer knew when it made the stripe.
        let live_set = live_set.max(header.born);
        let enrolled = wire::Enrolled { stripe, live_set, bytes: header.data_len, spare: Some(spare as u32) };
        let full_batch = {
            let mut pending_enrollments = self.cluster.pending_enrollments.0.lock();
            pending_enrollments.insert(header.id(), enrolled);
            (pending_enrollments.len() >= MAX_PENDING_STRIPES).then(|| std::mem::take(&mut *pending_enrollments))
        };
        if let Some(stripes) = full_batch {
            // If no replica receives this, the holders enroll the stripes once an audit has proved them.
            let replicas = self.cluster.members().view().replica_list(&header.vault).members().collect();
            self.enroll(header.vault, replicas, stripes.into_values().collect(), ShardReport::Nothing).await;
        }
    }

    /// Notifies the replicas and likely holders that these stripes were needed at `live_set`, and lack shards.
    pub(crate) async fn enroll_lacking(self, vault: VaultId, stripes: impl Iterator<Item = StripeId>, live_set: u64) {
        let view = self.cluster.members().view();
        let stripes = stripes.collect::<Vec<_>>();
        for batch in stripes.chunks(wire::HAVE_LIMIT) {
            // The first node on a stripe's preference list usually leads its repair.
            let preference_lists =
                batch.iter().map(|stripe| view.ring.preference_list(stripe.as_bytes(), usize::MAX, usize::MAX));
            let likely_leaders = preference_lists
                .flat_map(|list| list.iter().filter(|node| view.up.contains(node)).take(2).collect::<Vec<_>>());
            let nodes = likely_leaders.chain(view.replica_list(&vault).members()).collect();
            self.enroll(vault, nodes, needed_at(batch, live_set), ShardReport::Lacking).await;
        }
    }

    /// Enrolls stripes again that the nodes now protect from `live_set`, which may have removed them from the
    /// inventory.
    pub(crate) async fn enroll_held(self, vault: VaultId, stripes: &[StripeId], live_set: u64) {
        for batch in stripes.chunks(wire::ENROLL_LIMIT) {
            let replicas = self.cluster.members().view().replica_list(&vault).members().collect();
            self.enroll(vault, replicas, needed_at(batch, live_set), ShardReport::Nothing).await;
        }
    }

    /// Sends the stripes to those `nodes` that are not known to be down. Failures are only logged.
    async fn enroll(self, vault: VaultId, nodes: BTreeSet<NodeId>, stripes: Vec<wire::Enrolled>, report: ShardReport) {
        let lacking = report == ShardReport::Lacking;
        let vault = Bytes::copy_from_slice(vault.as_bytes());
        let call = request::Kind::Enroll(wire::Enroll { vault, stripes, sums: Vec::new(), lacking });
        let nodes = nodes.into_iter().filter(|node| !self.cluster.members().is_down(node));
        for answer in
            join_all(nodes.map(|node| self.cluster.calls.call_unless_silent(node, call.clone(), CALL_TIMEOUT))).await
        {
            if let Err(error) = answer {
                tracing::debug!(%error, "a node was not told which data the vault needs");
            }
        }
    }
}

/// Builds enrollments that only say that the stripes were needed at `live_set`, without sizes or shard counts.
fn needed_at(stripes: &[StripeId], live_set: u64) -> Vec<wire::Enrolled> {
    let ids = stripes.iter().map(|stripe| Bytes::copy_from_slice(stripe.as_bytes()));
    ids.map(|stripe| wire::Enrolled { stripe, live_set, bytes: 0, spare: None }).collect()
}
