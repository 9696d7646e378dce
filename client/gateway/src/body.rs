//! Request and response bodies, for all three protocols: the minimum upload rate, read-ahead, byte ranges, and errors
//! in the middle of a response.
//!
//! An upload can stall for minutes while the uplink carries other requests. Meanwhile the gateway *reads ahead*: it
//! periodically buffers a little of the body (one *step*), so that the client sees progress and does not time out.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use prometheus::IntCounter;
use s3s::S3ErrorCode;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{GatewayError, GatewayResult};

/// The minimum upload rate: a client must send `MIN_PROGRESS_BYTES` for every `PROGRESS_TIMEOUT` that the gateway
/// spends waiting for it.
const MIN_PROGRESS_BYTES: usize = 16 << 10;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the rest of a refused body is read. A client that is cut off does not see the error, and retries.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A client that has sent `Expect: 100-continue` sends its body after a second even without an answer. So a refusal
/// saves the transfer only if it comes within `EARLY_REFUSAL_TIME`. For a body below `EARLY_REFUSAL_MIN_LEN`, that is
/// not worth the risk of cutting the client off.
const EARLY_REFUSAL_TIME: Duration = Duration::from_millis(500);
const EARLY_REFUSAL_MIN_LEN: u64 = 16 << 20;

/// While a request is stalled, this many bytes are read ahead at this interval. The step is large because a kernel
/// wakes a blocked sender only when a third of its buffer is free.
const READ_AHEAD_STEP: usize = 2 << 20;
const READ_AHEAD_INTERVAL: Duration = Duration::from_secs(20);

/// Most bytes that are read ahead for one request, and for all together.
const READ_AHEAD_LIMIT: usize = 12 << 20;
const TOTAL_READ_AHEAD_LIMIT: usize = 128 << 20;

/// Most bytes of a response that are buffered to learn its length.
const MAX_BUFFERED_RESPONSE: usize = 64 << 20;

/// Bytes of a listing that are buffered before its response begins.
pub(crate) const LISTING_BUFFER_LEN: usize = 1 << 20;

/// Bytes of a download that are buffered before its response begins. One is enough to show that the file can be read.
pub(crate) const FIRST_BYTE: usize = 1;
pub(crate) type ByteStream = BoxStream<'static, GatewayResult<Bytes>>;

/// The gateway-wide memory budget for read-ahead, with one permit per step.
pub(crate) struct ReadAhead(Arc<Semaphore>);

impl Default for ReadAhead {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(TOTAL_READ_AHEAD_LIMIT / READ_AHEAD_STEP)))
    }
}

/// The reading state of one request's body.
struct BodyReader {
    buffers: stream::Fuse<BodyDataStream>,
    /// Buffers that were read ahead. The last one of each step holds that step's permit.
    ahead: VecDeque<(io::Result<Bytes>, Option<OwnedSemaphorePermit>)>,
    last_read: Instant,
    /// The client must send this many more bytes within `time_left`.
    bytes_due: usize,
    time_left: Duration,
    /// Whether the client may be sending the body already, as opposed to waiting for `100 Continue`.
    is_sending: bool,
    /// The metric that counts the received bytes.
    counter: IntCounter,
}

impl BodyReader {
    /// Reads the next buffer from the client. Fails if the client is below the minimum rate.
    async fn read(&mut self) -> io::Result<Option<Bytes>> {
        let started_at = Instant::now();
        self.is_sending = true;
        let buffer = timeout(self.time_left, self.buffers.try_next()).await?.map_err(io::Error::other)?;

        let len = buffer.as_ref().map_or(0, Bytes::len);
        if len <= self.bytes_due {
            self.bytes_due -= len;
            self.time_left = self.time_left.saturating_sub(started_at.elapsed());
        } else {
            self.bytes_due = MIN_PROGRESS_BYTES;
            self.time_left = PROGRESS_TIMEOUT;
        }
        self.counter.inc_by(len as u64);
        self.last_read = Instant::now();
        Ok(buffer)
    }

