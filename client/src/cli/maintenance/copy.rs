//! `potluck copy`: creates or updates a *copy*, which is the whole encrypted vault in a local folder.
//!
//! The computer remembers its copies, and the agent updates each whenever its disk is connected. An update also uploads
//! the stripes that the cluster has lost and the copy has. In the output, a "block" is a stripe.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use clap::Args;
use potluck_engine::copy::{CopyError, CopyFolder};
use potluck_engine::local::copies::RegisteredCopies;
use potluck_engine::nightly::{Profile, unattended_key_folder};
use potluck_engine::session::{CopyUpdateOptions, CopyUpdateReport, Progress, Session};
use potluck_engine::{ExitCode, human};
use serde_json::json;

use crate::cli::context::CommandContext;
use crate::cli::context::from::find_copy_in;
use crate::cli::failure::{self, NotFoundError, UsageError};
use crate::cli::options::CommonOptions;
use crate::cli::terminal::meter::ProgressMeter;
use crate::system::copies;

#[derive(Debug, Args)]
#[command(after_help = "The copy stays encrypted. From now on the agent updates it whenever its disk is there.\n\
With your 24 words it is all that a restore needs: 'potluck restore --from DIR --words FILE --target FOLDER'.")]
pub(crate) struct CopyArgs {
    /// A new folder, such as /media/disk/Potluck, or the one with the copy
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// Read the whole copy back, and not only a sample. Without a club, use 'potluck check --from DIR --read-data'
    #[arg(long)]
    verify: bool,
    /// Follow the vault after 'potluck prune --accept-loss'. What that gave up leaves the copy after the vault's delay
    #[arg(long)]
    accept_loss: bool,
    /// For a full disk: first delete from the copy what the vault no longer has. That cannot be undone
    #[arg(long)]
    free: bool,
    /// Stop looking after this copy. Its files stay
    #[arg(long, conflicts_with_all = ["verify", "accept_loss", "free"])]
    forget: bool,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

pub(crate) async fn copy(context: &CommandContext<'_>, args: CopyArgs) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let path = copies::real_path(&args.folder)?;
    let name = human::path(&path);
    if args.forget {
        let was_chosen = RegisteredCopies::forget(&context.folder()?, &path)?;
        anyhow::ensure!(
            was_chosen,
            NotFoundError(format!("{name} is none of this computer's copies: 'potluck status' lists them"))
        );
        screen.remark(format!("Potluck leaves {name} alone from now on."))?;
        return Ok(ExitCode::Success);
    }
    let mut context = context.via_node(None);
    let exists = !matches!(CopyFolder::open(&path), Err(CopyError::Absent(_)));
    if !exists {
        refuse_wrong_place(&path, args.verify || args.free)?;
    }
    // With `--from`, read the copy itself too, so that an older source cannot remove revocations from it.
    if exists && !context.options.sources.is_empty() {
        context.options.sources.push(path.clone());
    }
    let context = &context;
    let session = context.open().await?;
    let start_time = Instant::now();
    RegisteredCopies::follow_disks(session.folder())?;
    let copy = copies::choose((session.folder(), session.vault_id()), &path, session.now_ms())?;
    if !session.copies().has_only_folders() && copies::is_beside_originals(session.folder(), &path) {
        screen.note(format!("{name} is on the disk of this computer's keys or files, and would be lost with it"));
    }
    let options = CopyUpdateOptions { verify_all: args.verify, accept_loss: args.accept_loss, free_space: args.free };
    let updated = update(context, &session, &path, Ok(copy), options).await;
    session.close().await;
    let updated = updated?;
    if screen.json {
        let mut object = json!(updated);
        object["folder"] = path.to_string_lossy().into();
        object["seconds"] = start_time.elapsed().as_secs_f64().into();
        screen.object(&object)?;
    }
    let CopyUpdateReport {
        needed_stripes,
        fetched_bytes,
        verified,
        deleted,
        leftovers,
        restored_to_cluster,
        rejected,
        ..
    } = updated;
    let details = [(verified, "read back"), (deleted, "deleted"), (leftovers, "kept for earlier states")];
    let details = details.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!(", {count} {what}"));
    let needed_stripes = human::count(needed_stripes, "block");
    let fetched = human::size(fetched_bytes);
    screen.remark(format!(
        "The {}copy in {name} is up to date: {needed_stripes}{}; {fetched} fetched.",
        if exists { "" } else { "new " },
        String::from_iter(details)
    ))?;
    if restored_to_cluster > 0 {
        screen.remark(format!(
            "The cluster had lost {}, and has them again.",
            human::count(restored_to_cluster, "block")
        ))?;
    }
    if updated.salvaged_bytes > 0 {
        screen.remark(format!("Mended {} of lost data.", human::size(updated.salvaged_bytes)))?;
    }
    // `lost` counts the stripes that neither side has, and `rejected` those that the cluster did not take back.
    Ok(match (updated.lost, rejected) {
        (0, 0) => ExitCode::Success,
        (0, _) => ExitCode::Unavailable,
        _ => ExitCode::Damaged,
    })
}

