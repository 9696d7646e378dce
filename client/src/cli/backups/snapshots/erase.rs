//! `potluck forget --erase`: removes one path from the snapshots and from the nightly backup, and prunes its data.
//!
//! The work is done by `EraseOperation`, which the web UI uses too. This file shows its plan and asks for confirmation.

use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;

use anyhow::ensure;
use potluck_engine::archive::paths::{absolute, as_stored};
use potluck_engine::erase::{EraseResult, Erasure};
use potluck_engine::local::home::expanded;
use potluck_engine::message::Message;
use potluck_engine::session::Progress;
use potluck_engine::{ExitCode, human};
use serde_json::json;

use crate::cli::context::CommandContext;
use crate::cli::failure::NotFoundError;
use crate::cli::terminal::meter::ProgressMeter;
use crate::cli::terminal::prompt;
use crate::operations::erase::EraseOperation;
use crate::os::NameBytes;

/// Carries out a planned erase, showing a progress bar. With `now`, the deletion grace period is skipped.
pub(crate) async fn run(
    context: &CommandContext<'_>,
    operation: &EraseOperation<'_>,
    now: bool,
) -> anyhow::Result<(EraseResult, Vec<Message>)> {
    let progress = Arc::new(Progress::default());
    let mut meter = ProgressMeter::bytes(context.screen, "pruning", 0);
    meter.follow(&progress, operation.session);
    operation.run(&context.home, now, &progress, context.screen).await
}

/// Explains how to erase other computers' files at the same path too. Returns `None` if there are none.
fn other_computers_advice(operation: &EraseOperation<'_>) -> Option<String> {
    let flags = operation.preview.kept_files.keys().map(|host| format!("--host {}", human::shell_word(host)));
    let flags = Vec::from_iter(flags).join(", and again with ");
    (!flags.is_empty()).then(|| {
        format!("what only another computer has had at that path stays. To erase that too, run this again with {flags}")
    })
}

/// Runs `forget --erase` for the path that the user has typed. `host` limits it to one computer's backups, and `now`
/// skips the deletion grace period.
pub(super) async fn erase(
    context: &CommandContext<'_>,
    typed: &Path,
    host: Option<String>,
    now: bool,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let session = context.open().await?;
    let of_host = host.as_ref().map(|host| format!(" of {}", human::name(host.as_bytes()))).unwrap_or_default();
    // Try the path as written first. If that finds nothing, resolve links in its parent, as a backup does.
    let [written, _] = absolute(&expanded(typed.into()));
    let parent = written.parent().and_then(|parent| potluck_sys::os::canonical(parent).ok());
    let mut operation =
        EraseOperation::plan(&session, as_stored(&written).as_os_str().as_bytes(), host.clone()).await?;
    if operation.preview.is_empty()
        && let Some(parent) = parent
        && let Some(name) = written.file_name()
    {
        let resolved =
            EraseOperation::plan(&session, as_stored(&parent.join(name)).as_os_str().as_bytes(), host).await?;
        if !resolved.preview.is_empty() || operation.preview.kept_files.is_empty() {
            operation = resolved;
        }
    }
    let name = human::name(&operation.path);
    let advice = other_computers_advice(&operation);
    // If no backup has the path, fail, unless an interrupted erase remains to be finished.
    if operation.preview.is_empty() {
        let text = match &advice {
            Some(advice) => format!("nothing was erased, as no backup of this computer has {name}, and {advice}"),
            None => format!(
                "no backup{of_host} has {name}: 'potluck find NAME' looks for a name. If a forgotten backup has it, \
                 'potluck prune --now --max-unused 0' ends that"
            ),
        };
        ensure!(!dry_run && Erasure::is_unfinished(&session), NotFoundError(text));
        screen.note("no backup of this computer has that path, so this only finishes an earlier erasure");
    } else if !dry_run && !screen.json && std::io::stdin().is_terminal() {
        prompt::confirm(&(operation.describe()?.join("\n") + "\n"))?;
    } else {
        screen.remark(operation.describe()?.join("\n"))?;
    }
    let mut object = json!(operation.preview);
    object["other_places"] = operation.other_places.paths.iter().map(|path| String::from_utf8_lossy(path)).collect();
    let copies = operation.preview.conflict_copies.iter();
    object["conflict_copies"] = copies.map(|key| format!("/{}", String::from_utf8_lossy(key))).collect();
    let mut code = ExitCode::Success;
    if !dry_run {
        if now && !session.access().lock_status().grace_period.is_zero() {
            context.unlock(&session)?;
        }
        let (erased, sentences) = run(context, &operation, now).await?;
        for sentence in &sentences {
            screen.remark(sentence)?;
        }
        code = ExitCode::of_left_out(erased.stripes_left);
        object["erased"] = json!(erased);
    }
    if let Some(advice) = advice {
        screen.warn(advice);
    }
    if !operation.other_places.paths.is_empty() {
        screen.warn("to erase the same contents at another place too, run 'potluck forget --erase' with that path");
    }
    if screen.json {
        screen.object(&object)?;
    }
    session.close().await;
    Ok(code)
}
