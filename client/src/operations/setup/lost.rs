//! The way back after a computer is lost: which one it was, shutting it out, and the plan for its files.

use std::path::PathBuf;

use potluck_engine::archive::readable_snapshots;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::computers::{note_successor, withdraw_successor};
use potluck_engine::health::doubts;
use potluck_engine::message::Message;
use potluck_engine::recovery::{LostComputer, Recovery};
use potluck_engine::session::{Choices, Lineage, ListedSnapshot, Session, SessionError, State, VaultFolder};
use potluck_engine::tasks::theft::LockedOut;
use potluck_engine::tasks::waiting;
use potluck_engine::vault::gaps::GapKind;
use potluck_engine::vault::keyfile::KeyfileError;
use potluck_engine::{dates, human};
use potluck_proto::member::Fate;
use potluck_proto::text::{bare, same_name};
use potluck_sys::durable;

use super::guide::{Answer, Asker, Guide, Listed, Question, refuse};
use super::planning::{Agreed, Planning};
use super::shut_out::{lock, lock_out, retire, retire_machine};
use super::{Loss, Wishes, succession, words};
use crate::system::agent::OwnAgent;
use crate::system::agent_folder::AgentFolder;
use crate::system::container;
use crate::system::error::{MachineError, step, unwritten};
use crate::system::host::{Host, Notice, Passphrase, refuse_sudo};
use crate::system::join::{PassphraseUse, note_sheet_shown, protection};
use crate::system::nightly::Nightly;

/// A vault that was found by its words.
pub(super) struct Found {
    pub(super) passphrase: Passphrase,
    /// What the lost computer has backed up, as it lies here.
    pub(super) folders: Option<Vec<PathBuf>>,
    pub(super) locked_out: Option<LockedOut>,
    /// The cluster was told of the lost computer's node.
    pub(super) has_reported_node: bool,
}

/// Makes this computer one more of a member's.
pub(super) async fn add<G: Guide>(host: Host<'_>, asker: &Asker<'_, G>, wishes: &Wishes) -> Result<Found, G::Error> {
    let loss = Loss { computer: Some("none".into()), ..Loss::default() };
    recover(
        host,
        asker,
        &Wishes { loss, lock: wishes.lock, searches_dht: wishes.searches_dht, ..Wishes::default() },
        None,
    )
    .await
}

/// Makes this computer the successor of one that still works.
pub(super) async fn replace<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    wishes: &Wishes,
) -> Result<Found, G::Error> {
    let loss = Loss { still_works: true, ..wishes.loss.clone() };
    recover(
        host,
        asker,
        &Wishes { loss, lock: wishes.lock, searches_dht: wishes.searches_dht, ..Wishes::default() },
        None,
    )
    .await
}

/// Gives this computer a key of its own. It revokes nothing, as a twin goes on with the former keys.
pub(super) async fn renew<G: Guide>(host: Host<'_>, asker: &Asker<'_, G>) -> Result<Found, G::Error> {
    refuse_sudo()?;
    let vault = &host.folder().map_err(MachineError::from)?;
    let passphrase = match vault.needs_passphrase().map_err(MachineError::from)? {
        Some(true) => asker.guide.passphrase(PassphraseUse::Opening, vault, false)?,
        _ => None,
    };
    let words = asker.guide.words(false)?;
    let renewed = Box::pin(async {
        // A slip must not become the new key's passphrase.
        if passphrase.as_ref().map_or(Ok(false), |typed| vault.refuses(typed))? {
            return Err(SessionError::from(KeyfileError::WrongPassphrase).into());
        }
        let turn = AgentFolder::of(host.home).next_turn(vault).await;
        let _turn = turn.map_err(step("a backup is running: try again after it"))?;
        Session::renew(host.environment, vault, words.clone(), protection(&passphrase)).await?;
        let nightly = vault.nightly_home();
        if nightly.path().exists() {
            std::fs::remove_dir_all(nightly.path()).map_err(unwritten(nightly.path()))?;
        }
        Lineage::part_with_key(vault).map_err(unwritten(vault.path()))?;
        note_sheet_shown(vault)
    });
    waiting(host.observer, "the machines to list this computer's new key", renewed).await?;
    host.words.get_or_init(|| words);
    Ok(Found { passphrase, folders: Nightly::of(vault)?.folders()?, locked_out: None, has_reported_node: false })
}

