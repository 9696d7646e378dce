//! The chunks of a file that is being uploaded, and the notes that save them for a later run.

use potluck_proto::id::ChunkId;

use super::outcome::Stored;
use crate::local::catalog::journal::Journal;
use crate::session::SessionError;
use crate::vault::NodeStore;
use crate::vault::content::ContentBuilder;
use crate::vault::entry::ChunkRef;

/// The chunks of a file so far.
#[derive(Default)]
pub(crate) struct Chunks {
    pub(super) content: ContentBuilder,
    pub(super) stored: Stored,
    /// Those since the place was last saved, if it is ever to be.
    pub(super) ids: Option<Vec<ChunkId>>,
    /// The offset in the file at which those begin.
    pub(super) noted: u64,
}

impl Chunks {
    /// Bytes of the file that they hold.
    pub(crate) fn size(&self) -> u64 {
        self.content.size()
    }

    pub(super) async fn push(&mut self, store: &mut impl NodeStore, chunk: ChunkRef) -> Result<(), SessionError> {
        self.ids.iter_mut().for_each(|ids| ids.push(chunk.id));
        Ok(self.content.push_ref(store, chunk).await?)
    }

    /// Saves the place in the file that has this `name` in the journal. Call it after a checkpoint.
    pub(crate) fn save(&mut self, journal: &Journal, name: i64) {
        let Some(ids) = self.ids.as_mut().filter(|ids| !ids.is_empty()) else { return };
        journal.set(note_name(journal, name, self.noted), &Vec::from_iter(ids.drain(..).flat_map(|id| id.0)));
        journal.save();
        self.noted = self.size();
    }
}

/// A note has the chunks that follow an offset. So each is true by itself, whichever run has saved the one before.
pub(super) fn note_name(journal: &Journal, file: i64, offset: u64) -> i64 {
    journal.name(&[b"chunks", &file.to_le_bytes(), &offset.to_le_bytes()])
}
