//! A TCP listener for axum and hyper that limits the number of connections and their duration, so that slow or idle
//! clients cannot lock others out.
//!
//! A connection starts with a short deadline, by which its first request must have arrived, including the TLS
//! handshake. The listener does not parse HTTP. So it switches to the long deadline when the server first writes to the
//! connection, or when a request's handler calls `extend_deadline`.
//!
//! At the limit on connections, a new one *evicts* an old one. A connection is *busy* while a handler holds the guard
//! from `mark_busy`, and busy connections are evicted last.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tokio_rustls::TlsAcceptor;

use crate::access::HttpClient;
use crate::stream::MaybeTlsStream;

/// How many connections a server keeps, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct ListenerLimits {
    /// Most connections at once.
    pub connections: usize,
    /// From accepting a connection to receiving its request.
    pub request_timeout: Duration,
    /// From accepting a connection to sending the last byte of the response.
    pub connection_timeout: Duration,
}

/// A listener that always accepts, and evicts an old connection at the limit.
pub struct BoundedListener {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    limits: ListenerLimits,
    /// The connections, oldest first; some may have ended.
    handles: VecDeque<ConnectionHandle>,
}

/// The listener's handle on a connection. Dropping it evicts the connection.
struct ConnectionHandle {
    /// Nothing is ever sent. The `Connection` has the receiver, so each side notices when the other is dropped.
    evict_on_drop: oneshot::Sender<()>,
    /// Each busy guard is a further strong reference to this token.
    busy_token: Arc<()>,
    has_long_deadline: Arc<AtomicBool>,
}

impl ConnectionHandle {
    fn has_ended(&self) -> bool {
        self.evict_on_drop.is_closed()
    }

    fn awaits_first_request(&self) -> bool {
        !self.has_long_deadline.load(Ordering::Relaxed)
    }

    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.busy_token) == 1
    }
}

impl BoundedListener {
    /// Wraps a listener. With `tls`, the port serves both plain and encrypted clients.
    #[must_use]
    pub fn new(listener: TcpListener, tls: Option<TlsAcceptor>, limits: ListenerLimits) -> Self {
        Self { listener, tls, limits, handles: VecDeque::new() }
    }

    /// At the limit, closes the oldest connection that has sent no request, else the oldest idle one, else the oldest.
    fn evict_if_full(&mut self) {
        self.handles.retain(|handle| !handle.has_ended());
        if self.handles.len() < self.limits.connections {
            return;
        }
        let without_request = self.handles.iter().position(ConnectionHandle::awaits_first_request);
        let victim = without_request.or_else(|| self.handles.iter().position(ConnectionHandle::is_idle));
        self.handles.remove(victim.unwrap_or(0));
    }
}

