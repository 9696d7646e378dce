//! `potluck put`: files, folders and standard input into the vault.
//!
//! A file whose size and time are those in the vault is not read again. What cannot be read is named and left out; the
//! rest is stored. Everything becomes visible at once, when the commit is acknowledged, except that a put of more than ten
//! minutes commits the files that it has stored every ten minutes.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;

use super::context::Context;
use super::failure::Usage;
use super::input::{Bounded, Piped, solid_len};
use super::local::{Found, Walk, name};
use super::meter::Meter;
use super::options::Options;
use super::target::{self, Source};
use super::vanished::Vanished;
use super::{human, screen::Screen};
use crate::session::{
    CHECKPOINT_INTERVAL, Committed, Meta, OUTAGE, Preparing, Progress, Reader, Session, SessionError, Stored, Writer,
};
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;

/// Most files left out that are named one by one.
const NAMED: u64 = 20;

/// Options of `put`.
#[derive(Debug, Args)]
#[command(
    override_usage = "potluck put [OPTIONS] <SRC>... <DST>",
    after_help = "A folder put to a name becomes that name: 'put -r photos backup' makes backup/cat.jpg, however \
often it is run.\nEnd the target with a slash to put into it: 'put -r photos backup/' makes backup/photos/cat.jpg.\n\
Where the network is gone, it is waited for: up to 15 minutes."
)]
pub(super) struct Put {
    /// Files or, with -r, folders of this machine (- is standard input), and last where in the vault they go
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Put folders with all that is in them
    #[arg(long, short)]
    recursive: bool,
    /// Leave out files and folders of this name; may be repeated
    #[arg(long, value_name = "NAME")]
    exclude: Vec<OsString>,
    /// Read every file, also one whose size and time are those in the vault, and store anew what the vault has lost
    #[arg(long)]
    reread: bool,
    #[command(flatten)]
    piped: Piped,
    #[command(flatten)]
    pub(super) options: Options,
}

impl Put {
    pub(super) fn sources(&self) -> &[PathBuf] {
        self.paths.split_last().map_or(&[], |(_, sources)| sources)
    }

    pub(super) fn target(&self) -> &OsStr {
        self.paths.last().map(|last| last.as_os_str()).unwrap_or_default()
    }
}

/// What a put did, apart from the commit.
#[derive(Debug, Default)]
struct Done {
    files: u64,
    unchanged: u64,
    bytes: u64,
    left_out: u64,
}

/// A source and where it goes.
struct Errand {
    source: PathBuf,
    key: Bytes,
}

