//! Measures the cost of jobs on a vault of realistic size (a *family's* photo archive), in virtual time.
//!
//! Five nodes run in five homes, with slow uplinks and spinning disks. The nodes and the client are the real code, and
//! every read and transfer takes its full simulated time, but the existing data is synthetic (see `archive` and
//! `hollow`). The laptop has its own connection, and shares a LAN with no node. As after `join`, a nightly device backs
//! up, and the owner's locked key does everything else. The nodes' surveys and scrubs are effectively disabled.

#![allow(clippy::unwrap_used, reason = "a test harness")]

mod archive;
mod copying;
pub mod full_cluster;
pub mod generated;
pub mod heap;
mod jobs;
mod spinning;
mod synthetic;
mod vanishing;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::{Environment, Session, SnapshotDraft};
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::pack;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_engine::vault::tree::Root;
use potluck_net::Endpoint;
use potluck_node::config::{HttpAddress, Settings};
use potluck_node::store::segments::disk::{Disk, DiskFile, FolderDisk};
use potluck_node::store::segments::format::SegmentHeader;
use potluck_node::store::segments::log::{segment_name, segment_number};
use potluck_node::store::segments::{SegmentStore, StoreOptions};
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::stripe::Scheme;
use potluck_proto::sync::Mutex;
use potluck_sys::executor::Executor;
use tokio::time::Instant;

use self::archive::Archive;
pub use self::archive::ChunkListPlacement;
use self::spinning::{DiskHead, SpinningDisk};
use self::synthetic::{SyntheticSegment, SyntheticStripe};
use crate::cluster::{Device, SimCluster};
use crate::homes::UPLINK;
use crate::locks::FixedFolder;
use crate::sim::Network;

/// Files in the vault at its full size.
pub const FILES: u64 = 2_000_000;

/// Five uplinks of 20 Mbit/s add up to the laptop's downlink of 100 Mbit/s.
const HOMES: usize = 5;
const SNAPSHOTS: usize = 30;
const CAPACITY: u64 = 8_000_000_000_000;
const SHARDS_IN_SEGMENT: usize = 80;

/// The bytes of shards that the weekly sample reads.
const SAMPLE_BYTES: f64 = 200e6;

const HOST: &str = "laptop";
const DAY_MS: u64 = 86_400_000;

/// The measured cost of a job.
#[derive(Debug, Clone, Copy, Default)]
pub struct JobCost {
    /// The laptop's calls to nodes, of any kind.
    pub requests: u64,
    /// The calls among `requests` that read a shard or its header.
    pub reads: u64,
    /// Bytes of the calls and their answers.
    pub bytes: u64,
    /// Seeks on all nodes.
    pub seeks: u64,
    /// The heap's greatest growth in bytes, the nodes' included; 0 without [`heap::CountingAllocator`].
    pub memory: u64,
    /// Virtual time, which excludes the CPU and the laptop's disk.
    pub time: Duration,
    /// Real time of the whole simulation: an upper bound of what the laptop's processor and disk would add.
    pub real_time: Duration,
}

/// The cluster, the laptop and the vault under test.
pub struct LargeVault {
    cluster: SimCluster,
    heads: Vec<Arc<DiskHead>>,
    laptop: Laptop,
    /// The synthetic stripes with which the nodes were loaded.
    stripes: Vec<Arc<SyntheticStripe>>,
    /// The folder that the nightly device backs up.
    pictures: PathBuf,
    _home: FixedFolder,
    /// A snapshot tree with the same number of files. They are empty, so restoring them reads no data.
    notes: Root,
    /// The start time of the weekly maintenance, which also seeds its sample.
    week_ms: u64,
}

struct Laptop {
    environment: Environment,
    uplink: IpAddr,
    owner: VaultFolder,
    /// The endpoints of all sessions since the last measurement.
    endpoints: Arc<Mutex<Vec<Endpoint>>>,
    sessions: AtomicU64,
}

impl Laptop {
    fn new(cluster: &mut SimCluster) -> Result<Self> {
        let Device { mut environment, folder: owner, ips } = cluster.device(1_000)?;
        ips.iter().for_each(|ip| cluster.network.join_lan(*ip, ips[0]));
        let bind = environment.bind.clone();
        let endpoints = Arc::<Mutex<Vec<Endpoint>>>::default();
        let all = endpoints.clone();
        environment.bind =
            Arc::new(move |key, gate, limits| bind(key, gate, limits).inspect(|new| all.lock().push(new.clone())));
        Ok(Self { environment, uplink: ips[0], owner, endpoints, sessions: AtomicU64::new(0) })
    }

