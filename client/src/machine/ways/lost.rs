//! The way back after a computer is lost: which one it was, shutting it out, and the plan for its files.

use std::path::{Path, PathBuf};

use potluck_engine::recovery::{self, LostComputer, Recovery};
use potluck_proto::durable;
use potluck_proto::text::{bare, same_name};

use super::guide::{Answer, Asker, Guide, Listed, Plan, Question, refuse};
use super::inherit::Inheritance;
use super::{Loss, Wishes, folders, words};
use crate::agent::folder::AgentFolder;
use crate::archive::readable_snapshots;
use crate::cluster::address::NodeAddress;
use crate::machine::agent::OwnAgent;
use crate::machine::error::{MachineError, step, unwritten};
use crate::machine::host::{Host, Notice, Passphrase};
use crate::machine::join::{note_sheet_shown, protection};
use crate::machine::node::free_in;
use crate::session::{ListedSnapshot, Session, SessionError, State, VaultFolder};
use crate::tasks::status::doubts;
use crate::tasks::theft::{Exposure, LockedOut, Theft};
use crate::tasks::waiting;
use crate::{dates, human};

const NOT_OUT: &str = "your backups are found, but the thief is NOT shut out yet. If the stolen machine is missed, the \
                       founder runs 'potluck node lost NAME'. Then do this again";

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
        std::fs::remove_file(&mark).map_err(unwritten(&mark))?;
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
    if !loss.is_stolen && wishes.lock.unwrap_or(session.guard().was_locked) {
        lock(host, session, &found.passphrase, false).await?;
    }
    if Recovery::is_pending(vault) && is_working(host, vault) {
        OwnAgent::of(host.home)?.stop()?;
    }
    let Some(((recovery, inheritance, takes_commands), lost)) = planned.zip(lost) else {
        return Ok(Recovery::call_off(vault).map_err(MachineError::from)?);
    };
    // From here on no backup begins before the files are back.
    recovery.write(vault).map_err(step("the plan cannot be saved"))?;
    found.folders = Some(inheritance.take(host, vault, takes_commands)?);
    if !loss.is_stolen {
        let revoked = waiting(host.observer, "the machines to shut the lost computer out", revoke(session, &lost));
        // The nodes would never take a revoked device's backups from the copy.
        let names = if lacks_backups { Err(MachineError::UnreadBackup) } else { Box::pin(revoked).await };
        host.listener.tell(Notice::ShutOut { name: lost.host(), names });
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

fn is_working(host: Host<'_>, vault: &VaultFolder) -> bool {
    AgentFolder::of(host.home).turn(vault).is_err()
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

/// The plan that the user has agreed to, and whether the profile's commands may run.
async fn plan<G: Guide>(
    asker: &Asker<'_, G>,
    (session, state): (&Session, &State),
    lost: &LostComputer,
    (loss, is_doubted): (&Loss, bool),
) -> Result<(Recovery, Inheritance, bool), G::Error> {
    let own = std::env::home_dir().map(|home| potluck_proto::os::canonical(&home).unwrap_or(home));
    let mut home = match &loss.target {
        Some(target) => folders::target(target)?,
        None => own.ok_or(MachineError::NoHome)?,
    };
    loop {
        let planned = Box::pin(recovery::Plan::of((session, state), lost, (&home, is_doubted), crate::os::may_write));
        let planned = planned.await.map_err(MachineError::from)?;
        let inheritance = Inheritance::of(lost, &planned.places);
        let doubt = "The time of the theft is not certain, so your programs' settings are put aside too. A thief may have \
             changed them.";
        let plan = Plan {
            name: human::name(lost.host().as_bytes()),
            time_ms: planned.backup_ms,
            is_shut_out: loss.is_stolen || lost.is_revoked,
            moves: planned.moves().into_iter().map(|(old, new)| (old, human::path(&new))).collect(),
            aside: human::path(&planned.places.aside),
            notes: planned.notes.iter().cloned().chain(is_doubted.then(|| doubt.into())).collect(),
            bytes: planned.total,
            free: free_in(&home)?,
            settings: inheritance.sentences(),
            commands: inheritance.commands(),
        };
        let read = |answer: &Answer| match answer.text.trim() {
            "" => Ok((None, answer.yes, answer.commands)),
            typed => Ok((Some(folders::target(Path::new(typed))?), true, false)),
        };
        // With nobody to ask, the guide only shows the plan.
        match asker.until(Question::Recovery(&plan), read)? {
            (Some(other), ..) => home = other,
            (None, true, takes_commands) => return Ok((Recovery::new(planned), inheritance, takes_commands)),
            (None, false, _) => return Err(MachineError::NotBegun.into()),
        }
    }
}

/// Takes the words off this computer. After a theft, that must come before the keys change.
async fn lock(host: Host<'_>, session: &Session, passphrase: &Passphrase, is_stolen: bool) -> Result<(), MachineError> {
    let locked = Box::pin(session.lock(protection(passphrase)));
    match waiting(host.observer, "the machines to list this computer", locked).await {
        Ok(()) => {}
        // Without a quorum, the nodes that are up can still take the revocations.
        Err(why) if !is_stolen || (matches!(why, SessionError::NoQuorum(_)) && session.guard().was_locked) => {
            host.listener.tell(Notice::NotLocked(why));
        }
        Err(why) => return Err(step(NOT_OUT)(why)),
    }
    Ok(())
}

/// Revokes the stolen computer's devices. If it has no backup, those are the owner's devices that have none.
async fn lock_out(
    host: Host<'_>,
    session: &Session,
    (computers, stolen): (&[LostComputer], Option<&LostComputer>),
    since_ms: Option<u64>,
) -> Result<LockedOut, MachineError> {
    let out = Box::pin(async {
        let theft = Theft::survey(session).await?;
        let names = theft.devices().filter(|device| {
            let has = |computer: &LostComputer| computer.devices.contains(&device.cert.device());
            stolen.map_or(Theft::suspects(device) && !computers.iter().any(has), has)
        });
        let names = names.map(|device| device.name.clone()).collect();
        theft.lock_out(names, since_ms, host.observer).await
    });
    let mut out = out.await.map_err(step(NOT_OUT))?;
    let exposure =
        waiting(host.observer, "a search of the vault for its words", Box::pin(Exposure::search(session))).await;
    out.secret_exposed |= exposure.as_ref().is_ok_and(|found| !found.files.is_empty());
    host.listener.tell(Notice::Searched { exposure, knows_time: since_ms.is_some() });
    Ok(out)
}

/// Revokes a lost computer's devices, so that their snapshots still count. Returns their names.
async fn revoke(session: &Session, lost: &LostComputer) -> Result<Vec<String>, MachineError> {
    let (mut devices, mut names) = (session.devices(&session.state().await?).await?, Vec::new());
    devices.retain(|device| lost.devices.contains(&device.cert.device()));
    for device in devices {
        match device.cert.guest_number() {
            _ if device.revoked => {}
            Some(_) if !session.retire_device(device.cert.device()).await? => return Err(MachineError::UnreadBackup),
            Some(_) => {}
            None => session.revoke_device(&device.name).await?,
        }
        names.push(device.name);
    }
    Ok(names)
}
