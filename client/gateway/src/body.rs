//! The bodies of requests and answers: their pace, their ranges, and failures in the middle.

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

use crate::fault::{Fault, Outcome};

/// A client must send so many bytes while we wait for so long.
const PACE: (usize, Duration) = (16 << 10, Duration::from_secs(120));

/// How long the rest of a refused body is read. A client that is cut off does not see why, and tries again.
const DRAIN_TIME: Duration = Duration::from_secs(30);

/// Clients that wait to be asked for a body send it after a second all the same. So only an answer within this time
/// spares them that, and only a body of this size is worth the risk.
const SPARED: (Duration, u64) = (Duration::from_millis(500), 16 << 20);

/// While a request waits for the line, so many bytes of its body are taken so often. A system wakes a blocked sender
/// only when a third of its buffer is free.
const SIP: (usize, Duration) = (2 << 20, Duration::from_secs(20));

/// Most bytes that are taken in that way from one request, and from all.
const AHEAD: (usize, usize) = (12 << 20, 128 << 20);

/// Most bytes of an answer that are gathered to learn its length.
const GATHERED: usize = 64 << 20;

/// Bytes of a list that are gathered before its answer begins.
pub(crate) const LIST_HEAD: usize = 1 << 20;

pub(crate) type Pieces = BoxStream<'static, Outcome<Bytes>>;

/// The memory for bodies that were taken before their turn.
pub(crate) struct ReadAhead(Arc<Semaphore>);

impl Default for ReadAhead {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(AHEAD.1 / SIP.0)))
    }
}

struct Source {
    pieces: stream::Fuse<BodyDataStream>,
    /// Pieces that were taken before their turn. The last of each sip holds its part of the memory.
    ahead: VecDeque<(io::Result<Bytes>, Option<OwnedSemaphorePermit>)>,
    /// When the client was last relieved of a piece.
    taken: Instant,
    /// What is left of [`PACE`].
    left: (usize, Duration),
    /// The client may send the body without being asked.
    flows: bool,
    counter: IntCounter,
}

impl Source {
    async fn take(&mut self) -> io::Result<Option<Bytes>> {
        let begun = Instant::now();
        let (bytes, time) = self.left;
        self.flows = true;
        let piece = timeout(time, self.pieces.try_next()).await?.map_err(io::Error::other)?;
        let len = piece.as_ref().map_or(0, Bytes::len);
        self.left = bytes.checked_sub(len).map_or(PACE, |bytes| (bytes, time.saturating_sub(begun.elapsed())));
        self.counter.inc_by(len as u64);
        self.taken = Instant::now();
        Ok(piece)
    }

    async fn sip(&mut self, memory: &ReadAhead) {
        let len = |piece: &io::Result<Bytes>| piece.as_ref().map_or(AHEAD.0, Bytes::len);
        let mut held: usize = self.ahead.iter().map(|(piece, _)| len(piece)).sum();
        let end = held + SIP.0;
        let mut room = memory.0.clone().try_acquire_owned().ok();
        while room.is_some()
            && held < end.min(AHEAD.0)
            && let Some(piece) = self.take().await.transpose()
        {
            held += len(&piece);
            // A piece would keep all of the connection's buffer alive.
            self.ahead.push_back((piece.map(|piece| Bytes::copy_from_slice(&piece)), None));
        }
        if let Some((_, last @ None)) = self.ahead.back_mut() {
            *last = room.take();
        }
    }
}

/// A request's body, shared by its reader and the server.
#[derive(Clone)]
pub(crate) struct Inflow(Arc<Mutex<Source>>);

impl Inflow {
    pub(crate) fn new(body: Body, headers: &HeaderMap, counter: IntCounter) -> Self {
        let is_small =
            text(headers, "content-length").and_then(|len| len.parse().ok()).is_some_and(|len| SPARED.1 > len);
        let flows = is_small || !headers.contains_key(header::EXPECT);
        let pieces = body.into_data_stream().fuse();
        let ahead = VecDeque::new();
        let taken = Instant::now();
        Self(Arc::new(Mutex::new(Source { pieces, ahead, taken, left: PACE, flows, counter })))
    }

    async fn next(&self) -> io::Result<Option<Bytes>> {
        let mut source = self.0.lock().await;
        match source.ahead.pop_front() {
            Some((piece, _)) => piece.map(Some),
            None => source.take().await,
        }
    }

