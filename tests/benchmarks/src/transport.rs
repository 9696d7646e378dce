//! The transport beside raw QUIC, between two processes on loopback: throughput of shards, and latency of small calls.
//!
//! Raw QUIC sends one endless stream in its best configuration. A call has a request, an answer, limits and a deadline,
//! and its payload is received into one buffer.

mod ways;

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use potluck_net::{Endpoint, EndpointLimits};
use potluck_proto::member::peer::Peer;
use potluck_proto::wire::request;
use potluck_tests::peers::{OpenGate, StubService, get, key, put};
use potluck_tests::process::cpu_time;

use super::load::{plain, rate};
use super::quic::{self, Direction, Moved};
use super::store::median;
use super::{Effort, Figure};

/// The bench's argument that makes it the other process.
pub const PEER: &str = "transport-peer";

/// The variable that tells such a process where its rendezvous node is.
const RENDEZVOUS_NODE: &str = "POTLUCK_BENCH_GO_BETWEEN";

/// The keys of the process that anybody can dial, and of the one with a rendezvous node.
const OPEN: u8 = 2;
const HIDDEN: u8 = 3;

/// Bytes of a shard: a stripe of 16 MiB in 5 data shards.
const SHARD: usize = 3_355_456;

/// Shards on their way at once, and small calls.
const SHARDS: usize = 4;
const CALLS: usize = 32;

/// Bytes of a small call.
const SMALL: usize = 4 << 10;

const DEADLINE: Duration = Duration::from_secs(30);

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let bytes = effort.bytes(2 << 30, 256 << 20);
    let calls = if effort == Effort::Quick { 5_000 } else { 50_000 };
    let open = Other::start(None)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let mut figures = runtime.block_on(measure(open.address, open.process.id(), bytes, calls))?;
    let hidden = Other::start(Some(open.address))?;
    figures.extend(runtime.block_on(ways::measure(open.address, hidden.address, bytes / 2))?);
    Ok(figures)
}

/// A process that answers.
struct Other {
    process: Child,
    address: SocketAddr,
}

impl Other {
    fn start(rendezvous_node: Option<SocketAddr>) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(PEER).envs(rendezvous_node.map(|address| (RENDEZVOUS_NODE, address.to_string())));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(process.stdout.take().context("no output")?).read_line(&mut line)?;
        Ok(Self { process, address: line.trim().parse().context("the other process gave no address")? })
    }
}

impl Drop for Other {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

async fn measure(address: SocketAddr, other: u32, bytes: u64, calls: usize) -> Result<Vec<Figure>> {
    let endpoint = endpoint(1)?;
    let peer = Peer { key: key(OPEN).public(), addresses: vec![address] };
    let shard = Bytes::from(vec![7; SHARD]);
    let count = bytes as usize / SHARD;
    let call = |request: request::Kind, payload: &Bytes| {
        let payload = if payload.is_empty() { Vec::new() } else { vec![payload.clone()] };
        endpoint.call(&peer, request, payload, DEADLINE)
    };
    let many = async |count: usize, at_once: usize, request: request::Kind, payload: &Bytes| -> Result<Moved> {
        let used = || -> Option<Duration> { Some(cpu_time(std::process::id())? + cpu_time(other)?) };
        let began = Instant::now();
        let before = used().context("no CPU time")?;
        let calls = stream::iter(0..count).map(|_| call(request.clone(), payload));
        calls.buffer_unordered(at_once).try_for_each(async |_| Ok(())).await?;
        Ok(Moved { time: began.elapsed(), cpu: used().context("no CPU time")?.saturating_sub(before) })
    };
    let mut figures = Vec::new();
    for (name, direction, request, payload) in [
        ("put of shards", Direction::Put, put(0), shard.clone()),
        ("get of shards", Direction::Get, get(SHARD as u64), Bytes::new()),
    ] {
        // Finds the size of packets, and opens the window.
        many(count / 8, SHARDS, request.clone(), &payload).await?;
        let moved = many(count, SHARDS, request, &payload).await?;
        let floor = tokio::task::spawn_blocking(move || quic::measure(direction, bytes)).await??;
        let figure = |case: String, value, unit, floor| Figure { case, value, unit, floor: Some(floor), goal: None };
        figures.push(figure(name.into(), rate(bytes, moved.time), "MB/s", rate(bytes, floor.time)));
        let per_gb = |moved: &Moved| moved.cpu.as_secs_f64() / (bytes as f64 / 1e9);
        figures.push(figure(format!("{name}: CPU of both sides a GB"), per_gb(&moved), "s", per_gb(&floor)));
    }
    let small = Bytes::from(vec![7; SMALL]);
    let mut times = Vec::new();
    for _ in 0..calls / 10 {
        let began = Instant::now();
        call(put(0), &small).await?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    figures.push(plain("a call with 4 KiB, one after the other, p50", median(times), "us"));
    let moved = many(calls, CALLS, put(0), &small).await?;
    figures.push(plain("calls with 4 KiB, 32 at once", calls as f64 / moved.time.as_secs_f64(), "/s"));
    figures.push(plain("CPU of both sides a call", moved.cpu.as_secs_f64() * 1e6 / calls as f64, "us"));
    endpoint.close(Duration::ZERO).await;
    Ok(figures)
}

fn endpoint(number: u8) -> Result<Endpoint> {
    let identity = key(number);
    let address = (Ipv4Addr::LOCALHOST, 0).into();
    Ok(Endpoint::bind(
        address,
        &identity,
        Arc::new(OpenGate(identity.public())),
        EndpointLimits { relay: 1 << 36, ..EndpointLimits::node() },
    )?)
}

/// The other process: answers until its standard input ends.
///
/// # Errors
/// No socket.
pub fn peer() -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let rendezvous_node = std::env::var(RENDEZVOUS_NODE).ok();
        let endpoint = endpoint(if rendezvous_node.is_some() { HIDDEN } else { OPEN })?;
        endpoint.serve(Arc::new(StubService));
        if let Some(address) = rendezvous_node {
            let open = Peer { key: key(OPEN).public(), addresses: vec![address.parse()?] };
            endpoint.call(&open, put(0), Vec::new(), DEADLINE).await?;
        }
        println!("{}", endpoint.local_address());
        // The parent's end closes its pipe, whatever way it ends.
        tokio::task::spawn_blocking(|| std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink())).await??;
        Ok(())
    })
}
