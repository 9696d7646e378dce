//! Reads files: staged ranges from the journal, the others from the cluster.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::Volume;
use super::VolumeError;
use super::line::may_be_absence;
use super::staging::{Origin, Version};
use super::view::Access;
use crate::session::{ReadAhead, SessionError, Span, is_loss};
use crate::vault::entry::Entry;

/// A handle's reader, and the origin that it reads.
pub(super) struct Reading {
    origin: Arc<Origin>,
    reader: Arc<ReadAhead>,
}

impl Volume {
    /// Reads a range of a file or of a link's target, up to its end.
    pub async fn read(&self, ino: u64, handle: Option<u64>, range: Range<u64>) -> Result<Bytes, VolumeError> {
        let (spans, origin) = self.with(|view| view.spans(ino, range.clone())).await?;
        if let [Span::Stored(range)] = &spans[..] {
            return self.in_time(self.fetch(handle, &origin, range)).await;
        }
        let mut bytes = Vec::new();
        for span in spans {
            let start = bytes.len();
            match span {
                Span::Stored(range) => {
                    bytes.extend_from_slice(&self.in_time(self.fetch(handle, &origin, &range)).await?)
                }
                Span::Zeros(len) => bytes.resize(start + len as usize, 0),
                Span::Local(mut data, len) => {
                    bytes.resize(start + len as usize, 0);
                    data.read_exact(&mut bytes[start..]).map_err(|error| self.disk_failed(&error))?;
                }
            }
        }
        Ok(bytes.into())
    }

    async fn fetch(&self, handle: Option<u64>, origin: &Arc<Origin>, range: &Range<u64>) -> Result<Bytes, VolumeError> {
        let offset = range.start;
        let len = (range.end - range.start) as usize;
        let known = handle.and_then(|handle| {
            let is_same = |reading: &&Reading| reading.origin.entry.content == origin.entry.content;
            self.readings.lock().get(&handle).filter(is_same).map(|reading| reading.reader.clone())
        });
        let reader = known.unwrap_or_else(|| self.begin_reading(handle, origin, origin.entry.clone()));
        let read = loop {
            match reader.read_at(offset, len).await {
                Err(why) if may_be_absence(&why) && Box::pin(self.awaits_cluster()).await => {}
                read => break read,
            }
        };
        let read = match read {
            Err(why) if is_loss(&why) => {
                Box::pin(self.fetch_moved(handle, origin, offset, len)).await.unwrap_or(Err(why))
            }
            read => read,
        };
        read.map_err(|error| self.fail(self.cause(error)))
    }

    /// Reads from where a prune has moved the chunks since the file was opened; `None` if none can have.
    async fn fetch_moved(
        &self,
        handle: Option<u64>,
        origin: &Arc<Origin>,
        offset: u64,
        len: usize,
    ) -> Option<Result<Bytes, SessionError>> {
        let base = self.base();
        let now = self.with(|view| view.stored(&origin.key)).await.ok().flatten().map(|now| now.entry);
        let entry = match now.filter(|now| Version::of(now) == Version::of(&origin.entry)) {
            Some(entry) => entry,
            None if origin.live_set.is_some() && origin.live_set == base.state.live_set => return None,
            None => {
                let search = self.view().read_search.clone();
                let found = search.find(&self.session, &base.state, &[&origin.entry]).await.ok()?;
                let Some(entry) = found.entry(&origin.entry) else {
                    return Some(found.read(&base.reader, &origin.entry, offset, len).await);
                };
                entry
            }
        };
        if entry.content == origin.entry.content {
            return None;
        }
        Some(self.begin_reading(handle, origin, entry).read_at(offset, len).await)
    }

    fn begin_reading(&self, handle: Option<u64>, origin: &Arc<Origin>, entry: Entry) -> Arc<ReadAhead> {
        let reader = Arc::new(ReadAhead::new(self.base().reader.open(entry)));
        if let Some(handle) = handle {
            self.readings.lock().insert(handle, Reading { origin: origin.clone(), reader: reader.clone() });
        }
        reader
    }

    /// Releases a handle that was opened with this `access`.
    pub fn close(&self, ino: u64, handle: u64, access: Access) {
        self.readings.lock().remove(&handle);
        self.view().close(ino, access);
    }
}
