//! The simulated network: its hosts, the packets in flight, and the decision to deliver, delay or drop each packet.
//!
//! A *way* is the path from one host to another. A *house* is a LAN whose hosts share one uplink. The *trace* is a hash
//! of all events, with which tests verify that a seed reproduces the same run.

mod competing;
mod socket;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::Digest;
use quinn::AsyncUdpSocket;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

pub use self::competing::CompetingUpload;
use self::socket::{SimRuntime, SimSocket};
use super::router::{PortMapping, Router};
use super::{NetConfig, PORT, seed_of};

/// A host's receive buffer, in bytes. Packets that do not fit are dropped.
const INBOX_LIMIT: usize = 4 << 20;

/// Bytes of IP and UDP headers per packet.
const HEADERS: usize = 28;

/// Bytes of the trace that are hashed together.
const HASHED_AT_ONCE: usize = 64 << 10;

/// The greatest extra delay of a late packet, in latencies.
const LATE_BY: u32 = 4;

/// A simulated network. Clones are handles to the same one.
#[derive(Clone, Debug)]
pub struct Network {
    state: Arc<Mutex<NetworkState>>,
    /// Signals that a new packet is due before all others.
    sooner: Arc<Notify>,
}

/// Packet counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetStats {
    /// Given to the network.
    pub sent: u64,
    /// Handed to a host.
    pub delivered: u64,
    /// Lost at random.
    pub lost: u64,
    /// Lost at a partition.
    pub cut: u64,
    /// Sent to or by a dead or unknown host, or dropped by a full queue.
    pub dropped: u64,
    /// Duplicated.
    pub duplicated: u64,
}

/// A packet in flight or in a host's receive buffer.
#[derive(Debug)]
struct Packet {
    from: SocketAddr,
    data: Bytes,
}

#[derive(Debug, Default)]
struct Host {
    /// Identifies the current socket on this address.
    generation: u64,
    alive: bool,
    inbox: VecDeque<Packet>,
    inbox_bytes: usize,
    reader: Option<Waker>,
}

/// A host's rate-limited link into the network.
#[derive(Debug)]
struct Uplink {
    rate: u64,
    queue: u64,
    /// When the queue will be empty.
    free: Instant,
    passed: UplinkStats,
}

/// The traffic through an uplink.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct UplinkStats {
    /// Bytes, including IP and UDP headers.
    pub bytes: u64,
    /// Packets.
    pub packets: u32,
    /// Their total time in the queue.
    pub waited: Duration,
}

impl Uplink {
    /// Queues a packet, and returns the time until it has been transmitted; `None` if the queue is full.
    fn take(&mut self, len: usize) -> Option<Duration> {
        let now = Instant::now();
        let wire = (len + HEADERS) as f64 / self.rate as f64;
        let waits = self.free.saturating_duration_since(now);
        if waits.as_secs_f64() * self.rate as f64 > self.queue as f64 {
            return None;
        }
        self.free = now + waits + Duration::from_secs_f64(wire);
        self.passed.bytes += (len + HEADERS) as u64;
        self.passed.packets += 1;
        self.passed.waited += waits;
        Some(self.free - now)
    }
}

#[derive(Debug)]
struct NetworkState {
    begun: Instant,
    rng: StdRng,
    config: NetConfig,
    paths: BTreeMap<(IpAddr, IpAddr), NetConfig>,
    cut: BTreeSet<(IpAddr, IpAddr)>,
    hosts: BTreeMap<SocketAddr, Host>,
    uplinks: BTreeMap<IpAddr, Uplink>,
    /// Maps each host that shares another host's LAN and uplink to that other host.
    lans: BTreeMap<IpAddr, IpAddr>,
    /// Longest packet that passes, in bytes.
    mtu: usize,
    /// The public addresses of hosts behind address translation.
    outside: BTreeMap<IpAddr, IpAddr>,
    routers: BTreeMap<IpAddr, Router>,
    /// The number of public addresses given to routers.
    leased: u16,
    /// Packets in flight, ordered by delivery time and then by the order in which they were sent.
    in_flight: BTreeMap<(Instant, u64), (SocketAddr, Packet)>,
    number: u64,
    stats: NetStats,
    trace: Trace,
}

/// A hash of all events. If `POTLUCK_SIM_TRACE` names a file, the events go there too, so that a diff shows where two
/// runs with one seed diverge.
#[derive(Debug)]
struct Trace {
    /// Buffered, because hashing large pieces is much faster.
    hash: BufWriter<blake3::Hasher>,
    lines: Option<BufWriter<File>>,
}

