//! Decides whether this node's list of each vault's acknowledged stripes is complete. Each head replica keeps such a
//! list, and they compare theirs. With an incomplete list, the verdict could overlook a stripe that lies only on absent
//! nodes. The result is one for all of the node's vaults together, so "the list" below means all their lists.
//!
//! A complete list meets two independent conditions:
//!
//! - It is not *behind the replicas*. A node that was off, suspended or leaving may have missed commits. It has caught
//!   up once half of the replicas, counting itself, have at some time had the same list. Half is enough because a
//!   majority lists each acknowledged stripe: if four of six replicas have a stripe, one of any three has it.
//! - It is *reconciled* with the holders, the nodes that store shards: it has every acknowledged stripe that some
//!   holder knows. A list that was lost or damaged is not, since it may have been the only one with some stripe.
//!   Holders send such stripes to the replicas. So the list is reconciled again once all members have been up for
//!   `CATCH_UP_TIME`, or once half of the replicas have the same list and are themselves reconciled.
//!
//! A node *rejoins* when it cancels its departure from the cluster, or finds that its data directory is an older copy.
//! It then meets neither condition until its list is reconciled.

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
    /// How often this process was suspended or has rejoined, and so may have missed commits.
    pub(super) interruption_count: u64,
    /// The replicas whose list of a vault has at some time matched this node's.
    agreeing_replicas: BTreeSet<(VaultTag, NodeId)>,
    /// Those among them whose list was reconciled.
    reconciled_replicas: BTreeSet<(VaultTag, NodeId)>,
    /// The vaults that existed when this node first saw most members up. A later vault has made all its commits while
    /// this node was reachable, so the node has missed none of them.
    vaults_at_first_majority: Option<BTreeSet<VaultTag>>,
    /// Since when the list is not reconciled, or `None` if it is.
    unreconciled_since: Option<Instant>,
    /// Since when all members are up.
    all_up_since: Option<Instant>,
    /// The node has rejoined, and its list has not been reconciled since.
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
        self.unreconciled_since = Some(now);
    }

    /// Records that this node has rejoined. Matching lists are then not enough: if two nodes rejoin, their lists may
    /// match and both lack the commits that the remaining replicas acknowledged meanwhile.
    pub(super) fn record_rejoin(&mut self, now: Instant) {
        self.record_interruption();
        self.unreconciled_since = Some(now);
        self.has_rejoined = true;
    }

    /// Records the current `boot_time_ms`. Returns whether this node was suspended since the last call.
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
        let Self { interruption_count, unreconciled_since, has_rejoined, boot_time_ms, .. } = *self;
        *self = Self {
            interruption_count: interruption_count + 1,
            unreconciled_since,
            has_rejoined,
            boot_time_ms,
            ..Self::default()
        };
    }

    /// Records that the replica `node` has the same list of a vault. `is_reconciled` describes that replica's list.
    /// Returns true if the replica is new in `reconciled_replicas`, so that the result of `update` may change.
    pub(super) fn record_agreement(&mut self, vault: VaultTag, node: NodeId, is_reconciled: bool) -> bool {
        self.agreeing_replicas.insert((vault, node));
        is_reconciled && self.reconciled_replicas.insert((vault, node))
    }

    /// Updates the evidence from the nodes that are up. Returns whether the list is now reconciled.
    pub(super) fn update(&mut self, view: &View, now: Instant) -> bool {
        let sees_most_members = view.has_majority() && view.others_up().next().is_some();
        if sees_most_members {
            self.vaults_at_first_majority
                .get_or_insert_with(|| view.table.vaults().map(|cert| VaultTag::from(&cert.vault())).collect());
        }
        let is_all_up = view.table.members().all(|record| view.is_up(&record.node()));
        self.all_up_since = if is_all_up { self.all_up_since.or(Some(now)) } else { None };
        if let Some(since) = self.unreconciled_since {
            // Only the time since the list became unreconciled counts towards `CATCH_UP_TIME`.
            let have_holders_caught_up =
                self.all_up_since.is_some_and(|all_up_since| now - all_up_since.max(since) >= CATCH_UP_TIME);
            if have_holders_caught_up || self.is_reconciled_through_replicas(view) {
                self.unreconciled_since = None;
            }
        }
        let is_reconciled = self.unreconciled_since.is_none();
        if is_reconciled {
            self.has_rejoined = false;
        }
        is_reconciled
    }

    /// Returns whether the list is reconciled without waiting for the holders. That is so if all members are up and
    /// there is no vault yet, or if each vault's list has matched the reconciled lists of half of its replicas.
    fn is_reconciled_through_replicas(&self, view: &View) -> bool {
        if view.table.vaults().next().is_none() {
            return self.all_up_since.is_some() && view.others_up().next().is_some();
        }
        let is_reconciled = |vault: &VaultId| {
            let replicas = view.head_replicas(vault);
            let reconciled_count =
                replicas.members().filter(|node| self.reconciled_replicas.contains(&(vault.into(), *node))).count();
            2 * reconciled_count >= replicas.len()
        };
        let vaults = replicated_vaults(view);
        !vaults.is_empty() && vaults.iter().all(is_reconciled)
    }

    /// Returns whether other replicas may list stripes that were acknowledged without this node.
    pub(super) fn is_behind_replicas(&self, view: &View) -> bool {
        let is_behind = |vault: &VaultId| {
            let replicas = view.head_replicas(vault);
            let tag = VaultTag::from(vault);
            let agreeing =
                replicas.members().filter(|node| *node == view.me || self.agreeing_replicas.contains(&(tag, *node)));
            let may_have_missed_commits =
                self.vaults_at_first_majority.as_ref().is_none_or(|vaults| vaults.contains(&tag));
            let do_half_agree = 2 * agreeing.count() >= replicas.len();
            may_have_missed_commits && !do_half_agree
        };
        let vaults = replicated_vaults(view);
        // Until this node has seen most members, its table may lack vaults that it should replicate.
        let may_not_know_vaults = vaults.is_empty() && self.vaults_at_first_majority.is_none();
        self.has_rejoined || may_not_know_vaults || vaults.iter().any(is_behind)
    }
}

