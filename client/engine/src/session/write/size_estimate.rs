//! Estimates how many bytes files would add to the vault, without uploading anything.
//!
//! It cuts and *seals* (compresses and encrypts) chunks as an upload would, and counts those that are new. There are
//! two kinds of estimate:
//!
//! - A *lower bound* never counts a chunk that might be a duplicate. It needs a journal, a persistent set in the
//!   catalog, to remember the chunks that it has counted.
//! - A *rough* estimate has no journal, and counts a new chunk each time that it occurs.

use std::io::Read;

use potluck_proto::id::ChunkId;

use super::sealers::{PreparedSource, SealOutcome};
use super::writer::{PendingSource, Writer};
use crate::local::catalog::journal::JobJournal;
use crate::session::SessionError;

/// A running total of the compressed size of new chunks.
pub(crate) struct SizeEstimate<'a> {
    pub(crate) bytes: u64,
    /// The chunks that a lower bound has counted already. `None` for a rough estimate.
    counted_chunks: Option<&'a JobJournal>,
}

impl<'a> SizeEstimate<'a> {
    /// Starts a lower bound if there is a journal, and a rough estimate otherwise.
    pub(crate) fn new(counted_chunks: Option<&'a JobJournal>) -> Self {
        Self { bytes: 0, counted_chunks }
    }

    fn is_lower_bound(&self) -> bool {
        self.counted_chunks.is_some()
    }

    /// Counts a chunk, unless the vault has it or it was counted before.
    fn add(&mut self, chunk: &SealOutcome) {
        let SealOutcome::New(new) = chunk else { return };
        if self.counted_chunks.is_none_or(|journal| insert_chunk(journal, &new.id)) {
            self.bytes += new.stored_len() as u64;
        }
    }
}

/// Adds a chunk to the journal, and returns whether it was new there. Once the journal has failed, no chunk counts as
/// new.
fn insert_chunk(journal: &JobJournal, id: &ChunkId) -> bool {
    let key = journal.key_for(&[b"weighed", id.as_bytes()]);
    let is_new = !journal.has_failed() && !journal.has(key);
    journal.set(key, &[]);
    journal.save_if_due();
    is_new
}

/// Chunks and compresses a file, and adds its new chunks to the `estimate`. Stops once that exceeds `limit` bytes.
pub(crate) async fn estimate_file<R: Read + Send + 'static>(
    writer: &Writer,
    source: PendingSource<R>,
    estimate: &mut SizeEstimate<'_>,
    limit: u64,
) -> Result<(), SessionError> {
    let source = source.ready().await?;
    if estimate.is_lower_bound() && writer.upload.index().is_none() {
        // Without a deduplication index, any chunk might be in the vault already.
        return Ok(());
    }
    match source {
        PreparedSource::Inline(entry) => estimate.bytes += entry.size,
        PreparedSource::OneChunk(chunk, _) => estimate.add(&chunk),
        PreparedSource::ManyChunks(mut chunk_reader) => {
            let mut has_ended = false;
            while !has_ended && estimate.bytes <= limit {
                let batch;
                (batch, chunk_reader) =
                    writer.session.inner.executor.run(move || (chunk_reader.next(), chunk_reader)).await?;
                let batch = batch.map_err(SessionError::Source)?;
                has_ended = batch.is_last;
                let sealed = writer.upload.begin_sealing(batch.chunks).await;
                for chunk in &sealed.map_err(|error| SessionError::Internal(error.to_string()))?? {
                    estimate.add(chunk);
                }
            }
        }
    }
    Ok(())
}
