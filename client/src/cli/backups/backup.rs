//! `potluck backup`: turns the options into a call of the engine's `archive::Backup`, and stops it cleanly at a signal.
//!
//! The backup step of a *profile* (a TOML file with the options of commands to run), and so the nightly backup, runs
//! the same code.

mod lists;
mod summary;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use potluck_engine::archive::{BackupOptions, BackupResult, Event, OpenStream, PathKind, Pattern, Reporter, Source};
use potluck_engine::disks::MountedDisks;
use potluck_engine::local::home::expanded;
use potluck_engine::nightly::{ProfileError, ProfileSection, StepResult};
use potluck_engine::session::Session;
use potluck_engine::tasks::tags;
use potluck_engine::vault::commit::HOST_LIMIT;
use potluck_engine::vault::seal::ZSTD_LEVEL;
use potluck_engine::{ExitCode, archive, dates, human};
use potluck_process::signals::StopSignal;
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::text;

use self::summary::{print_dry_run, print_summary};
use super::pattern_files;
use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::files::input::StdinFlags;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::console::{JobKind, JobReporter};
use crate::cli::terminal::interruption::{self, signalled, signalled_again};
use crate::cli::terminal::screen::Screen;
use crate::os::NameBytes;
use crate::system::agent::settings;

/// Upper limit of `--read-concurrency`.
const CONCURRENCY_LIMIT: u16 = 256;

/// The highest zstd level that fits a backup's memory budget.
const COMPRESSION_LIMIT: u16 = 19;

