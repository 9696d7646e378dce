//! Brings a lost computer's files onto this one: over days, and across restarts.
//!
//! A [`Recovery`] is a plan and its progress, in a file of the vault's folder. While one is pending, the nightly run
//! carries it on, and makes no backup. It ends by comparing this computer with the backup. What is missing then is a
//! gap, which each nightly run tries to fill. It overwrites nothing of the member's.
//! Layout: LOCAL-STATE.md, "Recovery".

mod absent_disks;
mod attempt;
mod comparison;
mod computers;
mod disks;
mod exclusions;
mod handover;
mod ledger;
mod leftovers;
mod likeness;
mod occupant;
mod places;
mod plan;
mod repositories;
mod shut_out;
mod source;
mod survivors;
mod tally;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use potluck_sys::durable;
use serde::{Deserialize, Serialize};

pub use self::absent_disks::AbsentFolder;
use self::attempt::Attempt;
pub use self::computers::{LostComputer, setup_here};
use self::disks::Disks;
use self::handover::Handover;
use self::ledger::Ledger;
pub use self::places::Places;
pub use self::plan::Plan;
pub use self::shut_out::ShutOut;
use self::tally::PartResult;
pub use self::tally::Tally;
use crate::archive::{FileError, Reporter, RestoreError};
use crate::human;
use crate::local::choices::Choices;
use crate::local::home::{Home, VaultFolder};
use crate::local::recovery;
use crate::message::Message;
use crate::session::{Freshness, Session, SessionError};
use crate::vault::gaps::Gaps;

/// The way of one lost computer's files onto this one. Times are milliseconds since 1970.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Recovery {
    /// What is to be done.
    pub plan: Plan,
    /// What the last comparison has found.
    pub tally: Tally,
    /// When it stopped holding the backups up.
    pub ended_ms: Option<u64>,
    /// Folders that only a newer backup has named. The nightly backup is to keep them too.
    #[serde(default)]
    pub new_folders: Vec<PathBuf>,
    /// When it was planned, if a newer backup may follow.
    provisional_ms: Option<u64>,
    /// The old computer still works, and is to make a last backup.
    #[serde(default)]
    handover: Option<Handover>,
    /// How many more files are put aside than before it caught up with a later backup.
    #[serde(default)]
    late_conflicts: u64,
    /// What it has ended without.
    #[serde(default)]
    gaps: Gaps,
    /// The days since 1970 on which files have waited for machines or a disk, since the last one came.
    waited: BTreeSet<u64>,
    #[serde(default)]
    progress: RecoveryProgress,
}

/// What one run leaves for the next.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct RecoveryProgress {
    /// Tells its ledger from that of an earlier recovery.
    ledger_id: Option<u64>,
    disks: Disks,
    /// By their numbers in the plan.
    parts: BTreeMap<usize, PartResult>,
    /// The parts whose first comparison is done. That one reads each file that it finds.
    read_parts: BTreeSet<usize>,
    /// The recovery has ended once. From then on, a file that was back stays deleted if the member deletes it.
    is_handed_over: bool,
    waits_only_for_disk: bool,
    /// A later backup has taken the place of one whose files have come, and may have deleted some of those.
    has_leftovers: bool,
    /// The files that were put aside when it first caught up after its end.
    aside_before: Option<u64>,
}

