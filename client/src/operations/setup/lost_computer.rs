//! The setup modes that open an existing vault with its recovery phrase, above all the recovery of a lost computer.
//!
//! A recovery identifies the lost computer, revokes its devices, and saves a plan. The agent then restores the files.
//! A *twin* is another computer with the same device key, such as one whose disk was cloned. A *copy* is a replica of
//! the vault in a local folder. To *lock* this computer is to remove the recovery phrase from it; to *lock out* a thief
//! is to revoke the stolen devices and rotate the vault's keys. The computer name "none" means that nothing is
//! recovered.

use std::path::PathBuf;

use potluck_engine::archive::readable_snapshots;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::computers::{note_successor, withdraw_successor};
use potluck_engine::health::staleness_warnings;
use potluck_engine::local::choices::UserChoices;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::local::lineage::ComputerLineage;
use potluck_engine::message::Message;
use potluck_engine::recovery::{LostComputer, Recovery};
use potluck_engine::session::{ListedSnapshot, Session, SessionError, State};
use potluck_engine::tasks::theft::LockOutReport;
use potluck_engine::tasks::waiting;
use potluck_engine::vault::gaps::GapKind;
use potluck_engine::vault::keyfile::KeyfileError;
use potluck_engine::{dates, human};
use potluck_proto::member::LossKind;
use potluck_proto::text::{bare, same_name};
use potluck_sys::durable;

use super::prompter::{ComputerSummary, LostComputerAnswer, LostComputerQuestion, Prompter, Wizard, reject};
use super::recovery_plan::{ApprovedRecovery, RecoveryPlanner};
use super::revocation::{lock, lock_out, retire_lost_node, revoke_lost_computer};
use super::{RecoveryOptions, SetupOptions, existing_vault, succession};
use crate::system::agent::LocalAgent;
use crate::system::agent_folder::AgentFolder;
use crate::system::container;
use crate::system::error::{SystemError, step, write_error};
use crate::system::host::{HostContext, Passphrase, SetupEvent, refuse_sudo};
use crate::system::join::{PassphraseUse, protection, record_sheet_shown};
use crate::system::nightly::NightlyBackup;

/// An existing vault that was opened with its recovery phrase.
pub(super) struct FoundVault {
    pub(super) passphrase: Passphrase,
    /// The local paths of the folders that the lost computer backed up.
    pub(super) folders: Option<Vec<PathBuf>>,
    /// What was done to lock a thief out.
    pub(super) locked_out: Option<LockOutReport>,
    /// Whether the lost computer's node was reported to the cluster.
    pub(super) has_reported_node: bool,
}

/// Adds this computer to an existing vault, without recovering any files.
pub(super) async fn add<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
) -> Result<FoundVault, P::Error> {
    let recovery = RecoveryOptions { computer: Some("none".into()), ..RecoveryOptions::default() };
    recover(host, wizard, &SetupOptions { recovery, ..options.clone() }, None).await
}

/// Makes this computer the successor of one that still works.
pub(super) async fn replace<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
) -> Result<FoundVault, P::Error> {
    let recovery = RecoveryOptions { still_works: true, ..options.recovery.clone() };
    recover(host, wizard, &SetupOptions { recovery, ..options.clone() }, None).await
}

