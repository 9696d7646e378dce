//! Gathers the facts for a health check: the nodes' verdict, the vault's backups, the free space, and this computer's
//! local state. `potluck status` and the agent call `HealthStatus::gather`, and `rules` turns the result into problems.
//!
//! A failure to get one part does not hide the others. The *verdict* is the nodes' answer to "is the data safe?". A
//! *concern* is a problem that the nodes cannot see, such as an overdue backup. A node that is down (it has not
//! answered this check) is called `silent` or `Away` in the nodes' reports.

mod backups;
pub(super) mod capacity_drop;
mod computer;
mod local;
mod members;
mod new_nodes;
pub(super) mod outlook;
mod past_data;
mod pending_work;
mod reports;
mod theft;

use std::time::Duration;

use potluck_proto::capacity::shares::MemberAccount;
use potluck_proto::id::{Digest, VaultId};
use potluck_proto::verdict::{ClusterOverview, MemberState, SafetyAnswer, Verdict, VerdictAdvice};
use tokio::time::Instant;

pub use self::backups::LatestBackups;
use self::capacity_drop::CapacityDrop;
pub use self::computer::ComputerBackups;
pub(super) use self::computer::MANUAL_BACKUP_VALIDITY_MS;
pub use self::local::{LocalFacts, ScheduledBackup};
pub(super) use self::members::MemberOverview;
pub(super) use self::new_nodes::NewNode;
use self::outlook::ClusterOutlook;
pub use self::reports::NodeReports;
pub use self::theft::TheftProtection;
use crate::archive::readable_snapshots;
use crate::computers::ComputerRecord;
use crate::local::catalog::fault::CatalogFault;
use crate::local::home::VaultFolder;
use crate::local::recovery;
use crate::message::capital;
use crate::session::{Freshness, ListedSnapshot, Quota, Session, SessionError};
use crate::tasks::auto_maintenance::MaintenanceState;
use crate::tasks::prune::reclaimable::ReclaimableSpace;
use crate::tasks::{Observer, TaskError, waiting};
use crate::volume::conflicts::{SavedConflict, open_conflicts};
use crate::{computers, human, session};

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

/// The facts that a health check is based on. Start with `from_local_facts`, fill in what only the caller knows, and
/// then call `gather`.
#[derive(Default)]
pub struct HealthStatus {
    /// The vault's folder; `None` if the check is for a node, which has no vault.
    pub vault: Option<VaultFolder>,
    /// The nodes' reports; `None` if the cluster is unreachable.
    pub reports: Option<NodeReports>,
    /// The latest backups of all computers; `None` if the vault cannot be read.
    pub backups: Option<LatestBackups>,
    /// This computer's own backups. `None` if the vault cannot be read.
    pub computer: Option<ComputerBackups>,
    /// The number of snapshots that were forgotten recently, if that is known.
    pub forgotten: Option<u64>,
    /// The space that deleted data occupies. It is only estimated if the free space is less than the vault's size.
    pub reclaimable: Option<ReclaimableSpace>,
    /// The vault's protection against theft; `None` until the vault is open.
    pub guard: Option<TheftProtection>,
    /// The profiles that are scheduled on this computer.
    pub scheduled: Vec<ScheduledBackup>,
    /// Whether changes that were made in a mount cannot be uploaded.
    pub is_staging_stuck: bool,
    /// Whether the agent should be running a gateway, but the gateway is not listening.
    pub is_gateway_down: bool,
    /// Whether the agent applies retention to the snapshots. Set this before calling `gather`.
    pub applies_retention: bool,
    /// A longer timeout for the search for signs of theft, if no user is waiting. Set this before calling `gather`.
    pub theft_search_timeout: Option<Duration>,
    /// The state of the agent's maintenance.
    pub(crate) maintenance: MaintenanceState,
    /// Descriptions of unfinished work on this computer or in this vault. See [`HealthStatus::unfinished_work`].
    pub pending_work: Vec<String>,
    /// Why this computer's own node is down. It replaces the general advice about nodes that are down.
    pub own_absence: Option<String>,
    /// The time of the check, in milliseconds since 1970.
    pub now_ms: u64,
    /// The facts from the vault's local folder.
    pub local: LocalFacts,
    pub(super) id: Option<VaultId>,
    pub(super) quota: Option<Quota>,
    /// The computers that back up into the vault.
    pub(super) computers: Vec<ComputerRecord>,
    pub(super) faults: Vec<StateFault>,
    pub(super) catalog_fault: Option<CatalogFault>,
    /// Whether the cluster shows an older state of the vault than this computer has already seen.
    pub(super) rolled_back: bool,
    /// Why the printed recovery sheet is out of date.
    pub(super) outdated_sheet: Option<String>,
    /// The people in the cluster.
    pub(super) members: Vec<MemberOverview>,
    /// The nodes that have joined within the last 30 days.
    pub(super) newcomers: Vec<NewNode>,
    /// The cluster's condition: its redundancy, failing disks, and nodes that are down or stolen.
    pub(super) outlook: ClusterOutlook,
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
    Behind,
    /// The cluster's operator has ended the vault.
    Ended { kept_until_ms: u64 },
}

