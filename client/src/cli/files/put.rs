//! `potluck put`: stores files, folders or standard input among the vault's live files. Unlike `backup`, it makes no
//! snapshot. A *key* is a path in the vault's tree; a folder's ends in a slash, and the root's is empty.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use potluck_engine::archive::{OpenStream, PutInput, PutStats, check_quota};
use potluck_engine::session::{CommitResult, OUTAGE_TIMEOUT, Progress, Reader, Session, SessionError};
use potluck_engine::vault::path;
use potluck_engine::{ExitCode, archive, human};

use super::input::StdinFlags;
use super::target::{self, CopySource};
use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::console::{JobKind, JobReporter};
use crate::cli::terminal::screen::Screen;
use crate::os::{NameBytes, names};

#[derive(Debug, Args)]
#[command(
    override_usage = "potluck put [OPTIONS] <SRC>... <DST>",
    after_help = "A folder is stored under the target's name: 'put -r photos backup' makes backup/cat.jpg, however \
often it is run.\n\
End the target with a slash to put into it: 'put -r photos backup/' makes backup/photos/cat.jpg.\n\
If the network goes down, the command waits for up to 15 minutes."
)]
pub(crate) struct PutArgs {
    /// Local files, or folders with -r (- is standard input), followed by the destination in the vault
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Put folders with their contents
    #[arg(long, short)]
    recursive: bool,
    /// Exclude files and folders with this name; may be repeated
    #[arg(long, value_name = "NAME")]
    exclude: Vec<OsString>,
    /// Also read files whose size and time are unchanged, and store again any data that the vault has lost
    #[arg(long)]
    reread: bool,
    #[command(flatten)]
    piped: StdinFlags,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

impl PutArgs {
    pub(crate) fn sources(&self) -> &[PathBuf] {
        self.paths.split_last().map_or(&[], |(_, sources)| sources)
    }

    pub(crate) fn target(&self) -> &OsStr {
        self.paths.last().map(|last| last.as_os_str()).unwrap_or_default()
    }
}

/// Checks the sources before the vault is opened, so that a mistake is reported at once.
fn check_sources(put: &PutArgs) -> anyhow::Result<()> {
    let stdin = Path::new("-");
    if put.sources().is_empty() {
        let what =
            "<DST> is missing: say where in the vault it goes, as in 'potluck put FILE /' or 'potluck put FILE NAME'";
        return Err(UsageError(what.into()).into());
    }
    if put.piped.stdin_command.is_some() && !put.sources().iter().any(|source| source == stdin) {
        return Err(UsageError("--stdin-command replaces standard input: name - as the source".into()).into());
    }
    for source in put.sources().iter().filter(|source| **source != stdin) {
        let metadata = std::fs::metadata(source).with_context(|| format!("cannot read {}", human::path(source)))?;
        if metadata.is_dir() && !put.recursive {
            return Err(
                UsageError(format!("{} is a folder: add -r to put it with its contents", human::path(source))).into()
            );
        }
    }
    Ok(())
}

/// Runs `potluck put`: stores all sources in one commit, and prints a summary.
pub(crate) async fn put(context: &CommandContext<'_>, put: PutArgs) -> anyhow::Result<ExitCode> {
    check_sources(&put)?;
    let session = context.open().await?;
    session.require_change_right()?;
    session.connection().retry_outages_for(OUTAGE_TIMEOUT);
    let writer = context.begin_transaction(&session).await?;
    let reader = session.reader(writer.base());
    let open = || put.piped.open();
    let inputs = inputs(&put, &reader, &open).await?;
    let job = archive::Put { inputs, exclude: &put.exclude, reread: put.reread, progress: Arc::default() };
    // Adding up the sizes walks all sources, so it is done only for a progress bar or a quota. `allocated` is the size
    // without the holes of sparse files.
    let (total, allocated) =
        if context.screen.shows_progress() || session.capacity().has_quota() { job.size() } else { (0, 0) };
    // This only warns if the files may not fit.
    check_quota(&session, allocated, context.screen).await;
    job.progress.total.store(total, Ordering::Relaxed);
    let mut console = JobReporter::new(context.screen, JobKind::Put, total);
    console.meter.follow(&job.progress, &session);
    let start_time = Instant::now();
    // `report_stall` runs the job, and reports the first time that it waits for nodes.
    let (stats, committed) = archive::report_stall(&session, &console, job.run(writer, &console)).await?;
    drop(console);
    context.warn_of_conflicts(&committed.conflicts);
    print_summary(context.screen, &session, &stats, &job.progress, &committed, start_time.elapsed())?;
    session.close().await;
    Ok(ExitCode::of_left_out(stats.left_out))
}

/// Pairs each source with its key in the vault. That is the target itself or a name inside it, as
/// `target::destination` decides.
async fn inputs<'a>(
    put: &'a PutArgs,
    reader: &Reader,
    stdin: OpenStream<'a>,
) -> anyhow::Result<Vec<(PutInput<'a>, Bytes)>> {
    let target = &*names::slashed(put.target().as_ref());
    let target_is_folder = match reader.lookup(target).await? {
        Some((key, _)) => key.is_empty() || key.ends_with(b"/"),
        None => false,
    };
    let has_several_sources = put.sources().len() > 1;
    let mut inputs = Vec::new();
    for source in put.sources() {
        let (input, file_name) = if source == Path::new("-") {
            (PutInput::Stream(stdin), OsString::new())
        } else {
            (PutInput::Path(source), last_component(source))
        };
        let copy_source = if source.is_dir() {
            CopySource::Folder(file_name.as_bytes())
        } else {
            CopySource::File(file_name.as_bytes())
        };
        let destination = target::destination(copy_source, target, has_several_sources, target_is_folder)
            .map_err(|why| UsageError(why.into()))?;
        // A folder's contents may go into the root, but a file needs a name.
        let goes_into_root = matches!(copy_source, CopySource::Folder(_)) && matches!(&destination[..], b"" | b"/");
        let key = if goes_into_root { Bytes::new() } else { path::file(&destination).map_err(SessionError::from)? };
        inputs.push((input, key));
    }
    Ok(inputs)
}

