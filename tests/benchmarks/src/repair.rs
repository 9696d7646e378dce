//! Time from the SIGKILL of a node until every stripe is whole again, on 10 to 12 node processes.
//!
//! Stripes count as whole when the survivors' surveys, finished after the kill, say so for all of them. To verify that,
//! m more nodes are killed and everything is read. Repair starts at once and its budget is ample, so this measures the
//! work and not the configured waits.
//!
//! The floor is raw QUIC moving the same bytes: k - 1 siblings to the rebuilding node, and the new shard to its home.
//! That speed varies by half from minute to minute, so three nodes are killed in turn, each with its own floor, and the
//! median is reported.
//!
//! A second cluster has the default repair budget. A node is killed while a client puts and gets, and the client's
//! latency during repair is compared with that before and after.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use jiff::Timestamp;
use potluck_engine::local::home::Home;
use potluck_engine::session::objects::ObjectStore;
use potluck_engine::session::{Environment, Session};
use potluck_engine::vault::keyfile::Protection;
use potluck_node::config::Settings;
use potluck_tests::process::{ProcessCluster, ResourceUsage, quick};
use potluck_tests::shards::repair_reads;
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::put_object;
use rustix::fs::statvfs;
use tempfile::TempDir;

use super::load::{PATIENCE, cluster_with, get, make, mebibytes, nodes_used, plain, put, rate, scheme, vault};
use super::quic::{self, Direction, Moved};
use super::{Effort, Figure, Goal};

/// Goal as a fraction of raw QUIC's speed.
const SPEED: f64 = 0.5;

const NODES: usize = 10;

const SEED: u64 = 5;

/// The factor by which a client's p99 latency may grow during repair.
const SLOWER: f64 = 1.5;

/// Size and number of the client's files. Together they exceed its read cache.
const SMALL: usize = 64 << 10;
const FILES: usize = 1_000;

/// Sampling time before the kill and after repair: long enough for dozens of samples above p99.
const WATCHED: Duration = Duration::from_secs(40);

/// How long a client may still wait for a dead node.
const NOTICED: Duration = Duration::from_secs(3);

/// Polling interval, and the quiet time after which repair counts as finished.
const LOOK: Duration = Duration::from_millis(100);
const QUIET: Duration = Duration::from_secs(4);

/// Nodes before the first of three kills. The founder survives, but has no special role here.
const ALL: usize = NODES + 2;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let size = effort.bytes(2 << 30, 128 << 20);
    let place = place(4 * size)?;
    let mut cluster = ProcessCluster::found(logging_shards())?;
    for number in 1..ALL {
        cluster.add(place.path().join(format!("node-{number}")), &format!("zone-{number}"), Settings::default())?;
    }
    cluster.until_known()?;
    let client = cluster.client("client");
    vault(&cluster, &client)?;
    let file = cluster.path("file");
    let hash = make(&file, size)?;
    put(&client, &file, "file")?;
    let (stripes, _) = cluster.until_whole(None, PATIENCE)?;
    let mut rounds =
        (NODES - 1..ALL).rev().map(|victim| round(&mut cluster, victim, stripes)).collect::<Result<Vec<_>>>()?;
    for number in 1..=scheme()?.m() {
        cluster.kill(number)?;
    }
    get(&client, "file", &cluster.path("restored"), hash)?;
    drop(cluster);
    rounds.sort_by(|one, other| one.speed().total_cmp(&other.speed()));
    let mut figures = rounds[rounds.len() / 2].figures(stripes)?;
    for (which, round) in [("slowest", &rounds[0]), ("fastest", &rounds[rounds.len() - 1])] {
        figures.push(plain(&format!("its ratio in the {which} round"), round.speed(), ""));
    }
    for (case, lost) in [("a disk is lost", 1), ("two disks are lost at once", 2)] {
        let limit = Duration::from_secs(86_400);
        let reads = |network| async move { repair_reads(network, SEED, scheme()?, lost).await };
        let [read, rebuilt, least] = sim::run(SEED, NetConfig::homes(), limit, reads)?;
        figures.push(Figure {
            case: format!("read for each byte rebuilt, {case}"),
            value: read as f64 / rebuilt as f64,
            unit: "B",
            floor: Some(least as f64 / rebuilt as f64),
            goal: Some(Goal::AtMost(1.0)),
        });
    }
    figures.extend(waits(effort)?);
    Ok(figures)
}

/// A folder in memory, if `bytes` fit. Ten nodes on one disk would be an unrealistic bottleneck.
fn place(bytes: u64) -> Result<TempDir> {
    const MEMORY: &str = "/dev/shm";
    let room = statvfs(MEMORY).map_or(0, |memory| memory.f_bavail * memory.f_frsize);
    if room < bytes {
        tracing::warn!("{MEMORY} has no room for the nodes' data: they share a disk, and wait for it");
        return Ok(tempfile::tempdir()?);
    }
    Ok(tempfile::tempdir_in(MEMORY)?)
}

