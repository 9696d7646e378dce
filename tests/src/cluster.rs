//! A whole cluster in one process on the simulated network: real node code, virtual time, shards in memory.
//!
//! Most simulation tests start from `SimCluster`. Nodes are identified by number, in the order in which they were
//! added. Node 0 is the *founder*: it creates the cluster, and admin requests go to it by default.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::session::Environment;
use potluck_net::EndpointLimits;
use potluck_node::config::{Config, HttpAddress, Settings};
use potluck_node::context::running_ms;
use potluck_node::identity::RUNNING_TIME_FILE;
use potluck_node::membership::gate::OperatorGate;
use potluck_node::membership::join::{join, rejoin};
use potluck_node::node::Node;
use potluck_node::parts::{Bind, OpenStore, Parts};
use potluck_node::store::ShardKey;
use potluck_node::store::segments::SegmentStore;
use potluck_node::store::segments::disk::faults::{Faults, FaultyDisk};
use potluck_node::store::segments::log::segment_name;
use potluck_node::store::segments::table::ShardEntry;
use potluck_node::{WallClock, identity};
use potluck_proto::coding::block_tree::{BLOCK_LEN, block_count};
use potluck_proto::human::{Address, ByteSize, Span};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::invite::{Invitation, InviteToken};
use potluck_proto::member::peer::Peer;
use potluck_proto::node_folder::CLUSTER_KEY;
use potluck_proto::wire::{self, admin, reply, request};
use potluck_sys::executor::Executor;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::sim::{NetConfig, Network, PortMapping, seed_of};

/// The port of every simulated node.
const PORT: u16 = 4701;

/// The wall-clock time at which simulations start. No decision depends on it.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// The file to which a founder's cluster key moves when it is locked. It represents the recovery phrase on paper.
const LOCKED_KEY_FILE: &str = "paper";

/// Polling interval, in virtual time.
const POLL: Duration = Duration::from_millis(250);

/// Capacity of every simulated node, in bytes.
const CAPACITY: u64 = 64 << 30;

/// One node, running or not.
struct Slot {
    folder: PathBuf,
    ip: IpAddr,
    disk: FaultyDisk,
    /// The capacity that the node offers, in bytes.
    capacity: u64,
    /// Stays open while the node is stopped.
    store: Option<Arc<SegmentStore>>,
    node: Option<Node>,
    id: NodeId,
    /// The delay added to each disk operation.
    slow_by_ms: Arc<AtomicU64>,
    /// How far its clock is ahead of the true time.
    ahead_ms: Arc<AtomicI64>,
}

/// A copy of a node's folder and disk.
pub struct NodeImage {
    folder: PathBuf,
    disk: FaultyDisk,
}

impl Slot {
    fn new(folder: PathBuf, ip: IpAddr, disk: FaultyDisk, id: NodeId) -> anyhow::Result<Self> {
        let capacity = CAPACITY;
        let store = Some(open(&disk, CAPACITY)?);
        let slow_by_ms = Arc::default();
        let ahead_ms = Arc::default();
        Ok(Self { folder, ip, disk, capacity, store, node: None, id, slow_by_ms, ahead_ms })
    }

    /// Cuts the power. Unsynced writes may or may not survive.
    fn crash(&mut self) -> anyhow::Result<()> {
        self.store = None;
        self.disk.power_cycle();
        self.store = Some(open(&self.disk, self.capacity)?);
        Ok(())
    }
}

fn open(disk: &FaultyDisk, capacity: u64) -> anyhow::Result<Arc<SegmentStore>> {
    Ok(Arc::new(SegmentStore::simulated(disk.clone(), capacity)?))
}

/// A client's machine on the network of a cluster.
pub struct Device {
    /// The environment for its sessions.
    pub environment: Environment,
    /// Its vault's folder.
    pub folder: VaultFolder,
    /// Its addresses. Each session uses one.
    pub ips: Vec<IpAddr>,
}

