//! Estimates how many bytes files would add to the vault, without uploading anything.

use std::io::Read;

use super::sealers::{PreparedSource, SealOutcome};
use super::writer::{PendingSource, Writer};
use crate::local::catalog::journal::JobJournal;
use crate::session::SessionError;

/// A running total of the compressed size of new chunks.
pub(crate) struct SizeEstimate<'a> {
    pub(crate) bytes: u64,
    /// A record in the catalog of the chunks already counted, so that each counts once. If the journal fails, all
    /// further chunks count as duplicates. Without a journal, a chunk counts each time that it occurs.
    journal: Option<&'a JobJournal>,
}

impl<'a> SizeEstimate<'a> {
    pub(crate) fn new(journal: Option<&'a JobJournal>) -> Self {
        Self { bytes: 0, journal }
    }

    /// Counts a chunk, unless the vault has it or it was counted before.
    fn add(&mut self, chunk: &SealOutcome) {
        let SealOutcome::New(new) = chunk else { return };
        let is_first = self.journal.is_none_or(|journal| {
            let name = journal.name(&[b"weighed", new.id.as_bytes()]);
            let is_first = !journal.has_failed() && !journal.has(name);
            journal.set(name, &[]);
            journal.save_if_due();
            is_first
        });
        if is_first {
            self.bytes += new.stored_len() as u64;
        }
    }
}

/// Chunks and compresses a file, and adds its new chunks to the `estimate`. Stops once that exceeds `limit` bytes.
///
/// An estimate with a journal is a lower bound. It stays unchanged if there is no deduplication index, since any chunk
/// might then be in the vault already.
pub(crate) async fn estimate_file<R: Read + Send + 'static>(
    writer: &Writer,
    source: PendingSource<R>,
    estimate: &mut SizeEstimate<'_>,
    limit: u64,
) -> Result<(), SessionError> {
    match source.ready().await? {
        _ if writer.upload.index().is_none() && estimate.journal.is_some() => {}
        PreparedSource::Inline(entry) => estimate.bytes += entry.size,
        PreparedSource::Single(chunk, _) => estimate.add(&chunk),
        PreparedSource::Longer(mut intake) => {
            let mut has_ended = false;
            while !has_ended && estimate.bytes <= limit {
                let part;
                (part, intake) = writer.session.inner.executor.run(move || (intake.next(), intake)).await?;
                let part = part.map_err(SessionError::Source)?;
                has_ended = part.is_last;
                let sealed = writer.upload.begin_sealing(part.chunks).await;
                for chunk in &sealed.map_err(|error| SessionError::Internal(error.to_string()))?? {
                    estimate.add(chunk);
                }
            }
        }
    }
    Ok(())
}