impl Trace {
    fn new() -> Self {
        let lines = std::env::var_os("POTLUCK_SIM_TRACE")
            .map(|path| BufWriter::new(File::create(path).expect("the file that POTLUCK_SIM_TRACE names can be made")));
        Self { hash: BufWriter::with_capacity(HASHED_AT_ONCE, blake3::Hasher::new()), lines }
    }

    fn hash(&mut self, part: &[u8]) -> &mut Self {
        self.hash.write_all(part).expect("a hasher takes everything");
        self
    }

    fn digest(&mut self) -> Digest {
        self.hash.flush().expect("a hasher takes everything");
        Digest(*self.hash.get_ref().finalize().as_bytes())
    }

    fn write(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.write_all(line().as_bytes()).expect("the trace can be written");
        }
    }
}

/// What happened to a packet, as it goes into the trace.
#[derive(Clone, Copy)]
enum PacketOutcome {
    Sent,
    Lost,
    Cut,
    Dropped,
    Duplicated,
    Delivered,
}

impl Network {
    /// A network without hosts, in a runtime with paused time (see [`super::run`]).
    #[must_use]
    pub fn new(seed: u64, config: NetConfig) -> Self {
        let state = NetworkState {
            begun: Instant::now(),
            rng: StdRng::from_seed(seed_of(seed, u64::MAX)),
            config,
            paths: BTreeMap::new(),
            cut: BTreeSet::new(),
            hosts: BTreeMap::new(),
            uplinks: BTreeMap::new(),
            lans: BTreeMap::new(),
            mtu: usize::MAX,
            outside: BTreeMap::new(),
            routers: BTreeMap::new(),
            leased: 0,
            in_flight: BTreeMap::new(),
            number: 0,
            stats: NetStats::default(),
            trace: Trace::new(),
        };
        let network = Self { state: Arc::new(Mutex::new(state)), sooner: Arc::default() };
        tokio::spawn(network.clone().deliver());
        network
    }

    /// A socket for the host `ip`, on [`PORT`]. A second call kills the old socket, as a restart would.
    #[must_use]
    pub fn host(&self, ip: IpAddr) -> (Arc<dyn AsyncUdpSocket>, Arc<dyn quinn::Runtime>) {
        self.host_at(SocketAddr::new(ip, PORT))
    }

    /// [`Network::host`] on any port: several processes on one machine.
    #[must_use]
    pub fn host_at(&self, address: SocketAddr) -> (Arc<dyn AsyncUdpSocket>, Arc<dyn quinn::Runtime>) {
        let mut state = self.state();
        let host = state.hosts.entry(address).or_default();
        *host = Host { generation: host.generation + 1, alive: true, ..Host::default() };
        let socket = SimSocket::new(self.clone(), address, host.generation);
        (Arc::new(socket), Arc::new(SimRuntime))
    }

    /// Switches off the process at `address`: it no longer sends or receives.
    pub fn kill(&self, address: SocketAddr) {
        if let Some(host) = self.state().hosts.get_mut(&address) {
            *host = Host { generation: host.generation, ..Host::default() };
        }
    }

    /// Blocks packets between the two sides, in both directions. Packets in flight still arrive.
    pub fn partition(&self, one: &[IpAddr], other: &[IpAddr]) {
        self.partition_one_way(one, other);
        self.partition_one_way(other, one);
    }

