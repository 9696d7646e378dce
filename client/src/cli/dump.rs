//! `potluck dump`: writes a snapshot's file, or a folder as an archive, to a file or a pipe.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, BufWriter, IsTerminal, Read, Write};
use std::path::PathBuf;

use anyhow::Context as _;
use bytes::{Buf, Bytes};
use clap::{Args, ValueEnum};
use jiff::tz::TimeZone;
use tokio::runtime::Handle;
use zip::write::{SimpleFileOptions, StreamWriter, ZipWriter};

use super::console::warn_of_unlisted;
use super::context::Context;
use super::failure::Usage;
use super::list::link_target;
use super::lookup::find_of_machine;
use super::meter::Meter;
use super::options::Options;
use super::selection::{SnapshotFilter, keep_those_of, pick};
use super::snapshots::tell_of_others;
use crate::archive::temporary::TempFile;
use crate::archive::{Unlisted, size_of};
use crate::exit::ExitCode;
use crate::human;
use crate::os::NameBytes;
use crate::session::home::expanded;
use crate::session::{FileStream, Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// Most bytes and files fetched in one batch.
const TOGETHER: (u64, usize) = (32 << 20, 1024);

/// Files from this size on need ZIP64. The margin allows for data that does not compress.
const ZIP64: u64 = 0xF000_0000;

/// Nanoseconds of a second.
const NS: i64 = 1_000_000_000;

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
--host, --tag and --path choose the snapshot that 'latest' means."
)]
pub(super) struct Dump {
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
    #[command(flatten)]
    filter: SnapshotFilter,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn dump(context: &Context<'_>, mut dump: Dump) -> anyhow::Result<ExitCode> {
    dump.target = dump.target.map(expanded);
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let mut kept = dump.filter.among(&context.snapshots(&session, &state).await?)?;
    keep_those_of(&mut kept, &dump.snapshot, std::slice::from_ref(&dump.source));
    let picked = pick(context.screen, &session, &kept, &dump.snapshot)?;
    let reader = session.reader(&state.at(&picked.snapshot));
    let (key, entry) = find_of_machine(&reader, &dump.source).await?;
    if dump.snapshot == "latest" {
        tell_of_others(context, &kept, picked, std::slice::from_ref(&dump.source));
    }
    let is_dir = entry.kind == Kind::Dir;
    if is_dir && dump.target.is_none() && io::stdout().is_terminal() {
        let what = "refusing to write an archive to a terminal: name a file with --target, or use a pipe";
        return Err(Usage(what.into()).into());
    }
    let total = if context.screen.measures() { size_of(&reader, &key, &entry).await? } else { 0 };
    let meter = Meter::bytes(context.screen, "fetching", total);
    let cannot = |place: &PathBuf| format!("cannot write {}", place.display());
    // A pipe or a device is written to, not replaced.
    let is_special = |place: &&PathBuf| fs::metadata(place).is_ok_and(|there| !there.is_file() && !there.is_dir());
    let temporary = match dump.target.as_ref().filter(|place| !is_special(place)) {
        Some(place) => Some((TempFile::new(place).with_context(|| cannot(place))?, place)),
        None => None,
    };
    let to: Box<dyn Write + Send> = match (&temporary, &dump.target) {
        (Some((temporary, _)), _) => Box::new(temporary.file.try_clone()?),
        (None, Some(place)) => Box::new(fs::OpenOptions::new().write(true).open(place).with_context(|| cannot(place))?),
        (None, None) => Box::new(io::stdout()),
    };
    let mut pack = Pack { reader: &reader, context, meter: &meter, left_out: 0, unlisted: Unlisted::default() };
    let out = BufWriter::with_capacity(1 << 20, to);
    let mut out = match (is_dir, dump.archive) {
        (false, _) => pack.file(entry, out).await?,
        (true, Format::Tar) => pack.folder(key, Tar::new(out)).await?,
        (true, Format::Zip) => pack.folder(key, Zip(ZipWriter::new_stream(out))).await?,
    };
    tokio::task::block_in_place(|| out.flush())?;
    let Pack { left_out, unlisted, .. } = pack;
    drop(meter);
    if let Some((temporary, place)) = temporary {
        temporary.finish(place).with_context(|| cannot(place))?;
    }
    session.close().await;
    Ok(warn_of_unlisted(context.screen, &unlisted).max(ExitCode::of_left_out(left_out)))
}

type Out = BufWriter<Box<dyn Write + Send>>;

/// The state of a running dump.
struct Pack<'a> {
    reader: &'a Reader,
    context: &'a Context<'a>,
    meter: &'a Meter,
    left_out: u64,
    unlisted: Unlisted,
}

