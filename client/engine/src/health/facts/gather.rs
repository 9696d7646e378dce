//! Collects the facts of a health check from the nodes and from the vault. `potluck status` and the agent call
//! `HealthStatus::gather`.
//!
//! The nodes are asked first, because their *verdict* (their answer to "is the data safe?") decides how long it is
//! worth waiting for the vault. A failure to get one part does not hide the others.

use std::time::Duration;

use potluck_proto::id::Digest;
use potluck_proto::verdict::SafetyAnswer;
use tokio::time::Instant;

use super::backups::{self, LatestBackups};
use super::capacity_drop::CapacityDrop;
use super::outlook::ClusterFacts;
use super::{
    ComputerBackups, HealthStatus, NewNode, NodeReports, StateFault, TheftProtection, freshness_and_rollback_warnings,
    members, past_data, theft,
};
use crate::archive::readable_snapshots;
use crate::local::recovery;
use crate::session::{ListedSnapshot, Session, SessionError};
use crate::tasks::prune::reclaimable::ReclaimableSpace;
use crate::tasks::{Observer, TaskError, waiting};
use crate::volume::conflicts::open_conflicts;
use crate::{computers, session};

/// The timeout for reading the vault's state and its list of snapshots.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The shorter timeouts that apply while nodes are down: the first if the data is at risk, the second if it may be
/// unreadable. The user needs the verdict quickly then, and a longer read would only wait for the absent nodes.
const AT_RISK_READ_TIMEOUT: Duration = Duration::from_secs(4);
const OUTAGE_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of the search for forgotten snapshots, which reads a week's commits sequentially.
const DELETION_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// If reading the vault takes longer than this, the nodes are asked again, as their verdict may have changed.
const MAX_REPORT_AGE: Duration = Duration::from_secs(2);

impl HealthStatus {
    /// Queries the nodes and reads the session's vault. After an error, the facts gathered so far remain.
    pub async fn gather(&mut self, session: &Session, observer: &dyn Observer) -> Result<(), TaskError> {
        self.vault = Some(session.folder().clone());
        self.now_ms = session.now_ms();
        // The cluster's founder may have ended the vault, in which case the nodes keep it only for a while.
        self.faults.extend(session.ended().map(|ended| StateFault::Ended { kept_until_ms: ended.kept_until_ms() }));
        self.local.recovery = recovery::recovery_status(session.folder());

        // Ask the nodes.
        let (reports, quota) = tokio::join!(NodeReports::query(observer, session), session.capacity().quota());
        self.vault_id = Some(session.vault_id());
        self.quota = quota;
        self.new_nodes = NewNode::all(session);
        let reports = reports?;
        let read_timeout = read_timeout(&reports);
        self.reports = Some(reports);
        let reported_at = Instant::now();

        // Read the vault. If that fails or times out, the error is returned only at the end.
        let vault_read = tokio::time::timeout(read_timeout, self.read_vault(session, observer));
        let read_result = waiting(observer, "the vault's newest state", vault_read).await;
        let mut theft_protection = TheftProtection::of(session);
        if let Ok(Ok(state)) = &read_result {
            let theft_timeout = self.theft_search_timeout.unwrap_or(read_timeout.min(theft::SEARCH_TIMEOUT));
            let theft_search = theft_protection.search(session, state, theft_timeout);
            self.gather_details(session, state, theft_search).await;
        }
        self.theft_protection = Some(theft_protection);
        self.recheck_revocations(session);
        self.catalog_fault = session.catalog_fault().await;

        // Derive the cluster's condition from fresh reports.
        if reported_at.elapsed() >= MAX_REPORT_AGE {
            self.reports = NodeReports::query(observer, session).await.ok();
        }
        self.derive_cluster_facts(session);
        match read_result {
            Ok(Ok(_state)) => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(_elapsed) => Err(TaskError::TimedOut(read_timeout)),
        }
    }

