//! A minimal client for simulation tests: it puts and reads erasure-coded stripes of random bytes, without trees or
//! commits.
//!
//! For tests below the vault's tree. Reads are compared byte by byte, and an independent checker counts the shards that
//! are really on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use potluck_engine::cluster::gate::ClientGate;
use potluck_engine::cluster::{Cluster, ClusterOptions, join};
use potluck_net::EndpointLimits;
use potluck_node::config::Settings;
use potluck_node::metrics::Metrics;
use potluck_node::store::{ShardKey, ShardState};
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::coding::codec::Codec;
use potluck_proto::human::Span;
use potluck_proto::id::{Digest, NodeId, StripeId};
use potluck_proto::key::SecretKey;
use potluck_proto::stripe::{Scheme, SignedHeader, StripeHeader, shard_len};
use potluck_sys::executor::Executor;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::cluster::{SimCluster, quick};
use crate::sim::{self, Network};

/// A device of a new vault, connected to the cluster.
pub struct StripeClient {
    /// Its access to the cluster.
    pub cluster: Cluster,
    /// The device's key.
    pub device_key: SecretKey,
    /// The device's certificate.
    pub device: DeviceCert,
    rng: StdRng,
    /// The contents of every stripe put so far.
    pub put: BTreeMap<StripeId, Vec<u8>>,
}

impl StripeClient {
    /// Redeems an invite for a new vault on the simulated cluster, and connects as its device.
    pub async fn admitted(sim: &mut SimCluster, seed: u64) -> anyhow::Result<Self> {
        let token = sim.invite(true).await?;
        let mut rng = StdRng::seed_from_u64(seed);
        let vault_key = SecretKey::generate(&mut rng);
        let ip = sim.new_ip();
        let gate = std::sync::Arc::new(ClientGate::anonymous(token.cluster));
        let endpoint = (sim.bind(ip))(&vault_key, gate, EndpointLimits::client())?;
        let (cert, table) = join::redeem_vault(&endpoint, &(&token).into(), (sim.clock())()).await?;
        endpoint.close(Duration::from_secs(1)).await;
        let device_key = SecretKey::generate(&mut rng);
        let device = DeviceCert::issue(&vault_key, device_key.public().into(), Rights::ALL, 0, 0);
        let ip = sim.new_ip();
        let gate = std::sync::Arc::new(ClientGate::device(token.cluster, device.clone(), cert));
        let endpoint = (sim.bind(ip))(&device_key, gate, EndpointLimits::client())?;
        let cluster = Cluster::new(ClusterOptions {
            endpoint,
            executor: Executor::inline(),
            cluster: token.cluster,
            table,
            rng: StdRng::seed_from_u64(seed + 1),
            download_limit: None,
        });
        cluster.connect().await?;
        Ok(Self { cluster, device_key, device, rng, put: BTreeMap::new() })
    }

    /// Random bytes, coded and signed.
    pub fn stripe(&mut self, scheme: Scheme, len: usize) -> anyhow::Result<(SignedHeader, Vec<Bytes>, Vec<u8>)> {
        let mut content = vec![0; len];
        sim::fill(&mut self.rng, &mut content);
        let shard = shard_len(len, scheme.k());
        let mut data = content.clone();
        data.resize(shard * scheme.k(), 0);
        let mut parity = vec![0; shard * scheme.m()];
        Codec::new(scheme).encode(&data, &mut parity)?;
        let shards: Vec<Bytes> = data.chunks(shard).chain(parity.chunks(shard)).map(Bytes::copy_from_slice).collect();
        let header = StripeHeader {
            vault: self.device.vault(),
            device: self.device.clone(),
            born: 0,
            created_ms: 0,
            scheme,
            shard_len: shard as u32,
            data_len: len as u32,
            shards: shards.iter().map(|shard| Digest::of(shard)).collect(),
        };
        Ok((header.sign(&self.device_key), shards, content))
    }

    /// Puts a stripe of random bytes, and remembers it.
    pub async fn put(
        &mut self,
        scheme: Scheme,
        len: usize,
    ) -> anyhow::Result<(StripeId, potluck_engine::cluster::StripePlacement)> {
        let (header, shards, content) = self.stripe(scheme, len)?;
        let placed = self.cluster.writer().put_stripe(&header, shards, 0).await?;
        self.put.insert(header.id(), content);
        Ok((header.id(), placed))
    }

    /// Reads every stripe back and compares it.
    pub async fn read_all(&self) -> anyhow::Result<()> {
        for (stripe, content) in &self.put {
            let read = self.cluster.reader().read(*stripe, 0..content.len() as u64).await;
            let read = read.with_context(|| format!("stripe {} cannot be read", stripe.short()))?;
            ensure!(read[..] == content[..], "stripe {} returns wrong bytes", stripe.short());
        }
        Ok(())
    }
}

