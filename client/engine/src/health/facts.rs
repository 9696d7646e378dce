//! Gathers what is known of a member's files: the nodes' verdict, the backups, the room, and this computer's own notes.
//!
//! A part that cannot be found out hides no other. What follows from the facts is for `rules` to say.

mod backups;
mod club;
mod computer;
mod guard;
mod local;
mod newcomers;
pub(super) mod outlook;
mod past_data;
mod reports;
pub(super) mod room_loss;
mod waits;

use std::time::Duration;

use potluck_proto::id::{Digest, VaultId};
use potluck_proto::shares::Account;
use potluck_proto::verdict::{Advice, Answer, Overview, State, Verdict};
use tokio::time::Instant;

pub use self::backups::Backups;
pub(super) use self::club::Member;
pub(super) use self::computer::BY_HAND_MS;
pub use self::computer::Computer;
pub use self::guard::Guarded;
pub use self::local::{LocalFacts, ScheduledBackup};
pub(super) use self::newcomers::Newcomer;
use self::outlook::ClubOutlook;
pub use self::reports::Reports;
use self::room_loss::RoomLoss;
use crate::archive::readable_snapshots;
use crate::computers::{self, ComputerRecord};
use crate::local::catalog::fault::CatalogFault;
use crate::local::home::VaultFolder;
use crate::local::recovery;
use crate::message::capital;
use crate::session::{Freshness, ListedSnapshot, Quota, Session, SessionError};
use crate::tasks::housekeeping::Chores;
use crate::tasks::prune::reclaimable::ReclaimableSpace;
use crate::tasks::{Observer, TaskError, waiting};
use crate::volume::conflicts::{NotedConflict, open_conflicts};
use crate::{human, session};

/// How long the vault's state and its list of snapshots may take.
const READ_DEADLINE: Duration = Duration::from_secs(30);

/// The same while absent machines put data at risk, and while they may make it unreadable. The verdict matters most
/// then, and a read would wait for them.
const RISK_READ_DEADLINE: Duration = Duration::from_secs(4);
const OUTAGE_READ_DEADLINE: Duration = Duration::from_secs(2);

/// How long the search for forgotten snapshots may take. It reads a week's commits one after the other.
const DELETIONS_DEADLINE: Duration = Duration::from_secs(3);

/// After a longer read the nodes are asked again, as their verdict may have changed.
const REPORTS_LAST: Duration = Duration::from_secs(2);

/// What was found out. Begin with the default, call [`Status::ask`], and add what only this machine knows.
#[derive(Default)]
pub struct Status {
    /// `None` if a node asks, which has no vault.
    pub vault: Option<VaultFolder>,
    /// `None` if the cluster cannot be asked.
    pub reports: Option<Reports>,
    /// `None` if the vault cannot be read.
    pub backups: Option<Backups>,
    /// This computer's own backups. `None` if the vault cannot be read.
    pub computer: Option<Computer>,
    /// The number of snapshots that were forgotten recently, if that is known.
    pub forgotten: Option<u64>,
    /// The space that deleted data holds. It is estimated only if less room is left than the vault takes.
    pub reclaimable: Option<ReclaimableSpace>,
    /// `None` until the vault is open.
    pub guard: Option<Guarded>,
    /// The profiles that this machine is to run every day.
    pub scheduled: Vec<ScheduledBackup>,
    /// Changes that were made in a mount do not reach the cluster.
    pub is_staging_stuck: bool,
    /// The agent should run a gateway, and that does not listen.
    pub is_gateway_down: bool,
    /// The agent thins the snapshots out. Set it before asking.
    pub is_thinned: bool,
    /// How long the search for signs of a thief may take, if no person waits for it. Set it before asking.
    pub patience: Option<Duration>,
    /// How the agent's housekeeping stands.
    pub chores: Chores,
    /// What waits on this machine or in this vault. See [`Status::waiting`].
    pub waits: Vec<String>,
    /// Why this machine's own node is away. It takes the place of the general advice on absent machines.
    pub own_absence: Option<String>,
    /// The time by which backups are overdue, in milliseconds since 1970.
    pub now_ms: u64,
    /// What this computer has noted.
    pub local: LocalFacts,
    pub(super) id: Option<VaultId>,
    pub(super) quota: Option<Quota>,
    pub(super) computers: Vec<ComputerRecord>,
    pub(super) faults: Vec<StateFault>,
    pub(super) catalog_fault: Option<CatalogFault>,
    pub(super) rolled_back: bool,
    pub(super) sheet_doubt: Option<String>,
    pub(super) club: Vec<Member>,
    pub(super) newcomers: Vec<Newcomer>,
    pub(super) outlook: ClubOutlook,
    pub(super) room_loss: Option<RoomLoss>,
    pub(super) conflicts: Vec<NotedConflict>,
}

