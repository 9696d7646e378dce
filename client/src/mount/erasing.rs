//! Removes an erased path from all stagings of a vault on this computer.
//!
//! The order is: pause all uploads, erase the path from the vault, remove it from each staging, and upload the rest. So
//! no erased byte is uploaded on the way, and the journals that held those bytes are deleted. A staging with a process
//! is reached through its socket, and any other is locked.

use std::io;

use potluck_engine::erase::LivePath;
use potluck_engine::human;
use potluck_engine::session::Session;
use potluck_engine::volume::settings::Settings;
use potluck_engine::volume::staging::{Scope, Staging};
use tokio::sync::mpsc;

use super::control::{Line, Request};
use super::erase_protocol::{Outcome, Removal, Step, call};
use super::error::MountError;
use super::keeper::Keeper;
use super::news::EVENTS_LIMIT;
use super::place::{Claim, Place};

/// How often a staging is claimed. Its process may be just about to end.
const ATTEMPTS: usize = 3;

/// What erasing has done to the stagings.
#[derive(Default)]
pub(crate) struct StagingsErased {
    /// Changes were waiting, and some may have been uploaded.
    pub(crate) had_changes: bool,
    /// Sentences on where bytes of the path may remain.
    pub(crate) warnings: Vec<String>,
}

enum Holder {
    /// Another process, with its answer to the first step.
    Process(Line, Outcome),
    ThisProcess(Box<Staging>),
}

/// Has a staging's process take a first step, or else locks the staging.
async fn reach(place: &Place, step: &Step) -> Result<Holder, MountError> {
    let mut pid = 0;
    for _ in 0..ATTEMPTS {
        match place.claim(Request::Status, |_| {}).await? {
            Claim::Held(staging) => return Ok(Holder::ThisProcess(staging)),
            Claim::Answered(report) => pid = report.pid.unwrap_or_default(),
        }
        if let Ok(mut line) = Line::dial(place.folder()).await
            && line.send(&Request::Erase).await.is_ok()
            && let Ok(outcome) = call(&mut line, step).await
        {
            return Ok(Holder::Process(line, outcome));
        }
    }
    // A mount of an earlier version does not know the request.
    Err(MountError::Served(place.mountpoint().into(), pid))
}

fn places(session: &Session) -> Result<Vec<Place>, MountError> {
    let mut places = Place::all(session.folder())?;
    places.retain(|place| place.is_for(session.vault_id()));
    Ok(places)
}

/// Whether a change to this path waits in any staging.
pub(crate) async fn is_staged(session: &Session, path: &LivePath) -> Result<bool, MountError> {
    for place in places(session)? {
        let has_changes = match reach(&place, &Step::Find(path.key().into())).await? {
            Holder::Process(_, outcome) => matches!(outcome, Outcome::Found { has_changes: true }),
            Holder::ThisProcess(staging) => staging.has_changes_to(path),
        };
        if has_changes {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The stagings of a vault. None of them uploads anything while this exists.
pub(crate) struct PausedStagings(Vec<(Place, Holder)>);

impl PausedStagings {
    /// Waits for the end of running uploads.
    pub(crate) async fn pause(session: &Session) -> Result<Self, MountError> {
        let mut paused = Vec::new();
        for place in places(session)? {
            let holder = reach(&place, &Step::Pause).await?;
            paused.push((place, holder));
        }
        Ok(Self(paused))
    }

    /// Removes a path that has been erased from the vault. A failure in one staging keeps it from no other.
    pub(crate) async fn remove(self, session: &Session, path: &LivePath) -> Result<StagingsErased, MountError> {
        let remove = async |(place, holder): (Place, Holder)| {
            let removal = match holder {
                Holder::Process(line, _) => remove_through(line, path).await.map_err(MountError::at(place.folder())),
                Holder::ThisProcess(staging) => Box::pin(remove_left(session, &place, *staging, path)).await,
            };
            (place, removal)
        };
        let mut erased = StagingsErased::default();
        for (place, removal) in futures_util::future::join_all(self.0.into_iter().map(remove)).await {
            let removal = removal?;
            erased.had_changes |= removal.had_changes;
            erased.warnings.extend(removal.upload_failure.map(|why| {
                format!(
                    "Its bytes may stay on this computer's disk until the other changes made in {} are uploaded: {why}.",
                    human::path(place.mountpoint())
                )
            }));
            if place.remains().is_some() {
                let folder = human::path(place.folder());
                erased.warnings.push(format!("Its bytes may also be in {folder}/*.kept, which only you may remove."));
            }
        }
        Ok(erased)
    }
}

async fn remove_through(mut line: Line, path: &LivePath) -> io::Result<Removal> {
    match call(&mut line, &Step::Remove(path.key().into())).await? {
        Outcome::Removed(removal) => Ok(removal),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Removes a path from the staging that an ended mount has left.
async fn remove_left(
    session: &Session,
    place: &Place,
    staging: Staging,
    path: &LivePath,
) -> Result<Removal, MountError> {
    // Opening it has deleted the journal already.
    if staging.waiting().changes == 0 {
        return Ok(Removal { had_changes: false, upload_failure: None });
    }
    if let Err(error) = session.offline().reopen_cache() {
        tracing::debug!(%error, "the other changes are uploaded without the cache");
    }
    let state = session.state().await?;
    let (sender, mut events) = mpsc::channel(EVENTS_LIMIT);
    let keeper = Keeper::start((session, &state), Settings::default(), place, staging, sender, &mut drop).await?;
    let removed = keeper.volume().remove_erased(path).await;
    removed.map_err(|error| MountError::Io(place.folder().into(), io::Error::other(error)))?;
    let uploaded = keeper.drain(Scope::All, &mut events, &mut drop).await;
    let upload_failure = uploaded.as_ref().err().map(ToString::to_string);
    // What is left stays staged, and the warning says so.
    let _ = keeper.finish(uploaded).await;
    Ok(Removal { had_changes: true, upload_failure })
}
