//! A file on its way into the vault. Its upload can pause for a checkpoint, and a later run can go on from there.
//!
//! The place in a large file is the list of its chunks so far. A later run takes them from the chunk index, which
//! knows whether they are still stored, and reads the file only from the first one that is not.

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
    /// `None` once it is read to its end.
    rest: Option<Prepared<R>>,
    pub(crate) chunks: Chunks,
}

impl<R> Unfinished<R> {
    /// The file as far as it is packed.
    pub(crate) fn so_far(&self) -> Taken {
        Taken::Chunks(self.chunks.content.clone())
    }
}

/// A file whose chunks are packed.
pub(crate) enum Taken {
    /// This entry has its size and content.
    Whole(Entry),
    /// Its chunk list is not stored yet: see [`Writer::draw_file`].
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

/// Begins what [`Writer::take`] does in one go.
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

/// Goes on where an earlier run has saved its place, and `seek`s the source to there.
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

/// The start of a file, as far as its place was saved and the vault still has those chunks.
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
