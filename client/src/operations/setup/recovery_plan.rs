//! The setup step that plans a recovery and shows the plan to the user.
//!
//! The user can pick another backup or another target folder, and then sees a new plan. Nothing is saved here.
//!
//! A *recovery* restores a lost computer's files on this one; its *plan* says which backup goes to which folders.
//! Files that cannot go to their own paths are put *aside*, into a separate folder. *Commands* are the lost computer's
//! settings that could run programs or delete backups. A *twin* is another computer with the same device key.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use potluck_engine::human;
use potluck_engine::message::Message;
use potluck_engine::recovery::{self, LostComputer, Recovery};
use potluck_engine::session::{ListedSnapshot, Session, State};
use potluck_proto::text::bare;

use super::inherited_settings::InheritedSettings;
use super::prompter::{BackupSummary, Prompter, RecoveryAnswer, RecoveryPreview, Wizard, YesNoQuestion, reject};
use super::{RecoveryOptions, folders};
use crate::system::error::SystemError;
use crate::system::node::free_in;

const GIVES_SPACE: &str = "The lost computer gave space to the club. This one gives as much in its place, as far as its \
                           disk has room. Your system may ask for your password for that.";

const NEEDS_CLUSTER_KEY: &str = "The lost computer gave space to the club, and this one can take that over. Unless a \
                                 deputy's machine is on, that needs the 24 words of the club's key, from your second \
                                 paper. Your files come back without them.";

const ALREADY_BEGUN: &str = "This recovery has begun already, and goes on. Your settings stay as they are.";

const SETTINGS_UNTRUSTED: &str = "The time of the theft is not certain, so your programs' settings are put aside too. A thief may \
                     have changed them.";

const TWIN: &str = "Another computer has the same key, and loses it too. If you still use that one";

const HANDOVER: &str = "The old computer makes one more backup, and then stops. If it gives space, it goes on with \
                        that until it leaves the club: on its page";

const LATER_CHANGES_FOLLOW: &str = "What has changed there follows by itself, if it is switched on within 30 days.";

/// The recovery that the user has approved.
pub(super) enum ApprovedRecovery {
    /// An unfinished recovery continues as planned, with this computer's current settings.
    Unchanged,
    /// A plan to save, with the lost computer's settings.
    Plan {
        recovery: Box<Recovery>,
        inherited: Box<InheritedSettings>,
        /// Whether the user consents to the lost computer's commands.
        takes_commands: bool,
    },
}

/// The user's validated answer to a plan. `OtherHome` names another target folder.
enum PlanDecision {
    OtherHome(PathBuf),
    OtherBackup(String),
    Begin { takes_commands: bool },
    Stop,
}

/// Returns `computer` as it was at the `backup` with this id prefix, or at its last backup.
pub(crate) async fn as_of(
    session: &Session,
    state: &State,
    computer: &LostComputer,
    backup: Option<&str>,
) -> Result<LostComputer, SystemError> {
    let Some(typed) = backup else { return Ok(computer.clone()) };
    let line = |ListedSnapshot { id, snapshot, .. }: &ListedSnapshot| {
        format!("\n  {}  {}, {}", human::short_id(id), human::date(snapshot.time_ms), human::size(snapshot.size()))
    };
    let unknown = || SystemError::WhichBackup(computer.backups.iter().map(line).collect());
    Ok(Box::pin(computer.as_of(session, state, computer.backup(bare(typed)).ok_or_else(unknown)?)).await?)
}

/// For each backed-up folder whose separate disk is absent, asks whether that disk has survived. `answers` caches the
/// replies across plans.
fn ask_for_disks<P: Prompter>(
    wizard: &Wizard<'_, P>,
    plan: &mut recovery::RecoveryPlan,
    answers: &mut BTreeMap<PathBuf, bool>,
) -> Result<(), P::Error> {
    for absent in plan.absent_folders() {
        if wizard.is_interactive && !answers.contains_key(&absent.local_path) {
            let folder = &human::path(&absent.local_path);
            let question = YesNoQuestion::DiskSurvived { folder, bytes: absent.bytes, is_likely: absent.is_external() };
            answers.insert(absent.local_path.clone(), wizard.confirm(question)?);
        }
        plan.decide_on_disk(&absent, answers.get(&absent.local_path).copied());
    }
    Ok(())
}

