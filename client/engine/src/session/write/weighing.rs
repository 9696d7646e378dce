//! Finds out how many bytes files would add to the vault, without sending any.

use std::io::Read;

use super::sealers::{Prepared, Sealed};
use super::writer::{Preparing, Writer};
use crate::session::{Journal, SessionError};

/// The new chunks of a file, once they are compressed. It never exceeds what an upload would store.
pub(crate) struct Weight<'a> {
    pub(crate) bytes: u64,
    /// It has the chunks that were counted. Once it has failed, all further ones count as duplicates.
    journal: &'a Journal,
}

impl<'a> Weight<'a> {
    pub(crate) fn new(journal: &'a Journal) -> Self {
        Self { bytes: 0, journal }
    }

    fn add(&mut self, chunk: &Sealed) {
        let Sealed::New(new) = chunk else { return };
        let name = self.journal.name(&[b"weighed", new.id.as_bytes()]);
        if !self.journal.has_failed() && !self.journal.has(name) {
            self.journal.set(name, &[]);
            self.bytes += new.stored_len() as u64;
        }
        self.journal.save_if_due();
    }
}

impl Writer {
    /// Adds a file to the `weight`, and stops beyond `most` bytes. Without an index any chunk may be in the vault.
    pub(crate) async fn weigh<R: Read + Send + 'static>(
        &self,
        source: Preparing<R>,
        weight: &mut Weight<'_>,
        most: u64,
    ) -> Result<(), SessionError> {
        match source.ready().await? {
            _ if self.upload.index().is_none() => {}
            Prepared::Inline(_) => {}
            Prepared::Single(chunk, _) => weight.add(&chunk),
            Prepared::Longer(mut intake) => {
                let mut has_ended = false;
                while !has_ended && weight.bytes <= most {
                    let part;
                    (part, intake) = self.session.inner.executor.run(move || (intake.next(), intake)).await?;
                    let part = part.map_err(SessionError::Source)?;
                    has_ended = part.last;
                    let sealed = self.upload.begin_sealing(part.chunks).await;
                    sealed
                        .map_err(|error| SessionError::Internal(error.to_string()))??
                        .iter()
                        .for_each(|it| weight.add(it));
                }
            }
        }
        Ok(())
    }
}