impl Recovery {
    /// One that has not begun.
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        Self {
            provisional_ms: plan.stale_ms.filter(|_| !plan.is_final()),
            handover: None,
            late_conflicts: 0,
            plan,
            tally: Tally::default(),
            ended_ms: None,
            new_folders: Vec::new(),
            gaps: Gaps::default(),
            waited: BTreeSet::new(),
            progress: RecoveryProgress::default(),
        }
    }

    /// The same, unless it can go on from an `earlier` recovery of the same computer into the same home folder.
    #[must_use]
    pub fn continuing(earlier: Option<Self>, plan: Plan) -> Self {
        let Some(mut recovery) = earlier else { return Self::new(plan) };
        recovery.follow(plan);
        recovery
    }

    /// Whether some files wait for absent machines.
    #[must_use]
    pub fn waits(&self) -> bool {
        !self.waited.is_empty() && !self.progress.waits_only_for_disk
    }

    /// Whether a newer backup than the plan's may follow, as machines were absent. See [`Recovery::catch_up`].
    #[must_use]
    pub fn is_provisional(&self) -> bool {
        self.provisional_ms.is_some()
    }

    /// Whether it is provisional because the computer that this one replaces has not made its last backup yet.
    #[must_use]
    pub fn awaits_last_backup(&self) -> bool {
        self.handover.is_some()
    }

    /// Asks the `old` computer for a last backup. [`Recovery::catch_up`] takes that, and then retires its keys.
    pub async fn ask_for_last_backup(&mut self, session: &Session, old: &LostComputer) -> Result<(), SessionError> {
        self.handover = Some(Handover::begin(session, old).await?);
        self.provisional_ms = Some(session.now_ms());
        Ok(())
    }

    /// Whether [`Recovery::carry_on`] has files to fetch. Those in an accepted gap do not count.
    #[must_use]
    pub fn lacks_files(&self, vault: &VaultFolder) -> bool {
        self.ended_ms.is_none() || Choices::of(vault).apply(&self.gaps).open().next().is_some()
    }

    /// This computer's last one, if more files may come by it.
    #[must_use]
    pub fn unfinished(vault: &VaultFolder) -> Option<Self> {
        Self::read(vault).ok()?.filter(|recovery| recovery.is_provisional() || recovery.lacks_files(vault))
    }

    /// This computer's last one. A file that cannot be read is an error, as a backup must not begin then.
    pub fn read(vault: &VaultFolder) -> std::io::Result<Option<Self>> {
        let path = recovery::recovery_file(vault);
        let unreadable = |why| {
            let advice = "'potluck recover' begins anew, and keeps the files that are back";
            std::io::Error::other(format!("{} cannot be read ({why}): {advice}", human::path(&path)))
        };
        durable::read(&path)?.map(|bytes| serde_json::from_slice(&bytes).map_err(unreadable)).transpose()
    }

    /// Whether the backups must wait for files that are on their way.
    #[must_use]
    pub fn is_pending(vault: &VaultFolder) -> bool {
        !Self::read(vault).is_ok_and(|recovery| recovery.is_none_or(|it| it.ended_ms.is_some()))
    }

    /// Saves it, in place of an earlier one.
    pub fn write(&self, vault: &VaultFolder) -> std::io::Result<()> {
        durable::replace(&recovery::recovery_file(vault), &serde_json::to_vec(self)?)
    }

    /// Gives up what has not come back yet, so that backups begin.
    pub fn call_off(vault: &VaultFolder) -> std::io::Result<()> {
        let is_open = Self::is_pending(vault) || Self::unfinished(vault).is_some();
        let file = recovery::recovery_file(vault);
        if is_open { std::fs::remove_file(&file).and_then(|()| durable::sync_name(&file)) } else { Ok(()) }
    }

    /// Goes on with a later plan for the same computer and the same home folder. The places stay as they are. A file
    /// that has come already gives way to that plan's version, unless the member has changed it.
    fn follow(&mut self, plan: Plan) {
        self.plan.is_stolen |= plan.is_stolen;
        self.plan.is_chosen |= plan.is_chosen;
        self.handover.take_if(|_| plan.is_stolen);
        self.provisional_ms.take_if(|_| plan.is_final() && self.handover.is_none());
        if self.plan.brings_the_same_as(&plan) {
            self.plan.absent = plan.absent;
            return;
        }
        if plan.is_final() {
            // This plan leads back to versions that the ledger may know, although others have replaced them since.
            self.progress.ledger_id = None;
        }
        self.progress.has_leftovers = !plan.is_final();
        self.plan.give_way_to(plan);
        self.ended_ms = None;
        self.waited.clear();
        self.progress.parts.clear();
        self.progress.read_parts.clear();
    }

    /// Plans again with the lost computer's newest backup, if the plan is provisional. It fails without a quorum, and
    /// saves nothing. New folders keep their places if the user `may_write` there.
    pub async fn catch_up(&mut self, session: &Session, may_write: impl Fn(&Path) -> bool) -> Result<(), SessionError> {
        let Some(planned_ms) = self.provisional_ms else { return Ok(()) };
        let state = session.history().state_onwards().await?;
        let mut kept = session.snapshots(&state).await?;
        // Whoever finds the lost computer can still back up with it.
        kept.retain(|kept| self.handover.is_some() || !kept.snapshot.is_ahead(planned_ms));
        let computers = LostComputer::all(session, &state, &kept).await?;
        let is_it = |it: &&LostComputer| self.plan.is_of(it) && it.last().snapshot.time_ms >= self.plan.backup_ms;
        let lost = computers.iter().find(is_it);
        if let Some(lost) = lost.filter(|_| !self.plan.is_chosen) {
            let places = &self.plan.places;
            let mut plan = Plan::of((session, &state), lost, (&places.home, places.is_doubted), may_write).await?;
            plan.spare_as(&self.plan);
            // After a large loss the newer backup may be scrambled. So the older one comes in full, and stays.
            let is_suspect = plan.losses.iter().any(|loss| loss.before_ms >= self.plan.backup_ms);
            if is_suspect && self.ended_ms.is_none() {
                return Ok(());
            }
            if is_suspect {
                plan.note(Message::plain("The files from before stay here, and their newer versions are put aside."));
            }
            let paths = lost.main().snapshot.paths.iter();
            let new = Vec::from_iter(paths.filter(|path| !self.plan.covers(path) && !self.plan.spares(path)));
            if self.ended_ms.is_some() {
                self.progress.aside_before.get_or_insert(self.tally.put_aside);
            }
            self.follow(plan);
            if is_suspect {
                self.plan.superseded.clear();
            }
            self.new_folders.extend(new.into_iter().map(|path| self.plan.places.of(path)));
        }
        if state.freshness == Freshness::Current {
            self.end_handover(session, lost).await?;
            self.provisional_ms.take_if(|_| self.handover.is_none());
        }
        Ok(())
    }

    /// Retires the `old` computer if it has made its last backup, or if that will not come any more.
    async fn end_handover(&mut self, session: &Session, old: Option<&LostComputer>) -> Result<(), SessionError> {
        let Some(handover) = &self.handover else { return Ok(()) };
        let has_ended = old.is_some_and(LostComputer::has_made_last_backup);
        let is_overdue = handover.is_overdue(session).await;
        if !has_ended && !is_overdue && !old.is_some_and(|old| old.is_revoked) {
            return Ok(());
        }
        let name = human::name(self.plan.host.as_bytes());
        if !handover.retire(session).await? {
            // A key for the night can never merge the old computer's last writes. Any other key tries again.
            if session.may_remove().is_ok() && !is_overdue {
                return Ok(());
            }
            self.plan.note(Message::new(
                format!("{name} is not shut out. Do that under Settings."),
                format!("{name} is not shut out: see 'potluck device list', and revoke it."),
            ));
        }
        if !has_ended {
            self.plan.is_partial = true;
            let date = human::date(self.plan.backup_ms);
            self.plan.note(Message::plain(format!("What has changed on {name} since {date} is only there.")));
        }
        self.handover = None;
        Ok(())
    }

    /// Restores what is still missing, and saves its progress. It has not ended if files wait for absent machines. It
    /// fails while they wait for a disk. After its end, it tries to fill its gaps.
    pub async fn carry_on(
        &mut self,
        session: &Session,
        (home, vault): (&Home, &VaultFolder),
        reporter: &dyn Reporter,
    ) -> Result<(), RestoreError> {
        let failed = |source| RestoreError { restored: 0, key: None, source };
        if self.progress.parts.is_empty() {
            self.plan.moves().iter().for_each(|(_, place)| self.progress.disks.note(place));
            for place in self.plan.emptied.iter().map(|path| self.plan.places.of(path)) {
                // The files come all the same, and the next backup tells of the absent folder.
                _ = durable::make_plain_folder(&place);
            }
        }
        let ledger_id = *self.progress.ledger_id.get_or_insert(session.now_ms());
        self.write(vault).map_err(|error| failed(FileError::Write(recovery::recovery_file(&vault), error)))?;
        let ledger = Ledger::open(vault, ledger_id).map_err(|error| failed(FileError::Read(error)))?;
        let attempt = Attempt { recovery: self, session, home, vault, reporter, ledger, choices: Choices::of(vault) };
        let run: BoxFuture<'_, _> = Box::pin(attempt.run());
        run.await.map_err(failed)?;
        let Some(before) = self.progress.aside_before else { return Ok(()) };
        self.late_conflicts = self.tally.put_aside.saturating_sub(before);
        self.write(vault).map_err(|error| failed(FileError::Write(recovery::recovery_file(&vault), error)))
    }
}
