//! A socket that limits the whole endpoint's upload rate.
//!
//! It sits below QUIC. Connections wait for it as for a slow network card, and no packet is dropped.

use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::RateLimiter;

/// Longest time that one batch of packets may take, so that other traffic can interleave.
const MAX_BURST: Duration = Duration::from_millis(5);

/// About the length of a packet on the Internet, in bytes.
const TYPICAL_PACKET_LEN: u64 = 1500;

#[derive(Debug)]
pub(crate) struct ThrottledSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    rate: RateLimiter,
    /// A FIFO lock. Its holder waits for the rate limiter, and the other connections queue behind it.
    queue: Mutex<()>,
}

impl ThrottledSocket {
    /// Limits `socket` to `per_second` bytes per second, including IP and UDP headers.
    pub(crate) fn new(socket: Arc<dyn AsyncUdpSocket>, per_second: u64) -> Self {
        Self { socket, rate: RateLimiter::new(per_second), queue: Mutex::default() }
    }
}

/// The bytes that a transmission puts on the wire.
fn wire_len(transmit: &Transmit<'_>) -> usize {
    /// Bytes of the UDP and IP headers.
    const IPV4_HEADERS: usize = 8 + 20;
    const IPV6_HEADERS: usize = 8 + 40;
    let packets = transmit.segment_size.map_or(1, |size| transmit.contents.len().div_ceil(size.max(1)));
    let headers = if transmit.destination.ip().to_canonical().is_ipv4() { IPV4_HEADERS } else { IPV6_HEADERS };
    transmit.contents.len() + packets * headers
}

impl AsyncUdpSocket for ThrottledSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        let inner = self.socket.clone().create_io_poller();
        Box::pin(ThrottledPoller { throttle: self, inner, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let now = Instant::now();
        if self.rate.busy_until(now).is_some() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.socket.try_send(transmit)?;
        self.rate.reserve(wire_len(transmit), now);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        let burst = usize::try_from(self.rate.bytes_in(MAX_BURST) / TYPICAL_PACKET_LEN).unwrap_or(usize::MAX);
        burst.clamp(1, self.socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

/// Waits for a connection's turn, then for the socket.
struct ThrottledPoller {
    throttle: Arc<ThrottledSocket>,
    inner: Pin<Box<dyn UdpPoller>>,
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

/// Waits until this connection may send. Without the queue, one connection could starve the others until their peers
/// consider them dead.
async fn wait_for_turn(throttle: Arc<ThrottledSocket>) {
    let _first = throttle.queue.lock().await;
    while let Some(free) = throttle.rate.busy_until(Instant::now()) {
        sleep_until(free).await;
    }
}

impl UdpPoller for ThrottledPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let throttle = self.throttle.clone();
        let waiting = self.waiting.get_or_insert_with(|| Box::pin(wait_for_turn(throttle)));
        ready!(waiting.as_mut().poll(cx));
        self.waiting = None;
        self.inner.as_mut().poll_writable(cx)
    }
}

impl fmt::Debug for ThrottledPoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ThrottledPoller").field("waits", &self.waiting.is_some()).finish_non_exhaustive()
    }
}