impl HealthStatus {
    /// Creates a status that has only the local facts.
    #[must_use]
    pub fn from_local_facts(local: LocalFacts, now_ms: u64) -> Self {
        let maintenance = local.journal.as_ref().map(|journal| journal.chores.clone()).unwrap_or_default();
        Self { maintenance, now_ms, local, ..Self::default() }
    }

    /// Queries the nodes and reads the session's vault. After an error, the facts gathered so far remain.
    pub async fn gather(&mut self, session: &Session, observer: &dyn Observer) -> Result<(), TaskError> {
        self.vault = Some(session.folder().clone());
        self.now_ms = session.now_ms();
        self.faults.extend(session.ended().map(|ended| StateFault::Ended { kept_until_ms: ended.kept_until_ms() }));
        self.local.recovery = recovery::recovery_status(session.folder());

        let (reports, quota) = tokio::join!(NodeReports::query(observer, session), session.capacity().quota());
        self.id = Some(session.vault_id());
        self.quota = quota;
        self.newcomers = NewNode::all(session);
        let ClusterOverview { verdict, stripes, .. } = &self.reports.insert(reports?).overview;
        let deadline = match verdict.answer {
            SafetyAnswer::Careful if stripes.silent > 0 => AT_RISK_READ_TIMEOUT,
            SafetyAnswer::No | SafetyAnswer::Unknown if stripes.silent > 0 && !verdict.counting => OUTAGE_READ_TIMEOUT,
            _ => READ_TIMEOUT,
        };

        let begun = Instant::now();
        let read = tokio::time::timeout(deadline, self.read_vault(session, observer));
        let read = waiting(observer, "the vault's newest state", read).await;
        let mut guard = TheftProtection::of(session);
        let patience = self.theft_search_timeout.unwrap_or(deadline.min(theft::SEARCH_TIMEOUT));
        if let Ok(Ok(state)) = &read {
            // Report the time of the last backup to the nodes, and get the other members' times in return.
            let last = self
                .last_backup()
                .map(|listed| &listed.snapshot)
                .filter(|last| last.complete && !last.is_of_live_files());
            let last_backups = session.maintenance().exchange_last_backups(last.map(|last| last.made_ms(self.now_ms)));
            let reclaimable = reclaimable_if_short(session, state, self.free_space());
            let (last_backups, reclaimable, ..) = tokio::join!(
                last_backups,
                reclaimable,
                self.find_deletions(session, state),
                guard.search(session, state, patience)
            );
            self.reclaimable = reclaimable;
            self.members = self
                .reports
                .iter()
                .flat_map(|reports| members::members(session, &reports.overview, last_backups.clone()))
                .collect();
        }
        self.guard = Some(guard);

        // The nodes' replies may have brought a new revocation, so check the devices of the scheduled backups again.
        for job in &mut self.scheduled {
            let other = job.device.filter(|device| *device != session.device());
            job.is_revoked |= other.is_some_and(|device| session.folder().has_revoked(device).unwrap_or(false));
        }
        self.catalog_fault = session.catalog_fault().await;

        if begun.elapsed() >= MAX_REPORT_AGE {
            self.reports = NodeReports::query(observer, session).await.ok();
        }
        if let Some(reports) = &self.reports {
            self.outlook =
                ClusterOutlook::of(reports, &session.cluster().members().table(), session.vault_id(), session.now_ms());
            self.capacity_drop = CapacityDrop::find(session, reports);
        }
        self.outdated_sheet = session::outdated_sheet(session);
        self.pending_work.extend(session.scheme_choice().weak_scheme_warning());
        Ok(read.map_err(|_| TaskError::TimedOut(deadline))?.map(drop)?)
    }