impl Pack<'_> {
    async fn file(&mut self, entry: Entry, mut out: Out) -> anyhow::Result<Out> {
        let mut stream = self.reader.open(entry).stream(0..u64::MAX);
        while let Some(bytes) = stream.next().await {
            let bytes = bytes?;
            tokio::task::block_in_place(|| out.write_all(&bytes))?;
            self.meter.add(bytes.len() as u64);
        }
        Ok(out)
    }

    /// Packs a folder's contents in order, fetching neighbouring files together.
    async fn folder(&mut self, key: Bytes, mut archive: impl Archive) -> anyhow::Result<Out> {
        let (mut scan, mut batch, mut bytes) = (self.reader.scan(key), Vec::new(), 0);
        loop {
            let next = self.unlisted.entry(&mut scan).await?;
            let ended = next.is_none();
            if let Some((key, entry)) = next.filter(|(key, _)| !key.is_empty()) {
                let attributes = Attributes::of(&entry).with_context(|| human::name(&key))?;
                let target = link_target(self.reader, &entry).await?;
                let link = target.or_else(|| archive.first_name(&key, &entry, &attributes));
                let thing = Thing { key, entry, attributes, link };
                bytes += thing.bytes();
                batch.push(thing);
            }
            if ended || bytes >= TOGETHER.0 || batch.len() >= TOGETHER.1 {
                self.write(&mut archive, std::mem::take(&mut batch))?;
                bytes = 0;
            }
            if ended {
                return Ok(tokio::task::block_in_place(|| archive.finish())?);
            }
        }
    }

    fn write(&mut self, archive: &mut impl Archive, batch: Vec<Thing>) -> anyhow::Result<()> {
        let files = batch.iter().filter(|thing| thing.bytes() > 0).map(|thing| thing.entry.clone());
        let mut content = Bodies { stream: self.reader.stream_all(files), rest: Bytes::new(), error: None };
        for thing in batch {
            let mut body = (&mut content).take(thing.bytes());
            let added = tokio::task::block_in_place(|| archive.add(&thing, &mut body));
            match (added, content.error.take()) {
                (Ok(true), _) => self.meter.add(thing.bytes()),
                (Ok(false), _) => {
                    self.left_out += 1;
                    let name = human::name(&thing.key);
                    self.meter.aside(|| self.context.screen.warn(format!("left out: {name}: no archive can hold it")));
                }
                (Err(_), Some(error)) => {
                    let what = format!("the archive ends before {}", human::name(&thing.key));
                    return Err(anyhow::Error::new(error).context(what));
                }
                (Err(error), None) => return Err(anyhow::Error::new(error).context("cannot write the archive")),
            }
        }
        Ok(())
    }
}

/// A member of the archive.
struct Thing {
    key: Bytes,
    entry: Entry,
    attributes: Attributes,
    /// A symbolic link's target, or another name of this file that is already in the archive.
    link: Option<Bytes>,
}

impl Thing {
    /// Bytes of content that follow in the archive.
    fn bytes(&self) -> u64 {
        if self.entry.kind == Kind::File && self.link.is_none() { self.entry.size } else { 0 }
    }
}

/// A blocking reader over the contents of several files, one after the other.
struct Bodies {
    stream: FileStream,
    rest: Bytes,
    error: Option<SessionError>,
}

impl Read for Bodies {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            match Handle::current().block_on(self.stream.next()) {
                Some(Ok(bytes)) => self.rest = bytes,
                Some(Err(error)) => {
                    self.error = Some(error);
                    return Err(io::ErrorKind::Other.into());
                }
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        let len = self.rest.len().min(buffer.len());
        self.rest.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

trait Archive {
    /// An earlier name of this file in the archive, if the format supports hard links.
    fn first_name(&mut self, _key: &Bytes, _entry: &Entry, _attributes: &Attributes) -> Option<Bytes> {
        None
    }

    /// Adds a member with the content `body`. Returns `false` if the format cannot hold it.
    fn add(&mut self, thing: &Thing, body: &mut impl Read) -> io::Result<bool>;

