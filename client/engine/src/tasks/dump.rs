//! Writes a file of a snapshot unchanged, or a folder as an archive, to any stream.

mod formats;
mod zip_names;

use std::io::{self, BufWriter, Read, Write};

use bytes::{Buf, Bytes};
use tokio::runtime::Handle;

use self::formats::{Archive, Out, Tar, Thing, Zip};
use super::lookup::link_target;
use super::{Notice, Observer, TaskError};
use crate::archive::{Event, Unlisted};
use crate::session::{FileStream, Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;

/// Most bytes and files fetched in one batch.
const TOGETHER: (u64, usize) = (1 << 30, 8192);

/// How a folder is packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ArchiveFormat {
    /// With owners, extended attributes, links and devices.
    Tar,
    /// Compressed, with names, contents, permissions and times.
    Zip,
}

/// What a dump lacks.
#[derive(Debug)]
#[non_exhaustive]
pub struct Dumped {
    /// Entries that the format cannot hold.
    pub left_out: u64,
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
    let mut pack = Pack { reader, observer, left_out: 0, unlisted: Unlisted::default() };
    let out = BufWriter::with_capacity(1 << 20, to);
    let mut out = match (entry.kind, format) {
        (Kind::Dir, ArchiveFormat::Tar) => pack.archive(key, Tar::new(out)).await?,
        (Kind::Dir, ArchiveFormat::Zip) => pack.archive(key, Zip::new(out)).await?,
        _ => pack.file(entry, out).await?,
    };
    tokio::task::block_in_place(|| out.flush())?;
    Ok(Dumped { left_out: pack.left_out, unlisted: pack.unlisted })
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
    let (mut archive, mut left_out, mut unlisted) =
        (Zip::new(BufWriter::with_capacity(1 << 20, to)), 0, Unlisted::default());
    for (reader, key) in &parts {
        let mut pack = Pack { reader, observer, left_out, unlisted };
        pack.add(key.clone(), above.len(), &mut archive).await?;
        (left_out, unlisted) = (pack.left_out, pack.unlisted);
    }
    tokio::task::block_in_place(|| archive.finish()?.flush())?;
    Ok(Dumped { left_out, unlisted })
}

/// The state of a running dump.
struct Pack<'a> {
    reader: &'a Reader,
    observer: &'a dyn Observer,
    left_out: u64,
    unlisted: Unlisted,
}

impl Pack<'_> {
    async fn file(&mut self, entry: Entry, mut out: Out) -> Result<Out, TaskError> {
        let mut stream = self.reader.open(entry).stream(0..u64::MAX);
        while let Some(bytes) = stream.next().await {
            let bytes = bytes?;
            tokio::task::block_in_place(|| out.write_all(&bytes))?;
            self.observer.report(Event::Advanced(bytes.len() as u64));
        }
        Ok(out)
    }

    async fn archive(&mut self, key: Bytes, mut archive: impl Archive) -> Result<Out, TaskError> {
        self.add(key, 0, &mut archive).await?;
        Ok(tokio::task::block_in_place(|| archive.finish())?)
    }

    /// Packs a file, or a folder's contents in order, without the first `cut` bytes of each path. It fetches
    /// neighbouring files together.
    async fn add(&mut self, top: Bytes, cut: usize, archive: &mut impl Archive) -> Result<(), TaskError> {
        let is_folder = top.is_empty() || top.ends_with(b"/");
        let (mut scan, mut batch, mut bytes) = (self.reader.scan(top.clone()), Vec::new(), 0);
        loop {
            let next = self.unlisted.entry(&mut scan).await?.filter(|(key, _)| is_folder || *key == top);
            let ended = next.is_none();
            if let Some((key, entry)) = next.filter(|(key, _)| !key.is_empty()) {
                let attributes =
                    Attributes::of(&entry).map_err(|why| TaskError::Attributes(key.clone(), why.to_string()))?;
                let target = link_target(self.reader, &entry).await?;
                let link = target.or_else(|| archive.first_name(&key, &entry, &attributes));
                let thing = Thing { key: key.slice(cut..), entry, attributes, link };
                bytes += thing.bytes();
                batch.push(thing);
            }
            if ended || bytes >= TOGETHER.0 || batch.len() >= TOGETHER.1 {
                self.write(archive, std::mem::take(&mut batch))?;
                bytes = 0;
            }
            if ended {
                return Ok(());
            }
        }
    }

    fn write(&mut self, archive: &mut impl Archive, batch: Vec<Thing>) -> Result<(), TaskError> {
        let files = batch.iter().filter(|thing| thing.bytes() > 0).map(|thing| thing.entry.clone());
        let mut content = Bodies { stream: self.reader.stream_all(files), rest: Bytes::new(), error: None };
        for thing in batch {
            let mut body = (&mut content).take(thing.bytes());
            let added = tokio::task::block_in_place(|| archive.add(&thing, &mut body));
            match (added, content.error.take()) {
                (Ok(true), _) => self.observer.report(Event::Advanced(thing.bytes())),
                (Ok(false), _) => {
                    self.left_out += 1;
                    self.observer.notice(Notice::NotPackable(&thing.key));
                }
                (Err(_), Some(error)) => return Err(TaskError::ArchiveCut(thing.key, error)),
                (Err(error), None) => return Err(TaskError::ArchiveUnwritten(error)),
            }
        }
        Ok(())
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