    /// Shows a waiting client that the gateway lives: takes a little of its body, and calls `reassure`.
    pub(crate) async fn keep_alive(
        &self,
        memory: &ReadAhead,
        mut reassure: impl FnMut(),
        is_admitted: impl Fn() -> bool,
    ) -> Infallible {
        loop {
            sleep(SIP.1).await;
            // Whoever holds it waits for the client.
            let Some(mut source) = self.0.try_lock().ok().filter(|_| is_admitted()) else { continue };
            if source.taken.elapsed() >= SIP.1 / 2 {
                reassure();
                source.sip(memory).await;
            }
        }
    }

    pub(crate) fn body(&self) -> Body {
        Body::from_stream(stream::try_unfold(self.clone(), |this| async {
            io::Result::Ok(this.next().await?.map(|piece| (piece, this)))
        }))
    }

    pub(crate) async fn drain(self, after: Duration) {
        if after > SPARED.0 || self.0.lock().await.flows {
            let _ = timeout(DRAIN_TIME, async { while let Ok(Some(_)) = self.next().await {} }).await;
        }
    }
}

/// The fault of a request whose body breaks off.
pub(crate) fn broken(why: impl std::fmt::Display) -> Fault {
    Fault::s3(S3ErrorCode::IncompleteBody, format!("the body is incomplete or damaged ({why}). Nothing was stored"))
}

/// Waits for the first bytes of an answer, so that an early failure gets its status. A later one cuts the connection.
pub(crate) async fn primed(pieces: Pieces, least: usize) -> Outcome<Body> {
    let mut pieces = pieces.fuse();
    let mut head = Vec::new();
    while head.len() < least {
        match pieces.try_next().await? {
            Some(piece) => head.extend_from_slice(&piece),
            None => return Ok(head.into()),
        }
    }
    Ok(Body::from_stream(stream::iter([Ok(head.into())]).chain(pieces)))
}

/// Gives an answer a length. Without one, HTTP/1.0 cannot tell a list that was cut off from a whole one.
pub(crate) async fn with_length(response: Response) -> Outcome<Response> {
    if response.headers().contains_key(header::CONTENT_LENGTH) || response.body().size_hint().exact().is_some() {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let body = primed(body.into_data_stream().map_err(Fault::later).boxed(), GATHERED).await?;
    let why = "this answer is too long for HTTP/1.0. With nginx, set 'proxy_http_version 1.1'";
    body.size_hint().exact().ok_or_else(|| Fault::new(StatusCode::HTTP_VERSION_NOT_SUPPORTED, why))?;
    Ok(Response::from_parts(head, body))
}

/// A header that is text.
pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// The one range that a request asks for. Several count as none, as HTTP allows.
pub(crate) fn range(headers: &HeaderMap, size: u64) -> Outcome<Option<Range<u64>>> {
    let asked = text(headers, "range").and_then(|text| s3s::dto::Range::parse(text).ok());
    let outside = || Fault::s3(S3ErrorCode::InvalidRange, format!("the file has {size} bytes"));
    asked.map(|asked| asked.check(size).ok().filter(|range| !range.is_empty()).ok_or_else(outside)).transpose()
}

/// The value of `Content-Range`.
pub(crate) fn content_range(range: &Range<u64>, size: u64) -> String {
    format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn received(bytes_a_second: usize) -> Result<usize, axum::Error> {
        let pieces = stream::iter(0..1000).then(move |_| async move {
            sleep(Duration::from_secs(1)).await;
            io::Result::Ok(vec![0; bytes_a_second])
        });
        let inflow = Inflow::new(Body::from_stream(pieces), &HeaderMap::new(), IntCounter::new("n", "n").unwrap());
        axum::body::to_bytes(inflow.body(), usize::MAX).await.map(|bytes| bytes.len())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_line_may_go_on_but_a_trickle_may_not() {
        assert_eq!(received(1000).await.unwrap(), 1_000_000);
        let begun = Instant::now();
        assert!(received(10).await.is_err());
        assert_eq!(begun.elapsed().as_secs(), PACE.1.as_secs());
    }

    #[tokio::test]
    async fn a_list_that_fails_never_ends_well() {
        let pieces = || stream::iter([Ok(Bytes::from("first")), Err(Fault::later("gone"))]).boxed();
        assert_eq!(primed(pieces(), LIST_HEAD).await.unwrap_err().status, 503);
        assert!(axum::body::to_bytes(primed(pieces(), 1).await.unwrap(), usize::MAX).await.is_err());
    }
}
