//! The contents of an archive's files, one after the other, as the blocking reader that the formats need.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;

use bytes::{Buf, Bytes};
use tokio::runtime::Handle;

use crate::session::{FileStream, SessionError};

/// Returns an error that affects only one file, and fails with any other.
pub(super) fn loss(why: SessionError) -> Result<SessionError, SessionError> {
    if matches!(why, SessionError::Read(_) | SessionError::Vault(_)) { Ok(why) } else { Err(why) }
}

pub(super) struct Contents {
    stream: FileStream,
    /// The size of the current file, and how much of it has come from the stream.
    size: u64,
    position: u64,
    /// Its bytes that have come but were not read yet.
    held: VecDeque<Bytes>,
    /// Its lost ranges, and how many zeros are still to be read in place of the last.
    lost: Vec<Range<u64>>,
    zeros: u64,
    /// Why the last read has failed.
    error: Option<SessionError>,
}

impl Contents {
    pub(super) fn new(stream: FileStream) -> Self {
        Self { stream, size: 0, position: 0, held: VecDeque::new(), lost: Vec::new(), zeros: 0, error: None }
    }

    /// Skips the rest of the current file, and begins one of `size` bytes.
    pub(super) async fn begin_file(&mut self, size: u64) -> Result<(), SessionError> {
        while self.position < self.size {
            self.advance().await?;
            self.held.clear();
        }
        self.size = size;
        self.position = 0;
        self.held.clear();
        self.lost.clear();
        self.zeros = 0;
        Ok(())
    }

    /// Fetches the current file into memory. Returns why it is lost, if it is.
    pub(super) async fn hold_file(&mut self) -> Result<Option<SessionError>, SessionError> {
        while self.position < self.size {
            if let Some(why) = self.advance().await? {
                return Ok(Some(why));
            }
        }
        Ok(None)
    }

    /// Takes the next part from the stream. Returns why it is lost, if it is.
    async fn advance(&mut self) -> Result<Option<SessionError>, SessionError> {
        let ended = || SessionError::Internal("a file's bytes do not add up to its size".into());
        match self.stream.next_part().await?.ok_or_else(ended)? {
            Ok(bytes) => {
                self.position += bytes.len() as u64;
                self.held.push_back(bytes);
                Ok(None)
            }
            Err(unreadable) => {
                let end = self.position + unreadable.len;
                match self.lost.last_mut() {
                    Some(last) if last.end == self.position => last.end = end,
                    _ => self.lost.push(self.position..end),
                }
                self.position = end;
                self.zeros = unreadable.len;
                loss(unreadable.why).map(Some)
            }
        }
    }

    pub(super) fn take_error(&mut self) -> Option<SessionError> {
        self.error.take()
    }

    /// A text on the bytes of the current file that were read as zeros, if there are any.
    pub(super) fn damage_note(&self) -> Option<String> {
        let ranges = Vec::from_iter(self.lost.iter().map(|range| format!("{} to {}\n", range.start, range.end - 1)));
        let text = "These bytes of the file could not be read from the vault, and were replaced by zeros:\n";
        (!ranges.is_empty()).then(|| text.to_owned() + &ranges.concat())
    }
}

impl Read for Contents {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.held.is_empty() && self.zeros == 0 {
            if let Err(error) = Handle::current().block_on(self.advance()) {
                self.error = Some(error);
                return Err(io::ErrorKind::Other.into());
            }
        }
        let Some(bytes) = self.held.front_mut() else {
            let len = self.zeros.min(buffer.len() as u64) as usize;
            buffer[..len].fill(0);
            self.zeros -= len as u64;
            return Ok(len);
        };
        let len = bytes.len().min(buffer.len());
        bytes.copy_to_slice(&mut buffer[..len]);
        if bytes.is_empty() {
            self.held.pop_front();
        }
        Ok(len)
    }
}