impl Listener for BoundedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        // Disable Nagle's algorithm, or a body would wait until its headers are acknowledged. This fails only on a dead
        // socket.
        let _ = stream.set_nodelay(true);
        let stream = MaybeTlsStream::new(stream, self.tls.clone());
        self.evict_if_full();

        let (evict_on_drop, eviction) = oneshot::channel();
        let handle = ConnectionHandle { evict_on_drop, busy_token: Arc::default(), has_long_deadline: Arc::default() };
        let now = Instant::now();
        let connection = Connection {
            stream,
            timer: Box::pin(sleep_until(now + self.limits.request_timeout)),
            long_deadline: now + self.limits.connection_timeout,
            has_long_deadline: handle.has_long_deadline.clone(),
            write_timeout: None,
            write_timer: None,
            busy_token: Arc::downgrade(&handle.busy_token),
            eviction,
        };
        self.handles.push_back(handle);
        (connection, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection whose reads and writes fail instead of waiting, once its deadline has passed or it has been evicted.
pub struct Connection {
    stream: MaybeTlsStream,
    /// Fires at the short deadline, until it is reset to `long_deadline`.
    timer: Pin<Box<Sleep>>,
    long_deadline: Instant,
    has_long_deadline: Arc<AtomicBool>,
    /// How long a write may be blocked, if that is limited.
    write_timeout: Option<Duration>,
    /// Runs while a write is blocked.
    write_timer: Option<Pin<Box<Sleep>>>,
    busy_token: Weak<()>,
    /// Completes when the listener drops its `ConnectionHandle`.
    eviction: oneshot::Receiver<()>,
}

impl Connection {
    /// Returns the handle through which request handlers see this connection.
    #[must_use]
    pub fn info(&self, address: SocketAddr) -> ConnectionInfo {
        ConnectionInfo {
            address,
            busy_token: self.busy_token.clone(),
            encrypted: self.stream.encrypted.clone(),
            has_long_deadline: self.has_long_deadline.clone(),
        }
    }

    /// Makes a write fail once it has been blocked for this long.
    #[must_use]
    pub fn with_write_timeout(self, write_timeout: Duration) -> Self {
        Self { write_timeout: Some(write_timeout), ..self }
    }

    /// Like `fail_if_expired`, but also fails a write that has been blocked for the write timeout.
    fn fail_if_write_expired<T>(&mut self, polled: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.write_timer = None;
            return polled;
        }
        if let Some(write_timeout) = self.write_timeout {
            let write_timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep(write_timeout)));
            if write_timer.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        self.fail_if_expired(polled, cx)
    }

    /// Turns a pending poll into an error once the connection has timed out or been evicted. Otherwise it arranges for
    /// the task to be woken when either happens.
    fn fail_if_expired<T>(&mut self, polled: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        if self.has_long_deadline.load(Ordering::Relaxed) && self.timer.deadline() != self.long_deadline {
            self.timer.as_mut().reset(self.long_deadline);
        }
        let is_evicted = self.eviction.is_terminated() || Pin::new(&mut self.eviction).poll(cx).is_ready();
        if is_evicted || self.timer.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Poll::Pending
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_read(cx, buf));
        self.fail_if_expired(polled, cx)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.has_long_deadline.store(true, Ordering::Relaxed);
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_write(cx, bytes));
        self.fail_if_write_expired(polled, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.has_long_deadline.store(true, Ordering::Relaxed);
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_write_vectored(cx, slices));
        self.fail_if_write_expired(polled, cx)
    }

    /// Otherwise hyper copies each body into a buffer of its own.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_flush(cx));
        // A flush can succeed while a write is still blocked, so it must not reset the write timer.
        if polled.is_ready() { polled } else { self.fail_if_write_expired(polled, cx) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_shutdown(cx));
        self.fail_if_write_expired(polled, cx)
    }
}

/// A request handler's view of its connection.
#[derive(Clone)]
pub struct ConnectionInfo {
    address: SocketAddr,
    busy_token: Weak<()>,
    encrypted: Arc<AtomicBool>,
    has_long_deadline: Arc<AtomicBool>,
}

impl ConnectionInfo {
    /// Returns the client's IP address, and whether it uses TLS.
    #[must_use]
    pub fn caller(&self) -> HttpClient {
        HttpClient { address: self.address.ip(), encrypted: self.encrypted.load(Ordering::Relaxed) }
    }

    /// Returns the client's socket address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Marks the connection as busy for as long as the returned guard lives. At the connection limit, idle connections
    /// are evicted first.
    #[must_use]
    pub fn mark_busy(&self) -> Option<Arc<()>> {
        self.busy_token.upgrade()
    }

    /// Switches from the short request deadline to the connection's longer one. Call it before a response that takes a
    /// while.
    pub fn extend_deadline(&self) {
        self.has_long_deadline.store(true, Ordering::Relaxed);
    }
}

impl Connected<IncomingStream<'_, BoundedListener>> for ConnectionInfo {
    fn connect_info(incoming: IncomingStream<'_, BoundedListener>) -> Self {
        incoming.io().info(*incoming.remote_addr())
    }
}
