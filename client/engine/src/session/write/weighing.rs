//! Finds out how many bytes files would add to the vault, without sending any.

use std::collections::HashSet;
use std::io::Read;

use super::sealers::{Prepared, Sealed};
use super::writer::{Preparing, Writer};
use crate::session::SessionError;

/// Most chunks that are told apart, at about 20 bytes each. Further ones count as duplicates.
const CHUNKS_LIMIT: usize = 3 << 20;

/// The new chunks of the files so far, once they are compressed. It never exceeds what an upload would store.
#[derive(Default)]
pub(crate) struct Weight {
    pub(crate) bytes: u64,
    seen: HashSet<[u8; 8]>,
}

impl Weight {
    fn add(&mut self, chunk: &Sealed) {
        if let Sealed::New(new) = chunk
            && self.seen.len() < CHUNKS_LIMIT
            && self.seen.insert(new.id.as_bytes().as_chunks().0[0])
        {
            self.bytes += new.stored_len() as u64;
        }
    }
}

impl Writer {
    /// Adds a file to the `weight`, and stops beyond `most` bytes. Without an index any chunk may be in the vault.
    pub(crate) async fn weigh<R: Read + Send + 'static>(
        &self,
        source: Preparing<R>,
        weight: &mut Weight,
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
