//! `potluck backup`: files and folders of this machine, kept as a snapshot.
//!
//! A new snapshot begins as the last one of the same host and paths. What the system says has not changed since is not even
//! opened; what cannot be read now stays as it was there. An interrupted backup keeps what it has as an incomplete snapshot,
//! and the next one goes on from it.

mod about;
mod former;
mod kin;
mod lists;
mod run;
mod source;
mod tally;
mod turn;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use potluck_proto::text;

use self::about::parent;
use self::kin::Kin;
use self::run::{Run, Work, size};
use self::source::{Excludes, Filter, Walk, roots};
use self::tally::{tell, tell_plan};
use self::turn::Turn;
use super::context::Context;
use super::failure::Usage;
use super::input::Piped;
use super::local::Unreadable;
use super::meter::Meter;
use super::options::Options;
use super::selection::short;
use super::{INTERRUPTED, human, signalled, typed};
use crate::dates;
use crate::session::{Draft, OUTAGE, Progress, SessionError, is_loss};
use crate::vault::commit::HOST_LIMIT;
use crate::vault::path;
use crate::vault::seal::ZSTD_LEVEL;
use crate::vault::snapshot::Snapshot;

/// Files that are read at once, and at most.
const AHEAD: u64 = 32;
const AHEAD_MOST: u64 = 256;

/// The highest of zstd's levels that needs no more memory than a backup has.
const LEVEL_MOST: i64 = 19;

/// Signals within this time are one wish: `timeout` sends one to the program and one to its group.
const ONE_WISH: Duration = Duration::from_millis(250);

/// Options of `backup`.
#[derive(Debug, Args)]
#[command(
    after_help = "What cannot be read stays as it was in the last snapshot of the same paths, and the exit code is 3.\n\
Mounted vaults and the stores of nodes are left out.\n\
Where the network is gone, it is waited for: up to 15 minutes.\n\
Ctrl-C keeps the files that were stored so far: run the same command again to go on. Ctrl-C twice ends at once."
)]
pub(super) struct Backup {
    /// Files and folders of this machine; - is standard input
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Read further paths from a file, one a line; may be repeated; - is standard input
    #[arg(long, value_name = "FILE")]
    files_from: Vec<PathBuf>,
    /// The same with a NUL byte behind each path, as 'find -print0' writes them
    #[arg(long, value_name = "FILE")]
    files_from_raw: Vec<PathBuf>,
    /// Name of what comes from standard input
    #[arg(long, value_name = "NAME", default_value = "stdin")]
    stdin_name: OsString,
    #[command(flatten)]
    piped: Piped,
    #[command(flatten)]
    excludes: Excludes,
    /// Call the snapshot so, to find it or keep it; may be repeated, or have commas between several
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
    /// Name of this machine in the snapshot: machines that are given the same name count as one
    #[arg(long, value_name = "NAME", value_parser = host)]
    host: Option<String>,
    /// Time of the snapshot, if not now: 2026-12-19, '2026-12-19 10:30' or 2026-12-19T10:30:00Z
    #[arg(long, value_name = "TIME", value_parser = dates::parse)]
    time: Option<u64>,
    /// Read every file, also one that the system says has not changed, and store anew what the vault has lost
    #[arg(long)]
    reread: bool,
    /// Read so many files at once: fewer for a slow disk, more for a folder on the network
    #[arg(long, value_name = "N", default_value_t = AHEAD, value_parser = clap::value_parser!(u64).range(1..=AHEAD_MOST))]
    read_concurrency: u64,
    /// How hard to compress what is new, 1 to 19: what does not shrink is stored as it is at any level
    #[arg(long, value_name = "LEVEL", default_value_t = ZSTD_LEVEL, value_parser = clap::value_parser!(i32).range(1..=LEVEL_MOST))]
    compression: i32,
    /// Only say what would be stored
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// Set once a named path or a whole disk could not be read. The exit code is the same as for one locked file.
    #[arg(skip)]
    pub(super) lacks_much: Arc<AtomicBool>,
    #[command(flatten)]
    pub(super) options: Options,
}

impl Backup {
    /// What is to be backed up, `None` for standard input; and what of it cannot be read.
    fn roots(&self) -> anyhow::Result<(Option<Vec<PathBuf>>, Vec<Unreadable>)> {
        let mut paths: Vec<PathBuf> = self.paths.iter().map(|path| lists::spelled(path)).collect();
        for file in &self.files_from {
            paths.extend(lists::lines(file)?);
        }
        for file in &self.files_from_raw {
            paths.extend(lists::raw(file)?);
        }
        if self.piped.stdin_command.is_some() && paths != [Path::new("-")] {
            paths.push("-".into());
        }
        match &paths[..] {
            [] => Err(Usage("name what is to be backed up".into()).into()),
            [only] if only == Path::new("-") => Ok((None, Vec::new())),
            all if all.iter().any(|path| path == Path::new("-")) => {
                Err(Usage("standard input is a backup of its own: leave out the other paths".into()).into())
            }
            all => roots(all).map(|(roots, missing)| (Some(roots), missing)),
        }
    }
}

/// A machine's name that a snapshot can hold.
fn host(typed: &str) -> Result<String, String> {
    let name = text::composed(text::trimmed(typed));
    if name.len() > HOST_LIMIT {
        Err(format!("a machine's name has at most {HOST_LIMIT} bytes"))
    } else {
        Ok(name.into())
    }
}

