//! Resumable file uploads. An upload can pause for a checkpoint, and a later run can continue from there.
//!
//! The position in a large file is saved as the list of its chunk ids so far. A later run looks them up in the chunk
//! index, which shows whether they are still stored, and reads the file only from the first one that is not.

use std::io::{self, Read};

use potluck_proto::id::{ChunkId, ID_LEN};

use super::chunks::{Chunks, note_name};
use super::sealers::Prepared;
use super::writer::{Preparing, Writer};
use crate::local::catalog::journal::Journal;
use crate::session::{Progress, SessionError};
use crate::vault::content::ContentBuilder;
use crate::vault::entry::Entry;

/// A file that is being uploaded.
pub(crate) struct Unfinished<R> {
    /// The unread rest of the file, or `None` once it has been read to its end.
    rest: Option<Prepared<R>>,
    pub(crate) chunks: Chunks,
}

impl<R> Unfinished<R> {
    /// Returns the part of the file that has been packed.
    pub(crate) fn so_far(&self) -> Taken {
        Taken::Chunks(self.chunks.content.clone())
    }
}

/// A file whose chunks are packed.
pub(crate) enum Taken {
    /// The file is stored completely. The entry holds its size and content.
    Whole(Entry),
    /// The file's chunk list is not stored yet: see `Writer::add_file_to_draft`.
    Chunks(ContentBuilder),
}

impl Taken {
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Whole(entry) => entry.size,
            Self::Chunks(content) => content.size(),
        }
    }
}

/// Begins a resumable upload, which deduplicates against the file's `old` version.
pub(crate) async fn begin_file<R: Read + Send + 'static>(
    writer: &mut Writer,
    source: Preparing<R>,
    old: Option<&Entry>,
    progress: &Progress,
) -> Result<Unfinished<R>, SessionError> {
    let source = source.ready().await?;
    writer.upload.admit(source.inline(), old, progress).await?;
    Ok(Unfinished { rest: Some(source), chunks: Chunks::default() })
}

/// Restores the position that an earlier run has saved, and calls `seek` to move the source there.
pub(crate) async fn resume_file<R: Read>(
    writer: &mut Writer,
    file: &mut Unfinished<R>,
    (journal, name): (&Journal, i64),
    seek: impl FnOnce(&mut R, u64) -> io::Result<()>,
    progress: &Progress,
) -> Result<(), SessionError> {
    let Some(Prepared::Longer(intake)) = &mut file.rest else { return Ok(()) };
    file.chunks = saved_chunks(writer, journal, name, progress).await?;
    match file.chunks.size() {
        0 => Ok(()),
        offset => intake.restart(|source| seek(source, offset)).map_err(SessionError::Source),
    }
}

/// Returns the first chunks of a file, as far as the journal lists them and the vault still has them.
pub(crate) async fn saved_chunks(
    writer: &mut Writer,
    journal: &Journal,
    name: i64,
    progress: &Progress,
) -> Result<Chunks, SessionError> {
    let mut chunks = Chunks { ids: Some(Vec::new()), ..Chunks::default() };
    while let Some(note) = journal.note(note_name(journal, name, chunks.noted)).filter(|note| !note.is_empty()) {
        let known = note.as_chunks::<ID_LEN>().0.iter().map(|id| writer.upload.reuse(&ChunkId(*id)));
        let Some(known) = known.collect::<Option<Vec<_>>>() else { break };
        for chunk in known {
            Progress::add(&progress.bytes_read, chunk.size);
            chunks.content.push_ref(&mut writer.upload, chunk).await?;
        }
        chunks.noted = chunks.size();
    }
    Ok(chunks)
}

/// Gives an entry the content of a file, and stores its chunk list now.
pub(crate) async fn fill_in(writer: &mut Writer, entry: &mut Entry, file: Taken) -> Result<(), SessionError> {
    (entry.size, entry.content) = match file {
        Taken::Whole(whole) => (whole.size, whole.content),
        Taken::Chunks(content) => content.finish(&mut writer.upload).await?,
    };
    Ok(())
}

/// Uploads more of a file. Returns `None` if a checkpoint is due before its end.
pub(crate) async fn go_on<R: Read + Send + 'static>(
    writer: &mut Writer,
    file: &mut Unfinished<R>,
    progress: &Progress,
) -> Result<Option<Taken>, SessionError> {
    file.rest = match file.rest.take() {
        Some(Prepared::Inline(entry)) => return Ok(Some(Taken::Whole(entry))),
        Some(source) => {
            let until = writer.next_checkpoint();
            writer.upload.append_until(source, &mut file.chunks, Some(until), progress).await?
        }
        None => None,
    };
    Ok(file.rest.is_none().then(|| Taken::Chunks(std::mem::take(&mut file.chunks.content))))
}
