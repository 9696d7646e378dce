//! Reads files from a mount. Ranges that were written locally come from the *journal*, the log of uncommitted changes
//! on the local disk. All others are fetched from the file's *origin*, the vault entry that it was based on.
//!
//! The origin may be old, and a prune may have repacked its chunks into other stripes. A read then looks for them
//! there.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::connectivity::may_be_outage;
use super::staging::{ContentVersion, DraftOrigin};
use super::view::OpenMode;
use super::{Volume, VolumeError};
use crate::session::{FileSpan, ReadAhead, SessionError, is_loss};
use crate::vault::entry::Entry;

/// The read-ahead state of one file handle, and the origin that it reads from.
pub(super) struct HandleReader {
    origin: Arc<DraftOrigin>,
    reader: Arc<ReadAhead>,
}

impl Volume {
    /// Reads a range of a file or of a symlink's target. The result is shorter if the range extends past the end.
    /// Reads through the same open `handle` share their read-ahead.
    pub async fn read(&self, ino: u64, handle: Option<u64>, range: Range<u64>) -> Result<Bytes, VolumeError> {
        let (spans, origin) = self.with_view(|view| view.spans(ino, range.clone())).await?;
        let stored = OriginReader { volume: self, handle, origin: &origin };
        if let [FileSpan::Stored(range)] = &spans[..] {
            return self.with_fetch_timeout(stored.fetch(range)).await;
        }
        let mut bytes = Vec::new();
        for span in spans {
            let start = bytes.len();
            match span {
                FileSpan::Stored(range) => {
                    bytes.extend_from_slice(&self.with_fetch_timeout(stored.fetch(&range)).await?)
                }
                FileSpan::Zeros(len) => bytes.resize(start + len as usize, 0),
                FileSpan::Local(mut data, len) => {
                    bytes.resize(start + len as usize, 0);
                    data.read_exact(&mut bytes[start..]).map_err(|error| self.notifier.disk_failed(&error))?;
                }
            }
        }
        Ok(bytes.into())
    }

    /// Releases a handle that was opened with this `access`.
    pub fn close(&self, ino: u64, handle: u64, access: OpenMode) {
        self.readers.lock().remove(&handle);
        self.view().close(ino, access);
    }
}

/// Reads the stored parts of one file.
struct OriginReader<'a> {
    volume: &'a Volume,
    handle: Option<u64>,
    origin: &'a Arc<DraftOrigin>,
}

impl OriginReader<'_> {
    /// Reads a range of the origin, and waits for the cluster if necessary.
    async fn fetch(&self, range: &Range<u64>) -> Result<Bytes, VolumeError> {
        let Self { handle, origin, .. } = *self;
        let offset = range.start;
        let len = (range.end - range.start) as usize;
        let existing = handle.and_then(|handle| {
            let is_same = |reading: &&HandleReader| reading.origin.entry.content == origin.entry.content;
            self.volume.readers.lock().get(&handle).filter(is_same).map(|reading| reading.reader.clone())
        });
        let reader = existing.unwrap_or_else(|| self.begin_reading(origin.entry.clone()));
        let read = loop {
            match reader.read_at(offset, len).await {
                Err(error) if may_be_outage(&error) && Box::pin(self.volume.connectivity.wait_for_retry()).await => {}
                read => break read,
            }
        };
        let read = match read {
            Err(error) if is_loss(&error) => Box::pin(self.fetch_moved(offset, len)).await.unwrap_or(Err(error)),
            read => read,
        };
        read.map_err(|error| self.volume.report_io_error(self.volume.explain_revocation(error)))
    }

    /// Retries a read after a prune may have moved the file's chunks. Returns `None` if they have not moved.
    async fn fetch_moved(&self, offset: u64, len: usize) -> Option<Result<Bytes, SessionError>> {
        let origin = self.origin;
        let base = self.volume.base();
        let current = self
            .volume
            .with_view(|view| view.overlay.base_entry(&origin.key))
            .await
            .ok()
            .flatten()
            .map(|current| current.entry);
        // Prefer the current entry at the same path, if its content is the same. Otherwise search the vault's trees.
        let entry = match current.filter(|current| ContentVersion::of(current) == ContentVersion::of(&origin.entry)) {
            Some(entry) => entry,
            // The live set is unchanged, so no prune has run.
            None if origin.live_set.is_some() && origin.live_set == base.state.live_set => return None,
            None => {
                let search = self.volume.view().read_search.clone();
                let chunk_locations = search.find(&self.volume.session, &base.state, &[&origin.entry]).await.ok()?;
                let Some(entry) = chunk_locations.entry(&origin.entry) else {
                    return Some(chunk_locations.read(&base.reader, &origin.entry, offset, len).await);
                };
                entry
            }
        };
        if entry.content == origin.entry.content {
            return None;
        }
        Some(self.begin_reading(entry).read_at(offset, len).await)
    }

    /// Creates a reader for `entry`, and keeps it for later reads through the same handle.
    fn begin_reading(&self, entry: Entry) -> Arc<ReadAhead> {
        let reader = Arc::new(ReadAhead::new(self.volume.base().reader.open(entry)));
        if let Some(handle) = self.handle {
            self.volume
                .readers
                .lock()
                .insert(handle, HandleReader { origin: self.origin.clone(), reader: reader.clone() });
        }
        reader
    }
}