/// Returns the last component of a path, resolving `.` and `dir/..`. It is empty for the root.
fn last_component(path: &Path) -> OsString {
    let file_name = path.file_name().map(OsStr::to_os_string);
    file_name.or_else(|| path.canonicalize().ok()?.file_name().map(OsStr::to_os_string)).unwrap_or_default()
}

/// Prints the result of a put that took `time`. `stats.unchanged` counts the files that were skipped as unchanged,
/// whereas `committed.unchanged` says that there was nothing to commit.
fn print_summary(
    screen: &Screen,
    session: &Session,
    stats: &PutStats,
    progress: &Progress,
    committed: &CommitResult,
    time: Duration,
) -> anyhow::Result<()> {
    let new = progress.bytes_new.load(Ordering::Relaxed);
    let scheme = session.scheme_choice().effective();
    if let Some(warning) = session.catalog_warning() {
        screen.warn(warning);
    }
    if screen.json {
        screen.object(&serde_json::json!({
            "files": stats.files,
            "unchanged": stats.unchanged,
            "left_out": stats.left_out,
            "bytes": stats.bytes,
            "new_bytes": new,
            "stored_bytes": committed.bytes_stored,
            "stripes": committed.stripes,
            "seconds": time.as_secs_f64(),
            "scheme": scheme.to_string(),
            "losses_survived": committed.losses_survived,
            "degraded": committed.degraded,
            "committed": !committed.unchanged,
        }))?;
        return Ok(());
    }
    for warning in session.access().sheet_warning().into_iter().chain(session.scheme_choice().weak_scheme_warning()) {
        screen.warn(warning);
    }
    let files = match (stats.files, stats.unchanged) {
        // Any files that were read turned out to be unchanged.
        _ if committed.unchanged => format!("nothing new in {}", human::count(stats.files + stats.unchanged, "file")),
        (0, unchanged) => format!("nothing new in {}", human::count(unchanged, "file")),
        (files, 0) => format!("stored {}", human::count(files, "file")),
        (files, unchanged) => format!("stored {} ({unchanged} unchanged)", human::count(files, "file")),
    };
    if committed.unchanged {
        screen.remark(format!("{files}: the vault is unchanged"))?;
    } else {
        screen.remark(format!(
            "{files}, {} ({} new) in {}; the new data {}",
            human::size(stats.bytes),
            human::size(new),
            human::duration_and_speed(stats.bytes, time),
            human::survival_in_zones(committed.losses_survived, session.cluster().writer().critical_zone()),
        ))?;
    }
    if let Some(why) = &committed.degraded {
        screen.warn(why);
    }
    if stats.left_out > 0 {
        screen.warn(format!("{} left out", human::count(stats.left_out, "file")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_named_by_its_last_component() {
        assert_eq!(["a/b/", "/"].map(|path| last_component(Path::new(path))), ["b", ""]);
    }
}
