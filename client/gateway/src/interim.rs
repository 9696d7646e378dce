//! Sends a client further "100 Continue" answers while its request waits for the line. hyper sends only the first.
//!
//! aws and boto3 give up after a minute without a byte. HTTP lets a server send any number of interim answers.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use axum::http::request::Parts;
use axum::http::{Version, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::body::text;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Go's client before 1.24 fails at the sixth interim answer, and names itself as its program likes.
const FEW: usize = 4;

/// Asks a connection for interim answers.
#[derive(Clone, Default)]
pub(crate) struct Interim(Arc<AtomicBool>);

impl Interim {
    /// Returns what sends this request one, if its client is known to skip them: it has asked for the first.
    ///
    /// Call that from the request's handler, after which hyper flushes.
    pub(crate) fn sender(self, head: &Parts) -> impl FnMut() + use<> {
        let is_python = text(&head.headers, "user-agent").is_some_and(|name| name.to_lowercase().contains("python"));
        let mut allowed = match head.version == Version::HTTP_11 && head.headers.contains_key(header::EXPECT) {
            true if is_python => 0..usize::MAX,
            true => 0..FEW,
            false => 0..0,
        };
        move || self.0.store(allowed.next().is_some(), Ordering::Relaxed)
    }

    pub(crate) fn on<T>(&self, stream: T) -> Interjecting<T> {
        Interjecting { stream, due: self.clone(), rest: b"" }
    }
}

/// A connection that puts interim answers between hyper's writes.
pub(crate) struct Interjecting<T> {
    stream: T,
    due: Interim,
    /// What is not written yet of one that has begun.
    rest: &'static [u8],
}

impl<T: AsyncWrite + Unpin> Interjecting<T> {
    /// Ends an interim answer that has begun, and drops one that has not.
    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut T>>> {
        self.due.0.store(false, Ordering::Relaxed);
        while !self.rest.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, self.rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.rest = &self.rest[written..],
            }
        }
        Poll::Ready(Ok(Pin::new(&mut self.stream)))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Interjecting<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_rest(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_rest(cx))?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper flushes only when it has written all that it has, so no other answer is cut.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.rest.is_empty() && self.due.0.load(Ordering::Relaxed) {
            self.rest = CONTINUE;
        }
        ready!(self.poll_rest(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Interjecting<T> {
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
    use crate::body::{Inflow, ReadAhead};

    /// What a client hears that sends 8 MiB, and whose request waits five minutes. `None` if it loses its patience.
    async fn heard(name: &str) -> Option<String> {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let interim = Interim::default();
        let patience = Duration::from_secs(60);
        let stream = TokioIo::new(interim.on(server));
        let answer = move |request: Request<_>| {
            let (head, body) = request.into_parts();
            let interim = interim.clone();
            let inflow = Inflow::new(Body::new(body), &head.headers, IntCounter::new("n", "n").unwrap());
            async move {
                let read = axum::body::to_bytes(inflow.body(), usize::MAX);
                let ahead = ReadAhead::default();
                let body = tokio::select! {
                    body = async { sleep(5 * patience).await; read.await } => body.unwrap(),
                    never = inflow.keep_alive(&ahead, interim.sender(&head), || true) => match never {},
                };
                Ok::<_, Infallible>(Response::new(Body::from(format!("{} bytes", body.len()))))
            }
        };
        tokio::spawn(http1::Builder::new().serve_connection(stream, hyper::service::service_fn(answer)));
        let head = "PUT / HTTP/1.1\r\nconnection: close\r\nexpect: 100-continue\r\ncontent-length: 8388608";
        client.write_all(format!("{head}\r\nuser-agent: {name}\r\n\r\n").as_bytes()).await.unwrap();
        for _ in 0..8 {
            timeout(patience, client.write_all(&vec![0; 1 << 20])).await.ok()?.unwrap();
        }
        let mut heard = Vec::new();
        while timeout(patience, client.read_buf(&mut heard)).await.ok()?.unwrap() > 0 {}
        String::from_utf8(heard).ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_with_a_minute_of_patience_waits_for_five() {
        let all = heard("Boto3/1.26 Python/3.11").await.unwrap();
        let last = all.trim_start_matches(str::from_utf8(CONTINUE).unwrap());
        assert!(last.starts_with("HTTP/1.1 200") && last.ends_with("\r\n8388608 bytes"), "{all}");
        assert_eq!(heard("rclone/v1.60").await, None);
    }
}
