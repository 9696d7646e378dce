//! Accepts connections, and bounds their number and their time. A TLS handshake counts as a part of the request.

use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    extract::connect_info::Connected,
    serve::{IncomingStream, Listener},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    sync::oneshot,
    time::{Instant, Sleep, sleep, sleep_until},
};
use tokio_rustls::TlsAcceptor;

use crate::{access::Caller, stream::Stream};

/// How many connections a server keeps, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Most connections at once.
    pub connections: usize,
    /// From accepting a connection to receiving its request.
    pub request_time: Duration,
    /// From accepting a connection to sending the last byte of the response.
    pub connection_time: Duration,
}

/// A listener that always accepts, and evicts an old connection at the limit.
pub struct Bounded {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    limits: Limits,
    /// The connections, oldest first; some may have ended.
    open: VecDeque<Open>,
}

/// The listener's end of a connection. Dropping it ends the connection.
struct Open {
    held: oneshot::Sender<()>,
    /// See [`Line::work`].
    work: Arc<()>,
    /// Whether the answer has begun, or the work on it.
    answered: Arc<AtomicBool>,
}

impl Bounded {
    /// With `tls`, the port serves both plain and encrypted callers.
    #[must_use]
    pub fn new(listener: TcpListener, tls: Option<TlsAcceptor>, limits: Limits) -> Self {
        Self { listener, tls, limits, open: VecDeque::new() }
    }

    /// At the limit, closes the oldest connection that has sent no request, else the oldest idle one, else the oldest.
    fn make_room(&mut self) {
        self.open.retain(|open| !open.held.is_closed());
        if self.open.len() >= self.limits.connections {
            let dawdler = self.open.iter().position(|open| !open.answered.load(Ordering::Relaxed));
            let idle = || self.open.iter().position(|open| Arc::strong_count(&open.work) == 1);
            self.open.remove(dawdler.or_else(idle).unwrap_or(0));
        }
    }
}

impl Listener for Bounded {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        // A body would otherwise wait until its head is acknowledged. This fails only on a dead socket.
        let _ = stream.set_nodelay(true);
        let stream = Stream::new(stream, self.tls.clone());
        self.make_room();
        let (held, ended) = oneshot::channel();
        let answered = Arc::new(AtomicBool::new(false));
        let open = Open { held, work: Arc::default(), answered: answered.clone() };
        let work = Arc::downgrade(&open.work);
        self.open.push_back(open);
        let now = Instant::now();
        let deadline = Box::pin(sleep_until(now + self.limits.request_time));
        (
            Connection {
                stream,
                deadline,
                end: now + self.limits.connection_time,
                patience: None,
                stall: None,
                work,
                ended,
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
    stream: Stream,
    /// The request's deadline at first, then the whole connection's.
    deadline: Pin<Box<Sleep>>,
    end: Instant,
    work: Weak<()>,
    patience: Option<Duration>,
    /// The deadline of the write that waits.
    stall: Option<Pin<Box<Sleep>>>,
    ended: oneshot::Receiver<()>,
    answered: Arc<AtomicBool>,
}

impl Connection {
    /// What its requests see of it.
    #[must_use]
    pub fn line(&self, address: SocketAddr) -> Line {
        Line {
            address,
            work: self.work.clone(),
            encrypted: self.stream.encrypted.clone(),
            answered: self.answered.clone(),
        }
    }

    /// Makes a write fail that waits for so long.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience: Some(patience), ..self }
    }

    /// Like [`Self::bounded`], for writing.
    fn patiently<T>(&mut self, polled: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        self.stall.take_if(|_| polled.is_ready());
        if let (Poll::Pending, Some(patience)) = (&polled, self.patience)
            && self.stall.get_or_insert_with(|| Box::pin(sleep(patience))).as_mut().poll(cx).is_ready()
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
        if !self.ended.is_terminated() && Pin::new(&mut self.ended).poll(cx).is_pending() {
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
        self.patiently(polled, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.answered.store(true, Ordering::Relaxed);
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_write_vectored(cx, slices));
        self.patiently(polled, cx)
    }

    /// Otherwise hyper copies each body into a buffer of its own.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_flush(cx));
        if polled.is_ready() { polled } else { self.patiently(polled, cx) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll(cx, |stream, cx| stream.poll_shutdown(cx));
        self.patiently(polled, cx)
    }
}

/// A request's view of its connection.
#[derive(Clone)]
pub struct Line {
    address: SocketAddr,
    work: Weak<()>,
    encrypted: Arc<AtomicBool>,
    answered: Arc<AtomicBool>,
}

impl Line {
    /// The other end.
    #[must_use]
    pub fn caller(&self) -> Caller {
        Caller { address: self.address.ip(), encrypted: self.encrypted.load(Ordering::Relaxed) }
    }

    /// The other end's socket.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// While the result lives, idle connections are closed before this one.
    #[must_use]
    pub fn work(&self) -> Option<Arc<()>> {
        self.work.upgrade()
    }

    /// Ends the request's short timeout. An answer that waits for other nodes needs the connection's longer one.
    pub fn hold(&self) {
        self.answered.store(true, Ordering::Relaxed);
    }
}

impl Connected<IncomingStream<'_, Bounded>> for Line {
    fn connect_info(incoming: IncomingStream<'_, Bounded>) -> Self {
        incoming.io().line(*incoming.remote_addr())
    }
}