/// Gives this computer a new device key. Nothing is revoked, because a twin keeps using the former keys.
pub(super) async fn renew_key<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
) -> Result<FoundVault, P::Error> {
    refuse_sudo()?;
    let vault = &host.folder().map_err(SystemError::from)?;
    let passphrase = match vault.needs_passphrase().map_err(SystemError::from)? {
        Some(true) => wizard.prompter.passphrase(PassphraseUse::Opening, vault, false)?,
        _ => None,
    };
    let words = wizard.prompter.words(false)?;
    let renewed = Box::pin(async {
        // A mistyped passphrase must not become the new key's passphrase.
        if passphrase.as_ref().map_or(Ok(false), |typed| vault.is_wrong_passphrase(typed))? {
            return Err(SessionError::from(KeyfileError::WrongPassphrase).into());
        }
        let turn = AgentFolder::of(host.home).lock_work(vault).await;
        let _turn = turn.map_err(step("a backup is running: try again after it"))?;
        potluck_engine::session::setup::device_replacement::replace_device_with_phrase(
            host.environment,
            vault,
            words.clone(),
            protection(&passphrase),
        )
        .await?;
        // Delete the separate key that scheduled backups have used, as the twin has it too.
        let nightly = vault.nightly_home();
        if nightly.path().exists() {
            std::fs::remove_dir_all(nightly.path()).map_err(write_error(nightly.path()))?;
        }
        ComputerLineage::reset_for_new_key(vault).map_err(write_error(vault.path()))?;
        record_sheet_shown(vault)
    });
    waiting(host.observer, "the machines to list this computer's new key", renewed).await?;
    host.words.get_or_init(|| words);
    Ok(FoundVault {
        passphrase,
        folders: NightlyBackup::of(vault)?.folders()?,
        locked_out: None,
        has_reported_node: false,
    })
}

/// Opens the vault, revokes the lost computer, and saves its settings and the recovery plan for the agent. `address` is
/// a known node to contact if the user names none.
pub(super) async fn recover<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    address: Option<NodeAddress>,
) -> Result<FoundVault, P::Error> {
    let (session, state, passphrase) = existing_vault::open(host, wizard, options, address).await?;
    let mut found = FoundVault { passphrase, folders: None, locked_out: None, has_reported_node: false };
    let marker = recovery_marker(session.folder());
    let done = Box::pin(plan_recovery(host, wizard, options, (&session, state), &mut found)).await;
    session.close().await;
    done?;
    if marker.exists() {
        std::fs::remove_file(&marker).and_then(|()| durable::sync_name(&marker)).map_err(write_error(&marker))?;
    }
    Ok(found)
}

/// Returns the marker file that exists from the entry of the recovery phrase until the plan is saved. It makes a setup
/// that was interrupted in between resume the recovery.
pub(super) fn recovery_marker(vault: &VaultFolder) -> PathBuf {
    vault.path().join("recovery.begun")
}