/// What is wrong with the vault as a whole.
pub(super) enum StateFault {
    /// No member has its newest state.
    StateLost,
    /// Acknowledged commits cannot be read, and no absent node may have them.
    CommitsLost,
    /// The same, while an absent node may have them.
    CommitsUnread,
    /// It had something, and has nothing.
    Emptied,
    /// Half of its head replicas or more were lost at once, so nothing is pruned.
    Behind,
    /// The cluster's operator has ended it.
    Ended { kept_until_ms: u64 },
}

impl Status {
    /// The facts before anybody is asked.
    #[must_use]
    pub fn at_home(local: LocalFacts, now_ms: u64) -> Self {
        let chores = local.journal.as_ref().map(|journal| journal.chores.clone()).unwrap_or_default();
        Self { chores, now_ms, local, ..Self::default() }
    }

    /// Asks the nodes, and reads the session's vault. After an error, all that was found out before it stays.
    pub async fn ask(&mut self, session: &Session, observer: &dyn Observer) -> Result<(), TaskError> {
        (self.vault, self.now_ms) = (Some(session.folder().clone()), session.now_ms());
        self.faults.extend(session.ended().map(|ended| StateFault::Ended { kept_until_ms: ended.kept_until_ms() }));
        self.local.recovery = recovery::recovery_standing(session.folder());
        let (reports, quota) = tokio::join!(Reports::through_vault(observer, session), session.capacity().quota());
        (self.id, self.quota, self.newcomers) = (Some(session.vault_id()), quota, Newcomer::all(session));
        let Overview { verdict, stripes, .. } = &self.reports.insert(reports?).overview;
        let deadline = match verdict.answer {
            Answer::Careful if stripes.silent > 0 => RISK_READ_DEADLINE,
            Answer::No | Answer::Unknown if stripes.silent > 0 && !verdict.counting => OUTAGE_READ_DEADLINE,
            _ => READ_DEADLINE,
        };
        let begun = Instant::now();
        let read = tokio::time::timeout(deadline, self.read_vault(session, observer));
        let read = waiting(observer, "the vault's newest state", read).await;
        let mut guard = Guarded::of(session);
        let patience = self.patience.unwrap_or(deadline.min(guard::DEADLINE));
        if let Ok(Ok(state)) = &read {
            let last = self
                .last_backup()
                .map(|kept| &kept.snapshot)
                .filter(|last| last.complete && !last.is_of_present_files());
            let heard = session.maintenance().exchange_last_backups(last.map(|last| last.made_ms(self.now_ms)));
            let reclaimable = reclaimable_if_short(session, state, self.room());
            let (heard, reclaimable, ..) = tokio::join!(
                heard,
                reclaimable,
                self.find_deletions(session, state),
                guard.search(session, state, patience)
            );
            self.reclaimable = reclaimable;
            self.club =
                self.reports.iter().flat_map(|it| club::members(session, &it.overview, heard.clone())).collect();
        }
        self.guard = Some(guard);
        // The nodes may just have told of a revocation.
        for job in &mut self.scheduled {
            let other = job.device.filter(|device| *device != session.device());
            job.is_revoked |= other.is_some_and(|device| session.folder().has_revoked(device).unwrap_or(false));
        }
        self.catalog_fault = session.catalog_fault().await;
        if begun.elapsed() >= REPORTS_LAST {
            self.reports = Reports::through_vault(observer, session).await.ok();
        }
        if let Some(reports) = &self.reports {
            self.outlook =
                ClubOutlook::of(reports, &session.cluster().members().table(), session.vault_id(), session.now_ms());
            self.room_loss = RoomLoss::find(session, reports);
        }
        self.sheet_doubt = session::outdated_sheet(session);
        self.waits.extend(session.scheme_choice().coding_doubt());
        Ok(read.map_err(|_| TaskError::Late(deadline))?.map(drop)?)
    }

