//! Finds out how many bytes files would add to the vault, without sending any.

use std::io::Read;

use super::sealers::{Prepared, Sealed};
use super::writer::{Preparing, Writer};
use crate::local::catalog::journal::Journal;
use crate::session::SessionError;

/// The new chunks of a file, once they are compressed.
pub(crate) struct Weight<'a> {
    pub(crate) bytes: u64,
    /// It has the chunks that were counted. Once it has failed, all further ones count as duplicates. Without it,
    /// none does.
    journal: Option<&'a Journal>,
}

impl<'a> Weight<'a> {
    pub(crate) fn new(journal: Option<&'a Journal>) -> Self {
        Self { bytes: 0, journal }
    }

    fn add(&mut self, chunk: &Sealed) {
        let Sealed::New(new) = chunk else { return };
        let is_first = self.journal.is_none_or(|journal| {
            let name = journal.name(&[b"weighed", new.id.as_bytes()]);
            let is_first = !journal.has_failed() && !journal.has(name);
            journal.set(name, &[]);
            journal.save_if_due();
            is_first
        });
        self.bytes += if is_first { new.stored_len() as u64 } else { 0 };
    }
}

/// Adds a file to the `weight`, and stops beyond `most` bytes. Without an index any chunk may be in the vault, so a
/// weight with a journal, which must not be too high, stays as it is.
pub(crate) async fn weigh<R: Read + Send + 'static>(
    writer: &Writer,
    source: Preparing<R>,
    weight: &mut Weight<'_>,
    most: u64,
) -> Result<(), SessionError> {
    match source.ready().await? {
        _ if writer.upload.index().is_none() && weight.journal.is_some() => {}
        Prepared::Inline(entry) => weight.bytes += entry.size,
        Prepared::Single(chunk, _) => weight.add(&chunk),
        Prepared::Longer(mut intake) => {
            let mut has_ended = false;
            while !has_ended && weight.bytes <= most {
                let part;
                (part, intake) = writer.session.inner.executor.run(move || (intake.next(), intake)).await?;
                let part = part.map_err(SessionError::Source)?;
                has_ended = part.last;
                let sealed = writer.upload.begin_sealing(part.chunks).await;
                sealed
                    .map_err(|error| SessionError::Internal(error.to_string()))??
                    .iter()
                    .for_each(|it| weight.add(it));
            }
        }
    }
    Ok(())
}
