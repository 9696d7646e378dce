//! Uploads the content of a changed file during a *takeover*, which commits a mount's leftover changes to a new vault
//! after the old vault has become unreachable.
//!
//! The file is a *draft*: an entry of the old vault (its *origin*) plus the ranges written over it. The written ranges
//! are on the local disk. The others come from the new vault's copy of the origin, or else from this computer's read
//! cache. A *span* is one such range, a *key* is a path, and the *base* is the old vault's state that the mount showed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{Takeover, TakeoverError, is_copy};
use crate::file_group::FileGroup;
use crate::human;
use crate::session::read::reader::ChunkLocations;
use crate::session::write::splice;
use crate::session::{FileSpan, Progress, Reader, StoredVersion, Writer};
use crate::vault::content::FileParts;
use crate::vault::entry::{Content, Entry};
use crate::volume::VolumeEvent;
use crate::volume::staging::{ContentVersion, Draft, UploadScope};

type LocalSpan = FileSpan<Box<dyn Read + Send>>;

pub(super) struct ContentUploader<'a> {
    takeover: &'a Takeover,
    /// The new vault's files.
    theirs: &'a Reader,
    /// The keys that the mount has changed or removed, by their versions in the base.
    sources: BTreeMap<ContentVersion, Vec<&'a Bytes>>,
    scope: UploadScope,
    /// An event for each file in which missing bytes were replaced by zeros.
    pub(super) zeroed: Vec<VolumeEvent>,
}

/// A file's spans, after its stored ranges have been copied from the cache into a temporary file.
struct SpooledFile {
    spans: Vec<LocalSpan>,
    /// The temporary file. The spans read it sequentially.
    file: Arc<File>,
    /// The number of bytes that the cache lacks. They are replaced by zeros.
    lost: u64,
}

impl<'a> ContentUploader<'a> {
    pub(super) fn new(takeover: &'a Takeover, theirs: &'a Reader, scope: UploadScope) -> Self {
        let mut sources = BTreeMap::<_, Vec<_>>::new();
        for (key, entry) in &takeover.replaced {
            sources.entry(ContentVersion::of(entry)).or_default().push(key);
        }
        Self { takeover, theirs, sources, scope, zeroed: Vec::new() }
    }

    /// Uploads a draft and returns its entry. Returns `None` for a file that the mount has only renamed, and that
    /// another device has changed or removed since.
    pub(super) async fn store(
        &mut self,
        writer: &mut Writer,
        key: &Bytes,
        draft: &Draft,
    ) -> Result<Option<Entry>, TakeoverError> {
        let progress = &Progress::default();
        let spans = draft.spans(0..draft.size);
        let (size, content) = match self.copy_of_origin(draft).await? {
            Some(copy) if draft.is_unwritten() => (copy.size, copy.content),
            Some(copy) => {
                splice::splice(writer, StoredVersion { entry: &copy, is_alive: true }, spans, None, progress).await?
            }
            None => {
                let spooled = self.spool(draft).await?;
                if spooled.lost > 0 {
                    if draft.is_unwritten() && self.is_single_file(key) {
                        return Ok(None);
                    }
                    if self.scope != UploadScope::AcceptLoss {
                        return Err(TakeoverError::Incomplete(human::name(&draft.origin.key)));
                    }
                    self.zeroed.push(VolumeEvent::Zeroed(human::name(key), spooled.lost));
                }
                // No span refers to a stored entry any more, so this argument is a dummy.
                let unused = StoredVersion { entry: &Entry::dir(), is_alive: true };
                splice::splice(writer, unused, spooled.spans, None, progress).await?
            }
        };
        Ok(Some(draft.metadata.apply_to(Entry { size, content, ..draft.origin.entry.clone() })))
    }

    /// Whether `key` is an ordinary file, and not part of a changed database with journals or of a Git repository.
    fn is_single_file(&self, key: &Bytes) -> bool {
        let differences = &self.takeover.differences;
        FileGroup::of(key).is_some_and(|group| group.root() == key && group.members_in(differences).len() == 1)
    }

    /// Returns an entry of the new vault that has the same content as the draft's origin.
    async fn copy_of_origin(&self, draft: &Draft) -> Result<Option<Entry>, TakeoverError> {
        let origin = &draft.origin;
        if matches!(origin.entry.content, Content::Inline(_)) {
            return Ok(Some(origin.entry.clone()));
        }
        let version = ContentVersion::of(&origin.entry);
        let base = self.takeover.volume.base();
        for key in self.sources.get(&version).into_iter().flatten().copied().chain([&origin.key]) {
            // The origin no longer has its original metadata, so compare the base's entry with the new vault's.
            if let Some(stored) = base.reader.get(key).await?.filter(|stored| ContentVersion::of(stored) == version)
                && let Some(copy) = self.theirs.get(key).await?.filter(|copy| is_copy(&stored, copy))
            {
                return Ok(Some(copy));
            }
        }
        Ok(None)
    }

    /// Returns a draft's spans, with the ranges of its origin copied from the read cache into a temporary file.
    async fn spool(&self, draft: &Draft) -> Result<SpooledFile, TakeoverError> {
        let file = Arc::new(tempfile::tempfile_in(self.takeover.volume.session.folder().path())?);
        let mut spooled = SpooledFile { spans: Vec::new(), file, lost: 0 };
        for span in draft.spans(0..draft.size) {
            match span {
                FileSpan::Stored(range) => self.spool_range(&draft.origin.entry, range, &mut spooled).await?,
                FileSpan::Zeros(len) => spooled.spans.push(FileSpan::Zeros(len)),
                FileSpan::Local(data, len) => spooled.spans.push(FileSpan::Local(Box::new(data), len)),
            }
        }
        spooled.file.rewind()?;
        Ok(spooled)
    }

    /// Appends one range of `entry` to `spooled`, chunk by chunk. A chunk that is not cached becomes zeros.
    async fn spool_range(
        &self,
        entry: &Entry,
        range: Range<u64>,
        spooled: &mut SpooledFile,
    ) -> Result<(), TakeoverError> {
        let base = self.takeover.volume.base();
        let reader = &base.reader;
        let mut offset = range.start;
        let mut pieces = FileParts::new(entry, range);
        loop {
            let (len, bytes) = match pieces.next(reader, reader.keys()).await {
                Ok(None) => return Ok(()),
                Ok(Some(piece)) => (
                    piece.size() as u64,
                    ChunkLocations::default().read(reader, entry, offset, piece.size()).await.ok(),
                ),
                Err(_) => (pieces.skip(), None),
            };
            offset += len;
            if let Some(bytes) = bytes {
                spooled.file.write_all(&bytes)?;
                spooled.spans.push(FileSpan::Local(Box::new(spooled.file.clone()), len));
            } else {
                spooled.lost += len;
                spooled.spans.push(FileSpan::Zeros(len));
            }
        }
    }
}