    fn environment(&self) -> Environment {
        let number = self.sessions.fetch_add(1, Ordering::Relaxed);
        Environment { seed: self.environment.seed.map(|seed| seed + (number << 16)), ..self.environment.clone() }
    }

    fn nightly(&self) -> VaultFolder {
        self.owner.nightly_home().vault("default").unwrap()
    }

    async fn open(&self, folder: VaultFolder) -> Result<Session> {
        Ok(Session::open(&self.environment(), folder, None).await?)
    }
}

impl LargeVault {
    /// Builds a vault with `files` files, a multiple of 1,000. The laptop has never read or written any of it.
    pub async fn new(network: Network, seed: u64, files: u64, lists: ChunkListPlacement) -> Result<Self> {
        network.limit_packets(1472);
        let quiet = Settings { http: Some(HttpAddress::Off), ..Settings::default() };
        let mut cluster = SimCluster::found(network, seed, quiet.clone()).await?;
        cluster.grow(HOMES, HOMES).await?;
        cluster.settled(Duration::from_secs(60)).await?;
        let laptop = Laptop::new(&mut cluster)?;
        let token = cluster.invite(true).await?;
        let scheme = Scheme::new(3, 2)?;
        let (owner, sheet) =
            Session::create(&laptop.environment(), laptop.owner.clone(), &token, Protection::Bare, Some(scheme))
                .await?;
        let home = FixedFolder::take(&format!("family-{seed}-{files}-{lists:?}"))?;
        let pictures = home.path().join("pictures");
        let week_ms = owner.now_ms() + 7 * DAY_MS;

        let key = sheet.secret.device("the archive's author");
        let cert = DeviceCert::issue(&sheet.secret.signing(), key.public().into(), Rights::ALL, 0, 0);
        let share = SAMPLE_BYTES / (archive::bytes_of(files) * scheme.n() as u64 / scheme.k() as u64) as f64;
        let writer = pack::StripeSigner { cert, key, live_set_number: 0 };
        let mut archive = Archive::new(sheet.secret.keys(), writer, scheme, lists, (share, week_ms));
        let roots = archive.write(&pictures, files, SNAPSHOTS).await?;
        let notes = archive.notes(files).await?;

        owner.access().lock(Protection::Bare).await?;
        let token = owner.devices().add_nightly().await?;
        owner.close().await;
        let year = Some(Span(Duration::from_secs(365 * 86_400)));
        let capacity = Some(ByteSize(CAPACITY));
        cluster.configure(Settings { capacity, survey_interval: year, scrub_time: year, ..quiet });
        let heads = load(&mut cluster, &archive.stripes).await?;
        let stripes = std::mem::take(&mut archive.stripes);
        drop(archive);

        let family = Self { cluster, heads, laptop, stripes, pictures, _home: home, notes, week_ms };
        let (nightly, _) =
            Session::join_vault(&family.laptop.environment(), family.laptop.nightly(), &token, Protection::Bare)
                .await?;
        family.commit(&nightly, roots).await?;
        nightly.close().await;
        (0..HOMES).for_each(|home| family.cluster.network.limit_uplink(family.cluster.ip(home), UPLINK, UPLINK / 10));
        family.cluster.network.limit_uplink(family.laptop.uplink, UPLINK, UPLINK / 10);
        Ok(family)
    }

    async fn commit(&self, nightly: &Session, roots: Vec<Root>) -> Result<()> {
        let mut writer = nightly.writer().await?;
        for (night, files) in roots.into_iter().enumerate() {
            let snapshot = Snapshot {
                files,
                time_ms: nightly.now_ms() - (SNAPSHOTS - night) as u64 * DAY_MS,
                host: HOST.into(),
                device: Some(nightly.device()),
                paths: vec![self.pictures.display().to_string().into()],
                complete: true,
                ..Snapshot::default()
            };
            writer.save_snapshot(&mut SnapshotDraft::based_on(Some(&snapshot)), snapshot, None).await?;
        }
        Ok(writer.commit().await.map(drop)?)
    }

    /// Returns the size of the laptop's local folder for the vault, in bytes.
    pub fn local_bytes(&self) -> Result<u64> {
        bytes_in(self.laptop.owner.path())
    }

