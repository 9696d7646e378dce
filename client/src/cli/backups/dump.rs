//! `potluck dump`: writes a snapshot's file, or a folder as an archive, to a file or a pipe.
//!
//! A file that goes to a regular `--target` is restored there, so that the target's old contents are protected as in
//! any restore. Everything else is streamed. A *key* is a path as the snapshot's tree stores it.

use std::ffi::OsString;
use std::fs;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use potluck_engine::archive::temporary::TempFile;
use potluck_engine::archive::{Restore, RestoreOptions, size_of};
use potluck_engine::local::home::expanded;
use potluck_engine::session::{Reader, Session};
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

/// Runs `potluck dump`.
pub(crate) async fn dump(context: &CommandContext<'_>, args: DumpArgs) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let target = args.target.clone().map(expanded);
    let session = context.open().await?;
    let source = find_source(context, &session, &args).await?;
    let is_folder = source.entry.kind == EntryKind::Dir;
    if is_folder && target.is_none() && io::stdout().is_terminal() {
        let what = "refusing to write an archive to a terminal: name a file with --target, or use a pipe";
        return Err(UsageError(what.into()).into());
    }
    let total_bytes =
        if screen.shows_progress() { size_of(&source.reader, &source.key, &source.entry).await? } else { 0 };
    let console = JobReporter::new(screen, JobKind::Restore { dry_run: false }, total_bytes);

    match target.as_deref() {
        Some(target) if !is_folder && !is_pipe_or_device(target) && !target.is_dir() => {
            let options = RestoreOptions { overwrite: args.overwrite, ..RestoreOptions::default() };
            restore_to_file(context, session, source, target, options, console).await
        }
        target => stream(context, session, source, target, args.archive, console).await,
    }
}

/// The file or folder to dump, with a reader of its snapshot.
struct DumpSource {
    reader: Reader,
    key: Bytes,
    entry: Entry,
}

/// Selects the snapshot that `args` names, and looks the path up in it.
async fn find_source(context: &CommandContext<'_>, session: &Session, args: &DumpArgs) -> anyhow::Result<DumpSource> {
    let state = context.read_state(session).await?;
    let snapshots = args.filter.filter().apply(&context.list_snapshots(session, &state).await?)?;
    let paths = std::slice::from_ref(&args.source);
    let selected = pick_for_paths(context.screen, session, &snapshots, &args.snapshot, paths)?;
    let reader = session.reader(&state.at(&selected.snapshot));
    let (key, entry) = find_local_path(&reader, &args.source).await?;
    if args.snapshot == "latest" {
        warn_of_other_backups(context.screen, &snapshots, selected, paths);
    }
    Ok(DumpSource { reader, key, entry })
}

/// Restores a file's bytes to `target`, and closes the session.
async fn restore_to_file(
    context: &CommandContext<'_>,
    session: Session,
    source: DumpSource,
    target: &Path,
    options: RestoreOptions,
    console: JobReporter<'_>,
) -> anyhow::Result<ExitCode> {
    // Clear the mode, the time and all other attributes, so that the new file is private and has the current time.
    let contents = Entry { kind: EntryKind::File, mode: 0, mtime_ns: 0, other_attributes: Vec::new(), ..source.entry };
    let restore =
        Restore { session: &session, reader: &source.reader, home: &context.home, options, reporter: &console };
    let stats = restore.restore_entry(source.key, contents, target).await.map_err(restore_error)?;
    drop(console);
    report_displaced(&stats.displaced, "moved", context.screen)?;
    session.close().await;
    Ok(report_omissions(&stats, context.screen))
}

/// Streams a file, or a folder as an archive, to `target` or else to standard output, and closes the session.
async fn stream(
    context: &CommandContext<'_>,
    session: Session,
    source: DumpSource,
    target: Option<&Path>,
    format: Format,
    console: JobReporter<'_>,
) -> anyhow::Result<ExitCode> {
    let Output { writer, temporary } = Output::open(target)?;
    let format = if format == Format::Zip { ArchiveFormat::Zip } else { ArchiveFormat::Tar };
    let report = match task::dump(&source.reader, (source.key, source.entry), format, writer, &console).await {
        // The reading program has closed the pipe. That is no error, but files that have failed so far still set the
        // exit code.
        Err(TaskError::Io(error) | TaskError::ArchiveWrite(error)) if is_closed_pipe(&error) => {
            return Ok(ExitCode::of_left_out(console.left_out_count()));
        }
        result => result?,
    };
    drop(console);
    if let (Some(temporary), Some(target)) = (temporary, target) {
        temporary.finish(target).with_context(|| cannot_write(target))?;
    }
    session.close().await;

    // An archive may lack entries that its format cannot hold, files whose data cannot be read, and parts of the folder
    // that cannot even be listed.
    let DumpReport { unsupported_count, lost_count: unreadable_count, unlisted, .. } = report;
    if unreadable_count > 0 {
        let files = human::count(unreadable_count, "file");
        context.screen.warn(format!("the archive is incomplete: {files} cannot be read"));
    }
    Ok(warn_of_unlisted(context.screen, &unlisted).max(ExitCode::of_left_out(unsupported_count + unreadable_count)))
}

/// Where a stream goes.
struct Output {
    writer: Box<dyn Write + Send>,
    /// The file behind `writer`, if that is to replace the target at the end.
    temporary: Option<TempFile>,
}

impl Output {
    /// Opens standard output, a pipe or a device directly. Any other target gets a temporary file.
    fn open(target: Option<&Path>) -> anyhow::Result<Self> {
        let Some(target) = target else { return Ok(Self { writer: Box::new(io::stdout()), temporary: None }) };
        if is_pipe_or_device(target) {
            let file = fs::OpenOptions::new().write(true).open(target).with_context(|| cannot_write(target))?;
            return Ok(Self { writer: Box::new(file), temporary: None });
        }
        let temporary = TempFile::new(target).with_context(|| cannot_write(target))?;
        register_temporary_file(temporary.path());
        Ok(Self { writer: Box::new(temporary.file.try_clone()?), temporary: Some(temporary) })
    }
}

fn is_pipe_or_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

fn cannot_write(target: &Path) -> String {
    format!("cannot write {}", target.display())
}
