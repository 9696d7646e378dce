//! Defines `HealthStatus`, the facts that a health check is based on: the nodes' reports, the vault's backups, the free
//! space, and this computer's local state. `gather` collects the facts, and `rules` turns them into problems.
//!
//! A member's *share* is how much they may store. The nodes' reports call a node that has not answered this check
//! `Away`.

mod backups;
pub(super) mod capacity_drop;
mod computer;
mod gather;
mod local;
mod members;
mod new_nodes;
pub(super) mod outlook;
mod past_data;
mod pending_work;
mod reports;
mod theft;
mod verdicts;

use std::time::Duration;

use potluck_proto::capacity::shares::MemberAccount;
use potluck_proto::id::VaultId;
use potluck_proto::verdict::MemberState;

pub use self::backups::LatestBackups;
use self::capacity_drop::CapacityDrop;
pub use self::computer::ComputerBackups;
pub(super) use self::computer::RECENT_BACKUP_MS;
pub use self::local::{LocalFacts, ScheduledBackup};
pub(super) use self::members::MemberOverview;
pub(super) use self::new_nodes::NewNode;
use self::outlook::ClusterFacts;
pub use self::reports::NodeReports;
pub use self::theft::TheftProtection;
use crate::computers::ComputerRecord;
use crate::local::catalog::fault::CatalogFault;
use crate::local::home::VaultFolder;
use crate::session::{Freshness, ListedSnapshot, Quota};
use crate::tasks::auto_maintenance::MaintenanceState;
use crate::tasks::prune::reclaimable::ReclaimableSpace;
use crate::volume::conflicts::SavedConflict;
use crate::{human, session};

/// The facts that a health check is based on. Start with `from_local_facts`, fill in what only the caller knows, and
/// then call `gather`.
#[derive(Default)]
pub struct HealthStatus {
    // The caller sets this group of fields, before it calls `gather`.
    /// The facts from the vault's local folder.
    pub local: LocalFacts,
    /// The time of the check, in milliseconds since 1970.
    pub now_ms: u64,
    /// The state of the agent's maintenance.
    pub(crate) maintenance: MaintenanceState,
    /// The backup profiles that are scheduled on this computer.
    pub scheduled: Vec<ScheduledBackup>,
    /// Whether changes that were made in a mount cannot be uploaded.
    pub is_staging_stuck: bool,
    /// Whether the agent should be running a gateway, but the gateway is not listening.
    pub is_gateway_down: bool,
    /// Whether the agent applies retention to the snapshots.
    pub applies_retention: bool,
    /// A longer timeout for the search for signs of theft, if no user is waiting.
    pub theft_search_timeout: Option<Duration>,
    /// Why this computer's own node is down. It replaces the general advice about nodes that are down.
    pub own_node_down_reason: Option<String>,

    // `gather` fills in the remaining fields.
    /// The vault's folder; `None` if the check is for a node, which has no vault.
    pub vault: Option<VaultFolder>,
    /// The nodes' reports; `None` if the cluster is unreachable.
    pub reports: Option<NodeReports>,
    /// The latest backups of all computers; `None` if the vault cannot be read.
    pub backups: Option<LatestBackups>,
    /// This computer's own backups. `None` if the vault cannot be read.
    pub own_backups: Option<ComputerBackups>,
    /// The number of snapshots that were forgotten recently, if that is known.
    pub forgotten_count: Option<u64>,
    /// The space that deleted data occupies. It is only estimated if the free space is less than the vault's size.
    pub reclaimable: Option<ReclaimableSpace>,
    /// The vault's protection against theft; `None` until the vault is open.
    pub theft_protection: Option<TheftProtection>,
    /// Descriptions of unfinished work on this computer or in this vault. See [`HealthStatus::all_pending_work`].
    pub pending_vault_work: Vec<String>,
    pub(super) vault_id: Option<VaultId>,
    pub(super) quota: Option<Quota>,
    /// The computers that back up into the vault.
    pub(super) computers: Vec<ComputerRecord>,
    pub(super) faults: Vec<StateFault>,
    pub(super) catalog_fault: Option<CatalogFault>,
    /// Whether the cluster shows an older state of the vault than this computer has already seen.
    pub(super) is_rolled_back: bool,
    /// Why the printed recovery sheet is out of date.
    pub(super) outdated_sheet: Option<String>,
    /// The people in the cluster.
    pub(super) members: Vec<MemberOverview>,
    /// The nodes that have joined within the last 30 days.
    pub(super) new_nodes: Vec<NewNode>,
    /// The cluster's condition: its redundancy, failing disks, and nodes that are down or stolen.
    pub(super) cluster_facts: ClusterFacts,
    pub(super) capacity_drop: Option<CapacityDrop>,
    /// The unresolved conflicts that a mount on this computer has detected.
    pub(super) conflicts: Vec<SavedConflict>,
}

/// What is wrong with the vault as a whole.
pub(super) enum StateFault {
    /// No node has the vault's newest state.
    StateLost,
    /// Acknowledged commits cannot be read, and no node that is down can have them.
    CommitsLost,
    /// Acknowledged commits cannot be read, but a node that is down may have them.
    CommitsUnread,
    /// The vault has held data, and is empty now.
    Emptied,
    /// Half or more of the vault's head replicas were lost at once. Commits may be missing, so nothing is pruned.
    HeadReplicasLost,
    /// The cluster's operator has ended the vault.
    Ended { kept_until_ms: u64 },
}