/// A cluster of `count` nodes in `zones` zones, and a writer. Panics on failure.
pub async fn ready(
    network: Network,
    seed: u64,
    count: usize,
    zones: usize,
    settings: Settings,
) -> (SimCluster, StripeClient) {
    let mut cluster = SimCluster::found(network, seed, settings).await.unwrap();
    cluster.grow(count, zones).await.unwrap();
    cluster.settled(Duration::from_secs(60)).await.unwrap();
    let writer = StripeClient::admitted(&mut cluster, seed).await.unwrap();
    (cluster, writer)
}

/// Destroys `lost` of ten nodes at once and declares them lost. Returns the bytes that repair read, the bytes that it
/// rebuilt, and the minimum to read: k shards of each affected stripe.
pub async fn repair_reads(network: Network, seed: u64, scheme: Scheme, lost: usize) -> anyhow::Result<[u64; 3]> {
    const LEN: usize = 100_000;
    let patience = Some(Span(Duration::from_secs(60)));
    let settings = Settings { repair_lazy_after: patience, lost_after: patience, ..quick() };
    let mut sim = SimCluster::found(network, seed, settings).await?;
    sim.grow(10, 10).await?;
    sim.settled(Duration::from_secs(60)).await?;
    let mut writer = StripeClient::admitted(&mut sim, seed).await?;
    for _ in 0..60 {
        writer.put(scheme, LEN).await?;
    }
    let doomed = 1..=lost;
    let lacks = |stripe: &&StripeId| doomed.clone().any(|number| !sim.store(number).shards_of(stripe).is_empty());
    let lacking = writer.put.keys().filter(lacks).count();
    for number in doomed.clone() {
        sim.destroy(number).await;
    }
    let noticed = |sim: &SimCluster| {
        sim.node(0).is_some_and(|node| doomed.clone().all(|number| !node.membership().view().is_up(&sim.id(number))))
    };
    sim.until("the founder notices the absence", Duration::from_secs(60), noticed).await?;
    for number in doomed {
        sim.declare_lost(number).await?;
    }
    let all = |sim: &SimCluster| writer.put.keys().all(|stripe| whole(sim, stripe, scheme));
    sim.until("every stripe is whole", Duration::from_secs(3600), all).await?;
    let sum = |of: fn(&Metrics) -> u64| sim.running().map(|node| of(node.metrics())).sum();
    let least = lacking * scheme.k() * shard_len(LEN, scheme.k());
    Ok([sum(|metrics| metrics.repair_read_bytes.get()), sum(|metrics| metrics.repaired_bytes.get()), least as u64])
}

/// The running nodes that hold each index of a stripe, verified by reading and hashing.
pub fn verified_indices(sim: &SimCluster, stripe: &StripeId) -> anyhow::Result<BTreeMap<usize, BTreeSet<NodeId>>> {
    let mut found: BTreeMap<usize, BTreeSet<NodeId>> = BTreeMap::new();
    for number in (0..sim.len()).filter(|number| sim.node(*number).is_some()) {
        let store = sim.store(number);
        for held in store.shards_of(stripe) {
            let key = ShardKey { stripe: *stripe, index: held.index };
            if held.state == ShardState::Live && store.verify(key).is_ok() {
                found.entry(held.index).or_default().insert(sim.id(number));
            }
        }
    }
    Ok(found)
}

/// The running nodes that list each index of a stripe as live, unverified.
pub fn listed_indices(sim: &SimCluster, stripe: &StripeId) -> BTreeMap<usize, BTreeSet<NodeId>> {
    let mut told: BTreeMap<usize, BTreeSet<NodeId>> = BTreeMap::new();
    for number in (0..sim.len()).filter(|number| sim.node(*number).is_some()) {
        for held in sim.store(number).shards_of(stripe).iter().filter(|held| held.state == ShardState::Live) {
            told.entry(held.index).or_default().insert(sim.id(number));
        }
    }
    told
}

/// Whether `n` different indices are on `n` different running nodes.
pub fn whole(sim: &SimCluster, stripe: &StripeId, scheme: Scheme) -> bool {
    // Hash only if the cheap check passes.
    spread(&listed_indices(sim, stripe), scheme)
        && verified_indices(sim, stripe).is_ok_and(|found| spread(&found, scheme))
}

fn spread(found: &BTreeMap<usize, BTreeSet<NodeId>>, scheme: Scheme) -> bool {
    // Repair aims for one index per node, and then these two counts imply a matching.
    let nodes: BTreeSet<NodeId> = found.values().flatten().copied().collect();
    found.len() == scheme.n() && nodes.len() >= scheme.n()
}
