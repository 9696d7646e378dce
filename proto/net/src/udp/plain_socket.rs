//! A fallback UDP socket that moves one packet at a time, without control messages or segmentation offload.
//! `socket::open` uses it on systems where quinn's own socket is unsuitable.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;

#[derive(Debug)]
pub(crate) struct PlainSocket {
    socket: UdpSocket,
    may_fragment: bool,
}

impl PlainSocket {
    pub(crate) fn new(socket: std::net::UdpSocket, may_fragment: bool) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self { socket: UdpSocket::from_std(socket)?, may_fragment })
    }
}

impl AsyncUdpSocket for PlainSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { plain: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        for packet in transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX)) {
            match self.socket.try_send_to(packet, transmit.destination) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
                // An error would end the connection, which may well outlast a missing route.
                Err(error) => tracing::debug!(to = %transmit.destination, %error, "a packet is dropped"),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let ([buffer, ..], [meta, ..]) = (buffers, metas) else { return Poll::Ready(Ok(0)) };
        loop {
            let mut packet = ReadBuf::new(buffer);
            match ready!(self.socket.poll_recv_from(context, &mut packet)) {
                Err(error) if potluck_sys::os::is_transient_receive_error(&error) => {}
                Ok(_) if packet.filled().is_empty() => {}
                from => {
                    *meta = RecvMeta::default();
                    meta.addr = from?;
                    meta.len = packet.filled().len();
                    meta.stride = meta.len;
                    return Poll::Ready(Ok(1));
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.may_fragment
    }
}

/// Waits until the socket is writable. Each connection has its own future, because polling the socket directly would
/// wake only the last one.
struct WritablePoller {
    plain: Arc<PlainSocket>,
    waiting: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for WritablePoller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { plain, waiting } = self.get_mut();
        let plain = plain.clone();
        let wait = waiting.get_or_insert_with(|| Box::pin(async move { plain.socket.writable().await }));
        let ready = ready!(wait.as_mut().poll(context));
        *waiting = None;
        Poll::Ready(ready)
    }
}

impl std::fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.plain.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn a_closed_port_and_a_packet_that_is_too_long_end_nothing() {
        let bind = || std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let plain = Arc::new(PlainSocket::new(bind(), false).unwrap());
        let closed = bind().local_addr().unwrap();
        let own = plain.local_addr().unwrap();
        let mut poller = plain.clone().create_io_poller();
        for (destination, contents) in [(own, &b"one"[..]), (closed, b"lost"), (own, &[0; 70_000]), (own, b"two")] {
            poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
            plain.try_send(&Transmit { destination, contents, ecn: None, segment_size: None, src_ip: None }).unwrap();
        }
        for expected in [b"one", b"two"] {
            let mut buffer = [0; 64];
            let mut metas = [RecvMeta::default()];
            let next = poll_fn(|context| plain.poll_recv(context, &mut [IoSliceMut::new(&mut buffer)], &mut metas));
            tokio::time::timeout(std::time::Duration::from_secs(30), next).await.unwrap().unwrap();
            assert_eq!((metas[0].addr, &buffer[..metas[0].len]), (own, &expected[..]));
        }
    }
}
