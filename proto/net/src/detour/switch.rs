//! The socket below QUIC. It separates knocks and relayed packets from QUIC's own.
//!
//! They begin with a mark whose two highest bits are zero, and a number (FORMAT.md, "Ways through routers").
//! Undeliverable packets are dropped silently, because quinn spins on `WouldBlock` from a writable socket and ends the
//! connection on any other error. No lock here is held while quinn is called.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use potluck_proto::sync::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use super::relay::Relay;
use super::routes::{Hop, Routes, canonical, is_virtual};

/// The marks: to a relay, from a relay, and a knock.
const FORWARD: u8 = 1;
const DELIVER: u8 = 2;
const KNOCK: u8 = 3;

/// Bytes of a mark and its number.
const HEAD: usize = 9;

/// Most packets that are handed to the system at once, as in quinn.
const SEGMENTS: usize = 10;

pub(super) fn knock(token: u64) -> [u8; HEAD] {
    head(KNOCK, token)
}

fn head(mark: u8, number: u64) -> [u8; HEAD] {
    let mut head = [mark; HEAD];
    head[1..].copy_from_slice(&number.to_le_bytes());
    head
}

fn read_head(packet: &[u8]) -> Option<(u8, u64)> {
    let [mark @ FORWARD..=KNOCK, number @ ..] = *packet.first_chunk::<HEAD>()? else { return None };
    Some((mark, u64::from_le_bytes(number)))
}

/// What the endpoint's tasks share with its socket. It does not keep the socket open.
#[derive(Debug)]
pub(crate) struct Switch {
    socket: Weak<dyn AsyncUdpSocket>,
    is_ipv6: bool,
    pub(crate) routes: Mutex<Routes>,
    pub(crate) relay: Mutex<Relay>,
    /// Signals that the relay has queued packets.
    queued: Notify,
    /// Tasks that wait for a knock, by its token.
    listeners: Mutex<BTreeMap<u64, oneshot::Sender<SocketAddr>>>,
}

impl Switch {
    /// Returns a switch that relays `relay` bytes per second, and the socket for QUIC to use.
    pub(crate) fn new(
        socket: Arc<dyn AsyncUdpSocket>,
        local: SocketAddr,
        relay: u64,
    ) -> (Arc<Self>, Arc<dyn AsyncUdpSocket>) {
        let switch = Arc::new(Self {
            socket: Arc::downgrade(&socket),
            is_ipv6: local.is_ipv6(),
            routes: Mutex::default(),
            relay: Mutex::new(Relay::new(relay)),
            queued: Notify::new(),
            listeners: Mutex::default(),
        });
        (switch.clone(), Arc::new(Switched { socket, switch, delivered: Mutex::default() }))
    }

    /// Reports the sender of the first knock with this token.
    pub(crate) fn listen(&self, token: u64) -> oneshot::Receiver<SocketAddr> {
        let mut listeners = self.listeners.lock();
        let (tell, told) = oneshot::channel();
        listeners.retain(|_, listener| !listener.is_closed());
        listeners.insert(token, tell);
        told
    }

    /// Sends packets of `stride` bytes each, or drops them.
    pub(super) fn send(&self, to: Hop, packets: &[u8], stride: usize) {
        let Some(socket) = self.socket.upgrade().filter(|_| self.is_ipv6 || to.address.is_ipv4()) else { return };
        // An oversized MTU probe must fail alone. Batched with a shorter packet, it would make quinn disable
        // segmentation offload for the whole socket.
        let (full, short) = packets.split_at(packets.len() / stride * stride);
        let at_once = socket.max_transmit_segments().clamp(1, SEGMENTS) * stride;
        for contents in full.chunks(at_once).chain(short.chunks(stride)) {
            let _ = socket.try_send(&self.transmit(to, contents, stride));
        }
    }

