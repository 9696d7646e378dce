//! The way back after a computer is lost: which one it was, shutting it out, and the plan for its files.

use std::path::{Path, PathBuf};

use potluck_engine::recovery::{self, LostComputer, Recovery};
use potluck_proto::durable;
use potluck_proto::text::{bare, same_name};

use super::guide::{Answer, Asker, Guide, Listed, Plan, Question, refuse};
use super::inherit::Inheritance;
use super::shut_out::{lock, lock_out, retire};
use super::{Loss, Wishes, folders, words};
use crate::archive::readable_snapshots;
use crate::cluster::address::NodeAddress;
use crate::machine::agent::OwnAgent;
use crate::machine::agent_folder::AgentFolder;
use crate::machine::error::{MachineError, step, unwritten};
use crate::machine::host::{Host, Notice, Passphrase};
use crate::machine::join::note_sheet_shown;
use crate::machine::nightly::Nightly;
use crate::machine::node::free_in;
use crate::session::{Choices, ListedSnapshot, Session, State, VaultFolder};
use crate::tasks::status::doubts;
use crate::tasks::theft::LockedOut;
use crate::tasks::waiting;
use crate::vault::gaps::GapKind;
use crate::{dates, human};

const GOES_ON: &str = "This recovery has begun already, and goes on. Your settings stay as they are.";

/// A vault that was found by its words.
pub(super) struct Found {
    pub(super) passphrase: Passphrase,
    /// What the lost computer has backed up, as it lies here.
    pub(super) folders: Option<Vec<PathBuf>>,
    pub(super) locked_out: Option<LockedOut>,
}

/// Makes this computer one more of a member's.
pub(super) async fn add<G: Guide>(host: Host<'_>, asker: &Asker<'_, G>, wishes: &Wishes) -> Result<Found, G::Error> {
    let loss = Loss { computer: Some("none".into()), ..Loss::default() };
    recover(host, asker, &Wishes { loss, lock: wishes.lock, ..Wishes::default() }, None).await
}

/// Finds the vault, shuts the lost computer out, and leaves its settings and the plan for its files for the agent.
pub(super) async fn recover<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    wishes: &Wishes,
    address: Option<NodeAddress>,
) -> Result<Found, G::Error> {
    let (session, state, passphrase) = words::open(host, asker, address).await?;
    let mut found = Found { passphrase, folders: None, locked_out: None };
    let (mark, done) =
        (begun(session.folder()), Box::pin(take_over(host, asker, wishes, (&session, state), &mut found)).await);
    session.close().await;
    done?;
    if mark.exists() {
        std::fs::remove_file(&mark).and_then(|()| durable::sync_name(&mark)).map_err(unwritten(&mark))?;
    }
    Ok(found)
}

/// A file that is there from the words until the plan. A set-up that was stopped in between must not forget the files.
pub(super) fn begun(vault: &VaultFolder) -> PathBuf {
    vault.path().join("recovery.begun")
}

