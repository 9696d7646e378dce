//! `potluck drill`: restores some random files of the latest snapshot, compares them, and says how long that took.
//!
//! It writes only into a temporary folder, one file at a time.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use potluck_proto::human::ByteSize;
use serde_json::json;
use zeroize::Zeroizing;

use super::console::{Console, Job};
use super::context::Context;
use super::failure::{self, Missing};
use super::options::Options;
use super::restore::explain;
use super::selection::{pick, short};
use super::sheet::Paper;
use crate::archive::{Restore, RestoreOptions};
use crate::cluster::address::NodeAddress;
use crate::exit::ExitCode;
use crate::human;
use crate::os::NameBytes;
use crate::session::home::DEFAULT_VAULT;
use crate::session::{Home, Reader, Session};
use crate::vault::entry::{Entry, Kind};
use crate::vault::keyfile::{Cost, Protection};

/// With fewer bytes, round trips take most of the time, and the speed says nothing about a whole restore.
const TELLING: u64 = 16 << 20;

#[derive(Debug, Args)]
#[command(after_help = "Exit code 5: a file cannot be read now. 6: one differs from its unchanged original.")]
pub(super) struct Drill {
    /// How many files to restore
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    files: u16,
    /// Leave out files that are larger
    #[arg(long, value_name = "SIZE", default_value = "250MB", value_parser = ByteSize::space)]
    largest: ByteSize,
    /// Use only this recovery sheet, as on a new machine; - lets you type it
    #[arg(long, value_name = "FILE")]
    sheet: Option<PathBuf>,
    /// The present address or name of any member. With it, the sheet's 24 words are enough
    #[arg(long, value_name = "ADDRESS", requires = "sheet")]
    at: Option<NodeAddress>,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Default)]
struct Tally {
    files: u64,
    bytes: u64,
    compared: u64,
    different: u64,
    unreadable: u64,
    fetching: Duration,
}

pub(super) async fn drill(context: &Context<'_>, args: Drill) -> anyhow::Result<ExitCode> {
    let (context, screen) = (&context.at(args.at), context.screen);
    let paper = args.sheet.map(|file| Paper::read(context, Some(&file))).transpose()?;
    let passphrase = if paper.is_none() { context.passphrase()? } else { None };
    let (begun, by_sheet) = (Instant::now(), paper.is_some());
    let scratch = tempfile::Builder::new().prefix("potluck-drill-").tempdir().context("no temporary folder")?;
    let session = match paper {
        None => context.open_with(passphrase).await?,
        Some(paper) => {
            // The key file may outlive a kill, so nobody must know its passphrase.
            let unknown = Zeroizing::new(human::hex(&rand::random::<[u8; 16]>()));
            let folder = Home::at(scratch.path().join("keys")).vault(DEFAULT_VAULT)?;
            paper.recover(context, folder, Protection::Passphrase(&unknown, Cost::DEFAULT)).await?.0
        }
    };
    let state = context.state(&session, false).await?;
    let all = context.snapshots(&session, &state).await?;
    let kept = pick(screen, &session, &all, "latest")?;
    let state = state.at(&kept.snapshot);
    let reader = session.reader(&state);
    let sample = sample(&reader, args.files.into(), args.largest.0).await?;
    if sample.is_empty() {
        return Err(Missing(format!("snapshot {} has no file of at most {}", short(&kept.id), args.largest)).into());
    }
    let tally = restore(context, &session, &reader, sample, &scratch.path().join("file")).await?;
    let (time, scale) = (begun.elapsed(), state.bytes as f64 / tally.bytes.max(1) as f64);
    let whole = Duration::try_from_secs_f64(tally.fetching.as_secs_f64() * scale).ok();
    let whole = whole.filter(|_| tally.bytes >= TELLING);
    if screen.json {
        screen.object(&json!({
            "snapshot": kept.id, "files": tally.files, "bytes": tally.bytes, "compared": tally.compared,
            "different": tally.different, "unreadable": tally.unreadable, "seconds": time.as_secs_f64(),
            "seconds_for_all": whole.map(|whole| whole.as_secs_f64()),
        }))?;
    }
    screen.remark(format!(
        "{} ({}) of the backup of {} came back{} in {}.\n{} of them could be compared with an unchanged original, and {}.",
        human::count(tally.files, "file"),
        human::size(tally.bytes),
        human::date(kept.snapshot.time_ms),
        if by_sheet { ", with the sheet alone," } else { "" },
        human::span(time),
        tally.compared,
        if tally.different == 0 { "none differs".into() } else { format!("{} DIFFER", tally.different) },
    ))?;
    if let Some(whole) = whole {
        screen.remark(format!("At this speed, all {} would take {}.", human::size(state.bytes), human::span(whole)))?;
    }
    if tally.unreadable > 0 {
        screen.warn(format!("{} did not come back: run 'potluck check'", human::count(tally.unreadable, "file")));
    }
    session.close().await;
    Ok(match (tally.different, tally.unreadable) {
        (0, 0) => ExitCode::Success,
        (0, _) => ExitCode::Unavailable,
        _ => ExitCode::Damaged,
    })
}