impl HealthStatus {
    /// Creates a status that has only the local facts.
    #[must_use]
    pub fn from_local_facts(local: LocalFacts, now_ms: u64) -> Self {
        let maintenance = local.journal.as_ref().map(|journal| journal.maintenance.clone()).unwrap_or_default();
        Self { maintenance, now_ms, local, ..Self::default() }
    }

    /// Returns a line about the new nodes that are not vetted yet, if there are any. A node is vetted once it has been
    /// known for 30 days, or the founder has confirmed it.
    #[must_use]
    pub fn unvetted_nodes_line(&self) -> Option<String> {
        let unvetted = Vec::from_iter(self.new_nodes.iter().filter(|node| !node.vetted));
        (!unvetted.is_empty()).then(|| format!("{}. {}", NewNode::names(&unvetted), NewNode::advice(&unvetted)))
    }

    /// Describes work that is pending but is not a problem, such as a running repair.
    #[must_use]
    pub fn all_pending_work(&self) -> Vec<String> {
        let overview = self.reports.as_ref().map(|reports| &reports.overview);
        let mut lines = self.pending_vault_work.clone();
        let Some(overview) = overview else { return lines };
        lines.extend(pending_work::cluster_work(&overview.stripes));
        if self.own_node_down_reason.is_none() {
            if overview.replacement_offers.is_empty() {
                lines.extend(pending_work::offline_node_advice(overview));
            }
            lines.extend(overview.replacement_offers.iter().map(ToString::to_string));
            lines.extend(pending_work::partition_advice(overview));
        }
        lines
    }

    /// Returns the current time. If this computer's clock was found to be wrong, it is the time of the nodes' clocks.
    pub(super) fn corrected_now_ms(&self) -> u64 {
        self.maintenance.corrected_time_ms.unwrap_or(self.now_ms)
    }

    /// Estimates how many bytes of files can still be stored.
    pub(super) fn free_space(&self) -> Option<u64> {
        let free_on_disks = self.reports.as_ref()?.free_capacity();
        Some(free_on_disks.min(self.free_quota().unwrap_or(u64::MAX)))
    }

    /// Whether any node is down, or the cluster is unreachable.
    #[must_use]
    pub fn may_miss_a_node(&self) -> bool {
        // A node that was declared lost counts only if the agent is enabled here. A computer that has left the cluster
        // by force has no agent, and its node was given up on purpose.
        let has_agent = self.local.journal.is_some();
        let is_missing = |state| state == MemberState::Away || (state == MemberState::Lost && has_agent);
        let Some(reports) = &self.reports else { return true };
        reports.down_node_count() > 0 || reports.overview.members.iter().any(|node| is_missing(node.state))
    }

    /// Returns the space that this vault's member contributes and uses, if the cluster enforces shares.
    #[must_use]
    pub fn account(&self) -> Option<&MemberAccount> {
        self.reports.as_ref()?.shares.of_vault(&self.vault_id?)
    }

    /// Estimates how many more bytes of files the share or quota allows, if there is one.
    #[must_use]
    pub fn free_quota(&self) -> Option<u64> {
        Some(self.quota?.free_bytes(self.reports.as_ref()?.scheme))
    }

    /// Returns the labels of the member's nodes that publish their addresses on the DHT.
    pub fn nodes_on_dht(&self) -> impl Iterator<Item = &str> {
        self.cluster_facts.on_dht.iter().map(String::as_str)
    }

    /// Returns the time of the newest commit that this device has seen. It needs neither a node nor the passphrase.
    #[must_use]
    pub fn changed_ms(&self) -> Option<u64> {
        Some(self.vault.as_ref()?.seen().ok()?.committed_ms).filter(|ms| *ms > 0)
    }

    /// Returns the snapshot that "latest" refers to.
    #[must_use]
    pub fn last_backup(&self) -> Option<&ListedSnapshot> {
        self.backups.as_ref()?.last.as_ref()
    }
}

/// Returns a warning for each reason why a state may not be the vault's newest.
#[must_use]
pub fn staleness_warnings(state: &session::State) -> Vec<String> {
    let mut warnings = freshness_and_rollback_warnings(state);
    if state.may_have_lost_commits {
        let warning = "too many nodes were lost at once: commits that were acknowledged may be missing. If the nodes are \
                    gone for good, 'potluck prune --accept-loss' ends this warning";
        warnings.push(warning.into());
    }
    warnings
}

/// Like `staleness_warnings`, but without the warning about lost head replicas, for which `status` has a problem.
fn freshness_and_rollback_warnings(state: &session::State) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Freshness::PossiblyStale(why) = &state.freshness {
        warnings.push(format!("this may not be the newest state of the vault ({why})"));
    }
    if let Some(rollback) = &state.rollback {
        warnings.push(format!(
            "the cluster shows an older state than this device has seen (of {}): nodes have lost or hide the newer \
             one. Nothing can be written until it is back, or until 'potluck vault accept-rollback'",
            human::date(rollback.seen_ms)
        ));
    }
    warnings
}