async fn take_over<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    wishes: &Wishes,
    (session, mut state): (&Session, State),
    found: &mut Found,
) -> Result<(), G::Error> {
    let vault = session.folder();
    note_sheet_shown(vault)?;
    if wishes.loss.computer.as_deref() != Some("none") && !vault.nightly_profile().exists() {
        durable::replace(&begun(vault), b"").map_err(unwritten(&begun(vault)))?;
    }
    let lacks_backups = take_back(host, session, &mut state).await?;
    doubts(&state).into_iter().for_each(|doubt| host.listener.tell(Notice::Doubt(doubt)));
    let computers = list(host, session, &state).await?;
    if computers.is_empty() && !wishes.loss.is_stolen && wishes.loss.computer.is_none() {
        // The only backup may be known to machines that are off.
        session.state_onwards().await.map_err(step("no backup is found yet"))?;
    }
    let ((mut lost, loss), mut is_trusted) = (choose(asker, &computers, &wishes.loss, vault)?, true);
    if loss.is_stolen {
        lock(host, session, &found.passphrase, true).await?;
        found.locked_out = Some(lock_out(host, session, (&computers, lost.as_ref()), loss.since_ms).await?);
        state = session.state().await.map_err(MachineError::from)?;
        if let Some(stolen) = &mut lost {
            (*stolen, is_trusted) = before_theft(host, (session, &state), stolen, loss.since_ms).await?;
        }
    }
    let planned = match &lost {
        Some(lost) => Some(plan(asker, (session, &state), lost, (&loss, !is_trusted)).await?),
        None => None,
    };
    if !matches!(planned, Some(Agreed::Unchanged)) && is_recovery_running(host, vault) {
        OwnAgent::of(host.home)?.stop()?;
    }
    match planned {
        None => Recovery::call_off(vault).map_err(MachineError::from)?,
        Some(Agreed::Unchanged) => found.folders = Nightly::of(vault)?.folders()?,
        Some(Agreed::Plan { recovery, inheritance, takes_commands }) => {
            // From here on no backup begins before the files are back.
            recovery.write(vault).map_err(step("the plan cannot be saved"))?;
            found.folders = Some(inheritance.take(host, vault, takes_commands)?);
            // What an earlier recovery could do without must not keep this one from fetching it.
            Choices::change(vault, |it| it.accepted.retain(|(kind, _)| *kind != GapKind::Unrecovered))
                .map_err(step("the choices are not saved"))?;
        }
    }
    if !loss.is_stolen {
        // The nodes would never take a revoked device's backups from the copy.
        if let Some(spared) = lost.take_if(|_| lacks_backups) {
            host.listener.tell(Notice::ShutOut { name: spared.host(), names: Err(MachineError::UnreadBackup) });
        }
        let locks = wishes.lock.unwrap_or(session.guard().was_locked);
        retire(host, session, lost.as_ref(), (locks, &found.passphrase)).await?;
    }
    Ok(())
}

/// Gives the club the backups that only a copy has. Returns whether it may still lack some.
async fn take_back(host: Host<'_>, session: &Session, state: &mut State) -> Result<bool, MachineError> {
    let mut lacks_backups = false;
    for copy in session.read_from_chosen().await {
        let name = human::path(copy.path());
        let text = match waiting(host.observer, "the club to compare with the copy", session.take_back(&copy)).await {
            Ok(false) => continue,
            Ok(true) => {
                *state = session.state().await?;
                format!("the club had lost backups that the copy in {name} has, and has them again")
            }
            Err(why) => {
                lacks_backups = true;
                format!("newer files may be only in the copy: see 'potluck restore --from {name} --words FILE' ({why})")
            }
        };
        host.listener.tell(Notice::Doubt(text));
    }
    Ok(lacks_backups)
}

fn is_recovery_running(host: Host<'_>, vault: &VaultFolder) -> bool {
    Recovery::unfinished(vault).is_some() && AgentFolder::of(host.home).turn(vault).is_err()
}

/// The other computers. Those whose snapshots a thief has deleted count too.
async fn list(host: Host<'_>, session: &Session, state: &State) -> Result<Vec<LostComputer>, MachineError> {
    let all = Box::pin(async {
        let kept = readable_snapshots(session, state, host.observer).await?;
        let device = |kept: &ListedSnapshot| kept.by.or(kept.snapshot.device);
        // The history is no reason to keep anybody from the files that are listed.
        let mut all = session.past().await.forgotten(state).await.unwrap_or_default();
        all.retain(|gone| kept.iter().all(|kept| device(kept) != device(gone)));
        all.extend(kept);
        LostComputer::all(session, state, &all).await
    });
    Ok(waiting(host.observer, "the list of your backups", all).await?)
}

