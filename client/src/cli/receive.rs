//! `potluck get` and `potluck cat`: files of the vault onto this machine.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use bytes::Bytes;
use clap::Args;

use super::context::Context;
use super::failure::Usage;
use super::meter::Meter;
use super::options::{Options, Which};
use super::restore::{How, Restore, Wanted};
use super::target::{self, Source};
use super::unlisted::Unlisted;
use super::{human, typed};
use crate::session::{Reader, SessionError};
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;

/// Options of `get`.
#[derive(Debug, Args)]
#[command(
    after_help = "A folder got to a name becomes that name; end the target with a slash to get it into a folder."
)]
pub(super) struct Get {
    /// Path in the vault
    #[arg(value_name = "SRC")]
    source: OsString,
    /// Where on this machine; - is standard output
    #[arg(value_name = "DST", default_value = ".")]
    target: PathBuf,
    /// Get folders with all that is in them
    #[arg(long, short)]
    recursive: bool,
    /// Leave what is there alone, also where it differs
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    pub(super) options: Options,
}

/// Options of `cat`.
#[derive(Debug, Args)]
pub(super) struct Cat {
    /// Paths in the vault
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    pub(super) options: Options,
}

/// What there is at a path, or that there is nothing.
pub(super) async fn find(reader: &Reader, path: &OsStr) -> Result<(Bytes, Entry), SessionError> {
    let found = match reader.lookup(path.as_bytes()).await? {
        None if !path.is_ascii() => reader.lookup(spelled(reader, path.as_bytes()).await?).await?,
        found => found,
    };
    found.ok_or_else(|| SessionError::NotFound(human::key(path.as_bytes())))
}

/// As [`find`], in a snapshot: the path may also be one of this machine, as it was typed for the backup.
pub(super) async fn find_of_machine(reader: &Reader, path: &OsStr) -> Result<(Bytes, Entry), SessionError> {
    match find(reader, path).await {
        Err(SessionError::NotFound(_) | SessionError::Path(_)) => {
            let [_, followed] = typed::absolute(Path::new(path));
            find(reader, followed.as_os_str()).await
        }
        found => found,
    }
}

/// A path with each name as the vault has it: `ü` is one character on Linux, and two on macOS.
async fn spelled(reader: &Reader, typed: &[u8]) -> Result<Vec<u8>, SessionError> {
    let mut path = Vec::new();
    for name in typed.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        let mut listing = reader.list(&path)?;
        path = target::join(&path, name);
        if name.is_ascii() || reader.lookup(&path).await?.is_some() {
            continue;
        }
        while let Some(listed) = listing.next().await? {
            if typed::composed(path::name(&listed.key)) == typed::composed(name) {
                path = listed.key.to_vec();
                break;
            }
        }
    }
    Ok(path)
}

pub(super) async fn cat(context: &Context<'_>, cat: Cat) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let state = context.view(&session, &cat.which).await?;
    let reader = session.reader(&state);
    for path in &cat.paths {
        write_out(&reader, path).await?;
    }
    session.close().await;
    Ok(0)
}

async fn write_out(reader: &Reader, path: &OsStr) -> anyhow::Result<()> {
    let (_, entry) = find(reader, path).await?;
    if entry.kind == Kind::Dir {
        return Err(SessionError::WrongKind { path: human::name(path.as_bytes()), is: "a folder, not a file" }.into());
    }
    let mut stream = reader.open(entry).stream(0..u64::MAX);
    while let Some(bytes) = stream.next().await {
        // A pipe's reader may be slow; meanwhile the network goes on on other threads.
        let bytes = bytes?;
        tokio::task::block_in_place(|| io::stdout().lock().write_all(&bytes))?;
    }
    io::stdout().lock().flush()?;
    Ok(())
}

pub(super) async fn get(context: &Context<'_>, get: Get) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let state = context.view(&session, &get.which).await?;
    context.point_to_snapshots(&session, &state, &get.which).await?;
    let reader = session.reader(&state);
    if get.target == Path::new("-") {
        write_out(&reader, &get.source).await?;
        session.close().await;
        return Ok(0);
    }
    let (key, entry) = find(&reader, &get.source).await?;
    let is_dir = entry.kind == Kind::Dir;
    if is_dir && !get.recursive {
        let path = human::name(get.source.as_bytes());
        return Err(Usage(format!("{path} is a folder: add -r to get it with all that is in it")).into());
    }
    let name = path::name(&key);
    let what = if is_dir { Source::Folder(name) } else { Source::File(name) };
    let place = target::of(what, get.target.as_os_str().as_bytes(), false, get.target.is_dir());
    let place = PathBuf::from(OsString::from_vec(place.map_err(|why| Usage(why.into()))?));
    let total = if context.screen.measures() { size_of(&reader, &key, &entry).await? } else { 0 };
    let meter = Meter::bytes(context.screen, "fetching", total);
    let begun = Instant::now();
    let how = How { keep: get.keep, ..How::default() };
    let restore = Restore::new(context, &session, &reader, &meter, how, (key.clone(), &place));
    let done = match is_dir {
        true => restore.all(&[(key, entry)], |_, _| Wanted::Yes).await?,
        false => restore.one(&key, entry, &place).await?,
    };
    drop(meter);
    let time = begun.elapsed();
    if context.screen.json {
        context.screen.object(&serde_json::json!({
            "files": done.files,
            "bytes": done.bytes,
            "replaced": done.replaced,
            "kept": done.kept,
            "left_out": done.left_out,
            "seconds": time.as_secs_f64(),
            "target": place.to_string_lossy(),
        }))?;
    } else {
        context.screen.remark(format!(
            "fetched {}{}, {} in {}",
            human::count(done.files, "file"),
            done.asides(),
            human::size(done.bytes),
            human::pace(done.bytes, time)
        ))?;
    }
    session.close().await;
    Ok(done.end(context.screen))
}

pub(super) async fn size_of(reader: &Reader, key: &Bytes, entry: &Entry) -> Result<u64, SessionError> {
    if entry.kind != Kind::Dir {
        return Ok(entry.size);
    }
    let (mut scan, mut bytes) = (reader.scan(key.clone()), 0);
    // Whoever makes the files says what is missing.
    while let Some((_, entry)) = Unlisted::default().entry(&mut scan).await? {
        bytes += entry.size;
    }
    Ok(bytes)
}