/// How long a stopped backup may go on uploading. Container runtimes kill after ten seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Files that cannot be read keep their last version, and the exit code is 3. If some have no room, \
the small ones are stored, and it is 1. 'potluck gaps' lists what a backup lacks.\n\
Mounted vaults, the stores of nodes, and files with this vault's words or keys are left out unless you name them.\n\
If the network goes down, the command waits for up to 15 minutes.\n\
Ctrl-C keeps the files that were stored so far: run the same command again to resume. Ctrl-C twice quits at once."
)]
pub(crate) struct BackupArgs {
    /// Local files and folders; - is standard input
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Read more paths from a file, one per line; may be repeated; - is standard input
    #[arg(long, value_name = "FILE")]
    files_from: Vec<PathBuf>,
    /// Like --files-from, with a NUL byte after each path, as from 'find -print0'
    #[arg(long, value_name = "FILE")]
    files_from_raw: Vec<PathBuf>,
    /// File name for the data from standard input
    #[arg(long, value_name = "NAME", default_value = "stdin")]
    stdin_name: OsString,
    #[command(flatten)]
    stdin_flags: StdinFlags,
    #[command(flatten)]
    excludes: ExcludeFlags,
    /// Tag the snapshot, to find or keep it later; may be repeated or comma-separated
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
    /// Host name to record in the snapshot; machines given the same name count as one
    #[arg(long, value_name = "NAME", value_parser = parse_host)]
    host: Option<String>,
    /// Time of the snapshot, if not now: 2026-12-19, '2026-12-19 10:30' or 2026-12-19T10:30:00Z
    #[arg(long, value_name = "TIME", value_parser = dates::parse)]
    time: Option<u64>,
    /// Read unchanged files too, and store again any data that the vault has lost
    #[arg(long)]
    reread: bool,
    /// The disk that was mounted here is gone for good: stop keeping its files; may be repeated
    #[arg(long, value_name = "PATH")]
    pub(crate) disk_gone: Vec<PathBuf>,
    /// Read FOLDER from the file system's SNAPSHOT of it, and record the paths in FOLDER; may be repeated
    #[arg(long, value_name = "FOLDER=SNAPSHOT", value_parser = parse_folder_and_snapshot)]
    read_from: Vec<(PathBuf, PathBuf)>,
    /// Number of files to read at once: fewer for a slow disk, more for a network folder
    #[arg(long, value_name = "N", default_value_t = BackupOptions::default().read_concurrency)]
    #[arg(value_parser = parse_up_to::<usize, CONCURRENCY_LIMIT>)]
    read_concurrency: usize,
    /// Compression level for new data, 1 to 19; data that does not shrink is always stored uncompressed
    #[arg(long, value_name = "LEVEL", default_value_t = ZSTD_LEVEL)]
    #[arg(value_parser = parse_up_to::<i32, COMPRESSION_LIMIT>)]
    compression: i32,
    /// After Ctrl-C or another signal, go on uploading what was already read for at most this long. Default: 5s
    #[arg(long, value_name = "TIME")]
    stop_timeout: Option<Span>,
    /// Only show what would be stored
    #[arg(long, short = 'n')]
    pub(crate) dry_run: bool,
    /// This computer's encoded settings, which the snapshot carries so that `potluck recover` can set up a replacement.
    /// Only the nightly backup has them.
    #[arg(skip)]
    pub(crate) setup: Option<Bytes>,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

#[derive(Debug, Clone, Args)]
struct ExcludeFlags {
    /// Exclude paths that match a .gitignore pattern, e.g. '*.o', 'node_modules/' or '/srv/tmp'; may be repeated
    #[arg(long, short = 'e', value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Read exclude patterns from a file, one per line; may be repeated
    #[arg(long, value_name = "FILE")]
    exclude_file: Vec<PathBuf>,
    /// Exclude this file or folder, whether or not it exists; it is no pattern; may be repeated
    #[arg(long, value_name = "PATH")]
    exclude_path: Vec<PathBuf>,
    /// Exclude the contents of folders marked by a CACHEDIR.TAG file
    #[arg(long)]
    exclude_caches: bool,
    /// Exclude known paths: trash, caches, snapshots, locks, rebuildable, or mounts (of clouds and encrypted folders);
    /// may be repeated
    #[arg(long, value_name = "KIND")]
    exclude_kind: Vec<PathKind>,
    /// Exclude the contents of folders that contain a file with this name; may be repeated
    #[arg(long, value_name = "NAME")]
    exclude_if_present: Vec<OsString>,
    /// Exclude files larger than this
    #[arg(long, value_name = "SIZE")]
    exclude_larger_than: Option<ByteSize>,
    /// Exclude the extended attribute with this name; may be repeated
    #[arg(long, value_name = "NAME")]
    exclude_xattr: Vec<String>,
    /// Do not descend into other file systems
    #[arg(long, short = 'x')]
    one_file_system: bool,
}

impl ExcludeFlags {
    /// Adds these exclusions to `source`.
    fn apply(self, source: Source<'_>) -> anyhow::Result<Source<'_>> {
        let mut patterns = Pattern::arguments(&self.exclude);
        for file in &self.exclude_file {
            patterns.extend(pattern_files::patterns_in(file)?);
        }
        // Add the paths last, so that no negated pattern includes them again.
        for path in self.exclude_path {
            let path = std::path::absolute(expanded(path))?;
            let not_text =
                || UsageError(format!("the name {} is not UTF-8: exclude it by a pattern", human::path(&path)));
            patterns.push(Pattern::path(path.to_str().ok_or_else(not_text)?));
        }
        let excludes = archive::Excludes {
            caches: self.exclude_caches,
            if_present: self.exclude_if_present,
            larger_than: self.exclude_larger_than.map(|size| size.0),
            xattrs: self.exclude_xattr,
            other_file_systems: self.one_file_system,
        };
        Ok(source.without_kinds(&self.exclude_kind).excluding(patterns, excludes)?)
    }
}

impl BackupArgs {
    /// Returns the engine's options. Fails if a tag is invalid.
    fn backup_options(&self) -> anyhow::Result<BackupOptions> {
        Ok(BackupOptions {
            tags: tags::normalized(tags::each_tag(&self.tag))?,
            host: self.host.clone().filter(|host| !host.is_empty()),
            time_ms: self.time,
            reread: self.reread,
            read_concurrency: self.read_concurrency,
            compression: self.compression,
        })
    }
    /// Returns how long the backup may go on uploading after a signal.
    pub(crate) fn stop_timeout(&self) -> Duration {
        self.stop_timeout.map_or(STOP_TIMEOUT, |span| span.0)
    }

    /// Reads the options from a section of a profile.
    pub(crate) fn read(section: &ProfileSection<'_>) -> Result<Self, ProfileError> {
        let concurrency = section.one("read-concurrency", parse_up_to::<_, CONCURRENCY_LIMIT>)?;
        Ok(Self {
            paths: section.all("paths", ProfileSection::path)?,
            files_from: section.all("files-from", ProfileSection::path)?,
            files_from_raw: section.all("files-from-raw", ProfileSection::path)?,
            stdin_name: section.one("stdin-name", str::parse)?.unwrap_or("stdin".into()),
            stdin_flags: StdinFlags {
                stdin_command: section.one("stdin-command", str::parse)?,
                allow_empty: section.switch("allow-empty")?,
            },
            excludes: ExcludeFlags {
                exclude: section.all("exclude", str::parse)?,
                exclude_file: section.all("exclude-file", ProfileSection::path)?,
                exclude_path: section.all("exclude-path", ProfileSection::path)?,
                exclude_caches: section.switch("exclude-caches")?,
                exclude_kind: section.all("exclude-kind", str::parse)?,
                exclude_if_present: section.all("exclude-if-present", str::parse)?,
                exclude_larger_than: section.one("exclude-larger-than", str::parse)?,
                exclude_xattr: section.all("exclude-xattr", str::parse)?,
                one_file_system: section.switch("one-file-system")?,
            },
            tag: section.all("tag", str::parse)?,
            host: section.one("host", parse_host)?,
            time: section.one("time", dates::parse)?,
            reread: section.switch("reread")?,
            disk_gone: section.all("disk-gone", ProfileSection::path)?,
            read_from: section.all("read-from", parse_folder_and_snapshot)?,
            read_concurrency: concurrency.unwrap_or(BackupOptions::default().read_concurrency),
            compression: section.one("compression", parse_up_to::<_, COMPRESSION_LIMIT>)?.unwrap_or(ZSTD_LEVEL),
            stop_timeout: section.one("stop-timeout", str::parse)?,
            dry_run: section.switch("dry-run")?,
            setup: None,
            options: CommonOptions::read(section)?,
        })
    }