    /// Returns the number of shard reads that all nodes have served so far.
    fn reads(&self) -> u64 {
        let pages = self.cluster.running().map(|node| node.metrics().text(Duration::ZERO, Duration::ZERO));
        let all = pages.collect::<String>();
        let lines = all.lines().filter(|line| line.starts_with("potluck_requests_total{call=\"get_shard\""));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
    }

    async fn measure<T>(&self, job: impl Future<Output = Result<T>>) -> Result<(JobCost, T)> {
        let seeks = || self.heads.iter().map(|head| head.seeks.load(Ordering::Relaxed)).sum::<u64>();
        self.laptop.endpoints.lock().clear();
        let began = Instant::now();
        let really_began = std::time::Instant::now();
        let before = seeks();
        let read = self.reads();
        heap::begin();
        let result = potluck_engine::os::simulated::on(HOST.into(), Box::pin(job)).await;
        let memory = heap::end();
        let time = began.elapsed();
        let real_time = really_began.elapsed();
        let mut cost = JobCost {
            reads: self.reads() - read,
            seeks: seeks() - before,
            memory,
            time,
            real_time,
            ..JobCost::default()
        };
        for stats in self.laptop.endpoints.lock().drain(..).map(|endpoint| endpoint.stats()) {
            (cost.requests, cost.bytes) = (cost.requests + stats.calls, cost.bytes + stats.bytes_in + stats.bytes_out);
        }
        Ok((cost, result?))
    }
}

/// Restarts the nodes on spinning disks, each with its shards of these stripes.
async fn load(cluster: &mut SimCluster, stripes: &[Arc<SyntheticStripe>]) -> Result<Vec<Arc<DiskHead>>> {
    let ring = cluster.node(0).unwrap().membership().view().ring.clone();
    let mut held = BTreeMap::<_, Vec<_>>::new();
    for stripe in stripes {
        let homes = ring.stripe_preference_list(&stripe.id, stripe.scheme()).take(stripe.scheme().n());
        homes
            .into_iter()
            .enumerate()
            .for_each(|(index, node)| held.entry(node).or_default().push((stripe.clone(), index)));
    }
    let mut heads = Vec::new();
    for number in 0..HOMES {
        cluster.stop(number).await;
    }
    for number in 0..HOMES {
        // Use a real folder, because the cluster's simulated disks keep each byte in memory twice.
        let before = cluster.disk(number).clone();
        let written = FolderDisk::open(&cluster.new_folder()?)?;
        let head = DiskHead::new();
        for name in before.list()? {
            let bytes = before.open(&name).and_then(|file| file.read_at(0..file.len()?))?;
            written.create(&name, 0)?.write_at(0, &[&bytes])?;
        }
        let last = written.list()?.iter().filter_map(|name| segment_number(name)).max().unwrap();
        let store = SegmentHeader::decode(&written.open(&segment_name(last))?.read_at(0..4096)?)?.store;
        let made_up = held[&cluster.id(number)].chunks(SHARDS_IN_SEGMENT).zip(last + 1..).map(|(shards, number)| {
            (segment_name(number), Arc::new(SyntheticSegment::of(store, number, shards)) as Arc<dyn DiskFile>)
        });
        let disk = SpinningDisk { written, synthetic_files: made_up.collect(), head: head.clone() };
        let options = StoreOptions {
            capacity: CAPACITY,
            segment_bytes: 64 << 20,
            new_id: store,
            trash_retention_ms: 0,
            clock: Arc::new(|| 0),
            threaded: false,
            index: None,
            progress: Arc::default(),
        };
        let store = SegmentStore::open(Arc::new(disk), options)?;
        head.rest();
        cluster.start_on(number, store, Executor::timed(head.pending_ms.clone())).await?;
        heads.push(head);
    }
    cluster.settled(Duration::from_secs(600)).await?;
    cluster.until("the replicas settle", Duration::from_secs(600), crate::vaults::have_settled).await?;
    Ok(heads)
}

fn bytes_in(folder: &Path) -> Result<u64> {
    let size = |entry: std::fs::DirEntry| match entry.metadata()? {
        metadata if metadata.is_dir() => bytes_in(&entry.path()),
        metadata => Ok(metadata.len()),
    };
    std::fs::read_dir(folder)?.map(|entry| size(entry?)).sum()
}