    /// Reads the vault's newest state, and derives the facts about its backups and faults.
    async fn read_vault(&mut self, session: &Session, observer: &dyn Observer) -> Result<session::State, SessionError> {
        let (state, nightly_rollback) = tokio::join!(session.state(), session.history().nightly_rollback());
        let all_answer = self.reports.as_ref().is_some_and(|reports| reports.overview.stripes.silent == 0);
        // The state is unreadable although every node answers, so find out whether it is lost for good.
        if all_answer && matches!(state, Err(SessionError::Read(_))) {
            self.faults.extend(
                session
                    .history()
                    .lost_state()
                    .await?
                    .filter(|lost| lost.absent_nodes == 0)
                    .map(|_| StateFault::StateLost),
            );
        }
        let mut state = state?;
        state.rollback = state.rollback.or(nightly_rollback);
        self.rolled_back = state.rollback.is_some();
        self.pending_work.extend(staleness(&state));
        if state.behind {
            self.faults.push(StateFault::Behind);
        }
        if state.lacks_commits() {
            let are_lost = session.maintenance().lost_commits(&state).await?.appear_permanent();
            self.faults.push(if are_lost { StateFault::CommitsLost } else { StateFault::CommitsUnread });
        }

        let listed = match readable_snapshots(session, &state, observer).await? {
            // `readable_snapshots` skips what it cannot read. If it finds nothing, list again with `snapshots`, which
            // fails if snapshots exist but are out of reach.
            none if none.is_empty() => session.snapshots(&state).await?,
            listed => listed,
        };
        let backups = LatestBackups::among(&listed, |listed| session.snapshot_list().owns(listed), session.now_ms());
        self.pending_work.extend(backups.unfinished());
        // The key epoch is above 0 if the vault is locked, which means that its devices lack the recovery phrase.
        let prune_advice = backups::prune_advice(&listed, session.access().lock_status().epoch > 0);
        if prune_advice.is_some() && session.may_remove().is_ok() && !self.applies_retention {
            self.pending_work.extend(prune_advice);
        }
        self.computers = computers::list(session, &state, &listed).await?;
        self.conflicts = open_conflicts(session.folder(), &session.reader(&state)).await;
        self.computer = Some(ComputerBackups::among(session, &state, &listed).await);
        self.backups = Some(backups);
        Ok(state)
    }

    /// Counts the recently forgotten snapshots, and detects a vault that has been emptied.
    async fn find_deletions(&mut self, session: &Session, state: &session::State) {
        if let Ok(Ok(forgotten)) =
            tokio::time::timeout(DELETION_SEARCH_TIMEOUT, session.maintenance().forgotten_recently(state)).await
        {
            // A backup replaces its own incomplete snapshots.
            self.forgotten = Some(forgotten.iter().filter(|listed| listed.snapshot.complete).count() as u64);
        }
        let is_empty = state.files == 0 && self.last_backup().is_none();
        let has_forgotten = self.forgotten > Some(0);
        if !is_empty || has_forgotten {
            past_data::remember(session);
        }
        if !is_empty || state.lacks_commits() {
            return;
        }
        // The hash of the live set is zero until the first prune.
        let was_pruned = state.live_set != Some(Digest::default());
        let has_held_data = tokio::time::timeout(DELETION_SEARCH_TIMEOUT, past_data::has_held_data(session));
        if has_forgotten || (was_pruned && has_held_data.await == Ok(true)) {
            self.faults.push(StateFault::Emptied);
        }
    }

