//! What the survey costs: bytes between two nodes per interval, on the simulated network with real settings.
//!
//! The floor asks about every stripe each time: 32 bytes out, about 12 back. The traffic for a million stripes is
//! extrapolated, and the time to visit them is measured.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use potluck_node::config::{HttpAddress, Settings};
use potluck_node::repair::policy::locations::LocationCache;
use potluck_proto::human::ByteSize;
use potluck_proto::id::{NodeId, StripeId};
use potluck_tests::cluster::SimCluster;
use potluck_tests::shards::StripeClient;
use potluck_tests::sim::{self, NetConfig, Network};
use tokio::time::Instant;

use super::load::scheme;
use super::{Effort, Figure, Goal};

const NODES: usize = 12;

/// Bytes about one stripe in a question and its answer.
const QUESTION: f64 = 44.0;

/// The goal while nothing changes, as a fraction of the floor.
const QUIET: f64 = 0.05;

/// Stripes that are there at first.
const FEW: usize = 300;

/// A survey's interval.
const INTERVAL: Duration = Duration::from_secs(60);

/// Intervals measured: an hour, or the time in which a node verifies each stripe once.
const HOUR: u32 = 60;
const LAP: u32 = 12 * HOUR;

/// Stripes of a full node, and its goals per interval: kilobytes per peer, and milliseconds of CPU.
const MANY: usize = 1_000_000;
const MANY_KB: f64 = 100.0;
const MANY_MS: f64 = 50.0;

/// The goal in kilobytes when one stripe in a thousand is new, and how many are put to measure it above the noise.
const MANY_NEW_KB: f64 = 5000.0;
const NEW: usize = 100;

const SEED: u64 = 3;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let stripes = if effort == Effort::Quick { 600 } else { 20_000 };
    let limit = Duration::from_secs(86_400 * 7);
    let mut figures = sim::run(SEED, NetConfig::homes(), limit, |network| measured(network, stripes))?;
    figures.push(Figure {
        case: "looking over a million stripes, a peer".into(),
        value: look_over(MANY)?.as_secs_f64() * 1e3 / (NODES - 1) as f64,
        unit: "ms",
        floor: Some(MANY_MS),
        goal: Some(Goal::AtMost(1.0)),
    });
    Ok(figures)
}

/// The time to judge this many stripes from memory.
fn look_over(stripes: usize) -> Result<Duration> {
    let mut inventory = LocationCache::default();
    let scheme = scheme()?;
    let now = Instant::now();
    let nodes: Vec<NodeId> = (0..NODES as u8).map(|number| NodeId([number; 32])).collect();
    for node in &nodes {
        inventory.record_lineage(*node, now, &Bytes::from_static(b"disk"));
    }
    let holders: Vec<(NodeId, usize)> = nodes.iter().copied().take(scheme.n()).zip(0..).collect();
    let up: BTreeMap<NodeId, Instant> = nodes.iter().map(|node| (*node, now)).collect();
    let answered: BTreeSet<NodeId> = nodes.iter().copied().collect();
    let mut ids: Vec<StripeId> =
        (0..stripes).map(|number| StripeId(*blake3::hash(&number.to_le_bytes()).as_bytes())).collect();
    for id in &ids {
        inventory.record_assessment(*id, (scheme, 50), &holders, &answered, |node| usize::from(node.0[0]));
    }
    // A pass visits them in this order.
    ids.sort_unstable();
    let began = std::time::Instant::now();
    inventory.apply_view(&up, |_| false, now);
    let known = ids.iter().filter(|id| inventory.summarize(id, INTERVAL, now).is_some()).count();
    let took = began.elapsed();
    ensure!(known == stripes, "only {known} of {stripes} stripes are known to be whole");
    Ok(took)
}

async fn measured(network: Network, stripes: usize) -> Result<Vec<Figure>> {
    let settings = Settings { http: Some(HttpAddress::Off), capacity: Some(ByteSize(64 << 30)), ..Settings::default() };
    let mut cluster = SimCluster::found(network, SEED, settings).await?;
    cluster.grow(NODES, NODES).await?;
    cluster.settled(INTERVAL).await?;
    let empty = spent(&cluster, HOUR).await;
    let mut writer = StripeClient::admitted(&mut cluster, SEED).await?;
    let mut quiet = [0.0; 2];
    // The fixed cost does not grow with the number of stripes.
    for (quiet, more) in quiet.iter_mut().zip([FEW, stripes - FEW]) {
        for _ in 0..more {
            writer.put(scheme()?, 1).await?;
        }
        // Until each was looked at, and the newest are known to be complete.
        tokio::time::sleep(20 * INTERVAL).await;
        *quiet = spent(&cluster, LAP).await - empty;
    }
    let [few, quiet] = quiet;
    for _ in 0..NEW {
        writer.put(scheme()?, 1).await?;
    }
    let news = (spent(&cluster, 20).await - empty - quiet) * 20.0;
    cluster.stop(NODES - 1).await;
    tokio::time::sleep(5 * INTERVAL).await;
    cluster.start(NODES - 1).await?;
    let nap = spent(&cluster, HOUR).await;
    // Each node holds n of so many shards.
    let shards = scheme()?.n();
    let of = |stripes: usize| (stripes * shards) as f64 / NODES as f64;
    let held = of(stripes);
    let figure = |case: &str, bytes: f64, goal| Figure {
        case: case.into(),
        value: bytes.max(0.0) / 1e3,
        unit: "kB",
        floor: Some(held * QUESTION / 1e3),
        goal,
    };
    Ok(vec![
        figure(&format!("nothing changes, {held:.0} stripes a node"), quiet, Some(Goal::AtMost(QUIET))),
        Figure {
            case: "the same for a million, reckoned".into(),
            value: (quiet + (quiet - few).max(0.0) * (MANY as f64 - held) / (held - of(FEW))) / 1e3,
            unit: "kB",
            floor: Some(MANY_KB),
            goal: Some(Goal::AtMost(1.0)),
        },
        Figure {
            case: "one in a thousand of them is new, in all, reckoned".into(),
            value: news.max(0.0) / of(NEW) * (MANY / 1000) as f64 / 1e3,
            unit: "kB",
            floor: Some(MANY_NEW_KB),
            goal: Some(Goal::AtMost(1.0)),
        },
        figure("the hour after a node was away for 5 minutes", nap - empty, None),
    ])
}

/// Bytes that a node sends to another in a survey's interval, as an average over so many.
async fn spent(cluster: &SimCluster, rounds: u32) -> f64 {
    let sent = || -> u64 { cluster.running().map(|node| node.endpoint().stats().bytes_out).sum() };
    let before = sent();
    tokio::time::sleep(rounds * INTERVAL).await;
    (sent() - before) as f64 / f64::from(rounds) / (NODES * (NODES - 1)) as f64
}