pub(super) async fn put(context: &Context<'_>, put: Put) -> anyhow::Result<u8> {
    let stdin = Path::new("-");
    if put.sources().is_empty() {
        let what =
            "<DST> is missing: say where in the vault it goes, as in 'potluck put FILE /' or 'potluck put FILE NAME'";
        return Err(Usage(what.into()).into());
    }
    if put.piped.stdin_command.is_some() && !put.sources().iter().any(|source| source == stdin) {
        return Err(Usage("--stdin-command takes the place of standard input: name - as the source".into()).into());
    }
    for source in put.sources().iter().filter(|source| **source != stdin) {
        let metadata = std::fs::metadata(source).with_context(|| format!("cannot read {}", human::path(source)))?;
        if metadata.is_dir() && !put.recursive {
            return Err(
                Usage(format!("{} is a folder: add -r to put it with all that is in it", human::path(source))).into()
            );
        }
    }
    let session = context.open().await?;
    session.may_change()?;
    session.outlast(OUTAGE);
    let mut writer = context.writer(&session).await?;
    let reader = session.reader(writer.base());
    let errands = errands(&put, &reader).await?;
    let (mut total, mut solid) = (0, 0);
    if context.screen.measures() || session.has_quota() {
        let all = errands
            .iter()
            .filter(|errand| errand.source != stdin)
            .flat_map(|errand| Walk::new(&errand.source, &put.exclude));
        for file in all.flatten().filter(|found| found.metadata.is_file()) {
            (total, solid) = (total + file.metadata.len(), solid + solid_len(&file.metadata));
        }
    }
    context.foresee_quota(&session, solid).await;
    let progress = Arc::new(Progress::default());
    progress.total.store(total, Ordering::Relaxed);
    let mut meter = Meter::bytes(context.screen, "storing", total);
    meter.follow(&progress, &session);
    let begun = Instant::now();
    // What a put before this one has sent and not committed is not sent again.
    match put.reread {
        true => writer.prove_chunks().await?,
        false => writer.know_chunks(false).await?,
    }
    let mut upload = Upload {
        put: &put,
        screen: context.screen,
        meter: &meter,
        progress: &progress,
        done: Done::default(),
        begun: VecDeque::new(),
        vanished: Vanished::default(),
        unmet: put.exclude.iter().collect(),
    };
    for errand in &errands {
        if errand.source == stdin {
            upload.file(&mut writer, errand.key.clone(), Meta::default(), put.piped.open()?).await?;
            upload.checkpoint(&mut writer).await?;
        } else {
            upload.tree(&mut writer, errand).await?;
        }
    }
    for name in upload.unmet {
        let name = human::key(name.as_bytes());
        meter.aside(|| context.screen.warn(format!("--exclude '{name}' fits nothing: put takes names, not patterns")));
    }
    let done = upload.done;
    meter.say("committing");
    let committed = writer.commit().await?;
    drop(meter);
    context.tell_conflicts(&committed.conflicts);
    tell(context.screen, &session, &done, &progress, &committed, begun.elapsed())?;
    session.close().await;
    Ok(if done.left_out > 0 { 3 } else { 0 })
}

/// Where each source goes.
async fn errands(put: &Put, reader: &Reader) -> anyhow::Result<Vec<Errand>> {
    let target = put.target().as_bytes();
    let is_folder = match reader.lookup(target).await? {
        Some((key, _)) => key.is_empty() || key.ends_with(b"/"),
        None => false,
    };
    let several = put.sources().len() > 1;
    let mut errands = Vec::new();
    for source in put.sources() {
        let own = if source == Path::new("-") { OsString::new() } else { name(source) };
        let what = if source.is_dir() { Source::Folder(own.as_bytes()) } else { Source::File(own.as_bytes()) };
        let place = target::of(what, target, several, is_folder).map_err(|why| Usage(why.into()))?;
        // A folder may be poured into the root, a file needs a name.
        let root = matches!(what, Source::Folder(_)) && matches!(&place[..], b"" | b"/");
        let key = if root { Bytes::new() } else { path::file(&place).map_err(SessionError::from)? };
        errands.push(Errand { source: source.clone(), key });
    }
    Ok(errands)
}

/// Small files that are read at once.
const AHEAD: usize = 32;

/// A file of a folder that is being read.
struct Begun {
    key: Bytes,
    meta: Meta,
    path: PathBuf,
    /// It is in a folder that was named, not named itself.
    inside: bool,
    source: Preparing<Bounded>,
}

struct Upload<'a> {
    put: &'a Put,
    screen: &'a Screen,
    meter: &'a Meter,
    progress: &'a Arc<Progress>,
    done: Done,
    /// Files that are being read, in order.
    begun: VecDeque<Begun>,
    vanished: Vanished,
    /// Names to be left out that nothing had so far.
    unmet: Vec<&'a OsString>,
}