/// Finds the vault, shuts the lost computer out, and leaves its settings and the plan for its files for the agent.
pub(super) async fn recover<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    wishes: &Wishes,
    address: Option<NodeAddress>,
) -> Result<Found, G::Error> {
    let (session, state, passphrase) = words::open(host, asker, wishes, address).await?;
    let mut found = Found { passphrase, folders: None, locked_out: None, has_reported_node: false };
    let mark = begun(session.folder());
    let done = Box::pin(take_over(host, asker, wishes, (&session, state), &mut found)).await;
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
    for doubt in doubts(&state) {
        host.listener.tell(Notice::Doubt(Message::new("The club may not show your newest backups.", doubt)));
    }
    let computers = list(host, session, &state).await?;
    if computers.is_empty() && !wishes.loss.is_stolen && wishes.loss.computer.is_none() {
        // The only backup may be known to machines that are off.
        session.state_onwards().await.map_err(step("no backup is found yet"))?;
    }
    let (mut lost, loss) = choose(asker, &computers, &wishes.loss, vault)?;
    let mut is_trusted = true;
    if loss.is_stolen {
        (state, is_trusted) = shut_thief_out(host, session, (&computers, &mut lost), loss.since_ms, found).await?;
    }
    let planned = match &lost {
        Some(lost) => {
            let planning = Planning { session, state: &state, lost, loss: &loss, is_doubted: !is_trusted };
            Some(Box::pin(planning.agree(asker)).await?)
        }
        None => None,
    };
    if !matches!(planned, Some(Agreed::Unchanged)) && is_recovery_running(host, vault) {
        // The container would end with its agent, and take this command along.
        if container::is_for_agent() {
            return Err(MachineError::RecoveryRuns.into());
        }
        OwnAgent::of(host.home)?.stop()?;
    }
    // The computer of a replacement that is given up must go on with its backups.
    if let Some(begun) = Recovery::unfinished(vault).filter(Recovery::awaits_last_backup)
        && !lost.as_ref().is_some_and(|lost| begun.plan.is_of(lost))
        && let Some(old) = computers.iter().find(|old| begun.plan.is_of(old))
    {
        Box::pin(withdraw_successor(session, &old.devices)).await.map_err(step("the replacement is not called off"))?;
    }
    match planned {
        None => Recovery::call_off(vault).map_err(MachineError::from)?,
        Some(Agreed::Unchanged) => found.folders = Nightly::of(vault)?.folders()?,
        Some(Agreed::Plan { mut recovery, inheritance, takes_commands }) => {
            if let Some(old) = lost.as_ref().filter(|old| loss.still_works && !old.is_revoked) {
                let asked = Box::pin(recovery.ask_for_last_backup(session, old));
                waiting(host.observer, "the machines to note this computer as the successor", asked)
                    .await
                    .map_err(step("the old computer is not replaced yet"))?;
            }
            // From here on no backup begins before the files are back.
            recovery.write(vault).map_err(step("the plan cannot be saved"))?;
            let handed = lost.iter().try_for_each(|lost| recovery.plan.hand_disks_to(vault, lost));
            handed.map_err(step("the list of disks is not saved"))?;
            found.folders = Some(inheritance.take(host, vault, takes_commands)?);
            // What an earlier recovery could do without must not keep this one from fetching it.
            Choices::change(vault, |it| it.accepted.retain(|(kind, _)| *kind != GapKind::Unrecovered))
                .map_err(step("the choices are not saved"))?;
        }
    }
    if let Some(stolen) = lost.as_ref().filter(|_| loss.is_stolen)
        && let Err(why) = Box::pin(note_successor(session, &stolen.devices)).await
    {
        host.listener.tell(Notice::Doubt(Message::folded(format!(
            "this computer is not noted as the stolen one's successor: {why}"
        ))));
    }
    if !loss.is_stolen {
        let gone = lost.as_ref().filter(|_| !loss.still_works);
        retire_machine(host, session, gone).await;
        found.has_reported_node = succession::report(host, session, gone, Fate::Lost).await;
        // A computer that is replaced needs its key for one more backup.
        lost.take_if(|_| Recovery::unfinished(vault).is_some_and(|it| it.awaits_last_backup()));
        // The nodes would never take a revoked device's backups from the copy.
        if let Some(spared) = lost.take_if(|_| lacks_backups) {
            host.listener.tell(Notice::ShutOut { name: spared.host(), names: Err(MachineError::UnreadBackup) });
        }
        let locks = wishes.lock.unwrap_or(session.guard().was_locked);
        retire(host, session, lost.as_ref(), (locks, &found.passphrase)).await?;
    }
    Ok(())
}

