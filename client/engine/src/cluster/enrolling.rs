//! Tells a vault's head replicas which stripes it needs, so that they miss one even if all its holders are gone.
//!
//! A writer names its acknowledged puts with its next head, which costs no call. A check names what it found lacking.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, request};

use super::Cluster;

/// How long a node may take.
const DEADLINE: Duration = Duration::from_secs(10);

/// So many stripes are named without waiting for a head. They hold up to 4 GiB.
const AT_ONCE: usize = 256;

/// The acknowledged puts that no head has named yet.
#[derive(Default)]
pub(super) struct Unnamed(Mutex<BTreeMap<StripeId, wire::Enrolled>>);

impl Unnamed {
    pub(super) fn all(&self) -> Vec<wire::Enrolled> {
        self.0.lock().values().cloned().collect()
    }

    pub(super) fn named(&self, stripes: &[wire::Enrolled]) {
        let mut unnamed = self.0.lock();
        stripes.iter().filter_map(|it| StripeId::from_slice(&it.stripe)).for_each(|id| _ = unnamed.remove(&id));
    }
}

impl Cluster {
    /// Notes a put that has placed `spare` shards beyond k.
    pub(super) async fn acknowledged(&self, header: &SignedHeader, live_set: u64, spare: usize) {
        let stripe = Bytes::copy_from_slice(header.id().as_bytes());
        let live_set = live_set.max(header.born);
        let enrolled = wire::Enrolled { stripe, live_set, bytes: header.data_len, spare: Some(spare as u32) };
        let full = {
            let mut unnamed = self.unnamed.0.lock();
            unnamed.insert(header.id(), enrolled);
            (unnamed.len() >= AT_ONCE).then(|| std::mem::take(&mut *unnamed))
        };
        if let Some(stripes) = full {
            // If no replica hears this, the holders enroll the stripes once an audit has proved them.
            let replicas = self.members().view().head_list(&header.vault).members().collect();
            self.enroll(header.vault, replicas, stripes.into_values().collect(), false).await;
        }
    }

    /// Tells the replicas and likely holders that these stripes were needed at `live_set`, and lack shards.
    pub(crate) async fn enroll_lacking(&self, vault: VaultId, stripes: impl Iterator<Item = StripeId>, live_set: u64) {
        let view = self.members().view();
        let stripes = stripes.collect::<Vec<_>>();
        for some in stripes.chunks(wire::HAVE_LIMIT) {
            // The first node on a stripe's walk usually leads its repair.
            let walks = some.iter().map(|stripe| view.ring.walk(stripe.as_bytes(), usize::MAX, usize::MAX));
            let first =
                walks.flat_map(|walk| walk.iter().filter(|node| view.up.contains(node)).take(2).collect::<Vec<_>>());
            let nodes = first.chain(view.head_list(&vault).members()).collect();
            self.enroll(vault, nodes, needed_at(some, live_set), true).await;
        }
    }

    /// Tells the replicas that these stripes outlive `live_set`, which has taken them off their lists.
    pub(crate) async fn enroll_held(&self, vault: VaultId, stripes: &[StripeId], live_set: u64) {
        for some in stripes.chunks(wire::ENROLL_LIMIT) {
            let replicas = self.members().view().head_list(&vault).members().collect();
            self.enroll(vault, replicas, needed_at(some, live_set), false).await;
        }
    }

    async fn enroll(&self, vault: VaultId, nodes: BTreeSet<NodeId>, stripes: Vec<wire::Enrolled>, lacking: bool) {
        let vault = Bytes::copy_from_slice(vault.as_bytes());
        let call = request::Kind::Enroll(wire::Enroll { vault, stripes, sums: Vec::new(), lacking });
        let nodes = nodes.into_iter().filter(|node| !self.members().is_down(node));
        for answer in join_all(nodes.map(|node| self.calls.ask(node, call.clone(), DEADLINE))).await {
            if let Err(error) = answer {
                tracing::debug!(%error, "a node was not told which data the vault needs");
            }
        }
    }
}

fn needed_at(stripes: &[StripeId], live_set: u64) -> Vec<wire::Enrolled> {
    let ids = stripes.iter().map(|stripe| Bytes::copy_from_slice(stripe.as_bytes()));
    ids.map(|stripe| wire::Enrolled { stripe, live_set, bytes: 0, spare: None }).collect()
}