    /// Reads one step ahead, if the limits allow it.
    async fn read_ahead(&mut self, memory: &ReadAhead) {
        // An error counts as a full buffer, so that nothing is read after it.
        let len = |buffer: &io::Result<Bytes>| buffer.as_ref().map_or(READ_AHEAD_LIMIT, Bytes::len);
        let mut buffered_len: usize = self.ahead.iter().map(|(buffer, _)| len(buffer)).sum();
        let end = (buffered_len + READ_AHEAD_STEP).min(READ_AHEAD_LIMIT);
        let mut permit = memory.0.clone().try_acquire_owned().ok();
        while permit.is_some()
            && buffered_len < end
            && let Some(buffer) = self.read().await.transpose()
        {
            buffered_len += len(&buffer);
            // Copy it, because a slice would keep all of the connection's buffer alive.
            self.ahead.push_back((buffer.map(|buffer| Bytes::copy_from_slice(&buffer)), None));
        }
        // Attach the permit to the last new buffer, so that the memory is released when the handler takes that buffer.
        if let Some((_, last @ None)) = self.ahead.back_mut() {
            *last = permit.take();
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
            ahead: VecDeque::new(),
            last_read: Instant::now(),
            bytes_due: MIN_PROGRESS_BYTES,
            time_left: PROGRESS_TIMEOUT,
            is_sending: is_small || !headers.contains_key(header::EXPECT),
            counter,
        })))
    }

    async fn next(&self) -> io::Result<Option<Bytes>> {
        let mut reader = self.0.lock().await;
        match reader.ahead.pop_front() {
            Some((buffer, _)) => buffer.map(Some),
            None => reader.read().await,
        }
    }

    /// Keeps the client of a stalled request from timing out: periodically calls `send_continue` and reads ahead, once
    /// `is_admitted` says that the client is authenticated. Never returns.
    pub(crate) async fn keep_alive(
        &self,
        memory: &ReadAhead,
        mut send_continue: impl FnMut(),
        is_admitted: impl Fn() -> bool,
    ) -> Infallible {
        loop {
            sleep(READ_AHEAD_INTERVAL).await;
            // If the lock is held, the handler is waiting for the client, so the request is not stalled.
            let Ok(mut reader) = self.0.try_lock() else { continue };
            if is_admitted() && reader.last_read.elapsed() >= READ_AHEAD_INTERVAL / 2 {
                send_continue();
                reader.read_ahead(memory).await;
            }
        }
    }

    pub(crate) fn body(&self) -> Body {
        Body::from_stream(stream::try_unfold(self.clone(), |this| async {
            io::Result::Ok(this.next().await?.map(|buffer| (buffer, this)))
        }))
    }

    /// Reads and discards the rest of the body, so that the client sees the response. `response_time` is how long the
    /// response took. This is skipped if the response came so early that the client is still waiting for `100
    /// Continue`.
    pub(crate) async fn drain(self, response_time: Duration) {
        if response_time > EARLY_REFUSAL_TIME || self.0.lock().await.is_sending {
            let _ = timeout(DRAIN_TIMEOUT, async { while let Ok(Some(_)) = self.next().await {} }).await;
        }
    }
}

/// Returns the error for a request body that is truncated or malformed.
pub(crate) fn incomplete_body(why: impl std::fmt::Display) -> GatewayError {
    GatewayError::s3(
        S3ErrorCode::IncompleteBody,
        format!("the body is incomplete or damaged ({why}). Nothing was stored"),
    )
}

/// Buffers the first `min_len` bytes of a response, so that an early failure can still become an error status. A later
/// failure aborts the connection.
pub(crate) async fn buffer_start(buffers: ByteStream, min_len: usize) -> GatewayResult<Body> {
    let mut buffers = buffers.fuse();
    let mut head = Vec::new();
    while head.len() < min_len {
        match buffers.try_next().await? {
            Some(buffer) => head.extend_from_slice(&buffer),
            None => return Ok(head.into()),
        }
    }
    Ok(Body::from_stream(stream::iter([Ok(head.into())]).chain(buffers)))
}

/// Buffers a streamed response to give it a length. Without one, an HTTP/1.0 client cannot distinguish a truncated
/// listing from a complete one.
pub(crate) async fn with_length(response: Response) -> GatewayResult<Response> {
    if response.headers().contains_key(header::CONTENT_LENGTH) || response.body().size_hint().exact().is_some() {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let body =
        buffer_start(body.into_data_stream().map_err(GatewayError::unavailable).boxed(), MAX_BUFFERED_RESPONSE).await?;
    let why = "this answer is too long for HTTP/1.0. With nginx, set 'proxy_http_version 1.1'";
    body.size_hint().exact().ok_or_else(|| GatewayError::new(StatusCode::HTTP_VERSION_NOT_SUPPORTED, why))?;
    Ok(Response::from_parts(head, body))
}

/// Returns a header's value, if it is UTF-8.
pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Returns the byte range that a request asks for. Several ranges count as none, as HTTP allows.
pub(crate) fn range(headers: &HeaderMap, size: u64) -> GatewayResult<Option<Range<u64>>> {
    let requested = header_text(headers, "range").and_then(|text| s3s::dto::Range::parse(text).ok());
    let outside = || GatewayError::s3(S3ErrorCode::InvalidRange, format!("the file has {size} bytes"));
    requested
        .map(|requested| requested.check(size).ok().filter(|range| !range.is_empty()).ok_or_else(outside))
        .transpose()
}

/// Formats the value of `Content-Range`.
pub(crate) fn content_range(range: &Range<u64>, size: u64) -> String {
    format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1))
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

    #[tokio::test]
    async fn a_failed_listing_never_looks_complete() {
        let buffers = || stream::iter([Ok(Bytes::from("first")), Err(GatewayError::unavailable("gone"))]).boxed();
        assert_eq!(buffer_start(buffers(), LISTING_BUFFER_LEN).await.unwrap_err().status, 503);
        assert!(axum::body::to_bytes(buffer_start(buffers(), 1).await.unwrap(), usize::MAX).await.is_err());
    }
}
