//! Uploads the changes that a mount has left behind, because it crashed or was offline when it ended.
//! `potluck mount --flush` calls this, and every running mount does so in the background.
//!
//! A mount *stages* its uncommitted changes in a journal in its *staging folder*. A `StagingFolder` is only the
//! location of such a folder, whereas a `Staging` is its opened journal, and holds the folder's lock.

use std::time::Duration;

use potluck_engine::ExitCode;
use potluck_engine::os::mount_table;
use potluck_engine::session::Session;
use potluck_engine::volume::settings::VolumeSettings;
use potluck_engine::volume::staging::{Staging, UploadScope};
use potluck_engine::volume::takeover::Takeover;
use potluck_sys::backoff::Backoff;
use tokio::sync::mpsc;

use super::control::ControlRequest;
use super::error::MountError;
use super::events::{EVENTS_LIMIT, MountEvent};
use super::server::StagingServer;
use super::staging_folder::StagingFolder;

/// The first and the longest delay between two attempts in the background.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Makes one attempt to upload the changes in `scope` from `staging`, the opened journal of `staging_folder`. A new
/// mount may claim the folder meanwhile, which ends the attempt with [`MountError::Superseded`].
pub(crate) async fn upload(
    session: &Session,
    staging_folder: &StagingFolder,
    staging: Staging,
    scope: UploadScope,
    mut notify: impl FnMut(MountEvent),
) -> Result<(), MountError> {
    let state = session.state().await?;
    let (sender, mut events) = mpsc::channel(EVENTS_LIMIT);
    if let Err(error) = session.offline().reopen_cache() {
        notify(MountEvent::CacheUnavailable(error.to_string()));
    }
    // The server answers other commands, such as `mount --status`, while the upload runs.
    let server = StagingServer::start(
        (session, &state),
        VolumeSettings::default(),
        staging_folder,
        staging,
        sender,
        &mut notify,
    )
    .await?;
    let upload_result = server.run_final_upload(scope, &mut events, &mut notify).await;
    server.finish(upload_result).await
}

/// Commits the changes that were staged for the vault of `old_session` to the `new` vault, into which the member has
/// since moved the files. Then removes the staging folder. With the request `AcceptLoss`, parts of files that only the
/// old vault had become zeros. With any other request, only intact files are uploaded.
pub(crate) async fn upload_to_successor(
    old_session: &Session,
    new: &Session,
    staging_folder: &StagingFolder,
    staging: Staging,
    request: ControlRequest,
    mut notify: impl FnMut(MountEvent),
) -> Result<(), MountError> {
    if !staging_folder.is_for(old_session.vault_id()) {
        return Err(MountError::OtherVault(staging_folder.path().into()));
    }
    if let Some(warning) = staging_folder.corrupt_journal_warning() {
        // `Remote` is the only error that carries a free message with an exit code.
        return Err(MountError::Remote(warning, ExitCode::Damaged.number()));
    }
    if let Err(error) = old_session.offline().reopen_cache() {
        notify(MountEvent::CacheUnavailable(error.to_string()));
    }
    let scope = if request == ControlRequest::AcceptLoss { UploadScope::AcceptLoss } else { UploadScope::All };
    let takeover = Takeover::open(old_session, staging).await?;
    for event in takeover.commit(new, scope).await? {
        notify(MountEvent::Event(event));
    }
    staging_folder.discard(takeover.into_staging()?).await
}

/// Uploads every staging folder that no process holds, and removes the empty ones. Retries until all are done.
pub(super) async fn upload_all(session: Session, event_sender: mpsc::Sender<MountEvent>) {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        let is_retry = backoff.taken() > 0;
        let notify = |event| match event {
            MountEvent::Progress(_) => {}
            // Announce each folder only on the first attempt.
            MountEvent::Resumed(..) if is_retry => {}
            // The channel is only full if nobody reads the mount's output.
            event => _ = event_sender.try_send(event),
        };
        let failures = upload_each_once(&session, notify).await;
        if failures.is_empty() {
            return;
        }
        for error in &failures {
            notify(MountEvent::LeftoverUploadFailed(error.to_string()));
        }
        session.cluster().back_off(backoff.next_delay()).await;
    }
}

/// Makes one attempt for each of the vault's staging folders, and returns the failures.
async fn upload_each_once(session: &Session, notify: impl Fn(MountEvent) + Copy) -> Vec<MountError> {
    let staging_folders = match StagingFolder::all(session.folder()) {
        Ok(staging_folders) => staging_folders,
        Err(error) => return vec![error],
    };
    let mut failures = Vec::new();
    for staging_folder in staging_folders {
        match upload_or_remove(session, &staging_folder, notify).await {
            // After `Superseded`, a new mount has the folder and uploads it.
            Ok(()) | Err(MountError::Superseded) => {}
            Err(error) => failures.push(error),
        }
    }
    failures
}

/// Uploads one staging folder, or removes it if it has no changes. Does nothing if another process holds it.
async fn upload_or_remove(
    session: &Session,
    staging_folder: &StagingFolder,
    notify: impl Fn(MountEvent),
) -> Result<(), MountError> {
    let Some(staging) = staging_folder.try_lock().await? else { return Ok(()) };
    if staging.pending_changes().changes > 0 {
        return upload(session, staging_folder, staging, UploadScope::All, notify).await;
    }
    // Report any bytes at the journal's end that a crash has left incomplete.
    notify(MountEvent::StagingOpened(staging_folder.clone(), staging.torn_bytes()));
    // Keep the folder of a crashed mount that is still in the mount table, because `potluck umount` looks for it.
    let is_mounted = mount_table::all().iter().any(|mount| mount.path == staging_folder.mountpoint());
    // Also keep the files of a corrupt journal, which only the user may remove.
    if is_mounted || staging_folder.corrupt_journal_warning().is_some() {
        return Ok(());
    }
    staging_folder.discard(staging).await
}
