//! A TCP listener for axum and hyper that limits the number of connections and their duration, so that slow or idle
//! clients cannot lock others out.
//!
//! A connection has a short deadline until its first request has arrived, including the TLS handshake, and a longer one
//! afterwards.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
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
    open: VecDeque<ConnectionHandle>,
}

/// The listener's handle on a connection. Dropping it closes the connection.
struct ConnectionHandle {
    close_on_drop: oneshot::Sender<()>,
    /// Has further references while a request is being served.
    work: Arc<()>,
    /// Whether a request has arrived, so that the longer deadline applies.
    answered: Arc<AtomicBool>,
}

impl BoundedListener {
    /// Wraps a listener. With `tls`, the port serves both plain and encrypted clients.
    #[must_use]
    pub fn new(listener: TcpListener, tls: Option<TlsAcceptor>, limits: ListenerLimits) -> Self {
        Self { listener, tls, limits, open: VecDeque::new() }
    }

    /// At the limit, closes the oldest connection that has sent no request, else the oldest idle one, else the oldest.
    fn evict_if_full(&mut self) {
        self.open.retain(|open| !open.close_on_drop.is_closed());
        if self.open.len() >= self.limits.connections {
            let without_request = self.open.iter().position(|open| !open.answered.load(Ordering::Relaxed));
            let idle = || self.open.iter().position(|open| Arc::strong_count(&open.work) == 1);
            self.open.remove(without_request.or_else(idle).unwrap_or(0));
        }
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

        let (close_on_drop, evicted) = oneshot::channel();
        let answered = Arc::new(AtomicBool::new(false));
        let open = ConnectionHandle { close_on_drop, work: Arc::default(), answered: answered.clone() };
        let work = Arc::downgrade(&open.work);
        self.open.push_back(open);
        let now = Instant::now();
        let deadline = Box::pin(sleep_until(now + self.limits.request_timeout));
        (
            Connection {
                stream,
                deadline,
                end: now + self.limits.connection_timeout,
                write_timeout: None,
                write_deadline: None,
                work,
                evicted,
                answered,
            },
            address,
        )
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection whose reads and writes fail after its deadline, and once the listener has dropped its end.
pub struct Connection {
    stream: MaybeTlsStream,
    /// The request's deadline at first, then the whole connection's.
    deadline: Pin<Box<Sleep>>,
    end: Instant,
    work: Weak<()>,
    /// How long a write may be blocked, if that is limited.
    write_timeout: Option<Duration>,
    /// The deadline of the blocked write.
    write_deadline: Option<Pin<Box<Sleep>>>,
    evicted: oneshot::Receiver<()>,
    answered: Arc<AtomicBool>,
}

impl Connection {
    /// Returns the handle through which request handlers see this connection.
    #[must_use]
    pub fn info(&self, address: SocketAddr) -> ConnectionInfo {
        ConnectionInfo {
            address,
            mark_busy: self.work.clone(),
            encrypted: self.stream.encrypted.clone(),
            answered: self.answered.clone(),
        }
    }

    /// Makes a write fail once it has been blocked for this long.
    #[must_use]
    pub fn with_write_timeout(self, write_timeout: Duration) -> Self {
        Self { write_timeout: Some(write_timeout), ..self }
    }

    /// Like `bounded`, but also applies the write timeout.
    fn bounded_write<T>(&mut self, polled: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.write_deadline = None;
        }
        if let (Poll::Pending, Some(write_timeout)) = (&polled, self.write_timeout)
            && self.write_deadline.get_or_insert_with(|| Box::pin(sleep(write_timeout))).as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.bounded(polled, cx)
    }

    /// Turns a pending poll into an error once the connection has timed out or been evicted.
    fn bounded<T>(&mut self, polled: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        if self.answered.load(Ordering::Relaxed) && self.deadline.deadline() != self.end {
            self.deadline.as_mut().reset(self.end);
        }
        if !self.evicted.is_terminated() && Pin::new(&mut self.evicted).poll(cx).is_pending() {
            ready!(self.deadline.as_mut().poll(cx));
        }
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_read(cx, buf));
        self.bounded(polled, cx)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.answered.store(true, Ordering::Relaxed);
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_write(cx, bytes));
        self.bounded_write(polled, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.answered.store(true, Ordering::Relaxed);
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_write_vectored(cx, slices));
        self.bounded_write(polled, cx)
    }

    /// Otherwise hyper copies each body into a buffer of its own.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_flush(cx));
        if polled.is_ready() { polled } else { self.bounded_write(polled, cx) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_shutdown(cx));
        self.bounded_write(polled, cx)
    }
}

/// A request handler's view of its connection.
#[derive(Clone)]
pub struct ConnectionInfo {
    address: SocketAddr,
    mark_busy: Weak<()>,
    encrypted: Arc<AtomicBool>,
    answered: Arc<AtomicBool>,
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

    /// Marks the connection as busy for as long as the result lives. At the connection limit, idle connections are
    /// closed first.
    #[must_use]
    pub fn mark_busy(&self) -> Option<Arc<()>> {
        self.mark_busy.upgrade()
    }

    /// Switches from the short request deadline to the connection's longer one. Call it before a response that takes a
    /// while.
    pub fn extend_deadline(&self) {
        self.answered.store(true, Ordering::Relaxed);
    }
}

impl Connected<IncomingStream<'_, BoundedListener>> for ConnectionInfo {
    fn connect_info(incoming: IncomingStream<'_, BoundedListener>) -> Self {
        incoming.io().info(*incoming.remote_addr())
    }
}