/// Runs the part of `recover` that needs the open vault.
async fn plan_recovery<P: Prompter>(
    host: HostContext<'_>,
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    (session, mut state): (&Session, State),
    found: &mut FoundVault,
) -> Result<(), P::Error> {
    let vault = session.folder();
    record_sheet_shown(vault)?;
    if options.recovery.computer.as_deref() != Some("none") && !vault.nightly_profile().exists() {
        durable::replace(&recovery_marker(vault), b"").map_err(write_error(&recovery_marker(vault)))?;
    }

    let lacks_backups = upload_from_copies(host, session, &mut state).await?;
    for warning in staleness_warnings(&state) {
        host.listener.report(SetupEvent::Warning(Message::new("The club may not show your newest backups.", warning)));
    }
    let computers = list_computers(host, session, &state).await?;
    if computers.is_empty() && !options.recovery.is_stolen && options.recovery.computer.is_none() {
        // The only backup may be on nodes that are offline.
        session.history().confirmed_state().await.map_err(step("no backup is found yet"))?;
    }
    let (mut lost, loss) = identify_lost_computer(wizard, &computers, &options.recovery, vault)?;
    let mut is_trusted = true;
    if loss.is_stolen {
        (state, is_trusted) = lock_thief_out(host, session, (&computers, &mut lost), loss.since_ms, found).await?;
    }

    let planned = match &lost {
        Some(lost) => {
            let planning = RecoveryPlanner { session, state: &state, lost, loss: &loss, is_untrusted: !is_trusted };
            Some(Box::pin(planning.get_approval(wizard)).await?)
        }
        None => None,
    };
    // Stop the agent if it is carrying out a plan that is about to change.
    if !matches!(planned, Some(ApprovedRecovery::Unchanged)) && is_recovery_running(host, vault) {
        // Stopping the agent would stop its container, and this command with it.
        if container::is_for_agent() {
            return Err(SystemError::RecoveryRuns.into());
        }
        LocalAgent::of(host.home)?.stop()?;
    }
    // If an earlier replacement is abandoned, its old computer must resume its backups.
    if let Some(begun) = Recovery::unfinished(vault).filter(Recovery::awaits_last_backup)
        && !lost.as_ref().is_some_and(|lost| begun.plan.is_for(lost))
        && let Some(old) = computers.iter().find(|old| begun.plan.is_for(old))
    {
        Box::pin(withdraw_successor(session, &old.devices)).await.map_err(step("the replacement is not called off"))?;
    }
    match planned {
        None => Recovery::cancel(vault).map_err(SystemError::from)?,
        Some(ApprovedRecovery::Unchanged) => found.folders = NightlyBackup::of(vault)?.folders()?,
        Some(ApprovedRecovery::Plan { mut recovery, inherited, takes_commands }) => {
            if let Some(old) = lost.as_ref().filter(|old| loss.still_works && !old.is_revoked) {
                let asked = Box::pin(recovery.ask_for_last_backup(session, old));
                waiting(host.observer, "the machines to note this computer as the successor", asked)
                    .await
                    .map_err(step("the old computer is not replaced yet"))?;
            }
            // Once the plan is saved, no backup starts until the files are restored.
            recovery.write(vault).map_err(step("the plan cannot be saved"))?;
            let handed = lost.iter().try_for_each(|lost| recovery.plan.save_known_disks(vault, lost));
            handed.map_err(step("the list of disks is not saved"))?;
            found.folders = Some(inherited.apply(host, vault, takes_commands)?);
            // Gaps that were accepted in an earlier recovery must not keep this one from fetching those files.
            UserChoices::change(vault, |it| it.accepted.retain(|(kind, _)| *kind != GapKind::Unrecovered))
                .map_err(step("the choices are not saved"))?;
        }
    }

    if let Some(stolen) = lost.as_ref().filter(|_| loss.is_stolen)
        && let Err(why) = Box::pin(note_successor(session, &stolen.devices)).await
    {
        host.listener.report(SetupEvent::Warning(Message::details_only(format!(
            "this computer is not noted as the stolen one's successor: {why}"
        ))));
    }
    // Without a theft, the lost computer's node is reported and its devices are revoked only now, after the approval.
    if !loss.is_stolen {
        let gone = lost.as_ref().filter(|_| !loss.still_works);
        retire_lost_node(host, session, gone).await;
        found.has_reported_node = succession::report_lost_node(host, session, gone, LossKind::Lost).await;
        // A replaced computer still needs its key for one last backup.
        if Recovery::unfinished(vault).is_some_and(|recovery| recovery.awaits_last_backup()) {
            lost = None;
        }
        // If a copy has backups that the cluster lacks, do not revoke yet: nodes would reject them from a revoked
        // device.
        if lacks_backups && let Some(spared) = lost.take() {
            host.listener.report(SetupEvent::Revoked { name: spared.host(), names: Err(SystemError::UnreadBackup) });
        }
        let locks = options.lock.unwrap_or(session.access().lock_status().was_locked);
        revoke_lost_computer(host, session, lost.as_ref(), (locks, &found.passphrase)).await?;
    }
    Ok(())
}

/// Locks the thief out, and rewinds `stolen` to the time when it was last safe. Returns the vault's new state, and
/// whether that computer's remaining backups can be trusted.
async fn lock_thief_out(
    host: HostContext<'_>,
    session: &Session,
    (computers, stolen): (&[LostComputer], &mut Option<LostComputer>),
    since_ms: Option<u64>,
    found: &mut FoundVault,
) -> Result<(State, bool), SystemError> {
    retire_lost_node(host, session, stolen.as_ref()).await;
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
    // Report the node even after a failure: without it, the remaining nodes may form a quorum for the next attempt.
    found.has_reported_node = succession::report_lost_node(host, session, stolen.as_ref(), LossKind::Stolen).await;
    shut_out
}