/// The cost of losing one node.
struct Round {
    /// From the kill until the first shard was rebuilt, and until every stripe was whole.
    first: Duration,
    took: Duration,
    /// Time during which at least one rebuild ran.
    busy: Duration,
    /// Bytes.
    lost: u64,
    rebuilt: u64,
    /// The survivors' total CPU time and highest peak memory.
    used: ResourceUsage,
    /// Raw QUIC's cost for the same bytes.
    floor: Moved,
}

impl Round {
    /// Repair's speed as a fraction of raw QUIC's.
    fn speed(&self) -> f64 {
        self.floor.time.as_secs_f64() / self.busy.as_secs_f64()
    }

    fn figures(&self, stripes: u64) -> Result<Vec<Figure>> {
        let moved = self.rebuilt * scheme()?.k() as u64;
        Ok(vec![
            plain("from SIGKILL until the first shard is rebuilt", self.first.as_secs_f64(), "s"),
            plain("from SIGKILL until all is whole", self.took.as_secs_f64(), "s"),
            plain("anything is being rebuilt for", self.busy.as_secs_f64(), "s"),
            plain("stripes", stripes as f64, ""),
            plain("lost with the node", self.lost as f64 / 1e6, "MB"),
            plain("rebuilt", self.rebuilt as f64 / 1e6, "MB"),
            Figure {
                case: "moved a second, while anything is being rebuilt".into(),
                value: rate(moved, self.busy),
                unit: "MB/s",
                floor: Some(rate(moved, self.floor.time)),
                goal: Some(Goal::AtLeast(SPEED)),
            },
            Figure {
                case: "CPU of the survivors".into(),
                value: self.used.cpu.as_secs_f64(),
                unit: "s",
                floor: Some(self.floor.cpu.as_secs_f64()),
                goal: None,
            },
            plain("CPU for each GB rebuilt", self.used.cpu.as_secs_f64() / (self.rebuilt as f64 / 1e9), "s"),
            plain("peak memory, fullest node", mebibytes(self.used.peak), "MiB"),
        ])
    }
}

/// Kills a node, waits until its shards are rebuilt, and measures raw QUIC on as many bytes.
fn round(cluster: &mut ProcessCluster, victim: usize, stripes: u64) -> Result<Round> {
    let lost = cluster.status(victim)?["used_bytes"].as_u64().context("no number of bytes")?;
    cluster.kill(victim)?;
    let began = Instant::now();
    let killed = Timestamp::now();
    let before = repaired(cluster)?;
    let cpu = nodes_used(cluster)?.cpu;
    let (first, _) = repairing(cluster, killed)?;
    let used = nodes_used(cluster)?;
    cluster.until_whole(Some(stripes), PATIENCE)?;
    let took = began.elapsed();
    let rebuilt = repaired(cluster)?.saturating_sub(before);
    Ok(Round {
        first: first - began,
        took,
        busy: union(repairs(cluster, killed)?),
        lost,
        rebuilt,
        used: ResourceUsage { cpu: used.cpu - cpu, ..used },
        floor: quic::measure(Direction::Put, rebuilt * scheme()?.k() as u64)?,
    })
}

/// When the first and the last shards were rebuilt, after a node was killed.
fn repairing(cluster: &ProcessCluster, killed: Timestamp) -> Result<(Instant, Instant)> {
    let over = Instant::now() + PATIENCE;
    let mut known = 0;
    let mut first = None;
    let mut last = Instant::now();
    while first.is_none() || last.elapsed() < QUIET {
        ensure!(Instant::now() < over, "repair has not begun, or does not end");
        std::thread::sleep(LOOK);
        let now = repairs(cluster, killed)?.len();
        if now > known {
            (known, last) = (now, Instant::now());
            first.get_or_insert(last);
        }
    }
    Ok((first.unwrap_or(last), last))
}

/// Settings with which a node logs each shard that it rebuilds.
fn logging_shards() -> Settings {
    Settings { log: Some("info,potluck_node::repair::rebuild=debug".into()), ..quick() }
}

/// The span of each rebuild after `since`, in milliseconds since 1970. It reads the logs, because polling ten nodes ten
/// times a second would take a third of two cores away from repair.
fn repairs(cluster: &ProcessCluster, since: Timestamp) -> Result<Vec<Range<i64>>> {
    let mut repairs = Vec::new();
    let since = since.as_millisecond();
    for number in cluster.up() {
        let log = cluster.whole_log(number);
        for line in log.lines().filter(|line| line.contains("a shard was rebuilt")) {
            let time = line.split_whitespace().next().context("a line without a time")?;
            let end = time.parse::<Timestamp>()?.as_millisecond();
            let took = line.split("took_ms=").nth(1).context("a repair that does not say how long it took")?;
            if end >= since {
                repairs.push(end - took.trim().parse::<i64>()?..end);
            }
        }
    }
    Ok(repairs)
}