/// Nodes on a simulated network.
pub struct SimCluster {
    /// The network, for partitions and loss.
    pub network: Network,
    /// The router, if any, that each node is behind when it joins, by node number.
    pub routers: fn(usize) -> Option<PortMapping>,
    seed: u64,
    folder: tempfile::TempDir,
    slots: Vec<Slot>,
    settings: Settings,
    limits: EndpointLimits,
    hosts: u16,
    disks: u64,
    /// Counts node starts. Each gets its own seed, or a restarted founder would reuse invite secrets.
    starts: u64,
    began: Instant,
}

/// Settings with frequent surveys and short waits, so that virtual minutes suffice.
#[must_use]
pub fn quick() -> Settings {
    Settings {
        http: Some(HttpAddress::Off),
        capacity: Some(ByteSize(CAPACITY)),
        background_budget: Some(ByteSize(1 << 30)),
        repair_lazy_after: Some(Span(Duration::from_secs(2))),
        lost_after: Some(Span(Duration::from_secs(60))),
        survey_interval: Some(Span(Duration::from_secs(5))),
        ..Settings::default()
    }
}

impl SimCluster {
    /// Founds a cluster with one node.
    pub async fn found(network: Network, seed: u64, settings: Settings) -> anyhow::Result<Self> {
        Self::found_within(network, seed, settings, EndpointLimits::node()).await
    }

