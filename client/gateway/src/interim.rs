//! Sends further `100 Continue` responses while an upload is stalled behind other traffic. hyper sends only the first.
//!
//! The AWS CLI and boto3 give up after a minute without a byte. HTTP lets a server send any number of interim
//! responses.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use axum::http::request::Parts;
use axum::http::{Version, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::body::header_text;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Most extra interim responses for clients other than Python's. Go's client before 1.24 fails at the sixth, and cannot
/// be recognised by its `User-Agent`.
const MAX_INTERIM_RESPONSES: usize = 4;

/// A flag that makes a connection send an interim response at its next flush.
#[derive(Clone, Default)]
pub(crate) struct InterimSignal(Arc<AtomicBool>);

impl InterimSignal {
    /// Returns a function that sends this request an interim response. It does nothing unless the client has sent
    /// `Expect`, which shows that it can handle them.
    ///
    /// Call it from the request's handler, after which hyper flushes.
    pub(crate) fn sender(self, head: &Parts) -> impl FnMut() + use<> {
        let is_python =
            header_text(&head.headers, "user-agent").is_some_and(|name| name.to_lowercase().contains("python"));
        let expects_continue = head.version == Version::HTTP_11 && head.headers.contains_key(header::EXPECT);
        let limit = if !expects_continue {
            0
        } else if is_python {
            usize::MAX
        } else {
            MAX_INTERIM_RESPONSES
        };
        // Each call sets the flag, until `limit` responses have been used up.
        let mut allowed = 0..limit;
        move || self.0.store(allowed.next().is_some(), Ordering::Relaxed)
    }

    /// Wraps a connection, so that it sends the interim responses that this flag asks for.
    pub(crate) fn wrap<T>(&self, stream: T) -> InterimStream<T> {
        InterimStream { stream, signal: self.clone(), unwritten: b"" }
    }
}

/// A connection that inserts interim responses between hyper's writes.
pub(crate) struct InterimStream<T> {
    stream: T,
    signal: InterimSignal,
    /// The unwritten rest of an interim response.
    unwritten: &'static [u8],
}

impl<T: AsyncWrite + Unpin> InterimStream<T> {
    /// Finishes an interim response that is partly written, and cancels one that has not begun.
    fn poll_finish_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut T>>> {
        self.signal.0.store(false, Ordering::Relaxed);
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unwritten = &self.unwritten[written..],
            }
        }
        Poll::Ready(Ok(Pin::new(&mut self.stream)))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for InterimStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_finish_interim(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_finish_interim(cx))?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper flushes only after writing all that it has buffered, so this never splits another response.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unwritten.is_empty() && self.signal.0.load(Ordering::Relaxed) {
            self.unwritten = CONTINUE;
        }
        ready!(self.poll_finish_interim(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for InterimStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use axum::body::Body;
    use axum::extract::Request;
    use axum::response::Response;
    use hyper::server::conn::http1;
    use hyper_util::rt::TokioIo;
    use prometheus::IntCounter;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::body::{ReadAheadBudget, RequestBody};

    /// Returns what a client receives that sends 8 MiB while its request stalls for five minutes. `None` if it times
    /// out.
    async fn received(name: &str) -> Option<String> {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let interim = InterimSignal::default();
        let client_timeout = Duration::from_secs(60);
        let stream = TokioIo::new(interim.wrap(server));
        let answer = move |request: Request<_>| {
            let (head, body) = request.into_parts();
            let interim = interim.clone();
            let request_body = RequestBody::new(Body::new(body), &head.headers, IntCounter::new("n", "n").unwrap());
            async move {
                let read = axum::body::to_bytes(request_body.body(), usize::MAX);
                let ahead = ReadAheadBudget::default();
                let body = tokio::select! {
                    body = async { sleep(5 * client_timeout).await; read.await } => body.unwrap(),
                    never = request_body.keep_alive(&ahead, interim.sender(&head), || true) => match never {},
                };
                Ok::<_, Infallible>(Response::new(Body::from(format!("{} bytes", body.len()))))
            }
        };
        tokio::spawn(http1::Builder::new().serve_connection(stream, hyper::service::service_fn(answer)));
        let head = "PUT / HTTP/1.1\r\nconnection: close\r\nexpect: 100-continue\r\ncontent-length: 8388608";
        client.write_all(format!("{head}\r\nuser-agent: {name}\r\n\r\n").as_bytes()).await.unwrap();
        for _ in 0..8 {
            timeout(client_timeout, client.write_all(&vec![0; 1 << 20])).await.ok()?.unwrap();
        }
        let mut received = Vec::new();
        while timeout(client_timeout, client.read_buf(&mut received)).await.ok()?.unwrap() > 0 {}
        String::from_utf8(received).ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_with_a_one_minute_timeout_survives_a_five_minute_stall() {
        let all = received("Boto3/1.26 Python/3.11").await.unwrap();
        let last = all.trim_start_matches(str::from_utf8(CONTINUE).unwrap());
        assert!(last.starts_with("HTTP/1.1 200") && last.ends_with("\r\n8388608 bytes"), "{all}");
        assert_eq!(received("rclone/v1.60").await, None);
    }
}
