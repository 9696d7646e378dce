//! Looks up in a writer's earlier commits what its base no longer tells.

use super::writer::Writer;
use crate::vault::entry::Entry;
use crate::vault::merge::History;

impl Writer {
    fn history(&self) -> History<'_> {
        History {
            tips: self.joined.parents.iter().map(|(parent, _)| parent.commit).collect(),
            own: Some(self.session.host()),
        }
    }

    /// The host that gave a file of this writer's base its content, as far as earlier commits tell.
    pub(crate) async fn writer_of(&self, key: &[u8], file: &Entry) -> String {
        Box::pin(self.history().writer_of(&self.upload, &self.session.inner.keys, key, file)).await
    }

    /// The last entry of a folder that is gone, if an earlier commit can be read that has it.
    pub(crate) async fn former_folder(&self, key: &[u8]) -> Option<Entry> {
        Box::pin(self.history().folder(&self.upload, &self.session.inner.keys, key)).await
    }
}