    /// Returns what to back up: the paths from the arguments and lists, or standard input.
    fn source<'a>(&self, context: &CommandContext<'_>, stdin: OpenStream<'a>) -> anyhow::Result<Source<'a>> {
        let disks = &MountedDisks::now();
        let mut paths: Vec<PathBuf> = self.paths.iter().map(|path| lists::resolve_typed_path(path, disks)).collect();
        for file in &self.files_from {
            paths.extend(lists::read_lines(file, disks)?);
        }
        for file in &self.files_from_raw {
            paths.extend(lists::read_nul_separated(file)?);
        }
        if self.stdin_flags.stdin_command.is_some() && paths != [Path::new("-")] {
            paths.push("-".into());
        }
        match &paths[..] {
            [] => Err(no_paths_error(context).into()),
            [only] if only == Path::new("-") => Ok(Source::stream(self.stdin_name.as_bytes(), stdin)?),
            all if all.iter().any(|path| path == Path::new("-")) => {
                Err(UsageError("standard input is a backup of its own: leave out the other paths".into()).into())
            }
            all => {
                let mut source = Source::files(all)?.with_disks_gone(&self.disk_gone);
                for (folder, file_system_snapshot) in &self.read_from {
                    source = source.reading_from(folder, file_system_snapshot)?;
                }
                Ok(source)
            }
        }
    }
}

/// Returns the error for a backup without paths. If a nightly backup is set up, it says how to start that.
fn no_paths_error(context: &CommandContext<'_>) -> UsageError {
    const ERROR: &str = "name the files or folders to back up";
    let Ok(vault) = context.vault_folder() else { return UsageError(ERROR.into()) };
    let profile = vault.nightly_profile();
    if !profile.exists() {
        return UsageError(ERROR.into());
    }
    let has_agent = settings(&vault).is_ok_and(|settings| settings.enabled);
    let command = if has_agent { "agent now".into() } else { format!("run {}", human::path(&profile)) };
    UsageError(format!("{ERROR}, or start the nightly backup now: potluck {command}"))
}

/// Parses a number from 1 to `LIMIT`.
fn parse_up_to<T: From<u16>, const LIMIT: u16>(typed: &str) -> Result<T, String> {
    let number = typed.parse::<u16>().ok().filter(|number| (1..=LIMIT).contains(number));
    number.map(T::from).ok_or_else(|| format!("write a whole number from 1 to {LIMIT}"))
}

fn parse_folder_and_snapshot(typed: &str) -> Result<(PathBuf, PathBuf), &'static str> {
    let (folder, snapshot) = typed.split_once('=').ok_or("write it like /srv=/srv/.snapshot")?;
    Ok((expanded(folder.trim().into()), expanded(snapshot.trim().into())))
}

/// Parses a host name that fits into a snapshot.
fn parse_host(typed: &str) -> Result<String, String> {
    let name = text::composed(text::trimmed(typed));
    if name.len() > HOST_LIMIT {
        Err(format!("a machine's name has at most {HOST_LIMIT} bytes"))
    } else {
        Ok(name.into())
    }
}

/// Lets a signal stop a backup that has begun to read files.
struct StopHandle {
    stop: Arc<AtomicBool>,
    warn: Box<dyn Fn(&str) + Send + Sync>,
}

/// Runs a backup. The `BackupResult` is `None` only after a dry run, or if the backup was aborted.
///
/// At a signal the backup stops reading, and commits an incomplete snapshot. If the uplink is too slow for that, or a
/// second signal arrives, it is aborted. The next backup then finds the uploaded stripes through the catalog.
pub(crate) async fn backup(
    context: &CommandContext<'_>,
    args: BackupArgs,
) -> anyhow::Result<(StepResult, Option<BackupResult>)> {
    let handle = OnceLock::<StopHandle>::new();
    let timeout = args.stop_timeout();
    let abort = async {
        // The backup first reads its lists of files, which blocks. Until then a signal may simply end the process.
        tokio::task::yield_now().await;
        signalled().await;
        if let Some(StopHandle { stop, warn }) = handle.get() {
            stop.store(true, Ordering::Relaxed);
            let limit = human::span(timeout);
            warn(&format!("stopping within {limit}; the next backup resumes from here. Ctrl-C again quits at once"));
            let _ = tokio::time::timeout(timeout, signalled_again()).await;
        }
    };
    tokio::select! {
        // Poll `abort` first: Ctrl-C also ends a program that feeds the backup, and the end of its output must not
        // count as a whole file.
        biased;
        () = abort => {}
        ended = Box::pin(run_backup(context, args, &handle)) => return ended,
    }
    let hint = "The data that was uploaded is kept: run the same command again to resume.";
    Ok((StepResult::of_error(interruption::report(context.screen, hint)), None))
}

/// Does the backup itself. Sets `handle` as soon as the backup can be stopped cleanly.
async fn run_backup(
    context: &CommandContext<'_>,
    args: BackupArgs,
    handle: &OnceLock<StopHandle>,
) -> anyhow::Result<(StepResult, Option<BackupResult>)> {
    let screen = context.screen;
    let options = args.backup_options()?;
    let stdin = || args.stdin_flags.open();
    let source = args.source(context, &stdin)?;
    let source = args.excludes.apply(source)?;
    let session = context.open().await?;
    let is_nightly = args.setup.is_some();
    let backup = archive::Backup::new(&session, &source, options).with_setup_record(args.setup);
    if args.dry_run {
        let step_result = run_dry(context, &session, &source, &backup).await?;
        session.close().await;
        return Ok((step_result, None));
    }

    let started = backup.start(screen).await?;
    let start_time = Instant::now();
    let console = start_progress_bar(screen, &session, &source, &backup);
    let reporter = |event: Event<'_>| match event {
        Event::Stoppable => {
            handle.get_or_init(|| StopHandle {
                stop: backup.stop.clone(),
                warn: Box::new(console.meter.warning_sink(screen)),
            });
        }
        Event::Patterns(mut warnings) if is_nightly => {
            warnings.unmatched.retain(|pattern| !names_one_file(pattern));
            console.report(Event::Patterns(warnings));
        }
        event => console.report(event),
    };
    let result = backup.run(&started, context.begin_transaction(&session).await?, &reporter).await?;
    drop(console);
    // Report the backup to the nodes, unless it has an explicit time, as an import does: that is no evidence that
    // regular backups are running.
    if result.complete && args.time.is_none() {
        session.maintenance().report_backup().await;
    }
    context.warn_of_conflicts(&result.committed.conflicts);
    print_summary(context, &session, &result, start_time.elapsed())?;
    session.close().await;
    Ok((StepResult::of_backup(&result), Some(result)))
}