impl Upload<'_> {
    async fn tree(&mut self, writer: &mut Writer, errand: &Errand) -> anyhow::Result<()> {
        let mut walk = Walk::new(&errand.source, &self.put.exclude);
        for found in &mut walk {
            match found {
                Ok(found) => {
                    let key = target::join(&errand.key, &found.relative);
                    let (inside, path) = (!found.relative.is_empty(), found.path.clone());
                    let done = self.found(writer, found, key).await;
                    self.settle(done, inside, &path)?;
                }
                Err(unreadable) => self.leave_out(&unreadable.to_string()),
            }
            while self.begun.len() >= AHEAD {
                self.store_next(writer).await?;
            }
            self.checkpoint(writer).await?;
        }
        self.unmet.retain(|name| walk.unmet.contains(name));
        while !self.begun.is_empty() {
            self.store_next(writer).await?;
            self.checkpoint(writer).await?;
        }
        Ok(())
    }

    /// What was named itself is an error; of a folder the rest is stored.
    fn settle(&mut self, done: Result<(), SessionError>, inside: bool, path: &Path) -> Result<(), SessionError> {
        match done {
            Err(error @ SessionError::WrongKind { .. }) if inside => {
                self.leave_out(&format!("{}: in the vault {error}", human::path(path)));
                Ok(())
            }
            Err(SessionError::Source(error)) => {
                self.leave_out(&format!("{}: {error}", human::path(path)));
                Ok(())
            }
            other => other,
        }
    }

    /// Stores the file that was begun first.
    async fn store_next(&mut self, writer: &mut Writer) -> Result<(), SessionError> {
        let Some(Begun { key, meta, path, inside, source }) = self.begun.pop_front() else { return Ok(()) };
        let stored = writer.put_prepared(key, meta, source, self.progress).await;
        let done = stored.map(|stored| self.count(&stored));
        self.settle(done, inside, &path)
    }

    /// Commits what a long put has stored so far. That this cannot be now is no reason to give up: the next one may do.
    async fn checkpoint(&self, writer: &mut Writer) -> Result<(), SessionError> {
        match writer.checkpoint_if_due(CHECKPOINT_INTERVAL, self.progress).await {
            Err(error @ (SessionError::NoQuorum(_) | SessionError::Head(_) | SessionError::Contended { .. })) => {
                self.meter.aside(|| self.screen.warn(format!("what is stored so far is not committed yet: {error}")));
                Ok(())
            }
            other => other.map(drop),
        }
    }

    async fn found(&mut self, writer: &mut Writer, found: Found, key: Vec<u8>) -> Result<(), SessionError> {
        let (kind, meta) = (found.metadata.file_type(), meta(&found.metadata));
        if kind.is_dir() {
            let key = path::dir(&key).map_err(SessionError::from)?;
            // The root has no entry of its own.
            if !key.is_empty() {
                let entry = Entry { mode: meta.mode, mtime_ns: meta.mtime_ns, ..Entry::dir() };
                writer.put_entry(key, entry).await?;
            }
            return Ok(());
        }
        let key = match path::file(&key) {
            Ok(key) => key,
            Err(error) => {
                self.leave_out(&format!("{}: {error}", human::path(&found.path)));
                return Ok(());
            }
        };
        if kind.is_symlink() {
            match std::fs::read_link(&found.path) {
                Ok(link) => {
                    let entry = Entry::symlink(link.into_os_string().into_vec());
                    writer.put_entry(key, Entry { mode: meta.mode, mtime_ns: meta.mtime_ns, ..entry }).await?;
                }
                Err(error) if self.vanished.has(&found.path, found.met, &error) => {}
                Err(error) => self.leave_out(&format!("{}: {error}", human::path(&found.path))),
            }
            return Ok(());
        }
        if !kind.is_file() {
            self.leave_out(&format!("{}: neither a file nor a folder nor a link", human::path(&found.path)));
            return Ok(());
        }
        if !self.put.reread && same(writer.get(&key).await?.as_ref(), &found.metadata) {
            self.done.unchanged += 1;
            self.progress.bytes_read.fetch_add(found.metadata.len(), Ordering::Relaxed);
            return Ok(());
        }
        match File::open(&found.path).and_then(|file| file.metadata().map(|metadata| Bounded::new(file, &metadata))) {
            Ok(file) => {
                let (inside, source) = (!found.relative.is_empty(), writer.prepare_sparse(file));
                self.begun.push_back(Begun { key, meta, path: found.path, inside, source });
            }
            Err(error) if self.vanished.has(&found.path, found.met, &error) => {}
            Err(error) => self.leave_out(&format!("{}: {error}", human::path(&found.path))),
        }
        Ok(())
    }

    async fn file(
        &mut self,
        writer: &mut Writer,
        key: Bytes,
        meta: Meta,
        source: impl Read + Send + 'static,
    ) -> Result<(), SessionError> {
        let stored = writer.put_file(key, meta, source, self.progress).await?;
        self.count(&stored);
        Ok(())
    }

    fn count(&mut self, stored: &Stored) {
        self.done.files += 1;
        self.done.bytes += stored.size;
    }

    fn leave_out(&mut self, why: &str) {
        self.done.left_out += 1;
        match self.done.left_out {
            1..=NAMED => self.meter.aside(|| self.screen.warn(format!("left out: {why}"))),
            count if count == NAMED + 1 => self.meter.aside(|| self.screen.warn("left out: more, not named here")),
            _ => {}
        }
    }
}

