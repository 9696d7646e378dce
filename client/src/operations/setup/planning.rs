//! Shows the plan of a recovery until the member agrees to its backup and its target. It changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use potluck_engine::human;
use potluck_engine::message::Message;
use potluck_engine::recovery::{self, LostComputer, Recovery};
use potluck_engine::session::{ListedSnapshot, Session, State};
use potluck_proto::text::bare;

use super::guide::{Answer, Asker, Guide, ListedBackup, Plan, Question, refuse};
use super::inherit::Inheritance;
use super::{Loss, folders};
use crate::system::error::MachineError;
use crate::system::node::free_in;

const GIVES_SPACE: &str = "The lost computer gave space to the club. This one gives as much in its place, as far as its \
                           disk has room. Your system may ask for your password for that.";

const NEEDS_CLUSTER_KEY: &str = "The lost computer gave space to the club, and this one can take that over. Unless a \
                                 deputy's machine is on, that needs the 24 words of the club's key, from your second \
                                 paper. Your files come back without them.";

const GOES_ON: &str = "This recovery has begun already, and goes on. Your settings stay as they are.";

const DOUBT: &str = "The time of the theft is not certain, so your programs' settings are put aside too. A thief may \
                     have changed them.";

const TWIN: &str = "Another computer has the same key, and loses it too. If you still use that one";

const HANDOVER: &str = "The old computer makes one more backup, and then stops. If it gives space, it goes on with \
                        that until it leaves the club: on its page";

const FOLLOWS: &str = "What has changed there follows by itself, if it is switched on within 30 days.";

/// What the user has agreed to.
pub(super) enum Agreed {
    /// A recovery goes on as it was begun, with the settings that this computer has now.
    Unchanged,
    Plan {
        recovery: Box<Recovery>,
        inheritance: Box<Inheritance>,
        takes_commands: bool,
    },
}

/// The answer to a plan.
enum Reply {
    OtherHome(PathBuf),
    OtherBackup(String),
    Begin { takes_commands: bool },
    Stop,
}

/// A computer as it was at the `backup` that the user has named, or else at its last.
pub(crate) async fn as_of(
    session: &Session,
    state: &State,
    computer: &LostComputer,
    backup: Option<&str>,
) -> Result<LostComputer, MachineError> {
    let Some(typed) = backup else { return Ok(computer.clone()) };
    let line = |ListedSnapshot { id, snapshot, .. }: &ListedSnapshot| {
        format!("\n  {}  {}, {}", human::short(id), human::date(snapshot.time_ms), human::size(snapshot.size()))
    };
    let unknown = || MachineError::WhichBackup(computer.backups.iter().map(line).collect());
    Ok(Box::pin(computer.as_of(session, state, computer.backup(bare(typed)).ok_or_else(unknown)?)).await?)
}

/// Asks whether the absent disks have survived, unless the `answers` say so.
fn ask_for_disks<G: Guide>(
    asker: &Asker<'_, G>,
    plan: &mut recovery::Plan,
    answers: &mut BTreeMap<PathBuf, bool>,
) -> Result<(), G::Error> {
    for absent in plan.absent_folders() {
        if asker.asks && !answers.contains_key(&absent.place) {
            let folder = &human::path(&absent.place);
            let question = Question::Disk { folder, bytes: absent.bytes, is_likely: absent.is_external() };
            answers.insert(absent.place.clone(), asker.until(question, |answer| Ok(answer.yes))?);
        }
        plan.decide(&absent, answers.get(&absent.place).copied());
    }
    Ok(())
}

pub(super) struct Planning<'a> {
    pub(super) session: &'a Session,
    pub(super) state: &'a State,
    pub(super) lost: &'a LostComputer,
    pub(super) loss: &'a Loss,
    /// A thief may have made its last backups.
    pub(super) is_doubted: bool,
}