/// Runs `backup --dry-run`, which only prints what would be stored.
async fn run_dry(
    context: &CommandContext<'_>,
    session: &Session,
    source: &Source<'_>,
    backup: &archive::Backup<'_>,
) -> anyhow::Result<StepResult> {
    let console = start_progress_bar(context.screen, session, source, backup);
    let stats = backup.dry_run(&context.read_state(session).await?, &console).await?;
    drop(console);
    print_dry_run(context, &stats)?;
    let mut step_result = StepResult::of(ExitCode::of_left_out(stats.left_out));
    step_result.missed_whole_source = stats.lacks_named_path_or_disk;
    Ok(step_result)
}

/// Starts reporting the backup's progress. If a bar is shown, this first adds up the sizes of all files, which blocks
/// and can take minutes.
fn start_progress_bar<'a>(
    screen: &'a Screen,
    session: &Session,
    source: &Source<'_>,
    backup: &archive::Backup<'_>,
) -> JobReporter<'a> {
    let total_bytes = if screen.shows_progress() {
        let (bytes, _is_complete) = source.size_while(|| StopSignal::caught().is_none());
        bytes
    } else {
        0
    };
    backup.progress.total.store(total_bytes, Ordering::Relaxed);
    let mut console = JobReporter::new(screen, JobKind::Backup, total_bytes);
    console.meter.follow(&backup.progress, session);
    console
}

/// Returns whether an exclusion is a path with an extension, and so probably a file.
///
/// The nightly backup does not warn if an excluded file is gone: often it was meant to be deleted, like a recovery
/// sheet. It does warn about a missing folder, which may have been renamed.
fn names_one_file(pattern: &Pattern) -> bool {
    pattern.is_path && Path::new(&pattern.text).extension().is_some()
}
