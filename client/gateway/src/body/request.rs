//! Reads a request's body: enforces a minimum upload rate, reads ahead, and drains the body of a refused request.
//!
//! An upload can stall for minutes while the uplink carries other requests. Meanwhile the gateway *reads ahead*: it
//! periodically buffers a little of the body (one *step*), so that the client sees progress and does not time out.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use prometheus::IntCounter;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::header_text;

/// The minimum upload rate: a client must send `MIN_PROGRESS_BYTES` for every `PROGRESS_TIMEOUT` that the gateway
/// spends waiting for it.
const MIN_PROGRESS_BYTES: usize = 16 << 10;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the rest of a refused body is read. A client that is cut off does not see the error, and retries.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A client that has sent `Expect: 100-continue` waits a second for an answer, and then sends its body anyway. After a
/// response that took longer than this, the body may be on its way, and is drained.
const EARLY_REFUSAL_TIME: Duration = Duration::from_millis(500);

/// A body shorter than this is always drained, because skipping it would save little.
const EARLY_REFUSAL_MIN_LEN: u64 = 16 << 20;

/// While a request is stalled, this many bytes are read ahead at this interval. The step is large because a kernel
/// wakes a blocked sender only when a third of its buffer is free.
const READ_AHEAD_STEP: usize = 2 << 20;
const READ_AHEAD_INTERVAL: Duration = Duration::from_secs(20);

/// Most bytes that are read ahead for one request, and for all together.
const READ_AHEAD_LIMIT: usize = 12 << 20;
const TOTAL_READ_AHEAD_LIMIT: usize = 128 << 20;

/// The gateway-wide memory budget for read-ahead, with one permit per step.
pub(crate) struct ReadAheadBudget(Arc<Semaphore>);

impl Default for ReadAheadBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(TOTAL_READ_AHEAD_LIMIT / READ_AHEAD_STEP)))
    }
}

/// Enforces the minimum upload rate: the client must send `bytes_due` more bytes within `time_left`.
struct MinimumRate {
    bytes_due: usize,
    time_left: Duration,
}

impl MinimumRate {
    fn new() -> Self {
        Self { bytes_due: MIN_PROGRESS_BYTES, time_left: PROGRESS_TIMEOUT }
    }

    /// Records that `len` bytes arrived after `wait_time`. Once the client has sent enough, a new period begins.
    fn record(&mut self, len: usize, wait_time: Duration) {
        if len > self.bytes_due {
            *self = Self::new();
        } else {
            self.bytes_due -= len;
            self.time_left = self.time_left.saturating_sub(wait_time);
        }
    }
}

/// A buffer that was read ahead, or the error that ended the reading.
struct QueuedBuffer {
    result: io::Result<Bytes>,
    /// The last buffer of a step holds the step's permit, which is released when the handler takes that buffer.
    permit: Option<OwnedSemaphorePermit>,
}

/// The reading state of one request's body.
struct BodyReader {
    buffers: stream::Fuse<BodyDataStream>,
    queue: VecDeque<QueuedBuffer>,
    last_read: Instant,
    minimum_rate: MinimumRate,
    /// Whether the rest of the body has to be read even if the request is refused at once. It is false only while the
    /// client waits for `100 Continue` before it sends a large body. hyper sends that at the first read.
    must_drain: bool,
    /// The metric that counts the received bytes.
    counter: IntCounter,
}

impl BodyReader {
    /// Reads the next buffer from the client. Fails if the client is below the minimum rate.
    async fn read(&mut self) -> io::Result<Option<Bytes>> {
        let started_at = Instant::now();
        self.must_drain = true;
        let buffer = timeout(self.minimum_rate.time_left, self.buffers.try_next()).await?.map_err(io::Error::other)?;

        let len = buffer.as_ref().map_or(0, Bytes::len);
        self.minimum_rate.record(len, started_at.elapsed());
        self.counter.inc_by(len as u64);
        self.last_read = Instant::now();
        Ok(buffer)
    }

