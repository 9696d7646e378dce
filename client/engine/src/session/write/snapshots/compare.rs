//! Compares a local file with a stored one, by the hashes of their chunks.

use crate::session::read::holes::{SparseRead, ZerosId};
use crate::session::{Reader, SessionError};
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::Entry;
use crate::vault::seal;

impl Reader {
    /// Whether a local file has exactly an entry's bytes. Compares chunk hashes and fetches no file data.
    pub(crate) async fn matches(&self, entry: &Entry, mut file: impl SparseRead) -> Result<bool, SessionError> {
        let keys = self.keys();
        let mut parts = FileParts::whole(entry);
        let mut buffer = Vec::new();
        let zeros = ZerosId::default();
        while let Some(part) = parts.next(self, keys).await? {
            // A chunk of zeros matches a hole in a sparse file, which need not be read.
            if zeros.matches(keys, &part) && file.skip_zeros(part.size(), 1).map_err(SessionError::Source)? == 1 {
                continue;
            }
            buffer.resize(part.size(), 0);
            match file.read_exact(&mut buffer) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(false),
                Err(error) => return Err(SessionError::Source(error)),
            }
            let is_same = match part {
                FilePart::Inline(bytes) => bytes == buffer,
                FilePart::Chunk { chunk, .. } => seal::chunk_id(keys, &buffer) == chunk.id,
            };
            if !is_same {
                return Ok(false);
            }
        }
        // The local file must end here too.
        Ok(file.read(&mut [0]).map_err(SessionError::Source)? == 0)
    }
}