    fn finish(self) -> io::Result<Out>;
}

struct Tar {
    builder: tar::Builder<Out>,
    /// The first name in each group of hard links.
    linked: HashMap<(u64, u64), (Bytes, Vec<u8>)>,
}

impl Tar {
    fn new(out: Out) -> Self {
        Self { builder: tar::Builder::new(out), linked: HashMap::new() }
    }
}

impl Archive for Tar {
    fn first_name(&mut self, key: &Bytes, entry: &Entry, attributes: &Attributes) -> Option<Bytes> {
        let file_system = attributes.linked.filter(|_| entry.kind == Kind::File)?;
        let first = self.linked.entry((file_system, attributes.inode));
        let (first, identity) = first.or_insert_with(|| (key.clone(), entry.identity()));
        (*first != key && *identity == entry.identity()).then(|| first.clone())
    }

    fn add(&mut self, thing: &Thing, body: &mut impl Read) -> io::Result<bool> {
        let Thing { key, entry, attributes, link } = thing;
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(match entry.kind {
            Kind::File if link.is_some() => tar::EntryType::Link,
            Kind::File => tar::EntryType::Regular,
            Kind::Dir => tar::EntryType::Directory,
            Kind::Symlink => tar::EntryType::Symlink,
            Kind::Fifo => tar::EntryType::Fifo,
            Kind::CharDevice => tar::EntryType::Char,
            Kind::BlockDevice => tar::EntryType::Block,
            Kind::Socket | Kind::Snapshot | Kind::Other(_) => return Ok(false),
        });
        header.set_mode(entry.mode);
        header.set_size(thing.bytes());
        let (seconds, nanoseconds) = (entry.mtime_ns.div_euclid(NS), entry.mtime_ns.rem_euclid(NS));
        header.set_mtime(u64::try_from(seconds).unwrap_or(0));
        let (user, group) = attributes.owner.unwrap_or_default();
        header.set_uid(user.into());
        header.set_gid(group.into());
        if matches!(entry.kind, Kind::CharDevice | Kind::BlockDevice) {
            let device = attributes.device as rustix::fs::Dev;
            header.set_device_major(rustix::fs::major(device))?;
            header.set_device_minor(rustix::fs::minor(device))?;
        }
        // PAX extensions carry the fields that the old header lacks.
        let sign = if seconds < 0 { "-" } else { "" };
        let time = format!("{sign}{}.{:09}", (entry.mtime_ns / NS).abs(), (entry.mtime_ns % NS).abs());
        let mut more: Vec<(String, &[u8])> = Vec::new();
        if seconds < 0 || nanoseconds > 0 {
            more.push(("mtime".into(), time.as_bytes()));
        }
        let named = |(name, value)| Some((format!("SCHILY.xattr.{}", std::str::from_utf8(name).ok()?), value));
        more.extend(attributes.xattrs.iter().map(|(name, value)| (&name[..], &value[..])).filter_map(named));
        self.builder.append_pax_extensions(more.iter().map(|(name, value)| (&name[..], *value)))?;
        let path = OsStr::from_bytes(key);
        match link {
            Some(target) => self.builder.append_link(&mut header, path, OsStr::from_bytes(target))?,
            None => self.builder.append_data(&mut header, path, body)?,
        }
        Ok(true)
    }

    fn finish(self) -> io::Result<Out> {
        self.builder.into_inner()
    }
}

/// Names in a zip file are UTF-8. Other bytes are percent-encoded, so that different names stay different.
fn zip_name(name: &[u8]) -> String {
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
    text
}

struct Zip(ZipWriter<StreamWriter<Out>>);

impl Archive for Zip {
    fn add(&mut self, thing: &Thing, body: &mut impl Read) -> io::Result<bool> {
        let Thing { key, entry, link, .. } = thing;
        let mut options = SimpleFileOptions::default().large_file(entry.size >= ZIP64);
        if entry.mode != 0 {
            options = options.unix_permissions(entry.mode);
        }
        // Zip stores local time, from 1980 on.
        let time = jiff::Timestamp::from_nanosecond(entry.mtime_ns.into()).map_err(io::Error::other)?;
        if let Ok(time) = TimeZone::system().to_datetime(time).try_into() {
            options = options.last_modified_time(time);
        }
        let name = zip_name(key);
        match entry.kind {
            Kind::File => {
                self.0.start_file(name, options)?;
                io::copy(body, &mut self.0)?;
            }
            Kind::Dir => self.0.add_directory(name, options)?,
            Kind::Symlink => {
                let target = zip_name(link.as_deref().unwrap_or_default());
                self.0.add_symlink(name, target, options)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn finish(self) -> io::Result<Out> {
        Ok(self.0.finish()?.into_inner())
    }
}