    async fn read_vault(&mut self, session: &Session, observer: &dyn Observer) -> Result<session::State, SessionError> {
        let (state, of_night) = tokio::join!(session.state(), session.history().nightly_rollback());
        let all_answer = self.reports.as_ref().is_some_and(|reports| reports.overview.stripes.silent == 0);
        if all_answer && matches!(state, Err(SessionError::Read(_))) {
            self.faults
                .extend(session.history().lost_state().await?.filter(|it| it.away == 0).map(|_| StateFault::StateLost));
        }
        let mut state = state?;
        state.rollback = state.rollback.or(of_night);
        self.rolled_back = state.rollback.is_some();
        self.waits.extend(staleness(&state));
        self.faults.extend(state.behind.then_some(StateFault::Behind));
        if state.lacks_commits() {
            let are_lost = session.maintenance().lost_commits(&state).await?.are_final();
            self.faults.push(if are_lost { StateFault::CommitsLost } else { StateFault::CommitsUnread });
        }
        let kept = match readable_snapshots(session, &state, observer).await? {
            // The strict listing fails if the snapshots are only out of reach.
            none if none.is_empty() => session.snapshots(&state).await?,
            kept => kept,
        };
        let backups = Backups::among(&kept, |kept| session.snapshot_list().owns(kept), session.now_ms());
        self.waits.extend(backups.unfinished());
        self.waits.extend(
            backups::time_to_prune(&kept, session.access().guard().epoch > 0)
                .filter(|_| session.may_remove().is_ok() && !self.is_thinned),
        );
        self.computers = computers::list(session, &state, &kept).await?;
        self.conflicts = open_conflicts(session.folder(), &session.reader(&state)).await;
        self.computer = Some(Computer::among(session, &state, &kept).await);
        self.backups = Some(backups);
        Ok(state)
    }

    async fn find_deletions(&mut self, session: &Session, state: &session::State) {
        if let Ok(Ok(forgotten)) =
            tokio::time::timeout(DELETIONS_DEADLINE, session.maintenance().forgotten_recently(state)).await
        {
            // A backup replaces its own incomplete snapshots.
            self.forgotten = Some(forgotten.iter().filter(|kept| kept.snapshot.complete).count() as u64);
        }
        let is_empty = state.files == 0 && self.last_backup().is_none();
        let has_forgotten = self.forgotten > Some(0);
        if !is_empty || has_forgotten {
            past_data::remember(session);
        }
        if !is_empty || state.lacks_commits() {
            return;
        }
        let was_pruned = state.live_set != Some(Digest::default());
        let has_held_data = tokio::time::timeout(DELETIONS_DEADLINE, past_data::has_held_data(session));
        if has_forgotten || (was_pruned && has_held_data.await == Ok(true)) {
            self.faults.push(StateFault::Emptied);
        }
    }

    /// The machines that are still being vetted, in a line.
    #[must_use]
    pub fn new_machines(&self) -> Option<String> {
        let new = Vec::from_iter(self.newcomers.iter().filter(|it| !it.vetted));
        (!new.is_empty()).then(|| format!("{}. {}", Newcomer::names(&new), Newcomer::advice(&new)))
    }

    /// [`Status::answer`] without the concerns.
    #[must_use]
    pub fn answer_on_stored(&self) -> Verdict {
        match self.reports.as_ref().and_then(|reports| reports.own.as_ref()) {
            Some(own) => self.for_this_member(Some(own)),
            None => self.verdict_on_stored(),
        }
    }

    /// [`Status::verdict`] without the concerns.
    #[must_use]
    pub fn verdict_on_stored(&self) -> Verdict {
        let mut verdict = self.for_this_member(self.reports.as_ref().map(|reports| &reports.overview.verdict));
        let own = self.reports.as_ref().and_then(|reports| reports.own.as_ref());
        if matches!(verdict.answer, Answer::No | Answer::Careful) && self.for_this_member(own).answer == Answer::Yes {
            verdict.text += " Your own vault is not affected.";
        }
        verdict
    }

    /// The reason of [`Status::answer_on_stored`] in sentences for the page, and what to do.
    pub(super) fn plain_on_stored(&self) -> (String, Option<&Advice>) {
        match self.reports.as_ref().and_then(|reports| reports.worded.as_ref()).map(|worded| &worded.on_page) {
            None => ("No machine of your club answers. Check this computer's connection.".into(), None),
            Some(wording) if wording.answer == Answer::Yes && self.is_unread() => {
                ("The machines miss nothing, but the list of your backups cannot be read now.".into(), None)
            }
            Some(wording) => (capital(&wording.reason), wording.advice.as_ref()),
        }
    }

    /// The text of [`Status::answer_on_stored`], without a plain Yes before it.
    #[must_use]
    pub fn line_on_stored(&self) -> String {
        let stored = self.answer_on_stored();
        match self.reports.as_ref().and_then(|reports| reports.worded.as_ref()).map(|worded| &worded.at_terminal) {
            Some(wording) if stored.answer == Answer::Yes && !wording.is_qualified => wording.reason.clone(),
            _ => stored.text,
        }
    }