    /// Returns a line about the new nodes that are not vetted yet (known for 30 days, or confirmed), if there are any.
    #[must_use]
    pub fn new_machines(&self) -> Option<String> {
        let new = Vec::from_iter(self.newcomers.iter().filter(|node| !node.vetted));
        (!new.is_empty()).then(|| format!("{}. {}", NewNode::names(&new), NewNode::advice(&new)))
    }

    /// Returns the nodes' verdict on this vault: [`HealthStatus::answer`] without the concerns.
    #[must_use]
    pub fn answer_on_stored(&self) -> Verdict {
        match self.reports.as_ref().and_then(|reports| reports.own.as_ref()) {
            Some(own) => self.for_this_member(Some(own)),
            None => self.verdict_on_stored(),
        }
    }

    /// Returns the nodes' verdict on the whole cluster: `HealthStatus::verdict` without the concerns.
    #[must_use]
    pub fn verdict_on_stored(&self) -> Verdict {
        let mut verdict = self.for_this_member(self.reports.as_ref().map(|reports| &reports.overview.verdict));
        let own = self.reports.as_ref().and_then(|reports| reports.own.as_ref());
        if matches!(verdict.answer, SafetyAnswer::No | SafetyAnswer::Careful)
            && self.for_this_member(own).answer == SafetyAnswer::Yes
        {
            verdict.text += " Your own vault is not affected.";
        }
        verdict
    }

    /// Returns the reason for [`HealthStatus::answer_on_stored`] and the advice, as worded for the web UI.
    pub(super) fn ui_text_on_stored(&self) -> (String, Option<&VerdictAdvice>) {
        match self.reports.as_ref().and_then(|reports| reports.worded.as_ref()).map(|worded| &worded.on_page) {
            None => ("No machine of your club answers. Check this computer's connection.".into(), None),
            Some(wording) if wording.answer == SafetyAnswer::Yes && self.is_unread() => {
                ("The machines miss nothing, but the list of your backups cannot be read now.".into(), None)
            }
            Some(wording) => (capital(&wording.reason), wording.advice.as_ref()),
        }
    }

    /// Returns the text of [`HealthStatus::answer_on_stored`], without the leading "Yes" if that is unqualified.
    #[must_use]
    pub fn line_on_stored(&self) -> String {
        let stored = self.answer_on_stored();
        match self.reports.as_ref().and_then(|reports| reports.worded.as_ref()).map(|worded| &worded.at_terminal) {
            Some(wording) if stored.answer == SafetyAnswer::Yes && !wording.is_qualified => wording.reason.clone(),
            _ => stored.text,
        }
    }

    /// Whether the vault's newest state could not be read.
    fn is_unread(&self) -> bool {
        self.vault.is_some() && (self.backups.is_none() || self.rolled_back)
    }

    /// Adjusts a verdict of the nodes for this vault and this computer. The result is Unknown if there is no verdict,
    /// or if the nodes say Yes but the vault's newest state cannot be read.
    fn for_this_member(&self, verdict: Option<&Verdict>) -> Verdict {
        let why = match verdict.cloned().zip(self.reports.as_ref()) {
            None => "the cluster cannot be asked from here",
            // The nodes may not notice the loss of data whose holders are all gone.
            Some((verdict, _)) if verdict.answer == SafetyAnswer::Yes && self.is_unread() => {
                "the machines miss nothing, but this vault's newest state cannot be read"
            }
            Some((mut verdict, reports)) => {
                // If only this computer's own node is down, `own_absence` replaces the general advice.
                let is_only_own_away = self.own_absence.is_some() && reports.overview.stripes.silent == 1;
                if is_only_own_away && verdict.answer == SafetyAnswer::Unknown {
                    verdict.advice = None;
                }
                return verdict;
            }
        };
        let text = format!("Not known: {why}.");
        Verdict { answer: SafetyAnswer::Unknown, text, advice: None, may_fail: None, counting: false }
    }