/// The total time that the spans cover.
fn union(mut spans: Vec<Range<i64>>) -> Duration {
    spans.sort_by_key(|span| span.start);
    let mut sum = 0;
    let mut until = i64::MIN;
    for span in spans {
        sum += (span.end - span.start.max(until)).max(0);
        until = until.max(span.end);
    }
    Duration::from_millis(sum as u64)
}

/// One sample of a client's latency, in milliseconds.
struct Wait {
    at: Instant,
    put: f64,
    get: f64,
}

/// Measures a client's latency while a node is killed and its shards are rebuilt.
fn waits(effort: Effort) -> Result<Vec<Figure>> {
    let (mut cluster, other) = cluster_with(NODES, Settings { background_budget: None, ..logging_shards() })?;
    let file = cluster.path("file");
    make(&file, effort.bytes(2 << 30, 128 << 20))?;
    put(&other, &file, "file")?;
    cluster.until_whole(None, PATIENCE)?;
    let token = cluster.invite(&["--vault"])?;
    let place = cluster.path("foreground");
    let stop = Arc::new(AtomicBool::new(false));
    let waited = Arc::default();
    let client: JoinHandle<Result<()>> = {
        let stop = stop.clone();
        let waited = Arc::clone(&waited);
        std::thread::spawn(move || client(&token, &place, &stop, &waited))
    };
    let waits = || waited.lock().unwrap_or_else(PoisonError::into_inner);
    cluster.until("the client is at work", PATIENCE, |_| Ok(!waits().is_empty() || client.is_finished()))?;
    std::thread::sleep(WATCHED);
    let killed = Instant::now();
    let clock = Timestamp::now();
    cluster.kill(NODES - 1)?;
    let (first, last) = repairing(&cluster, clock)?;
    let whole = Instant::now();
    std::thread::sleep(WATCHED);
    stop.store(true, Ordering::Relaxed);
    client.join().map_err(|_| anyhow!("the client panicked"))??;
    let all: Vec<Wait> = std::mem::take(&mut *waits());
    let slowest = |times: &[Range<Instant>], of: fn(&Wait) -> f64| {
        let within = |wait: &&Wait| times.iter().any(|time| time.contains(&wait.at));
        let mut waited: Vec<f64> = all.iter().filter(within).map(of).collect();
        waited.sort_by(f64::total_cmp);
        waited.get(waited.len() * 99 / 100).copied().unwrap_or(f64::NAN)
    };
    let quiet = [killed - WATCHED..killed, whole..whole + WATCHED];
    let figure = |case: &str, of: fn(&Wait) -> f64| Figure {
        case: case.into(),
        value: slowest(&[first..last], of),
        unit: "ms",
        floor: Some(slowest(&quiet, of)),
        goal: Some(Goal::AtMost(SLOWER)),
    };
    let away = |case: &str, of: fn(&Wait) -> f64| plain(case, slowest(&[killed + NOTICED..first], of), "ms");
    Ok(vec![
        figure("put of 64 KiB during repair, p99", |wait| wait.put),
        away("the same without a node, before repair begins", |wait| wait.put),
        figure("get of 64 KiB during repair, p99", |wait| wait.get),
        away("the same without a node, before repair begins", |wait| wait.get),
    ])
}

/// Puts a file and gets another, again and again.
fn client(token: &str, place: &std::path::Path, stop: &AtomicBool, waited: &Mutex<Vec<Wait>>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        let env = Environment::real()?;
        let folder = Home::at(place.into()).vault("foreground")?;
        let (session, _) = Session::create(&env, folder, &token.parse()?, Protection::Bare, Some(scheme()?)).await?;
        let objects = ObjectStore::new(session.clone());
        let put = async |number: usize| {
            let mut bytes = vec![0; SMALL];
            blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut bytes);
            put_object(&objects, format!("{number:06}").into(), &bytes).await
        };
        for number in 0..FILES {
            put(number).await?;
        }
        let reader = session.reader(&session.state().await?);
        let mut number = FILES;
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            put(number).await?;
            let stored = Instant::now();
            let entry = reader.get(format!("{:06}", number % FILES).as_bytes()).await?.context("a file is gone")?;
            reader.open(entry).read_at(0, SMALL).await?;
            let wait = Wait {
                at: began,
                put: (stored - began).as_secs_f64() * 1e3,
                get: stored.elapsed().as_secs_f64() * 1e3,
            };
            waited.lock().unwrap_or_else(PoisonError::into_inner).push(wait);
            number += 1;
        }
        session.close().await;
        Ok(())
    })
}

/// Bytes rebuilt by the running nodes.
fn repaired(cluster: &ProcessCluster) -> Result<u64> {
    Ok(cluster.statuses()?.iter().filter_map(|(_, status)| status["repaired_bytes"].as_u64()).sum())
}