/// Leaves the `stolen` computer as it was when it was last safe. Returns the new state, and whether that computer's
/// backups can be trusted.
async fn shut_thief_out(
    host: Host<'_>,
    session: &Session,
    (computers, stolen): (&[LostComputer], &mut Option<LostComputer>),
    since_ms: Option<u64>,
    found: &mut Found,
) -> Result<(State, bool), MachineError> {
    retire_machine(host, session, stolen.as_ref()).await;
    let shut_out = Box::pin(async {
        lock(host, session, &found.passphrase, true).await?;
        found.locked_out = Some(lock_out(host, session, (computers, stolen.as_ref()), since_ms).await?);
        let state = session.state().await?;
        let mut is_trusted = true;
        if let Some(stolen) = stolen.as_mut() {
            (*stolen, is_trusted) = before_theft(host, (session, &state), stolen, since_ms).await?;
        }
        Ok((state, is_trusted))
    });
    let shut_out = shut_out.await;
    // Also after a failure: without that machine, the others may be a quorum for the next try.
    found.has_reported_node = succession::report(host, session, stolen.as_ref(), Fate::Stolen).await;
    shut_out
}

/// Gives the cluster the backups that only a copy has. Returns whether it may still lack some.
async fn take_back(host: Host<'_>, session: &Session, state: &mut State) -> Result<bool, MachineError> {
    let mut lacks_backups = false;
    for copy in session.read_from_chosen().await {
        let name = human::path(copy.path());
        let text = match waiting(host.observer, "the club to compare with the copy", session.take_back(&copy)).await {
            Ok(false) => continue,
            Ok(true) => {
                *state = session.state().await?;
                Message::plain(format!("the club had lost backups that the copy in {name} has, and has them again"))
            }
            Err(why) => {
                lacks_backups = true;
                let word = human::shell_word(&name);
                Message::new(
                    format!("Newer files may be only in the copy in {name}."),
                    format!(
                        "newer files may be only in the copy: see 'potluck restore --from {word} --words FILE' ({why})"
                    ),
                )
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
    let is_it = |it: &LostComputer| {
        let has_its_key = !it.devices.is_disjoint(&stolen.devices) && !it.has_twin;
        has_its_key || stolen.backups.iter().any(|kept| kept.id == it.last().id)
    };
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
            LostComputer { has_twin: true, .. } => Some("shares its key with another one"),
            LostComputer { is_owners: false, .. } => Some("added with a code, perhaps for somebody else"),
            _ => None,
        },
    }
}

/// Asks for a name, and lists the choices.
pub(crate) fn which_computer(computers: &[LostComputer]) -> MachineError {
    let line = |it: Listed| {
        let remark = it.remark.map(|remark| format!(" ({remark})")).unwrap_or_default();
        format!("\n  {}  {}, of {}, {}{remark}", it.snapshot, it.name, human::date(it.time_ms), human::size(it.bytes))
    };
    MachineError::WhichComputer(computers.iter().map(listed).map(line).collect())
}

/// The number of the only computer that has this name, or a backup whose id begins so.
pub(crate) fn named_computer(computers: &[LostComputer], name: &str) -> Option<usize> {
    let fits = |at: &usize| computers[*at].backup(name).is_some() || same_name(computers[*at].host(), name);
    let [only] = Vec::from_iter((0..computers.len()).filter(fits))[..] else { return None };
    Some(only)
}

/// The lost computer, if any, and what has become of it.
fn choose<G: Guide>(
    asker: &Asker<'_, G>,
    computers: &[LostComputer],
    given: &Loss,
    vault: &VaultFolder,
) -> Result<(Option<LostComputer>, Loss), G::Error> {
    let all = Vec::from_iter(computers.iter().map(listed));
    let named = match given.computer.as_deref().map(bare) {
        Some(name) if name.eq_ignore_ascii_case("none") => Some(None),
        Some(name) => Some(Some(named_computer(computers, name).ok_or_else(|| which_computer(computers))?)),
        None if computers.is_empty() => Some(None),
        None => given.backup.as_ref().and_then(|id| named_computer(computers, bare(id))).map(Some),
    };
    let asks_theft = !given.is_stolen && named != Some(None) || computers.is_empty() && given.computer.is_none();
    let asks_theft = asks_theft && !given.still_works;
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
        asker.until(
            Question::Computer {
                computers: &all,
                asks_which: named.is_none(),
                asks_theft,
                replaces: given.still_works,
            },
            read,
        )?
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
            _ => return Err(which_computer(computers).into()),
        }
    };
    Ok((number.map(|number| computers[number].clone()), loss))
}
