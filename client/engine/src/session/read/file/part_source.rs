//! Lists what a file stream has to deliver, in order, without fetching any file data.
//!
//! A *part* of a file is either *inline* bytes, which need no fetch, or a slice of a chunk. A chunk becomes inline if
//! it is all zeros, or if a local version of the file has the same bytes.

use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::UnreadableRange;
use crate::os::FileAt;
use crate::session::SessionError;
use crate::session::read::holes::{ZEROS, ZerosId};
use crate::session::read::reader::Reader;
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::{ChunkRef, Entry};
use crate::vault::seal;

/// The next part of a file, or the rest of a file whose parts cannot be listed.
pub(super) type ListedPart = Result<FilePart, Box<UnreadableRange>>;

/// An older version of the streamed file on the local disk.
struct LocalVersion {
    file: Arc<File>,
    /// The offset in the file of the next part.
    offset: u64,
}

/// The parts of some files, one file after the other.
pub(super) struct PartSource {
    current_file: FileParts,
    /// The bytes that `current_file` has yet to return.
    bytes_left_in_file: u64,
    later_files: VecDeque<Entry>,
    /// This is set only if there is a single file.
    local_version: Option<LocalVersion>,
    /// Recognizes the all-zero chunk, of which holes in sparse files consist.
    zeros_id: ZerosId,
    /// A part that the caller has put back, and that comes next.
    returned_part: Option<ListedPart>,
}

/// Returns a list without parts. That of a directory serves, as it has no contents.
fn no_parts() -> FileParts {
    FileParts::whole(&Entry::dir())
}

impl PartSource {
    /// Lists these files whole.
    pub(super) fn of_files(files: impl IntoIterator<Item = Entry>) -> Self {
        Self {
            current_file: no_parts(),
            bytes_left_in_file: 0,
            later_files: files.into_iter().collect(),
            local_version: None,
            zeros_id: ZerosId::default(),
            returned_part: None,
        }
    }

    /// Lists a range of one file, clipped to the file's end.
    pub(super) fn of_range(file: &Entry, range: Range<u64>) -> Self {
        let bytes_left_in_file = range.end.min(file.size).saturating_sub(range.start);
        Self { current_file: FileParts::new(file, range), bytes_left_in_file, ..Self::of_files([]) }
    }

    /// Takes unchanged chunks from a local version of the file, if there is one. `offset` is where the range starts.
    pub(super) fn reusing(self, local_file: Option<File>, offset: u64) -> Self {
        Self { local_version: local_file.map(|file| LocalVersion { file: Arc::new(file), offset }), ..self }
    }

    pub(super) fn append_file(&mut self, file: Entry) {
        self.later_files.push_back(file);
    }

    /// Makes the last result of `next` its next result again.
    pub(super) fn put_back(&mut self, part: ListedPart) {
        self.returned_part = Some(part);
    }

    /// Returns the next part, or `None` after the last file.
    pub(super) async fn next(&mut self, reader: &Reader) -> Option<ListedPart> {
        if let Some(part) = self.returned_part.take() {
            return Some(part);
        }
        loop {
            let part = match self.current_file.next(reader, &reader.shared.keys).await {
                Ok(Some(part)) => self.resolve_locally(reader, part).await,
                Ok(None) => {
                    let next_file = self.later_files.pop_front()?;
                    self.current_file = FileParts::whole(&next_file);
                    self.bytes_left_in_file = next_file.size;
                    continue;
                }
                Err(error) => Err(error.into()),
            };
            if let Ok(part) = &part {
                self.bytes_left_in_file = self.bytes_left_in_file.saturating_sub(part.size() as u64);
            }
            return Some(part.map_err(|error| self.skip_rest_of_file(error)));
        }
    }

    /// Gives up the current file, and returns its remaining bytes as unreadable. The next file is not affected.
    fn skip_rest_of_file(&mut self, error: SessionError) -> Box<UnreadableRange> {
        self.current_file = no_parts();
        Box::new(UnreadableRange { len: std::mem::take(&mut self.bytes_left_in_file), error })
    }

    /// Replaces a part by its bytes if they are zeros or the local version has them.
    async fn resolve_locally(&mut self, reader: &Reader, part: FilePart) -> Result<FilePart, SessionError> {
        let is_hole = self.zeros_id.matches(&reader.shared.keys, &part);
        let part = if is_hole { FilePart::Inline(ZEROS.clone()) } else { part };
        let Some(local_version) = &mut self.local_version else { return Ok(part) };
        let offset = local_version.offset;
        let len = part.size();
        local_version.offset += len as u64;

        let FilePart::Chunk { chunk: ChunkRef { id, .. }, .. } = part else { return Ok(part) };
        let file = local_version.file.clone();
        let shared = reader.shared.clone();
        let read_if_unchanged = reader.shared.executor.run(move || {
            let mut bytes = vec![0; len];
            let is_unchanged =
                file.read_exact_at(&mut bytes, offset).is_ok() && seal::chunk_id(&shared.keys, &bytes) == id;
            is_unchanged.then(|| Bytes::from(bytes))
        });
        Ok(read_if_unchanged.await?.map_or(part, FilePart::Inline))
    }
}