/// Uploads the backups that exist only in a copy. Returns whether the cluster may still lack some of them.
async fn upload_from_copies(host: HostContext<'_>, session: &Session, state: &mut State) -> Result<bool, SystemError> {
    let mut lacks_backups = false;
    for copy in session.copies().read_from_registered().await {
        let name = human::path(copy.path());
        let text = match waiting(
            host.observer,
            "the club to compare with the copy",
            session.copies().restore_cluster_from(&copy),
        )
        .await
        {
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
        host.listener.report(SetupEvent::Warning(text));
    }
    Ok(lacks_backups)
}

/// Returns whether the agent is working on an unfinished recovery, and so holds the vault's work lock.
fn is_recovery_running(host: HostContext<'_>, vault: &VaultFolder) -> bool {
    Recovery::unfinished(vault).is_some() && AgentFolder::of(host.home).try_lock_work(vault).is_err()
}

/// Lists the vault's other computers, including those whose snapshots a thief has deleted.
async fn list_computers(
    host: HostContext<'_>,
    session: &Session,
    state: &State,
) -> Result<Vec<LostComputer>, SystemError> {
    let all = Box::pin(async {
        let kept = readable_snapshots(session, state, host.observer).await?;
        let device = |kept: &ListedSnapshot| kept.guest.or(kept.snapshot.device);
        // Add the deleted snapshots of those devices that have no snapshot left.
        // An unreadable history must not block the recovery of the snapshots that still exist.
        let mut all = session.history().past().await.forgotten_snapshots(state).await.unwrap_or_default();
        all.retain(|gone| kept.iter().all(|kept| device(kept) != device(gone)));
        all.extend(kept);
        LostComputer::all(session, state, &all).await
    });
    Ok(waiting(host.observer, "the list of your backups", all).await?)
}

/// Returns the stolen computer as it was at `since_ms`, and whether its backups can be trusted.
///
/// A thief can backdate a snapshot, so this relies on the vault's history if that reaches back far enough.
async fn before_theft(
    host: HostContext<'_>,
    (session, state): (&Session, &State),
    stolen: &LostComputer,
    since_ms: Option<u64>,
) -> Result<(LostComputer, bool), SystemError> {
    let mut kept = readable_snapshots(session, state, host.observer).await?;
    let mut is_trusted = false;
    if let Some(since_ms) = since_ms {
        kept.retain(|kept| kept.snapshot.time_ms <= since_ms);
        if let Ok(then) =
            Box::pin(async { session.snapshots(&session.history().past().await.state_at(since_ms).await?).await }).await
        {
            kept.retain(|kept| then.iter().any(|known| known.id == kept.id));
            is_trusted = true;
        }
    }
    let is_stolen_computer = |it: &LostComputer| {
        let has_its_key = !it.devices.is_disjoint(&stolen.devices) && !it.has_twin;
        has_its_key || stolen.backups.iter().any(|kept| kept.id == it.last_backup().id)
    };
    let safe = LostComputer::all(session, state, &kept).await?.into_iter().find(is_stolen_computer);
    Ok((safe.ok_or(SystemError::NoBackupBefore)?, is_trusted))
}

fn summarize(computer: &LostComputer) -> ComputerSummary {
    ComputerSummary {
        name: human::name(computer.host().as_bytes()),
        snapshot: human::short_id(&computer.last_backup().id).into(),
        time_ms: computer.last_backup().snapshot.time_ms,
        bytes: computer.main_backup().snapshot.size(),
        folders: computer.main_backup().snapshot.paths.iter().map(|path| human::name(path)).collect(),
        remark: match computer {
            LostComputer { is_revoked: true, .. } => Some("shut out already"),
            LostComputer { has_twin: true, .. } => Some("shares its key with another one"),
            LostComputer { belongs_to_owner: false, .. } => Some("added with a code, perhaps for somebody else"),
            _ => None,
        },
    }
}

/// Returns the error that asks the user to name one of `computers`.
pub(crate) fn ambiguous_computer_error(computers: &[LostComputer]) -> SystemError {
    let line = |it: ComputerSummary| {
        let remark = it.remark.map(|remark| format!(" ({remark})")).unwrap_or_default();
        format!("\n  {}  {}, of {}, {}{remark}", it.snapshot, it.name, human::date(it.time_ms), human::size(it.bytes))
    };
    SystemError::WhichComputer(computers.iter().map(summarize).map(line).collect())
}

/// Returns the index of the only computer that has this name, or a backup with this id prefix.
pub(crate) fn find_computer(computers: &[LostComputer], name: &str) -> Option<usize> {
    let fits = |at: &usize| computers[*at].backup(name).is_some() || same_name(computers[*at].host(), name);
    let [only] = Vec::from_iter((0..computers.len()).filter(fits))[..] else { return None };
    Some(only)
}

/// Determines which computer is lost, if any, and completes `given` with the user's answers about a theft.
fn identify_lost_computer<P: Prompter>(
    wizard: &Wizard<'_, P>,
    computers: &[LostComputer],
    given: &RecoveryOptions,
    vault: &VaultFolder,
) -> Result<(Option<LostComputer>, RecoveryOptions), P::Error> {
    let all = Vec::from_iter(computers.iter().map(summarize));
    // `Some(None)` means that no computer is lost, and `None` that this is still open.
    let named = match given.computer.as_deref().map(bare) {
        Some(name) if name.eq_ignore_ascii_case("none") => Some(None),
        Some(name) => Some(Some(find_computer(computers, name).ok_or_else(|| ambiguous_computer_error(computers))?)),
        None if computers.is_empty() => Some(None),
        None => given.backup.as_ref().and_then(|id| find_computer(computers, bare(id))).map(Some),
    };
    let may_be_stolen = !given.is_stolen && named != Some(None);
    let has_no_candidates = computers.is_empty() && given.computer.is_none();
    let asks_theft = (may_be_stolen || has_no_candidates) && !given.still_works;
    let (index, loss) = if wizard.is_interactive && (named.is_none() || asks_theft) {
        let validate = |answer: LostComputerAnswer| {
            let typed = answer.last_safe_at.trim();
            let has_time = answer.was_stolen && !typed.is_empty();
            let typed_ms = if has_time { Some(dates::parse(typed).or_else(reject)?) } else { None };
            let index = named.unwrap_or(answer.index);
            if index.is_some_and(|index| index >= computers.len()) {
                return reject("choose one of the computers");
            }
            let is_stolen = given.is_stolen || answer.was_stolen;
            Ok((index, RecoveryOptions { is_stolen, since_ms: given.since_ms.or(typed_ms), ..given.clone() }))
        };
        let question = LostComputerQuestion {
            computers: &all,
            asks_which: named.is_none(),
            asks_theft,
            replaces: given.still_works,
        };
        wizard.ask(|prompter, rejection| prompter.ask_lost_computer(question, rejection), validate)?
    } else if let Some(index) = named {
        (index, given.clone())
    } else if let Some(index) =
        Recovery::unfinished(vault).and_then(|begun| computers.iter().position(|it| begun.plan.is_for(it)))
    {
        (Some(index), given.clone())
    } else {
        // Assume that the only other computer is the lost one, unless this computer already has backups of its own: the
        // other one may then still be in use.
        let is_new = !vault.nightly_profile().exists() || Recovery::is_pending(vault);
        match computers {
            [only] if is_new && (only.belongs_to_owner || only.is_revoked) => (Some(0), given.clone()),
            _ => return Err(ambiguous_computer_error(computers).into()),
        }
    };
    Ok((index.map(|index| computers[index].clone()), loss))
}
