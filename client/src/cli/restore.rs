//! `potluck restore`: files of a snapshot onto this machine, with all that was kept of them. `get` makes its files here too.
//!
//! A file is written beside its place under another name and renamed when it is whole. Nothing is ever written through a
//! link that lies below the target: links are made last, and folders on the way are looked at.

mod done;
mod dress;
mod failed;
mod files;
mod half;
mod places;
mod rounds;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use potluck_proto::human::Span;

pub(super) use self::rounds::{Restore, Wanted};
use super::context::Context;
use super::failure::Missing;
use super::human;
use super::meter::Meter;
use super::options::Options;
use super::patterns::{Patterns, Written};
use super::receive::{find_of_machine, size_of};
use super::selection::{SnapshotFilter, pick, short};
use super::snapshots::{keep_those_of, tell_of_others};
use super::unlisted::Unlisted;
use crate::session::home::expanded;
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// Most files that are named one by one for the same reason, and most nodes.
const NAMED: u64 = 20;

/// Options of `restore`.
#[derive(Debug, Args)]
#[command(
    after_help = "Files get the paths that they had, below the target: '--target /' puts them back in their places. What is there with \
the same bytes is left as it is, so that an interrupted restore goes on where it was. What differs is replaced, unless you say --keep; files that \
the snapshot does not have are not touched.\nNor are the folders above what was backed up, and the keys that Potluck uses on this machine.\n\
Where nodes are away, all that can be read comes first; the rest is named, and fetched if they come back in time.\n\
--host, --tag, --path and PATH choose the snapshot that 'latest' means."
)]
pub(super) struct RestoreSnapshot {
    /// Snapshot, by the first digits of its id or as 'latest'
    #[arg(value_name = "ID", default_value = "latest")]
    snapshot: String,
    /// Only these files and folders, by their paths in the snapshot
    #[arg(value_name = "PATH")]
    paths: Vec<OsString>,
    /// Folder of this machine to restore into
    #[arg(long, short, value_name = "DIR")]
    target: PathBuf,
    /// Only what fits a pattern as in .gitignore files; may be repeated
    #[arg(long, short, value_name = "PATTERN")]
    include: Vec<String>,
    /// Leave out what fits a pattern; may be repeated
    #[arg(long, short, value_name = "PATTERN", conflicts_with = "include")]
    exclude: Vec<String>,
    /// Leave what is there alone, also where it differs
    #[arg(long)]
    keep: bool,
    /// Read every restored file again and compare it with what was backed up
    #[arg(long)]
    verify: bool,
    /// Wait so long for nodes that are away and have some of the files, e.g. 8h
    #[arg(long, value_name = "TIME", default_value = "2m")]
    wait: Span,
    /// Only say what would be written, and what it would replace
    #[arg(long, short = 'n', conflicts_with = "verify")]
    dry_run: bool,
    #[command(flatten)]
    filter: SnapshotFilter,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn restore(context: &Context<'_>, wish: RestoreSnapshot) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let mut all = wish.filter.among(&context.snapshots(&session, &state).await?)?;
    keep_those_of(&mut all, &wish.snapshot, &wish.paths);
    let kept = pick(context.screen, &session, &all, &wish.snapshot)?;
    let reader = session.reader(&state.at(&kept.snapshot));
    let root = [OsString::new()];
    let paths = if wish.paths.is_empty() { &root[..] } else { &wish.paths };
    let mut found = Vec::new();
    for path in paths {
        found.push(find_of_machine(&reader, path).await?);
    }
    found.sort_by(|left, right| left.0.cmp(&right.0));
    found.dedup_by(|(key, _), (other, entry)| key == other || (entry.kind == Kind::Dir && key.starts_with(other)));
    let includes = !wish.include.is_empty();
    // The root has no entry that a pattern could fit.
    let rooted = |pattern: String| if pattern == "/" { "/*".into() } else { pattern };
    let written = Written::arguments(&wish.include.into_iter().chain(wish.exclude).map(rooted).collect::<Vec<_>>());
    let mut patterns = Patterns::new(written, &kept.snapshot.paths, false)?;
    settle(&mut patterns, &reader, &found).await?;
    let wanted = |key: &[u8], entry: &Entry| match patterns.fit_with_parents(key) == includes {
        false => Wanted::No,
        true if is_above(key, entry, &kept.snapshot.paths) => Wanted::OnTheWay,
        true => Wanted::Yes,
    };
    let mut total = 0;
    if context.screen.measures() {
        for (key, entry) in &found {
            total += size_of(&reader, key, entry).await?;
        }
    }
    let meter = Meter::bytes(context.screen, "fetching", total);
    let begun = Instant::now();
    session.outlast_silence(wish.wait.0);
    let how = How { whole: true, verify: wish.verify, keep: wish.keep, dry_run: wish.dry_run, wait: wish.wait.0 };
    let target = expanded(wish.target);
    let restore = Restore::new(context, &session, &reader, &meter, how, (Bytes::new(), &target));
    let done = restore.all(&found, wanted).await?;
    drop(meter);
    patterns.tell(context.screen);
    if wish.snapshot == "latest" && wish.paths.is_empty() {
        tell_of_others(context, &all, kept);
    }
    if !done.any_wanted && done.left_out == 0 && !patterns.is_empty() {
        let id = short(&kept.id);
        return Err(
            Missing(format!("nothing was restored: 'potluck ls -R --snapshot {id}' shows what there is")).into()
        );
    }
    if context.screen.json {
        context.screen.object(&serde_json::json!({
            "snapshot": kept.id,
            "files": done.files,
            "bytes": done.bytes,
            "as_they_were": done.same,
            "replaced": done.replaced,
            "kept": done.kept,
            "left_out": done.left_out,
            "waiting": done.waiting,
            "renamed": done.renamed,
            "incomplete": done.incomplete,
            "not_set": done.unset.counts(),
            "seconds": begun.elapsed().as_secs_f64(),
            "target": target.to_string_lossy(),
        }))?;
    } else {
        let files = human::count(done.files, "file");
        let asides = done.asides();
        context.screen.remark(match wish.dry_run {
            true => format!("would restore {files}{asides}, {}; nothing was written", human::size(done.bytes)),
            false => {
                let pace = human::pace(done.bytes, begun.elapsed());
                format!("restored {files}{asides}, {} in {pace}", human::size(done.bytes))
            }
        })?;
    }
    session.close().await;
    Ok(done.end(context.screen))
}

/// Finds out what patterns mean among these files and folders.
async fn settle(patterns: &mut Patterns, reader: &Reader, found: &[(Bytes, Entry)]) -> Result<(), SessionError> {
    for (key, _) in found.iter().filter(|_| patterns.need_trial()) {
        patterns.fit_with_parents(key);
        let mut scan = reader.scan(key.clone());
        while let Some((key, _)) = Unlisted::default().entry(&mut scan).await? {
            patterns.fit(&key);
        }
    }
    patterns.settle();
    Ok(())
}

/// Whether something is a folder that is only on the way to what was backed up. Older snapshots tell it by their paths.
fn is_above(key: &[u8], entry: &Entry, paths: &[Bytes]) -> bool {
    let leads_to = |path: &Bytes| path.strip_prefix(b"/").is_some_and(|path| path.starts_with(key));
    let holds = |path: &Bytes| crate::vault::path::dir(path).is_ok_and(|folder| key.starts_with(&folder));
    entry.kind == Kind::Dir
        && (Attributes::of(entry).is_ok_and(|had| had.above)
            || (paths.iter().any(leads_to) && !paths.iter().any(holds)))
}

/// How files are made.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct How {
    /// With owners, extended attributes, holes and further names, and whatever is no plain file.
    pub(super) whole: bool,
    /// Each is read again.
    pub(super) verify: bool,
    /// What is there with other bytes is left alone too.
    pub(super) keep: bool,
    /// Nothing is made: what is replaced is named.
    pub(super) dry_run: bool,
    /// How long nodes are waited for, after the last file that could be read.
    pub(super) wait: Duration,
}