/// Draws files that are not empty, each with the same chance (reservoir sampling).
async fn sample(reader: &Reader, count: usize, largest: u64) -> anyhow::Result<Vec<(Bytes, Entry)>> {
    let (mut scan, mut drawn, mut seen) = (reader.scan(Bytes::new()), Vec::new(), 0);
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind == Kind::File && (1..=largest).contains(&entry.size) {
            seen += 1;
            if drawn.len() < count {
                drawn.push((key, entry));
            } else if let Some(place) = drawn.get_mut(rand::random_range(0..seen)) {
                *place = (key, entry);
            }
        }
    }
    Ok(drawn)
}

async fn restore(
    context: &Context<'_>,
    session: &Session,
    reader: &Reader,
    sample: Vec<(Bytes, Entry)>,
    place: &Path,
) -> anyhow::Result<Tally> {
    let total = sample.iter().map(|(_, entry)| entry.size).sum();
    let (console, mut tally) = (Console::new(context.screen, Job::Restore { dry_run: false }, total), Tally::default());
    let warn =
        |key: &[u8], what: &str| console.meter.aside(|| context.screen.warn(format!("/{} {what}", human::name(key))));
    for (key, entry) in sample {
        let (options, begun) = (RestoreOptions::default(), Instant::now());
        let restore = Restore { session, reader, home: &context.home, options, reporter: &console };
        // The copy must be readable, whatever the original's mode is.
        match restore.get(key.clone(), Entry { mode: 0o600, ..entry.clone() }, place).await {
            Ok(stats) if stats.files == 1 => tally.fetching += begun.elapsed(),
            Err(error) if error.is_disk_full() => return Err(explain(error)),
            failed => {
                let why = failed.err().map(|error| format!(": {}", failure::text(&error.into())));
                warn(&key, &format!("did not come back{}", why.unwrap_or_default()));
                tally.unreadable += 1;
                continue;
            }
        }
        (tally.files, tally.bytes) = (tally.files + 1, tally.bytes + entry.size);
        if let Some(original) = unchanged(&key, &entry).and_then(|path| hash(&path).ok()) {
            tally.compared += 1;
            if original != hash(place)? {
                warn(&key, "differs from its backup, though its size and time are the same");
                tally.different += 1;
            }
        }
        fs::remove_file(place)?;
    }
    Ok(tally)
}

/// The local file of which this is the backup, if its size and time are still the same.
fn unchanged(key: &[u8], entry: &Entry) -> Option<PathBuf> {
    let path = Path::new("/").join(OsStr::from_bytes(key));
    let found = path.symlink_metadata().ok()?;
    let mtime_ns = found.mtime().checked_mul(1_000_000_000)?.checked_add(found.mtime_nsec())?;
    (found.is_file() && found.len() == entry.size && mtime_ns == entry.mtime_ns).then_some(path)
}

fn hash(path: &Path) -> std::io::Result<blake3::Hash> {
    tokio::task::block_in_place(|| Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize()))
}