/// What the vault keeps of a file beside its bytes.
fn meta(metadata: &Metadata) -> Meta {
    let mtime_ns = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
    Meta { mode: metadata.mode() & 0o7777, mtime_ns }
}

/// Whether a file is, by size and time, the one that the vault has.
fn same(stored: Option<&Entry>, metadata: &Metadata) -> bool {
    let meta = meta(metadata);
    stored.is_some_and(|entry| {
        entry.kind == Kind::File
            && entry.size == metadata.len()
            && entry.mtime_ns == meta.mtime_ns
            && entry.mtime_ns != 0
            && entry.mode == meta.mode
    })
}

fn tell(
    screen: &Screen,
    session: &Session,
    done: &Done,
    progress: &Progress,
    committed: &Committed,
    time: Duration,
) -> anyhow::Result<()> {
    let new = progress.bytes_new.load(Ordering::Relaxed);
    let scheme = session.scheme();
    if screen.json {
        screen.object(&serde_json::json!({
            "files": done.files,
            "unchanged": done.unchanged,
            "left_out": done.left_out,
            "bytes": done.bytes,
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
    for doubt in session.sheet_doubt().into_iter().chain(session.coding_doubt()) {
        screen.warn(doubt);
    }
    let files = match (done.files, done.unchanged) {
        // Read again, and found to be what the vault has.
        _ if committed.unchanged => format!("nothing new in {}", human::count(done.files + done.unchanged, "file")),
        (0, unchanged) => format!("nothing new in {}", human::count(unchanged, "file")),
        (files, 0) => format!("stored {}", human::count(files, "file")),
        (files, unchanged) => format!("stored {} ({unchanged} unchanged)", human::count(files, "file")),
    };
    if committed.unchanged {
        screen.remark(format!("{files}: the vault is as it was"))?;
    } else {
        screen.remark(format!(
            "{files}, {} ({} new) in {}; {} may be lost",
            human::size(done.bytes),
            human::size(new),
            human::pace(done.bytes, time),
            human::losses(committed.losses_survived),
        ))?;
    }
    if let Some(why) = &committed.degraded {
        screen.warn(why);
    }
    if done.left_out > 0 {
        screen.warn(format!("{} left out", human::count(done.left_out, "file")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_known_by_size_time_and_mode() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("x");
        std::fs::write(&path, "12345").unwrap();
        let metadata = std::fs::metadata(&path).unwrap();
        let own = meta(&metadata);
        let entry = Entry { mode: own.mode, mtime_ns: own.mtime_ns, ..Entry::inline(Kind::File, "12345") };
        assert!(same(Some(&entry), &metadata));
        assert!(!same(None, &metadata));
        assert!(!same(Some(&Entry { size: 6, ..entry.clone() }), &metadata));
        assert!(!same(Some(&Entry { mtime_ns: own.mtime_ns + 1, ..entry.clone() }), &metadata));
        assert!(!same(Some(&Entry { mode: own.mode ^ 0o100, ..entry.clone() }), &metadata));
        assert!(!same(Some(&Entry { kind: Kind::Symlink, ..entry }), &metadata));
    }
}
