//! Searches the commits before a writer's *base* (the state that it builds on) for information that the base no longer
//! has. A `key` is a path in the tree of live files.

use super::writer::Writer;
use crate::vault::entry::Entry;
use crate::vault::merge::CommitHistory;

fn history(writer: &Writer) -> CommitHistory<'_> {
    CommitHistory {
        tips: writer.working.parents.iter().map(|(parent, _)| parent.commit).collect(),
        uncommitted_host: Some(writer.session.host()),
    }
}

/// Returns the host that wrote the content of a file in the writer's base, as far as earlier commits show.
pub(crate) async fn last_writing_host(writer: &Writer, key: &[u8], file: &Entry) -> String {
    Box::pin(history(writer).writer_of(&writer.upload, &writer.session.inner.keys, key, file)).await
}

/// Returns the last entry of a deleted folder, if a readable earlier commit has it.
pub(crate) async fn deleted_folder_entry(writer: &Writer, key: &[u8]) -> Option<Entry> {
    Box::pin(history(writer).last_entry_of_folder(&writer.upload, &writer.session.inner.keys, key)).await
}
