//! A put over home links on the simulated network: 8 nodes, scheme 5+3. Time is virtual, so results do not depend on
//! the machine.
//!
//! The floor is the uplink's capacity. Packets have the Internet's usual size.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use potluck_engine::session::{Meta, Progress, Session};
use potluck_engine::vault::keyfile::Protection;
use potluck_tests::cluster::{Device, SimCluster, quick};
use potluck_tests::sim::{self, NetConfig, Network};
use tokio::time::{Instant, sleep};

use super::load::{plain, scheme};
use super::{Effort, Figure, Goal};

const NODES: usize = 8;

/// Bytes a second of the client's uplink: 100 Mbit/s.
const UPLINK: u64 = 12_500_000;

/// Longest UDP payload of an Ethernet packet.
const PACKET: usize = 1472;

/// Longest virtual time of one case.
const LIMIT: Duration = Duration::from_secs(3600);

/// Each seed loses different packets. For a link with a goal, the worst run counts.
const SEEDS: [u64; 3] = [7, 8, 9];

/// The length of an outage.
const SILENCE: Duration = Duration::from_millis(600);

/// A home's Internet link, and the client's limit on it.
#[derive(Clone, Copy)]
struct Line {
    rtt_ms: u64,
    loss: f64,
    /// The uplink's queue, in milliseconds.
    queue_ms: u64,
    /// Nothing passes for [`SILENCE`] in the middle of the put.
    falls_silent: bool,
    /// `--limit-upload`.
    limit: Option<u64>,
}

impl Line {
    const fn new(rtt_ms: u64, loss: f64) -> Self {
        Self { rtt_ms, loss, queue_ms: 100, falls_silent: false, limit: None }
    }
}

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let size = effort.bytes(256 << 20, 16 << 20) as usize;
    let lines = [
        ("20 ms, 0 % lost", Line::new(20, 0.0), None),
        ("20 ms, 0.1 % lost", Line::new(20, 0.001), None),
        ("80 ms, 0.1 % lost", Line::new(80, 0.001), None),
        ("80 ms, 1 % lost", Line::new(80, 0.01), Some(0.85)),
        ("80 ms, 2 % lost", Line::new(80, 0.02), None),
        ("200 ms, 1 % lost", Line::new(200, 0.01), Some(0.8)),
        // Too short a queue to show up as delay: packets are lost first.
        ("80 ms, 5 ms may queue", Line { queue_ms: 5, ..Line::new(80, 0.0) }, Some(0.85)),
        ("80 ms, 1 % lost, silent for 0.6 s", Line { falls_silent: true, ..Line::new(80, 0.01) }, Some(0.6)),
    ];
    let mut figures = Vec::new();
    for (name, line, goal) in lines {
        let seeds = if goal.is_some() { &SEEDS[..] } else { &SEEDS[..1] };
        let mut worst = f64::INFINITY;
        for seed in seeds {
            worst = worst.min(put_over(line, *seed, size)?.0);
        }
        figures.push(Figure {
            case: format!("put, 100 Mbit/s up, {name}"),
            value: mbits(worst),
            unit: "Mb/s",
            floor: Some(mbits(UPLINK as f64)),
            goal: goal.map(Goal::AtLeast),
        });
    }
    let (rate, passed) = put_over(Line { queue_ms: 1000, ..Line::new(20, 0.001) }, SEEDS[0], size)?;
    let case = "put, 20 ms, a second of packets may queue";
    figures.push(Figure {
        case: case.into(),
        value: mbits(rate),
        unit: "Mb/s",
        floor: Some(mbits(UPLINK as f64)),
        goal: None,
    });
    let waited = passed.waited.as_secs_f64() * 1e3 / f64::from(passed.packets);
    figures.push(plain(&format!("{case}: what others wait"), waited, "ms"));
    let limit = UPLINK / 5;
    let (_, passed) = put_over(Line { limit: Some(limit), ..Line::new(20, 0.001) }, SEEDS[0], size)?;
    figures.push(Figure {
        case: "put, 20 ms, --limit-upload 2.5MB: on the wire".into(),
        value: mbits(passed.bytes as f64 / passed.time.as_secs_f64()),
        unit: "Mb/s",
        floor: Some(mbits(limit as f64)),
        goal: Some(Goal::AtMost(1.03)),
    });
    Ok(figures)
}

fn mbits(bytes: f64) -> f64 {
    bytes * 8.0 / 1e6
}

/// The client's outgoing traffic during a put.
struct Left {
    time: Duration,
    bytes: u64,
    packets: u32,
    waited: Duration,
}

/// A put's rate in shard bytes per second, and the traffic on the client's uplink.
fn put_over(line: Line, seed: u64, size: usize) -> Result<(f64, Left)> {
    let latency = Duration::from_millis(line.rtt_ms / 2);
    let config = NetConfig { latency, loss: line.loss, ..NetConfig::perfect() };
    sim::run(seed, config, LIMIT, |network| put(network, line, seed, size))
}

/// Partitions the two sides briefly, after a delay.
async fn fall_silent(network: Network, one: Vec<IpAddr>, other: Vec<IpAddr>, after: Duration) {
    sleep(after).await;
    network.partition(&one, &other);
    sleep(SILENCE).await;
    network.heal();
}

async fn put(network: Network, line: Line, seed: u64, size: usize) -> Result<(f64, Left)> {
    network.limit_packets(PACKET);
    let mut cluster = SimCluster::found(network.clone(), seed, quick()).await?;
    cluster.grow(NODES, NODES).await?;
    cluster.settled(Duration::from_secs(60)).await?;
    let token = cluster.invite(true).await?;
    let Device { mut environment, folder, ips } = cluster.device(1_000)?;
    environment.speed.upload = line.limit;
    let queue = UPLINK * line.queue_ms / 1000;
    ips.iter().for_each(|ip| network.limit_uplink(*ip, UPLINK, queue));
    let (session, _) = Session::create(&environment, folder, &token, Protection::Bare, Some(scheme()?)).await?;
    let mut bytes = vec![0; size];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    let passed =
        || ips.iter().map(|ip| network.uplink_stats(*ip)).max_by_key(|passed| passed.bytes).unwrap_or_default();
    let before = passed();
    if line.falls_silent {
        let nodes: Vec<IpAddr> = (0..cluster.len()).map(|number| cluster.ip(number)).collect();
        let scheme = scheme()?;
        let stored = size * scheme.n() / scheme.k();
        let middle = Duration::from_secs_f64(stored as f64 / UPLINK as f64 / 2.0);
        tokio::spawn(fall_silent(network.clone(), ips.clone(), nodes, middle));
    }
    let began = Instant::now();
    let mut writer = session.writer().await?;
    let source = std::io::Cursor::new(bytes);
    writer.put_file(Bytes::from_static(b"file"), Meta::default(), source, &Progress::default()).await?;
    let committed = writer.commit().await?;
    let time = began.elapsed();
    let after = passed();
    ensure!(committed.degraded.is_none(), "not all shards were stored");
    let left = Left {
        time,
        bytes: after.bytes - before.bytes,
        packets: after.packets - before.packets,
        waited: after.waited - before.waited,
    };
    Ok((committed.bytes_stored as f64 / time.as_secs_f64(), left))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_line_that_loses_packets_and_falls_silent_is_used_all_the_same() {
        let line = Line { falls_silent: true, ..Line::new(80, 0.01) };
        for seed in SEEDS {
            let (rate, _) = put_over(line, seed, 32 << 20).unwrap();
            let used = rate / UPLINK as f64;
            assert!(used > 0.4, "seed {seed}: {used} of the line were used");
        }
    }
}