impl Planning<'_> {
    /// Plans a recovery, or continues the one that was begun for this computer and this target.
    pub(super) async fn agree<G: Guide>(&self, asker: &Asker<'_, G>) -> Result<Agreed, G::Error> {
        let Self { session, state, lost, loss, .. } = *self;
        let vault = session.folder();
        let unfinished = Recovery::unfinished(vault);
        // A chosen backup also replaces the files that a finished recovery has brought.
        let last = Recovery::read(vault).ok().flatten().filter(|it| it.plan.is_of(lost));
        let to_continue = |backup: &Option<String>| last.clone().filter(|_| unfinished.is_some() || backup.is_some());
        let mut backup = loss.backup.clone();
        let own = std::env::home_dir().map(|home| potluck_sys::os::canonical(&home).unwrap_or(home));
        let mut home = match &loss.target {
            Some(target) => folders::target(target)?,
            None => to_continue(&backup).map(|it| it.plan.places.home).or(own).ok_or(MachineError::NoHome)?,
        };
        let mut survivals = BTreeMap::new();
        loop {
            let earlier = to_continue(&backup).filter(|it| it.plan.places.home == home);
            let given_up = unfinished.as_ref().filter(|_| earlier.is_none()).map(|Recovery { plan, .. }| {
                let name = human::name(plan.host.as_bytes());
                format!("This gives up the unfinished recovery of {name} into {}.", human::path(&plan.places.home))
            });
            let then = as_of(session, state, lost, backup.as_deref()).await?;
            // Only a choice, or news of a theft, can change which backups count.
            let knows_all = |it: &Recovery| !loss.is_stolen || (it.plan.is_stolen && loss.since_ms.is_none());
            // The answers about disks are saved only with the settings.
            let has_disks = |it: &Recovery| vault.nightly_profile().exists() || !it.plan.spares_any();
            let stands = backup.is_none() && earlier.as_ref().is_some_and(|it| knows_all(it) && has_disks(it));
            let mut recovery = match earlier {
                Some(earlier) if stands => earlier,
                earlier => {
                    let mut plan = self.plan_anew(earlier.as_ref(), &then, &home, asker.asks).await?;
                    ask_for_disks(asker, &mut plan, &mut survivals)?;
                    Recovery::continuing(earlier, plan)
                }
            };
            // A set-up that was stopped may have saved the plan, but not the settings.
            let inheritance =
                (!stands || !vault.nightly_profile().exists()).then(|| Inheritance::of(&then, &recovery.plan));
            let mut plan = self.shown(&recovery, inheritance.as_ref())?;
            plan.notes.extend(given_up.map(Message::plain));
            // With nobody to ask, the guide only shows the plan.
            match asker.until(Question::Recovery(&plan), |answer| self.reply(answer))? {
                Reply::OtherHome(other) => home = other,
                Reply::OtherBackup(id) => backup = Some(id),
                Reply::Begin { takes_commands } => {
                    if asker.asks && plan.asks_backup {
                        recovery.plan.settle_losses();
                    }
                    let Some(inheritance) = inheritance.map(Box::new) else { return Ok(Agreed::Unchanged) };
                    return Ok(Agreed::Plan { recovery: recovery.into(), inheritance, takes_commands });
                }
                Reply::Stop => return Err(MachineError::NotBegun.into()),
            }
        }
    }

    async fn plan_anew(
        &self,
        earlier: Option<&Recovery>,
        computer: &LostComputer,
        home: &Path,
        asks: bool,
    ) -> Result<recovery::Plan, MachineError> {
        // The choice of another backup does not end the doubts after a theft.
        let was_stolen = earlier.is_some_and(|it| it.plan.is_stolen) && !self.loss.is_stolen;
        let target = (home, self.is_doubted || was_stolen);
        let plan = recovery::Plan::of((self.session, self.state), computer, target, crate::os::may_write);
        let mut plan = Box::pin(plan).await?;
        plan.is_stolen = self.loss.is_stolen || was_stolen;
        if !asks {
            plan.take_unasked();
        }
        Ok(plan)
    }

    fn shown(&self, recovery: &Recovery, inheritance: Option<&Inheritance>) -> Result<Plan, MachineError> {
        let Recovery { plan, tally, .. } = recovery;
        let is_shut_out = self.loss.is_stolen || self.lost.is_revoked;
        let replaces = !is_shut_out && (self.loss.still_works || recovery.awaits_last_backup());
        let mut notes = plan.messages();
        notes.extend(plan.places.is_doubted.then(|| {
            let aside = human::path(&plan.places.aside);
            let plain = format!(
                "The thief may have changed the settings of your programs. So those settings are not used here: they \
                 go into {aside}."
            );
            Message::new(plain, DOUBT)
        }));
        notes.extend(self.lost.has_twin.then(|| {
            Message::new(
                format!("{TWIN}, give it a key of its own, on its page."),
                format!("{TWIN}, run 'potluck join --new-key' there."),
            )
        }));
        let mut settings = inheritance.map_or_else(|| vec![Message::plain(GOES_ON)], Inheritance::sentences);
        let had_node = self.lost.setup.as_ref().is_some_and(|(setup, _)| setup.has_node == Some(true));
        if had_node && !self.loss.still_works {
            let holds_key =
                self.session.cluster().members().view().table.may_hold_cluster_key(&self.session.vault_id());
            settings.push(Message::plain(if holds_key { NEEDS_CLUSTER_KEY } else { GIVES_SPACE }));
        }
        settings.extend(
            replaces.then(|| Message::new(format!("{HANDOVER}."), format!("{HANDOVER}, or with 'potluck leave'."))),
        );
        settings.extend((replaces && !plan.is_chosen).then(|| Message::plain(FOLLOWS)));
        let listed = |kept: &ListedSnapshot| ListedBackup {
            id: kept.id.clone(),
            time_ms: kept.snapshot.time_ms,
            bytes: kept.snapshot.size(),
            lost_after: plan.losses.iter().find(|loss| loss.before.as_ref() == Some(&kept.id)).map(|loss| loss.files),
        };
        Ok(Plan {
            name: human::name(self.lost.host().as_bytes()),
            time_ms: plan.backup_ms,
            is_shut_out,
            replaces,
            backups: self.lost.backups.iter().rev().map(listed).collect(),
            asks_backup: !plan.is_chosen && !plan.losses.is_empty(),
            moves: plan.moves().into_iter().map(|(old, new)| (old, human::path(&new))).collect(),
            aside: human::path(&plan.places.aside),
            notes,
            bytes: plan.total,
            free: free_in(&plan.places.home)?.saturating_add(tally.bytes),
            settings,
            commands: inheritance.map(Inheritance::commands).unwrap_or_default(),
        })
    }

    fn reply(&self, answer: &Answer) -> Result<Reply, MachineError> {
        Ok(match (&answer.backup, answer.text.trim()) {
            (Some(id), _) if self.lost.backup(id).is_none() => return refuse("choose one of the backups"),
            (Some(id), _) => Reply::OtherBackup(id.clone()),
            (None, "") if answer.yes => Reply::Begin { takes_commands: answer.commands },
            (None, "") => Reply::Stop,
            (None, typed) => Reply::OtherHome(folders::target(Path::new(typed))?),
        })
    }
}
