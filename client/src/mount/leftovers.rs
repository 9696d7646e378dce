//! Uploads the changes that an ended mount has left in its staging folder.

use std::time::Duration;

use potluck_engine::ExitCode;
use potluck_engine::os::mount_table;
use potluck_engine::session::Session;
use potluck_engine::volume::settings::Settings;
use potluck_engine::volume::staging::{Scope, Staging};
use potluck_engine::volume::takeover::Takeover;
use tokio::sync::mpsc;

use super::control::Request;
use super::error::MountError;
use super::keeper::Keeper;
use super::news::{EVENTS_LIMIT, News};
use super::place::{Claim, Place};

/// The first and the longest pause between attempts in the background.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// Makes one attempt to upload all that is staged. It gives way to a new mount ([`MountError::Yielded`]).
pub async fn upload(
    session: &Session,
    place: &Place,
    staging: Staging,
    tell: impl FnMut(News),
) -> Result<(), MountError> {
    upload_as(Scope::All, session, (place, staging), tell).await
}

/// Like [`upload`], with zeros in the place of the stored parts that are lost.
pub async fn upload_accepting_loss(
    session: &Session,
    place: &Place,
    staging: Staging,
    tell: impl FnMut(News),
) -> Result<(), MountError> {
    upload_as(Scope::AcceptLoss, session, (place, staging), tell).await
}

async fn upload_as(
    scope: Scope,
    session: &Session,
    (place, staging): (&Place, Staging),
    mut tell: impl FnMut(News),
) -> Result<(), MountError> {
    let state = session.state().await?;
    let (sender, mut events) = mpsc::channel(EVENTS_LIMIT);
    if let Err(error) = session.offline().reopen_cache() {
        tell(News::Uncached(error.to_string()));
    }
    let keeper = Keeper::start((session, &state), Settings::default(), place, staging, sender, &mut tell).await?;
    let uploaded = keeper.drain(scope, &mut events, &mut tell).await;
    keeper.finish(uploaded).await
}

/// Commits the changes that were staged for the `old` vault to the `new` one, into which that has been moved. Then it
/// removes the staging folder.
pub(crate) async fn upload_to_successor(
    old: &Session,
    new: &Session,
    place: &Place,
    staging: Staging,
    request: Request,
    mut tell: impl FnMut(News),
) -> Result<(), MountError> {
    if !place.is_for(old.vault_id()) {
        return Err(MountError::Foreign(place.folder().into()));
    }
    if let Some(remains) = place.remains() {
        return Err(MountError::Told(remains, ExitCode::Damaged.number()));
    }
    if let Err(error) = old.offline().reopen_cache() {
        tell(News::Uncached(error.to_string()));
    }
    let scope = if request == Request::AcceptLoss { Scope::AcceptLoss } else { Scope::All };
    let takeover = Takeover::open(old, staging).await?;
    takeover.commit(new, scope).await?.into_iter().map(News::Event).for_each(tell);
    place.discard(takeover.into_staging()?).await
}

/// Uploads every staging folder that has no process, and removes the empty ones. Tries until all are done.
pub(super) async fn upload_all(session: Session, news: mpsc::Sender<News>) {
    let mut pause = FIRST_PAUSE;
    loop {
        let tell = |told| match told {
            News::Progress(_) => {}
            News::Resumed(..) if pause > FIRST_PAUSE => {}
            // The queue is full only if nobody reads the mount's output.
            told => _ = news.try_send(told),
        };
        let mut failures = Vec::new();
        let places = Place::all(session.folder()).map_err(|error| failures.push(error)).unwrap_or_default();
        for place in places {
            let done = match place.claim(Request::Status, |_| {}).await {
                Ok(Claim::Held(staging)) if staging.waiting().changes == 0 => {
                    tell(News::Torn(place.clone(), staging.torn()));
                    // `potluck umount` looks for the folder of a dead mount.
                    let is_mounted = mount_table::all().iter().any(|mount| mount.path == place.mountpoint());
                    if is_mounted || place.remains().is_some() {
                        continue;
                    }
                    place.discard(*staging).await
                }
                Ok(Claim::Held(staging)) => upload(&session, &place, *staging, tell).await,
                other => other.map(drop),
            };
            failures.extend(done.err().filter(|error| !matches!(error, MountError::Yielded)));
        }
        if failures.is_empty() {
            return;
        }
        failures.iter().for_each(|error| tell(News::Stuck(error.to_string())));
        session.cluster().pause(pause).await;
        pause = LONGEST_PAUSE.min(pause * 2);
    }
}
