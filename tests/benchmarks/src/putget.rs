//! Put and get of one file on 8 node processes; again with m nodes gone, and with a compressible file.
//!
//! The floor is the slower of tuned raw QUIC and direct disk I/O moving the same shard bytes: all n shards for a put,
//! synced every 4 MiB, and k for a get. Neither chunks, hashes, encrypts or codes. Rates count the user's bytes, and
//! times cover whole commands from process start to exit.

use std::time::Duration;

use anyhow::Result;
use potluck_node::store::VerifyBy;
use potluck_proto::stripe::{DATA_LIMIT, shard_len};
use potluck_tests::process::{Client, ProcessCluster, ResourceUsage};

use super::load::{PATIENCE, cluster, get, make, make_text, nodes_used, plain, put, rate, scheme};
use super::quic::{self, Direction, Moved};
use super::store::{floor, median};
use super::{Effort, Figure, Goal};

const NODES: usize = 8;

/// Goals as fractions of the floor: for a put, a get, and a get with m nodes gone.
const PUT: f64 = 0.6;
const GET: f64 = 0.7;
const DEGRADED: f64 = 0.6;

/// CPU time that a put may take on top of raw QUIC's, in seconds per GB of user data.
pub(super) const OWN_CPU: f64 = 1.2;

/// How often each floor is measured; the median counts.
const ROUNDS: usize = 3;

/// Bytes read at once from the raw disk.
const PIECE: usize = 4 << 20;

const MIB: f64 = (1 << 20) as f64;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let size = effort.bytes(1 << 30, 128 << 20);
    let (mut cluster, client) = cluster(NODES)?;
    let file = cluster.path("file");
    let text = cluster.path("text");
    let hash = make(&file, size)?;
    make_text(&text, size)?;
    let mut meter = Meter { before: nodes_used(&mut cluster)?, figures: Vec::new() };

    let putting = put(&client, &file, "file")?;
    let put_cpu = meter.take(&mut cluster, "put", putting.used)?;
    let cat = |client: &Client| client.start_discarding(["cat", "file"])?.wait(PATIENCE)?.ok();
    let getting = cat(&client)?;
    meter.take(&mut cluster, "get", getting.used)?;
    let synced = get(&client, "file", &cluster.path("restored"), hash)?;
    let texting = put(&client, &text, "text")?;
    meter.take(&mut cluster, "put of a text", texting.used)?;
    // The founder survives, but has no special role here.
    for number in 1..=scheme()?.m() {
        cluster.kill(number)?;
    }
    cluster.until_known()?;
    let degraded = cat(&client)?;
    drop(cluster);

    let floors = Floors::measure(size, ROUNDS)?;
    let speed = |case: &str, time: Duration, floor: f64, goal: Option<f64>| Figure {
        case: case.into(),
        value: rate(size, time),
        unit: "MB/s",
        floor: Some(floor),
        goal: goal.map(Goal::AtLeast),
    };
    let mut figures = vec![
        speed("put", putting.time, floors.put(), Some(PUT)),
        speed("get", getting.time, floors.get(), Some(GET)),
        speed("get, m nodes gone", degraded.time, floors.get(), Some(DEGRADED)),
        speed("get into a synced file", synced.time, floors.get(), None),
        speed("put of a text", texting.time, floors.put(), None),
        Figure {
            case: "put: CPU of all".into(),
            value: put_cpu.as_secs_f64(),
            unit: "s",
            floor: Some(floors.put_cpu + OWN_CPU * size as f64 / 1e9),
            goal: Some(Goal::AtMost(1.0)),
        },
    ];
    figures.extend(meter.figures);
    figures.push(plain("put: raw QUIC", floors.quic_put, "MB/s"));
    figures.push(plain("put: raw QUIC: CPU", floors.put_cpu, "s"));
    figures.push(plain("put: raw disk", floors.disk_put, "MB/s"));
    figures.push(plain("get: raw QUIC", floors.quic_get, "MB/s"));
    figures.push(plain("get: raw disk", floors.disk_get, "MB/s"));
    Ok(figures)
}

/// The floor of a get of `size` bytes, in MB/s. It is measured once.
pub(super) fn get_floor(size: u64) -> Result<f64> {
    Ok(Floors::measure(size, 1)?.get())
}

/// Tracks the resource use of commands and nodes.
struct Meter {
    before: ResourceUsage,
    figures: Vec<Figure>,
}

impl Meter {
    /// Records a command's use, and the nodes' since the last call. Returns the total CPU time.
    fn take(&mut self, cluster: &mut ProcessCluster, case: &str, client: ResourceUsage) -> Result<Duration> {
        let now = nodes_used(cluster)?;
        let nodes = now.cpu.saturating_sub(self.before.cpu);
        self.before = now;
        self.figures.extend([
            plain(&format!("{case}: CPU of the client"), client.cpu.as_secs_f64(), "s"),
            plain(&format!("{case}: CPU of the nodes"), nodes.as_secs_f64(), "s"),
            plain(&format!("{case}: peak memory, client"), client.peak as f64 / MIB, "MiB"),
            plain(&format!("{case}: peak memory, fullest node"), now.peak as f64 / MIB, "MiB"),
        ]);
        Ok(client.cpu + nodes)
    }
}

/// The floors in MB/s of user data, and raw QUIC's CPU time for a put.
struct Floors {
    quic_put: f64,
    quic_get: f64,
    disk_put: f64,
    disk_get: f64,
    put_cpu: f64,
}

impl Floors {
    fn put(&self) -> f64 {
        self.quic_put.min(self.disk_put)
    }

    fn get(&self) -> f64 {
        self.quic_get.min(self.disk_get)
    }

    fn measure(size: u64, rounds: usize) -> Result<Self> {
        let scheme = scheme()?;
        let stripes = size.div_ceil(DATA_LIMIT as u64) as usize;
        let shard = shard_len(DATA_LIMIT, scheme.k());
        let written = stripes * scheme.n() * shard;
        let read = stripes * scheme.k() * shard;
        let mut times: [Vec<f64>; 4] = Default::default();
        let mut cpu = Vec::new();
        for _ in 0..rounds {
            let folder = tempfile::Builder::new().prefix("potluck-floor-").tempdir()?;
            let raw = folder.path().join("raw");
            let Moved { time, cpu: used } = quic::measure(Direction::Put, written as u64)?;
            times[0].push(rate(size, time));
            cpu.push(used.as_secs_f64());
            times[1].push(rate(size, quic::measure(Direction::Get, read as u64)?.time));
            times[2].push(rate(size, floor::sequential(&raw, written)?));
            times[3].push(rate(size, floor::random(&raw, PIECE, read / PIECE, NODES, VerifyBy::Reader)?));
        }
        let [quic_put, quic_get, disk_put, disk_get] = times.map(median);
        Ok(Self { quic_put, quic_get, disk_put, disk_get, put_cpu: median(cpu) })
    }
}