/// A stolen computer as it was when it was last safe, and whether its backups can be trusted.
///
/// A thief can date a snapshot back. So this goes by the vault's history, where that reaches far enough.
async fn before_theft(
    host: Host<'_>,
    (session, state): (&Session, &State),
    stolen: &LostComputer,
    since_ms: Option<u64>,
) -> Result<(LostComputer, bool), MachineError> {
    let mut kept = readable_snapshots(session, state, host.observer).await?;
    let mut is_trusted = false;
    if let Some(since_ms) = since_ms {
        kept.retain(|kept| kept.snapshot.time_ms <= since_ms);
        if let Ok(then) = Box::pin(async { session.snapshots(&session.past().await.at(since_ms).await?).await }).await {
            kept.retain(|kept| then.iter().any(|known| known.id == kept.id));
            is_trusted = true;
        }
    }
    let is_it = |it: &LostComputer| !it.devices.is_disjoint(&stolen.devices) || it.last().id == stolen.last().id;
    let safe = LostComputer::all(session, state, &kept).await?.into_iter().find(is_it);
    Ok((safe.ok_or(MachineError::NoBackupBefore)?, is_trusted))
}

fn listed(computer: &LostComputer) -> Listed {
    Listed {
        name: human::name(computer.host().as_bytes()),
        snapshot: human::short(&computer.last().id).into(),
        time_ms: computer.last().snapshot.time_ms,
        bytes: computer.main().snapshot.size(),
        folders: computer.main().snapshot.paths.iter().map(|path| human::name(path)).collect(),
        remark: match computer {
            LostComputer { is_revoked: true, .. } => Some("shut out already"),
            LostComputer { is_owners: false, .. } => Some("added with a code, perhaps for somebody else"),
            _ => None,
        },
    }
}

/// The lost computer, if any, and what has become of it.
fn choose<G: Guide>(
    asker: &Asker<'_, G>,
    computers: &[LostComputer],
    given: &Loss,
    vault: &VaultFolder,
) -> Result<(Option<LostComputer>, Loss), G::Error> {
    let all = Vec::from_iter(computers.iter().map(listed));
    let which = || {
        let line = |it: &Listed| format!("\n  {}  {}, of {}", it.snapshot, it.name, human::date(it.time_ms));
        MachineError::WhichComputer(all.iter().map(line).collect())
    };
    let named = match given.computer.as_deref().map(bare) {
        Some(name) if name.eq_ignore_ascii_case("none") => Some(None),
        Some(name) => {
            let has_id = |it: &LostComputer| name.len() >= 4 && it.last().id.starts_with(name);
            let fitting = (0..all.len()).filter(|at| has_id(&computers[*at]) || same_name(computers[*at].host(), name));
            let [only] = Vec::from_iter(fitting)[..] else { return Err(which().into()) };
            Some(Some(only))
        }
        None => computers.is_empty().then_some(None),
    };
    let asks_theft = !given.is_stolen && named != Some(None) || computers.is_empty() && given.computer.is_none();
    let (number, loss) = if asker.asks && (named.is_none() || asks_theft) {
        let read = |answer: &Answer| {
            let typed = Some(answer.text.trim()).filter(|typed| answer.yes && !typed.is_empty());
            let since_ms = given.since_ms.or(typed.map(dates::parse).transpose().or_else(refuse)?);
            let number = named.unwrap_or(answer.computer);
            if number.is_some_and(|number| number >= computers.len()) {
                return refuse("choose one of the computers");
            }
            Ok((number, Loss { is_stolen: given.is_stolen || answer.yes, since_ms, ..given.clone() }))
        };
        asker.until(Question::Computer { computers: &all, asks_which: named.is_none(), asks_theft }, read)?
    } else if let Some(number) = named {
        (number, given.clone())
    } else if let Some(number) =
        Recovery::unfinished(vault).and_then(|begun| computers.iter().position(|it| begun.plan.is_of(it)))
    {
        (Some(number), given.clone())
    } else {
        // Once this computer has its own backups, the others may be alive.
        let is_new = !vault.nightly_profile().exists() || Recovery::is_pending(vault);
        match computers {
            [only] if is_new && (only.is_owners || only.is_revoked) => (Some(0), given.clone()),
            _ => return Err(which().into()),
        }
    };
    Ok((number.map(|number| computers[number].clone()), loss))
}

