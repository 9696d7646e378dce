//! Opens the vault for a mount, and finds the state to show: the cluster's, or this machine's last one.

use std::path::Path;
use std::time::Duration;

use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::{Session, SessionError, State};
use potluck_engine::tasks::selection::pick;
use potluck_engine::tasks::waiting;
use zeroize::Zeroizing;

use crate::cli::context::Context;
use crate::cli::options::{Options, Which};
use crate::mount::{Mountpoint, Place, Settings, Shows, new_conflicts, note_conflicts};

/// How long a mount that has the cluster looks for the conflict copies that were made while it was not running.
const LOOKING_BACK: Duration = Duration::from_secs(3);

/// A session, and why it has no cluster.
pub(super) type Opened = (Session, Option<SessionError>);

/// Opens the vault also without the cluster, and for commits on a full disk.
pub(super) async fn open(context: &Context<'_>, passphrase: Option<Zeroizing<String>>) -> anyhow::Result<Opened> {
    if !context.options.sources.is_empty() {
        return Ok((context.open_with(passphrase).await?, None));
    }
    let passphrase = passphrase.as_ref().map(|text| text.as_str());
    let open = Session::open_anyway(&context.environment, context.folder()?.frugal(), passphrase);
    let (session, cut_off) = waiting(context.screen, "any node of the cluster to answer", open).await?;
    context.tell_of_end(&session);
    context.tell_of_clock(&session);
    Ok((session, cut_off))
}

/// Like [`open`], for any vault on this computer.
pub(super) async fn open_folder(context: &Context<'_>, vault: &VaultFolder) -> anyhow::Result<Opened> {
    let options = Options { vault: Some(vault.name().into()), ..context.options.clone() };
    let context = Context::new(options, context.screen)?;
    open(&context, context.passphrase()?).await
}

/// The state to show, and the reason if that allows no changes.
pub(super) async fn state(
    context: &Context<'_>,
    (session, cut_off): (&Session, Option<SessionError>),
    path: &Path,
    (settings, which): (&Settings, &Which),
) -> anyhow::Result<(State, Option<&'static str>)> {
    // What is read from here on serves the next start. The mount itself warns if there is no cache.
    let _ = session.offline().cache_on_disk(settings.staging_limit);
    let why = match cut_off {
        Some(why) => why,
        None => match newest(context, session, settings, which).await.map_err(anyhow::Error::downcast) {
            Ok(state) => return Ok((state, None)),
            Err(Ok(why @ (SessionError::NoQuorum(_) | SessionError::Read(_)))) => why,
            Err(other) => return Err(other.map_or_else(|other| other, Into::into)),
        },
    };
    if which.certain || which.at.is_some() {
        return Err(why.into());
    }
    let Some(mut state) = session.offline().last_state().await else {
        let place = Place::of(session.folder(), Mountpoint::named(path)?.path());
        if settings.shows != Shows::Files || !place.folder().exists() || place.report().await?.waiting.changes == 0 {
            return Err(why.into());
        }
        context.screen.warn(format!("the mount is offline, and shows only the changes that wait here: {why}"));
        return Ok((session.offline().blank_state().await?, Some("this machine has no state of the vault")));
    };
    context.screen.warn(format!(
        "the mount is offline, and shows the vault as of {}, as far as this machine has it: {why}",
        human::date(state.committed_ms)
    ));
    if let Some(name) = &which.snapshot {
        let kept = context.snapshots(session, &state).await?;
        state = state.at(&pick(context.screen, session, &kept, name)?.snapshot);
    }
    let is_refused = matches!(why, SessionError::Disconnected(cut_off) if cut_off.revoked);
    Ok((state, is_refused.then_some("this device may not use the vault any more")))
}

async fn newest(context: &Context<'_>, session: &Session, settings: &Settings, which: &Which) -> anyhow::Result<State> {
    if settings.shows != Shows::Files {
        return context.view_of(session, which, &[]).await;
    }
    let last = tokio::time::timeout(LOOKING_BACK, session.offline().last_state()).await;
    let state = context.view_of(session, which, &[]).await?;
    if let Ok(Some(last)) = last {
        let before = session.reader(&last);
        let after = session.reader(&state);
        let mut new = tokio::time::timeout(LOOKING_BACK, new_conflicts(&before, &after)).await.unwrap_or_default();
        new.retain(|conflict| !state.conflicts.contains(conflict));
        context.tell_conflicts(&new);
        new.extend_from_slice(&state.conflicts);
        if !new.is_empty() {
            note_conflicts(session.folder(), &new, session.now_ms());
        }
    }
    Ok(state)
}