    fn transmit<'a>(&self, to: Hop, contents: &'a [u8], stride: usize) -> Transmit<'a> {
        let segment_size = (contents.len() > stride).then_some(stride);
        Transmit { destination: self.native(to.address), ecn: None, contents, segment_size, src_ip: to.local }
    }

    /// Converts an address to this socket's family.
    fn native(&self, address: SocketAddr) -> SocketAddr {
        match address.ip() {
            IpAddr::V4(ip) if self.is_ipv6 => (ip.to_ipv6_mapped(), address.port()).into(),
            _ => address,
        }
    }

    /// Sends the relay's queued packets when they are due. It never returns.
    pub(crate) async fn pump(&self) {
        loop {
            let next = || self.relay.lock().next(Instant::now());
            while let Some((to, packet)) = next() {
                self.send(to, &packet, packet.len());
                tokio::task::coop::consume_budget().await;
            }
            let due = self.relay.lock().due(Instant::now());
            match due {
                Some(due) => sleep_until(due).await,
                None => self.queued.notified().await,
            }
        }
    }

    fn forward(&self, circuit: u64, from: SocketAddr, packets: &mut [u8], stride: usize) {
        packets.chunks_mut(stride).for_each(|packet| packet[0] = DELIVER);
        let to = self.relay.lock().take(circuit, from, packets, stride, Instant::now());
        match to {
            Some(to) => self.send(to, packets, stride),
            None => self.queued.notify_one(),
        }
    }
}

/// The socket as QUIC sees it.
#[derive(Debug)]
struct Switched {
    socket: Arc<dyn AsyncUdpSocket>,
    switch: Arc<Switch>,
    /// Relayed packets without their heads. Nothing more is read from the socket while any are here.
    delivered: Mutex<VecDeque<(RecvMeta, Vec<u8>)>>,
}

impl Switched {
    /// Removes the marked packets from a batch, and returns the number of bytes left for QUIC.
    fn sort(&self, buffer: &mut [u8], from: SocketAddr, stride: usize) -> usize {
        let mut at = 0;
        let mut left = 0;
        while at < buffer.len() {
            // Consecutive packets with the same head are handled together.
            let packets = || buffer[at..].chunks(stride);
            let head = packets().next().and_then(read_head);
            let len: usize = packets().take_while(|packet| read_head(packet) == head).map(<[u8]>::len).sum();
            match head {
                None if left == at => left += len,
                None => {
                    buffer.copy_within(at..at + len, left);
                    left += len;
                }
                Some((FORWARD, circuit)) => self.switch.forward(circuit, from, &mut buffer[at..at + len], stride),
                Some((DELIVER, circuit)) => self.deliver(circuit, from, &buffer[at..at + len], stride),
                Some((_, token)) => {
                    let listener = self.switch.listeners.lock().remove(&token);
                    _ = listener.map(|listener| listener.send(from));
                }
            }
            at += len;
        }
        left
    }

    fn deliver(&self, circuit: u64, relay: SocketAddr, packets: &[u8], stride: usize) {
        let known = self.switch.routes.lock().heard(relay, circuit, Instant::now());
        let Some(address) = known.filter(|_| stride > HEAD) else { return };
        let mut bare = Vec::with_capacity(packets.len());
        packets.chunks(stride).for_each(|packet| bare.extend_from_slice(&packet[HEAD..]));
        let meta = RecvMeta {
            addr: self.switch.native(address),
            len: bare.len(),
            stride: stride - HEAD,
            ecn: None,
            dst_ip: None,
        };
        self.delivered.lock().push_back((meta, bare));
    }
}

