//! Writes a file of a snapshot unchanged, or a folder as an archive, to any stream.
//!
//! A lost file is left out of an archive, so it must be known to be readable before its header is written. A small file
//! is held in memory until then. A large one is read twice, but only if there is a sign of loss. If it fails without
//! such a sign, zeros stand in for its lost bytes, and a note beside it in the archive says where.

mod contents;
mod formats;
mod zip_names;

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io::{BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;

use self::contents::Contents;
use self::formats::{Archive, Out, Tar, Thing, Zip};
use super::lookup::link_target;
use super::{Notice, Observer, TaskError};
use crate::archive::{Event, FileError, Unlisted};
use crate::os::{NameBytes, simulated};
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;

/// Most bytes and files fetched in one batch.
const TOGETHER: (u64, usize) = (1 << 30, 8192);

/// A file of up to so many bytes is read whole before it is packed.
const HELD_BYTES: u64 = 16 << 20;

/// Ends the name of the note on a file that was packed with zeros in place of lost bytes.
const DAMAGE_NOTE: &str = ".DAMAGED.txt";

/// How a folder is packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveFormat {
    /// With owners, extended attributes, links and devices.
    Tar,
    /// Compressed, with names, contents, permissions and times.
    Zip,
}

/// What a dump lacks.
#[derive(Debug, Default)]
pub struct Dumped {
    /// Entries that the format cannot hold.
    pub left_out: u64,
    /// Files that cannot be read. Each was reported as [`Event::LeftOut`] or [`Notice::PackedWithZeros`].
    pub lost: u64,
    /// The parts of the folder that cannot be listed.
    pub unlisted: Unlisted,
}

/// Writes the entry at `key` to `to`, which may block. The observer hears [`Event::Advanced`] for the contents.
pub async fn dump(
    reader: &Reader,
    (key, entry): (Bytes, Entry),
    format: ArchiveFormat,
    to: Box<dyn Write + Send>,
    observer: &dyn Observer,
) -> Result<Dumped, TaskError> {
    let mut pack = Pack { reader, observer, dumped: Dumped::default(), lost_files: HashSet::new() };
    let out = BufWriter::with_capacity(1 << 20, to);
    let mut out = match (entry.kind, format) {
        (Kind::Dir, ArchiveFormat::Tar) => pack.archive(key, Tar::new(out)).await?,
        (Kind::Dir, ArchiveFormat::Zip) => pack.archive(key, Zip::new(out)).await?,
        _ => pack.file(entry, out).await?,
    };
    simulated::block_in_place(|| out.flush())?;
    Ok(pack.dumped)
}

/// Packs files and folders, each of its own snapshot, into one zip. It leaves out the folders above them all, and
/// a part that is inside another.
pub async fn zip(
    mut parts: Vec<(Reader, Bytes)>,
    to: Box<dyn Write + Send>,
    observer: &dyn Observer,
) -> Result<Dumped, TaskError> {
    parts.sort_by(|left, right| left.1.cmp(&right.1));
    parts.dedup_by(|(_, key), (_, before)| key == before || (before.ends_with(b"/") && key.starts_with(before)));
    let mut above = parts.first().map_or(&[][..], |(_, key)| path::parent(key));
    while !parts.iter().all(|(_, key)| key.starts_with(above)) {
        above = path::parent(above);
    }
    let mut archive = Zip::new(BufWriter::with_capacity(1 << 20, to));
    let mut dumped = Dumped::default();
    for (reader, key) in &parts {
        let mut pack = Pack { reader, observer, dumped, lost_files: HashSet::new() };
        pack.add(key.clone(), above.len(), &mut archive).await?;
        dumped = pack.dumped;
    }
    simulated::block_in_place(|| archive.finish()?.flush())?;
    Ok(dumped)
}

/// The state of a running dump.
struct Pack<'a> {
    reader: &'a Reader,
    observer: &'a dyn Observer,
    dumped: Dumped,
    /// The keys of the lost files that may have hard links.
    lost_files: HashSet<Bytes>,
}

