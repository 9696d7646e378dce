//! Revokes the devices of a lost or stolen computer during a recovery, and locks the vault on the new computer.
//!
//! To *lock* a computer is to remove the recovery phrase from it, which leaves only its own revocable device key. To
//! *lock out* a thief is to revoke the stolen devices and rotate the vault's keys. A `PendingRevocation` is a file that
//! records an unfinished revocation, so that the agent can complete it.

use potluck_engine::message::Message;
use potluck_engine::recovery::{LostComputer, PendingRevocation};
use potluck_engine::session::{Session, SessionError};
use potluck_engine::tasks::theft::{LockOutReport, PhraseExposure, TheftResponse};
use potluck_engine::tasks::waiting;

use crate::system::error::{SystemError, step, step_with};
use crate::system::host::{HostContext, Passphrase, SetupEvent};
use crate::system::join::protection;

fn thief_not_locked_out() -> Message {
    Message::new(
        "Your backups are found, but the thief is NOT shut out yet. If the stolen computer gave space, ask the founder to \
         retire its machine. Then try again.",
        "your backups are found, but the thief is NOT shut out yet. If the stolen machine is missed, the founder runs \
         'potluck node lost NAME'. Then do this again",
    )
}

const UNSAVED: &str = "the note to shut the lost computer out cannot be kept";

/// Revokes a computer that was lost but not stolen, and then locks this one if `locks` is set. The agent retries
/// failures.
pub(super) async fn revoke_lost_computer(
    host: HostContext<'_>,
    session: &Session,
    lost: Option<&LostComputer>,
    (locks, passphrase): (bool, &Passphrase),
) -> Result<(), SystemError> {
    let vault = session.folder();
    let earlier = PendingRevocation::read(vault).map_err(step(UNSAVED))?;
    if lost.is_none() && earlier.is_none() {
        return if locks { lock(host, session, passphrase, false).await } else { Ok(()) };
    }
    let mut task = earlier.unwrap_or_default();
    if let Some(lost) = lost {
        task.add(lost);
    }
    task.lock_afterwards = locks;
    task.write(vault).map_err(step(UNSAVED))?;

    let name = lost.map_or("the lost computer", LostComputer::host);
    let names = waiting(host.observer, "the machines to shut the lost computer out", Box::pin(task.revoke(session)));
    let names = names.await.map_err(SystemError::from).and_then(|names| names.ok_or(SystemError::UnreadBackup));
    let is_revoked = names.is_ok();
    // The agent can retry only while the recovery phrase is on this computer, and no passphrase protects it.
    let agent_has_words = || passphrase.is_none() && session.access().lock_status().has_secret;
    match names {
        Err(why) if agent_has_words() => {
            host.listener.report(SetupEvent::RevocationDeferred { name, why });
            return Ok(());
        }
        names => host.listener.report(SetupEvent::Revoked { name, names }),
    }
    if locks {
        lock(host, session, passphrase, false).await?;
    }
    let agent_must_lock = locks && agent_has_words();
    if is_revoked && !agent_must_lock { PendingRevocation::clear(vault).map_err(step(UNSAVED)) } else { Ok(()) }
}

/// Removes the lost computer's node from the ring of a two-node cluster, which could not accept writes otherwise.
pub(super) async fn retire_lost_node(host: HostContext<'_>, session: &Session, lost: Option<&LostComputer>) {
    // Old backups do not record whether the computer had a node. A node that was only offline rejoins when it starts.
    if lost.is_some_and(|lost| lost.setup.as_ref().is_none_or(|(setup, _)| setup.has_node != Some(false))) {
        let retired = Box::pin(session.own_node().retire_in_cluster_of_two(host.environment));
        let retired = waiting(host.observer, "your friend's machine to go on alone", retired).await;
        if let Some(result) = retired.transpose() {
            host.listener.report(SetupEvent::NodeRetired(result));
        }
    }
}

/// Removes the recovery phrase from this computer. After a theft, this must happen before the keys are rotated.
pub(super) async fn lock(
    host: HostContext<'_>,
    session: &Session,
    passphrase: &Passphrase,
    is_stolen: bool,
) -> Result<(), SystemError> {
    let locked = Box::pin(session.access().lock(protection(passphrase)));
    match waiting(host.observer, "the machines to list this computer", locked).await {
        Ok(()) => {}
        // Only warn if there was no theft, or if just the quorum is missing and the vault was locked before: the nodes
        // that are online can still accept the revocations.
        Err(why)
            if !is_stolen
                || (matches!(why, SessionError::NoQuorum(_)) && session.access().lock_status().was_locked) =>
        {
            host.listener.report(SetupEvent::NotLocked(why));
        }
        Err(why) => return Err(step_with(thief_not_locked_out())(why)),
    }
    Ok(())
}

/// Revokes the `stolen` computer's devices. If it is `None` because it has no backup, revokes each of the owner's
/// devices that belongs to none of `computers`. `since_ms` is when the stolen computer was last safe.
pub(super) async fn lock_out(
    host: HostContext<'_>,
    session: &Session,
    (computers, stolen): (&[LostComputer], Option<&LostComputer>),
    since_ms: Option<u64>,
) -> Result<LockOutReport, SystemError> {
    let out = Box::pin(async {
        let theft = TheftResponse::survey(session).await?;
        let names = theft.devices().filter(|device| {
            let has = |computer: &LostComputer| computer.devices.contains(&device.cert.device());
            stolen.map_or(TheftResponse::is_likely_owners(device) && !computers.iter().any(has), has)
        });
        let names = names.map(|device| device.name.clone()).collect();
        theft.lock_out(names, since_ms, host.observer).await
    });
    let mut out = out.await.map_err(step_with(thief_not_locked_out()))?;
    let exposure =
        waiting(host.observer, "a search of the vault for its words", Box::pin(PhraseExposure::search(session))).await;
    out.secret_exposed |= exposure.as_ref().is_ok_and(|found| !found.files.is_empty());
    host.listener.report(SetupEvent::ExposureSearched { exposure, knows_time: since_ms.is_some() });
    Ok(out)
}
