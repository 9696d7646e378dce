//! `potluck restore`: selects a snapshot and paths in it, has the engine restore them, and reports the result and
//! whatever the snapshot lacked.
//!
//! A *key* is a path as a snapshot's tree stores it: without a leading slash, and with a trailing one for a folder. A
//! *forgotten* snapshot is deleted, but still readable for some time.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::Instant;

use bytes::Bytes;
use clap::Args;
use potluck_engine::archive::{Pattern, Patterns, Restore, RestoreOptions, Selection};
use potluck_engine::human::short_id;
use potluck_engine::local::home::expanded;
use potluck_engine::session::{ListedSnapshot, Reader, Session, SessionError, State};
use potluck_engine::tasks::lookup::find_local_path;
use potluck_engine::tasks::selection::{last_stable_version, narrow_latest_to_paths, pick, pick_for_paths};
use potluck_engine::tasks::{TaskError, Unobserved};
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::gaps::{Gap, GapKind};
use potluck_engine::{ExitCode, human};
use potluck_proto::human::Span;

use super::gaps;
use super::selection::{FilterFlags, warn_of_other_backups};
use crate::cli::context::CommandContext;
use crate::cli::failure::{NotFoundError, UsageError};
use crate::cli::files::restored::{
    MovedAside, existing_file_counts, report_displaced, report_omissions, restore_error,
};
use crate::cli::options::CommonOptions;
use crate::cli::terminal::console::{JobKind, JobReporter, warn_of_patterns};
use crate::os::names;

/// How many snapshots are searched for a path that the chosen one lacks.
const MAX_SEARCHED_SNAPSHOTS: usize = 120;

