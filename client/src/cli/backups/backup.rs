//! `potluck backup`: turns the options into a call of the engine's `archive::Backup`, and stops it cleanly at a signal.
//!
//! The backup step of a *profile* (a TOML file with the options of commands to run), and so the nightly backup, runs
//! the same code.

mod args;
mod lists;
mod shortage;
mod summary;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use potluck_engine::archive::{BackupResult, Event, Pattern, Reporter, Source};
use potluck_engine::nightly::StepResult;
use potluck_engine::session::Session;
use potluck_engine::vault::gaps::GapKind;
use potluck_engine::{ExitCode, archive, human};
use potluck_process::signals::StopSignal;

pub(crate) use self::args::BackupArgs;
use self::summary::{print_dry_run, print_summary};
use crate::cli::context::CommandContext;
use crate::cli::terminal::console::{JobKind, JobReporter};
use crate::cli::terminal::interruption::{self, signalled, signalled_again};
use crate::cli::terminal::screen::Screen;

/// How `potluck backup` has ended.
pub(crate) struct BackupOutcome {
    /// The exit code, with the facts by which a profile decides whether its later steps run.
    pub(crate) step_result: StepResult,
    /// What was stored. It is `None` after a dry run, and if the backup was aborted.
    pub(crate) backup_result: Option<BackupResult>,
}

/// Lets a signal stop a backup that has begun to read files.
struct StopHandle {
    stop: Arc<AtomicBool>,
    warn: Box<dyn Fn(&str) + Send + Sync>,
}

/// Runs a backup, and handles signals meanwhile.
///
/// At a signal the backup stops reading, and commits an incomplete snapshot. The backup is aborted instead if it has
/// not begun to read, if the commit takes longer than `--stop-timeout`, or if a second signal arrives. The next backup
/// then finds the uploaded stripes through the catalog.
pub(crate) async fn backup(context: &CommandContext<'_>, args: BackupArgs) -> anyhow::Result<BackupOutcome> {
    let handle = OnceLock::<StopHandle>::new();
    let timeout = args.stop_timeout();
    // This future completes when the backup must be aborted.
    let abort = async {
        // `signalled` installs the signal handler. Yield first, so that the backup reads its `--files-from` lists
        // before that: reading them can block, and meanwhile Ctrl-C must still end the process.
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
        result = Box::pin(run_backup(context, args, &handle)) => return result,
    }
    let hint = "The data that was uploaded is kept: run the same command again to resume.";
    let step_result = StepResult::of_error(interruption::report(context.screen, hint));
    Ok(BackupOutcome { step_result, backup_result: None })
}

/// Does the backup itself. Sets `handle` as soon as the backup can be stopped cleanly.
async fn run_backup(
    context: &CommandContext<'_>,
    args: BackupArgs,
    handle: &OnceLock<StopHandle>,
) -> anyhow::Result<BackupOutcome> {
    let screen = context.screen;
    let options = args.backup_options()?;
    let is_nightly = args.is_nightly();
    let stdin = || args.stdin_flags.open();
    let source = args.source(context, &stdin)?;
    let source = args.excludes.apply(source)?;
    let session = context.open().await?;
    // The snapshot of a nightly backup also carries this computer's settings, for a later recovery.
    let backup = archive::Backup::new(&session, &source, options).with_setup_record(args.setup);
    if args.dry_run {
        let step_result = run_dry(context, &session, &source, &backup).await?;
        session.close().await;
        return Ok(BackupOutcome { step_result, backup_result: None });
    }

    let start_state = backup.start(screen).await?;
    let start_time = Instant::now();
    let progress = start_progress_bar(screen, &session, &source, &backup);
    let reporter = |event: Event<'_>| match event {
        Event::Stoppable => {
            handle.get_or_init(|| StopHandle {
                stop: backup.stop.clone(),
                warn: Box::new(progress.meter.warning_sink(screen)),
            });
        }
        Event::Patterns(mut warnings) if is_nightly => {
            warnings.unmatched.retain(|pattern| !names_one_file(pattern));
            progress.report(Event::Patterns(warnings));
        }
        event => progress.report(event),
    };
    let result = backup.run(&start_state, context.begin_transaction(&session).await?, &reporter).await;
    drop(progress);
    let result = result.map_err(anyhow::Error::from);
    let do_nodes_lack_space = match &result {
        Ok(BackupResult { stats, .. }) => {
            stats.is_limited_by_nodes && stats.gaps.open().any(|gap| gap.kind == GapKind::OutOfSpace)
        }
        Err(error) => shortage::is_cause_of(error),
    };
    if do_nodes_lack_space {
        shortage::warn_of_causes(screen, &session).await;
    }
    let result = result?;
    // Report the backup to the nodes, unless it has an explicit time, as an import does: that is no evidence that
    // regular backups are running.
    if result.complete && args.time.is_none() {
        session.maintenance().report_backup().await;
    }
    context.warn_of_conflicts(&result.committed.conflicts);
    print_summary(context, &session, &result, start_time.elapsed())?;
    session.close().await;
    Ok(BackupOutcome { step_result: StepResult::of_backup(&result), backup_result: Some(result) })
}

/// Runs `backup --dry-run`, which only prints what would be stored.
async fn run_dry(
    context: &CommandContext<'_>,
    session: &Session,
    source: &Source<'_>,
    backup: &archive::Backup<'_>,
) -> anyhow::Result<StepResult> {
    let progress = start_progress_bar(context.screen, session, source, backup);
    let stats = backup.dry_run(&context.read_state(session).await?, &progress).await?;
    drop(progress);
    print_dry_run(context, &stats)?;
    let mut step_result = StepResult::of(ExitCode::of_left_out(stats.left_out));
    // Later steps of a profile must know if a path that the user named, or a whole disk, was missing.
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
        let should_continue = || StopSignal::caught().is_none();
        let (bytes, _is_complete) = source.size_while(should_continue);
        bytes
    } else {
        0
    };
    backup.progress.total.store(total_bytes, Ordering::Relaxed);
    let mut progress = JobReporter::new(screen, JobKind::Backup, total_bytes);
    progress.meter.follow(&backup.progress, session);
    progress
}

/// Returns whether an exclusion is a path with an extension, and so probably a file.
///
/// The nightly backup does not warn if an excluded file is gone: often it was meant to be deleted, like a recovery
/// sheet. It does warn about a missing folder, which may have been renamed.
fn names_one_file(pattern: &Pattern) -> bool {
    pattern.is_path && Path::new(&pattern.text).extension().is_some()
}
