//! Continues a scan of a tree past its unreadable parts, and counts what was skipped.
//!
//! Restores and listings use this, so that one lost tree node does not hide all the files after it.

use bytes::Bytes;

use crate::session::{Differences, EntryScan, SessionError};
use crate::vault::entry::Entry;
use crate::vault::tree::{Difference, SkippedSubtree};

/// The parts of a tree that a scan had to skip.
#[derive(Debug, Default)]
pub struct UnreadableParts {
    /// Number of files in them.
    pub files: u64,
    /// Total size of those files in bytes.
    pub bytes: u64,
    /// Why the last one cannot be read.
    pub last_error: Option<SessionError>,
}

impl UnreadableParts {
    /// Returns the next entry that can be read, and counts any skipped part.
    pub async fn next_entry(&mut self, scan: &mut EntryScan<'_>) -> Result<Option<(Bytes, Entry)>, SessionError> {
        loop {
            match scan.next().await {
                Err(why) => self.add(scan.skip(), why)?,
                next => return next,
            }
        }
    }

    /// Returns the next difference that can be read, and counts any skipped part.
    pub async fn next_difference(&mut self, all: &mut Differences<'_>) -> Result<Option<Difference>, SessionError> {
        loop {
            match all.next().await {
                Err(why) => self.add(all.skip(), why)?,
                next => return next,
            }
        }
    }

    /// Counts a skipped part. Returns the error if it affects more than that part.
    pub fn add(&mut self, part: Option<SkippedSubtree>, why: SessionError) -> Result<(), SessionError> {
        let (Some(part), SessionError::Read(_) | SessionError::Vault(_)) = (part, &why) else { return Err(why) };
        self.files = self.files.saturating_add(part.entries);
        self.bytes = self.bytes.saturating_add(part.bytes);
        self.last_error = Some(why);
        Ok(())
    }
}