/// What the user has agreed to.
enum Agreed {
    /// A recovery goes on as it was begun, with the settings that this computer has now.
    Unchanged,
    Plan {
        recovery: Box<Recovery>,
        inheritance: Box<Inheritance>,
        takes_commands: bool,
    },
}

/// Plans a recovery, or continues the one that was begun for this computer and this target.
async fn plan<G: Guide>(
    asker: &Asker<'_, G>,
    (session, state): (&Session, &State),
    lost: &LostComputer,
    (loss, is_doubted): (&Loss, bool),
) -> Result<Agreed, G::Error> {
    let vault = session.folder();
    let unfinished = Recovery::unfinished(vault);
    let earlier = unfinished.clone().filter(|it| it.plan.is_of(lost));
    let own = std::env::home_dir().map(|home| potluck_proto::os::canonical(&home).unwrap_or(home));
    let mut home = match &loss.target {
        Some(target) => folders::target(target)?,
        None => earlier.as_ref().map(|it| it.plan.places.home.clone()).or(own).ok_or(MachineError::NoHome)?,
    };
    loop {
        let earlier = earlier.clone().filter(|it| it.plan.places.home == home);
        let given_up = unfinished.as_ref().filter(|_| earlier.is_none()).map(|Recovery { plan, .. }| {
            let name = human::name(plan.host.as_bytes());
            format!("This gives up the unfinished recovery of {name} into {}.", human::path(&plan.places.home))
        });
        // Only news of a theft can change which backups count.
        let stands = |it: &Recovery| !loss.is_stolen || (it.plan.is_stolen && loss.since_ms.is_none());
        let mut is_changed = true;
        let recovery = match earlier {
            Some(earlier) if stands(&earlier) => {
                is_changed = false;
                earlier
            }
            earlier => {
                let planned = recovery::Plan::of((session, state), lost, (&home, is_doubted), crate::os::may_write);
                let mut planned = Box::pin(planned).await.map_err(MachineError::from)?;
                planned.is_stolen = loss.is_stolen;
                Recovery::continuing(earlier, planned)
            }
        };
        let planned = &recovery.plan;
        // A set-up that was stopped may have saved the plan, but not the settings.
        let inheritance =
            (is_changed || !vault.nightly_profile().exists()).then(|| Inheritance::of(lost, &planned.places));
        let doubt = "The time of the theft is not certain, so your programs' settings are put aside too. A thief may have \
             changed them.";
        let plan = Plan {
            name: human::name(lost.host().as_bytes()),
            time_ms: planned.backup_ms,
            is_shut_out: loss.is_stolen || lost.is_revoked,
            moves: planned.moves().into_iter().map(|(old, new)| (old, human::path(&new))).collect(),
            aside: human::path(&planned.places.aside),
            notes: planned
                .notes
                .iter()
                .cloned()
                .chain(planned.places.is_doubted.then(|| doubt.into()))
                .chain(given_up)
                .collect(),
            bytes: planned.total,
            free: free_in(&home)?.saturating_add(recovery.tally.bytes),
            settings: inheritance.as_ref().map_or_else(|| vec![GOES_ON.into()], Inheritance::sentences),
            commands: inheritance.as_ref().map(Inheritance::commands).unwrap_or_default(),
        };
        let read = |answer: &Answer| match answer.text.trim() {
            "" => Ok((None, answer.yes, answer.commands)),
            typed => Ok((Some(folders::target(Path::new(typed))?), true, false)),
        };
        // With nobody to ask, the guide only shows the plan.
        match asker.until(Question::Recovery(&plan), read)? {
            (Some(other), ..) => home = other,
            (None, true, takes_commands) => {
                let Some(inheritance) = inheritance.map(Box::new) else { return Ok(Agreed::Unchanged) };
                return Ok(Agreed::Plan { recovery: recovery.into(), inheritance, takes_commands });
            }
            (None, false, _) => return Err(MachineError::NotBegun.into()),
        }
    }
}
