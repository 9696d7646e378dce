//! Tracks whether this node's *list* is complete: its record of each vault's stripes whose upload was acknowledged.
//! Each head replica keeps such a list, and they compare theirs.
//!
//! A list can be incomplete in two independent ways. In either case the verdict cannot rule out that a stripe lies only
//! on absent nodes.
//!
//! - It *lags* if other replicas may have stripes that it lacks, because this node was off, suspended or leaving the
//!   cluster. That ends when half of the replicas have had the same list.
//! - It is not *whole* if some stripes may be on no replica's list. For example, this node has lost its disk, and had
//!   the only list with a stripe. Only the stripe's holders can then put it back. That ends when half of the replicas
//!   know their lists to be whole, or all members have been up for `CATCH_UP_TIME`.
//!
//! An *interruption* is a time during which this node may have missed commits. A node *rejoins* when it cancels its
//! departure from the cluster, or finds that its data directory is an older copy.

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

/// The evidence of completeness that this node has gathered since its last interruption.
#[derive(Debug, Default)]
pub(super) struct Completeness {
    /// The number of interruptions in this run.
    pub(super) interruption_count: u64,
    /// The replicas that have had the same list as this node.
    agreeing_replicas: BTreeSet<(VaultTag, NodeId)>,
    /// Those among them that knew their lists to be whole.
    whole_replicas: BTreeSet<(VaultTag, NodeId)>,
    /// The vaults that there were when this node first saw most members up. It has missed nothing of later ones.
    vaults_at_start: Option<BTreeSet<VaultTag>>,
    /// Since when the list is not whole, or `None` if it is whole.
    not_whole_since: Option<Instant>,
    /// Since when all members are up.
    all_up_since: Option<Instant>,
    /// The node has rejoined, and its list has not been whole since.
    has_rejoined: bool,
    /// The wall clock time minus the uptime, at the last check. The uptime stands still during a suspension, so this
    /// value then jumps.
    boot_time_ms: Option<u64>,
}

/// Returns the vaults whose heads this node replicates.
pub(crate) fn replicated_vaults(view: &View) -> Vec<VaultId> {
    let vaults = view.table.vaults().map(|cert| cert.vault());
    vaults.filter(|vault| view.head_replicas(vault).contains(&view.me)).collect()
}

impl Completeness {
    /// Records that the list was empty or damaged when the node started.
    pub(super) fn record_lost_list(&mut self, now: Instant) {
        self.not_whole_since = Some(now);
    }

    /// Records that this node has rejoined. The quorums of the time that it missed did not include it, so agreement
    /// with other nodes in the same situation proves nothing.
    pub(super) fn record_rejoin(&mut self, now: Instant) {
        self.record_interruption();
        self.not_whole_since = Some(now);
        self.has_rejoined = true;
    }

    /// Records the wall clock time minus the uptime. Returns whether this node was suspended since the last call.
    pub(super) fn detect_suspension(&mut self, boot_time_ms: u64) -> bool {
        let previous_ms = self.boot_time_ms.replace(boot_time_ms);
        let was_suspended =
            previous_ms.is_some_and(|previous_ms| boot_time_ms.saturating_sub(previous_ms) >= SUSPENSION_THRESHOLD_MS);
        if was_suspended {
            self.record_interruption();
        }
        was_suspended
    }

    /// Discards the agreement gathered so far, because the node may have missed commits since.
    fn record_interruption(&mut self) {
        let Self { interruption_count, not_whole_since, has_rejoined, boot_time_ms, .. } = *self;
        *self = Self {
            interruption_count: interruption_count + 1,
            not_whole_since,
            has_rejoined,
            boot_time_ms,
            ..Self::default()
        };
    }

    /// Records that another replica has the same list of a vault. Returns true if it newly reports that list as whole.
    pub(super) fn record_agreement(&mut self, vault: VaultTag, node: NodeId, is_whole: bool) -> bool {
        self.agreeing_replicas.insert((vault, node));
        is_whole && self.whole_replicas.insert((vault, node))
    }