    /// Queues one more step of the body, unless this request's limit or the gateway's budget is used up. Nothing is
    /// read once an error is queued.
    async fn read_ahead(&mut self, budget: &ReadAheadBudget) {
        let mut queued_len = 0;
        for queued in &self.queue {
            let Ok(buffer) = &queued.result else { return };
            queued_len += buffer.len();
        }
        let Ok(permit) = budget.0.clone().try_acquire_owned() else { return };

        let target_len = (queued_len + READ_AHEAD_STEP).min(READ_AHEAD_LIMIT);
        while queued_len < target_len {
            match self.read().await {
                Ok(Some(buffer)) => {
                    queued_len += buffer.len();
                    // Copy the buffer, because a slice would keep all of the connection's buffer alive.
                    self.queue.push_back(QueuedBuffer { result: Ok(Bytes::copy_from_slice(&buffer)), permit: None });
                }
                Ok(None) => break,
                Err(error) => {
                    self.queue.push_back(QueuedBuffer { result: Err(error), permit: None });
                    break;
                }
            }
        }
        // Hold the permit until the handler has taken the step. If no buffer was added, it is released here.
        if let Some(last_buffer) = self.queue.back_mut()
            && last_buffer.permit.is_none()
        {
            last_buffer.permit = Some(permit);
        }
    }
}

/// A request's body. The protocol handler reads it, and the server uses a clone to read ahead and to drain it.
#[derive(Clone)]
pub(crate) struct RequestBody(Arc<Mutex<BodyReader>>);

impl RequestBody {
    pub(crate) fn new(body: Body, headers: &HeaderMap, counter: IntCounter) -> Self {
        let length = header_text(headers, "content-length").and_then(|len| len.parse::<u64>().ok());
        let is_small = length.is_some_and(|len| len < EARLY_REFUSAL_MIN_LEN);
        Self(Arc::new(Mutex::new(BodyReader {
            buffers: body.into_data_stream().fuse(),
            queue: VecDeque::new(),
            last_read: Instant::now(),
            minimum_rate: MinimumRate::new(),
            must_drain: is_small || !headers.contains_key(header::EXPECT),
            counter,
        })))
    }

    async fn next(&self) -> io::Result<Option<Bytes>> {
        let mut reader = self.0.lock().await;
        match reader.queue.pop_front() {
            Some(queued) => queued.result.map(Some),
            None => reader.read().await,
        }
    }

    /// Keeps the client of a stalled request from timing out: periodically calls `send_continue` and reads ahead. A
    /// request is stalled if the handler has read nothing for half an interval. Only authenticated clients are kept
    /// alive. Never returns.
    pub(crate) async fn keep_alive(
        &self,
        budget: &ReadAheadBudget,
        mut send_continue: impl FnMut(),
        is_authenticated: impl Fn() -> bool,
    ) -> Infallible {
        loop {
            sleep(READ_AHEAD_INTERVAL).await;
            // If the lock is held, the handler is waiting for the client, so the request is not stalled.
            let Ok(mut reader) = self.0.try_lock() else { continue };
            if is_authenticated() && reader.last_read.elapsed() >= READ_AHEAD_INTERVAL / 2 {
                send_continue();
                reader.read_ahead(budget).await;
            }
        }
    }

    /// Returns the stream for the protocol handler: first the buffers that were read ahead, then the rest.
    pub(crate) fn body(&self) -> Body {
        Body::from_stream(stream::try_unfold(self.clone(), |this| async {
            io::Result::Ok(this.next().await?.map(|buffer| (buffer, this)))
        }))
    }

    /// Reads and discards the rest of the body, so that the client sees the response. `response_time` is how long the
    /// response took. This is skipped if the response came so early that the client is still waiting for `100
    /// Continue`.
    pub(crate) async fn drain(self, response_time: Duration) {
        if response_time > EARLY_REFUSAL_TIME || self.0.lock().await.must_drain {
            let _ = timeout(DRAIN_TIMEOUT, async { while let Ok(Some(_)) = self.next().await {} }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn received(bytes_a_second: usize) -> Result<usize, axum::Error> {
        let buffers = stream::iter(0..1000).then(move |_| async move {
            sleep(Duration::from_secs(1)).await;
            io::Result::Ok(vec![0; bytes_a_second])
        });
        let request_body =
            RequestBody::new(Body::from_stream(buffers), &HeaderMap::new(), IntCounter::new("n", "n").unwrap());
        axum::body::to_bytes(request_body.body(), usize::MAX).await.map(|bytes| bytes.len())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_upload_succeeds_but_a_trickle_times_out() {
        assert_eq!(received(1000).await.unwrap(), 1_000_000);
        let begun = Instant::now();
        assert!(received(10).await.is_err());
        assert_eq!(begun.elapsed().as_secs(), PROGRESS_TIMEOUT.as_secs());
    }
}
