//! Prevents head-of-line blocking on a connection: long *frames* (requests or replies) must not hold up shorter ones.
//!
//! On a home uplink, the megabytes queued in a connection take half a minute to send. A short request behind them would
//! miss its deadline, and the peer would be considered offline.
//!
//! A frame can wait in three places: for the peer's *receive window* (requests only), for the local *send window*,
//! which is QUIC's buffer, and then for its turn on the wire. There are three size classes:
//!
//! | class | size | receive window | send window | wire |
//! |---|---|---|---|---|
//! | small | up to 64 KiB (`SMALL_REQUEST`) | needs none | goes first | goes first |
//! | short | up to 1 MiB (`SHORT_FRAME`) | has a reserve | goes first | takes turns |
//! | long | more | waits | yields | takes turns |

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
    receive_window: Arc<Semaphore>,
    /// A reserve for short requests, used when long ones have filled the receive window.
    short_reserve: Arc<Semaphore>,
    /// The number of small and short frames that are waiting for space in the send window.
    blocked_count: watch::Sender<usize>,
}

impl FrameScheduler {
    pub(crate) fn new() -> Self {
        Self {
            receive_window: Arc::new(Semaphore::new(CONNECTION_WINDOW as usize)),
            short_reserve: Arc::new(Semaphore::new(SHORT_WINDOW)),
            blocked_count: watch::Sender::new(0),
        }
    }

    /// Waits until a request of `request_len` bytes may be sent, and returns its part of the receive window, to be held
    /// until the reply arrives. One that is longer than the window takes all of it. A small request gets `None`: the
    /// peer reads it at once, so it needs no part.
    pub(crate) async fn admit(&self, request_len: usize) -> Option<OwnedSemaphorePermit> {
        if request_len <= SMALL_REQUEST {
            return None;
        }
        let is_short = request_len <= SHORT_FRAME;
        tokio::select! {
            biased;
            permit = budget::take(&self.receive_window, request_len, CONNECTION_WINDOW as usize) => permit,
            permit = budget::take(&self.short_reserve, request_len, SHORT_WINDOW), if is_short => permit,
        }
    }

    /// Writes a frame, and ends the stream.
    pub(crate) async fn write(&self, stream: &mut SendStream, frame: Vec<Bytes>) -> Result<(), WriteError> {
        let frame_len: usize = frame.iter().map(Bytes::len).sum();
        if frame_len > SHORT_FRAME {
            return self.write_yielding(stream, &frame).await;
        }
        // Short frames get no priority on the wire, because a flood of them would starve the long ones.
        if frame_len <= SMALL_REQUEST {
            stream.set_priority(1)?;
        }
        self.write_urgently(stream, frame).await
    }

    /// Writes a small or short frame. While it has to wait for the send window, long frames pause.
    async fn write_urgently(&self, stream: &mut SendStream, frame: Vec<Bytes>) -> Result<(), WriteError> {
        let mut write = pin!(frame::write(stream, frame));
        // Poll once. Usually the frame fits at once, and then no long frame needs to be interrupted.
        if let Some(result) = write.as_mut().now_or_never() {
            return result;
        }
        let _blocked = BlockedGuard::new(&self.blocked_count);
        write.await
    }

    /// Writes a long frame, pausing whenever a shorter frame is waiting for the send window.
    async fn write_yielding(&self, stream: &mut SendStream, frame: &[Bytes]) -> Result<(), WriteError> {
        let mut slices = Vec::from_iter(frame.iter().flat_map(split_into_slices));
        let mut unwritten = &mut slices[..];
        let mut blocked_count = self.blocked_count.subscribe();
        while !unwritten.is_empty() {
            // This cannot fail, as the sender is borrowed.
            let _ = blocked_count.wait_for(|count| *count == 0).await;
            let written = tokio::select! {
                biased;
                _ = blocked_count.changed() => continue,
                written = stream.write_chunks(unwritten) => written?,
            };
            unwritten = &mut unwritten[written.chunks..];
        }
        // Writing an empty frame ends the stream.
        frame::write(stream, Vec::new()).await
    }
}

fn split_into_slices(buffer: &Bytes) -> impl Iterator<Item = Bytes> {
    buffer.chunks(SLICE_LEN).map(|slice| buffer.slice_ref(slice))
}

/// Counts a frame as blocked until dropped.
struct BlockedGuard<'a>(&'a watch::Sender<usize>);

impl<'a> BlockedGuard<'a> {
    fn new(blocked_count: &'a watch::Sender<usize>) -> Self {
        blocked_count.send_modify(|count| *count += 1);
        Self(blocked_count)
    }
}

impl Drop for BlockedGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