    /// Finds the reclaimable space, recent deletions and the other members' backup times. `theft_search`, which looks
    /// for signs that a thief has used one of the vault's keys, runs concurrently.
    async fn gather_details(
        &mut self,
        session: &Session,
        state: &session::State,
        theft_search: impl Future<Output = ()>,
    ) {
        let last_snapshot = self.last_backup().map(|listed| &listed.snapshot);
        let complete_backup = last_snapshot.filter(|snapshot| snapshot.complete && !snapshot.is_of_live_files());
        let own_backup_ms = complete_backup.map(|snapshot| snapshot.made_ms(self.now_ms));
        // Report the time of the last backup to the nodes, and get the other members' times in return.
        let last_backups_query = session.maintenance().exchange_last_backups(own_backup_ms);
        let reclaimable_query = reclaimable_if_short(session, state, self.free_space());
        let (last_backups, reclaimable, (), ()) =
            tokio::join!(last_backups_query, reclaimable_query, self.find_deletions(session, state), theft_search);
        self.reclaimable = reclaimable;
        self.members = match &self.reports {
            Some(reports) => members::members(session, &reports.overview, last_backups),
            None => Vec::new(),
        };
    }

    /// Checks again whether the scheduled backups' devices are revoked, because the nodes' replies may have brought a
    /// new revocation. A scheduled backup may use another device than this session.
    fn recheck_revocations(&mut self, session: &Session) {
        for job in &mut self.scheduled {
            let other_device = job.device.filter(|device| *device != session.device());
            job.is_revoked |= other_device.is_some_and(|device| session.folder().has_revoked(device).unwrap_or(false));
        }
    }

    /// Derives the facts that follow from the nodes' reports and the member table.
    fn derive_cluster_facts(&mut self, session: &Session) {
        if let Some(reports) = &self.reports {
            self.cluster_facts =
                ClusterFacts::of(reports, &session.cluster().members().table(), session.vault_id(), session.now_ms());
            self.capacity_drop = CapacityDrop::detect_and_record(session, reports);
        }
        self.outdated_sheet = session::outdated_sheet(session);
        self.pending_vault_work.extend(session.scheme_choice().weak_scheme_warning());
    }

    /// Reads the vault's newest state, and derives the facts about its faults and backups.
    async fn read_vault(&mut self, session: &Session, observer: &dyn Observer) -> Result<session::State, SessionError> {
        // A rollback means that the nodes serve an older state than a device has already seen. The device of the
        // scheduled backups may have seen a newer state than this one, so it is checked too.
        let (state, nightly_rollback) = tokio::join!(session.state(), session.history().nightly_rollback());
        let have_all_nodes_answered = self.reports.as_ref().is_some_and(|reports| reports.down_node_count() == 0);
        // The state is unreadable although every node answers, so find out whether it is lost for good.
        if have_all_nodes_answered && matches!(state, Err(SessionError::Read(_))) {
            let lost_state = session.history().lost_state().await?;
            if lost_state.is_some_and(|lost| lost.absent_nodes == 0) {
                self.faults.push(StateFault::StateLost);
            }
        }
        let mut state = state?;
        state.rollback = state.rollback.or(nightly_rollback);
        self.is_rolled_back = state.rollback.is_some();
        self.pending_vault_work.extend(freshness_and_rollback_warnings(&state));
        // So many head replicas were lost at once that commits may be gone without a trace.
        if state.may_have_lost_commits {
            self.faults.push(StateFault::HeadReplicasLost);
        }
        // Some commits are known to exist, but cannot be read.
        if state.lacks_commits() {
            let are_lost = session.maintenance().lost_commits(&state).await?.appear_permanent();
            self.faults.push(if are_lost { StateFault::CommitsLost } else { StateFault::CommitsUnread });
        }

        let mut snapshots = readable_snapshots(session, &state, observer).await?;
        if snapshots.is_empty() {
            // `readable_snapshots` skips what it cannot read. List again strictly, which fails if snapshots exist but
            // are out of reach.
            snapshots = session.snapshots(&state).await?;
        }
        self.derive_backup_facts(session, &state, &snapshots).await?;
        Ok(state)
    }

