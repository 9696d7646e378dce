//! Uploads the changes that a mount has left in its *staging folder*, the local journal of its uncommitted (*staged*)
//! changes, because it crashed or was offline when it ended. `potluck mount --flush` calls this, and every running
//! mount does so in the background.

use std::time::Duration;

use potluck_engine::ExitCode;
use potluck_engine::os::mount_table;
use potluck_engine::session::Session;
use potluck_engine::volume::settings::VolumeSettings;
use potluck_engine::volume::staging::{Staging, UploadScope};
use potluck_engine::volume::takeover::Takeover;
use tokio::sync::mpsc;

use super::control::ControlRequest;
use super::error::MountError;
use super::events::{EVENTS_LIMIT, MountEvent};
use super::server::StagingServer;
use super::staging_folder::{Claim, StagingFolder};

/// The first and the longest delay between two attempts in the background.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Makes one attempt to upload the changes in `scope` from `staging`, the opened and locked folder `place`. A new mount
/// may take over ([`MountError::Yielded`]).
pub(crate) async fn upload(
    session: &Session,
    place: &StagingFolder,
    staging: Staging,
    scope: UploadScope,
    mut notify: impl FnMut(MountEvent),
) -> Result<(), MountError> {
    let state = session.state().await?;
    let (sender, mut events) = mpsc::channel(EVENTS_LIMIT);
    if let Err(error) = session.offline().reopen_cache() {
        notify(MountEvent::Uncached(error.to_string()));
    }
    let keeper =
        StagingServer::start((session, &state), VolumeSettings::default(), place, staging, sender, &mut notify).await?;
    let uploaded = keeper.drain(scope, &mut events, &mut notify).await;
    keeper.finish(uploaded).await
}

/// Commits the changes that were staged for the `old` vault to the `new` vault that has replaced it. Then removes the
/// staging folder. If `request` is `AcceptLoss`, parts of files that only the old vault had become zeros.
pub(crate) async fn upload_to_successor(
    old: &Session,
    new: &Session,
    place: &StagingFolder,
    staging: Staging,
    request: ControlRequest,
    mut notify: impl FnMut(MountEvent),
) -> Result<(), MountError> {
    if !place.is_for(old.vault_id()) {
        return Err(MountError::Foreign(place.folder().into()));
    }
    if let Some(remains) = place.remains_warning() {
        return Err(MountError::Remote(remains, ExitCode::Damaged.number()));
    }
    if let Err(error) = old.offline().reopen_cache() {
        notify(MountEvent::Uncached(error.to_string()));
    }
    let scope = if request == ControlRequest::AcceptLoss { UploadScope::AcceptLoss } else { UploadScope::All };
    let takeover = Takeover::open(old, staging).await?;
    for event in takeover.commit(new, scope).await? {
        notify(MountEvent::Event(event));
    }
    place.discard(takeover.into_staging()?).await
}

/// Uploads every staging folder that no process holds, and removes the empty ones. Retries until all are done.
pub(super) async fn upload_all(session: Session, news: mpsc::Sender<MountEvent>) {
    let mut pause = MIN_RETRY_DELAY;
    loop {
        let notify = |event| match event {
            MountEvent::Progress(_) => {}
            // Announce each folder only on the first attempt.
            MountEvent::Resumed(..) if pause > MIN_RETRY_DELAY => {}
            // The channel is only full if nobody reads the mount's output.
            event => _ = news.try_send(event),
        };
        let mut failures = Vec::new();
        let places = StagingFolder::all(session.folder()).unwrap_or_else(|error| {
            failures.push(error);
            Vec::new()
        });
        for place in places {
            let done = match place.claim(ControlRequest::Status, |_| {}).await {
                Ok(Claim::Held(staging)) if staging.pending_changes().changes == 0 => {
                    notify(MountEvent::Torn(place.clone(), staging.torn_bytes()));
                    // Keep the folder of a crashed mount that is still in the mount table, because `potluck umount`
                    // looks for it. Also keep the remains of a corrupt journal.
                    let is_mounted = mount_table::all().iter().any(|mount| mount.path == place.mountpoint());
                    if is_mounted || place.remains_warning().is_some() {
                        continue;
                    }
                    place.discard(*staging).await
                }
                Ok(Claim::Held(staging)) => upload(&session, &place, *staging, UploadScope::All, notify).await,
                other => other.map(drop),
            };
            match done {
                Ok(()) | Err(MountError::Yielded) => {}
                Err(error) => failures.push(error),
            }
        }
        if failures.is_empty() {
            return;
        }
        for error in &failures {
            notify(MountEvent::Stuck(error.to_string()));
        }
        session.cluster().back_off(pause).await;
        pause = MAX_RETRY_DELAY.min(pause * 2);
    }
}