    /// Updates the state from the nodes that are up. Returns whether the list is whole.
    pub(super) fn update(&mut self, view: &View, now: Instant) -> bool {
        if view.has_majority() && view.others_up().next().is_some() {
            self.vaults_at_start
                .get_or_insert_with(|| view.table.vaults().map(|cert| VaultTag::from(&cert.vault())).collect());
        }
        let is_all_up = view.table.members().all(|record| view.is_up(&record.node()));
        self.all_up_since = if is_all_up { self.all_up_since.or(Some(now)) } else { None };
        if let Some(since) = self.not_whole_since {
            let have_holders_caught_up =
                self.all_up_since.is_some_and(|all_up_since| now - all_up_since.max(since) >= CATCH_UP_TIME);
            if have_holders_caught_up || self.is_confirmed_whole(view) {
                self.not_whole_since = None;
            }
        }
        let is_whole = self.not_whole_since.is_none();
        if is_whole {
            self.has_rejoined = false;
        }
        is_whole
    }

    /// Returns whether the list is whole without waiting for the holders. That is so if all members are up and there is
    /// no vault yet, or if for each vault half of the replicas have the same list and know it to be whole.
    fn is_confirmed_whole(&self, view: &View) -> bool {
        if view.table.vaults().next().is_none() {
            return self.all_up_since.is_some() && view.others_up().next().is_some();
        }
        let is_whole = |vault: &VaultId| {
            let replicas = view.head_replicas(vault);
            let whole_count =
                replicas.members().filter(|node| self.whole_replicas.contains(&(vault.into(), *node))).count();
            2 * whole_count >= replicas.len()
        };
        let vaults = replicated_vaults(view);
        !vaults.is_empty() && vaults.iter().all(is_whole)
    }

    /// Returns whether this node may lack stripes that were acknowledged without it. Most replicas list each such
    /// stripe, so it lacks none once half of the replicas, counting itself, have had the same list.
    pub(super) fn lags(&self, view: &View) -> bool {
        let is_behind = |vault: &VaultId| {
            let replicas = view.head_replicas(vault);
            let tag = VaultTag::from(vault);
            let agreeing =
                replicas.members().filter(|node| *node == view.me || self.agreeing_replicas.contains(&(tag, *node)));
            let may_predate_start = self.vaults_at_start.as_ref().is_none_or(|vaults| vaults.contains(&tag));
            2 * agreeing.count() < replicas.len() && may_predate_start
        };
        let vaults = replicated_vaults(view);
        // Until this node has seen most members, its table may lack vaults that it should replicate.
        let may_not_know_vaults = vaults.is_empty() && self.vaults_at_start.is_none();
        self.has_rejoined || may_not_know_vaults || vaults.iter().any(is_behind)
    }
}

impl Inventory {
    /// Records that this node has rejoined, and may lack any commit of the time that it missed.
    pub(crate) fn record_rejoin(&self) {
        let mut state = self.state.lock();
        state.completeness.record_rejoin(Instant::now());
        state.is_whole = false;
        self.replication_due.notify_one();
    }

    /// Records the wall clock time minus the uptime. That value jumps when the node has been suspended.
    pub(crate) fn check_for_suspension(&self, boot_time_ms: u64) {
        if self.state.lock().completeness.detect_suspension(boot_time_ms) {
            self.replication_due.notify_one();
            self.poll_all();
        }
    }

    /// Records that another replica has the same list of a vault, and whether it knows that list to be whole.
    pub(crate) fn record_agreement(&self, vault: VaultTag, node: NodeId, is_whole: bool) {
        if self.state.lock().completeness.record_agreement(vault, node, is_whole) {
            self.update_due.notify_one();
        }
    }

    /// Returns whether no holder knows an acknowledged stripe that is not listed here.
    pub(crate) fn is_whole(&self) -> bool {
        self.state.lock().is_whole
    }

    /// Returns whether the list is whole and does not lag, so that it has every acknowledged stripe of the replicated
    /// vaults.
    pub(crate) fn is_list_complete(&self, view: &View) -> bool {
        let state = self.state.lock();
        state.is_whole && !state.completeness.lags(view)
    }

    /// Returns the number of interruptions in this run.
    pub(crate) fn interruption_count(&self) -> u64 {
        self.state.lock().completeness.interruption_count
    }
}
