//! Replicas that cannot settle until an absent machine is back, or is declared lost.
//!
//! A vault's list may change while too few of its former replicas are up. The newest head may then be on the absent
//! ones alone, so the others must wait, perhaps for days. They report whom they wait for, and ask less and less often.

use std::collections::BTreeMap;
use std::sync::Arc;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::replica::ReplicaList;
use potluck_proto::verdict::{long_mark, mark};
use potluck_proto::wire;
use tokio::time::Instant;

use crate::membership::View;

/// The pause between two attempts is the stall's age divided by this. Every refresh makes an attempt too.
const PAUSE_DIVISOR: u32 = 4;

/// Most stalls in a status.
const REPORTED: usize = 1024;

struct Stall {
    view: Arc<View>,
    since: Instant,
    retry_at: Instant,
    report: wire::Stall,
}

impl Stall {
    fn holds_in(&self, view: &View) -> bool {
        self.view.digest == view.digest && self.view.up.keys().eq(view.up.keys())
    }
}

#[derive(Default)]
pub(super) struct Stalls(BTreeMap<VaultId, Stall>);

impl Stalls {
    /// Notes that only `heard` nodes of a list have answered, which is too few.
    pub(super) fn note(&mut self, view: &Arc<View>, vault: VaultId, list: &ReplicaList, heard: usize) {
        let earlier = self.0.remove(&vault).filter(|stall| stall.holds_in(view));
        let is_up = |node: &NodeId| *node == view.me || view.is_up(node);
        let awaited = Vec::from_iter(list.members().filter(|node| !is_up(node) && !view.gone(node)));
        // A node that is up and has not answered may do so in a moment.
        if awaited.is_empty() || heard < list.members().filter(is_up).count() {
            return;
        }
        let report = wire::Stall {
            vault: long_mark(&vault),
            lacking: list.quorum().saturating_sub(heard).clamp(1, awaited.len()) as u32,
            awaited: awaited.iter().map(|node| mark(&node.0)).collect(),
        };
        let now = Instant::now();
        let since = earlier.map_or(now, |stall| stall.since);
        let retry_at = now + (now - since) / PAUSE_DIVISOR;
        self.0.insert(vault, Stall { view: view.clone(), since, retry_at, report });
    }

    pub(super) fn end(&mut self, vault: &VaultId) {
        self.0.remove(vault);
    }

    pub(super) fn is_pausing(&self, view: &View, vault: &VaultId) -> bool {
        self.0.get(vault).is_some_and(|stall| stall.holds_in(view) && Instant::now() < stall.retry_at)
    }

    pub(super) fn to_wire(&self) -> Vec<wire::Stall> {
        self.0.values().take(REPORTED).map(|stall| stall.report.clone()).collect()
    }
}