/// The inputs for planning the recovery of one computer.
pub(super) struct RecoveryPlanner<'a> {
    pub(super) session: &'a Session,
    pub(super) state: &'a State,
    pub(super) lost: &'a LostComputer,
    /// What the user has said about the loss, such as whether and when the computer was stolen.
    pub(super) loss: &'a RecoveryOptions,
    /// Whether a thief may have made the computer's last backups.
    pub(super) is_untrusted: bool,
}

impl RecoveryPlanner<'_> {
    /// Shows plans until the user approves one. Resumes an unfinished recovery of the same computer and target.
    pub(super) async fn get_approval<P: Prompter>(&self, wizard: &Wizard<'_, P>) -> Result<ApprovedRecovery, P::Error> {
        let Self { session, state, lost, loss, .. } = *self;
        let vault = session.folder();
        let unfinished = Recovery::unfinished(vault);
        // Build on this computer's last recovery if it is unfinished, or if the user has chosen a backup. That backup
        // then replaces the files that the last recovery has restored.
        let last = Recovery::read(vault).ok().flatten().filter(|it| it.plan.is_for(lost));
        let to_continue = |backup: &Option<String>| last.clone().filter(|_| unfinished.is_some() || backup.is_some());
        let mut backup = loss.backup.clone();
        let own = std::env::home_dir().map(|home| potluck_sys::os::canonical(&home).unwrap_or(home));
        let mut home = match &loss.target {
            Some(target) => folders::resolve_target(target)?,
            None => to_continue(&backup).map(|it| it.plan.locations.home).or(own).ok_or(SystemError::NoHome)?,
        };
        let mut disk_answers = BTreeMap::new();
        loop {
            let earlier = to_continue(&backup).filter(|it| it.plan.locations.home == home);
            let abandon_note = unfinished.as_ref().filter(|_| earlier.is_none()).map(|Recovery { plan, .. }| {
                let name = human::name(plan.host.as_bytes());
                format!("This gives up the unfinished recovery of {name} into {}.", human::path(&plan.locations.home))
            });
            let then = as_of(session, state, lost, backup.as_deref()).await?;

            // The earlier plan is reused unless the user has chosen a backup or reported a theft since.
            let covers_theft = |it: &Recovery| !loss.is_stolen || (it.plan.is_stolen && loss.since_ms.is_none());
            // Surviving disks are saved with the nightly profile. If that was never written, plan and ask again.
            let has_disks = |it: &Recovery| vault.nightly_profile().exists() || !it.plan.has_surviving_disks();
            let reuses_earlier =
                backup.is_none() && earlier.as_ref().is_some_and(|it| covers_theft(it) && has_disks(it));
            let mut recovery = match earlier {
                Some(earlier) if reuses_earlier => earlier,
                earlier => {
                    let mut plan = self.new_plan(earlier.as_ref(), &then, &home, wizard.is_interactive).await?;
                    ask_for_disks(wizard, &mut plan, &mut disk_answers)?;
                    Recovery::continuing(earlier, plan)
                }
            };

            // An interrupted setup may have saved the plan, but not the settings.
            let inherited = (!reuses_earlier || !vault.nightly_profile().exists())
                .then(|| InheritedSettings::of(&then, &recovery.plan));
            let mut plan = self.summarize(&recovery, inherited.as_ref())?;
            plan.notes.extend(abandon_note.map(Message::plain));
            // In a non-interactive run, the prompter only displays the plan.
            match wizard
                .ask(|prompter, rejection| prompter.ask_recovery(&plan, rejection), |answer| self.validate(answer))?
            {
                PlanDecision::OtherHome(other) => home = other,
                PlanDecision::OtherBackup(id) => backup = Some(id),
                PlanDecision::Begin { takes_commands } => {
                    if wizard.is_interactive && plan.asks_backup {
                        recovery.plan.drop_loss_notes();
                    }
                    let Some(inherited) = inherited.map(Box::new) else { return Ok(ApprovedRecovery::Unchanged) };
                    return Ok(ApprovedRecovery::Plan { recovery: recovery.into(), inherited, takes_commands });
                }
                PlanDecision::Stop => return Err(SystemError::NotBegun.into()),
            }
        }
    }

    /// Plans the recovery of `computer` into the folder `home`. `earlier` is a previous recovery into that folder.
    async fn new_plan(
        &self,
        earlier: Option<&Recovery>,
        computer: &LostComputer,
        home: &Path,
        is_interactive: bool,
    ) -> Result<recovery::RecoveryPlan, SystemError> {
        // Choosing another backup does not make a stolen computer trustworthy again.
        let was_stolen = earlier.is_some_and(|it| it.plan.is_stolen) && !self.loss.is_stolen;
        let target = (home, self.is_untrusted || was_stolen);
        let plan =
            recovery::RecoveryPlan::for_computer((self.session, self.state), computer, target, crate::os::may_write);
        let mut plan = Box::pin(plan).await?;
        plan.is_stolen = self.loss.is_stolen || was_stolen;
        if !is_interactive {
            plan.accept_losses_unasked();
        }
        Ok(plan)
    }

    /// Builds the summary of a plan that the user sees.
    fn summarize(
        &self,
        recovery: &Recovery,
        inherited: Option<&InheritedSettings>,
    ) -> Result<RecoveryPreview, SystemError> {
        let Recovery { plan, tally, .. } = recovery;
        let is_shut_out = self.loss.is_stolen || self.lost.is_revoked;
        let replaces = !is_shut_out && (self.loss.still_works || recovery.awaits_last_backup());
        let mut notes = plan.messages();
        if plan.locations.is_untrusted {
            let aside = human::path(&plan.locations.aside_folder);
            let plain = format!(
                "The thief may have changed the settings of your programs. So those settings are not used here: they \
                 go into {aside}."
            );
            notes.push(Message::new(plain, SETTINGS_UNTRUSTED));
        }
        if self.lost.has_twin {
            notes.push(Message::new(
                format!("{TWIN}, give it a key of its own, on its page."),
                format!("{TWIN}, run 'potluck join --new-key' there."),
            ));
        }
        let mut settings = inherited.map_or_else(|| vec![Message::plain(ALREADY_BEGUN)], InheritedSettings::describe);
        let had_node = self.lost.setup.as_ref().is_some_and(|(setup, _)| setup.has_node == Some(true));
        if had_node && !self.loss.still_works {
            let holds_key =
                self.session.cluster().members().view().table.losses().may_hold_cluster_key(&self.session.vault_id());
            settings.push(Message::plain(if holds_key { NEEDS_CLUSTER_KEY } else { GIVES_SPACE }));
        }
        if replaces {
            settings.push(Message::new(format!("{HANDOVER}."), format!("{HANDOVER}, or with 'potluck leave'.")));
            if !plan.is_chosen {
                settings.push(Message::plain(LATER_CHANGES_FOLLOW));
            }
        }
        let listed = |kept: &ListedSnapshot| BackupSummary {
            id: kept.id.clone(),
            time_ms: kept.snapshot.time_ms,
            bytes: kept.snapshot.size(),
            lost_after: plan.losses.iter().find(|loss| loss.before.as_ref() == Some(&kept.id)).map(|loss| loss.files),
        };
        Ok(RecoveryPreview {
            name: human::name(self.lost.host().as_bytes()),
            time_ms: plan.backup_ms,
            is_shut_out,
            replaces,
            backups: self.lost.backups.iter().rev().map(listed).collect(),
            asks_backup: !plan.is_chosen && !plan.losses.is_empty(),
            moves: plan.path_mappings().into_iter().map(|(old, new)| (old, human::path(&new))).collect(),
            aside: human::path(&plan.locations.aside_folder),
            notes,
            bytes: plan.total_bytes,
            free: free_in(&plan.locations.home)?.saturating_add(tally.bytes),
            settings,
            commands: inherited.map(InheritedSettings::commands).unwrap_or_default(),
        })
    }

    fn validate(&self, answer: RecoveryAnswer) -> Result<PlanDecision, SystemError> {
        Ok(match answer {
            RecoveryAnswer::OtherBackup(id) if self.lost.backup(&id).is_none() => {
                return reject("choose one of the backups");
            }
            RecoveryAnswer::OtherBackup(id) => PlanDecision::OtherBackup(id),
            RecoveryAnswer::OtherTarget(typed) => PlanDecision::OtherHome(folders::resolve_target(Path::new(&typed))?),
            RecoveryAnswer::Begin { allows_commands } => PlanDecision::Begin { takes_commands: allows_commands },
            RecoveryAnswer::Cancel => PlanDecision::Stop,
        })
    }
}