#[derive(Debug, Args)]
#[command(after_help = "Files keep their full paths below the target: '--target /' puts them back where they were. \
Identical files are skipped, so an interrupted restore resumes. Files that differ are replaced, unless you give \
--keep. If the vault lacks their contents, they are first moved into a dated folder inside the restored one. A SQLite \
database with its journals, and a Git repository, are replaced or kept as a whole.\n\
Never touched: other files that the snapshot lacks, the folders above the backed-up paths, and the keys that Potluck uses \
on this machine.\n\
If nodes are away, the readable files come first. The rest are fetched if the nodes return in time, and listed \
otherwise.\n\
--host, --tag, --path and PATH choose the snapshot that 'latest' means.")]
pub(crate) struct RestoreArgs {
    /// Snapshot: the first digits of its id, 'latest', or a date such as 2026-12-19 for the last one until then
    #[arg(value_name = "ID", default_value = "latest")]
    snapshot: String,
    /// Only these files and folders, by their paths in the snapshot
    #[arg(value_name = "PATH")]
    paths: Vec<OsString>,
    /// Local folder to restore into
    #[arg(long, short, value_name = "DIR")]
    target: PathBuf,
    /// Restore only paths that match a .gitignore pattern; may be repeated
    #[arg(long, short, value_name = "PATTERN")]
    include: Vec<String>,
    /// Exclude paths that match a pattern; may be repeated
    #[arg(long, short, value_name = "PATTERN", conflicts_with = "include")]
    exclude: Vec<String>,
    /// Put each PATH straight into the target, without the folders above it; without a PATH, the backed-up folder's
    /// contents
    #[arg(long, conflicts_with_all = ["include", "exclude"])]
    flat: bool,
    /// Keep existing files, even if they differ
    #[arg(long)]
    keep: bool,
    /// Overwrite files whose contents are in no backup, instead of moving them aside
    #[arg(long, conflicts_with = "keep")]
    overwrite: bool,
    /// Read every restored file again and compare it with what was backed up
    #[arg(long)]
    verify: bool,
    /// How long to wait for absent nodes that have some of the files, e.g. 8h
    #[arg(long, value_name = "TIME", default_value = "2m")]
    wait: Span,
    /// Choose among the snapshots that the vault had at this time, even if they were forgotten since
    #[arg(long, value_name = "TIME", value_parser = potluck_engine::dates::parse)]
    at: Option<u64>,
    /// Only show what would be written and replaced
    #[arg(long, short = 'n', conflicts_with = "verify")]
    dry_run: bool,
    #[command(flatten)]
    filter: FilterFlags,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

/// Returns the snapshots from which `args.snapshot` selects. If that is a date or a path instead of an id, it is
/// replaced by "latest": a date narrows the list, and a path moves to `args.paths`.
async fn candidates(
    context: &CommandContext<'_>,
    session: &Session,
    state: &State,
    args: &mut RestoreArgs,
) -> anyhow::Result<Vec<ListedSnapshot>> {
    if Path::new(&args.snapshot).is_absolute() {
        args.paths.insert(0, std::mem::replace(&mut args.snapshot, "latest".into()).into());
    }
    let mut all = args.filter.filter().apply(&context.snapshots(session, state).await?)?;
    let is_date =
        args.snapshot.starts_with(|first: char| first.is_ascii_digit()) && args.snapshot.contains(['-', '.', '/']);
    if is_date {
        let until_ms = potluck_engine::dates::parse_end(&args.snapshot).map_err(UsageError)?;
        let oldest = all.first().map(|kept| format!(": the oldest is of {}", human::date(kept.snapshot.time_ms)));
        all.retain(|kept| kept.snapshot.time_ms <= until_ms);
        anyhow::ensure!(
            !all.is_empty(),
            NotFoundError(format!("no snapshot is that old{}", oldest.unwrap_or_default()))
        );
        args.snapshot = "latest".into();
    }
    // An unknown id may be that of a forgotten snapshot.
    if matches!(pick(&Unobserved, session, &all, &args.snapshot), Err(TaskError::UnknownId(_))) {
        all.extend(session.history().past().await.forgotten_snapshots(state).await?);
    }
    Ok(all)
}

fn pattern_arguments(include: Vec<String>, exclude: Vec<String>) -> Vec<Pattern> {
    // The root has no entry that a pattern could match, so `/` becomes `/*`.
    let rooted = |pattern: String| if pattern == "/" { "/*".into() } else { pattern };
    Pattern::arguments(&Vec::from_iter(include.into_iter().chain(exclude).map(rooted)))
}

pub(crate) async fn restore(context: &CommandContext<'_>, mut args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.state_at(&session, args.at, false).await?;
    let mut all = candidates(context, &session, &state, &mut args).await?;
    let chosen = &pick_for_paths(context.screen, &session, &all, &args.snapshot, &args.paths)?.clone();
    narrow_latest_to_paths(&mut all, &args.snapshot, &args.paths);
    let reader = session.reader(&state.at(&chosen.snapshot));

    // Look the paths up. `prefix` is the leading part of their keys that is left out below the target. `paths` is empty
    // only for `--flat` without a path, which restores the contents of the backed-up folder.
    let root = [OsString::new()];
    let paths = if args.paths.is_empty() && !args.flat { &root[..] } else { &args.paths };
    let mut found = Vec::new();
    let mut prefix = Bytes::new();
    if paths.is_empty() {
        let top = common_folder(&reader, &chosen.snapshot.paths).await?;
        let (key, entry) = top.ok_or(UsageError("this backup is not of a single folder: give --flat a PATH".into()))?;
        prefix = key.clone();
        found.push((key, entry));
    }
    for path in paths {
        found.push(match find_local_path(&reader, path).await {
            Err(SessionError::NotFound(_)) => {
                return Err(missing_path_error(&session, &state, &all, chosen, path).await);
            }
            found => found?,
        });
    }
    let requested = Vec::from_iter(found.iter().map(|(key, _)| gap_path(key)));
    warn_of_links(context, &found);

    // Windows has no root folder, so `--target /` means the drive that the files came from.
    let mut target = expanded(args.target);
    if target == Path::new("/") && names::local(b"").is_none() && !args.flat {
        let named = Vec::from_iter(found.iter().map(|(key, _)| key.clone()));
        target = common_drive(if args.paths.is_empty() { &chosen.snapshot.paths } else { &named })?;
        prefix = potluck_engine::vault::path::dir(names::stored(&target))?;
    }

    let includes = !args.include.is_empty();
    let patterns = Patterns::new(pattern_arguments(args.include, args.exclude), &chosen.snapshot.paths, false)?;
    let selection = Selection::new(&chosen.snapshot, found).filter(&reader, patterns, includes).await?;
    let total = if context.screen.shows_progress() { selection.size(&reader).await? } else { 0 };
    let console = JobReporter::new(context.screen, JobKind::Restore { dry_run: args.dry_run }, total);
    let start_time = Instant::now();
    let options = RestoreOptions {
        preserve_all: true,
        verify: args.verify,
        keep: args.keep,
        overwrite: args.overwrite,
        dry_run: args.dry_run,
        wait: args.wait.0,
    };
    let restore = Restore { session: &session, reader: &reader, home: &context.home, options, reporter: &console };
    if args.flat && !paths.is_empty() {
        prefix = selection.folder().ok_or(UsageError("--flat needs paths that lie in one folder".into()))?;
    }
    let is_shortened = args.flat || !prefix.is_empty();
    let stats = restore.restore_relative_to(prefix, &selection, &target).await.map_err(restore_error)?;
    drop(console);

    warn_of_patterns(context.screen, &selection.patterns().warnings());
    let gaps = warn_of_gaps(context, &session, &state, &all, chosen, &requested).await;
    if args.snapshot == "latest" {
        warn_of_other_backups(context.screen, &all, chosen, &args.paths);
    }
    if !stats.any_wanted && stats.left_out == 0 && !selection.patterns().is_empty() {
        let text =
            format!("nothing was restored: 'potluck ls -R --snapshot {}' shows what there is", short_id(&chosen.id));
        return Err(NotFoundError(text).into());
    }

    if context.screen.json {
        let not_set = stats.metadata_errors.0.iter().map(|(kind, (count, ..))| (kind.replace(' ', "_"), count));
        context.screen.object(&serde_json::json!({
            "snapshot": chosen.id,
            "files": stats.files,
            "bytes": stats.bytes,
            "as_they_were": stats.same,
            "replaced": stats.replaced,
            "moved_aside": MovedAside::from(&stats.displaced),
            "kept": stats.kept,
            "left_out": stats.left_out,
            "waiting": stats.waiting,
            "renamed": stats.renamed,
            "incomplete": stats.incomplete,
            "gaps": gaps,
            "not_set": not_set.collect::<BTreeMap<_, _>>(),
            "seconds": start_time.elapsed().as_secs_f64(),
            "target": target.to_string_lossy(),
        }))?;
    } else {
        let files = human::count(stats.files, "file");
        let asides = existing_file_counts(&stats);
        let size = human::size(stats.bytes);
        if args.dry_run {
            context.screen.remark(format!("would restore {files}{asides}, {size}; nothing was written"))?;
        } else {
            let pace = human::duration_and_speed(stats.bytes, start_time.elapsed());
            let target = human::path(&target);
            let how = if is_shortened { "into" } else { "with their whole paths below" };
            context.screen.remark(format!("restored {files}{asides}, {size} in {pace}, {how} {target}"))?;
        }
        report_displaced(&stats.displaced, if args.dry_run { "would move" } else { "moved" }, context.screen)?;
        if args.paths.is_empty() && !is_shortened && !args.dry_run {
            suggest_flat_restore(context, &reader, chosen).await?;
        }
    }
    session.close().await;
    Ok(report_omissions(&stats, context.screen))
}

/// Returns the deepest folder that contains or equals each of a snapshot's `paths`. Returns `None` if that is the root
/// or a file.
async fn common_folder(reader: &Reader, paths: &[Bytes]) -> Result<Option<(Bytes, Entry)>, SessionError> {
    let mut all = paths.iter().map(|path| Vec::from_iter(path.split(|&byte| byte == b'/')));
    let mut top = all.next().unwrap_or_default();
    for other in all {
        let common = top.iter().zip(other).take_while(|(ours, theirs)| *ours == theirs).count();
        top.truncate(common);
    }
    Ok(reader.lookup(top.join(&b'/')).await?.filter(|(key, _)| key.ends_with(b"/")))
}

/// Converts a key of the vault's tree to the form in which gaps store paths.
pub(super) fn gap_path(key: &[u8]) -> String {
    format!("/{}", String::from_utf8_lossy(key).trim_end_matches('/'))
}

fn warn_of_links(context: &CommandContext<'_>, found: &[(Bytes, Entry)]) {
    for (key, _) in found.iter().filter(|(_, entry)| entry.kind == EntryKind::Symlink) {
        let link = human::name(key);
        context
            .screen
            .warn(format!("/{link} is a link, and comes back as one. For the files behind it, name its target"));
    }
}

/// Suggests `--flat` if the backed-up folder does not exist on this computer, for example because the user name
/// differs.
async fn suggest_flat_restore(
    context: &CommandContext<'_>,
    reader: &Reader,
    chosen: &ListedSnapshot,
) -> anyhow::Result<()> {
    // Errors are ignored, because the restore has already reported what cannot be read.
    if let Ok(Some((key, _))) = common_folder(reader, &chosen.snapshot.paths).await
        && !names::local(&key).is_some_and(|place| place.exists())
    {
        context.screen.remark(format!(
            "This computer has no /{}. To put its contents into the folder that takes its place: \
             potluck restore {} --flat --target FOLDER{}",
            human::name(&key),
            short_id(&chosen.id),
            if context.options.sources.is_empty() { "" } else { ", with the same --from and --words" }
        ))?;
    }
    Ok(())
}

/// Returns the error for a path that the chosen snapshot lacks. It names the newest recent snapshot that has the path.
async fn missing_path_error(
    session: &Session,
    state: &State,
    all: &[ListedSnapshot],
    chosen: &ListedSnapshot,
    path: &OsStr,
) -> anyhow::Error {
    let lacking = format!("{} is not in the backup {}", human::path(path.as_ref()), short_id(&chosen.id));
    for other in all.iter().rev().take(MAX_SEARCHED_SNAPSHOTS) {
        if find_local_path(&session.reader(&state.at(&other.snapshot)), path).await.is_ok() {
            let id = short_id(&other.id);
            let date = human::date(other.snapshot.time_ms);
            return NotFoundError(format!("{lacking}. The backup of {date} has it: give {id} as the snapshot")).into();
        }
    }
    NotFoundError(format!(
        "{lacking}: 'potluck find NAME' looks everywhere, and 'potluck gaps' lists what was left out"
    ))
    .into()
}

/// Warns about the snapshot's gaps within the `requested` paths, and returns them. For a file that changed while it was
/// read, names the last snapshot in which it did not.
async fn warn_of_gaps(
    context: &CommandContext<'_>,
    session: &Session,
    state: &State,
    all: &[ListedSnapshot],
    chosen: &ListedSnapshot,
    requested: &[String],
) -> Vec<Gap> {
    let mut gaps = session.snapshot_list().gaps(state, &chosen.snapshot).await.all().to_vec();
    gaps.retain(|gap| requested.iter().any(|path| gap.touches(path)));
    for gap in &gaps {
        let quiet = match gap.kind {
            GapKind::Changed if gap.count == 1 => last_stable_version(session, state, (all, chosen), &gap.path).await,
            _ => None,
        };
        let offer = quiet.map(|older| {
            format!(": restore it from {}, of {}", short_id(&older.id), human::date(older.snapshot.time_ms))
        });
        context.screen.warn(format!("this backup has a gap at {}{}", gaps::format_gap(gap), offer.unwrap_or_default()));
    }
    gaps
}

/// Returns the one Windows drive or share to which all these keys belong.
fn common_drive(keys: &[Bytes]) -> Result<PathBuf, UsageError> {
    let mut drives = keys.iter().map(|key| names::local(key)?.ancestors().last().map(PathBuf::from));
    let only = drives.next().filter(|first| drives.all(|other| other == *first)).flatten();
    only.ok_or(UsageError(
        "'--target /' needs files from one drive of Windows: name a path on one, or another target".into(),
    ))
}
