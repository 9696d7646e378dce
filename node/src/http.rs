//! The node's HTTP page: `/metrics` for Prometheus, `/healthz` for supervisors, `/api/v1/status` for anyone.
//!
//! It is read-only and unauthenticated, and meant for this machine or a monitoring network. It never reads a request
//! body, and answers one request per connection.
//!
//! Slow clients cannot block `/healthz`. The request has a short timeout and the response a longer one. At the
//! connection limit, a new connection evicts the oldest idle one.

use std::{
    collections::VecDeque,
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
    serve::Listener,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::{Instant, Sleep, sleep_until},
};

/// Most connections at once: a few scrapers, supervisors and people, and as many slow clients. Each holds a file
/// descriptor, which the store needs too.
pub const CONNECTION_LIMIT: usize = 128;

/// Timeout from accepting a connection to receiving its request. A request is one packet; this allows two losses.
pub const REQUEST_TIME: Duration = Duration::from_secs(3);

/// Timeout from accepting a connection to sending the last byte of the response.
pub const CONNECTION_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
struct Limits {
    connections: usize,
    request_time: Duration,
    connection_time: Duration,
}

const LIMITS: Limits =
    Limits { connections: CONNECTION_LIMIT, request_time: REQUEST_TIME, connection_time: CONNECTION_TIME };

/// The page's contents. A method is called for every request and must not block.
pub trait Page: Send + Sync + 'static {
    /// All metrics in Prometheus' text format.
    fn metrics(&self) -> String;

    /// Whether the node is healthy.
    ///
    /// # Errors
    /// One sentence that says why it is not.
    fn health(&self) -> Result<(), String>;

    /// The node's state.
    fn status(&self) -> serde_json::Value;
}

/// Serves `page` until `stop` resolves, then finishes open requests within [`CONNECTION_TIME`].
///
/// # Errors
/// Only if the listener is unusable. A failed connection does not affect others.
pub async fn serve(
    listener: TcpListener,
    page: Arc<dyn Page>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    serve_within(listener, page, stop, LIMITS).await
}

async fn serve_within(
    listener: TcpListener,
    page: Arc<dyn Page>,
    stop: impl Future<Output = ()> + Send + 'static,
    limits: Limits,
) -> io::Result<()> {
    let routes = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(health))
        .route("/api/v1/status", get(status))
        .fallback(async || (StatusCode::NOT_FOUND, "here are /metrics, /healthz and /api/v1/status\n"))
        .layer(axum::middleware::map_response(one_request))
        .with_state(page);
    let listener = Bounded { listener, limits, open: VecDeque::new() };
    axum::serve(listener, routes).with_graceful_shutdown(stop).await
}

async fn metrics(State(page): State<Arc<dyn Page>>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], page.metrics())
}

async fn health(State(page): State<Arc<dyn Page>>) -> (StatusCode, String) {
    match page.health() {
        Ok(()) => (StatusCode::OK, "ok\n".into()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

async fn status(State(page): State<Arc<dyn Page>>) -> Json<serde_json::Value> {
    Json(page.status())
}

async fn one_request(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A listener that always accepts, and evicts an old connection at the limit.
struct Bounded {
    listener: TcpListener,
    limits: Limits,
    /// The connections, oldest first; some may have ended.
    open: VecDeque<Open>,
}

/// The listener's end of a connection. Dropping it ends the connection.
struct Open {
    held: oneshot::Sender<()>,
    /// Whether the answer has begun.
    answered: Arc<AtomicBool>,
}

impl Bounded {
    /// At the limit, closes the oldest connection that has sent no request, or failing that the oldest.
    fn make_room(&mut self) {
        self.open.retain(|open| !open.held.is_closed());
        if self.open.len() >= self.limits.connections {
            let dawdler = self.open.iter().position(|open| !open.answered.load(Ordering::Relaxed));
            self.open.remove(dawdler.unwrap_or(0));
        }
    }
}

impl Listener for Bounded {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        self.make_room();
        let ((held, ended), answered) = (oneshot::channel(), Arc::new(AtomicBool::new(false)));
        self.open.push_back(Open { held, answered: answered.clone() });
        let now = Instant::now();
        let deadline = Box::pin(sleep_until(now + self.limits.request_time));
        (Connection { stream, deadline, end: now + self.limits.connection_time, ended, answered }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A TCP connection whose reads and writes fail after its deadline, and once the listener has dropped its end.
struct Connection {
    stream: TcpStream,
    /// The request's deadline at first, then the whole connection's.
    deadline: Pin<Box<Sleep>>,
    end: Instant,
    ended: oneshot::Receiver<()>,
    answered: Arc<AtomicBool>,
}

impl Connection {
    /// Turns a pending poll into an error once the connection has timed out or been evicted.
    fn bounded<T>(&mut self, polled: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        if Pin::new(&mut self.ended).poll(cx).is_pending() {
            ready!(self.deadline.as_mut().poll(cx));
        }
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.bounded(polled, cx)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.answered.swap(true, Ordering::Relaxed) {
            let end = self.end;
            self.deadline.as_mut().reset(end);
        }
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.bounded(polled, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.bounded(polled, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.bounded(polled, cx)
    }
}

#[cfg(test)]
mod tests;
