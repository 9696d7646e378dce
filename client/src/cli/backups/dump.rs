//! `potluck dump`: writes a snapshot's file, or a folder as an archive, to a file or a pipe.

use std::ffi::OsString;
use std::fs;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use potluck_engine::archive::temporary::TempFile;
use potluck_engine::archive::{Restore, RestoreOptions, size_of};
use potluck_engine::local::home::expanded;
use potluck_engine::tasks::dump::{ArchiveFormat, DumpReport};
use potluck_engine::tasks::lookup::find_local_path;
use potluck_engine::tasks::selection::pick_for_paths;
use potluck_engine::tasks::{TaskError, dump as task};
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::{ExitCode, human};
use potluck_process::output::is_closed_pipe;

use super::selection::{FilterFlags, warn_of_other_backups};
use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::files::restored::{report_displaced, report_omissions, restore_error};
use crate::cli::options::CommonOptions;
use crate::cli::terminal::console::{JobKind, JobReporter, warn_of_unlisted};
use crate::cli::terminal::interruption::register_temporary_file;

/// How a folder is packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// With owners, extended attributes, links and devices
    Tar,
    /// Compressed and portable: names, contents, permissions and times. Invalid UTF-8 in a name becomes %XX
    Zip,
}

#[derive(Debug, Args)]
#[command(
    after_help = "A file is written unchanged, and a folder as an archive with the snapshot's paths: 'potluck dump \
latest /srv/photos | tar xf - -C /tmp'.\n\
An archive replaces its --target. A file does so too, but if the vault lacks the target's contents, those are first \
moved into a dated folder.\n\
--host, --tag and --path choose the snapshot that 'latest' means."
)]
pub(crate) struct DumpArgs {
    /// Snapshot, by the first digits of its id or as 'latest'
    #[arg(value_name = "ID")]
    snapshot: String,
    /// File or folder, by its path in the snapshot; / is everything
    #[arg(value_name = "PATH")]
    source: OsString,
    /// Archive format for a folder
    #[arg(long, short, value_name = "KIND", default_value = "tar")]
    archive: Format,
    /// Write into this file, not to standard output
    #[arg(long, short, value_name = "FILE")]
    target: Option<PathBuf>,
    /// Overwrite the target even if its contents are in no backup, instead of moving it aside
    #[arg(long, requires = "target")]
    overwrite: bool,
    #[command(flatten)]
    filter: FilterFlags,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

/// Runs `potluck dump`. A file with a regular `--target` is restored there. Everything else is streamed.
pub(crate) async fn dump(context: &CommandContext<'_>, mut dump: DumpArgs) -> anyhow::Result<ExitCode> {
    dump.target = dump.target.map(expanded);
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let snapshots = dump.filter.filter().apply(&context.snapshots(&session, &state).await?)?;
    let picked =
        pick_for_paths(context.screen, &session, &snapshots, &dump.snapshot, std::slice::from_ref(&dump.source))?;
    let reader = session.reader(&state.at(&picked.snapshot));
    let (key, entry) = find_local_path(&reader, &dump.source).await?;
    if dump.snapshot == "latest" {
        warn_of_other_backups(context.screen, &snapshots, picked, std::slice::from_ref(&dump.source));
    }
    let is_dir = entry.kind == EntryKind::Dir;
    if is_dir && dump.target.is_none() && io::stdout().is_terminal() {
        let what = "refusing to write an archive to a terminal: name a file with --target, or use a pipe";
        return Err(UsageError(what.into()).into());
    }
    let total = if context.screen.shows_progress() { size_of(&reader, &key, &entry).await? } else { 0 };
    let console = JobReporter::new(context.screen, JobKind::Restore { dry_run: false }, total);
    let write_error = |target_path: &PathBuf| format!("cannot write {}", target_path.display());
    // A pipe or a device is written to, not replaced.
    let is_special = |target_path: &&PathBuf| {
        fs::metadata(target_path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
    };
    if let Some(target_path) =
        dump.target.as_ref().filter(|target_path| !is_dir && !is_special(target_path) && !target_path.is_dir())
    {
        // Only the bytes are dumped: the new file is private, and has the current time.
        let contents = Entry { kind: EntryKind::File, mode: 0, mtime_ns: 0, other_attributes: Vec::new(), ..entry };
        let options = RestoreOptions { overwrite: dump.overwrite, ..RestoreOptions::default() };
        let restore = Restore { session: &session, reader: &reader, home: &context.home, options, reporter: &console };
        let stats = restore.restore_entry(key, contents, target_path).await.map_err(restore_error)?;
        drop(console);
        report_displaced(&stats.displaced, "moved", context.screen)?;
        session.close().await;
        return Ok(report_omissions(&stats, context.screen));
    }
    // Stream into a temporary file that replaces the target at the end, or else into the pipe, device or standard
    // output.
    let temporary = match dump.target.as_ref().filter(|target_path| !is_special(target_path)) {
        Some(target_path) => Some((TempFile::new(target_path).with_context(|| write_error(target_path))?, target_path)),
        None => None,
    };
    let output: Box<dyn Write + Send> = match (&temporary, &dump.target) {
        (Some((temporary, _)), _) => {
            register_temporary_file(temporary.path());
            Box::new(temporary.file.try_clone()?)
        }
        (None, Some(target_path)) => {
            Box::new(fs::OpenOptions::new().write(true).open(target_path).with_context(|| write_error(target_path))?)
        }
        (None, None) => Box::new(io::stdout()),
    };
    let format = if dump.archive == Format::Zip { ArchiveFormat::Zip } else { ArchiveFormat::Tar };
    let DumpReport { unsupported_count, lost_count, unlisted, .. } =
        match task::dump(&reader, (key, entry), format, output, &console).await {
            // The reader has closed the pipe. That is no error, but files that have failed so far still set the exit
            // code.
            Err(TaskError::Io(error) | TaskError::ArchiveWrite(error)) if is_closed_pipe(&error) => {
                return Ok(ExitCode::of_left_out(console.left_out_count()));
            }
            dumped => dumped?,
        };
    drop(console);
    if let Some((temporary, target_path)) = temporary {
        temporary.finish(target_path).with_context(|| write_error(target_path))?;
    }
    session.close().await;
    if lost_count > 0 {
        context.screen.warn(format!("the archive is incomplete: {} cannot be read", human::count(lost_count, "file")));
    }
    Ok(warn_of_unlisted(context.screen, &unlisted).max(ExitCode::of_left_out(unsupported_count + lost_count)))
}
