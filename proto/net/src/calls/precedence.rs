//! Lets short frames pass the long ones of a connection.
//!
//! On a home's line, the megabytes that wait in a connection take half a minute to leave. A question behind them would
//! miss its deadline, and its node would count as away.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use quinn::{SendStream, WriteError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::{budget, frame};
use crate::limits::{CONNECTION_WINDOW, SHORT_FRAME, SHORT_WINDOW, SMALL_REQUEST};

/// quinn frees a piece's part of the send window only when all of the piece is acknowledged. So pieces are short.
const SLICE: usize = 32 << 10;

/// The order of one connection's frames.
pub(crate) struct Precedence {
    /// Limits the bytes of unanswered requests to the peer's receive window.
    unanswered: Arc<Semaphore>,
    /// The same for short requests that find the window taken.
    spare: Arc<Semaphore>,
    /// Short frames that wait for room in the send window.
    blocked: watch::Sender<usize>,
}

impl Precedence {
    pub(crate) fn new() -> Self {
        let [unanswered, spare] = [CONNECTION_WINDOW as usize, SHORT_WINDOW].map(|size| Arc::new(Semaphore::new(size)));
        Self { unanswered, spare, blocked: watch::Sender::new(0) }
    }

    /// Waits until a request of `bytes` may be sent. One that is longer than the window takes all of it.
    pub(super) async fn admit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        // The peer reads these at once, so they occupy no window.
        if bytes <= SMALL_REQUEST {
            return None;
        }
        tokio::select! {
            biased;
            permit = budget::take(&self.unanswered, bytes, CONNECTION_WINDOW as usize) => permit,
            permit = budget::take(&self.spare, bytes, SHORT_WINDOW), if bytes <= SHORT_FRAME => permit,
        }
    }

    /// Writes a frame, and ends the stream.
    ///
    /// Only the smallest frames leave first. Other short ones share the connection evenly with long ones, so that a
    /// flood of them starves nobody.
    pub(super) async fn write(&self, send: &mut SendStream, frame: Vec<Bytes>) -> Result<(), WriteError> {
        let bytes: usize = frame.iter().map(Bytes::len).sum();
        if bytes > SHORT_FRAME {
            self.give_way(send, &mut Vec::from_iter(frame.iter().flat_map(slices))).await?;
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
        let _blocked = Blocked(&self.blocked);
        written.await
    }

    /// Writes, but leaves the send window to the short frames that wait for it.
    async fn give_way(&self, send: &mut SendStream, mut rest: &mut [Bytes]) -> Result<(), WriteError> {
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

fn slices(piece: &Bytes) -> impl Iterator<Item = Bytes> {
    piece.chunks(SLICE).map(|slice| piece.slice_ref(slice))
}

struct Blocked<'a>(&'a watch::Sender<usize>);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
