//! Prevents head-of-line blocking on a connection: short *frames* (requests or replies) are sent ahead of long ones.
//!
//! On a home uplink, the megabytes queued in a connection take half a minute to send. A short request behind them would
//! miss its deadline, and the peer would be considered offline.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use quinn::{SendStream, WriteError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::budget;
use crate::limits::{CONNECTION_WINDOW, SHORT_FRAME, SHORT_WINDOW, SMALL_REQUEST};
use crate::quic::frame;

/// Long frames are written in slices of this many bytes, because quinn frees a buffer's part of the send window only
/// when the whole buffer is acknowledged.
const SLICE_LEN: usize = 32 << 10;

/// Decides when each frame of one connection is written.
pub(crate) struct FrameScheduler {
    /// Limits the bytes of unanswered requests to the peer's receive window.
    unanswered: Arc<Semaphore>,
    /// A reserve for short requests, used when long ones have filled the receive window.
    short_reserve: Arc<Semaphore>,
    /// The number of short frames that are waiting for space in the send window.
    blocked: watch::Sender<usize>,
}

impl FrameScheduler {
    pub(crate) fn new() -> Self {
        Self {
            unanswered: Arc::new(Semaphore::new(CONNECTION_WINDOW as usize)),
            short_reserve: Arc::new(Semaphore::new(SHORT_WINDOW)),
            blocked: watch::Sender::new(0),
        }
    }

    /// Waits until a request of `bytes` may be sent, and returns its part of the window, to be held until the reply
    /// arrives. One that is longer than the window takes all of it.
    pub(crate) async fn admit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        // The peer reads these at once, so they occupy no window.
        if bytes <= SMALL_REQUEST {
            return None;
        }
        tokio::select! {
            biased;
            permit = budget::take(&self.unanswered, bytes, CONNECTION_WINDOW as usize) => permit,
            permit = budget::take(&self.short_reserve, bytes, SHORT_WINDOW), if bytes <= SHORT_FRAME => permit,
        }
    }

    /// Writes a frame, and ends the stream.
    ///
    /// Only the smallest frames get a higher stream priority. Other short ones share the connection evenly with long
    /// ones, so that a flood of them cannot starve the rest.
    pub(crate) async fn write(&self, send: &mut SendStream, frame: Vec<Bytes>) -> Result<(), WriteError> {
        let bytes: usize = frame.iter().map(Bytes::len).sum();
        if bytes > SHORT_FRAME {
            self.write_with_low_priority(send, &mut Vec::from_iter(frame.iter().flat_map(slices))).await?;
            // Writing nothing more ends the stream.
            return frame::write(send, Vec::new()).await;
        }
        if bytes <= SMALL_REQUEST {
            send.set_priority(1)?;
        }
        let mut written = pin!(frame::write(send, frame));
        if let Some(written) = written.as_mut().now_or_never() {
            return written;
        }
        self.blocked.send_modify(|count| *count += 1);
        let _blocked = BlockedGuard(&self.blocked);
        written.await
    }

    /// Writes a long frame, pausing whenever a short frame is waiting for the send window.
    async fn write_with_low_priority(&self, send: &mut SendStream, mut rest: &mut [Bytes]) -> Result<(), WriteError> {
        let mut blocked = self.blocked.subscribe();
        while !rest.is_empty() {
            // This cannot fail, as the sender is borrowed.
            let _ = blocked.wait_for(|count| *count == 0).await;
            let written = tokio::select! {
                biased;
                _ = blocked.changed() => continue,
                written = send.write_chunks(rest) => written?,
            };
            rest = &mut rest[written.chunks..];
        }
        Ok(())
    }
}

fn slices(buffer: &Bytes) -> impl Iterator<Item = Bytes> {
    buffer.chunks(SLICE_LEN).map(|slice| buffer.slice_ref(slice))
}

/// Counts a short frame as blocked until dropped.
struct BlockedGuard<'a>(&'a watch::Sender<usize>);

impl Drop for BlockedGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