    /// Derives the facts about each computer's backups from the vault's `snapshots`.
    async fn derive_backup_facts(
        &mut self,
        session: &Session,
        state: &session::State,
        snapshots: &[ListedSnapshot],
    ) -> Result<(), SessionError> {
        let backups = LatestBackups::from_snapshots(
            snapshots,
            |listed| session.snapshot_list().counts_as_own(listed),
            session.now_ms(),
        );
        self.pending_vault_work.extend(backups.interruption_warning());
        // Locking a vault replaces its keys, which begins a new key epoch.
        let is_locked = session.access().lock_status().epoch > 0;
        let prune_advice = backups::prune_advice(snapshots, is_locked);
        if prune_advice.is_some() && session.require_prune_right().is_ok() && !self.applies_retention {
            self.pending_vault_work.extend(prune_advice);
        }
        self.computers = computers::list(session, state, snapshots).await?;
        self.conflicts = open_conflicts(session.folder(), &session.reader(state)).await;
        self.own_backups = Some(ComputerBackups::from_snapshots(session, state, snapshots).await);
        self.backups = Some(backups);
        Ok(())
    }

    /// Counts the recently forgotten snapshots, and detects a vault that has been emptied.
    async fn find_deletions(&mut self, session: &Session, state: &session::State) {
        if let Ok(Ok(forgotten)) =
            tokio::time::timeout(DELETION_SEARCH_TIMEOUT, session.maintenance().forgotten_recently(state)).await
        {
            // Count only complete snapshots, because a backup routinely forgets the incomplete ones that it replaces.
            self.forgotten_count = Some(forgotten.iter().filter(|listed| listed.snapshot.complete).count() as u64);
        }
        let is_empty = state.file_count == 0 && self.last_backup().is_none();
        let has_forgotten = self.forgotten_count.is_some_and(|count| count > 0);
        if !is_empty || has_forgotten {
            // Leave a local marker, because after a prune an emptied vault looks like a new one.
            past_data::remember(session);
        }
        let is_known_to_be_empty = is_empty && !state.lacks_commits();
        if is_known_to_be_empty && (has_forgotten || was_pruned_after_holding_data(session, state).await) {
            self.faults.push(StateFault::Emptied);
        }
    }
}

/// Returns whether an empty vault has been pruned and once held data, which distinguishes it from a new vault.
async fn was_pruned_after_holding_data(session: &Session, state: &session::State) -> bool {
    // The hash of the live set is zero until the first prune.
    let was_pruned = state.live_set != Some(Digest::default());
    was_pruned && tokio::time::timeout(DELETION_SEARCH_TIMEOUT, past_data::has_held_data(session)).await == Ok(true)
}

/// Chooses the timeout for reading the vault, by the nodes' verdict.
fn read_timeout(reports: &NodeReports) -> Duration {
    let verdict = &reports.overview.verdict;
    let are_nodes_down = reports.down_node_count() > 0;
    match verdict.answer {
        SafetyAnswer::Careful if are_nodes_down => AT_RISK_READ_TIMEOUT,
        // While the nodes are still counting their stripes, the verdict is no sign of an outage.
        SafetyAnswer::No | SafetyAnswer::Unknown if are_nodes_down && !verdict.is_count_pending => OUTAGE_READ_TIMEOUT,
        _ => READ_TIMEOUT,
    }
}

/// Estimates the space that a prune would free. That requires planning a prune, so the result is `None` unless the free
/// space `free_bytes` is less than the vault's size. Both are in bytes of files.
async fn reclaimable_if_short(
    session: &Session,
    state: &session::State,
    free_bytes: Option<u64>,
) -> Option<ReclaimableSpace> {
    let scheme = session.scheme();
    // Convert the size of the shards to that of the data without parity.
    let stored_bytes = session.capacity().used_on_nodes().await? / scheme.n() as u64 * scheme.k() as u64;
    if free_bytes? >= stored_bytes {
        return None;
    }
    let uncommitted_bytes = 0;
    ReclaimableSpace::estimate(session, state, uncommitted_bytes).await
}
