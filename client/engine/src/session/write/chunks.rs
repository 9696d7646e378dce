//! The chunks of a file that is being uploaded. A *job*, such as a backup, can save their ids in its *journal* (its
//! progress records in the catalog, each under a 64-bit key), so that a later run resumes the file instead of reading
//! it again.

use potluck_proto::id::ChunkId;

use super::outcome::UploadStats;
use crate::local::catalog::journal::JobJournal;
use crate::session::SessionError;
use crate::vault::NodeStore;
use crate::vault::content::ContentBuilder;
use crate::vault::entry::ChunkRef;

/// The chunks that have been uploaded of one file.
#[derive(Default)]
pub(crate) struct FileChunks {
    pub(super) content: ContentBuilder,
    pub(super) stats: UploadStats,
    /// The ids of the chunks added since the last save, or `None` if the upload is not resumable.
    pub(super) unsaved_ids: Option<Vec<ChunkId>>,
    /// The file offset of the first chunk in `unsaved_ids`.
    pub(super) saved_offset: u64,
}

impl FileChunks {
    /// Returns the number of file bytes in these chunks.
    pub(crate) fn size(&self) -> u64 {
        self.content.size()
    }

    /// Appends a chunk. `store` receives the chunk lists that fill up.
    pub(super) async fn push(&mut self, store: &mut impl NodeStore, chunk: ChunkRef) -> Result<(), SessionError> {
        if let Some(ids) = &mut self.unsaved_ids {
            ids.push(chunk.id);
        }
        Ok(self.content.push_ref(store, chunk).await?)
    }

    /// Saves the unsaved chunk ids for the file that the journal knows as `file_id`. Call it after a commit, when the
    /// chunks are on the nodes, so that a later run can find them.
    pub(crate) fn save(&mut self, journal: &JobJournal, file_id: i64) {
        let Some(ids) = self.unsaved_ids.as_mut().filter(|ids| !ids.is_empty()) else { return };
        journal
            .set(journal_key(journal, file_id, self.saved_offset), &Vec::from_iter(ids.drain(..).flat_map(|id| id.0)));
        journal.save();
        self.saved_offset = self.size();
    }
}

/// Returns the journal key of the record that lists a file's chunks from `offset` on. Since the offset is part of the
/// key, each record is valid on its own. One run may save the chunks from offset 0 up to 5 GB, and another those from 5
/// GB on.
pub(super) fn journal_key(journal: &JobJournal, file: i64, offset: u64) -> i64 {
    journal.key_for(&[b"chunks", &file.to_le_bytes(), &offset.to_le_bytes()])
}
