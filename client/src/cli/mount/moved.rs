//! Rescues staged changes after `potluck vault move` on another computer has replaced their vault by a new one with a
//! new recovery phrase. The changes are committed to the new vault instead.

use anyhow::Context as _;
use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::Session;
use potluck_engine::tasks::move_vault::predecessors;

use super::reporter::MountReporter;
use super::start::open_folder;
use crate::cli::context::CommandContext;
use crate::cli::failure;
use crate::mount::{self, ControlRequest, StagingFolder, describe_amount};

/// Opens the vault that has replaced `old`, if it is set up on this computer and is writable.
pub(super) async fn successor(context: &CommandContext<'_>, old: &Session) -> Option<Session> {
    for name in context.home.vaults().ok()?.into_iter().filter(|name| name != old.folder().name()) {
        let Ok(folder) = context.home.vault(&name) else { continue };
        let Ok((new, cut_off)) = open_folder(context, &folder).await else { continue };
        if cut_off.is_none()
            && replaced_folders(context, &new).await.iter().any(|folder| folder.name() == old.folder().name())
        {
            return Some(new);
        }
        new.close().await;
    }
    None
}

/// Returns the local folders of the vaults that have been moved into `new`.
async fn replaced_folders(context: &CommandContext<'_>, new: &Session) -> Vec<VaultFolder> {
    let names = context.home.vaults().unwrap_or_default();
    if names.len() < 2 || new.may_change().is_err() {
        return Vec::new();
    }
    let Ok(state) = new.state().await else { return Vec::new() };
    let moved = predecessors(new, &state).await.unwrap_or_default();
    let folders = names.iter().filter_map(|name| context.home.vault(name).ok());
    folders.filter(|folder| folder.settings().is_ok_and(|profile| moved.contains(&profile.vault))).collect()
}

/// Commits the changes in a staging folder of the `old` vault to the `new` one, and removes that folder.
pub(super) async fn take_over(
    context: &CommandContext<'_>,
    old: &Session,
    new: &Session,
    place: &StagingFolder,
    request: ControlRequest,
) -> anyhow::Result<()> {
    let path = human::path(place.mountpoint());
    let staging = place.take().await?;
    let waiting = staging.pending_changes();
    if waiting.changes == 0 {
        return Ok(());
    }
    let what = format!("{} made in {path}", describe_amount(&waiting));
    let mut reporter = MountReporter::new(context.screen, place.mountpoint());
    let taken = mount::upload_to_successor(old, new, place, staging, request, |news| reporter.report(news));
    Box::pin(taken).await.with_context(|| format!("this machine keeps {what}"))?;
    let old_name = old.folder().name();
    let new_name = new.folder().name();
    context.screen.note(format!("vault {old_name} has been moved into vault {new_name}, which now has {what}"));
    Ok(())
}

/// Takes over the staged changes of all vaults that a newly joined vault replaces. Failures are only warnings.
pub(super) async fn take_over_all(context: &CommandContext<'_>, new: &Session) {
    for folder in replaced_folders(context, new).await {
        if let Err(error) = Box::pin(take_over_vault(context, &folder, new)).await {
            context.screen.warn(format!(
                "changes still wait in vault {}, and 'potluck mount --flush' tries again: {}",
                folder.name(),
                failure::text(&error)
            ));
        }
    }
}

async fn take_over_vault(context: &CommandContext<'_>, folder: &VaultFolder, new: &Session) -> anyhow::Result<()> {
    let mut places = Vec::new();
    for place in StagingFolder::all(folder)? {
        if place.report().await?.waiting.changes > 0 {
            places.push(place);
        }
    }
    // Do not open the old vault needlessly, as that may ask for its passphrase.
    if places.is_empty() {
        return Ok(());
    }
    let (old, _) = open_folder(context, folder).await?;
    let mut result = Ok(());
    for place in &places {
        result = result.and(take_over(context, &old, new, place, ControlRequest::Flush).await);
    }
    old.close().await;
    result
}