/// Refuses to create a copy at a path that is probably a mistake, because a new copy downloads the whole vault.
/// `must_exist` is set if a flag only makes sense for an existing copy.
fn refuse_wrong_place(path: &Path, must_exist: bool) -> anyhow::Result<()> {
    anyhow::ensure!(!path.is_file(), UsageError(format!("{} is a file: name a folder", human::path(path))));
    let above = path.ancestors().find(|above| CopyFolder::open(above).is_ok()).map(PathBuf::from);
    if let Some(copy) = above.or_else(|| find_copy_in(path)) {
        return Err(
            UsageError(format!("there is a copy in {}: name that, or a folder beside it", human::path(&copy))).into()
        );
    }
    anyhow::ensure!(!must_exist, CopyError::Absent(path.into()));
    Ok(())
}

/// Updates a copy, records the result for `status`, and warns about problems. An error in `copy` is recorded as a
/// failed update.
pub(crate) async fn update(
    context: &CommandContext<'_>,
    session: &Session,
    path: &Path,
    copy: anyhow::Result<CopyFolder>,
    options: CopyUpdateOptions,
) -> anyhow::Result<CopyUpdateReport> {
    let screen = context.screen;
    let progress = Arc::new(Progress::default());
    let start_ms = (context.environment.clock)();
    let mut meter = ProgressMeter::bytes(screen, "copying", 0);
    meter.follow(&progress, session);
    let updated = async {
        let copy = copy?;
        RegisteredCopies::record_disk(session.folder(), path, copy.ensure_disk_id(start_ms)?, start_ms)?;
        anyhow::Ok(session.copies().update_copy(&copy, options, &progress).await?)
    }
    .await;
    drop(meter);
    let vault = session.folder();
    let now_ms = (context.environment.clock)();
    RegisteredCopies::record_update(
        vault,
        path,
        updated.as_ref().map(|it| (start_ms, it.lost)).map_err(|why| (failure::text(why), now_ms)),
    )?;
    let updated = updated?;
    if updated.lost > 0 {
        let blocks = human::count(updated.lost, "lost block");
        let name = human::shell_word(path);
        screen.warn(format!("the copy lacks {blocks}: 'potluck check --from {name}' names the files"));
    }
    if updated.lost > 0 && updated.leftovers > 0 {
        screen.warn("until that loss is mended or accepted, the copy keeps all its earlier states, and with them any erased files");
    }
    if updated.repaired > 0 {
        RegisteredCopies::record_damage(vault, path, now_ms)?;
        let blocks = human::count(updated.repaired, "damaged block");
        screen.warn(format!("{blocks} of the copy had to be fetched again: its disk may be failing"));
    }
    if let Some(why) = &updated.refusal {
        let blocks = human::count(updated.rejected, "block");
        screen.warn(format!("the cluster has lost {blocks} that the copy has, and does not take them back: {why}"));
    }
    Ok(updated)
}

/// Runs `agent copy`: updates the remembered copies that are due and whose disks are connected.
pub(crate) async fn update_due_copies(context: &CommandContext<'_>) -> anyhow::Result<()> {
    let vault = context.folder()?;
    let clock = &context.environment.clock;
    let download = Profile::nightly(&vault).and_then(|profile| profile.speed()).unwrap_or_default().download;
    let speed = potluck_engine::session::RateLimits { download, ..context.environment.speed };
    let environment = potluck_engine::session::Environment { speed, ..context.environment.clone() };
    for path in copies::due(&vault, clock()) {
        match Session::open(&environment, unattended_key_folder(&vault)?, None).await {
            Ok(session) => {
                let copy = CopyFolder::open_for(&path, session.vault_id()).map_err(Into::into);
                let updated = update(context, &session, &path, copy, CopyUpdateOptions::default()).await;
                if let Err(why) = &updated {
                    context.screen.warn(failure::text(why));
                }
                session.close().await;
            }
            Err(why) => RegisteredCopies::record_update(&vault, &path, Err((why.to_string(), clock())))?,
        }
    }
    Ok(())
}