impl Inventory {
    /// Records that this node has rejoined, and may lack any commit of the time that it missed. Wakes the loop that
    /// compares the list with the other replicas.
    pub(crate) fn record_rejoin(&self) {
        let mut state = self.state.lock();
        state.completeness.record_rejoin(Instant::now());
        state.is_reconciled = false;
        self.replication_due.notify_one();
    }

    /// Checks whether the node was suspended, which makes `boot_time_ms`, the wall clock time minus the uptime, jump.
    /// If so, the list is compared with the other replicas again, and all nodes are asked for their shards.
    pub(crate) fn check_for_suspension(&self, boot_time_ms: u64) {
        if self.state.lock().completeness.detect_suspension(boot_time_ms) {
            self.replication_due.notify_one();
            self.poll_all();
        }
    }

    /// Records that another replica has the same list of a vault, and whether that replica's list is reconciled.
    pub(crate) fn record_agreement(&self, vault: VaultTag, node: NodeId, is_reconciled: bool) {
        if self.state.lock().completeness.record_agreement(vault, node, is_reconciled) {
            self.update_due.notify_one();
        }
    }

    /// Returns whether no holder knows an acknowledged stripe that is not listed here.
    pub(crate) fn is_reconciled(&self) -> bool {
        self.state.lock().is_reconciled
    }

    /// Returns whether the list has every acknowledged stripe of the replicated vaults.
    pub(crate) fn is_list_complete(&self, view: &View) -> bool {
        let state = self.state.lock();
        state.is_reconciled && !state.completeness.is_behind_replicas(view)
    }

    /// Returns the number of interruptions in this run.
    pub(crate) fn interruption_count(&self) -> u64 {
        self.state.lock().completeness.interruption_count
    }
}
