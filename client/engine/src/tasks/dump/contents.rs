//! Adapts an asynchronous stream of file contents to the blocking `Read` that the tar and zip writers need.
//!
//! The stream holds many files back to back. Lost ranges are read as zeros, and recorded for the *damage note*, a text
//! file that `dump` adds next to the file.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;

use bytes::{Buf, Bytes};
use tokio::runtime::Handle;

use crate::session::{FileStream, SessionError};

/// Returns `Ok(why)` if the error affects only one file, and `Err(why)` if the whole dump must stop.
pub(super) fn tolerate_file_loss(why: SessionError) -> Result<SessionError, SessionError> {
    if matches!(why, SessionError::Read(_) | SessionError::Vault(_)) { Ok(why) } else { Err(why) }
}

/// Reads the files of a stream one after another.
pub(super) struct ContentReader {
    stream: FileStream,
    /// The size of the current file, and how many of its bytes have been taken from the stream.
    size: u64,
    position: u64,
    /// Bytes of the current file that were fetched but not yet read.
    buffered: VecDeque<Bytes>,
    /// The current file's lost ranges, and the number of zeros still to be returned for the last range.
    lost: Vec<Range<u64>>,
    pending_zeros: u64,
    /// The cause of the last failed `read`.
    error: Option<SessionError>,
}

impl ContentReader {
    pub(super) fn new(stream: FileStream) -> Self {
        Self {
            stream,
            size: 0,
            position: 0,
            buffered: VecDeque::new(),
            lost: Vec::new(),
            pending_zeros: 0,
            error: None,
        }
    }

    /// Skips the rest of the current file, and begins one of `size` bytes.
    pub(super) async fn begin_file(&mut self, size: u64) -> Result<(), SessionError> {
        while self.position < self.size {
            self.advance().await?;
            self.buffered.clear();
        }
        self.size = size;
        self.position = 0;
        self.buffered.clear();
        self.lost.clear();
        self.pending_zeros = 0;
        Ok(())
    }

    /// Fetches the current file into memory. Stops at the first lost range, and returns its error.
    pub(super) async fn buffer_file(&mut self) -> Result<Option<SessionError>, SessionError> {
        while self.position < self.size {
            if let Some(why) = self.advance().await? {
                return Ok(Some(why));
            }
        }
        Ok(None)
    }

    /// Takes the next part from the stream. Returns the part's error if it is lost.
    async fn advance(&mut self) -> Result<Option<SessionError>, SessionError> {
        let ended = || SessionError::Internal("a file's bytes do not add up to its size".into());
        match self.stream.next_item().await?.ok_or_else(ended)? {
            Ok(bytes) => {
                self.position += bytes.len() as u64;
                self.buffered.push_back(bytes);
                Ok(None)
            }
            Err(unreadable) => {
                let end = self.position + unreadable.len;
                match self.lost.last_mut() {
                    Some(last) if last.end == self.position => last.end = end,
                    _ => self.lost.push(self.position..end),
                }
                self.position = end;
                self.pending_zeros = unreadable.len;
                tolerate_file_loss(unreadable.error).map(Some)
            }
        }
    }

    pub(super) fn take_error(&mut self) -> Option<SessionError> {
        self.error.take()
    }

    /// Returns a note that lists the current file's zero-filled ranges, if there are any.
    pub(super) fn damage_note(&self) -> Option<String> {
        let ranges = Vec::from_iter(self.lost.iter().map(|range| format!("{} to {}\n", range.start, range.end - 1)));
        let text = "These bytes of the file could not be read from the vault, and were replaced by zeros:\n";
        (!ranges.is_empty()).then(|| text.to_owned() + &ranges.concat())
    }
}

impl Read for ContentReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.buffered.is_empty() && self.pending_zeros == 0 {
            if let Err(error) = Handle::current().block_on(self.advance()) {
                self.error = Some(error);
                return Err(io::ErrorKind::Other.into());
            }
        }
        let Some(bytes) = self.buffered.front_mut() else {
            let len = self.pending_zeros.min(buffer.len() as u64) as usize;
            buffer[..len].fill(0);
            self.pending_zeros -= len as u64;
            return Ok(len);
        };
        let len = bytes.len().min(buffer.len());
        bytes.copy_to_slice(&mut buffer[..len]);
        if bytes.is_empty() {
            self.buffered.pop_front();
        }
        Ok(len)
    }
}
