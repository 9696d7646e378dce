//! `potluck get` and `potluck cat`: fetch files from the vault's live files or from a snapshot.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context as _;
use clap::Args;
use potluck_engine::archive::{Restore, RestoreOptions, size_of};
use potluck_engine::session::{Reader, SessionError};
use potluck_engine::tasks::lookup::find;
use potluck_engine::vault::entry::EntryKind;
use potluck_engine::vault::path;
use potluck_engine::{ExitCode, human};
use potluck_process::output;

use super::restored::{MovedAside, existing_file_counts, report_displaced, report_omissions, restore_error};
use super::target::{self, CopySource};
use crate::cli::context::CommandContext;
use crate::cli::failure::{self, UsageError};
use crate::cli::options::{CommonOptions, StateSelector};
use crate::cli::terminal::console::{JobKind, JobReporter};
use crate::os::{NameBytes, names};

#[derive(Debug, Args)]
#[command(
    after_help = "A folder is copied under the target's name. End the target with a slash to copy into it instead.\n\
A local file that differs is replaced. If the vault lacks its contents, it is first moved into a dated folder."
)]
pub(crate) struct GetArgs {
    /// Path in the vault
    #[arg(value_name = "SRC")]
    source: OsString,
    /// Local path; - is standard output
    #[arg(value_name = "DST", default_value = ".")]
    target: PathBuf,
    /// Get folders with their contents
    #[arg(long, short)]
    recursive: bool,
    /// Keep existing files, even if they differ
    #[arg(long)]
    keep: bool,
    /// Overwrite files whose contents are in no backup, instead of moving them aside
    #[arg(long, conflicts_with = "keep")]
    overwrite: bool,
    #[command(flatten)]
    which: StateSelector,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

/// `cat` has the arguments of `stat`.
pub(crate) type CatArgs = super::list::StatArgs;

/// Runs `potluck cat`. With several paths, a file whose data cannot be read is skipped with a warning.
pub(crate) async fn cat(context: &CommandContext<'_>, cat: CatArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_selected_state(&session, &cat.which, &cat.paths).await?;
    let reader = session.reader(&state);
    let mut code = ExitCode::Success;
    for path in &cat.paths {
        let Err(error) = write_to_stdout(&reader, path).await else { continue };
        match error.downcast_ref() {
            Some(why @ SessionError::Read(_)) if cat.paths.len() > 1 => code = code.max(why.exit()),
            _ => return Err(error),
        }
        context.screen.warn(failure::text(&error));
    }
    session.close().await;
    Ok(code)
}

/// Streams one file to standard output.
async fn write_to_stdout(reader: &Reader, path: &OsStr) -> anyhow::Result<()> {
    let (_, entry) = find(reader, path).await?;
    if entry.kind == EntryKind::Dir {
        return Err(SessionError::WrongKind { path: human::name(path.as_bytes()), is: "a folder, not a file" }.into());
    }
    let mut stream = reader.open(entry).stream(0..u64::MAX);
    while !output::is_closed()
        && let Some(bytes) = stream.next().await
    {
        // Write in `block_in_place`, so that a slow reader of the pipe does not stall the network tasks.
        let bytes = bytes.with_context(|| format!("cannot read all of {}", human::name(path.as_bytes())))?;
        tokio::task::block_in_place(|| output::write(|out| out.write_all(&bytes)))?;
    }
    Ok(())
}

/// Runs `potluck get`: copies one file or folder from the vault to the local disk.
pub(crate) async fn get(context: &CommandContext<'_>, get: GetArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_selected_state(&session, &get.which, std::slice::from_ref(&get.source)).await?;
    context.hint_at_snapshots(&session, &state, &get.which).await?;
    let reader = session.reader(&state);
    if get.target == Path::new("-") {
        write_to_stdout(&reader, &get.source).await?;
        session.close().await;
        return Ok(ExitCode::Success);
    }
    let (key, entry) = find(&reader, &get.source).await?;
    let is_dir = entry.kind == EntryKind::Dir;
    if is_dir && !get.recursive {
        let path = human::name(get.source.as_bytes());
        return Err(UsageError(format!("{path} is a folder: add -r to get it with its contents")).into());
    }
    let name = names::to_safe_name(path::name(&key));
    let name = name.as_bytes();
    let source = if is_dir { CopySource::Folder(name) } else { CopySource::File(name) };
    let has_several_sources = false;
    let destination =
        target::destination(source, &names::slashed(&get.target), has_several_sources, get.target.is_dir());
    let destination = PathBuf::from(&OsStr::from_bytes(&destination.map_err(|why| UsageError(why.into()))?));
    if name != path::name(&key) && destination != get.target {
        context.screen.warn(format!(
            "{} is saved as {}: the target cannot hold its name",
            human::key(&key),
            human::path(&destination)
        ));
    }
    let total = if context.screen.shows_progress() { size_of(&reader, &key, &entry).await? } else { 0 };
    let console = JobReporter::new(context.screen, JobKind::Restore { dry_run: false }, total);
    let start_time = Instant::now();
    let options = RestoreOptions { keep: get.keep, overwrite: get.overwrite, ..RestoreOptions::default() };
    let restore = Restore { session: &session, reader: &reader, home: &context.home, options, reporter: &console };
    let stats = restore.restore_entry(key, entry, &destination).await.map_err(restore_error)?;
    drop(console);
    let time = start_time.elapsed();
    if context.screen.json {
        context.screen.object(&serde_json::json!({
            "files": stats.files,
            "bytes": stats.bytes,
            "replaced": stats.replaced,
            "moved_aside": MovedAside::from(&stats.displaced),
            "kept": stats.kept,
            "left_out": stats.left_out,
            "seconds": time.as_secs_f64(),
            "target": destination.to_string_lossy(),
        }))?;
    } else {
        context.screen.remark(format!(
            "fetched {}{}, {} in {}",
            human::count(stats.files, "file"),
            existing_file_counts(&stats),
            human::size(stats.bytes),
            human::duration_and_speed(stats.bytes, time)
        ))?;
        report_displaced(&stats.displaced, "moved", context.screen)?;
    }
    session.close().await;
    Ok(report_omissions(&stats, context.screen))
}