pub(super) async fn backup(context: &Context<'_>, backup: Backup) -> anyhow::Result<u8> {
    let (tags, (roots, missing)) = (typed::tags(typed::each_tag(&backup.tag))?, backup.roots()?);
    let paths = match &roots {
        Some(roots) => {
            let all = roots.iter().chain(missing.iter().map(|missing| &missing.path));
            about::summary(all.map(PathBuf::as_path).collect())
        }
        None => vec![path::file(backup.stdin_name.as_bytes()).map_err(SessionError::from)?],
    };
    let filter = Filter::new(&backup.excludes, roots.as_deref().unwrap_or_default(), &paths)?;
    let session = context.open().await?;
    let _turn = match roots.is_some() && !backup.dry_run {
        true => Some(Turn::wait(session.folder(), &paths, context.screen).await?),
        false => None,
    };
    let begun = Instant::now();
    let host = backup.host.clone().unwrap_or_else(|| session.host().into());
    let time_ms = backup.time.unwrap_or_else(|| session.now_ms());
    let device = backup.host.is_none().then(|| session.device());
    let mut about = Snapshot { time_ms, host, device, paths, tags, ..Snapshot::default() };
    let total = match &roots {
        Some(roots) if context.screen.measures() => {
            Walk::new(roots, &filter).filter_map(Result::ok).map(|found| size(&found)).sum()
        }
        _ => 0,
    };
    let progress = Arc::new(Progress::default());
    progress.total.store(total, Ordering::Relaxed);
    let mut meter = Meter::bytes(context.screen, "storing", total);
    meter.follow(&progress, &session);
    let stop = Arc::new(AtomicBool::new(false));
    let begin = || Run::new(context, &backup, &meter, &progress, &stop, &missing);
    let mut run = begin();
    if backup.dry_run {
        let state = context.state(&session, false).await?;
        let kept = context.snapshots(&session, &state).await?;
        let parent = parent(&session, &kept, &about);
        run.kin = Kin::of(&session, &state, &kept, &about);
        let reader = session.reader(&state.at(parent.as_ref().map_or(&Snapshot::default(), |parent| &parent.snapshot)));
        let roots = roots.as_deref().unwrap_or_default();
        run.doubt_empty(&reader, roots).await?;
        run.look(&reader, roots, &filter).await?;
        let tally = run.tally;
        drop(meter);
        context.foresee_quota(&session, tally.solid).await;
        tell_plan(context, &tally)?;
        session.close().await;
        return Ok(if tally.left_out > 0 { 3 } else { 0 });
    }
    session.outlast(OUTAGE);
    let mut writer = context.writer(&session).await?;
    writer.compress(backup.compression);
    meter.say("looking at what the vault has");
    match backup.reread {
        true => writer.prove_chunks().await?,
        false => writer.know_chunks(true).await?,
    }
    meter.say("");
    let kept = context.snapshots(&session, writer.base()).await?;
    if backup.time.is_none() {
        about.after(kept.iter().filter(|kept| session.trusts(kept)).map(|kept| &kept.snapshot));
    }
    let mut parent = parent(&session, &kept, &about);
    run.kin = Kin::of(&session, writer.base(), &kept, &about);
    if let (true, Some(last)) = (backup.reread, &parent)
        && let Err(error) = session.reader(&writer.base().at(&last.snapshot)).read_tree().await
    {
        let id = short(&last.id);
        context
            .screen
            .warn(format!("the names in the last snapshot, {id}, cannot all be read: this one begins anew ({error})"));
        parent = None;
    }
    // An incomplete one has served its purpose.
    let mut former = parent.as_ref().filter(|parent| !parent.snapshot.complete).map(|parent| parent.key.clone());
    let mut last = parent.map(|parent| parent.snapshot).unwrap_or_default();
    tokio::spawn(stop_when_told(stop.clone(), meter.warner(context.screen)));
    let mut is_whole = false;
    let mut work = loop {
        let (draft, about) = (Draft::after(Some(&last)), about.clone());
        let mut work = Work { draft, about, begun, former: former.take() };
        let reader = session.reader(&writer.base().at(&last));
        match run.all(&session, &mut writer, &mut work, &reader, (roots.as_deref(), &filter)).await {
            // Each file that the last one has no more is read once more, and only those.
            Err(error) if !is_whole && error.downcast_ref::<SessionError>().is_some_and(is_loss) => {
                let (rest, lacks) = writer.readable(&last).await?;
                let lacks = human::count(lacks, "file");
                let why = format!("{lacks} of the last snapshot cannot be read any more, and are stored anew");
                meter.aside(|| context.screen.warn(why));
                (last, is_whole, former) = (rest, true, work.former);
                run = begin();
            }
            stored => {
                stored?;
                break work;
            }
        }
    };
    let complete = !stop.load(Ordering::Relaxed);
    meter.say("committing");
    let kept = run.keep(&mut writer, &mut work, complete).await?;
    let tally = run.tally;
    let committed = writer.commit().await?;
    drop(meter);
    context.tell_conflicts(&committed.conflicts);
    tell(context, &session, &kept, &tally, &committed, begun.elapsed())?;
    session.close().await;
    Ok(match complete {
        false => INTERRUPTED,
        true if tally.left_out > 0 => 3,
        true => 0,
    })
}

/// The first signal lets the backup keep what it has, the second ends it.
async fn stop_when_told(stop: Arc<AtomicBool>, warn: impl Fn(&str)) {
    signalled().await;
    stop.store(true, Ordering::Relaxed);
    warn("stopping once what was read is stored: the next backup goes on from there. Ctrl-C again ends at once");
    tokio::time::sleep(ONE_WISH).await;
    signalled().await;
    std::process::exit(INTERRUPTED.into());
}