    /// Blocks packets from `from` to `to`, and leaves the other direction alone.
    pub fn partition_one_way(&self, from: &[IpAddr], to: &[IpAddr]) {
        self.state().cut.extend(from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))));
    }

    /// Discards every packet that is in flight or in a receive buffer.
    pub fn drop_all_packets(&self) {
        let mut state = self.state();
        state.in_flight.clear();
        state.hosts.values_mut().for_each(|host| (host.inbox, host.inbox_bytes) = Default::default());
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.state().cut.clear();
    }

    /// Sets the packet loss of every path, 0 to 1.
    pub fn set_loss(&self, loss: f64) {
        let state = &mut *self.state();
        state.paths.values_mut().chain([&mut state.config]).for_each(|way| way.loss = loss);
    }

    /// Configures the path between `one` and `other`, in both directions.
    pub fn set_path(&self, one: IpAddr, other: IpAddr, config: NetConfig) {
        self.state().paths.extend([((one, other), config), ((other, one), config)]);
    }

    /// Limits `host` to sending `rate` bytes per second. Up to `queue` bytes wait; the rest is dropped.
    pub fn limit_uplink(&self, host: IpAddr, rate: u64, queue: u64) {
        self.state().uplinks.insert(host, Uplink { rate, queue, free: Instant::now(), passed: UplinkStats::default() });
    }

    /// Puts `guest` into the LAN of `host`. The path between them is lossless, and they share the host's uplink.
    pub fn join_lan(&self, guest: IpAddr, host: IpAddr) {
        self.set_path(guest, host, NetConfig::perfect());
        self.state().lans.insert(guest, host);
    }

    /// The traffic through a host's uplink since it was limited.
    #[must_use]
    pub fn uplink_stats(&self, host: IpAddr) -> UplinkStats {
        self.state().uplinks.get(&host).map_or_else(UplinkStats::default, |uplink| uplink.passed)
    }

    /// Drops packets with more than `mtu` bytes of UDP payload from now on.
    pub fn limit_packets(&self, mtu: usize) {
        self.state().mtu = mtu;
    }

    /// Gives `host` a new, unused public address without notifying it. Packets to the old address are lost.
    pub fn readdress(&self, host: IpAddr, outside: IpAddr) {
        self.state().outside.insert(host, outside);
    }

    /// Puts a host behind a new router with a fresh address. A mapping expires after `memory` without an outgoing
    /// packet.
    pub fn put_behind_router(&self, host: IpAddr, ports: PortMapping, memory: Duration) {
        let mut state = self.state();
        state.leased += 1;
        let [high, low] = state.leased.to_be_bytes();
        state.outside.insert(host, Ipv4Addr::new(198, 18, high, low).into());
        state.routers.insert(host, Router::new(ports, memory));
    }

    /// Lets a host send from a second port, for `Endpoint::set_knock_sender`.
    pub fn knock_sender(&self, host: IpAddr) -> impl Fn(SocketAddr, &[u8]) + Send + Sync + 'static {
        let network = self.clone();
        let from = SocketAddr::new(host, 1);
        self.state().hosts.insert(from, Host { alive: true, ..Host::default() });
        move |to, packet| network.send(from, 0, to, packet)
    }

    /// Returns the packet counts so far.
    #[must_use]
    pub fn stats(&self) -> NetStats {
        self.state().stats
    }

    /// Adds an event of the scenario to the trace.
    pub fn record(&self, what: &str) {
        let mut state = self.state();
        let now = state.since_begin();
        state.trace.hash(&now.to_le_bytes()).hash(what.as_bytes());
        state.trace.write(|| format!("{now} {what}\n"));
    }

    /// Returns the hash of all events: each packet's time, path, length and outcome, and everything passed to `record`.
    /// Packet contents are left out, because TLS draws its keys from the system.
    #[must_use]
    pub fn trace(&self) -> Digest {
        self.state().trace.digest()
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a packet from a socket.
    fn send(&self, from: SocketAddr, generation: u64, to: SocketAddr, data: &[u8]) {
        let mut state = self.state();
        let first = state.in_flight.keys().next().copied();
        state.send(from, generation, to, data);
        if state.in_flight.keys().next().copied() != first {
            self.sooner.notify_one();
        }
    }

    /// The next packet at a socket.
    fn receive(&self, at: SocketAddr, generation: u64, context: &mut Context<'_>) -> Poll<Packet> {
        let mut state = self.state();
        let Some(host) = state.hosts.get_mut(&at).filter(|host| host.generation == generation) else {
            // The old socket of a restarted process never receives again.
            return Poll::Pending;
        };
        match host.inbox.pop_front() {
            Some(packet) => {
                host.inbox_bytes -= packet.data.len();
                Poll::Ready(packet)
            }
            None => {
                host.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Hands out packets when they are due, as long as the runtime lives.
    async fn deliver(self) {
        loop {
            let due = self.state().in_flight.keys().next().map(|(due, _)| *due);
            let sooner = self.sooner.notified();
            match due {
                None => sooner.await,
                Some(due) if due <= Instant::now() => self.state().deliver_first(),
                Some(due) => tokio::select! {
                    biased;
                    () = sooner => {}
                    () = sleep_until(due) => {}
                },
            }
        }
    }
}

impl NetworkState {
    fn since_begin(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn note(&mut self, fate: PacketOutcome, from: SocketAddr, to: SocketAddr, length: usize) {
        let stats = &mut self.stats;
        let count = match fate {
            PacketOutcome::Sent => &mut stats.sent,
            PacketOutcome::Lost => &mut stats.lost,
            PacketOutcome::Cut => &mut stats.cut,
            PacketOutcome::Dropped => &mut stats.dropped,
            PacketOutcome::Duplicated => &mut stats.duplicated,
            PacketOutcome::Delivered => &mut stats.delivered,
        };
        *count += 1;
        let now = self.since_begin();
        let trace = &mut self.trace;
        trace.hash(&now.to_le_bytes()).hash(&(length as u64).to_le_bytes()).hash(&[fate as u8]);
        for address in [from, to] {
            match address.ip() {
                IpAddr::V4(ip) => trace.hash(&ip.octets()),
                IpAddr::V6(ip) => trace.hash(&ip.octets()),
            };
            trace.hash(&address.port().to_le_bytes());
        }
        trace.write(|| format!("{now} {} {from} {to} {length}\n", fate as u8));
    }

    fn send(&mut self, from: SocketAddr, generation: u64, to: SocketAddr, data: &[u8]) {
        self.note(PacketOutcome::Sent, from, to, data.len());
        if self.hosts.get(&from).is_none_or(|host| !host.alive || host.generation != generation) {
            return self.note(PacketOutcome::Dropped, from, to, data.len());
        }
        let port = self.routers.get_mut(&from.ip()).map_or(from.port(), |router| router.out(from.port(), to));
        let inside = self.inside(to);
        let way = (from.ip(), inside.unwrap_or(to).ip());
        let config = self.paths.get(&way).copied().unwrap_or(self.config);
        // Always draw five numbers, so that one change to a scenario does not shift all later draws.
        let [lost, twice, late, jitter, again] = [(); 5].map(|()| self.rng.random::<f64>());
        if self.cut.contains(&way) {
            return self.note(PacketOutcome::Cut, from, to, data.len());
        }
        let [house, other] = [way.0, way.1].map(|host| *self.lans.get(&host).unwrap_or(&host));
        let waits = match self.uplinks.get_mut(&house).filter(|_| house != other) {
            None => Some(Duration::ZERO),
            Some(link) => link.take(data.len()),
        };
        let (Some(waits), Some(to)) = (waits.filter(|_| data.len() <= self.mtu), inside) else {
            return self.note(PacketOutcome::Dropped, from, to, data.len());
        };
        if lost < config.loss {
            return self.note(PacketOutcome::Lost, from, to, data.len());
        }
        let data = Bytes::copy_from_slice(data);
        let from = SocketAddr::new(self.outside.get(&from.ip()).copied().unwrap_or(from.ip()), port);
        let mut time = waits + config.latency + config.jitter.mul_f64(jitter);
        if late < config.late {
            time += (config.latency * LATE_BY).mul_f64(again);
        }
        if twice < config.duplicate {
            self.note(PacketOutcome::Duplicated, from, to, data.len());
            let later = time + config.latency.mul_f64(again);
            self.schedule(later, to, Packet { from, data: data.clone() });
        }
        self.schedule(time, to, Packet { from, data });
    }

    /// Translates a public address to the host behind it. Returns `None` if that host now has another public address.
    fn inside(&self, to: SocketAddr) -> Option<SocketAddr> {
        match self.outside.iter().find(|(_, outside)| **outside == to.ip()) {
            Some((host, _)) => Some(SocketAddr::new(*host, to.port())),
            None => Some(to).filter(|to| !self.outside.contains_key(&to.ip())),
        }
    }

    fn schedule(&mut self, time: Duration, to: SocketAddr, packet: Packet) {
        self.number += 1;
        self.in_flight.insert((Instant::now() + time, self.number), (to, packet));
    }

    fn deliver_first(&mut self) {
        let Some((_, (to, packet))) = self.in_flight.pop_first() else { return };
        let from = packet.from;
        let length = packet.data.len();
        let port = self.routers.get(&to.ip()).map_or(Some(to.port()), |router| router.let_in(from, to.port()));
        let fate = match port.and_then(|port| self.hosts.get_mut(&SocketAddr::new(to.ip(), port))) {
            Some(host) if host.alive && host.inbox_bytes + length <= INBOX_LIMIT => {
                host.inbox_bytes += length;
                host.inbox.push_back(packet);
                if let Some(reader) = host.reader.take() {
                    reader.wake();
                }
                PacketOutcome::Delivered
            }
            _ => PacketOutcome::Dropped,
        };
        self.note(fate, from, to, length);
    }
}
