//! Tracks whether this node's *list* is complete: its record of each vault's stripes whose upload was acknowledged.
//! Each head replica keeps such a list, and they compare theirs.
//!
//! A list *lags* if it may lack stripes that were acknowledged while the node was off, suspended or leaving. It is not
//! *whole* if even the other replicas may lack some, which only the holders know. In either case the verdict cannot
//! rule out that a stripe lies only on absent nodes. README.md says when each state ends.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::{NodeId, VaultId};
use tokio::time::Instant;

use super::Inventory;
use crate::membership::View;
use crate::store::VaultTag;

/// Once all members have been up for this long, all holders have passed on the stripes that only they knew.
const CATCH_UP_TIME: Duration = Duration::from_secs(30);

/// The node was suspended if the wall clock has gained this many milliseconds on its uptime.
const SUSPENSION_THRESHOLD_MS: u64 = 10_000;

/// The evidence of completeness that this node has gathered since it last may have missed commits.
#[derive(Debug, Default)]
pub(super) struct Completeness {
    /// Counts the times that it may have missed commits.
    pub(super) epoch: u64,
    /// The replicas that have had the same list as this node.
    agreed: BTreeSet<(VaultTag, NodeId)>,
    /// Those among them that knew their lists to be whole.
    whole: BTreeSet<(VaultTag, NodeId)>,
    /// The vaults that there were when this node first saw most members up. It has missed nothing of later ones.
    vaults_at_start: Option<BTreeSet<VaultTag>>,
    /// Since when holders may know stripes that are on no list, or `None` if they cannot.
    incomplete_since: Option<Instant>,
    /// Since when all members are up.
    all_up_since: Option<Instant>,
    /// The node has cancelled a departure or found its folder to be an older copy, and its list has not been whole
    /// since.
    has_returned: bool,
    /// The wall clock time minus the uptime, at the last check.
    start_ms: Option<u64>,
}

/// Returns the vaults whose heads this node replicates.
pub(crate) fn replicated(view: &View) -> Vec<VaultId> {
    let vaults = view.table.vaults().map(|cert| cert.vault());
    vaults.filter(|vault| view.head_replicas(vault).contains(&view.me)).collect()
}

impl Completeness {
    /// Records that the list was empty or damaged when the node started.
    pub(super) fn note_gap(&mut self, now: Instant) {
        self.incomplete_since = Some(now);
    }

    /// Records that this node has cancelled a departure, or that its data folder was rolled back. The quorums of the
    /// time that it missed did not include it, so agreement with other nodes in the same situation proves nothing.
    pub(super) fn note_return(&mut self, now: Instant) {
        self.start_epoch();
        self.incomplete_since = Some(now);
        self.has_returned = true;
    }

    /// Records the wall clock time minus the uptime. Returns whether this node was suspended since the last call.
    pub(super) fn was_suspended(&mut self, start_ms: u64) -> bool {
        let was_suspended = self
            .start_ms
            .replace(start_ms)
            .is_some_and(|last| start_ms.saturating_sub(last) >= SUSPENSION_THRESHOLD_MS);
        if was_suspended {
            self.start_epoch();
        }
        was_suspended
    }

    /// Discards the agreement gathered so far, because the node may have missed commits since.
    fn start_epoch(&mut self) {
        let Self { epoch, incomplete_since, has_returned, start_ms, .. } = *self;
        *self = Self { epoch: epoch + 1, incomplete_since, has_returned, start_ms, ..Self::default() };
    }

    /// Records that another replica has the same list of a vault. Returns true if it newly reports that list as whole.
    pub(super) fn agree(&mut self, vault: VaultTag, node: NodeId, is_whole: bool) -> bool {
        self.agreed.insert((vault, node));
        is_whole && self.whole.insert((vault, node))
    }

    /// Updates the state from the nodes that are up. Returns whether the list is whole.
    pub(super) fn follow(&mut self, view: &View, now: Instant) -> bool {
        if view.has_majority() && view.others_up().next().is_some() {
            self.vaults_at_start
                .get_or_insert_with(|| view.table.vaults().map(|cert| VaultTag::from(&cert.vault())).collect());
        }
        let is_all_up = view.table.members().all(|record| view.is_up(&record.node()));
        self.all_up_since = is_all_up.then(|| self.all_up_since.unwrap_or(now));
        let has_caught_up = |since: Instant| self.all_up_since.is_some_and(|up| now - up.max(since) >= CATCH_UP_TIME);
        self.incomplete_since = self.incomplete_since.filter(|since| !has_caught_up(*since) && !self.is_filled(view));
        self.has_returned &= self.incomplete_since.is_some();
        self.incomplete_since.is_none()
    }

    /// Returns whether a node that started with an empty list has no holder to wait for: all others are up and there is
    /// no vault yet, or half of the replicas have filled its list and know their own to be whole.
    fn is_filled(&self, view: &View) -> bool {
        if view.table.vaults().next().is_none() {
            return self.all_up_since.is_some() && view.others_up().next().is_some();
        }
        let is_whole = |vault: &VaultId| {
            let list = view.head_replicas(vault);
            2 * list.members().filter(|node| self.whole.contains(&(vault.into(), *node))).count() >= list.len()
        };
        let vaults = replicated(view);
        !vaults.is_empty() && vaults.iter().all(is_whole)
    }

    /// Returns whether this node may lack stripes that were acknowledged without it. Most replicas list each such
    /// stripe, so it lacks none once half of the replicas, counting itself, have had the same list.
    pub(super) fn lags(&self, view: &View) -> bool {
        let is_behind = |vault: &VaultId| {
            let list = view.head_replicas(vault);
            let tag = VaultTag::from(vault);
            let agreed = list.members().filter(|node| *node == view.me || self.agreed.contains(&(tag, *node)));
            2 * agreed.count() < list.len()
                && self.vaults_at_start.as_ref().is_none_or(|vaults_at_start| vaults_at_start.contains(&tag))
        };
        let vaults = replicated(view);
        self.has_returned || (vaults.is_empty() && self.vaults_at_start.is_none()) || vaults.iter().any(is_behind)
    }
}

impl Inventory {
    /// Records that this node has cancelled a departure or was rolled back, and may lack any commit of that time.
    pub(crate) fn note_return(&self) {
        let mut state = self.state.lock();
        state.assurance.note_return(Instant::now());
        state.is_whole = false;
        self.replication_due.notify_one();
    }

    /// Records the wall clock time minus the uptime. That value jumps when the node has been suspended.
    pub(crate) fn note_start(&self, start_ms: u64) {
        if self.state.lock().assurance.was_suspended(start_ms) {
            self.replication_due.notify_one();
            self.poll_all();
        }
    }

    /// Records that another replica has the same list of a vault, and whether it knows that list to be whole.
    pub(crate) fn agree(&self, vault: VaultTag, node: NodeId, is_whole: bool) {
        if self.state.lock().assurance.agree(vault, node, is_whole) {
            self.update_due.notify_one();
        }
    }

    /// Returns whether no holder knows an acknowledged stripe that is not listed here.
    pub(crate) fn is_whole(&self) -> bool {
        self.state.lock().is_whole
    }

    /// Returns whether every acknowledged stripe of the replicated vaults is listed here.
    pub(crate) fn lists_all(&self, view: &View) -> bool {
        let state = self.state.lock();
        state.is_whole && !state.assurance.lags(view)
    }

    /// Counts the times that this node may have missed commits.
    pub(crate) fn epoch(&self) -> u64 {
        self.state.lock().assurance.epoch
    }
}
