//! Going on where a part of a list of files cannot be read, and saying so once.

use bytes::Bytes;

use super::human;
use super::screen::Screen;
use crate::session::{Differences, Scan, SessionError};
use crate::vault::entry::Entry;
use crate::vault::tree::{Difference, Skipped};

/// Parts of lists of files that cannot be read.
#[derive(Debug, Default)]
pub(super) struct Unlisted {
    /// Files in them.
    pub(super) files: u64,
    bytes: u64,
    /// Why the last one cannot be read.
    pub(super) why: Option<SessionError>,
}

impl Unlisted {
    /// The next entry that can be read.
    pub(super) async fn entry(&mut self, scan: &mut Scan<'_>) -> Result<Option<(Bytes, Entry)>, SessionError> {
        loop {
            match scan.next().await {
                Err(why) => self.add(scan.skip(), why)?,
                next => return next,
            }
        }
    }

    /// The next difference that can be told.
    pub(super) async fn difference(&mut self, all: &mut Differences<'_>) -> Result<Option<Difference>, SessionError> {
        loop {
            match all.next().await {
                Err(why) => self.add(all.skip(), why)?,
                next => return next,
            }
        }
    }

    /// Counts a part that was skipped. Gives the error back if it concerns more than that part.
    pub(super) fn add(&mut self, part: Option<Skipped>, why: SessionError) -> Result<(), SessionError> {
        let (Some(part), SessionError::Read(_) | SessionError::Vault(_)) = (part, &why) else { return Err(why) };
        self.files = self.files.saturating_add(part.entries);
        self.bytes = self.bytes.saturating_add(part.bytes);
        self.why = Some(why);
        Ok(())
    }

    /// Says it once, however many there were. Gives the exit code that goes with it, 0 if there were none.
    pub(super) fn tell(&self, screen: &Screen) -> u8 {
        let Some(why) = &self.why else { return 0 };
        let (files, bytes) = (human::count(self.files, "file"), human::size(self.bytes));
        screen.warn(format!("{files} ({bytes}) cannot be told by name and are left out: {why}"));
        why.exit_code()
    }
}
