//! Shards fetched over a direct, a punched and a relayed connection, in turns. No router stands between the three
//! processes: the figures show what the ways themselves cost.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use potluck_net::{Endpoint, EndpointLimits};
use potluck_proto::member::peer::{Peer, RouteHints};
use potluck_tests::peers::{OpenGate, get, key};
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

use super::{DEADLINE, HIDDEN, OPEN, SHARD, SHARDS, endpoint};
use crate::load::rate;
use crate::quic::{self, Direction};
use crate::store::median;
use crate::{Figure, Goal};

const TURNS: usize = 5;

pub(super) async fn measure(open: SocketAddr, hidden: SocketAddr, bytes: u64) -> Result<Vec<Figure>> {
    let direct = endpoint(4)?;
    let punched = endpoint(5)?;
    let relayed = walled(6, open)?;
    for caller in [&punched, &relayed] {
        let rendezvous_node = Peer { key: key(OPEN).public(), addresses: vec![open] };
        caller.set_route_hints_source(move |key| RouteHints {
            is_behind_nat: key != rendezvous_node.key,
            rendezvous_nodes: vec![rendezvous_node.clone()],
            ..RouteHints::default()
        });
    }
    let key = key(HIDDEN).public();
    let count = bytes as usize / SHARD;
    let fetch = async |caller: &Endpoint, addresses: &[SocketAddr]| -> Result<f64> {
        let peer = Peer { key, addresses: addresses.to_vec() };
        let began = Instant::now();
        let calls = stream::iter(0..count).map(|_| caller.call(&peer, get(SHARD as u64), Vec::new(), DEADLINE));
        calls.buffer_unordered(SHARDS).try_for_each(async |_| Ok(())).await?;
        Ok(rate((count * SHARD) as u64, began.elapsed()))
    };
    // A hidden node's record names an address at which nothing answers.
    let router = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let closed = [router.local_addr()?];
    let mut turns = Vec::new();
    for _ in 0..TURNS {
        let raw = tokio::task::spawn_blocking(move || quic::measure(Direction::Get, bytes)).await??;
        turns.push([
            rate(bytes, raw.time),
            fetch(&direct, &[hidden]).await?,
            fetch(&punched, &closed).await?,
            fetch(&relayed, &closed).await?,
        ]);
    }
    ensure!(relayed.is_relayed(key) && !punched.is_relayed(key), "the connections took other ways");
    let [raw, direct, punched, relayed] =
        std::array::from_fn(|way| median(turns.iter().map(|turn| turn[way]).collect()));
    let figure = |case: &str, value, floor, goal| Figure {
        case: case.into(),
        value,
        unit: "MB/s",
        floor: Some(floor),
        goal: Some(Goal::AtLeast(goal)),
    };
    Ok(vec![
        figure("get, punched, beside direct", punched, direct, 0.95),
        figure("get, relayed, beside raw QUIC", relayed, raw, 0.4),
    ])
}

fn walled(number: u8, door: SocketAddr) -> Result<Endpoint> {
    let identity = key(number);
    let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    UdpSocketState::new((&socket).into())?.set_recv_buffer_size((&socket).into(), 4 << 20)?;
    let socket = Arc::new(Walled { socket: TokioRuntime.wrap_udp_socket(socket)?, door });
    let gate = Arc::new(OpenGate(identity.public()));
    Ok(Endpoint::with_socket(socket, Arc::new(TokioRuntime), None, &identity, gate, EndpointLimits::node())?)
}

/// A socket whose packets reach one address alone.
#[derive(Debug)]
struct Walled {
    socket: Arc<dyn AsyncUdpSocket>,
    door: SocketAddr,
}

impl AsyncUdpSocket for Walled {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if transmit.destination == self.door { self.socket.try_send(transmit) } else { Ok(()) }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_recv(cx, buffers, metas)
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}