    /// Like [`SimCluster::found`], with these limits for the nodes' endpoints.
    pub async fn found_within(
        network: Network,
        seed: u64,
        settings: Settings,
        limits: EndpointLimits,
    ) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let mut cluster = Self {
            network,
            routers: |_| None,
            seed,
            folder,
            slots: Vec::new(),
            settings,
            limits,
            hosts: 0,
            disks: 0,
            starts: 0,
            began: Instant::now(),
        };
        let data = cluster.new_folder()?;
        let mut rng = cluster.rng(1);
        let (_, cert) = identity::found(&data, Some("zone-0"), cluster.now_ms(), &mut rng)?;
        let ip = cluster.new_ip();
        let disk = cluster.new_disk();
        cluster.slots.push(Slot::new(data, ip, disk, cert.node())?);
        cluster.start(0).await?;
        Ok(cluster)
    }

    /// Adds nodes, round-robin over `zones` zones, until there are `count`.
    pub async fn grow(&mut self, count: usize, zones: usize) -> anyhow::Result<()> {
        while self.slots.len() < count {
            let number = self.slots.len();
            self.admit(number % zones, (self.routers)(number)).await?;
            self.start(number).await?;
        }
        Ok(())
    }

    /// Adds a node, which does not run yet. Returns its number.
    pub async fn admit(&mut self, zone: usize, router: Option<PortMapping>) -> anyhow::Result<usize> {
        let token = self.invite(false).await?;
        self.admit_with(Invitation::Single(token), zone, router).await
    }

    /// Like [`Self::admit`], but the new node replaces the absent node `former`.
    pub async fn replace(&mut self, former: usize, router: Option<PortMapping>) -> anyhow::Result<usize> {
        let invite =
            admin::Invite { valid_for_s: 60, replaces: self.id(former).0.to_vec().into(), ..Default::default() };
        let token = self.operate(admin::Kind::Invite(invite)).await?.token.parse()?;
        self.admit_with(token, former, router).await
    }

    /// Enables shares, and charges a vault to the share of the member who owns this node.
    pub async fn give_share(&mut self, vault: VaultId, number: usize) -> anyhow::Result<()> {
        let call = admin::Assign { vault: vault.0.to_vec().into(), node: self.id(number).0.to_vec().into() };
        self.operate(admin::Kind::Assign(call)).await?;
        self.operate(admin::Kind::Shares(admin::Shares { on: true })).await.map(drop)
    }

    pub(crate) async fn admit_with(
        &mut self,
        token: Invitation,
        zone: usize,
        router: Option<PortMapping>,
    ) -> anyhow::Result<usize> {
        let number = self.slots.len();
        let data = self.new_folder()?;
        let ip = self.new_ip();
        if let Some(ports) = router {
            self.put_behind_router(ip, ports);
        }
        let mut rng = self.rng(number as u64 + 1);
        let cert = join(&data, token, &format!("zone-{zone}"), &self.bind(ip), &mut rng).await?;
        let disk = self.new_disk();
        self.slots.push(Slot::new(data, ip, disk, cert.node())?);
        Ok(number)
    }

    /// Puts a host behind a new router whose mappings expire soon after a missed keep-alive: 30 s by default.
    pub fn put_behind_router(&self, ip: IpAddr, ports: PortMapping) {
        self.network.put_behind_router(ip, ports, self.limits.keep_alive * 6 / 5);
    }

    /// Gives a stopped node a new address.
    pub fn relocate(&mut self, number: usize) {
        self.slots[number].ip = self.new_ip();
    }

    /// Gives a stopped node the others' current addresses, through an invite.
    pub async fn refresh_addresses(&mut self, number: usize) -> anyhow::Result<()> {
        let token = self.invite(false).await?;
        let slot = &self.slots[number];
        rejoin(&slot.folder, &token, &self.bind(slot.ip)).await?;
        Ok(())
    }

    /// Starts or restarts a node.
    pub async fn start(&mut self, number: usize) -> anyhow::Result<()> {
        let slot = &self.slots[number];
        ensure!(slot.node.is_none(), "node {number} runs already");
        let folder = slot.folder.clone();
        let ip = slot.ip;
        let store = self.store(number).clone();
        let executor = Executor::slow(slot.slow_by_ms.clone());
        let clock = self.clock_ahead(slot.ahead_ms.clone());
        self.starts += 1;
        let seed = self.seed ^ (number as u64) << 32 ^ self.starts << 48;
        let capacity = Some(ByteSize(slot.capacity));
        let settings = Settings { capacity, ..self.settings.clone() };
        self.slots[number].node = Some(self.start_at(folder, ip, store, executor, clock, seed, settings).await?);
        Ok(())
    }

    /// Starts a stopped node with the given store and executor.
    pub async fn start_on(&mut self, number: usize, store: SegmentStore, executor: Executor) -> anyhow::Result<()> {
        let slot = &mut self.slots[number];
        let store = Arc::new(store);
        slot.store = Some(store.clone());
        let folder = slot.folder.clone();
        let ip = slot.ip;
        let seed = self.seed ^ (number as u64) << 32 ^ 0xfa << 56;
        let node = self.start_at(folder, ip, store, executor, self.clock(), seed, self.settings.clone()).await?;
        self.slots[number].node = Some(node);
        Ok(())
    }

    /// Changes the settings of the nodes that start from now on.
    pub fn configure(&mut self, settings: Settings) {
        self.settings = settings;
    }

    /// Delays each of a node's disk operations from now on.
    pub fn slow_down(&self, number: usize, by: Duration) {
        self.slots[number].slow_by_ms.store(by.as_millis() as u64, Ordering::Relaxed);
    }

    /// Sets a node's clock ahead of the true time.
    pub fn set_clock(&self, number: usize, ahead_ms: i64) {
        self.slots[number].ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }

    /// Sets a stopped node's capacity, in bytes.
    ///
    /// # Panics
    ///
    /// If its store does not open again.
    pub fn offer(&mut self, number: usize, capacity: u64) {
        self.slots[number].capacity = capacity;
        self.crash(number);
    }

    /// Changes a running node's capacity. Returns false if the node is stopped, or needs a restart for the change.
    pub(crate) async fn offer_while_running(&mut self, number: usize, bytes: u64) -> bool {
        let runs = self.slots[number].node.is_some();
        let is_taken = runs && self.operate_at(number, admin::Kind::Offer(admin::Offer { bytes })).await.is_ok();
        if is_taken {
            self.slots[number].capacity = bytes;
        }
        is_taken
    }

    /// Fills up a node's disk.
    pub fn fill(&self, number: usize) {
        self.slots[number].disk.fill();
    }

    /// Simulates other files that leave the node only `left` bytes of its disk. `None` restores the full size.
    pub(crate) fn limit_disk(&self, number: usize, left: Option<u64>) {
        self.slots[number].disk.resize(left.unwrap_or(2 * CAPACITY));
    }

    #[expect(clippy::too_many_arguments, reason = "each argument differs between starts")]
    async fn start_at(
        &self,
        folder: PathBuf,
        ip: IpAddr,
        store: Arc<SegmentStore>,
        executor: Executor,
        clock: WallClock,
        seed: u64,
        settings: Settings,
    ) -> anyhow::Result<Node> {
        let address = SocketAddr::new(ip, PORT);
        let settings = Settings { listen: Some(address), advertise: Some(vec![Address::Numeric(address)]), ..settings };
        let config: Config = settings.finish(folder)?;
        let open: OpenStore = Arc::new(move |_, _, _| Ok(store.clone()));
        let parts =
            Parts { bind: self.bind(ip), store: open, executor, clock, seed: Some(seed), limits: self.limits.clone() };
        Ok(Node::start(config, parts).await?)
    }

    /// A copy of a node's data folder and log as they are now.
    pub fn copy_of(&self, number: usize) -> anyhow::Result<NodeImage> {
        let folder = self.new_folder()?;
        copy_files(&self.slots[number].folder, &folder)?;
        Ok(NodeImage { folder, disk: self.slots[number].disk.copy() })
    }

    /// Runs a second process from a copy, on a new host.
    pub async fn start_copy(&mut self, copy: NodeImage) -> anyhow::Result<Node> {
        let ip = self.new_ip();
        let store = open(&copy.disk, CAPACITY)?;
        let seed = self.seed ^ 0xc0 << 56;
        let executor = Executor::inline();
        let settings = self.settings.clone();
        self.start_at(copy.folder, ip, store, executor, self.clock(), seed, settings).await
    }

    /// Replaces a stopped node's folder and disk with a copy.
    pub fn restore(&mut self, number: usize, copy: NodeImage) -> anyhow::Result<()> {
        let slot = &mut self.slots[number];
        (slot.folder, slot.disk) = (copy.folder, copy.disk);
        slot.store = Some(open(&slot.disk, slot.capacity)?);
        Ok(())
    }

    /// Kills a node as a power cut would.
    ///
    /// # Panics
    ///
    /// If its store does not open again.
    pub async fn kill(&mut self, number: usize) {
        if let Some(node) = self.slots[number].node.take() {
            self.network.kill(SocketAddr::new(self.slots[number].ip, PORT));
            node.kill().await;
            self.crash(number);
        }
    }

    fn crash(&mut self, number: usize) {
        self.slots[number].crash().expect("a store opens after a crash");
    }

    /// Kills a node and wipes its store.
    ///
    /// # Panics
    ///
    /// If an empty store does not open.
    pub async fn destroy(&mut self, number: usize) {
        self.kill(number).await;
        self.slots[number].disk = self.new_disk();
        self.crash(number);
    }

    /// Stops a node cleanly, then cuts the power, which must lose nothing.
    ///
    /// # Panics
    ///
    /// If its store does not open again.
    pub async fn stop(&mut self, number: usize) {
        if let Some(node) = self.slots[number].node.take() {
            node.stop().await;
            self.crash(number);
        }
    }

    /// The number of nodes, running or not.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Always false: a cluster has its founder.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// A running node.
    #[must_use]
    pub fn node(&self, number: usize) -> Option<&Node> {
        self.slots[number].node.as_ref()
    }

    /// A node's id.
    #[must_use]
    pub fn id(&self, number: usize) -> NodeId {
        self.slots[number].id
    }

    /// A node's address on the network.
    #[must_use]
    pub fn ip(&self, number: usize) -> IpAddr {
        self.slots[number].ip
    }

    /// A node's store, whether or not the node runs.
    #[must_use]
    ///
    /// # Panics
    ///
    /// Never: it is open between any two calls.
    pub fn store(&self, number: usize) -> &Arc<SegmentStore> {
        self.slots[number].store.as_ref().expect("an open store")
    }

    /// A node's disk.
    #[must_use]
    pub fn disk(&self, number: usize) -> &FaultyDisk {
        &self.slots[number].disk
    }

    /// Corrupts every block of a shard on a node's disk, so that nothing can be salvaged. Returns false if it is
    /// missing.
    pub fn damage(&self, number: usize, key: ShardKey) -> bool {
        let entry = self.store(number).with_table(|table| table.entry(&key));
        entry.is_some_and(|entry| (0..block_count(entry.info.len.into())).all(|row| self.damage_row(number, key, row)))
    }

    /// Corrupts a shard's block in one row. Returns false if the shard is missing.
    pub fn damage_row(&self, number: usize, key: ShardKey, row: u64) -> bool {
        self.flip_byte(number, key, |entry| entry.payload_at() + row * BLOCK_LEN as u64)
    }

    /// Corrupts the middle byte of a shard's record. For a short shard, that byte is in the headers. Returns false if
    /// the shard is missing.
    pub fn damage_one_byte(&self, number: usize, key: ShardKey) -> bool {
        self.flip_byte(number, key, |entry| entry.record_len() / 2)
    }

    fn flip_byte(&self, number: usize, key: ShardKey, offset: impl FnOnce(&ShardEntry) -> u64) -> bool {
        let Some(entry) = self.store(number).with_table(|table| table.entry(&key)) else { return false };
        self.slots[number]
            .disk
            .corrupt_byte(&segment_name(entry.location.segment), entry.location.offset + offset(&entry))
    }

    /// All running nodes.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.slots.iter().filter_map(|slot| slot.node.as_ref())
    }

    /// Makes an invite as the founder's operator does.
    pub async fn invite(&mut self, vault: bool) -> anyhow::Result<InviteToken> {
        let invite = admin::Invite { vault, valid_for_s: 86_400, ..Default::default() };
        Ok(self.operate(admin::Kind::Invite(invite)).await?.token.parse()?)
    }

    /// Sets a vault's quota as the founder's operator, and returns the reply's text.
    pub async fn set_quota(&mut self, vault: VaultId, bytes: u64) -> anyhow::Result<String> {
        let vault = bytes::Bytes::copy_from_slice(vault.as_bytes());
        Ok(self.operate(admin::Kind::Quota(admin::Quota { vault, bytes })).await?.text)
    }

    /// Ends a vault as the founder's operator, or withdraws the end if `ends` is false.
    pub async fn end_vault(&mut self, vault: VaultId, ends: bool) -> anyhow::Result<()> {
        let call = admin::Vault { vault: bytes::Bytes::copy_from_slice(vault.as_bytes()) };
        self.operate(if ends { admin::Kind::End(call) } else { admin::Kind::Keep(call) }).await.map(|_| ())
    }

    /// Restarts these nodes with `by` added to their running time.
    pub async fn age(&mut self, numbers: &[usize], by: Duration) -> anyhow::Result<()> {
        for number in numbers.iter().copied() {
            self.stop(number).await;
            let folder = &self.slots[number].folder;
            let running = running_ms(folder)? + by.as_millis() as u64;
            std::fs::write(folder.join(RUNNING_TIME_FILE), running.to_le_bytes())?;
            self.start(number).await?;
        }
        self.settled(Duration::from_secs(300)).await
    }

    /// Evicts a node as the founder's operator does.
    pub async fn evict(&mut self, number: usize) -> anyhow::Result<()> {
        let node = bytes::Bytes::copy_from_slice(self.id(number).as_bytes());
        self.operate(admin::Kind::Evict(admin::State { node })).await.map(|_| ())
    }

    /// Declares a node lost as the founder's operator does.
    pub async fn declare_lost(&mut self, number: usize) -> anyhow::Result<()> {
        let node = bytes::Bytes::copy_from_slice(self.id(number).as_bytes());
        self.operate(admin::Kind::Lost(admin::State { node })).await.map(|_| ())
    }

    /// Makes a node a delegate, which can invite without the cluster's recovery phrase. If the node is the founder, its
    /// cluster key is also locked away.
    pub async fn delegate(&mut self, number: usize) -> anyhow::Result<()> {
        self.operate(admin::Kind::Delegate(admin::State { node: self.id(number).0.to_vec().into() })).await?;
        if number == 0 {
            let folder = &self.slots[0].folder;
            std::fs::rename(folder.join(CLUSTER_KEY), folder.join(LOCKED_KEY_FILE))?;
            std::fs::write(folder.join("cluster.locked"), "")?;
        }
        let knows = |node: &Node| node.membership().view().table.delegations().permission(&self.id(number)).is_some();
        self.until("all know of the delegate", Duration::from_secs(300), |cluster| cluster.running().all(knows)).await
    }

    /// As [`Self::admit`], by a delegate's invite.
    pub async fn admit_by(&mut self, delegate: usize, zone: usize) -> anyhow::Result<usize> {
        let invite = admin::Kind::Invite(admin::Invite { valid_for_s: 60, ..Default::default() });
        let token = self.operate_at(delegate, invite).await?.token.parse()?;
        self.admit_with(token, zone, None).await
    }

    /// Sends an admin request to the founder, as an operator who has the cluster's recovery phrase.
    pub async fn operate(&mut self, kind: admin::Kind) -> anyhow::Result<wire::AdminReply> {
        self.operate_at(0, kind).await
    }

    pub(crate) async fn operate_at(&mut self, number: usize, kind: admin::Kind) -> anyhow::Result<wire::AdminReply> {
        self.operate_with_cluster_key(number, number, kind).await
    }

    /// Sends an admin request to a node, with the locked-away cluster key of the node `holder`. Only the founder has
    /// one.
    pub(crate) async fn operate_with_cluster_key(
        &mut self,
        number: usize,
        holder: usize,
        kind: admin::Kind,
    ) -> anyhow::Result<wire::AdminReply> {
        let founder = &self.slots[number];
        let cluster_key = std::fs::read(self.slots[holder].folder.join(LOCKED_KEY_FILE)).unwrap_or_default().into();
        let (key, cert) = identity::read_credentials(&founder.folder)?;
        let peer = Peer { key: cert.node().into(), addresses: vec![SocketAddr::new(founder.ip, PORT)] };
        let ip = self.new_ip();
        // The operator works on the node's own host, so the path is lossless.
        self.network.set_path(ip, self.slots[number].ip, NetConfig::perfect());
        let endpoint = (self.bind(ip))(&key, Arc::new(OperatorGate { cert }), EndpointLimits::client())?;
        let call = request::Kind::Admin(wire::Admin { kind: Some(kind), cluster_key });
        let answer = endpoint.call(&peer, call, Vec::new(), Duration::from_secs(30)).await;
        endpoint.close(Duration::from_secs(1)).await;
        match answer.context("the node refuses its operator")?.0 {
            reply::Kind::Admin(reply) => Ok(reply),
            _ => bail!("another kind of answer"),
        }
    }

    /// Waits, in virtual time, until `condition` holds.
    pub async fn until(&self, what: &str, limit: Duration, condition: impl Fn(&Self) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        while !condition(self) {
            ensure!(Instant::now() < deadline, "seed {}: not within {limit:?}: {what}", self.seed);
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until every running node sees exactly the running nodes as up.
    pub async fn settled(&self, limit: Duration) -> anyhow::Result<()> {
        let waited = self
            .until("all nodes know which are running", limit, |cluster| cluster.wrong_liveness_views().is_empty())
            .await;
        waited.with_context(|| self.wrong_liveness_views().join("; "))
    }

    /// Lists each case in which a running node is wrong about whether another is up.
    #[must_use]
    pub fn wrong_liveness_views(&self) -> Vec<String> {
        let mut mistaken = Vec::new();
        for (number, slot) in self.slots.iter().enumerate() {
            let Some(node) = &slot.node else { continue };
            let view = node.membership().view();
            for (other, other_slot) in self.slots.iter().enumerate() {
                match (other_slot.node.is_some(), view.is_up(&other_slot.id)) {
                    (true, false) => mistaken.push(format!("{number} sees {other} as down")),
                    (false, true) => mistaken.push(format!("{number} sees {other} as up")),
                    _ => {}
                }
            }
        }
        mistaken
    }

    /// Makes endpoints on the host `ip`.
    #[must_use]
    pub fn bind(&self, ip: IpAddr) -> Bind {
        let network = self.network.clone();
        let seed = self.seed;
        Arc::new(move |key, gate, limits| {
            let (socket, runtime) = network.host_at(SocketAddr::new(ip, PORT));
            let number = u64::from(u32::from_be_bytes(match ip {
                IpAddr::V4(ip) => ip.octets(),
                IpAddr::V6(_) => [0; 4],
            }));
            potluck_net::Endpoint::with_socket(socket, runtime, Some(seed_of(seed, number)), key, gate, limits)
                .inspect(|endpoint| endpoint.set_knock_sender(network.knock_sender(ip)))
        })
    }

    /// A client's machine. `number` seeds the keys of its sessions.
    pub fn device(&mut self, number: u64) -> anyhow::Result<Device> {
        /// A session binds once for each key that it uses, and two endpoints cannot share an address.
        const ADDRESSES: usize = 4;
        let ips: Vec<IpAddr> = (0..ADDRESSES).map(|_| self.new_ip()).collect();
        let binds: Vec<Bind> = ips.iter().map(|ip| self.bind(*ip)).collect();
        let next = Arc::new(AtomicUsize::new(0));
        let bind: potluck_engine::session::BindEndpoint = Arc::new(move |key, gate, limits| {
            let turn = next.fetch_add(1, Ordering::Relaxed);
            (binds[turn % ADDRESSES])(key, gate, limits)
        });
        let clock = self.clock();
        let seed = Some(self.seed + number);
        let executor = Executor::inline();
        let environment =
            Environment { bind, executor, clock, seed, speed: Default::default(), node: None, brief: false };
        let folder = Home::at(self.new_folder()?).vault("default")?;
        Ok(Device { environment, folder, ips })
    }

    /// An address that was never used.
    pub fn new_ip(&mut self) -> IpAddr {
        self.hosts += 1;
        let [high, low] = self.hosts.to_be_bytes();
        Ipv4Addr::new(10, 0, high, low).into()
    }

    /// The simulated time of day.
    #[must_use]
    pub fn clock(&self) -> WallClock {
        self.clock_ahead(Arc::default())
    }

    fn clock_ahead(&self, by_ms: Arc<AtomicI64>) -> WallClock {
        let began = self.began;
        Arc::new(move || {
            let now = EPOCH_MS + began.elapsed().as_millis() as u64;
            now.saturating_add_signed(by_ms.load(Ordering::Relaxed))
        })
    }

    /// A new temporary folder, removed with the cluster.
    pub fn new_folder(&self) -> anyhow::Result<PathBuf> {
        let folder = self.folder.path().join(format!("{}", std::fs::read_dir(self.folder.path())?.count()));
        std::fs::create_dir(&folder)?;
        Ok(folder)
    }

    fn new_disk(&mut self) -> FaultyDisk {
        self.disks += 1;
        FaultyDisk::new(self.seed ^ self.disks << 40, 2 * CAPACITY, Faults::default())
    }

    fn rng(&self, number: u64) -> StdRng {
        StdRng::from_seed(seed_of(self.seed, 1_000_000 + number))
    }

    fn now_ms(&self) -> u64 {
        (self.clock())()
    }
}

fn copy_files(from: &Path, to: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            std::fs::create_dir(&target)?;
            copy_files(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}
