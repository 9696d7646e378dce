//! Removes an erased path (`--erase`) from all of a vault's *stagings* on this computer. A staging is the folder in
//! which one mount keeps its uncommitted (*staged*) changes, in a journal.
//!
//! 1. `PausedStagings::pause` pauses all uploads, so that no erased byte is uploaded again.
//! 2. The caller erases the path from the vault.
//! 3. `PausedStagings::remove` removes the path from each staging, and uploads the other changes. That deletes the
//!    journals that held the erased bytes.
//!
//! A staging that another process holds is reached through its socket. Any other is locked by this process. A
//! `LivePath` is the erased path as it applies to the vault's live files.

use std::io;

use potluck_engine::erase::LivePath;
use potluck_engine::human;
use potluck_engine::session::Session;
use potluck_engine::volume::settings::VolumeSettings;
use potluck_engine::volume::staging::{Staging, UploadScope};
use tokio::sync::mpsc;

use super::control::{ControlConnection, ControlRequest};
use super::erase_protocol::{EraseReply, EraseRequest, Removal, call};
use super::error::MountError;
use super::events::EVENTS_LIMIT;
use super::server::StagingServer;
use super::staging_folder::{RequestOutcome, StagingFolder};

/// How many attempts are made to reach a staging. The process that holds it may be about to exit.
const MAX_ATTEMPTS: usize = 3;

/// The result of erasing a path from the stagings.
#[derive(Default)]
pub(crate) struct StagingsErased {
    /// Changes were staged, and some may have been uploaded.
    pub(crate) had_changes: bool,
    /// Warnings about where bytes of the path may remain.
    pub(crate) warnings: Vec<String>,
}

/// Who holds a staging's lock.
enum Holder {
    /// Another process, with the connection to it and its reply to the first request.
    Process(ControlConnection, EraseReply),
    ThisProcess(Box<Staging>),
}

/// Sends a first request to the process that holds a staging. If there is none, locks the staging.
async fn ask_holder_or_lock(staging_folder: &StagingFolder, request: &EraseRequest) -> Result<Holder, MountError> {
    let mut pid = 0;
    for _ in 0..MAX_ATTEMPTS {
        match staging_folder.request_or_lock(ControlRequest::Status, |_| {}).await? {
            RequestOutcome::Locked(staging) => return Ok(Holder::ThisProcess(staging)),
            RequestOutcome::Answered(report) => pid = report.pid.unwrap_or_default(),
        }
        if let Ok(mut connection) = ControlConnection::connect(staging_folder.path()).await
            && connection.send(&ControlRequest::Erase).await.is_ok()
            && let Ok(reply) = call(&mut connection, request).await
        {
            return Ok(Holder::Process(connection, reply));
        }
    }
    // The holder answers `Status` but not `Erase`, as a mount of an earlier version does.
    Err(MountError::AlreadyMounted(staging_folder.mountpoint().into(), pid))
}

/// Lists the staging folders of the session's vault.
fn staging_folders(session: &Session) -> Result<Vec<StagingFolder>, MountError> {
    let mut staging_folders = StagingFolder::all(session.folder())?;
    staging_folders.retain(|staging_folder| staging_folder.is_for(session.vault_id()));
    Ok(staging_folders)
}

/// Whether any staging has a change to this path.
pub(crate) async fn is_staged(session: &Session, path: &LivePath) -> Result<bool, MountError> {
    for staging_folder in staging_folders(session)? {
        let has_changes = match ask_holder_or_lock(&staging_folder, &EraseRequest::Find(path.key().into())).await? {
            Holder::Process(_, reply) => matches!(reply, EraseReply::Found { has_changes: true }),
            Holder::ThisProcess(staging) => staging.has_changes_to(path),
        };
        if has_changes {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The stagings of a vault. None of them uploads anything until this is dropped.
pub(crate) struct PausedStagings(Vec<(StagingFolder, Holder)>);

impl PausedStagings {
    /// Pauses all stagings, and waits for their running uploads to end.
    pub(crate) async fn pause(session: &Session) -> Result<Self, MountError> {
        let mut paused = Vec::new();
        for staging_folder in staging_folders(session)? {
            let holder = ask_holder_or_lock(&staging_folder, &EraseRequest::Pause).await?;
            paused.push((staging_folder, holder));
        }
        Ok(Self(paused))
    }

    /// Removes a path that has been erased from the vault. A failure in one staging does not stop the others.
    pub(crate) async fn remove(self, session: &Session, path: &LivePath) -> Result<StagingsErased, MountError> {
        let remove = async |(staging_folder, holder): (StagingFolder, Holder)| {
            let removal = match holder {
                Holder::Process(connection, _) => {
                    remove_through(connection, path).await.map_err(MountError::at(staging_folder.path()))
                }
                Holder::ThisProcess(staging) => {
                    Box::pin(remove_from_leftover(session, &staging_folder, *staging, path)).await
                }
            };
            (staging_folder, removal)
        };
        let mut erased = StagingsErased::default();
        for (staging_folder, removal) in futures_util::future::join_all(self.0.into_iter().map(remove)).await {
            let removal = removal?;
            erased.had_changes |= removal.had_changes;
            if let Some(why) = removal.upload_failure {
                erased.warnings.push(format!(
                    "Its bytes may stay on this computer's disk until the other changes made in {} are uploaded: \
                     {why}.",
                    human::path(staging_folder.mountpoint())
                ));
            }
            if staging_folder.corrupt_journal_warning().is_some() {
                let folder = human::path(staging_folder.path());
                erased.warnings.push(format!("Its bytes may also be in {folder}/*.kept, which only you may remove."));
            }
        }
        Ok(erased)
    }
}

/// Has the process that holds a staging remove the path.
async fn remove_through(mut connection: ControlConnection, path: &LivePath) -> io::Result<Removal> {
    match call(&mut connection, &EraseRequest::Remove(path.key().into())).await? {
        EraseReply::Removed(removal) => Ok(removal),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Removes a path from a staging that a mount has left behind.
async fn remove_from_leftover(
    session: &Session,
    staging_folder: &StagingFolder,
    staging: Staging,
    path: &LivePath,
) -> Result<Removal, MountError> {
    // Without changes, opening the staging has already deleted the journal.
    if staging.pending_changes().changes == 0 {
        return Ok(Removal { had_changes: false, upload_failure: None });
    }
    if let Err(error) = session.offline().reopen_cache() {
        tracing::debug!(%error, "the other changes are uploaded without the cache");
    }
    let state = session.state().await?;
    let (sender, mut events) = mpsc::channel(EVENTS_LIMIT);
    let mut ignore_event = |_| {};
    let server = StagingServer::start(
        (session, &state),
        VolumeSettings::default(),
        staging_folder,
        staging,
        sender,
        &mut ignore_event,
    )
    .await?;
    let removed = server.volume().remove_erased(path).await;
    removed.map_err(|error| MountError::Io(staging_folder.path().into(), io::Error::other(error)))?;
    let uploaded = server.run_final_upload(UploadScope::All, &mut events, &mut ignore_event).await;
    let upload_failure = uploaded.as_ref().err().map(ToString::to_string);
    // Any remaining changes stay staged, and the caller's warning says so.
    let _ = server.finish(uploaded).await;
    Ok(Removal { had_changes: true, upload_failure })
}