impl AsyncUdpSocket for Switched {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !is_virtual(transmit.destination) {
            return self.socket.try_send(transmit);
        }
        let Some((relay, circuit)) = self.switch.routes.lock().behind(canonical(transmit.destination)) else {
            return Ok(());
        };
        let stride = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        let mut marked = Vec::with_capacity(transmit.contents.len() + SEGMENTS * HEAD);
        for packet in transmit.contents.chunks(stride) {
            marked.extend_from_slice(&head(FORWARD, circuit));
            marked.extend_from_slice(packet);
        }
        self.socket.try_send(&self.switch.transmit(relay, &marked, stride + HEAD))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if let Some((meta, bare)) = self.delivered.lock().pop_front() {
            // They fit, because they arrived in a buffer of this size.
            buffers[0][..meta.len].copy_from_slice(&bare);
            metas[0] = meta;
            return Poll::Ready(Ok(1));
        }
        let count = ready!(self.socket.poll_recv(cx, buffers, metas))?;
        for (buffer, meta) in buffers.iter_mut().zip(metas).take(count) {
            let from = canonical(meta.addr);
            meta.len = if is_virtual(from) { 0 } else { self.sort(&mut buffer[..meta.len], from, meta.stride.max(1)) };
        }
        Poll::Ready(Ok(count))
    }

    /// quinn sizes its buffers for this many of its largest packets, and a relayed packet is longer by its head.
    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments().max(2)
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::key::PublicKey;
    use proptest::collection::vec;
    use proptest::prelude::{Strategy, any, proptest};
    use proptest::test_runner::{Config, RngSeed};

    use super::*;
    use crate::line::silent::Silent;
    use crate::{Caller, Role};

    /// Random packets and their stride. Most begin with one of a few heads, so that all kinds meet in one batch.
    fn batches() -> impl Strategy<Value = (Vec<u8>, usize)> {
        let heads = vec(proptest::option::weighted(0.8, (0..5u8, 0..2u64)), 0..20);
        (vec(any::<u8>(), 0..300), 1..50usize, heads).prop_map(|(mut bytes, stride, heads)| {
            for (packet, planted) in bytes.chunks_mut(stride).zip(heads) {
                let planted = planted.into_iter().flat_map(|(mark, number)| head(mark, number));
                packet.iter_mut().zip(planted).for_each(|(byte, new)| *byte = new);
            }
            (bytes, stride)
        })
    }

    /// Circuit 1 and token 1 are known. Machine 0 is both a relay for this process and an end of a circuit through it.
    fn check(bytes: &[u8], stride: usize, is_known: bool) {
        let hop = |number| Hop { address: ([192, 0, 2, number], 1).into(), local: None };
        let end = |number| {
            (Caller { key: PublicKey([number; 32]), role: Role::Stranger, address: hop(number).address }, hop(number))
        };
        let own = hop(9).address;
        let from = hop(if is_known { 0 } else { 2 }).address;
        let (switch, socket) = Switch::new(Arc::new(Silent(own)), own, 1000);
        let route = switch.routes.lock().add(hop(0), 1, Instant::now()).unwrap();
        switch.relay.lock().open([end(0), end(1)], 1, Instant::now()).unwrap();
        let mut knocked = switch.listen(1);
        let switched = Switched { socket, switch, delivered: Mutex::default() };

        let mut buffer = bytes.to_vec();
        let left = switched.sort(&mut buffer, from, stride);

        let unmarked = bytes.chunks(stride).filter(|packet| packet.len() < 9 || !(1..=3).contains(&packet[0]));
        assert!(buffer[..left].chunks(stride).eq(unmarked), "QUIC gets its own packets, whole and in order");

        let marked =
            |mark| bytes.chunks(stride).filter(move |packet| packet.starts_with(&[mark, 1, 0, 0, 0, 0, 0, 0, 0]));
        let delivered = switched.delivered.lock();
        assert!(delivered.iter().all(|(meta, bare)| meta.addr == route && meta.len == bare.len()));
        let bodies = marked(2).map(|packet| &packet[9..]).filter(|body| is_known && !body.is_empty());
        assert!(delivered.iter().flat_map(|(meta, bare)| bare.chunks(meta.stride)).eq(bodies));

        let forwarded: usize = marked(1).filter(|_| is_known).map(<[u8]>::len).sum();
        assert_eq!(switched.switch.relay.lock().bytes, forwarded as u64);
        assert_eq!(knocked.try_recv().ok(), marked(3).next().map(|_| from));
    }

    proptest! {
        #![proptest_config(Config { cases: 4000, rng_seed: RngSeed::Fixed(1), ..Config::default() })]

        #[test]
        fn every_packet_of_any_batch_goes_where_its_head_says((bytes, stride) in batches(), is_known: bool) {
            check(&bytes, stride, is_known);
        }
    }
}