    fn is_unread(&self) -> bool {
        self.vault.is_some() && (self.backups.is_none() || self.rolled_back)
    }

    /// Adds what a verdict of the nodes means for this vault and this machine.
    fn for_this_member(&self, verdict: Option<&Verdict>) -> Verdict {
        let why = match verdict.cloned().zip(self.reports.as_ref()) {
            None => "the cluster cannot be asked from here",
            // Nodes do not miss data that all its holders have lost.
            Some((verdict, _)) if verdict.answer == Answer::Yes && self.is_unread() => {
                "the machines miss nothing, but this vault's newest state cannot be read"
            }
            Some((mut verdict, reports)) => {
                let is_only_own_away = self.own_absence.is_some() && reports.overview.stripes.silent == 1;
                verdict.advice.take_if(|_| is_only_own_away && verdict.answer == Answer::Unknown);
                return verdict;
            }
        };
        let text = format!("Not known: {why}.");
        Verdict { answer: Answer::Unknown, text, advice: None, may_fail: None, counting: false }
    }

    /// The part of [`Status::waiting`] that is no problem.
    #[must_use]
    pub fn unfinished_work(&self) -> Vec<String> {
        let overview = self.reports.as_ref().map(|reports| &reports.overview);
        let mut all = self.waits.clone();
        all.extend(overview.into_iter().flat_map(|overview| waits::of_cluster(&overview.stripes)));
        if self.own_absence.is_none() {
            all.extend(overview.and_then(waits::of_absence));
            all.extend(overview.and_then(waits::of_split));
        }
        all
    }

    /// The time by the other machines' clocks, if the last run found this computer's clock wrong.
    pub(super) fn true_ms(&self) -> u64 {
        self.chores.true_ms.unwrap_or(self.now_ms)
    }

    /// About how many bytes of files can still be stored.
    pub(super) fn room(&self) -> Option<u64> {
        Some(self.reports.as_ref()?.room().min(self.room_by_quota().unwrap_or(u64::MAX)))
    }

    /// Whether any node does not answer, or none could be asked.
    #[must_use]
    pub fn may_miss_a_node(&self) -> bool {
        // A computer that has left by force has no agent, and its node is lost on purpose.
        let is_missed = |state| state == State::Away || (state == State::Lost && self.local.journal.is_some());
        let is_away = |reports: &Reports| reports.overview.members.iter().any(|member| is_missed(member.state));
        self.reports.as_ref().is_none_or(|reports| reports.overview.stripes.silent > 0 || is_away(reports))
    }

    /// What this vault's member gives and takes, while shares are on.
    #[must_use]
    pub fn account(&self) -> Option<&Account> {
        self.reports.as_ref()?.shares.of_vault(&self.id?)
    }

    /// About how many bytes of files the share or quota still allows, if there is one.
    #[must_use]
    pub fn room_by_quota(&self) -> Option<u64> {
        Some(self.quota?.room(self.reports.as_ref()?.scheme))
    }

    /// The labels of the member's machines that publish their addresses on the DHT.
    pub fn machines_on_dht(&self) -> impl Iterator<Item = &str> {
        self.outlook.on_dht.iter().map(String::as_str)
    }

    /// The time of the newest change that this device has seen. It needs neither a node nor the passphrase.
    #[must_use]
    pub fn changed_ms(&self) -> Option<u64> {
        Some(self.vault.as_ref()?.seen().ok()?.committed_ms).filter(|ms| *ms > 0)
    }

    /// The snapshot that "latest" names.
    #[must_use]
    pub fn last_backup(&self) -> Option<&ListedSnapshot> {
        self.backups.as_ref()?.last.as_ref()
    }
}

/// The estimate plans a prune, which is worth its cost only when `room` is getting short.
async fn reclaimable_if_short(
    session: &Session,
    state: &session::State,
    room: Option<u64>,
) -> Option<ReclaimableSpace> {
    let scheme = session.scheme();
    let stored = session.capacity().on_nodes().await? / scheme.n() as u64 * scheme.k() as u64;
    if room? >= stored {
        return None;
    }
    ReclaimableSpace::estimate(session, state, 0).await
}

/// The reasons why a state may not be the newest, as messages.
#[must_use]
pub fn doubts(state: &session::State) -> Vec<String> {
    let mut doubts = staleness(state);
    if state.behind {
        let what = "too many nodes were lost at once: commits that were acknowledged may be missing. If the nodes are \
                    gone for good, 'potluck prune --accept-loss' ends this warning";
        doubts.push(what.into());
    }
    doubts
}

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
