//! Tracks *stalled* head replicas, which cannot settle until an absent node returns or is declared lost. To *settle* is
//! to exchange heads with enough of the vault's other replicas to count in quorums again.
//!
//! The nodes that replicate a vault's heads (its *replica list*) may change while too few of the former ones are up.
//! The newest head may then be only on the absent ones, so the others must wait, perhaps for days. They report whom
//! they wait for, and retry less and less often.

use std::collections::BTreeMap;
use std::sync::Arc;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::replica::ReplicaList;
use potluck_proto::verdict::{short_id_prefix, vault_prefix};
use potluck_proto::wire;
use tokio::time::Instant;

use crate::membership::View;

/// The pause between two attempts is the stall's age divided by this. Once a minute, when all replicas exchange heads,
/// a stalled one makes an attempt in any case.
const PAUSE_DIVISOR: u32 = 4;

/// The maximum number of stalls in a status reply.
const MAX_REPORTED: usize = 1024;

/// One vault's stalled replica.
struct Stall {
    /// The member table and the nodes that were up at the last attempt.
    view: Arc<View>,
    since: Instant,
    retry_at: Instant,
    /// For the status: the absent nodes, and how many more answers are needed.
    report: wire::Stall,
}

impl Stall {
    /// Returns whether neither the table nor the set of nodes that are up has changed since the stall was recorded.
    fn is_unchanged_in(&self, view: &View) -> bool {
        self.view.digest == view.digest && self.view.up.keys().eq(view.up.keys())
    }
}

/// The stalled replicas, by vault.
#[derive(Default)]
pub(super) struct Stalls(BTreeMap<VaultId, Stall>);

impl Stalls {
    /// Records that only `answered` nodes of a list have answered, which is too few to settle. If absent nodes are not
    /// the cause, this removes the vault's stall instead.
    pub(super) fn record(&mut self, view: &Arc<View>, vault: VaultId, list: &ReplicaList, answered: usize) {
        let earlier = self.0.remove(&vault).filter(|stall| stall.is_unchanged_in(view));
        let is_up = |node: &NodeId| *node == view.me || view.is_up(node);
        let awaited = Vec::from_iter(list.members().filter(|node| !is_up(node) && !view.is_gone(node)));
        // It is no stall if no node is absent, or a node that is up has yet to answer.
        let up_count = list.members().filter(is_up).count();
        if awaited.is_empty() || answered < up_count {
            return;
        }
        let report = wire::Stall {
            vault: vault_prefix(&vault),
            lacking: list.quorum().saturating_sub(answered).clamp(1, awaited.len()) as u32,
            awaited: awaited.iter().map(|node| short_id_prefix(&node.0)).collect(),
        };
        let now = Instant::now();
        let since = earlier.map_or(now, |stall| stall.since);
        let retry_at = now + (now - since) / PAUSE_DIVISOR;
        self.0.insert(vault, Stall { view: view.clone(), since, retry_at, report });
    }

    /// Removes a vault's stall.
    pub(super) fn end(&mut self, vault: &VaultId) {
        self.0.remove(vault);
    }

    /// Returns whether a stalled replica should skip its next attempt to settle.
    pub(super) fn is_pausing(&self, view: &View, vault: &VaultId) -> bool {
        self.0.get(vault).is_some_and(|stall| stall.is_unchanged_in(view) && Instant::now() < stall.retry_at)
    }

    pub(super) fn to_wire(&self) -> Vec<wire::Stall> {
        self.0.values().take(MAX_REPORTED).map(|stall| stall.report.clone()).collect()
    }
}
