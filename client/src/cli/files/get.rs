//! `potluck get` and `potluck cat`: fetch files from a snapshot, or from the *live files*, which `put` and mounts
//! store.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use potluck_engine::archive::{Restore, RestoreOptions, RestoreStats, size_of};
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
pub(crate) async fn cat(context: &CommandContext<'_>, args: CatArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_selected_state(&session, &args.which, &args.paths).await?;
    let reader = session.reader(&state);
    let mut exit_code = ExitCode::Success;
    for path in &args.paths {
        let Err(error) = write_to_stdout(&reader, path).await else { continue };
        // Only a read error among several paths is survived, with a warning.
        match error.downcast_ref() {
            Some(read_error @ SessionError::Read(_)) if args.paths.len() > 1 => {
                exit_code = exit_code.max(read_error.exit())
            }
            _ => return Err(error),
        }
        context.screen.warn(failure::text(&error));
    }
    session.close().await;
    Ok(exit_code)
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
pub(crate) async fn get(context: &CommandContext<'_>, args: GetArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_selected_state(&session, &args.which, std::slice::from_ref(&args.source)).await?;
    context.hint_at_snapshots(&session, &state, &args.which).await?;
    let reader = session.reader(&state);
    if args.target == Path::new("-") {
        write_to_stdout(&reader, &args.source).await?;
        session.close().await;
        return Ok(ExitCode::Success);
    }
    let (vault_path, entry) = find(&reader, &args.source).await?;
    let is_dir = entry.kind == EntryKind::Dir;
    if is_dir && !args.recursive {
        let path = human::name(args.source.as_bytes());
        return Err(UsageError(format!("{path} is a folder: add -r to get it with its contents")).into());
    }
    let destination = local_destination(context, &vault_path, entry.kind, &args.target)?;
    let total_bytes = if context.screen.shows_progress() { size_of(&reader, &vault_path, &entry).await? } else { 0 };
    let progress = JobReporter::new(context.screen, JobKind::Restore { dry_run: false }, total_bytes);
    let start_time = Instant::now();
    let options = RestoreOptions { keep: args.keep, overwrite: args.overwrite, ..RestoreOptions::default() };
    let restore = Restore { session: &session, reader: &reader, home: &context.home, options, reporter: &progress };
    let stats = restore.restore_entry(vault_path, entry, &destination).await.map_err(restore_error)?;
    drop(progress);
    print_summary(context, &stats, &destination, start_time.elapsed())?;
    session.close().await;
    Ok(report_omissions(&stats, context.screen))
}

/// Returns the local path that the file or folder at `vault_path` gets, for the `target` that the user has typed. Warns
/// if its name must change because the local file system cannot hold it.
fn local_destination(
    context: &CommandContext<'_>,
    vault_path: &[u8],
    kind: EntryKind,
    target: &Path,
) -> anyhow::Result<PathBuf> {
    let stored_name = path::name(vault_path);
    let safe_name = names::to_safe_name(stored_name);
    let local_name = safe_name.as_bytes();
    let source = if kind == EntryKind::Dir { CopySource::Folder(local_name) } else { CopySource::File(local_name) };
    let has_several_sources = false;
    let target_with_slashes = names::slashed(target);
    let destination_bytes = target::destination(source, &target_with_slashes, has_several_sources, target.is_dir())
        .map_err(|why| UsageError(why.into()))?;
    let destination = PathBuf::from(&OsStr::from_bytes(&destination_bytes));

    let has_user_chosen_name = destination == target;
    if local_name != stored_name && !has_user_chosen_name {
        context.screen.warn(format!(
            "{} is saved as {}: the target cannot hold its name",
            human::key(vault_path),
            human::path(&destination)
        ));
    }
    Ok(destination)
}

fn print_summary(
    context: &CommandContext<'_>,
    stats: &RestoreStats,
    destination: &Path,
    elapsed: Duration,
) -> anyhow::Result<()> {
    if context.screen.json {
        context.screen.object(&serde_json::json!({
            "files": stats.files,
            "bytes": stats.bytes,
            "replaced": stats.replaced,
            "moved_aside": MovedAside::from(&stats.displaced),
            "kept": stats.kept,
            "left_out": stats.left_out,
            "seconds": elapsed.as_secs_f64(),
            "target": destination.to_string_lossy(),
        }))?;
    } else {
        context.screen.remark(format!(
            "fetched {}{}, {} in {}",
            human::count(stats.files, "file"),
            existing_file_counts(stats),
            human::size(stats.bytes),
            human::duration_and_speed(stats.bytes, elapsed)
        ))?;
        report_displaced(&stats.displaced, "moved", context.screen)?;
    }
    Ok(())
}
