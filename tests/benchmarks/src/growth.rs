//! What a byte and a file cost as the work grows: larger files, more nodes, more clients, more files in the vault.
//!
//! Processes on one machine, scheme 5+3. The floor is the same figure at the smallest size in the same run.

use anyhow::Result;
use potluck_node::config::Settings;
use potluck_proto::human::ByteSize;
use potluck_tests::process::{Client, ProcessCluster, quick as quick_settings};

use super::load::{PATIENCE, cluster, cluster_with, make, make_folders, put, rate, vault};
use super::store::median;
use super::{Effort, Figure, Goal};

/// The usual cluster size, and the larger ones.
const NODES: usize = 8;
const MORE_NODES: [usize; 2] = [16, 64];

/// Capacity of each node in the larger clusters, in bytes.
const MORE_CAPACITY: u64 = 2 << 30;

/// Clients that put at once.
const CLIENTS: usize = 8;

/// The fraction of the usual speed that still counts as flat.
const FLAT: f64 = 0.85;

/// Allowed slowdown of a small put in a vault of many files, whose tree is a level or two deeper.
const DEEPER: f64 = 1.5;

/// How often each put is done; the median counts.
const ROUNDS: usize = 3;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let quick = effort == Effort::Quick;
    let small = effort.bytes(1 << 30, 128 << 20).min(1 << 30);
    let large = effort.bytes(4 << 30, 512 << 20);
    let (few, many) = if quick { (1_000, 20_000) } else { (10_000, 1_000_000) };
    let mut figures = Vec::new();
    let mut flat = |case: String, value: f64, floor: f64| {
        figures.push(Figure { case, value, unit: "MB/s", floor: Some(floor), goal: Some(Goal::AtLeast(FLAT)) });
    };

    let (cluster, client) = cluster(NODES)?;
    let usual = speed(&cluster, &client, "usual", small)?;
    flat(format!("put of {} MiB, {NODES} nodes", small >> 20), usual, usual);
    flat(format!("put of {} MiB", large >> 20), speed(&cluster, &client, "large", large)?, usual);

    let clients: Vec<Client> = (0..CLIENTS).map(|number| cluster.client(&format!("one-of-{number}"))).collect();
    clients.iter().try_for_each(|client| vault(&cluster, client))?;
    let files: Vec<_> = (0..CLIENTS).map(|number| cluster.path(&format!("file-{number}"))).collect();
    files.iter().try_for_each(|file| make(file, small / CLIENTS as u64).map(drop))?;
    let began = std::time::Instant::now();
    let putting: Result<Vec<_>> = clients
        .iter()
        .zip(&files)
        .map(|(client, file)| client.start(["put", &file.to_string_lossy(), "file"]))
        .collect();
    putting?.into_iter().try_for_each(|running| running.wait(PATIENCE)?.ok().map(drop))?;
    flat(format!("put of as much by {CLIENTS} clients at once"), rate(small, began.elapsed()), usual);

    drop(cluster);

    for nodes in MORE_NODES.into_iter().filter(|nodes| !quick || *nodes <= 2 * NODES) {
        // All nodes share this disk, and each reserves part of it.
        let settings = Settings { capacity: Some(ByteSize(MORE_CAPACITY)), ..quick_settings() };
        let (cluster, client) = cluster_with(nodes, settings)?;
        let speed = speed(&cluster, &client, &format!("on-{nodes}"), small)?;
        flat(format!("put of {} MiB, {nodes} nodes", small >> 20), speed, usual);
    }
    figures.extend(files_in_a_vault(few, many)?);
    Ok(figures)
}

/// Median MB/s of putting a file of `bytes` bytes. `name` must be new, or deduplication skips the upload.
fn speed(cluster: &ProcessCluster, client: &Client, name: &str, bytes: u64) -> Result<f64> {
    let speed_of = |round| {
        let file = cluster.path(&format!("{name}-{round}"));
        make(&file, bytes)?;
        let done = put(client, &file, &format!("{name}-{round}"))?;
        std::fs::remove_file(file)?;
        Ok(rate(bytes, done.time))
    };
    (0..ROUNDS).map(speed_of).collect::<Result<_>>().map(median)
}

/// The cost of one more file in a small vault and in a large one.
fn files_in_a_vault(few: usize, many: usize) -> Result<Vec<Figure>> {
    let (cluster, client) = cluster(NODES)?;
    let folder = cluster.path("folder");
    let mut figures = Vec::new();
    let mut floors: Option<(f64, f64)> = None;
    for count in [few, many] {
        make_folders(&folder, count)?;
        let done = client.start(["put", "--recursive", &folder.to_string_lossy(), "folder"])?.wait(PATIENCE)?.ok()?;
        let speed = count as f64 / done.time.as_secs_f64();
        let one = cluster.path("one");
        let times: Result<Vec<f64>> = (0..5 * ROUNDS)
            .map(|number| {
                std::fs::write(&one, format!("{count} {number}"))?;
                Ok(put(&client, &one, "one")?.time.as_secs_f64() * 1e3)
            })
            .collect();
        let time = median(times?);
        let (usual_speed, usual_time) = *floors.get_or_insert((speed, time));
        figures.push(Figure {
            case: format!("put -r of {count} files"),
            value: speed,
            unit: "/s",
            floor: Some(usual_speed),
            goal: Some(Goal::AtLeast(FLAT)),
        });
        figures.push(Figure {
            case: format!("put of one file beside {count}"),
            value: time,
            unit: "ms",
            floor: Some(usual_time),
            goal: Some(Goal::AtMost(DEEPER)),
        });
    }
    Ok(figures)
}
