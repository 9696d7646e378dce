//! Looks up in a writer's earlier commits what its base no longer tells.

use super::writer::Writer;
use crate::vault::entry::Entry;
use crate::vault::merge::History;

fn history(writer: &Writer) -> History<'_> {
    History {
        tips: writer.joined.parents.iter().map(|(parent, _)| parent.commit).collect(),
        own: Some(writer.session.host()),
    }
}

/// The host that gave a file of this writer's base its content, as far as earlier commits tell.
pub(crate) async fn writer_of(writer: &Writer, key: &[u8], file: &Entry) -> String {
    Box::pin(history(writer).writer_of(&writer.upload, &writer.session.inner.keys, key, file)).await
}

/// The last entry of a folder that is gone, if an earlier commit can be read that has it.
pub(crate) async fn former_folder(writer: &Writer, key: &[u8]) -> Option<Entry> {
    Box::pin(history(writer).folder(&writer.upload, &writer.session.inner.keys, key)).await
}