    /// Describes work that is pending but is not a problem, such as a running repair.
    #[must_use]
    pub fn unfinished_work(&self) -> Vec<String> {
        let overview = self.reports.as_ref().map(|reports| &reports.overview);
        let mut all = self.pending_work.clone();
        all.extend(overview.into_iter().flat_map(|overview| pending_work::cluster_work(&overview.stripes)));
        if self.own_absence.is_none() {
            all.extend(overview.and_then(pending_work::offline_node_advice));
            all.extend(overview.and_then(pending_work::partition_advice));
        }
        all
    }

    /// Returns the current time. If this computer's clock was found to be wrong, it is the time of the nodes' clocks.
    pub(super) fn corrected_now_ms(&self) -> u64 {
        self.maintenance.corrected_time_ms.unwrap_or(self.now_ms)
    }

    /// Estimates how many bytes of files can still be stored.
    pub(super) fn free_space(&self) -> Option<u64> {
        Some(self.reports.as_ref()?.room().min(self.free_quota().unwrap_or(u64::MAX)))
    }

    /// Whether any node is down, or the cluster is unreachable.
    #[must_use]
    pub fn may_miss_a_node(&self) -> bool {
        // A node that was declared lost counts only if the agent is enabled here. A computer that has left the cluster
        // by force has no agent, and its node was given up on purpose.
        let is_missed =
            |state| state == MemberState::Away || (state == MemberState::Lost && self.local.journal.is_some());
        let is_away = |reports: &NodeReports| reports.overview.members.iter().any(|member| is_missed(member.state));
        self.reports.as_ref().is_none_or(|reports| reports.overview.stripes.silent > 0 || is_away(reports))
    }

    /// Returns the space that this vault's member contributes and uses, if the cluster enforces shares.
    #[must_use]
    pub fn account(&self) -> Option<&MemberAccount> {
        self.reports.as_ref()?.shares.of_vault(&self.id?)
    }

    /// Estimates how many more bytes of files the share or quota allows, if there is one.
    #[must_use]
    pub fn free_quota(&self) -> Option<u64> {
        Some(self.quota?.free_bytes(self.reports.as_ref()?.scheme))
    }

    /// Returns the labels of the member's nodes that publish their addresses on the DHT.
    pub fn machines_on_dht(&self) -> impl Iterator<Item = &str> {
        self.outlook.on_dht.iter().map(String::as_str)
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

/// Estimates the space that a prune would free. That requires planning a prune, so the result is `None` unless the free
/// space `room` is less than the vault's size. Both are in bytes of files.
async fn reclaimable_if_short(
    session: &Session,
    state: &session::State,
    room: Option<u64>,
) -> Option<ReclaimableSpace> {
    let scheme = session.scheme();
    let stored = session.capacity().used_on_nodes().await? / scheme.n() as u64 * scheme.k() as u64;
    if room? >= stored {
        return None;
    }
    ReclaimableSpace::estimate(session, state, 0).await
}

/// Returns a warning for each reason why a state may not be the vault's newest.
#[must_use]
pub fn staleness_warnings(state: &session::State) -> Vec<String> {
    let mut doubts = staleness(state);
    if state.behind {
        let what = "too many nodes were lost at once: commits that were acknowledged may be missing. If the nodes are \
                    gone for good, 'potluck prune --accept-loss' ends this warning";
        doubts.push(what.into());
    }
    doubts
}

/// Like `staleness_warnings`, but without the warning about lost head replicas, for which `status` has a problem.
fn staleness(state: &session::State) -> Vec<String> {
    let mut doubts = Vec::new();
    if let Freshness::PossiblyStale(why) = &state.freshness {
        doubts.push(format!("this may not be the newest state of the vault ({why})"));
    }
    if let Some(rollback) = &state.rollback {
        doubts.push(format!(
            "the cluster shows an older state than this device has seen (of {}): nodes have lost or hide the newer \
             one. Nothing can be written until it is back, or until 'potluck vault accept-rollback'",
            human::date(rollback.seen_ms)
        ));
    }
    doubts
}