impl Pack<'_> {
    async fn file(&mut self, entry: Entry, mut out: Out) -> Result<Out, TaskError> {
        let mut stream = self.reader.open(entry).stream(0..u64::MAX);
        while let Some(bytes) = stream.next().await {
            let bytes = bytes?;
            simulated::block_in_place(|| out.write_all(&bytes))?;
            self.observer.report(Event::Advanced(bytes.len() as u64));
        }
        Ok(out)
    }

    async fn archive(&mut self, key: Bytes, mut archive: impl Archive) -> Result<Out, TaskError> {
        self.add(key, 0, &mut archive).await?;
        Ok(simulated::block_in_place(|| archive.finish())?)
    }

    /// Packs a file, or a folder's contents in order, without the first `cut` bytes of each path. It fetches
    /// neighbouring files together.
    async fn add(&mut self, top: Bytes, cut: usize, archive: &mut impl Archive) -> Result<(), TaskError> {
        let is_folder = top.is_empty() || top.ends_with(b"/");
        let mut scan = self.reader.scan(top.clone());
        let mut batch = Vec::new();
        let mut bytes = 0;
        loop {
            let next = self.dumped.unlisted.entry(&mut scan).await?.filter(|(key, _)| is_folder || *key == top);
            let ended = next.is_none();
            if let Some((key, entry)) = next.filter(|(key, _)| !key.is_empty()) {
                let attributes =
                    Attributes::of(&entry).map_err(|why| TaskError::Attributes(key.clone(), why.to_string()))?;
                let target = match link_target(self.reader, &entry).await {
                    Ok(target) => target,
                    Err(why) => {
                        self.leave_out(&key.slice(cut..), contents::loss(why)?);
                        continue;
                    }
                };
                let link = target.or_else(|| archive.first_name(&key, &entry, &attributes));
                let thing = Thing { key: key.slice(cut..), entry, attributes, link };
                bytes += thing.bytes();
                batch.push(thing);
            }
            if ended || bytes >= TOGETHER.0 || batch.len() >= TOGETHER.1 {
                self.write(archive, std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
            if ended {
                return Ok(());
            }
        }
    }

    async fn write(&mut self, archive: &mut impl Archive, batch: Vec<Thing>) -> Result<(), TaskError> {
        let files = || batch.iter().filter(|thing| thing.bytes() > 0).map(|thing| thing.entry.clone());
        let may_have_lost = self.reader.may_have_lost(files().filter(|file| file.size > HELD_BYTES).collect()).await;
        let mut contents = Contents::new(self.reader.stream_all(files()));
        for thing in batch {
            let cut = |error| TaskError::ArchiveCut(thing.key.clone(), error);
            contents.begin_file(thing.bytes()).await.map_err(cut)?;
            let loss = if self.is_link_to_lost_file(&thing) {
                self.first_loss(&thing).await.map_err(cut)?
            } else if thing.bytes() <= HELD_BYTES {
                contents.hold_file().await.map_err(cut)?
            } else if may_have_lost || self.dumped.lost > 0 {
                self.first_loss(&thing).await.map_err(cut)?
            } else {
                None
            };
            match loss {
                Some(why) => {
                    self.leave_out(&thing.key, why);
                    self.observer.report(Event::Advanced(thing.bytes()));
                    self.note_lost(&thing);
                }
                None if self.is_link_to_lost_file(&thing) => {
                    // The nodes that have it are back, but the first name is not in the archive.
                    let thing = Thing { link: None, ..thing };
                    let mut alone = Contents::new(self.reader.stream_all([thing.entry.clone()]));
                    alone.begin_file(thing.bytes()).await?;
                    self.pack(archive, thing, &mut alone)?;
                }
                None => self.pack(archive, thing, &mut contents)?,
            }
        }
        Ok(())
    }

    fn is_link_to_lost_file(&self, thing: &Thing) -> bool {
        thing.entry.kind == Kind::File && thing.link.as_ref().is_some_and(|first| self.lost_files.contains(first))
    }

    /// Reads a file without keeping it. Returns why it is lost, if it is.
    async fn first_loss(&self, thing: &Thing) -> Result<Option<SessionError>, SessionError> {
        let mut stream = self.reader.open(thing.entry.clone()).stream(0..u64::MAX);
        while let Some(bytes) = stream.next().await {
            if let Err(why) = bytes {
                return contents::loss(why).map(Some);
            }
        }
        Ok(None)
    }

    fn note_lost(&mut self, thing: &Thing) {
        if thing.attributes.linked.is_some() {
            self.lost_files.insert(thing.key.clone());
        }
    }

    fn leave_out(&mut self, key: &[u8], why: SessionError) {
        self.dumped.lost += 1;
        let name = OsStr::from_bytes(key);
        let reason = FileError::Session(why);
        self.observer.report(Event::LeftOut { path: Path::new(&name), reason, nth: self.dumped.lost });
    }

    fn pack(&mut self, archive: &mut impl Archive, thing: Thing, contents: &mut Contents) -> Result<(), TaskError> {
        let added = simulated::block_in_place(|| archive.add(&thing, &mut contents.by_ref().take(thing.bytes())));
        match (added, contents.take_error()) {
            (Ok(true), _) => self.observer.report(Event::Advanced(thing.bytes())),
            (Ok(false), _) => {
                self.dumped.left_out += 1;
                self.observer.notice(Notice::NotPackable(&thing.key));
            }
            (Err(_), Some(error)) => return Err(TaskError::ArchiveCut(thing.key, error)),
            (Err(error), None) => return Err(TaskError::ArchiveUnwritten(error)),
        }
        let Some(note) = contents.damage_note() else { return Ok(()) };
        self.dumped.lost += 1;
        self.note_lost(&thing);
        self.observer.notice(Notice::PackedWithZeros { key: &thing.key, note_suffix: DAMAGE_NOTE });
        let key = [&thing.key[..], DAMAGE_NOTE.as_bytes()].concat().into();
        let entry = Entry { size: note.len() as u64, ..thing.entry };
        let note_file = Thing { key, entry, attributes: Attributes::default(), link: None };
        let added = simulated::block_in_place(|| archive.add(&note_file, &mut note.as_bytes()));
        added.map(drop).map_err(TaskError::ArchiveUnwritten)
    }
}
