//! Opens the vault for a mount, and selects the state to show: the newest one from the cluster or, when offline, the
//! last one that is cached on this computer.

use std::path::Path;
use std::time::Duration;

use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::{Session, SessionError, State};
use potluck_engine::tasks::selection::pick;
use potluck_engine::tasks::waiting;
use zeroize::Zeroizing;

use crate::cli::context::CommandContext;
use crate::cli::options::{CommonOptions, StateSelector};
use crate::mount::{Mountpoint, StagingFolder, VolumeContent, VolumeSettings, new_conflicts, save_conflicts};

/// How long a starting mount searches for conflict copies that were made while it was not running.
const CONFLICT_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// A session, and the reason if it cannot reach the cluster.
pub(super) type Opened = (Session, Option<SessionError>);

/// Opens the vault, even if the cluster is unreachable, and in a mode that can commit on a full disk.
pub(super) async fn open(
    context: &CommandContext<'_>,
    passphrase: Option<Zeroizing<String>>,
) -> anyhow::Result<Opened> {
    if !context.options.sources.is_empty() {
        return Ok((context.open_with(passphrase).await?, None));
    }
    let passphrase = passphrase.as_ref().map(|text| text.as_str());
    let open = Session::open_allowing_offline(&context.environment, context.folder()?.tolerate_full_disk(), passphrase);
    let (session, cut_off) = waiting(context.screen, "any node of the cluster to answer", open).await?;
    context.warn_if_ended(&session);
    context.warn_of_clock_skew(&session);
    Ok((session, cut_off))
}

/// Like [`open`], for any vault on this computer.
pub(super) async fn open_folder(context: &CommandContext<'_>, vault: &VaultFolder) -> anyhow::Result<Opened> {
    let options = CommonOptions { vault: Some(vault.name().into()), ..context.options.clone() };
    let context = CommandContext::new(options, context.screen)?;
    open(&context, context.passphrase()?).await
}

/// Returns the state to show, and the reason if the mount must be read-only.
pub(super) async fn state(
    context: &CommandContext<'_>,
    (session, cut_off): (&Session, Option<SessionError>),
    path: &Path,
    (settings, which): (&VolumeSettings, &StateSelector),
) -> anyhow::Result<(State, Option<&'static str>)> {
    // Cache from here on, for the next offline start. The mount itself warns if the cache cannot be opened.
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
        let place = StagingFolder::of(session.folder(), Mountpoint::named(path)?.path());
        if settings.content != VolumeContent::Files
            || !place.folder().exists()
            || place.report().await?.waiting.changes == 0
        {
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
        let snapshots = context.snapshots(session, &state).await?;
        state = state.at(&pick(context.screen, session, &snapshots, name)?.snapshot);
    }
    let is_refused = matches!(why, SessionError::Disconnected(cut_off) if cut_off.is_revoked);
    Ok((state, is_refused.then_some("this device may not use the vault any more")))
}

/// Reads the requested state from the cluster, and reports conflict copies that are new since the last mount.
async fn newest(
    context: &CommandContext<'_>,
    session: &Session,
    settings: &VolumeSettings,
    which: &StateSelector,
) -> anyhow::Result<State> {
    if settings.content != VolumeContent::Files {
        return context.selected_state(session, which, &[]).await;
    }
    let last = tokio::time::timeout(CONFLICT_SEARCH_TIMEOUT, session.offline().last_state()).await;
    let state = context.selected_state(session, which, &[]).await?;
    if let Ok(Some(last)) = last {
        let before = session.reader(&last);
        let after = session.reader(&state);
        let mut new =
            tokio::time::timeout(CONFLICT_SEARCH_TIMEOUT, new_conflicts(&before, &after)).await.unwrap_or_default();
        new.retain(|conflict| !state.conflicts.contains(conflict));
        context.warn_of_conflicts(&new);
        new.extend_from_slice(&state.conflicts);
        if !new.is_empty() {
            save_conflicts(session.folder(), &new, session.now_ms());
        }
    }
    Ok(state)
}
